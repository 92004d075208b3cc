"""Turn estimates into findings: who slows down whom, and what it costs.

`colocate scan`, its HTML report and the web UI all show the `Findings` that `build_findings` returns.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime
from typing import Any, Final

import pandas as pd
import pyarrow as pa

from featurestore.arrow_conversion import to_records
from featurestore.finding_records import Cause
from featurestore.findings.lost_time import account_for_latency, account_for_waiting
from featurestore.findings.records import (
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
from featurestore.schemas import NODE_CAUSES, WINDOW_EXPLANATIONS
from featurestore.verdicts import PRESSURES, PairStatus, Reason, Signal, Verdict
from pipeline.objects.workloads import is_batch
from pipeline.workload_names import WorkloadName

#: Smaller slowdowns on other nodes are not mentioned.
MIN_REMOTE_SLOWDOWN: Final = 0.05

NO_CALLS_NOTE: Final = (
    "No service mesh metrics show which workloads call each other. A workload that waits for a busy callee on its"
    " node looks like that callee's victim, so check whether a victim calls its aggressor before you separate them."
)

RESOURCE_NAMES: Final = {"cpu": "CPU", "network": "network", "disk": "disk"}

#: The columns by which the noisy neighbours are ranked.
_IS_ASCENDING: Final = {
    "is_weak": True,
    "is_batch": True,
    "lost_s_per_day": False,
    "slowdown": False,
    "victim": True,
    "aggressor": True,
}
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
    *,
    knows_calls: bool = False,
    is_reported: Callable[[str], bool] = lambda workload: True,
) -> Findings:
    """Build the findings from an estimator's tables. The period is left empty.

    Args:
        pairs: The columns of `WINDOW_ESTIMATES`. The signal is null for pairs of functions.
        workloads: The columns of `WORKLOAD_ASSESSMENTS`.
        node_causes: Rows of `NODE_CAUSES`.
        knows_calls: Whether any calls between workloads are known.
        is_reported: Selects the workloads that are reported as victims.
    """
    names = {*workloads["workload"], *pairs["victim"].unique()}
    reported = list(filter(is_reported, names))
    pairs = pairs[pairs["victim"].isin(reported)]
    workloads = workloads[workloads["workload"].isin(reported)]
    skipped = workloads[~workloads["assessed"]]
    assessed_pairs = pairs[~pairs["victim"].isin(skipped["workload"])]

    other_causes = list(_list_node_causes(node_causes, is_reported))
    other_causes += _list_own_causes(workloads)
    other_causes += _list_shared_causes(pairs)
    other_causes.sort(key=_order_of_cause)
    notes = []
    if not knows_calls and _may_blame_callee(pairs):
        notes.append(NO_CALLS_NOTE)
    neighbours = rank_neighbours(pairs)
    return Findings(
        workloads=len(workloads),
        assessed=len(workloads) - len(skipped),
        findings=neighbours,
        lost_time=account_for_latency(neighbours, workloads),
        waiting=account_for_waiting(neighbours, workloads),
        other_causes=other_causes,
        neighbours=_group_neighbours(assessed_pairs),
        not_assessed=_list_not_assessed(skipped),
        notes=notes,
    )


def rank_neighbours(pairs: pd.DataFrame) -> list[NoisyNeighbour]:
    """Return the noisy neighbours among the pairs of `build_findings`, in the order of `Findings.findings`."""
    with_latency = pairs.loc[~pairs["signal"].isin(PRESSURES), "victim"]
    pairs = pairs[_is_finding(pairs)].copy()
    # A second of waiting delays a request by about a second, but nobody may be waiting for other work.
    pairs["is_weak"] = ~pairs["victim"].isin(with_latency)
    pairs["is_batch"] = pairs["is_weak"] & pairs["victim"].map(is_batch).astype(bool)
    pairs["lost_s_per_day"] = pairs["latency_cost_s_per_day"].fillna(pairs["wait_s_per_day"])
    ranked = pairs.sort_values(list(_IS_ASCENDING), ascending=list(_IS_ASCENDING.values()))
    return [_describe_neighbour(rank, row) for rank, row in enumerate(to_records(ranked), 1)]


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


def _describe_neighbour(rank: int, row: Mapping[str, Any]) -> NoisyNeighbour:
    """Copy the columns that a `NoisyNeighbour` has. A null leaves the field's default."""
    fields = {name: row[name] for name in NoisyNeighbour.__struct_fields__ if row.get(name) is not None}
    if fields.get("remote_slowdown", 0.0) < MIN_REMOTE_SLOWDOWN:
        fields["remote_slowdown"] = None
    return NoisyNeighbour(rank=rank, **fields)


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
