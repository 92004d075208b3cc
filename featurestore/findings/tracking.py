"""Derive each finding's state from its hourly loss.

Nothing is latched: every call reads the whole history, so one wrong check is undone by the next hour. Only hours in
which the victim was measured count towards an improvement, so missing data is never good news.
"""

import math
from datetime import datetime
from typing import Final, NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from featurestore.arrow_conversion import to_frame
from featurestore.findings.fixes import MIN_LOAD, MeasuredValue, judge_fix, write_receipt
from featurestore.findings.harm import SEVERE_SLOWDOWN
from featurestore.records.finding_parts import Cause, Circumstances, FixVerdict
from featurestore.records.findings import Findings, FindingState, NodeFinding, NoisyNeighbour, TrackedFinding
from featurestore.records.hourly_loss import DAY, HOUR, SETTINGS, SUBJECT, Remainder, floor_hour

#: A finding is quiet after more measured hours without harm than this, or twice as many if some were not measured.
_QUIET_HOURS: Final = 24
#: It leaves the plan after this many, or after twice its longest earlier pause.
_PLANNED_HOURS: Final = 72
#: Without a known change, a fix must hold until the same time of the next day, whatever the daily cycle is.
_CONFIRMING_HOURS: Final = 23
#: Two workloads are apart sooner than that if the aggressor was busy elsewhere in this many hours.
_APART_HOURS: Final = 3
#: The harm before a fix is measured in this much time.
_REFERENCE_PERIOD: Final = 7 * DAY
#: An hour can contradict a finding if these columns reach these shares of their values during the harm.
_COMPARABLE_SHARES: Final = {"request_rate": MIN_LOAD, "aggressor_cores": 0.7, "node_cores": 0.85}
#: The margin of a slowdown in standard errors. It is wide because the check is repeated after every fit.
_Z: Final = 3.0


class _Course(NamedTuple):
    """What a finding's measured hours show. Positions refer to those hours.

    Attributes:
        harmful: The hours with harm, before any fix.
        fix: The position of the first hour after a fix.
        separation: The position of the first hour apart.
        is_calm: Whether enough hours have passed without harm.
        is_forgotten: Whether enough have passed for the finding to leave the plan.
    """

    harmful: pd.DataFrame
    fix: int | None
    separation: int | None
    is_calm: bool
    is_forgotten: bool


def _choose_state(course: _Course, *, is_outdated: bool) -> FindingState:
    """Return the first state that applies."""
    transitions = {
        FindingState.NOT_MEASURED: is_outdated,
        FindingState.FIXED: course.fix is not None,
        FindingState.APART: course.separation is not None,
        FindingState.QUIET: course.is_calm,
        FindingState.ACTIVE: True,
    }
    return next(state for state, applies in transitions.items() if applies)


def track_findings(findings: Findings, loss: pa.Table, until: datetime) -> list[TrackedFinding]:
    """Return the state of each finding at the end of the data, given all stored rows of `HOURLY_LOSS`."""
    rows = to_frame(loss.filter(pc.field("is_measured").is_valid())).sort_values("hour")
    rows["request_rate"] = rows["requests"] / rows["pod_s"]
    by_subject = dict(iter(rows.groupby(SUBJECT)))
    gaps = loss.filter(pc.field("cause") == Remainder.NO_DATA.value)["hour"].to_pylist()
    records = []
    for finding in findings.all_causes:
        subject = finding.subject
        record = TrackedFinding(id=subject.id, **subject._asdict())
        if subject in by_subject:
            record = _track(record, by_subject[subject], finding.slowdown or 0.0, until)
        elif isinstance(finding, NodeFinding) and finding.periods:
            record = _track_periods(record, finding.periods, gaps, until)
        elif isinstance(finding, NoisyNeighbour) and finding.last_met:
            record = _track_periods(record, [(finding.last_met, finding.last_met)], gaps, until)
        records.append(record)
    return records


