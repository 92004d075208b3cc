"""Find changed requests and limits in the windows, and test a finding in the time after a change or an earlier scan.

Only windows in which the cause is active count, so an idle aggressor proves nothing. `measurements` has the terms.
A slowdown passes if the latency in those windows has fallen at equal load, and little of it remains. Other harm
passes if the load that caused it has returned. `featurestore.findings.states` draws the conclusion.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final, NamedTuple

import numpy as np
import pandas as pd
import pyarrow.compute as pc
from msgspec.structs import replace

from featurestore.array_types import Floats, Ints
from featurestore.arrow_conversion import to_frame
from featurestore.findings.course import ROLLOUT, Course
from featurestore.findings.fixes import (
    Load,
    MeasuredValue,
    Retest,
    compare_slowdowns,
    describe_settings,
    may_help,
    write_receipt,
)
from featurestore.findings.measurements import (
    EXPOSED,
    MIN_WINDOWS,
    UNEXPOSED,
    History,
    estimate_mean,
    list_injuries,
    measure_circumstances,
    measure_latency,
    measure_reference,
    read_column,
    read_times,
    select_active,
)
from featurestore.microseconds import from_micros, to_micros
from featurestore.records.causes import Cause, IncidentCause
from featurestore.records.finding_parts import (
    ChangeKind,
    Circumstances,
    FindingState,
    FixVerdict,
    KnownChange,
    Receipt,
    Reference,
)
from featurestore.records.findings import CpuLimit, Finding, NoisyNeighbour, SlowNode, SomeFinding
from featurestore.records.hourly_loss import CLAIM_COLUMN, Claim
from featurestore.records.incidents import HarmKind, Incident, ResourceKind, SharedResource, rank_harm
from featurestore.records.verdicts import Signal
from pipeline.formats import format_change
from pipeline.workload_names import WorkloadName

#: Returns whether a scheduling rule keeps a victim and an aggressor apart, or None if that is unknown.
IsKeptApart = Callable[[str, str], bool | None]

#: Without a known rule, the exposure must have ended with at most this probability of a coincidence.
_MAX_CHANCE: Final = 0.01
#: The column of an aggressor's load on each resource, and how it is compared.
_LOADS: Final[Mapping[str, tuple[str, Load]]] = {
    SharedResource.MEMORY: ("memory_bytes", Load.MEMORY),
    SharedResource.CPU: ("cpu_cores", Load.AGGRESSOR_RATE),
    SharedResource.DISK: ("disk_bytes_per_s", Load.AGGRESSOR_RATE),
}
#: A kill can be reported this long after the load that caused it.
_REPORTING_DELAY: Final = timedelta(minutes=1)
#: The columns of the request and the limit that bear on each kind of resource, by their names in `Circumstances`.
_SETTINGS: Final = {
    ResourceKind.COMPUTE: {"request": "cpu_request_cores", "limit": "cpu_limit_cores"},
    ResourceKind.MEMORY: {"memory_request": "memory_request_bytes", "memory_limit": "memory_limit_bytes"},
}


class RetestInputs(NamedTuple):
    """What is known about one finding.

    Attributes:
        course: When it did harm.
        history: The windows.
        incidents: All incidents, whatever their cause.
        change: What has been changed against it.
        earlier: The same finding in an earlier result.
        scanned: The end of that result, if the user has asked what has happened since then.
    """

    course: Course
    history: History
    incidents: Sequence[Incident] = ()
    change: KnownChange | None = None
    earlier: Finding | None = None
    scanned: datetime | None = None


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


def add_conditions(finding: SomeFinding, course: Course, history: History, earlier: Finding | None) -> SomeFinding:
    """Add the settings and the load of the last clear harm. If the windows begin later, `earlier` has them."""
    settings = dict(earlier.settings) if earlier else {}
    for name, (times, values) in _read_settings(finding, history).items():
        count = np.searchsorted(times, to_micros(course.last_clear_harm or history.last_time), "right")
        if count:
            # During a rollout, the harm belongs to the older value.
            in_last_window = values[times == times[count - 1]]
            settings[name] = float(values[np.isin(values, in_last_window)][0])
        elif finding.slowdown is not None:  # The hour of its harm can begin before the first window.
            settings.setdefault(name, float(values[0]))
    if not isinstance(finding, NoisyNeighbour) or finding.worst is None:
        return replace(finding, settings=settings)
    load = _measure_harmful_load(finding, course.occurrences, history)
    if load is None and isinstance(earlier, NoisyNeighbour):
        load = earlier.harmful_load
    return replace(finding, settings=settings, harmful_load=load or finding.worst.culprit.after)


def find_settings_change(finding: Finding, course: Course, history: History) -> KnownChange | None:
    """Return the change to the requests and limits of all pods of one side since the last clear harm, if any."""
    present = {}
    change_times = []
    for name, (times, values) in _read_settings(finding, history).items():
        present[name] = _find_present_value(name, values[times == times[-1]])
        if name not in finding.settings:
            continue
        unchanged = times[~may_help(name, finding.settings[name], values)]
        changed = times[times > unchanged.max()] if len(unchanged) else times
        if len(changed):
            change_times.append(from_micros(int(changed[0])))
    if not change_times or course.last_clear_harm is None:
        return None
    description = " ".join(describe_settings(finding.settings, present))
    return KnownChange(kind=ChangeKind.SETTINGS, at=min(change_times), description=description, settings=present)


def date_change(
    change: KnownChange | None, history: History, earlier: Finding | None, scanned: datetime | None
) -> KnownChange | None:
    """Keep the time at which a change was first seen, because each later rollout would look like a new one."""
    if change is None:
        return None
    known = earlier.change if earlier else None
    if known and known.at and (known.description, known.revision) == (change.description, change.revision):
        return replace(change, at=known.at)
    if change.at is None and len(history.windows):
        return replace(change, at=scanned or history.end)
    return change


def precedes_harm(change: KnownChange, finding: Finding, course: Course, history: History) -> bool:
    """Return whether all known harm came after a change. In the hour of the change, only the windows can tell."""
    if not isinstance(finding, NoisyNeighbour | CpuLimit) or finding.kind is not ResourceKind.COMPUTE:
        return False
    if change.at is None or course.first_seen is None or course.first_seen <= change.at + ROLLOUT:
        return False
    return measure_reference(finding, history, until=change.at) is None


def describe_finished_job(finding: Finding, history: History, first_seen: datetime | None = None) -> str:
    """Say so if the aggressor is a Job that had a single run, which has ended. A CronJob is never one."""
    aggressor = finding.subject.aggressor
    rows = history.rows(aggressor)
    if WorkloadName.parse(aggressor).kind != "job" or rows.empty:
        return ""
    lives = rows.groupby("pod")["time"].agg(["min", "max"])
    gap = timedelta(seconds=2 * rows["seconds"].max())
    has_pause = rows["time"].diff().max() > gap
    is_one_run = lives["min"].max() <= lives["max"].min() and not has_pause
    has_ended = lives["max"].max() + gap < history.last_time
    ran_before = first_seen is not None and first_seen + gap < lives["min"].min()
    if is_one_run and has_ended and not ran_before:
        return "The aggressor is a Job that has finished, and no other run of it is known."
    return ""


def run_retest(finding: Finding, inputs: RetestInputs, is_kept_apart: IsKeptApart) -> Retest | None:
    """Test a finding since its change and since the earlier scan. Without either, only an earlier proof counts."""
    course, history, _, change, _, scanned = inputs
    if change and course.has_clear_harm_after(change.at):
        change = None
    changed = change.at if change else None
    since = max(filter(None, (changed, scanned)), default=None)
    if since is None or not len(history.windows):
        return _recall_proof(inputs)
    result = _test_since(finding, inputs._replace(change=change), since, is_kept_apart)
    if result.verdict is FixVerdict.STILL_THERE:
        return result
    return _recall_proof(inputs) or result


def _test_since(finding: Finding, inputs: RetestInputs, since: datetime, is_kept_apart: IsKeptApart) -> Retest:
    course, history, _, change, earlier, scanned = inputs
    # An earlier scan has measured the slowdown before anything changed.
    measured = earlier if scanned and earlier else finding
    has_only_incidents = bool(course.occurrences) and _is_latency_withheld(finding, history, since)
    if isinstance(measured, NoisyNeighbour | CpuLimit) and _has_mean_slowdown(measured) and not has_only_incidents:
        reference = measured.reference if scanned else measure_reference(measured, history, course.occurrences, since)
        if reference:
            result = _check_latency(measured, reference, history, since, is_kept_apart)
            receipt = result.fix or result.separation
            if result.verdict is FixVerdict.STILL_THERE or not course.has_clear_harm_after(
                receipt.at if receipt else since
            ):
                return result
    if course.has_clear_harm_after(since):
        return Retest(FixVerdict.STILL_THERE, "It did harm again.")
    if isinstance(finding, NoisyNeighbour) and (finding.slowdown is None or has_only_incidents):
        return _check_load(finding, change, inputs)
    return _check_recurrence(finding, inputs, since)


def _read_settings(finding: Finding, history: History) -> dict[str, tuple[Ints, Floats]]:
    """Return the times and the values of the known requests and limits of each side's pods."""
    columns = _SETTINGS.get(finding.kind)
    if columns is None or not isinstance(finding, NoisyNeighbour | CpuLimit):
        return {}
    request_column, _ = columns.values()
    settings = {}
    for role, workload in (("victim", finding.victim), ("aggressor", finding.subject.aggressor)):
        rows = history.rows(workload)
        is_known = ~np.isnan(read_column(rows, request_column))
        if not is_known.any():
            continue
        times = read_times(rows)[is_known]
        for name, column in columns.items():
            values = np.nan_to_num(read_column(rows, column)[is_known])
            settings[f"{role}_{name}"] = times, values.round(3)
    return settings


