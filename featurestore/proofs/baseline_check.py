"""Report what has become of the findings of an earlier scan, and at what price."""

import math
from collections.abc import Collection, Iterator, Mapping
from datetime import datetime
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from featurestore.proofs.fixes import Retest
from featurestore.proofs.measurements import (
    History,
    measure_latencies,
    measure_usage,
    read_history,
)
from featurestore.records.finding_parts import BaselineCheck, FindingOutcome, FixVerdict, SideEffect
from featurestore.records.findings import (
    Finding,
    Findings,
    NoisyNeighbour,
)
from pipeline.formats import format_change
from pipeline.workload_names import WorkloadName

#: A service became slower if its latency surely rose by this much.
_SLOWER: Final = 0.1


def follow_names(before: Findings, windows: pa.Table) -> Findings:
    """Return an earlier scan without its background, and with the present names of its workloads.

    Undated findings get the scan's time.
    """
    current_names = set(windows["workload"].unique().to_pylist())
    listed = [each for each in before.all_causes if not each.is_background]
    causes = [replace(_rename(each, current_names), since=each.since or before.until) for each in listed]
    usage = [replace(each, workload=_find_current_name(each.workload, current_names)) for each in before.cpu_usage]
    return replace(before.with_causes(causes), cpu_usage=usage)


def compare_scans(
    before: Findings, after: Findings, retests: Mapping[str, Retest], history: History
) -> BaselineCheck:
    """Word the present state of each earlier finding as its outcome, given the retests by ID."""
    since = before.until
    assert since is not None
    earlier = {finding.id: finding for finding in before.all_causes}
    outcomes = [_describe_outcome(each, retests[each.id]) for each in after.all_causes if each.id in earlier]
    lasting = {outcome.id for outcome in outcomes if outcome.verdict is FixVerdict.STILL_THERE}
    relapsed = {name for name in lasting if earlier[name].state.is_proven}
    new_ranks = [
        each.rank for each in after.findings if each.id in relapsed or _is_new(each, earlier.get(each.id), since)
    ]
    windows = history.windows.filter(pc.greater_equal(history.windows["time"], since))
    side_effects = [
        *_compare_aggressors(before, read_history(before, windows)),
        *_find_slower_services(before, windows),
    ]
    return BaselineCheck(since, outcomes, new_ranks, side_effects)


def _is_new(finding: NoisyNeighbour, earlier: Finding | None, since: datetime) -> bool:
    """The first kills or errors of a known slowdown are new too."""
    if finding.has_consent or finding.is_background:
        return False
    did_harm_since = finding.last_seen is not None and finding.last_seen > since
    if earlier is None:
        return did_harm_since or finding.slowdown is not None
    return did_harm_since and finding.disruptions > 0 and not earlier.disruptions


def _describe_outcome(finding: Finding, retest: Retest) -> FindingOutcome:
    verdict = FixVerdict.TOO_EARLY
    reason = "There is no harm for now, but no known change rules out luck."
    if finding.state.is_proven and not finding.needs_action:
        verdict = FixVerdict.FIXED
        reason = "Its hourly loss has ended."
    elif retest.verdict is FixVerdict.STILL_THERE:
        verdict = FixVerdict.STILL_THERE
    if verdict is retest.verdict:
        reason = retest.reason
    subject = finding.subject
    outcome = FindingOutcome(
        id=finding.id,
        cause=subject.cause,
        victim=subject.victim,
        aggressor=subject.aggressor,
        node=subject.node,
        kind=subject.kind,
        verdict=verdict,
        reason=reason,
        signal=retest.signal,
        receipt=finding.receipt if verdict is FixVerdict.FIXED else None,
    )
    change = retest.change
    if change is None or verdict is not retest.verdict:
        return outcome
    low = math.expm1(change.value - change.margin)
    high = math.expm1(change.value + change.margin)
    return replace(outcome, change=math.expm1(change.value), low=low, high=high)


def _compare_aggressors(before: Findings, history: History) -> Iterator[SideEffect]:
    """Yield each aggressor's CPU usage and run time since the last change to its or its victims' CPU settings."""
    for old in before.cpu_usage:
        name = old.workload
        victims = [finding.victim for finding in before.findings if finding.aggressor == old.workload]
        changes = map(history.find_last_change, [name, *victims])
        changed = max(filter(None, changes), default=None)
        if not victims or not (new := measure_usage(name, history, changed)):
            continue
        change = format_change(new.busy_cores / old.busy_cores - 1)
        description = f"A busy pod uses {new.busy_cores:.2f} cores instead of {old.busy_cores:.2f} ({change})."
        yield SideEffect(name, "busy_cores", old.busy_cores, new.busy_cores, description)
        if old.run_s and new.run_s:
            change = format_change(new.run_s / old.run_s - 1)
            description = f"A run or burst takes {new.run_s:,.0f} s instead of {old.run_s:,.0f} s ({change})."
            yield SideEffect(name, "run_s", old.run_s, new.run_s, description)


def _find_slower_services(before: Findings, windows: pa.Table) -> Iterator[SideEffect]:
    for name, new in measure_latencies(windows).items():
        old = before.latencies.get(name)
        if old is None:
            continue
        # A lower load must not make an unchanged latency look worse.
        added_load = max(math.log(new.request_rate / old.request_rate), 0.0)
        rise = math.log(new.latency_s / old.latency_s) - old.load_slope * added_load
        if rise - math.hypot(old.margin, new.margin) > math.log1p(_SLOWER):
            description = f"It became slower: {format_change(math.expm1(rise))} beyond what its load explains."
            yield SideEffect(name, "latency_s", old.latency_s, new.latency_s, description)


def _rename(finding: Finding, current_names: Collection[str]) -> Finding:
    if isinstance(finding, NoisyNeighbour):
        finding = replace(finding, aggressor=_find_current_name(finding.aggressor, current_names))
    return replace(finding, victim=_find_current_name(finding.victim, current_names))


def _find_current_name(workload: str, current_names: Collection[str]) -> str:
    """Follow a workload whose kind only one of the scans knows. The other one calls it ``controller``."""
    if workload in current_names:
        return workload
    old = WorkloadName.parse(workload)
    namesakes = [name for name in map(WorkloadName.parse, current_names) if name.without_kind == old.without_kind]
    if len(namesakes) != 1:
        return workload
    kinds = {old.kind, namesakes[0].kind}
    # The names of a Deployment's or StatefulSet's pods reveal their kind.
    if "controller" in kinds and kinds.isdisjoint({"deployment", "statefulset"}):
        return str(namesakes[0])
    return workload
