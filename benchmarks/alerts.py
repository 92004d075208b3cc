"""Count the alerts that a day of a busy, simulated cluster would open, and check that none is missing.

The model is trained once on the whole day. The alerts are then replayed every 15 minutes from the loss and the
incidents up to that time, as if nobody fixed anything. Each seed takes about two CPU minutes.
``COLOCATION_ALERT_SEEDS`` names other seeds, separated by commas. Develop with the seeds 1 to 5.
"""

import os
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Final

import pandas as pd
import pyarrow as pa
from msgspec.structs import replace

from benchmarks.reporting import Figure
from colocation_advisor import analyze
from diagnosis.findings.harm import add_harm
from diagnosis.harm.loss_rows import cut_loss
from diagnosis.problems.alerts import AlertOptions, update_alerts
from diagnosis.problems.grouping import add_problems
from featurestore.records.finding_parts import FindingState
from featurestore.records.findings import Findings
from featurestore.records.incidents import Incident
from featurestore.records.problems import Alert
from pipeline.records import Period
from testbed.simulation.independent import clustersim

SEEDS: Final = "4101,4102"
_STEP: Final = timedelta(minutes=15)
_MAX_ALERTS: Final = 25


def run(scale: float) -> list[Figure]:
    """Replay a day of ten nodes for each seed. A `scale` below 1 shortens the day."""
    figures = []
    for seed in os.environ.get("COLOCATION_ALERT_SEEDS", SEEDS).split(","):
        windows = clustersim.simulate(int(seed), isolated=False, nodes=10, days=scale, step=60).windows
        scan = analyze(windows)._result
        figures += score_day(f"Seed {seed}", scan.findings, scan.loss, scan.windows.to_pandas())
    return figures


def score_day(name: str, findings: Findings, loss: pa.Table, windows: pd.DataFrame) -> list[Figure]:
    """Return the number of alerts, and that of the incidents which doubled a service's latency without one."""
    firing = dict(_replay(findings, loss))
    opened = {(each.problem, each.namespace, each.starts_at) for alerts in firing.values() for each in alerts}
    severe = list(_list_doublings(findings.incidents, windows))
    missed = 0
    for incident, victim in severe:
        problems = {each.problem_id for each in findings.all_causes if incident.id in each.incidents}
        during = [at for at in firing if incident.start < at <= incident.last_seen + _STEP]
        namespaces = {alert.namespace for at in during for alert in firing[at] if alert.problem in problems}
        missed += victim.partition("/")[0] not in namespaces
    return [
        Figure(
            f"{name}: alerts opened", len(opened), "", goal=f"at most {_MAX_ALERTS}", met=len(opened) <= _MAX_ALERTS
        ),
        Figure(f"{name}: services that an incident made twice as slow for 15 minutes", len(severe), ""),
        Figure(f"{name}: of those, without an alert", missed, "", goal="at most 0", met=not missed),
    ]


def _replay(findings: Findings, loss: pa.Table) -> Iterator[tuple[datetime, list[Alert]]]:
    """Yield each time of an assessment with the alerts that fire after it."""
    assert findings.since and findings.until
    active = [replace(each, state=FindingState.ACTIVE, may_alert=True) for each in findings.all_causes]
    alerts: list[Alert] = []
    at = findings.since + _STEP
    while at <= findings.until:
        period = Period(findings.since, at)
        loss_so_far = cut_loss(loss, period)
        current = add_problems(add_harm(findings.with_causes(active), loss_so_far, period))
        incidents = [
            replace(each, last_seen=min(each.last_seen, at)) for each in findings.incidents if each.start < at
        ]
        alerts = update_alerts(current, incidents, loss_so_far, alerts, AlertOptions(at))
        yield at, [alert for alert in alerts if alert.is_firing(at)]
        at += _STEP


def _list_doublings(incidents: Sequence[Incident], windows: pd.DataFrame) -> Iterator[tuple[Incident, str]]:
    """Yield the victims whose mean latency over all replicas was twice its median for 15 minutes of an incident."""
    sums = windows.groupby(["workload", "time"], observed=True)[["latency_sum_s", "requests"]].sum()
    latency = (sums["latency_sum_s"] / sums["requests"]).dropna()
    for incident in incidents:
        for victim in incident.victims if incident.is_occurrence else ():
            if victim.latency_s is None:
                continue
            own = latency.loc[victim.workload]
            during = own[(own.index >= incident.start) & (own.index < incident.last_seen)]
            if during.rolling(15).min().max() >= 2 * own.median():
                yield incident, victim.workload