def _find_present_value(setting: str, of_pods: Floats) -> float:
    """Return one value for a workload's pods. One pod's tight limit does not bound the others, and 0 is no limit."""
    if not setting.endswith("limit"):
        return float(of_pods[-1])
    return float(of_pods.max()) if of_pods.all() else 0.0


def _has_mean_slowdown(finding: NoisyNeighbour | CpuLimit) -> bool:
    return isinstance(finding, CpuLimit) or (finding.slowdown is not None and not finding.is_tail_only)


def _recall_proof(inputs: RetestInputs) -> Retest | None:
    """Repeat an earlier result's proof, unless there was new harm or its change was undone."""
    earlier = inputs.earlier
    if earlier is None or earlier.receipt is None or earlier.needs_action:
        return None
    receipt = earlier.receipt
    has_harmed_others = any(at > receipt.at for at in _list_disruptions(earlier, inputs.incidents))
    if has_harmed_others and earlier.state is FindingState.FIXED:
        return None
    if any(each.start > receipt.at and _is_open_case(each, earlier) for each in inputs.incidents):
        return None
    if _is_undone(earlier.change, inputs.change) or inputs.course.has_clear_harm_after(receipt.at):
        return None
    return _pass("It has done no harm since its fix.", receipt, is_apart=earlier.state is FindingState.APART)


