"""Turn estimates into findings: who slows down whom, and what it costs.

`colocate scan`, its HTML report and the web UI all show the `Findings` that `build_findings` returns.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, Final

import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from featurestore.arrow_conversion import to_records
from featurestore.findings.harm import add_harm, measure_severity
from featurestore.findings.tracking import track_findings
from featurestore.incidents.occurrences import drop_repeated_plots, select_victims
from featurestore.records.finding_parts import Cause
from featurestore.records.findings import (
    CpuLimit,
    Findings,
    Neighbours,
    NoisyNeighbour,
    NotAssessed,
    OtherCause,
    OvercommittedNode,
    OwnCause,
    OwnLoad,
    SharedBackend,
    SharedCause,
    SlowNode,
    SlowReplica,
)
from featurestore.records.incidents import Incident, SharedResource
from featurestore.records.verdicts import PairStatus, Reason, Signal, Verdict
from featurestore.schemas import NODE_CAUSES, WINDOW_EXPLANATIONS
from pipeline.objects.workloads import is_batch
from pipeline.records import Period
from pipeline.workload_names import WorkloadName

#: Smaller slowdowns on other nodes are not mentioned.
MIN_REMOTE_SLOWDOWN: Final = 0.05

#: Incidents explain a slow node if they cover this share of its periods, which include the pauses between bursts.
_INCIDENT_SHARE: Final = 0.2
NO_CALLS_NOTE: Final = (
    "No service mesh metrics show which workloads call each other. A workload that waits for a busy callee on its"
    " node looks like that callee's victim, so check whether a victim calls its aggressor before you separate them."
)

RESOURCE_NAMES: Final = {"cpu": "CPU", "network": "network", "disk": "disk"}

#: The kinds that a short name omits, besides those of batch workloads. Any other might be a function's package.
_KINDS: Final = (
    "deployment",
    "statefulset",
    "daemonset",
    "cronjob",
    "job",
    "replicaset",
    "pod",
    "service",
    "rollout",
)


def build_findings(
    pairs: pd.DataFrame,
    workloads: pd.DataFrame,
    node_causes: pa.Table,
    loss: pa.Table,
    period: Period | None,
    *,
    incidents: Sequence[Incident] = (),
    knows_calls: bool = False,
    is_reported: Callable[[str], bool] = lambda workload: True,
) -> Findings:
    """Build the findings from an estimator's tables.

    Args:
        pairs: The columns of `WINDOW_ESTIMATES`. The signal is null for pairs of functions.
        workloads: The columns of `WORKLOAD_ASSESSMENTS`.
        node_causes: Rows of `NODE_CAUSES`.
        loss: All known rows of `HOURLY_LOSS`.
        period: The period to report, which ends with the data, or None if there is no data.
        incidents: The incidents of the period.
        knows_calls: Whether any calls between workloads are known.
        is_reported: Selects the workloads that are reported as victims.
    """
    names = {*workloads["workload"], *pairs["victim"].unique()}
    reported = list(filter(is_reported, names))
    # A pair that only incidents have found is listed with its harm, and has no estimate to show.
    pairs = pairs[pairs["victim"].isin(reported) & pairs["reason"].ne(Reason.REPEATED_INCIDENTS)]
    workloads = workloads[workloads["workload"].isin(reported)]
    skipped = workloads[~workloads["assessed"]]
    assessed_pairs = pairs[~pairs["victim"].isin(skipped["workload"])]

    other_causes = [each for each in _list_node_causes(node_causes, is_reported) if not _is_incident(each, incidents)]
    # The reads of a pod that has lost its cache look like load of its own.
    starved = {name for incident in incidents for name in incident.excused}
    other_causes += [
        each for each in _list_own_causes(workloads) if not (isinstance(each, OwnLoad) and each.victim in starved)
    ]
    other_causes += _list_shared_causes(pairs)
    notes = []
    if not knows_calls and _may_blame_callee(pairs):
        notes.append(NO_CALLS_NOTE)
    found = pairs[_is_finding(pairs)].sort_values(["victim", "aggressor"])
    findings = Findings(
        workloads=len(workloads),
        assessed=len(workloads) - len(skipped),
        findings=[_describe_neighbour(row) for row in to_records(found)],
        other_causes=other_causes,
        incidents=drop_repeated_plots(select_victims(incidents, is_reported)),
        neighbours=_group_neighbours(assessed_pairs),
        not_assessed=_list_not_assessed(skipped),
        notes=notes,
    )
    if period is not None:
        victims = [name for name in loss["victim"].unique().to_pylist() if not name or is_reported(name)]
        loss = loss.filter(pc.is_in(loss["victim"], pa.array(victims, pa.string())))
        findings = add_harm(findings, loss, period)
    ordered = sorted(findings.findings, key=_order_of_pair, reverse=True)
    ranked = [replace(finding, rank=rank) for rank, finding in enumerate(ordered, 1)]
    findings = replace(findings, findings=ranked, other_causes=sorted(findings.other_causes, key=_order_of_cause))
    if period is None:
        return findings
    return replace(findings, tracked=track_findings(findings, loss, period.until))


def _is_incident(finding: OtherCause, incidents: Sequence[Incident]) -> bool:
    """Return whether a node only seemed slow because of shortages that the regression cannot see."""
    if not isinstance(finding, SlowNode) or not finding.periods:
        return False
    shortages = [each for each in incidents if each.node == finding.node and not each.may_be_coincidence]
    shortages = [
        each for each in shortages if each.plot and (each.culprits or each.resource is not SharedResource.CPU)
    ]
    covered_s = 0.0
    for start, end in finding.periods:
        covered_s += sum(
            max((min(end, each.last_seen) - max(start, each.start)).total_seconds(), 0) for each in shortages
        )
    return covered_s >= _INCIDENT_SHARE * sum((end - start).total_seconds() for start, end in finding.periods)


def _order_of_pair(finding: NoisyNeighbour) -> tuple[object, ...]:
    severity = measure_severity(finding.harm) if finding.harm else ()
    return severity, not finding.is_from_pressure, finding.slowdown


def shorten_names(findings: Findings) -> dict[str, str]:
    """Apply `omit_kinds` to all workloads that the findings mention."""
    names = {*(entry.workload for entry in findings.not_assessed), *findings.latency_metrics}
    names |= {usage.workload for usage in findings.cpu_usage}
    for outcome in findings.baseline.outcomes if findings.baseline else ():
        names |= {outcome.victim, outcome.aggressor}
    for finding in findings.all_causes:
        names |= {finding.subject.aggressor, *finding.victims}
        if isinstance(finding, SharedCause):
            names.add(finding.related)
    for harm in findings.harms:
        names |= {harm.victim, harm.aggressor}
    for incident in findings.incidents:
        names |= incident.workloads
    for group in findings.neighbours:
        names |= {group.victim, *group.workloads}
    for account in filter(None, (findings.lost_time, findings.waiting)):
        names |= account.victims.keys()
    if findings.breakdown:
        names |= {findings.breakdown.workload, *(suspect.workload for suspect in findings.breakdown.suspects)}
    return omit_kinds(names)


def omit_kinds(names: set[str]) -> dict[str, str]:
    """Map each workload name to ``namespace/name``, or to itself if it would be ambiguous without its kind."""
    short = {name: _omit_kind(name) for name in names}
    counts = Counter(short.values())
    for name in names:
        if counts[short[name]] > 1:
            short[name] = name
    return short


def _omit_kind(workload: str) -> str:
    name = WorkloadName.parse(workload)
    if name.kind in _KINDS or is_batch(workload):
        return name.without_kind
    return workload


def _order_of_cause(finding: OtherCause) -> tuple[float, float, str]:
    cost = finding.latency_cost_s_per_day or 0.0
    slowdown = finding.slowdown or 0.0
    return -cost, -slowdown, finding.subject.victim


def _may_blame_callee(pairs: pd.DataFrame) -> bool:
    """Return whether a finding rests on the latency of a service, while no pair is known to call each other."""
    if pairs["status"].eq(PairStatus.RELATED).any():
        return False
    signals = pairs.loc[_is_finding(pairs), "signal"]
    return Signal.LATENCY in set(signals)


def _list_not_assessed(skipped: pd.DataFrame) -> list[NotAssessed]:
    entries = []
    for workload, reason in zip(skipped["workload"], skipped["reason"].fillna(""), strict=True):
        explanation = WINDOW_EXPLANATIONS.get(reason, reason.replace("_", " "))
        entries.append(NotAssessed(workload, reason, explanation))
    entries.sort(key=lambda entry: (is_batch(entry.workload), entry.workload))
    return entries


def _is_finding(pairs: pd.DataFrame) -> "pd.Series[bool]":
    return pairs["verdict"] == Verdict.FOUND


def _describe_neighbour(row: Mapping[str, Any]) -> NoisyNeighbour:
    """Copy the columns that a `NoisyNeighbour` has. A null leaves the field's default."""
    fields = {name: row[name] for name in NoisyNeighbour.__struct_fields__ if row.get(name) is not None}
    if fields.get("remote_slowdown", 0.0) < MIN_REMOTE_SLOWDOWN:
        fields["remote_slowdown"] = None
    return NoisyNeighbour(rank=0, **fields)


