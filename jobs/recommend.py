"""One answer for one manifest, outside the service: what ``recommend`` and the demo share.

What was decided, in sentences for people, and the rows of the table of nodes.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from uuid import uuid4

from featurestore.snapshot import Snapshot
from jobs.disks import inputs
from jobs.disks.inputs import PodInput
from jobs.runtime.deadlines import ThreadedRunner
from jobs.runtime.manifests import Manifest
from pipeline import objects
from rules.disks.requests import PodVolumes
from rules.framework.scoring import format_score
from rules.hosts.pod_rules import HostRules, StreamJobRules
from rules.recommend import Recommendation, recommend
from rules.request_builder import build_request
from rules.view.policy import Policy
from rules.view.view import load_view


@dataclass(frozen=True, slots=True)
class Answer:
    """What was recommended for *manifest*."""

    manifest: Manifest
    recommendation: Recommendation

    def ranked(self) -> Iterator[dict[str, object]]:
        """Yield the ranked nodes as rows: pod, node, score, reasons in one text."""
        for node in self.recommendation.nodes:
            reasons = "; ".join(node.reasons)
            yield {"pod": self.manifest.name, "node": node.name, "score": node.score, "reasons": reasons}


def answer(
    given: Manifest | PodInput,
    snapshot: Snapshot,
    policy: Policy,
    *,
    cluster: str,
    namespace: str | None,
    at: datetime,
    hosts: HostRules | None = None,
    symmetric: bool = False,
) -> Answer:
    """Recommend for the pod of *given* from *snapshot*, and *hosts* where it is of a stream job.

    Its volumes are looked for on the disks of *snapshot*, by the claims that stand in its file too; *symmetric* as in
    `rules.disks.plan.plan_volumes`. Raises `BadInput` naming the pod's odd field.
    """
    manifest = given.manifest if isinstance(given, PodInput) else given
    record = objects.pod_from_mapping(manifest.pod)
    labels, prefix = policy.function_labels, policy.label_prefix
    view = load_view(
        snapshot, cluster, at, function_labels=labels, label_prefix=prefix, overwritten=policy.overwrites_labels
    )
    view = view.with_input(StreamJobRules(hosts or {}))
    where = namespace or manifest.namespace
    request = build_request(manifest.pod, record, view, namespace=where, cluster=cluster, policy=policy)
    if len(snapshot["disks"]):
        volumes = given.pod if isinstance(given, PodInput) else inputs.parse_pod_with_claims(manifest.pod, where)
        if volumes is not None and volumes.claims:
            disks = inputs.inventory_from_snapshot(
                snapshot, cluster, given.extra_objects if isinstance(given, PodInput) else ()
            )
            request = request.with_input(PodVolumes(volumes, disks, symmetric))
    return Answer(manifest, recommend(request, view, policy, decision=str(uuid4()), at=at, runner=ThreadedRunner()))


def text(recommendation: Recommendation) -> str:
    """Return the whole answer for a person: the outcome, a table of nodes, a sentence for each reason."""
    lines = [_headline(recommendation)]
    table = [("", "node", "score", "because"), *rows(recommendation)]
    if len(table) > 1:
        widths = [max(len(row[column]) for row in table) for column in range(3)]
        for rank, node, score, why in table:
            cells = (rank.rjust(widths[0]), node.ljust(widths[1]), score.rjust(widths[2]), why)
            lines.append("  ".join(cells).rstrip())
    lines += [f"- {reason.rule}: {reason.sentence}" for reason in recommendation.reasons]
    return "\n".join(lines)


def _headline(recommendation: Recommendation) -> str:
    pod = f"pod {recommendation.namespace}/{recommendation.pod}"
    done = {"patched": "gets rules", "unchanged": "is not changed", "left_alone": "is left alone"}
    said = f"{pod} {done[recommendation.outcome]} (mode {recommendation.mode}, snapshot {recommendation.snapshot})"
    return said if recommendation.satisfiable else f"{said}; no node can take it now"


def rows(recommendation: Recommendation) -> Iterator[tuple[str, str, str, str]]:
    """Yield (rank, node, score, reasons) of each ranked node, for a table."""
    for rank, node in enumerate(recommendation.nodes, start=1):
        yield str(rank), node.name, format_score(node.score), "; ".join(node.reasons)
