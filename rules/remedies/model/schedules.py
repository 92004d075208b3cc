"""Read how long a batch workload's run may take."""

import re
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import Final

from apscheduler.triggers.cron import CronTrigger

from featurestore.records.hourly_loss import DAY
from rules.framework.advice import Json
from rules.remedies.model.cluster import Cluster
from rules.remedies.model.patches import read_mapping

_ANY_MIDNIGHT: Final = datetime(2000, 1, 1, tzinfo=UTC)
_DAILY_OR_RARER: Final = re.compile("@(daily|midnight|weekly|monthly|yearly|annually)")


def read_job_spec(cluster: Cluster, workload: str) -> Json:
    """Return the spec of a Job or of a CronJob's Jobs. For other workloads, it is their own spec."""
    spec = read_mapping(cluster.controller(workload), "spec")
    return read_mapping(spec, "jobTemplate", "spec") or spec


def read_interval(schedule: str) -> float | None:
    """Return the fewest seconds between two starts of a cron schedule, up to a day, or None if it cannot be read."""
    if _DAILY_OR_RARER.fullmatch(schedule):
        return DAY.total_seconds()
    try:
        minute, hour, *_ = schedule.replace("@hourly", "0 *").split()
        # APScheduler rejects a step that is as long as its field's range.
        trigger = CronTrigger(minute=minute.replace("*/60", "0"), hour=hour.replace("*/24", "0"), timezone=UTC)
    except ValueError:
        return None
    starts: list[datetime] = [trigger.get_next_fire_time(None, _ANY_MIDNIGHT)]
    while starts[-1] < starts[0] + DAY:
        starts.append(trigger.get_next_fire_time(None, starts[-1] + timedelta(minutes=1)))
    return min(later - earlier for earlier, later in pairwise(starts)).total_seconds()