def _track(record: TrackedFinding, rows: pd.DataFrame, size: float, until: datetime) -> TrackedFinding:
    last_day = floor_hour(until - DAY)
    is_running = bool(rows["hour"].iloc[-1] >= last_day)
    hours = rows[rows["is_measured"]].reset_index(drop=True)
    if hours.empty:
        since = _read_time(rows, "hour", 0)
        return replace(record, state=FindingState.NOT_MEASURED, since=since, may_alert=is_running)

    hours = _assume_hidden_harm(hours, size)
    course = _read_course(hours, record.cause, last_day)
    record = _add_dates(record, hours, course)
    was_active = _choose_state(course, is_outdated=False) is FindingState.ACTIVE
    known_until = _read_time(hours, "hour", -1) + HOUR
    if was_active:
        known_until = _read_time(course.harmful, "last_seen", -1)
    is_outdated = known_until <= last_day
    return replace(
        record,
        state=_choose_state(course, is_outdated=is_outdated),
        since=known_until if is_outdated else record.since,
        needs_action=course.fix is None and not course.is_forgotten,
        may_alert=is_running and was_active,
    )


def _assume_hidden_harm(hours: pd.DataFrame, size: float) -> pd.DataFrame:
    """If no hour shows harm, count each meeting as harm, unless together they rule out half of the model's size."""
    is_meeting = hours["slowdown"].notna()
    if hours["last_seen"].notna().any() or not is_meeting.any():
        return hours
    seen = _estimate_log_slowdown(hours[is_meeting])
    if seen.value + seen.margin < math.log1p(size / 2):
        return hours
    return hours.assign(last_seen=hours["hour"].where(is_meeting))


def _read_course(hours: pd.DataFrame, cause: Cause, last_day: datetime) -> _Course:
    if hours["last_seen"].isna().all():
        return _Course(hours.iloc[:0], None, None, is_calm=True, is_forgotten=len(hours) > _PLANNED_HOURS)
    fix = _find_fix(hours) if cause is Cause.NEIGHBOUR else _find_new_limit(hours)
    harmful = hours.iloc[:fix].dropna(subset="last_seen")
    calm_hours = len(hours) - 1 - harmful.index[-1]
    has_gaps = calm_hours < _count_hours_between(harmful, hours)
    needed_hours = 2 * _QUIET_HOURS if has_gaps else _QUIET_HOURS
    is_calm = calm_hours >= needed_hours and _read_time(harmful, "last_seen", -1) <= last_day
    longest_pause = np.diff(harmful.index).max(initial=0)
    is_forgotten = calm_hours > max(_PLANNED_HOURS, 2 * longest_pause)
    return _Course(harmful, fix, _find_separation(hours), is_calm, is_forgotten)


def _add_dates(record: TrackedFinding, hours: pd.DataFrame, course: _Course) -> TrackedFinding:
    """Add the first and the last harm, the start of the state, and the receipt."""
    harmful = course.harmful
    if harmful.empty:
        return replace(record, since=_read_time(hours, "hour", 0))
    last_seen = _read_time(harmful, "last_seen", -1)
    record = replace(record, first_seen=_read_time(harmful, "last_seen", 0), last_seen=last_seen)
    if change := course.fix or course.separation:
        since = _read_time(hours, "hour", change)
        return replace(record, since=since, receipt=write_receipt(since, *_compare(hours, change)))
    if course.is_calm:
        return replace(record, since=last_seen)
    returns = 1 + np.flatnonzero(np.diff(harmful.index) > _QUIET_HOURS + 1)
    return replace(record, since=_read_time(harmful, "last_seen", returns.max(initial=0)))


def _count_hours_between(earlier: pd.DataFrame, later: pd.DataFrame) -> float:
    return (_read_time(later, "hour", -1) - _read_time(earlier, "hour", -1)) / HOUR