def _is_undone(earlier: KnownChange | None, present: KnownChange | None) -> bool:
    """Return whether a change is gone, or was replaced by one that is not expected to help."""
    if earlier is None or present is None:
        return earlier is not None
    return present.description != earlier.description and not present.is_remedy


def _pass(reason: str, receipt: Receipt, *, is_apart: bool) -> Retest:
    if is_apart:
        return Retest(FixVerdict.FIXED, reason, separation=receipt)
    return Retest(FixVerdict.FIXED, reason, fix=receipt)


def _too_early(reason: str) -> Retest:
    return Retest(FixVerdict.TOO_EARLY, reason)


def _sum_load(finding: NoisyNeighbour, history: History) -> pd.DataFrame:
    """Return the aggressor's `load`, which may be NaN, and its `pods` on each node in each window."""
    rows = history.rows(finding.aggressor)
    rows = rows.assign(load=rows[_LOADS[finding.resource][0]] if finding.resource in _LOADS else np.nan)
    places = rows.groupby(["time", "seconds", "node"])["load"]
    loads = pd.DataFrame({"load": places.sum(min_count=1), "pods": places.size()}).reset_index()
    return loads.assign(end=loads["time"] + pd.to_timedelta(loads["seconds"], unit="s"))


def _measure_harmful_load(finding: NoisyNeighbour, incidents: Sequence[Incident], history: History) -> float | None:
    """Return the aggressor's highest load during the last of the occurrences that did the worst harm."""
    if not incidents or finding.resource not in _LOADS:
        return None
    incident = min(reversed(incidents), key=lambda each: rank_harm(each.worst_harm))
    rows = history.rows(finding.aggressor)
    start = read_times(rows)
    end = start + 1e6 * read_column(rows, "seconds")
    is_during = (end >= to_micros(incident.start - _REPORTING_DELAY)) & (start <= to_micros(incident.last_seen))
    is_counted = is_during & (rows["node"].to_numpy() == incident.node)
    load = read_column(rows, _LOADS[finding.resource][0])[is_counted]
    _, window = np.unique(start[is_counted], return_inverse=True)
    peak = np.bincount(window, np.nan_to_num(load)).max(initial=0)
    return float(peak) if peak > 0 else None


