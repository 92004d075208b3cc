"""Check in the windows after an earlier scan whether its findings are fixed, and at what price.

Only windows in which the cause is active count, so an idle aggressor fixes nothing. `measurements` defines the terms.
A finding is fixed if the latency in those windows has fallen at equal load, and if little of the slowdown remains.
"""

import math
from collections.abc import Callable, Collection, Iterator
from datetime import datetime
from typing import Final, NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from featurestore.findings.fixes import MIN_LOAD, MeasuredValue, judge_fix, write_receipt
from featurestore.findings.measurements import (
    EXPOSED,
    MIN_WINDOWS,
    UNEXPOSED,
    History,
    estimate_mean,
    measure_circumstances,
    measure_latencies,
    measure_usage,
    select_active,
)
from featurestore.records.finding_parts import BaselineCheck, Cause, FindingOutcome, FixVerdict, Reference, SideEffect
from featurestore.records.findings import (
    CpuLimit,
    Finding,
    Findings,
    NodeFinding,
    NoisyNeighbour,
    SlowNode,
    SlowReplica,
    WorkloadFinding,
)
from pipeline.formats import format_change
from pipeline.workload_names import WorkloadName

#: Returns whether a scheduling rule keeps a victim and an aggressor apart, or None if that is unknown.
IsKeptApart = Callable[[str, str], bool | None]

#: Without a known rule, the exposure must have ended with at most this probability of a coincidence.
_MAX_CHANCE: Final = 0.01
#: A service became slower if its latency surely rose by this much.
_SLOWER: Final = 0.1


class _Wording(NamedTuple):
    """The sentences or their beginnings for the states of one cause."""

    inactive: str
    spared_by_chance: str
    continues: str
    ended: str


_WORDING: Final = {
    Cause.NEIGHBOUR: _Wording(
        inactive="The aggressor has not been busy",
        spared_by_chance="Since the earlier scan, they have hardly met, but no rule is known to keep them apart.",
        continues="They still share a node",
        ended="They run apart",
    ),
    Cause.CPU_LIMIT: _Wording(
        inactive="The load has not been as high",
        spared_by_chance="Since the earlier scan, the limit is the same, but it was hardly throttled.",
        continues="It is still throttled",
        ended="It is no longer throttled",
    ),
}


def compare_scans(
    before: Findings, after: Findings, windows: pa.Table, is_kept_apart: IsKeptApart = lambda victim, aggressor: None
) -> BaselineCheck:
    """Give a verdict on each finding of an earlier scan, which must have a period. `windows` are those of `after`."""
    since = before.until
    assert since is not None
    current_names = set(windows["workload"].unique().to_pylist())
    earlier = [_rename(finding, current_names) for finding in before.all_causes]
    subjects = {finding.subject for finding in earlier}
    involved = {name for subject in subjects for name in (subject.victim, subject.aggressor)}
    windows = windows.filter(pc.greater_equal(windows["time"], since))
    history = History(windows, involved)

    outcomes = []
    for finding in earlier:
        is_tail_only = isinstance(finding, NoisyNeighbour) and finding.is_tail_only
        if isinstance(finding, NoisyNeighbour | CpuLimit) and finding.reference and not is_tail_only:
            outcomes.append(_check_latency(finding, finding.reference, history, is_kept_apart))
        else:
            outcomes.append(_check_recurrence(finding, after, since))
    new_ranks = [finding.rank for finding in after.findings if finding.subject not in subjects]
    side_effects = [*_compare_aggressors(before, history, current_names), *_find_slower_services(before, windows)]
    return BaselineCheck(since, outcomes, new_ranks, side_effects)


def _compare_aggressors(before: Findings, history: History, current_names: Collection[str]) -> Iterator[SideEffect]:
    """Yield each aggressor's CPU usage and run time since the last change to its or its victims' CPU settings."""
    for old in before.cpu_usage:
        name = _find_current_name(old.workload, current_names)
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
    if isinstance(finding, WorkloadFinding | SlowReplica):
        finding = replace(finding, victim=_find_current_name(finding.victim, current_names))
    return finding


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


def _conclude(
    finding: Finding, verdict: FixVerdict, reason: str, change: MeasuredValue | None = None
) -> FindingOutcome:
    """Build an outcome. `change` is that of the log latency."""
    outcome = FindingOutcome(**finding.subject._asdict(), verdict=verdict, reason=reason)
    if isinstance(finding, NoisyNeighbour):
        outcome = replace(outcome, signal=finding.signal)
    if change is None:
        return outcome
    low = math.expm1(change.value - change.margin)
    high = math.expm1(change.value + change.margin)
    return replace(outcome, change=math.expm1(change.value), low=low, high=high)


def _too_early(finding: Finding, reason: str) -> FindingOutcome:
    return _conclude(finding, FixVerdict.TOO_EARLY, reason)


