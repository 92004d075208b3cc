"""List the findings that the verdicts and the incidents name, the most harmful first."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import product
from typing import Any, Final

import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from diagnosis.findings.function_crowds import find_small_culprits, list_crowds
from diagnosis.findings.harm import sum_harm, weigh_harm
from diagnosis.findings.short_names import omit_kinds
from diagnosis.harm.loss_rows import list_periods
from diagnosis.incidents.history.occurrences import drop_repeated_plots, select_period
from diagnosis.place.dependencies import list_dependencies
from featurestore.arrow_conversion import to_frame, to_records
from featurestore.records.causes import Cause
from featurestore.records.finding_parts import PodConflict, SlowRevision, WorstOccurrence
from featurestore.records.findings import (
    MEASURED_CAUSES,
    RECORDS,
    Crowding,
    Dependency,
    Finding,
    Findings,
    MemoryLimit,
    Neighbours,
    NodeFinding,
    NoisyNeighbour,
    NotAssessed,
    OtherCause,
    OvercommittedNode,
    OwnMemory,
    Restarts,
    SlowNode,
    SlowReplica,
    SlowRollout,
    Subject,
    Unexplained,
)
from featurestore.records.hourly_loss import HOURLY_LOSS
from featurestore.records.impact import IMPACT
from featurestore.records.incidents import HarmKind, Incident, IncidentVictim, ResourceKind, rank_harm
from featurestore.records.load_curves import follows_load, read_curves
from featurestore.records.verdicts import PairStatus, Reason, Signal, Verdict
from featurestore.schemas import (
    NODE_CAUSES,
    NODE_TYPE_DETAIL,
    PARTLY_ASSESSED,
    WINDOW_ESTIMATES,
    WINDOW_EXPLANATIONS,
    WORKLOAD_ASSESSMENTS,
)
from interference.verdict_rules import (
    group_occurrences,
    has_returned,
    has_too_few_exits,
    is_one_brief_incident,
)
from pipeline.formats import join_names
from pipeline.monitoring.latency_families import is_metrics_server
from pipeline.objects.workloads import is_batch
from pipeline.records import Period

NO_CALLS_NOTE: Final = (
    "Without metrics of calls, the advisor cannot see which workloads call each other. Before you separate two"
    " workloads, check whether the victim calls the culprit: it may be slow only because it waits for the answers."
)

_MAX_NAMES: Final = 3


@dataclass(frozen=True, kw_only=True)
class Evidence:
    """What the models and the search for incidents have concluded about one cluster.

    Attributes:
        pairs: The columns of `WINDOW_ESTIMATES`. The signal is null for pairs of functions.
        workloads: The columns of `WORKLOAD_ASSESSMENTS`.
        node_causes: Rows of `NODE_CAUSES`.
        loss: Rows of `HOURLY_LOSS`, including those before the period.
        period: The period to report, which ends with the data, or None if there is no data.
        incidents: The incidents in time order, including those before the period.
        revisions: The revisions that are slower than their predecessors.
        pod_conflicts: The harm within the pods of each workload that has any.
        knows_calls: Whether any calls between workloads are known.
        latency_metrics: The metric that was used for each workload.
        capacity: The number of typical activations that fill a node, by node type, if nodes get full.
        nodes: The current nodes, if they are known without the windows.
        notes: Missing data and limitations, in sentences.
    """

    pairs: pd.DataFrame = field(default_factory=lambda: to_frame(WINDOW_ESTIMATES.empty_table()))
    workloads: pd.DataFrame = field(default_factory=lambda: to_frame(WORKLOAD_ASSESSMENTS.empty_table()))
    node_causes: pa.Table = field(default_factory=NODE_CAUSES.empty_table)
    loss: pa.Table = field(default_factory=HOURLY_LOSS.empty_table)
    period: Period | None = None
    incidents: Sequence[Incident] = ()
    revisions: Sequence[SlowRevision] = ()
    pod_conflicts: Mapping[str, PodConflict] = field(default_factory=dict)
    knows_calls: bool = False
    latency_metrics: Mapping[str, str] = field(default_factory=dict)
    capacity: Mapping[str, float] = field(default_factory=dict)
    nodes: Sequence[str] = ()
    notes: Sequence[str] = ()


def build_findings(evidence: Evidence, earlier: Sequence[Finding] = ()) -> Findings:
    """List the findings with their harm, but without their status.

    The `earlier` findings, those of an earlier scan, stay in the list even if this evidence lacks them.
    """
    pairs = evidence.pairs
    workloads = evidence.workloads
    skipped = workloads[~workloads["assessed"]]
    incidents = evidence.incidents
    loss = evidence.loss

    saturated = _list_saturated(evidence.incidents)
    since = evidence.period.since if evidence.period else None
    dependencies = list(list_dependencies(loss, since))
    estimated = [
        *(
            _describe_neighbour(row, saturated.get(row["aggressor"], set()), evidence.pod_conflicts)
            for row in to_records(pairs[_has_slowdown(pairs)])
        ),
        *_list_node_causes(evidence.node_causes),
        *_list_service_slowdowns(workloads, loss, evidence.latency_metrics, dependencies),
        *_list_rollouts(evidence.revisions, loss),
        *list_crowds(loss, pairs, evidence.capacity),
        *dependencies,
    ]
    by_subject = {finding.subject: _add_suspects(finding, incidents) for finding in estimated}
    is_doubted = pairs["reason"].eq(Reason.BRIEF_INCIDENT)
    doubted = set(zip(pairs.loc[is_doubted, "victim"], pairs.loc[is_doubted, "aggressor"], strict=True))
    for subject, occurrences in group_occurrences(incidents).items():
        if (subject.victim, subject.aggressor) in doubted and is_one_brief_incident(occurrences, subject.victim):
            continue
        if has_too_few_exits(occurrences) and all(finding.subject != subject for finding in earlier):
            continue
        finding = _add_occurrences(by_subject.get(subject), subject, occurrences, since)
        if isinstance(finding, Restarts):
            finding = replace(finding, serves_requests=finding.victim in evidence.latency_metrics)
        by_subject[subject] = finding
    by_subject = _mark_crowd(by_subject, evidence)
    for finding in earlier:
        by_subject.setdefault(finding.subject, replace(finding, incidents=[]))

    notes = list(evidence.notes)
    if not evidence.knows_calls and _may_blame_callee(pairs):
        notes.append(NO_CALLS_NOTE)
    if partial := sorted(workloads.loc[workloads["reason"].eq(PARTLY_ASSESSED), "workload"]):
        listed = join_names(partial, _MAX_NAMES)
        notes.append(
            f"Only some nodes were fitted for the many replicas of {listed}, so a neighbour on the others is found"
            " only by its incidents. A shorter period covers more nodes."
        )
    findings = Findings(
        workloads=len(workloads),
        assessed=len(workloads) - len(skipped),
        incidents=drop_repeated_plots(incidents),
        neighbours=group_neighbours(pairs, workloads, by_subject),
        not_assessed=_list_not_assessed(skipped),
        latency_metrics=dict(sorted(evidence.latency_metrics.items())),
        nodes=list(evidence.nodes),
        notes=notes,
    ).with_causes([by_subject[subject] for subject in sorted(by_subject)])
    if evidence.period is not None:
        findings = sum_harm(findings, loss, evidence.period)
    return rank_findings(findings)


def rank_findings(findings: Findings) -> Findings:
    """Sort the findings by their harm, and number the noisy neighbours. Ties keep their order."""
    ordered = sorted(findings.findings, key=_order_of_pair, reverse=True)
    ranked = [replace(finding, rank=rank) for rank, finding in enumerate(ordered, 1)]
    return replace(findings, findings=ranked, other_causes=sorted(findings.other_causes, key=_order_of_cause))


def _add_suspects(finding: Finding, incidents: Sequence[Incident]) -> Finding:
    """Give a slow replica the suspects of the incidents that it suffered on its nodes."""
    if not isinstance(finding, SlowReplica):
        return finding
    suffered = [each for each in incidents if each.node == finding.node and each.involves(finding.victim)]
    suspects = Counter(suspect.workload for incident in suffered for suspect in incident.suspects)
    del suspects[finding.victim]
    return replace(finding, suspects=[name for name, _ in suspects.most_common(_MAX_NAMES)])


def _mark_crowd(findings: Mapping[Subject, Finding], evidence: Evidence) -> dict[Subject, Finding]:
    """Flag the pairs whose aggressor only adds to a busy cluster's load, or is one of a function's many culprits."""
    curves = read_curves(to_records(evidence.workloads.filter(["workload", "load_curve", "cpu_inflation"])))
    recent = select_period(evidence.incidents, evidence.period.since) if evidence.period else evidence.incidents
    culprits = _list_saturated(recent)
    small = find_small_culprits(evidence.loss)
    marked = dict(findings)
    for subject, pair in findings.items():
        if not isinstance(pair, NoisyNeighbour) or pair.slowdown is None or pair.aggressor in culprits:
            continue
        is_load = pair.reason == Reason.HEAVY_LOAD or follows_load(pair.victim, pair.signal, pair.resource, curves)
        if not pair.within_pod and (is_load or (pair.victim, pair.aggressor) in small):
            marked[subject] = replace(pair, is_in_crowd=True)
    return marked


def _add_occurrences(
    estimated: Finding | None, subject: Subject, incidents: Sequence[Incident], since: datetime | None
) -> Finding:
    """Return the finding of some incidents, which a model may have `estimated` too.

    It counts all of them, but describes those of the period from `since` on, if there are any.
    """
    cases = [(each, victim) for each in incidents for victim in each.victims if victim.workload == subject.victim]
    recent = [case for case in cases if since is None or case[0].last_seen >= since] or cases
    worst, injury = min(reversed(recent), key=lambda case: rank_harm(case[1].harm[0]))
    finding: Finding
    if subject.aggressor:
        [culprit] = [each for each in worst.culprits if each.workload == subject.aggressor]
        finding = estimated or NoisyNeighbour(
            victim=subject.victim,
            aggressor=subject.aggressor,
            signal=Signal.INCIDENTS,
            reason=Reason.REPEATED_INCIDENTS if has_returned(incidents) else Reason.INCIDENT,
        )
        capacity = worst.plot.capacity if worst.plot else None
        occurrence = WorstOccurrence(
            node=worst.node,
            culprit=culprit,
            injury=injury,
            capacity=capacity,
            usable_memory=worst.usable_memory,
            above_request=worst.above_request,
        )
        finding = replace(finding, worst=occurrence)
    elif subject.cause is Cause.OWN_MEMORY:
        finding = OwnMemory(victim=subject.victim, usage=worst.above_request[0])
    elif subject.cause is Cause.MEMORY_LIMIT:
        finding = MemoryLimit(victim=subject.victim, limit=injury.memory_limit, containers=injury.containers)
    elif worst.concerns_one_pod:
        finding = RECORDS[subject.cause](victim=subject.victim)
    else:
        finding = _describe_node(estimated, subject, incidents, [each for each, _ in recent], worst)
    resources = Counter(str(incident.resource) for incident, _ in recent if incident.resource)
    origins = defaultdict[str, float](float)
    for incident, victim in reversed(recent):
        if victim.harm[0] is injury.harm[0]:
            origins[incident.origin] += len(victim.disruptions) or victim.request_s or victim.wait_s
    return replace(
        finding,
        resource=max(resources, key=resources.__getitem__, default=""),
        incidents=[incident.id for incident in incidents],
        disruptions=_count_disruptions(victim for _, victim in cases),
        origin=max(origins, key=origins.__getitem__),
    )


def _describe_node(
    estimated: Finding | None,
    subject: Subject,
    incidents: Sequence[Incident],
    recent: Sequence[Incident],
    worst: Incident,
) -> Finding:
    """Add the periods of some incidents, and the suspects of the `recent` ones, to a finding of their node."""
    detail = worst.reason[:1].lower() + worst.reason[1:].removesuffix(".")
    finding: Finding = estimated or RECORDS[subject.cause](victim=subject.victim, node=subject.node, detail=detail)
    assert isinstance(finding, NodeFinding)
    periods = [(incident.start, incident.last_seen) for incident in incidents]
    suspects = Counter(suspect.workload for incident in recent for suspect in incident.suspects)
    finding = replace(
        finding,
        periods=sorted(finding.periods + periods),
        suspects=[name for name, _ in suspects.most_common(_MAX_NAMES)],
    )
    if isinstance(finding, OvercommittedNode) and not estimated:
        return replace(finding, crowd=worst.crowd)
    if isinstance(finding, SlowNode):
        return replace(finding, steal=worst.steal)
    return finding


def _count_disruptions(injuries: Iterable[IncidentVictim]) -> int:
    """Return the ``disruptions`` of a finding with these victims."""
    return sum(len(victim.disruptions) + (HarmKind.ERRORS in victim.harm) for victim in injuries)


def _order_of_pair(finding: NoisyNeighbour) -> tuple[object, ...]:
    return weigh_harm(finding), not finding.is_from_pressure, finding.slowdown or 0.0


def shorten_names(findings: Findings) -> dict[str, str]:
    """Apply `omit_kinds` to all workloads that the findings mention."""
    names = {*(entry.workload for entry in findings.not_assessed), *findings.latency_metrics}
    names |= {usage.workload for usage in findings.cpu_usage}
    for outcome in findings.baseline.outcomes if findings.baseline else ():
        names |= {outcome.victim, outcome.aggressor}
    for finding in findings.all_causes:
        names |= {finding.subject.aggressor, finding.victim}
        if isinstance(finding, NodeFinding | Unexplained):
            names.update(finding.suspects)
        if isinstance(finding, Crowding):
            names.update(finding.members)
        if isinstance(finding, Dependency):
            names.update([*finding.path, finding.culprit])
    for incident in findings.incidents:
        names |= incident.workloads
    for group in findings.neighbours:
        names |= {group.victim, *group.workloads}
    for account in filter(None, (findings.lost_time, findings.waiting)):
        names |= {*account.victims, *account.cluster.aggressors}
    if findings.breakdown:
        names |= {findings.breakdown.workload, *(suspect.workload for suspect in findings.breakdown.suspects)}
        names |= {findings.breakdown.place or "", *(step.workload for step in findings.breakdown.steps)}
        names.update(findings.breakdown.chart.layers if findings.breakdown.chart else ())
    return omit_kinds(names)


def _order_of_cause(finding: OtherCause) -> tuple[bool, float, float, str]:
    cost = finding.latency_cost_s_per_day or 0.0
    slowdown = finding.slowdown or 0.0
    return not finding.harm.is_disruptive, -cost, -slowdown, finding.subject.victim


def _may_blame_callee(pairs: pd.DataFrame) -> bool:
    """Return whether a finding rests on the latency of a service, while no pair is known to call each other."""
    if pairs["status"].eq(PairStatus.RELATED).any():
        return False
    signals = pairs.loc[_has_slowdown(pairs), "signal"]
    return Signal.LATENCY in set(signals)


def _list_not_assessed(skipped: pd.DataFrame) -> list[NotAssessed]:
    entries = []
    for workload, reason in zip(skipped["workload"], skipped["reason"].fillna(""), strict=True):
        explanation = WINDOW_EXPLANATIONS.get(reason, reason.replace("_", " "))
        entries.append(NotAssessed(workload, reason, explanation))
    entries.sort(key=lambda entry: (is_batch(entry.workload), entry.workload))
    return entries


def _has_slowdown(pairs: pd.DataFrame) -> pd.Series[bool]:
    return pairs["verdict"].eq(Verdict.FOUND) & pairs["slowdown"].notna()


def _list_saturated(incidents: Iterable[Incident]) -> dict[str, set[str]]:
    """Return whether each culprit of a shortage of CPUs or disks has saturated one or both."""
    resources = defaultdict(set)
    for incident in incidents:
        for culprit in incident.culprits if incident.kind is ResourceKind.COMPUTE else ():
            resources[culprit.workload].add(str(incident.resource))
    return dict(resources)


def _describe_neighbour(
    row: Mapping[str, Any], saturated: set[str], conflicts: Mapping[str, PodConflict]
) -> NoisyNeighbour:
    """Copy the columns that a `NoisyNeighbour` has. A null leaves the field's default."""
    fields = {name: row[name] for name in NoisyNeighbour.__struct_fields__ if row.get(name) is not None}
    if fields.get("remote_slowdown", 0.0) < IMPACT.info:
        fields["remote_slowdown"] = None
    # A workload's usage of all resources rises together, so what it saturates says more than a fit of latency.
    if len(saturated) == 1 and row.get("signal") == Signal.LATENCY:
        [fields["resource"]] = saturated
    if row["victim"] == row["aggressor"] and row.get("signal") is None:
        fields["within_pod"] = conflicts.get(row["victim"])
    return NoisyNeighbour(**fields, is_of_function=row.get("signal") is None)