def _check_load(finding: NoisyNeighbour, change: KnownChange | None, inputs: RetestInputs) -> Retest:
    """Look for the load of the incidents after a change. Another node counts only if the change explains it."""
    if change is None or change.at is None:
        return _too_early("There was no further incident, but no change is known, so that may be luck.")
    history = inputs.history
    is_separated = change.kind is ChangeKind.SEPARATION
    fixed_at = change.at if is_separated else max([change.at, *_list_disruptions(finding, inputs.incidents)])
    since = max(fixed_at, inputs.course.last_seen or fixed_at)
    for incident in inputs.incidents:
        if incident.start > since and _is_open_case(incident, finding):
            if any(suspect.workload == finding.aggressor for suspect in incident.suspects):
                return Retest(FixVerdict.STILL_THERE, "There was another incident, in which it is a suspect.")
            since = incident.last_seen  # The load up to then was not without harm.

    victim = history.rows(finding.victim)
    if any(each.start > since and _has_spared_victim(each, finding, victim) for each in inputs.incidents):
        reason = "The node ran out of memory again, and the culprit lost its pod instead of the victim."
        before = Circumstances(settings=finding.settings)
        after = Circumstances(settings=change.settings)
        receipt = write_receipt(fixed_at, before, after, change=change.description, outcome=reason)
        return _pass(reason, receipt, is_apart=is_separated)

    loads = _sum_load(finding, history)
    loads = loads[(loads["time"] > since) & (loads["end"] <= history.end - _REPORTING_DELAY)]
    loads = loads[loads["time"].isin(victim["time"])]
    if finding.worst and not change.is_remedy:  # Another node may simply be larger.
        loads = loads[loads["node"] == finding.worst.node]
        if finding.kind is ResourceKind.MEMORY:
            loads = loads[~loads["time"].isin(_list_emptier_times(finding.worst.node, inputs))]
    if finding.resource in _LOADS:
        limit_name = "aggressor_memory_limit" if finding.kind is ResourceKind.MEMORY else "aggressor_limit"
        limit = change.settings.get(limit_name) if finding.resource != SharedResource.DISK else None
        harmful = np.minimum(finding.harmful_load or np.inf, loads["pods"] * (limit or np.inf))
        _, load = _LOADS[finding.resource]
        loads = loads[loads["load"].notna() & ~load.is_too_low(loads["load"], harmful)]
    elif not is_separated:
        return _too_early("The windows do not measure this load, so they cannot show that it has returned.")
    if fixed_at > change.at:  # The burst that cost another workload a pod must end first.
        pauses = victim["time"][(victim["time"] > since) & ~victim["time"].isin(loads["time"])]
        loads = loads[loads["time"] > pauses.min()]

    is_together = not loads.merge(victim[["time", "node"]]).empty
    if loads.empty or not (is_together or change.keeps_apart):
        return _too_early(f"{change.description} The same load has not yet returned without harm.")
    reason = "The load returned without an incident." if finding.resource in _LOADS else "They have run apart."
    latency_before = measure_latency(victim.iloc[:0], list_injuries(finding.victim, inputs.course.occurrences))
    latency_after = measure_latency(victim[victim["time"].isin(loads["time"])]) if latency_before else None
    before = Circumstances(latency_s=latency_before, settings=finding.settings)
    after = Circumstances(latency_s=latency_after, is_together=is_together, settings=change.settings)
    receipt = write_receipt(fixed_at, before, after, change=change.description, outcome=reason)
    return _pass(reason, receipt, is_apart=is_separated)


