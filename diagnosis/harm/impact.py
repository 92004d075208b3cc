"""Judge each problem by what its victims felt. `featurestore.records.impact` has the terms and the thresholds.

Findings are grouped first: all delay of one problem to one victim is one `Delay`. Its `Rating` then applies
to each of those findings.
"""

import dataclasses
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from diagnosis.harm.loss_rows import index_subjects, select_causes
from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import to_codes, to_floats, to_mask
from featurestore.numeric.minutes import MINUTES_PER_HOUR, MinuteIndex, flag_lasting
from featurestore.records.causes import CAUSES, Cause
from featurestore.records.finding_parts import Severity, WorstTimes
from featurestore.records.findings import CpuLimit, Finding, NoisyNeighbour
from featurestore.records.hourly_loss import Remainder
from featurestore.records.impact import IMPACT, Spell
from featurestore.records.verdicts import PRESSURES
from pipeline.formats import format_duration, format_share
from pipeline.objects.workloads import is_batch
from pipeline.workload_names import WorkloadName


class Group(NamedTuple):
    """The findings that are judged together. A consequence, and harm with consent, add nothing to their problem."""

    problem: str
    victim: str
    has_consent: bool


def identify_group(finding: Finding) -> Group:
    """Return the group of a finding."""
    problem = finding.problem_subject.id if finding.is_consequence else finding.problem_id
    return Group(problem, finding.victim, finding.has_consent)