def _check_recurrence(finding: Finding, after: Findings, since: datetime) -> FindingOutcome:
    """Judge a finding that the mean latency cannot check by whether the new scan reports it too."""
    repeats = [each for each in after.all_causes if each.subject == finding.subject]
    is_later_period = after.since is not None and after.since >= since
    for repeat in repeats:
        has_later_episode = isinstance(repeat, NodeFinding) and any(end > since for _, end in repeat.periods)
        if is_later_period or has_later_episode:
            return _conclude(finding, FixVerdict.STILL_THERE, "It was found again after the earlier scan.")
    if isinstance(finding, SlowNode) and after.nodes and finding.node not in after.nodes:
        return _conclude(finding, FixVerdict.FIXED, "The node no longer runs any pod.")
    if repeats:
        return _too_early(finding, "It may stem from the earlier period; exclude that with --since.")
    return _too_early(finding, "It was not found again, but its cause may only be absent for now.")


def _check_latency(
    finding: NoisyNeighbour | CpuLimit, reference: Reference, history: History, is_kept_apart: IsKeptApart
) -> FindingOutcome:
    """Compare the reference with the exposed windows or, if the exposure has ended, with the active ones since."""
    wording = _WORDING[finding.cause]
    rows = _read_since_last_change(finding, reference, history)
    active = select_active(rows, reference.request_rate)
    exposed = rows[rows["exposure"] >= EXPOSED]
    spared = active
    if len(exposed):
        spared = active[active["time"] > exposed["time"].max()]

    is_deliberate = _is_end_deliberate(finding, reference, rows, is_kept_apart)
    ended = wording.ended
    if is_deliberate is None:
        is_deliberate = _chance_of_no_exposure(finding, reference, history, spared) <= _MAX_CHANCE
        ended += " (no rule could be checked)"
    if is_deliberate and spared["time"].nunique() >= MIN_WINDOWS:
        compared = spared
        situation = ended
        control = None
    else:
        compared = exposed
        situation = wording.continues
        control = estimate_mean(rows[rows["exposure"] <= UNEXPOSED], "excess")

    level = estimate_mean(compared, "excess")
    if level is None and active["time"].nunique() < MIN_WINDOWS:
        return _too_early(finding, f"{wording.inactive} for long enough since the earlier scan or the last change.")
    if level is None:
        return _too_early(finding, wording.spared_by_chance)
    if compared["load"].mean() < math.log(MIN_LOAD):
        return _too_early(finding, "The victim's load has been too low for a comparison.")

    slowdown = finding.slowdown or 0.0
    change = level.minus(MeasuredValue(0.0, reference.margin))
    remaining = MeasuredValue(math.log1p(slowdown) + change.value, change.margin)
    if control:  # No drift between the two periods can affect this comparison.
        remaining = level.minus(control)
    verdict = judge_fix(slowdown, change, remaining)
    slowdown_now = max(math.expm1(remaining.value), 0.0)
    result = f"the slowdown was {format_change(slowdown)} and is now {format_change(slowdown_now)}"
    if verdict is FixVerdict.TOO_EARLY:
        result = "the measurements are too few or too noisy to decide"
    outcome = _conclude(finding, verdict, f"{situation}, and {result}.", change)
    if verdict is not FixVerdict.FIXED:
        return outcome
    after = measure_circumstances(compared, history.rows(finding.subject.aggressor))
    at = compared["time"].min().to_pydatetime()
    return replace(outcome, receipt=write_receipt(at, reference.circumstances, after))


def _read_since_last_change(
    finding: NoisyNeighbour | CpuLimit, reference: Reference, history: History
) -> pd.DataFrame:
    """Return the victim's windows with their `load` and their `excess` latency at equal load, as log ratios."""
    _, victim, aggressor, _ = finding.subject
    busy_level = reference.busy_level
    limits = history.rows(aggressor)["cpu_limit_cores"]
    if isinstance(finding, NoisyNeighbour) and finding.resource in ("", "cpu") and len(limits):
        busy_level = float(np.fmin(busy_level, limits.iloc[-1]))
    rows = history.measure_exposure(finding, busy_level)
    for workload in (victim, aggressor):
        if changed := history.find_last_change(workload):
            rows = rows[rows["time"] > changed]
    load = rows["log_rate"] - math.log(reference.request_rate)
    expected = math.log(reference.latency_s) + reference.load_slope * load
    return rows.assign(load=load, excess=rows["log_latency"] - expected)


def _is_end_deliberate(
    finding: NoisyNeighbour | CpuLimit, reference: Reference, rows: pd.DataFrame, is_kept_apart: IsKeptApart
) -> bool | None:
    """Return whether a scheduling rule or a higher limit prevents the exposure, or None if that is unknown."""
    if isinstance(finding, NoisyNeighbour):
        return is_kept_apart(finding.victim, finding.aggressor)
    if not reference.limit_cores:
        return None
    is_as_low = rows["cpu_limit_cores"].tail(1) <= reference.limit_cores
    return not is_as_low.any()


def _chance_of_no_exposure(finding: Finding, reference: Reference, history: History, spared: pd.DataFrame) -> float:
    """Count each pod of the aggressor as one independent placement."""
    aggressor = history.rows(finding.subject.aggressor)
    meanwhile = aggressor[aggressor["time"].isin(spared["time"])]
    placements = max(meanwhile["pod"].nunique(), 1)
    return (1 - reference.exposed_share) ** placements