def _track_periods(
    record: TrackedFinding, periods: list[tuple[datetime, datetime]], gaps: list[datetime], until: datetime
) -> TrackedFinding:
    """Track a finding that has no row for each hour, by the periods in which it occurred."""
    start, end = periods[-1]
    record = replace(record, first_seen=periods[0][0], last_seen=end)
    if until - end <= DAY:
        return replace(record, since=start)
    calm_hours = (until - end) / HOUR - sum(hour >= end for hour in gaps)
    state = FindingState.QUIET if calm_hours > _QUIET_HOURS else FindingState.NOT_MEASURED
    return replace(record, state=state, since=end, needs_action=calm_hours <= _PLANNED_HOURS, may_alert=False)


def _read_time(rows: pd.DataFrame, column: str, position: int) -> datetime:
    at: datetime = rows[column].iloc[position].to_pydatetime()
    return at


def _find_fix(hours: pd.DataFrame) -> int | None:
    """Return the position of the first hour after a fix, if the busy aggressor has done little harm since then."""
    exposed = hours.dropna(subset="slowdown")
    if exposed["last_seen"].isna().all():
        return None
    threshold = _choose_harm_threshold(exposed.dropna(subset="last_seen"))
    last_harm = _find_last_harm(exposed, threshold)
    before = _select_reference(exposed.loc[:last_harm])
    after = _select_comparable(exposed.loc[last_harm + 1 :], before, _COMPARABLE_SHARES)
    if after.empty:
        return None
    old = _estimate_log_slowdown(before)
    new = _estimate_log_slowdown(after)
    if judge_fix(math.expm1(old.value), new.minus(old), new) is not FixVerdict.FIXED:
        return None
    first_calm = int(after.index[0])
    if change := _find_new_settings(hours.loc[:first_calm], last_harm):
        return change
    if math.expm1(new.value) < SEVERE_SLOWDOWN and _has_lasted(hours, before, after, threshold):
        return first_calm
    return None


def _choose_harm_threshold(harmful: pd.DataFrame) -> float:
    """Return half of the slowdown. It is weighted by the harm, so that weeks with a small rest do not lower it."""
    harm = _weigh(harmful) * harmful["slowdown"].clip(lower=1e-9)
    size = float(np.average(harmful["slowdown"], weights=harm))
    return min(size / 2, 2 * SEVERE_SLOWDOWN)


def _find_last_harm(exposed: pd.DataFrame, threshold: float) -> int:
    """Return the position after which the slowdown stays below the threshold, apart from noise."""
    slowdown = exposed["slowdown"]
    # The cumulative sum peaks where the mean falls below the threshold (Page, Biometrika 41 (1954) 100).
    surplus = (_weigh(exposed) * (slowdown - threshold)).cumsum()
    peak = exposed.index[int(surplus.argmax())]
    is_clear = slowdown - _Z * exposed["slowdown_error"] > threshold / 2
    relapses = exposed.index[is_clear & (slowdown > threshold)]
    first_harm = exposed.dropna(subset="last_seen").index[0]
    return int(max(peak, first_harm, *relapses[-1:]))


def _has_lasted(hours: pd.DataFrame, before: pd.DataFrame, after: pd.DataFrame, threshold: float) -> bool:
    """Return whether a calm has lasted for a day, was tested in a later run, and is twice as long as any before."""
    is_a_day = _count_hours_between(before, hours) >= _CONFIRMING_HOURS
    is_another_run = _count_hours_between(before, after) >= _CONFIRMING_HOURS / 2
    is_harm = before["slowdown"] > threshold
    longest_calm = _count_longest_run(~is_harm[is_harm.cummax()])
    return is_a_day and is_another_run and len(after) > 2 * longest_calm


def _find_new_limit(hours: pd.DataFrame) -> int | None:
    """Return the position of the first hour with a new CPU limit, if that has since carried as high a load."""
    harmful = hours.dropna(subset="last_seen")
    change = _find_new_settings(hours, harmful.index[-1])
    if change is None or _select_comparable(hours.iloc[change:-1], harmful, {"request_rate": 0.9}).empty:
        return None
    return change