def _list_node_causes(node_causes: pa.Table) -> Iterator[OtherCause]:
    for row in node_causes.select(NODE_CAUSES.names).to_pylist():
        row["periods"] = [(_to_time(start), _to_time(end)) for start, end in row["periods"]]
        record = RECORDS[Cause(row.pop("cause"))]
        difference, _, _ = (row["detail"] or "").partition(";")
        origin = difference if difference.startswith(NODE_TYPE_DETAIL) else ""
        for victim in row.pop("victims"):
            yield record(victim=victim, origin=origin, **row)


def _to_time(epoch_s: float) -> datetime:
    return datetime.fromtimestamp(epoch_s, UTC)


def _list_service_slowdowns(
    workloads: pd.DataFrame, loss: pa.Table, latency_metrics: Mapping[str, str], dependencies: Sequence[Dependency]
) -> Iterator[OtherCause]:
    """Yield the causes that name no neighbour and no node, each with the periods of its loss.

    A callee can delay its callers without a clear loss of its own. It then has their periods.
    """
    periods = {subject: times for subject, times in list_periods(loss, MEASURED_CAUSES).items() if not subject.source}
    for caller, cause in product(dependencies, MEASURED_CAUSES):
        if caller.is_confirmed and caller.periods and Subject(cause, caller.path[-1]).id == caller.origin_id:
            periods.setdefault(Subject(cause, caller.path[-1]), caller.periods)
    throttled = workloads.dropna(subset="cpu_limit_slowdown").set_index("workload")["cpu_limit_slowdown"]
    slowdowns = {Subject(Cause.CPU_LIMIT, str(name)): float(size) for name, size in throttled.items()}
    for subject in {*periods, *slowdowns}:
        # The load of a metrics server cannot be distinguished from the advisor's own queries.
        is_ours = is_metrics_server(subject.victim, latency_metrics.get(subject.victim, ""))
        if not (subject.cause is Cause.OWN_LOAD and is_ours):
            record = RECORDS[subject.cause]
            yield record(victim=subject.victim, slowdown=slowdowns.get(subject), periods=periods.get(subject, []))