def _list_node_causes(node_causes: pa.Table, is_reported: Callable[[str], bool]) -> Iterator[OtherCause]:
    for row in node_causes.select(NODE_CAUSES.names).to_pylist():
        row["victims"] = list(filter(is_reported, row["victims"]))
        if not row["victims"]:
            continue
        row["periods"] = [(_to_time(start), _to_time(end)) for start, end in row["periods"]]
        match row.pop("cause"):
            case Cause.SLOW_REPLICA:
                yield SlowReplica(victim=row["victims"][0], **row)
            case Cause.SLOW_NODE:
                yield SlowNode(**row)
            case Cause.OVERCOMMITTED_NODE:
                yield OvercommittedNode(**row)


def _to_time(epoch_s: float) -> datetime:
    return datetime.fromtimestamp(epoch_s, UTC)


def _list_own_causes(workloads: pd.DataFrame) -> Iterator[OtherCause]:
    records: dict[str, type[OwnCause]] = {
        "cpu_limit_slowdown": CpuLimit,
        "own_load_slowdown": OwnLoad,
        "shared_backend_slowdown": SharedBackend,
    }
    for column, record in records.items():
        for row in to_records(workloads.dropna(subset=column)):
            yield record(victim=row["workload"], slowdown=row[column])


def _list_shared_causes(pairs: pd.DataFrame) -> Iterator[OtherCause]:
    """Yield the pairs whose latency and usage rise together whether or not they share a node."""
    for row in to_records(pairs[pairs["status"].eq(PairStatus.SHARED_CAUSE)]):
        yield SharedCause(
            victim=row["victim"],
            related=row["aggressor"],
            slowdown=row["remote_slowdown"],
            signal=row["signal"] or "latency",
        )


def _group_neighbours(pairs: pd.DataFrame) -> list[Neighbours]:
    """Group the pairs that shared a node and are not findings by victim, verdict and reason."""
    have_met = pairs["activations"] > 0
    is_listed_elsewhere = _is_finding(pairs) | pairs["status"].eq(PairStatus.SHARED_CAUSE)
    pairs = pairs[have_met & ~is_listed_elsewhere]
    by_reason = pairs.groupby(["victim", "reason", "verdict"], as_index=False)
    groups = []
    for victim, code, verdict, aggressors in by_reason["aggressor"].agg(sorted).to_numpy():
        reason = Reason(code)
        groups.append(Neighbours(victim, Verdict(verdict), reason, reason.explanation, aggressors))
    return groups
