"""Measure the delay that a finding or a problem caused one victim, from the rows of `HOURLY_LOSS`.

`Delay.measure_slowdown` is the one source of the usual latency, the slowed latency and the duration that users see.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from diagnosis.harm.loss_rows import index_subjects, select_causes, select_traffic
from diagnosis.harm.traffic import group_rows, share_of
from diagnosis.incidents.history.loss import SOURCE as INCIDENTS
from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import to_floats, to_mask
from featurestore.numeric.minutes import MINUTES_PER_HOUR, MinuteIndex, MinuteShares, flag_lasting
from featurestore.records.causes import Cause
from featurestore.records.findings import Finding
from featurestore.records.hourly_loss import RISES, SERVICES, Remainder
from featurestore.records.impact import IMPACT, Spell


class FindingGroup(NamedTuple):
    """The findings that are judged together. A consequence, and harm with consent, add nothing to their problem."""

    problem: str
    victim: str
    has_consent: bool


def identify_group(finding: Finding) -> FindingGroup:
    """Return the group of a finding."""
    problem = finding.problem_subject.id if finding.is_consequence else finding.problem_id
    return FindingGroup(problem, finding.victim, finding.has_consent)


class Slowdown(NamedTuple):
    """A delay in the minutes in which it was at least half as large as in its worst hour.

    Attributes:
        seconds: Their total length, or None if the loss is known only by the hour.
        latency_s: The mean latency of the affected requests without the delay and with it. None for waiting.
        share_then: The share of the victim's requests in those minutes that were affected.
        request_share: Their share of the victim's requests in the whole period.
    """

    seconds: float | None
    latency_s: tuple[float, float] | None = None
    share_then: float = 1.0
    request_share: float | None = None


class _UsualTime:
    """The time that a victim's requests, or its pods, take without any problem.

    Args:
        first: The first minute since the epoch.
        seconds: That time in each minute from then on.
        requests: The requests in each minute, or None if the time is that of running and waiting.
        actual_s: The time that they really took in each hour, or 0 where that is unknown.
        pod_s: The time for which its pods ran in each minute, or 0 where that is unknown.
    """

    def __init__(
        self,
        first: int,
        seconds: Floats,
        requests: Floats | None = None,
        actual_s: Floats | None = None,
        pod_s: Floats | None = None,
    ) -> None:
        self._pod_s = np.zeros(len(seconds)) if pod_s is None else pod_s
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

    @property
    def total_requests(self) -> float:
        return 0.0 if self._requests is None else float(self._requests[-1])

    def count_requests(self, minutes: Ints) -> Floats:
        if self._requests is None:
            return np.zeros(len(minutes))
        return np.asarray(self._requests[minutes - self._first + 1] - self._requests[minutes - self._first])

    def has_one_pod(self, minutes: Ints) -> bool:
        return round(float(self._pod_s[minutes - self._first].mean()) / 60) == 1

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
        seconds: For how long it lasted.
        affected: The requests that it delayed.
        calm_s: The time that those requests, or the pods that waited, take without it.
        alone_s: The time that a function's affected runs take alone on their own nodes, or 0 for a service.
        replica_factor: The latency of the affected replicas over their usual one, or 0 if it rose too little.
        per_request_s: The most that it added to an affected request, on average over an hour.
        wait_share: The largest share of the time that it made the affected pods wait in an hour, or 1 if unknown.
        usual: The victim's usual time.
        is_unfelt: Whether it is waiting that did not show in the victim's measured latency.
        is_exact: Whether the minutes of most of the loss are known, and not only its hours.
        is_uncertain: Whether it comes from rows of `RISES`, because there are no others.
    """

    minutes: Ints
    lost_s: Floats
    is_waiting: bool
    seconds: Floats
    affected: Floats
    calm_s: Floats
    alone_s: Floats
    replica_factor: Floats
    per_request_s: float
    wait_share: float
    usual: _UsualTime
    is_unfelt: bool
    is_exact: bool
    is_uncertain: bool

    def measure_impacts(self, is_counted: Mask | bool = True) -> Floats:
        """Return the impact of the hour that ends with each minute."""
        start, stop, usual_s = self.usual.find_hours(self.minutes)
        totals = np.pad(np.cumsum([self.lost_s * is_counted, self.alone_s * is_counted], axis=1), ((0, 0), (1, 0)))
        lost_s, alone_s = totals[:, self.minutes.searchsorted(stop)] - totals[:, self.minutes.searchsorted(start)]
        # On a slow node every delay is longer, and that is not the neighbour's doing.
        usual_s = np.maximum(usual_s, alone_s)
        return np.asarray(lost_s / np.where(usual_s > 0, usual_s, np.inf))

    @property
    def service_factor(self) -> Floats:
        """The time of all requests over their usual time."""
        usual_s = self.usual.look_up(self.minutes)
        return 1 + self.lost_s / np.where(usual_s > 0, usual_s, np.inf)

    def measure_slowdown(self, fixed_at: datetime | None) -> Slowdown:
        """Describe the delay by a latency and a duration. What a fix has left is not counted."""
        is_counted = 60 * self.minutes < (fixed_at.timestamp() if fixed_at else math.inf)
        if not is_counted.any():
            return Slowdown(None)
        is_slow = self._flag_worst_times(is_counted)
        seconds = float(round(self.seconds[is_slow].sum())) if self.is_exact and self.seconds[is_slow].any() else None
        requests = float(self.affected[is_slow].sum())
        if not requests:
            return Slowdown(seconds)
        usual_s = float(self.calm_s[is_slow].sum()) / requests
        slowed_s = usual_s + float(self.lost_s[is_slow].sum()) / requests
        minutes = self.minutes[is_slow]
        meanwhile = float(self.usual.count_requests(minutes) @ self.seconds[is_slow]) / 60
        share_then = 1.0 if self.usual.has_one_pod(minutes) else requests / max(meanwhile, requests)
        return Slowdown(seconds, (usual_s, slowed_s), share_then, requests / max(self.usual.total_requests, requests))

    def _flag_worst_times(self, is_counted: Mask) -> Mask:
        """Flag the minutes that were slowed down at least half as much as the slow minutes of the worst hour."""
        start, stop, _ = self.usual.find_hours(self.minutes)
        worst = self.measure_impacts(is_counted).argmax()
        in_hour = (self.minutes >= start[worst]) & (self.minutes < stop[worst])
        is_slow = is_counted
        # The first pass leaves the mild minutes out of the second one's mean.
        for _ in range(2):
            counted = in_hour & is_slow
            is_slow = 2 * self.lost_s * self.calm_s[counted].sum() >= self.calm_s * self.lost_s[counted].sum()
            is_slow &= is_counted & (self.calm_s > 0)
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
        self.is_incident = to_mask(pc.is_in(loss["source"], pa.array([INCIDENTS])))
        self.is_uncertain = to_mask(pc.is_in(loss["source"], pa.array([RISES])))
        self.affected_s = read("affected_s")
        self.request_s = read("request_s")
        self.wait_s = read("wait_s")
        self.requests = read("requests")
        self.latency_s = read("latency_s")
        self.usual_s = read("usual_latency_s")
        self.alone_s = self.usual_s * to_mask(pc.is_in(loss["source"], pa.array(["activations"])))
        self.affected_requests = read("affected_requests")
        self.running_s = np.maximum(read("running_s"), IMPACT.min_running_share * read("pod_s"))
        self.pod_s = read("pod_s")
        self.affected_pod_s = read("affected_pod_s")
        added_s = read("affected_latency_s") - self.usual_s
        self.per_request_s = added_s / np.where(self.affected_requests > 0, self.affected_requests, np.inf)
        factor = 1 + added_s / np.where(self.usual_s > 0, self.usual_s, np.inf)
        is_noticeable = (self.per_request_s >= IMPACT.min_replica_delay_s) & self.index.is_exact
        self.replica_factor = factor * is_noticeable
        is_measured = to_mask(pc.is_in(loss["source"], pa.array([INCIDENTS, SERVICES, RISES])))
        self.is_fitted = ~is_measured & (self.per_request_s > 0)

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
        return _UsualTime(first, seconds, requests, actual_s, shares.sum_by_minute(self.pod_s, first, count))

    def sum_delay(self, rows: Ints, usual: _UsualTime, hours_with_latency: Ints, *, is_waiting: bool) -> Delay:
        """Return the delay in some rows of one victim, each of which has a loss."""
        shares = self.index.spread(rows)
        minutes, position = np.unique(shares.minute, return_inverse=True)
        lost_s = self.wait_s if is_waiting else self.request_s
        by_minute = np.bincount(position, lost_s[shares.row] * shares.share).astype(np.float64)
        seconds = np.zeros(len(minutes))
        timed_s = self.affected_s[shares.row] / self.index.count_minutes(shares.row)
        is_lasting = shares.flag_typical() | ~self.is_fitted[shares.row]  # A fit finds a little loss in most minutes.
        np.maximum.at(seconds, position, np.where(timed_s > 0, np.minimum(timed_s, 60.0), 60.0 * is_lasting))
        affected = np.zeros(len(minutes))
        calm_s = usual.look_up(minutes)
        if not is_waiting:
            level_s = share_of(calm_s, usual.count_requests(minutes))
            level_s *= 1 - usual.measure_steady_share(minutes, by_minute)
            affected, calm_s = self._count_affected(shares, position, usual.count_requests(minutes), level_s)
        alone_s = np.zeros(len(minutes))
        np.maximum.at(alone_s, position, self.alone_s[shares.row] * shares.share)
        replica_factor = np.zeros(len(minutes))
        np.maximum.at(replica_factor, position, self.replica_factor[shares.row] * shares.flag_typical())
        hours, hour = np.unique(self.index.start[rows], return_inverse=True)
        waits = self.wait_s[rows] / np.where(self.affected_pod_s[rows] > 0, self.affected_pod_s[rows], np.nan)
        is_timed = np.isin(hours, hours_with_latency)[hour]
        return Delay(
            minutes=minutes,
            lost_s=by_minute,
            is_waiting=is_waiting,
            seconds=seconds,
            affected=affected,
            calm_s=calm_s,
            alone_s=alone_s,
            replica_factor=replica_factor,
            per_request_s=float(self.per_request_s[rows].max()),
            wait_share=float(np.bincount(hour, np.nan_to_num(waits, nan=1.0)).max()),
            usual=usual,
            is_unfelt=is_waiting and bool(2 * lost_s[rows] @ is_timed > lost_s[rows].sum()),
            is_exact=bool(2 * lost_s[rows] @ self.index.is_exact[rows] > lost_s[rows].sum()),
            is_uncertain=bool(self.is_uncertain[rows].all()),
        )

    def _count_affected(
        self, shares: MinuteShares, position: Ints, requests: Floats, level_s: Floats
    ) -> tuple[Floats, Floats]:
        """Return `Delay.affected` and `Delay.calm_s`, given each minute's requests and their usual latency.

        An incident has measured both, more finely than by the minute. Of a fit, only the delay that it found for each
        affected request is used, and never its baseline. Any other row concerns all requests of its minutes.
        """
        row = shares.row
        of_incidents = shares.share * self.is_incident[row]
        timed = np.bincount(position, self.affected_requests[row] * of_incidents)
        timed_s = np.bincount(position, self.usual_s[row] * of_incidents)
        of_fits = share_of(self.request_s[row] * shares.share, self.per_request_s[row])
        counted = np.where(self.is_fitted[row], of_fits, requests[position]) * ~self.is_incident[row]
        others = np.minimum(np.bincount(position, counted), np.maximum(requests - timed, 0.0))
        return (timed + others).astype(np.float64), timed_s + others * level_s