def _list_rollouts(revisions: Iterable[SlowRevision], loss: pa.Table) -> Iterator[OtherCause]:
    """Leave out the revisions whose whole loss other causes explain."""
    rows = loss.select(["cause", "victim", "last_seen"]).filter(pc.field("cause") == Cause.ROLLOUT.value)
    by_workload = defaultdict(list)
    for revision in sorted(revisions, key=lambda each: each.start):
        times = rows.filter(pc.field("victim") == revision.workload)["last_seen"].drop_null().to_pylist()
        if any(revision.start < at <= revision.end for at in times):
            by_workload[revision.workload].append(revision)
    for workload, own in by_workload.items():
        yield SlowRollout(victim=workload, revisions=own, slowdown=own[-1].added_s / own[-1].old_latency_s)


def group_neighbours(pairs: pd.DataFrame, workloads: pd.DataFrame, subjects: Iterable[Subject]) -> list[Neighbours]:
    """Group the assessed pairs that shared a node and are not among the findings by victim, verdict and reason."""
    pairs = pairs[pairs["activations"] > 0]
    is_skipped = pairs["victim"].isin(workloads.loc[~workloads["assessed"], "workload"])
    accused = {(subject.victim, subject.aggressor) for subject in subjects}
    is_finding = pairs["verdict"].eq(Verdict.FOUND) | pd.MultiIndex.from_frame(pairs[["victim", "aggressor"]]).isin(
        accused
    )
    pairs = pairs[~is_skipped & ~is_finding]
    aggressors_by_group = defaultdict(list)
    rows = pairs[["victim", "reason", "verdict", "aggressor"]].dropna().to_numpy().tolist()
    for victim, code, verdict, aggressor in sorted(rows):
        aggressors_by_group[victim, code, verdict].append(aggressor)
    groups = []
    for (victim, code, verdict), aggressors in aggressors_by_group.items():
        reason = Reason(code)
        groups.append(Neighbours(victim, Verdict(verdict), reason, reason.explanation, aggressors))
    return groups