class _UsualTime:
    """The time that a victim's requests, or its pods, take without any problem.

    Args:
        first: The first minute since the epoch.
        seconds: That time in each minute from then on.
        requests: The requests in each minute, or None if the time is that of running and waiting.
        actual_s: The time that they really took in each hour, or 0 where that is unknown.
    """

    def __init__(
        self, first: int, seconds: Floats, requests: Floats | None = None, actual_s: Floats | None = None
    ) -> None:
        self._actual_s = actual_s
        self._first = first
        self._seconds = seconds
        self._total_s = np.append(0.0, np.cumsum(seconds))
        self._requests = None if requests is None else np.append(0.0, np.cumsum(requests))

    @property
    def is_known(self) -> bool:
        return bool(self._total_s[-1] > 0)

    @property
    def has_enough_requests(self) -> bool:
        return self._requests is not None and bool(self._requests[-1] >= IMPACT.min_requests)

    @property
    def per_request_s(self) -> float:
        return 0.0 if self._requests is None else float(self._total_s[-1] / max(self._requests[-1], 1.0))

    def look_up(self, minutes: Ints) -> Floats:
        return self._seconds[minutes - self._first]

    def count_requests(self, minutes: Ints) -> float:
        return 0.0 if self._requests is None else float(np.diff(self._requests)[minutes - self._first].sum())

    def measure_steady_share(self, minutes: Ints, lost_s: Floats) -> float:
        """Return the share of the usual time that is itself a part of some loss, as on a node that is always slow."""
        if self._actual_s is None:
            return 0.0
        hours = np.bincount((minutes - self._first) // MINUTES_PER_HOUR, lost_s, len(self._actual_s))
        usual_s = self._seconds.reshape(-1, MINUTES_PER_HOUR).sum(axis=1)
        is_known = (hours > 0) & (self._actual_s > 0) & (usual_s > 0)
        if not is_known.any():
            return 0.0
        counted_twice_s = np.minimum(usual_s + hours - self._actual_s, hours)[is_known].sum()
        share = float(counted_twice_s / usual_s[is_known].sum())
        return share if IMPACT.info <= share < 1 else 0.0

    def find_hours(self, minutes: Ints) -> tuple[Ints, Ints, Floats]:
        """Return the start, the end and the usual time of the hour that ends with each minute.

        It reaches further back until it has enough requests. At the start of the history, it reaches forward instead.
        """
        first_stop = int(np.argmax(self._seconds > 0)) + MINUTES_PER_HOUR
        if self._requests is not None:
            first_stop = max(first_stop, int(np.searchsorted(self._requests, IMPACT.min_requests)))
        stop = np.maximum(minutes - self._first + 1, first_stop).clip(max=len(self._seconds))
        start = stop - MINUTES_PER_HOUR
        if self._requests is not None:
            enough = np.searchsorted(self._requests, self._requests[stop] - IMPACT.min_requests, "right") - 1
            start = np.minimum(start, enough)
        start = start.clip(min=0)
        return self._first + start, self._first + stop, self._total_s[stop] - self._total_s[start]


@dataclass(frozen=True, slots=True, kw_only=True)
class Delay:
    """The delay that one problem caused one victim. Arrays have one entry for each minute with a loss.

    Attributes:
        minutes: Those minutes since the epoch, in order.
        lost_s: The request time that was lost or, if it `is_waiting`, the waiting.
        is_waiting: Whether no added latency was measured.
        replica_factor: The latency of the affected replicas over their usual one, or 0 if it rose too little.
        per_request_s: The most that it added to an affected request, on average over an hour.
        wait_share: The largest share of the time that it made the affected pods wait in an hour, or 1 if unknown.
        usual: The victim's usual time.
        is_unfelt: Whether it is waiting that did not show in the victim's measured latency.
        is_exact: Whether the minutes of most of the loss are known, and not only its hours.
    """

    minutes: Ints
    lost_s: Floats
    is_waiting: bool
    replica_factor: Floats
    per_request_s: float
    wait_share: float
    usual: _UsualTime
    is_unfelt: bool
    is_exact: bool

    def measure_impacts(self, is_counted: Mask | bool = True) -> Floats:
        """Return the impact of the hour that ends with each minute."""
        start, stop, usual_s = self.usual.find_hours(self.minutes)
        total_s = np.append(0.0, np.cumsum(self.lost_s * is_counted))
        lost_s = total_s[np.searchsorted(self.minutes, stop)] - total_s[np.searchsorted(self.minutes, start)]
        return np.asarray(lost_s / np.where(usual_s > 0, usual_s, np.inf))

    @property
    def service_factor(self) -> Floats:
        """The time of all requests over their usual time."""
        usual_s = self.usual.look_up(self.minutes)
        return 1 + self.lost_s / np.where(usual_s > 0, usual_s, np.inf)

    def flag_worst_times(self) -> Mask:
        """Flag the minutes that were slowed down at least half as much as the slow minutes of the worst hour."""
        start, stop, _ = self.usual.find_hours(self.minutes)
        worst = self.measure_impacts().argmax()
        in_hour = (self.minutes >= start[worst]) & (self.minutes < stop[worst])
        usual_s = self.usual.look_up(self.minutes)
        is_slow = np.ones(len(self.minutes), bool)
        # A fit finds a little loss in most minutes. The first pass leaves those out of the second one's mean.
        for _ in range(2):
            counted = in_hour & is_slow
            is_slow = 2 * self.lost_s * usual_s[counted].sum() >= usual_s * self.lost_s[counted].sum()
            is_slow &= usual_s > 0
        return is_slow

    def flag_spells(self, factor: Floats, spells: Iterable[Spell]) -> Mask:
        """Flag the minutes in which `replica_factor` or `service_factor` had any of some spells."""
        is_flagged = np.zeros(len(factor), bool)
        for spell in spells:
            is_slow = factor >= spell.factor
            is_flagged[is_slow] |= flag_lasting(self.minutes[is_slow], spell.minutes)
        return is_flagged

    def find_last_harm(
        self, threshold: float, after: datetime | None, *, is_firing: bool
    ) -> tuple[datetime, float] | None:
        """Return the end of the last harm that is worth an alert, and the impact of its hour.

        Its hour must reach the threshold, or half of it if the alert `is_firing`. Harm before the time `after` is
        ignored. So are the mild minutes that follow a large delay.
        """
        is_counted = 60 * self.minutes >= (after.timestamp() if after else 0)
        impacts = self.measure_impacts(is_counted)
        is_felt = (impacts >= (threshold / 2 if is_firing else threshold)) & (
            self.service_factor >= 1 + threshold / 2
        )
        is_felt |= self.flag_spells(self.replica_factor, IMPACT.alerting_replica)
        felt = np.flatnonzero(is_felt & is_counted)
        if not len(felt):
            return None
        return datetime.fromtimestamp(60 * int(self.minutes[felt[-1]] + 1), UTC), float(impacts[felt[-1]])


class _LossColumns:
    """The columns of some rows of the hourly loss, as arrays."""

    def __init__(self, loss: pa.Table) -> None:
        def read(name: str) -> Floats:
            return np.nan_to_num(to_floats(loss[name]))

        self.index = MinuteIndex(loss)
        self.is_traffic = to_mask(pc.is_in(loss["cause"], pa.array([Remainder.TRAFFIC.value])))
        self.request_s = read("request_s")
        self.wait_s = read("wait_s")
        self.requests = read("requests")
        self.latency_s = read("latency_s")
        self.usual_s = read("usual_latency_s")
        self.affected_requests = read("affected_requests")
        self.running_s = np.maximum(read("running_s"), IMPACT.min_running_share * read("pod_s"))
        self.pod_s = read("pod_s")
        self.affected_pod_s = read("affected_pod_s")
        added_s = read("affected_latency_s") - self.usual_s
        self.per_request_s = added_s / np.where(self.affected_requests > 0, self.affected_requests, np.inf)
        factor = 1 + added_s / np.where(self.usual_s > 0, self.usual_s, np.inf)
        is_noticeable = (self.per_request_s >= IMPACT.min_replica_delay_s) & self.index.is_exact
        self.replica_factor = factor * is_noticeable

    def read_usual(self, rows: Ints, *, is_waiting: bool) -> _UsualTime:
        """Return a victim's usual time, given all its rows."""
        start = self.index.start[rows]
        first = int(start.min())
        count = MINUTES_PER_HOUR * int(np.ceil((start + self.index.length[rows] - first).max() / MINUTES_PER_HOUR))
        traffic = rows[self.is_traffic[rows]]
        others = rows[~self.is_traffic[rows]]
        shares = self.index.spread(traffic)

        def sum_minutes(of_traffic: Floats, totals: Floats, affected: Floats) -> Floats:
            """In hours without a row of traffic, use the totals of the other rows, or extend their affected part."""
            by_minute = shares.sum_by_minute(of_traffic, first, count).reshape(-1, MINUTES_PER_HOUR)
            extended = affected[others] / self.index.count_minutes(others)
            estimates = np.where(totals[others] > 0, totals[others] / self.index.length[others], extended)
            by_hour = np.zeros(len(by_minute))
            np.maximum.at(by_hour, (self.index.start[others] - first) // MINUTES_PER_HOUR, estimates)
            return np.where(by_minute.any(axis=1, keepdims=True), by_minute, by_hour[:, None]).ravel()

        if is_waiting:
            return _UsualTime(first, sum_minutes(self.running_s, self.pod_s, self.affected_pod_s))
        seconds = sum_minutes(self.usual_s, self.latency_s - self.request_s, self.usual_s)
        requests = sum_minutes(self.requests, self.requests, self.affected_requests)
        actual_s = shares.sum_by_minute(self.latency_s, first, count).reshape(-1, MINUTES_PER_HOUR).sum(axis=1)
        return _UsualTime(first, seconds, requests, actual_s)

    def sum_delay(self, rows: Ints, usual: _UsualTime, hours_with_latency: Ints, *, is_waiting: bool) -> Delay:
        """Return the delay in some rows of one victim, each of which has a loss."""
        shares = self.index.spread(rows)
        minutes, position = np.unique(shares.minute, return_inverse=True)
        lost_s = self.wait_s if is_waiting else self.request_s
        replica_factor = np.zeros(len(minutes))
        np.maximum.at(replica_factor, position, self.replica_factor[shares.row] * shares.flag_typical())
        hours, hour = np.unique(self.index.start[rows], return_inverse=True)
        waits = self.wait_s[rows] / np.where(self.affected_pod_s[rows] > 0, self.affected_pod_s[rows], np.nan)
        is_timed = np.isin(hours, hours_with_latency)[hour]
        return Delay(
            minutes=minutes,
            lost_s=np.bincount(position, lost_s[shares.row] * shares.share).astype(np.float64),
            is_waiting=is_waiting,
            replica_factor=replica_factor,
            per_request_s=float(self.per_request_s[rows].max()),
            wait_share=float(np.bincount(hour, np.nan_to_num(waits, nan=1.0)).max()),
            usual=usual,
            is_unfelt=is_waiting and bool(2 * lost_s[rows] @ is_timed > lost_s[rows].sum()),
            is_exact=bool(2 * lost_s[rows] @ self.index.is_exact[rows] > lost_s[rows].sum()),
        )


def measure_delays(findings: Iterable[Finding], loss: pa.Table) -> Iterator[tuple[Group, Delay]]:
    """Yield the delay of each group of some findings that has any in rows of `HOURLY_LOSS`."""
    group_of = {finding.subject: identify_group(finding) for finding in findings if not finding.is_withdrawn}
    victims = pa.array({group.victim for group in group_of.values()}, pa.string())
    loss = select_causes(loss.filter(pc.is_in(loss["victim"], victims)), [*Cause, Remainder.TRAFFIC])
    if not len(loss):
        return
    columns = _LossColumns(loss)
    groups = list(dict.fromkeys(group_of.values()))
    position_of = {group: position for position, group in enumerate(groups)}
    subjects, subject = index_subjects(select_causes(loss, list(Cause)))
    positions = [position_of[group_of[each]] if each in group_of else -1 for each in subjects]
    group = np.full(len(loss), -1)
    group[~columns.is_traffic] = np.array(positions, np.int64)[subject]
    group[(columns.request_s <= 0) & (columns.wait_s <= 0)] = -1

    for rows in pd.Series(group).groupby(to_codes(loss["victim"], victims)).indices.values():
        rows = np.asarray(rows)
        usual: dict[bool, _UsualTime] = {}
        timed_hours = columns.index.start[rows[columns.is_traffic[rows] & (columns.requests[rows] > 0)]]
        for position in np.unique(group[rows][group[rows] >= 0]):
            own = rows[group[rows] == position]
            with_latency = own[columns.request_s[own] > 0]
            is_waiting = not len(with_latency)
            if is_waiting not in usual:
                usual[is_waiting] = columns.read_usual(rows, is_waiting=is_waiting)
            if usual[is_waiting].is_known:
                counted = own if is_waiting else with_latency
                yield (
                    groups[position],
                    columns.sum_delay(counted, usual[is_waiting], timed_hours, is_waiting=is_waiting),
                )


class Rating(NamedTuple):
    """The harm that a finding's group has done to its victim.

    Attributes:
        impact: The delay in the worst hour, if it was measured.
        level: The severity of the harm, or None for background.
        worst_times: The impact as a latency and a duration.
    """

    impact: float | None = None
    level: Severity | None = None
    worst_times: WorstTimes | None = None


def rate_harm(findings: Sequence[Finding], loss: pa.Table) -> dict[str, Rating]:
    """Return the ratings by ID, given the findings' harm and the rows from which it is summed."""
    findings = [finding for finding in findings if not finding.is_withdrawn]
    members = defaultdict[Group, list[Finding]](list)
    for finding in findings:
        members[identify_group(finding)].append(finding)
    impacts = {}
    worst_times = {}
    levels = {group: _rate_without_delay(own) for group, own in members.items()}
    background = defaultdict[str, dict[Group, Delay]](dict)
    for group, delay in measure_delays(findings, loss):
        impacts[group] = float(delay.measure_impacts().max())
        worst_times[group] = measure_worst_times(members[group], delay)
        levels[group] = _pick_worst([levels[group], rate_delay(members[group], delay)])
        if levels[group] is None and not delay.is_waiting:
            background[group.victim][group] = delay
    for delays in background.values():
        levels |= dict.fromkeys(_list_parts_of_large_harm(delays), Severity.INFO)
    ratings = {group: Rating(impacts.get(group), levels[group], worst_times.get(group)) for group in members}
    return {finding.id: ratings[group] for group, own in members.items() for finding in own}


def _list_parts_of_large_harm(delays: Mapping[Group, Delay]) -> list[Group]:
    """Return the main parts of a victim's background if it adds up to `ImpactThresholds.large_harm`."""
    parts = list(delays.values())
    minutes, position = np.unique(np.concatenate([each.minutes for each in parts]), return_inverse=True)
    lost_s = np.bincount(position, np.concatenate([each.lost_s for each in parts])).astype(np.float64)
    total = dataclasses.replace(parts[0], minutes=minutes, lost_s=lost_s)
    if not total.usual.has_enough_requests:
        return []
    slow = minutes[total.flag_spells(total.service_factor, IMPACT.large_harm)]
    amounts = {group: delay.lost_s[np.isin(delay.minutes, slow)].sum() for group, delay in delays.items()}
    return [group for group, amount in amounts.items() if amount > max(amounts.values()) / 2]


def rate_delay(findings: Sequence[Finding], delay: Delay) -> Severity | None:
    """Return the severity of the delay of one group of findings, or None for background."""
    impact = float(delay.measure_impacts().max())
    is_internal = all(CAUSES[finding.root_cause].is_internal for finding in findings)
    has_spell = delay.flag_spells(delay.service_factor, IMPACT.own_cause_spells).any()
    if is_internal and impact < IMPACT.own_cause and not has_spell:
        return None
    has_slow_replica = delay.flag_spells(delay.replica_factor, IMPACT.slow_replica).any()
    rules = {
        Severity.CRITICAL: impact >= IMPACT.critical and delay.usual.has_enough_requests,
        Severity.WARNING: impact >= IMPACT.warning or has_slow_replica,
        Severity.INFO: impact >= IMPACT.info,
    }
    severity = next((severity for severity, applies in rules.items() if applies), None)
    return Severity.INFO if severity and _explain_information(findings, delay, impact) else severity


def _explain_information(findings: Sequence[Finding], delay: Delay, impact: float) -> str:
    """Return a clause on why a delay is at most ``info`` whatever its impact, or ""."""
    per_request_s = max(delay.per_request_s, impact * delay.usual.per_request_s)
    is_even_load = all(finding.root_cause is Cause.OWN_LOAD and not finding.origin for finding in findings)
    reasons = {
        f"the average request lost less than {format_duration(IMPACT.min_delay_s)}": (
            not delay.is_waiting and per_request_s < IMPACT.min_delay_s
        ),
        "such background work may wait": delay.is_waiting and _is_expected_to_wait(findings[0].victim),
        "its latency did not rise": delay.is_unfelt,
        f"it waited for less than {format_share(IMPACT.min_wait_share)} of the time": (
            delay.is_waiting and delay.wait_share < IMPACT.min_wait_share
        ),
        "some rise with the load is normal": is_even_load and impact < IMPACT.critical,
    }
    return next((reason for reason, applies in reasons.items() if applies), "")


def measure_worst_times(findings: Sequence[Finding], delay: Delay) -> WorstTimes:
    """Describe the delay of one group of findings by a latency and a duration, and say what else rates it."""
    impact = float(delay.measure_impacts().max())
    reason = _explain_information(findings, delay, impact)
    if findings[0].has_consent:
        reason = "it has agreed to share its nodes"
    has_slow_replica = delay.flag_spells(delay.replica_factor, IMPACT.slow_replica)
    is_slow = delay.flag_worst_times()
    calm_s = delay.usual.look_up(delay.minutes) * (1 - delay.usual.measure_steady_share(delay.minutes, delay.lost_s))
    slow_s = calm_s + delay.lost_s
    remark = ""
    if reason and impact >= IMPACT.warning:
        remark = f"only info, because {reason}"
    elif impact >= IMPACT.critical and not (delay.is_waiting or delay.usual.has_enough_requests):
        remark = "not critical, because it had few requests"
    elif not reason and impact < IMPACT.warning and has_slow_replica.any():
        is_slow = has_slow_replica
        slow_s = calm_s * delay.replica_factor
        remark = "only on some replicas, but a warning for those"

    minutes = delay.minutes[is_slow]
    latency_s = None
    if requests := delay.usual.count_requests(minutes):
        latency_s = (float(calm_s[is_slow].sum()) / requests, float(slow_s[is_slow].sum()) / requests)
    seconds = 60.0 * len(minutes) if delay.is_exact and len(minutes) else None
    return WorstTimes(seconds=seconds, latency_s=latency_s, remark=remark)


def _rate_without_delay(findings: Sequence[Finding]) -> Severity | None:
    """Rate the harm that is no measured delay: lost pods and requests, slow requests, and mere estimates."""
    if any(finding.harm.is_disruptive for finding in findings):
        return Severity.CRITICAL
    if any(map(_has_slow_tail, findings)):
        return Severity.WARNING
    return _pick_worst(map(_rate_estimate, filter(is_only_estimated, findings)))


def is_only_estimated(finding: Finding) -> bool:
    """Return whether a model shows a large slowdown whose loss cannot be measured, as next to a steady neighbour."""
    if not isinstance(finding, NoisyNeighbour | CpuLimit):
        return False
    is_measured = finding.harm.request_s is not None or finding.harm.wait_s is not None
    return not is_measured and not finding.incidents and (finding.slowdown or 0.0) >= IMPACT.estimate


def _rate_estimate(finding: Finding) -> Severity:
    is_waiting = isinstance(finding, NoisyNeighbour) and finding.signal in PRESSURES
    return Severity.INFO if is_waiting and _is_expected_to_wait(finding.victim) else Severity.WARNING


def _has_slow_tail(finding: Finding) -> bool:
    if not isinstance(finding, NoisyNeighbour) or not finding.slow_request_shares or not finding.harm.has_loss:
        return False
    usual, exposed = finding.slow_request_shares
    return exposed >= max(IMPACT.tail_factor * usual, usual + IMPACT.tail_rise)


def _is_expected_to_wait(workload: str) -> bool:
    return is_batch(workload) or WorkloadName.parse(workload).kind == "daemonset"


def _pick_worst(levels: Iterable[Severity | None]) -> Severity | None:
    return max(filter(None, levels), key=lambda severity: severity.level, default=None)


def list_felt(findings: Sequence[Finding], loss: pa.Table) -> set[str]:
    """Return the IDs of the findings that were above background at any time in rows of `HOURLY_LOSS`."""
    members = defaultdict[Group, list[Finding]](list)
    for finding in findings:
        members[identify_group(finding)].append(finding)
    felt = [members[group] for group, delay in measure_delays(findings, loss) if rate_delay(members[group], delay)]
    return {finding.id for own in felt for finding in own}