def _find_new_settings(hours: pd.DataFrame, last_harm: int) -> int | None:
    """Return the first position after the last harm whose CPU settings differ from those before that hour."""
    settings = hours[SETTINGS].ffill().to_numpy()
    differences = np.abs(settings[last_harm + 1 :] - settings[max(last_harm - 1, 0)])
    changed = np.flatnonzero(np.any(differences > 0, axis=1))
    return int(last_harm + 1 + changed[0]) if len(changed) else None


def _find_separation(hours: pd.DataFrame) -> int | None:
    """Return the position of the first hour apart, if the aggressor has missed the victim for longer than ever."""
    together = hours.index[hours["is_together"]]
    if together.empty:
        return None
    busy = hours[hours["is_busy"]]
    elsewhere = busy.loc[together[-1] + 1 :]
    earlier_misses = _count_longest_run(~busy.loc[together[0] : together[-1], "is_together"])
    has_lasted = len(elsewhere) >= _APART_HOURS or hours.index[-1] - together[-1] >= _CONFIRMING_HOURS
    if has_lasted and len(elsewhere) > 2 * earlier_misses:
        return int(elsewhere.index[0])
    return None


def _count_longest_run(flags: "pd.Series[bool]") -> int:
    breaks = np.flatnonzero(np.concatenate([[True], ~flags, [True]]))
    return int(np.diff(breaks).max()) - 1


def _select_reference(hours: pd.DataFrame) -> pd.DataFrame:
    return hours[hours["hour"].gt(hours["hour"].max() - _REFERENCE_PERIOD)]


def _select_comparable(hours: pd.DataFrame, before: pd.DataFrame, shares: dict[str, float]) -> pd.DataFrame:
    usual = before.dropna(subset="last_seen")[list(shares)].dropna(axis=1, how="all").median()
    is_lower = hours[usual.index] < usual * pd.Series(shares)[usual.index]
    return hours[~is_lower.any(axis=1)]


def _weigh(hours: pd.DataFrame) -> "pd.Series[float]":
    return hours["affected_pod_s"].fillna(hours["affected_requests"])


def _estimate_log_slowdown(hours: pd.DataFrame) -> MeasuredValue:
    """Average the hours. The error is that of their measurements or, if it is larger, that of their scatter."""
    weight = _weigh(hours).to_numpy() / _weigh(hours).sum()
    slowdown = hours["slowdown"].to_numpy()
    mean = weight @ slowdown
    measured = np.linalg.norm(weight * hours["slowdown_error"].to_numpy())
    scatter = np.linalg.norm(weight * (slowdown - mean))
    factor = 1 + max(mean, 0.0)
    return MeasuredValue(math.log(factor), float(_Z * max(measured, scatter) / factor))


def _compare(hours: pd.DataFrame, change: int) -> tuple[Circumstances, Circumstances]:
    """Describe the last harmful hours before a change, and the first week after it."""
    harmful = _select_reference(hours.iloc[:change].dropna(subset="last_seen"))
    later = hours.iloc[change : change + _REFERENCE_PERIOD // HOUR]
    # The last harmful hour may already end with the new settings.
    return _describe(harmful, harmful.tail(2)), _describe(later, later)


def _describe(hours: pd.DataFrame, for_settings: pd.DataFrame) -> Circumstances:
    latency_s, requests = hours[["affected_latency_s", "affected_requests"]].sum()
    if not requests:
        latency_s, requests = hours[["latency_s", "requests"]].sum()
    cores = hours["aggressor_cores"].dropna()
    settings = for_settings[SETTINGS].bfill().head(1).max().dropna()
    return Circumstances(
        latency_s=latency_s / requests if requests else None,
        is_together=bool(hours["is_together"].any()),
        settings={str(name): float(value) for name, value in settings.items()},
        aggressor_cores=float(cores.mean()) if len(cores) else None,
    )