def _is_open_case(incident: Incident, finding: Finding) -> bool:
    """Return whether a finding's victim lacked the same resource in an incident that has no culprit."""
    is_victim = any(victim.workload == finding.subject.victim for victim in incident.victims)
    has_no_culprit = incident.cause in (IncidentCause.UNKNOWN, IncidentCause.CROWDING)
    return is_victim and has_no_culprit and incident.resource == finding.resource


def _has_spared_victim(incident: Incident, finding: NoisyNeighbour, victim: pd.DataFrame) -> bool:
    """Return whether the aggressor filled the memory of a node on which the victim ran, and only it suffered."""
    is_own = incident.cause is IncidentCause.OWN and incident.victims[0].workload == finding.aggressor
    was_node_full = incident.diagnosis is Cause.OWN_MEMORY or incident.worst_harm is HarmKind.EVICTION
    if not (is_own and was_node_full and incident.kind is finding.kind is ResourceKind.MEMORY):
        return False
    on_node = victim[victim["node"] == incident.node]
    before = on_node.loc[on_node["time"] <= incident.start, "pod"]
    afterwards = on_node.loc[on_node["time"] > incident.last_seen, "pod"]
    return bool(afterwards.isin(before).any())


def _list_disruptions(finding: Finding, incidents: Sequence[Incident]) -> list[datetime]:
    """Return the ends of the incidents in which the aggressor cost any workload a pod through the same resource."""
    ends = []
    for incident in incidents:
        is_culprit = any(culprit.workload == finding.subject.aggressor for culprit in incident.culprits)
        if is_culprit and incident.kind is finding.kind and any(victim.disruptions for victim in incident.victims):
            ends.append(incident.last_seen)
    return ends


def _list_emptier_times(node: str, inputs: RetestInputs) -> list[datetime]:
    """Return the windows in which a node held less memory than at its peak before the last harm, if that is known."""
    rows = inputs.history.windows.select(["time", "node", "memory_bytes"]).filter(pc.field("node") == node)
    totals = to_frame(rows).groupby("time")["memory_bytes"].sum()
    peak = totals[totals.index <= inputs.course.last_seen].max()
    return list(totals.index[Load.MEMORY.is_too_low(totals, peak)])


def _check_recurrence(finding: Finding, inputs: RetestInputs, since: datetime) -> Retest:
    """Test a finding that neither the mean latency nor a load can test, by whether it was found again."""
    nodes = inputs.history.recent_nodes
    if isinstance(finding, SlowNode) and inputs.change and finding.node not in nodes:
        reason = "The node no longer runs any pod."
        return _pass(reason, write_receipt(since, Circumstances(), Circumstances(), change=reason), is_apart=False)
    if finding.since is not None:  # Only a finding of the earlier scan has a state at this stage.
        return _too_early("It was not found again, but its cause may only be absent for now.")
    if inputs.history.first_time >= since:
        return Retest(FixVerdict.STILL_THERE, "It was found again after the earlier scan.")
    return _too_early("It may stem from the earlier period; exclude that with --since.")


