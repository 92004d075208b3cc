"""Find changed requests and limits in the windows, and test a finding in the time after a change or an earlier scan.

Only windows in which the cause is active count, so an idle aggressor proves nothing. `measurements` has the terms.
A slowdown passes if the latency in those windows has fallen at equal load, and little of it remains. Other harm
passes if the load that caused it has returned. `featurestore.proofs.states` draws the conclusion.
"""

import math
import re
import statistics
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final, NamedTuple

import numpy as np
import pandas as pd
import pyarrow.compute as pc
from msgspec.structs import replace

from featurestore.array_types import Floats, Ints
from featurestore.arrow_conversion import to_frame
from featurestore.microseconds import from_micros, to_micros
from featurestore.proofs.course import ROLLOUT, Course, measure_delays, read_proof
from featurestore.proofs.fixes import (
    Load,
    MeasuredValue,
    Retest,
    compare_slowdowns,
    describe_settings,
    is_clearly_worse,
    may_help,
    read_residual,
    write_receipt,
)
from featurestore.proofs.measurements import (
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
from featurestore.records.findings import CpuLimit, Finding, NoisyNeighbour, SlowNode, SlowRollout, SomeFinding
from featurestore.records.hourly_loss import CLAIM_COLUMN, Claim
from featurestore.records.incidents import HarmKind, Incident, ResourceKind, SharedResource, rank_harm
from featurestore.records.verdicts import Signal
from pipeline.formats import format_change, format_share
from pipeline.objects.workloads import is_batch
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
_MOVED_AWAY: Final = "No rule is known to keep them apart, and the new settings are untested on a shared node."
#: The kinds of workloads that nothing starts again, and their names in a sentence.
_ONE_OFF_KINDS: Final = {"job": "Job", "pod": "pod"}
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
        inactive="The culprit has not been busy",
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


def describe_finished_job(
    finding: Finding, history: History, first_seen: datetime | None = None, *, is_finished: bool | None = None
) -> str:
    """Say so if the aggressor is a Job or a bare pod whose single run has ended. A CronJob is never one.

    `is_finished` is what the API says of the Job now. Missing samples alone do not show that a Job has finished.
    """
    aggressor = finding.subject.aggressor
    rows = history.rows(aggressor)
    kind = _ONE_OFF_KINDS.get(WorkloadName.parse(aggressor).kind)
    is_job = WorkloadName.parse(aggressor).kind == "job"
    if kind is None or rows.empty or (is_job and not is_finished):
        return ""
    lives = rows.groupby("pod")["time"].agg(["min", "max"])
    gap = timedelta(seconds=2 * rows["seconds"].max())
    has_pause = rows["time"].diff().max() > gap
    is_one_run = lives["min"].max() <= lives["max"].min() and not has_pause
    # A Job with a generated name, such as a CI build, is one of a series.
    own_pod = rf"(.*/)?{re.escape(WorkloadName.parse(aggressor).name)}(-\d{{1,3}})?-\w{{5}}"
    is_one_off = all(re.fullmatch(own_pod, pod) for pod in lives.index)
    has_ended = (is_finished and is_one_off) or lives["max"].max() + gap < history.last_time
    ran_before = first_seen is not None and first_seen + gap < lives["min"].min()
    if is_one_run and has_ended and not ran_before:
        return f"The culprit is a {kind} that has finished, and no other run of it is known."
    return ""


def describe_ended_rollout(finding: Finding, history: History) -> str:
    """Say so if a workload has run on after the time for which its last slow revision is blamed."""
    if not isinstance(finding, SlowRollout) or not finding.revisions:
        return ""
    rows = history.rows(finding.victim)
    if (rows.loc[rows["requests"] > 0, "time"] >= finding.revisions[-1].end).any():
        return "A rollout counts as a cause only while its latency lasts, and for at most a day."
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
    return _recall_proof(inputs, result) or result


def _test_since(finding: Finding, inputs: RetestInputs, since: datetime, is_kept_apart: IsKeptApart) -> Retest:
    course, history, _, change, earlier, scanned = inputs
    # An earlier scan has measured the slowdown before anything changed, unless it saw only incidents.
    if isinstance(earlier, NoisyNeighbour) and earlier.slowdown is None:
        scanned = None
    measured = earlier if scanned and earlier else finding
    has_only_incidents = bool(course.occurrences) and _is_latency_withheld(finding, history, since)
    if isinstance(measured, NoisyNeighbour | CpuLimit) and _has_mean_slowdown(measured) and not has_only_incidents:
        reference = measured.reference if scanned else measure_reference(measured, history, course.occurrences, since)
        if reference:
            result = _check_latency(measured, reference, inputs._replace(scanned=scanned), since, is_kept_apart)
            receipt = result.fix or result.separation
            if result.verdict is FixVerdict.STILL_THERE or not course.has_clear_harm_after(
                receipt.at if receipt else since
            ):
                return result
    # Only new requests or limits can leave a residual.
    may_be_residual = change is not None and change.kind is ChangeKind.SETTINGS
    has_recurred = any(incident.start >= since for incident in course.occurrences)
    if course.has_clear_harm_after(since) or (has_recurred and not may_be_residual):
        return Retest(FixVerdict.STILL_THERE, "It did harm again.")
    if isinstance(finding, NoisyNeighbour) and (finding.slowdown is None or has_only_incidents or has_recurred):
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


def _recall_proof(inputs: RetestInputs, present: Retest | None = None) -> Retest | None:
    """Repeat an earlier result's proof, unless there was new harm or its change was rolled back."""
    earlier = inputs.earlier
    proof = read_proof(earlier)
    if earlier is None or proof is None:
        return None
    is_rolled_back = earlier.change is not None and inputs.change is None
    if is_rolled_back or inputs.course.has_clear_harm_after(proof.at):
        return None
    open_cases = [each for each in inputs.incidents if each.start > proof.at and _is_open_case(each, earlier)]
    victims = [victim for incident in open_cases for victim in incident.victims]
    if any(victim.disruptions for victim in victims if victim.workload == earlier.subject.victim):
        return None
    if present and present.remaining and present.verdict is FixVerdict.STILL_THERE:
        value, margin = present.remaining
        if is_clearly_worse(math.expm1(value), math.expm1(value - margin), proof):
            return None
    is_apart = earlier.state is FindingState.APART
    # The first proof may rest on one burst. Replace it if a newer one shows more harm, or a shared node.
    if present and present.fix and (is_apart or (present.fix.remaining or 0.0) > read_residual(proof)):
        return present._replace(fix=replace(present.fix, at=proof.at))
    return _pass("It has done no new harm since its fix.", proof, is_apart=is_apart)


def _has_moved_away(finding: Finding, change: KnownChange | None, history: History) -> bool:
    """Return whether the rollout of a remedy has put the two on different nodes, although no rule asks for that."""
    if change is None or change.at is None or not change.is_remedy or change.keeps_apart:
        return False
    aggressor = history.rows(finding.subject.aggressor)
    is_together = aggressor["place"].isin(history.rows(finding.subject.victim)["place"])
    is_later = aggressor["time"] >= change.at + ROLLOUT
    if not is_later.any() or (is_together & is_later).any():
        return False
    # Each run of a batch workload is placed again, so a run on a new node may be luck.
    has_stayed = aggressor["node"][is_later].isin(aggressor["node"][is_together]).all()
    return bool(has_stayed) or not is_batch(finding.subject.aggressor)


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
    if not is_separated and (result := _check_residual(finding, change, fixed_at, inputs)):
        return result
    since = max(fixed_at, inputs.course.last_seen or fixed_at)
    for incident in inputs.incidents:
        if incident.start > since and _is_open_case(incident, finding):
            if _is_suspect(finding, incident):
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
        _, load = _LOADS[finding.resource]
        harmful = np.minimum(finding.harmful_load or np.inf, loads["pods"] * _read_limit(finding, change))
        loads = loads[loads["load"].notna() & ~load.is_too_low(loads["load"], harmful)]
    elif not is_separated:
        return _too_early("The windows do not measure this load, so they cannot show that it has returned.")
    if fixed_at > change.at:  # The burst that cost another workload a pod must end first.
        pauses = victim["time"][(victim["time"] > since) & ~victim["time"].isin(loads["time"])]
        loads = loads[loads["time"] > pauses.min()]

    is_together = not loads.merge(victim[["time", "node"]]).empty
    has_moved = not is_together and _has_moved_away(finding, change, history)
    if loads.empty or not (is_together or change.keeps_apart or has_moved):
        return _too_early(f"{change.description} The same load has not yet returned without harm.")
    reason = "The load returned without an incident." if finding.resource in _LOADS else "They have run apart."
    if has_moved:
        reason = f"The two no longer share a node. {reason} {_MOVED_AWAY}"
    latency_before = measure_latency(victim.iloc[:0], list_injuries(finding.victim, inputs.course.occurrences))
    latency_after = measure_latency(victim[victim["time"].isin(loads["time"])]) if latency_before else None
    before = Circumstances(latency_s=latency_before, settings=finding.settings)
    after = Circumstances(latency_s=latency_after, is_together=is_together, settings=change.settings)
    receipt = write_receipt(fixed_at, before, after, change=change.description, outcome=reason)
    return _pass(reason, receipt, is_apart=is_separated or has_moved)


def _read_limit(finding: NoisyNeighbour, change: KnownChange) -> float:
    """Return the most that one pod of the aggressor can now use of the finding's resource."""
    if finding.resource == SharedResource.DISK:
        return math.inf
    name = "aggressor_memory_limit" if finding.kind is ResourceKind.MEMORY else "aggressor_limit"
    return change.settings.get(name) or math.inf


def _check_residual(
    finding: NoisyNeighbour, change: KnownChange, since: datetime, inputs: RetestInputs
) -> Retest | None:
    """Compare the delays in the incidents before and after a change. Return None unless both times have some."""
    occurrences = inputs.course.occurrences
    suspected = [each for each in inputs.incidents if _is_open_case(each, finding) and _is_suspect(finding, each)]
    earlier = [each for each in occurrences if each.start < since]
    later = [each for each in (*occurrences, *suspected) if each.start >= since]
    old_delays = [measure_delays(each, finding.victim) for each in earlier]
    new_delays = [measure_delays(each, finding.victim) for each in later]
    signals = (signal for delays in old_delays for signal in delays if all(signal in new for new in new_delays))
    signal = next(signals, None)
    if not later or signal is None or finding.resource not in _LOADS:
        return None
    slowdown = statistics.fmean(delays[signal] for delays in old_delays if signal in delays)
    residual = statistics.fmean(delays[signal] for delays in new_delays)
    remaining = MeasuredValue(math.log1p(residual), 0.0)
    fall = remaining.minus(MeasuredValue(math.log1p(slowdown), 0.0))
    if compare_slowdowns(slowdown, fall, remaining) is not FixVerdict.FIXED:
        return Retest(FixVerdict.STILL_THERE, "The incidents go on, with more than a third of the earlier delay.")
    _, load = _LOADS[finding.resource]
    peak = _measure_harmful_load(finding, later, inputs.history) or 0.0
    harmful = _measure_harmful_load(finding, earlier, inputs.history) or math.inf
    if load.is_too_low(peak, min(harmful, _read_limit(finding, change))):
        return _too_early(f"{change.description} The incidents are milder, but the same load has not yet returned.")
    no_windows = inputs.history.rows(finding.victim).iloc[:0]
    latency_before = measure_latency(no_windows, list_injuries(finding.victim, earlier))
    latency_after = measure_latency(no_windows, list_injuries(finding.victim, later))
    before = Circumstances(latency_s=latency_before, settings=finding.settings)
    after = Circumstances(latency_s=latency_after, settings=change.settings)
    reason = "The load returned, and the incidents are milder."
    if signal is HarmKind.WAITING:
        reason += f" They still make the victim wait for {format_share(residual)} of the time."
    slowdown_now = residual if signal is HarmKind.LATENCY else None
    receipt = write_receipt(since, before, after, slowdown_now, change=change.description, outcome=reason)
    return _pass(reason, receipt, is_apart=False)


def _is_suspect(finding: NoisyNeighbour, incident: Incident) -> bool:
    return any(suspect.workload == finding.aggressor for suspect in incident.suspects)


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
    inputs: RetestInputs,
    since: datetime,
    is_kept_apart: IsKeptApart,
) -> Retest:
    """Compare the reference with the exposed windows or, if the exposure has ended, with the active ones since."""
    history = inputs.history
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
    has_moved = not is_deliberate and _has_moved_away(finding, inputs.change, history)
    if is_deliberate is None:
        is_deliberate = _chance_of_no_exposure(finding, reference, history, spared) <= _MAX_CHANCE
        ended += " (no rule could be checked)"
    if (is_deliberate or has_moved) and spared["time"].nunique() >= MIN_WINDOWS:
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
    if not inputs.scanned:  # The model has also learned from the time after the change, which lowers its estimate.
        slowdown = max(slowdown, _measure_earlier_slowdown(finding, reference, history, since))
    change = level.minus(MeasuredValue(0.0, reference.margin))
    remaining = MeasuredValue(math.log1p(slowdown) + change.value, change.margin)
    if control:  # No drift between the two periods can affect this comparison.
        remaining = level.minus(control)
    verdict = compare_slowdowns(slowdown, change, remaining)
    slowdown_now = max(math.expm1(remaining.value), 0.0)
    result = f"the slowdown was {format_change(slowdown)} and is now {format_change(slowdown_now)}"
    if verdict is FixVerdict.TOO_EARLY:
        result = "the measurements are too few or too noisy to decide"
    retest = Retest(verdict, f"{situation}, and {result}.", remaining=remaining if compared is exposed else None)
    if verdict is FixVerdict.FIXED:
        after = measure_circumstances(compared, history.rows(finding.subject.aggressor))
        covered = spared if compared is spared else rows
        at = covered["time"].min().to_pydatetime()
        interval = (math.expm1(remaining.value - remaining.margin), math.expm1(remaining.value + remaining.margin))
        outcome = _MOVED_AWAY if has_moved and compared is spared else ""
        receipt = write_receipt(at, reference.circumstances, after, slowdown_now, interval, outcome=outcome)
        retest = _pass(retest.reason, receipt, is_apart=isinstance(finding, NoisyNeighbour) and compared is spared)
    signal = finding.signal if isinstance(finding, NoisyNeighbour) else Signal.LATENCY
    return retest._replace(change=change, signal=signal)


def _measure_earlier_slowdown(
    finding: NoisyNeighbour | CpuLimit, reference: Reference, history: History, until: datetime
) -> float:
    """Return a lower bound on the slowdown before a time, from the unexposed windows of that period."""
    rows = history.measure_exposure(finding, reference.busy_level)
    unexposed = rows[(rows["time"] < until) & (rows["exposure"] <= UNEXPOSED)]
    calm = estimate_mean(_add_excess(unexposed, reference), "excess")
    if calm is None:
        return 0.0
    rise = MeasuredValue(0.0, reference.margin).minus(calm)
    return math.expm1(rise.value - rise.margin)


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
    """Return the victim's windows since both sides have their present settings, with the columns of `_add_excess`."""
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
    return _add_excess(rows, reference)


def _add_excess(rows: pd.DataFrame, reference: Reference) -> pd.DataFrame:
    """Add the `load` of each window and its `excess` latency at equal load, as log ratios to the reference."""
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
