"""Read how long a batch workload's run may take."""

from collections.abc import Sequence
from datetime import date, timedelta
from itertools import pairwise
from typing import Final

from remedies.model.cluster import Cluster
from remedies.model.patches import read_mapping
from rules.framework.advice import Json

_MACROS: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_MONTHS: Final = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
_WEEKDAYS: Final = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
#: The calendar repeats after 28 years.
_CALENDAR_DAYS: Final = 28 * 365 + 7


def read_job_spec(cluster: Cluster, workload: str) -> Json:
    """Return the spec of a Job or of a CronJob's Jobs. For other workloads, it is their own spec."""
    spec = read_mapping(cluster.controller(workload), "spec")
    return read_mapping(spec, "jobTemplate", "spec") or spec


def read_interval(schedule: str) -> float | None:
    """Return the fewest seconds between two starts of a CronJob's schedule, or None if it cannot be read."""
    try:
        minute, hour, day, month, weekday = _MACROS.get(schedule, schedule).lower().replace("?", "*").split()
        minutes = sorted(60 * at + past for at in _expand(hour, 0, 23) for past in _expand(minute, 0, 59))
        days = _list_days(day, month, weekday)
    except ValueError:
        return None
    if len(days) < 2 or not minutes:
        return None
    fewest_days = min(later - earlier for earlier, later in pairwise(days)).days
    starts = [*minutes, minutes[0] + 24 * 60 * fewest_days]
    return 60.0 * min(later - earlier for earlier, later in pairwise(starts))


def _list_days(day: str, month: str, weekday: str) -> list[date]:
    """If a schedule restricts both the day of the month and the weekday, either is enough."""
    days = _expand(day, 1, 31)
    months = _expand(month, 1, 12, _MONTHS)
    weekdays = {each % 7 for each in _expand(weekday, 0, 6, _WEEKDAYS)}
    combine = all if {day, weekday} & {"*", "*/1"} else any
    calendar = (date(2000, 1, 1) + timedelta(days=each) for each in range(_CALENDAR_DAYS))
    return [
        at for at in calendar if at.month in months and combine((at.day in days, at.isoweekday() % 7 in weekdays))
    ]


def _expand(field: str, low: int, high: int, names: Sequence[str] = ()) -> set[int]:
    """Return the values of a field such as ``1,10-20/5``. APScheduler numbers and combines days differently."""
    for number, name in enumerate(names, low):
        field = field.replace(name, str(number))
    values: set[int] = set()
    for part in field.replace("*", f"{low}-{high}").split(","):
        span, _, step = part.partition("/")
        first, _, last = span.partition("-")
        last = last or (str(high) if step else first)
        values.update(range(int(first), min(int(last), high + 1) + 1, int(step or 1)))
    return values
