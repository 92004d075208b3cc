"""The doctor's check of what the webhook does about each noisy neighbour."""

from collections import defaultdict
from collections.abc import Iterator
from datetime import datetime

from colocation_advisor.doctor.check_result import CheckResult
from diagnosis.problems.published import read_findings
from featurestore.snapshot import Snapshot
from jobs.config import Settings
from jobs.config.client_factories import build_policy
from rules.webhook_status import check_webhook


def check_findings(settings: Settings, snapshot: Snapshot, cluster: str, now: datetime) -> Iterator[CheckResult]:
    """List the open noisy neighbours on which the webhook acts, and the others by what prevents that."""
    findings = read_findings(snapshot, cluster)
    neighbours = [finding for finding in findings.findings if finding.needs_action]
    statuses = check_webhook(neighbours, snapshot, cluster, build_policy(settings, cluster), now)
    pairs_by_obstacle = defaultdict[str, list[str]](list)
    for finding in neighbours:
        status = statuses[finding.subject.id]
        obstacle = "" if status.acts else status.explanation
        pairs_by_obstacle[obstacle].append(f"{finding.aggressor} slows {finding.victim}")
    for obstacle, pairs in pairs_by_obstacle.items():
        listed = f"{len(pairs):,} of {len(neighbours):,}: {'; '.join(pairs)}"
        if obstacle:
            yield CheckResult(cluster, "webhook", "findings", "warning", f"does not act on {listed}", obstacle)
        else:
            yield CheckResult(cluster, "webhook", "findings", "ok", f"acts on {listed}")