class Delays:
    """Measures the delay of any of some findings that have one victim, given rows of `HOURLY_LOSS`.

    If the rows are cut to some minutes, the usual time comes from those of the `whole` hours.
    """

    def __init__(self, findings: Iterable[Finding], loss: pa.Table, whole: pa.Table | None = None) -> None:
        is_victim = pc.field("victim").isin(pa.array({finding.victim for finding in findings}, pa.string()))
        loss = loss.filter(is_victim)
        traffic = select_traffic(loss if whole is None else whole.filter(is_victim))
        loss = pa.concat_tables([select_causes(loss, list(Cause)), traffic]).unify_dictionaries()
        self._columns = columns = _LossColumns(loss)
        self._rows_of_victim = group_rows(loss, "victim")
        subjects, subject = index_subjects(select_causes(loss, list(Cause)))
        rows = np.flatnonzero(~columns.is_traffic)
        has_loss = (columns.request_s[rows] > 0) | (columns.wait_s[rows] > 0)
        groups = pd.Series(rows[has_loss]).groupby(subject[has_loss])
        self._rows_of = {subjects[int(str(number))]: own.to_numpy() for number, own in groups}
        self._usual: dict[bool, _UsualTime] = {}
        self._victim = ""

    def measure(self, findings: Sequence[Finding]) -> Delay | None:
        """Return the joint delay of one victim's findings, if they have any."""
        columns = self._columns
        parts = [self._rows_of[each] for each in {finding.subject for finding in findings} if each in self._rows_of]
        if not parts:
            return None
        own = np.sort(np.concatenate(parts))
        if all(finding.is_uncertain for finding in findings) and columns.is_uncertain[own].any():
            own = own[columns.is_uncertain[own]]  # A fit can have unexplained waiting under the same name.
        elif not columns.is_uncertain[own].all():
            own = own[~columns.is_uncertain[own]]
        with_latency = own[columns.request_s[own] > 0]
        is_waiting = not len(with_latency)
        rows = self._rows_of_victim[findings[0].victim]
        if findings[0].victim != self._victim:  # A month of minutes is too large to keep for all victims.
            self._victim = findings[0].victim
            self._usual = {}
        if is_waiting not in self._usual:
            self._usual[is_waiting] = columns.read_usual(rows, is_waiting=is_waiting)
        if not self._usual[is_waiting].is_known:
            return None
        timed_hours = columns.index.start[rows[columns.is_traffic[rows] & (columns.requests[rows] > 0)]]
        counted = own if is_waiting else with_latency
        return columns.sum_delay(counted, self._usual[is_waiting], timed_hours, is_waiting=is_waiting)


def group_findings(findings: Iterable[Finding]) -> dict[FindingGroup, list[Finding]]:
    """Return the findings of each group, without the withdrawn ones. The groups of a victim are consecutive."""
    members = defaultdict[FindingGroup, list[Finding]](list)
    for finding in sorted(findings, key=lambda each: each.victim):
        if not finding.is_withdrawn:
            members[identify_group(finding)].append(finding)
    return dict(members)


def measure_delays(findings: Iterable[Finding], loss: pa.Table) -> Iterator[tuple[FindingGroup, Delay]]:
    """Yield the delay of each group of some findings that has any in rows of `HOURLY_LOSS`."""
    findings = list(findings)
    delays = Delays(findings, loss)
    for group, members in group_findings(findings).items():
        if delay := delays.measure(members):
            yield group, delay