def _check_latency(
    finding: NoisyNeighbour | CpuLimit,
    reference: Reference,
    history: History,
    since: datetime,
    is_kept_apart: IsKeptApart,
) -> Retest:
    """Compare the reference with the exposed windows or, if the exposure has ended, with the active ones since."""
    wording = _WORDING[finding.cause]
    rows = _read_since_last_change(finding, reference, history)
    rows = rows[rows["time"] >= since]
    active = select_active(rows, reference.request_rate)
    exposed = rows[rows["exposure"] >= EXPOSED]
    spared = active[~active["time"].isin(_list_withheld_times(finding, history))]
    if len(exposed):
        spared = spared[spared["time"] > exposed["time"].max()]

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
        return _too_early(f"{wording.inactive} for long enough since the earlier scan or the last change.")
    if level is None:
        return _too_early(wording.spared_by_chance)
    if Load.REQUEST_RATE.is_too_low(math.exp(compared["load"].mean()), 1.0):
        return _too_early("The victim's load has been too low for a comparison.")

    slowdown = finding.slowdown or 0.0
    change = level.minus(MeasuredValue(0.0, reference.margin))
    remaining = MeasuredValue(math.log1p(slowdown) + change.value, change.margin)
    if control:  # No drift between the two periods can affect this comparison.
        remaining = level.minus(control)
    verdict = compare_slowdowns(slowdown, change, remaining)
    slowdown_now = max(math.expm1(remaining.value), 0.0)
    result = f"the slowdown was {format_change(slowdown)} and is now {format_change(slowdown_now)}"
    if verdict is FixVerdict.TOO_EARLY:
        result = "the measurements are too few or too noisy to decide"
    retest = Retest(verdict, f"{situation}, and {result}.")
    if verdict is FixVerdict.FIXED:
        after = measure_circumstances(compared, history.rows(finding.subject.aggressor))
        covered = spared if compared is spared else rows
        at = covered["time"].min().to_pydatetime()
        interval = (math.expm1(remaining.value - remaining.margin), math.expm1(remaining.value + remaining.margin))
        receipt = write_receipt(at, reference.circumstances, after, slowdown_now, interval)
        retest = _pass(retest.reason, receipt, is_apart=isinstance(finding, NoisyNeighbour) and compared is spared)
    signal = finding.signal if isinstance(finding, NoisyNeighbour) else Signal.LATENCY
    return retest._replace(change=change, signal=signal)


def _list_withheld_times(finding: NoisyNeighbour | CpuLimit, history: History) -> "pd.Series[pd.Timestamp]":
    """Return the times at which an incident hides whether a pod of the victim was exposed."""
    rows = history.rows(finding.victim)
    claims = rows[CLAIM_COLUMN].fillna(0).to_numpy(np.int64)
    withheld: pd.DataFrame = rows[claims & (Claim.NO_EVIDENCE | Claim.CROWDED).value != 0]
    return withheld["time"]


def _is_latency_withheld(finding: Finding, history: History, since: datetime) -> bool:
    """Return whether a lasting incident hides the victim's exposure in all windows from a time on."""
    if not isinstance(finding, NoisyNeighbour) or finding.slowdown is None:
        return False
    times = history.rows(finding.victim)["time"]
    later = times[times >= since]
    return not later.empty and bool(later.isin(_list_withheld_times(finding, history)).all())


def _read_since_last_change(
    finding: NoisyNeighbour | CpuLimit, reference: Reference, history: History
) -> pd.DataFrame:
    """Return the victim's windows with their `load` and their `excess` latency at equal load, as log ratios."""
    victim = finding.victim
    aggressor = finding.subject.aggressor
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
