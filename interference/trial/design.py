"""Choose the design of a new trial from the lifetimes of the pods that it will measure.

In a switchback, all pods of a period share one arm, so they cannot push the other arm onto worse nodes. But a
period must outlast the pods, and a verdict needs many periods. A switchback is chosen if that takes at most about
twice as long as a hold-out would.
"""

from datetime import timedelta
from math import ceil
from typing import Final

import numpy as np
from duckdb import DuckDBPyConnection
from msgspec import structs

from featurestore.arrow_conversion import to_floats
from featurestore.records.trials import Trial
from featurestore.store.tables.queries import query_arrow
from interference.trial.latency_queries import read_workload_latency
from pipeline.records import Period

_LOOKBACK: Final = timedelta(days=1)
#: Longer periods are compared with earlier days, so that the first day of a switchback gives hardly any score.
_MAX_PERIOD_S: Final = 3600
#: The second half of a period holds a whole window if the period is at least this many windows long.
_MIN_PERIOD_WINDOWS: Final = 4
#: In simulations, either design needs about this many pods for a gain of 14 %, and a switchback these periods too.
_PERIODS_NEEDED: Final = 16
_PODS_NEEDED: Final = 60
#: Pods that outlive a period dilute the gain. They may have this share of the time for which pods run.
_MAX_LONG_LIVED_SHARE: Final = 0.2

# A pod that is still running may be long-lived, however young it is.
_PODS = """
SELECT epoch(started) AS started, coalesce(epoch(ended) - epoch(started), 'infinity') AS lifetime,
    epoch(least(ended, $until)) - epoch(greatest(started, $since)) AS seconds
FROM placements WHERE cluster = $cluster AND started < $until AND coalesce(ended, $until) > greatest(started, $since)
    AND coalesce(function, workload) IN (SELECT unnest($workloads::VARCHAR[]))
ORDER BY lifetime
"""
_WINDOW_S = 'SELECT coalesce(max(seconds), 0) FROM windows WHERE cluster = ? AND "time" >= ? AND requests > 0'


def choose_design(con: DuckDBPyConnection, holdout: Trial) -> Trial:
    """Return a hold-out that is about to start, or a switchback in its place whose period is twice a pod's life.

    Only workloads with latency count, and each pod counts with the time for which it ran. So the many pods of a
    CronJob do not outvote the services that the trial will measure.
    """
    span = Period(holdout.started - _LOOKBACK, holdout.started)
    workloads = list(read_workload_latency(con, holdout, span)[0])
    values = {"cluster": holdout.cluster, "since": span.since, "until": span.until, "workloads": workloads}
    pods = query_arrow(con, _PODS, values)
    if not pods.num_rows:
        return holdout
    lifetimes = to_floats(pods["lifetime"])
    seconds = to_floats(pods["seconds"])
    median_life = lifetimes[np.searchsorted(np.cumsum(seconds), seconds.sum() / 2)]
    [[window_s]] = con.execute(_WINDOW_S, [holdout.cluster, span.since]).fetchall()
    shortest_period_s = max(2 * median_life, _MIN_PERIOD_WINDOWS * window_s)
    if shortest_period_s > _MAX_PERIOD_S:
        return holdout
    period_s = 60.0 * ceil(shortest_period_s / 60)

    starts = np.maximum(to_floats(pods["started"]), span.since.timestamp())
    observed_s = max(float(np.ptp(starts)), period_s)
    # The pods of an hourly job could always miss the half of a period that is measured.
    half_periods_with_pods = len(np.unique(starts // (period_s / 2)))
    is_steady = half_periods_with_pods >= observed_s / period_s
    is_diluted = seconds[lifetimes > period_s].sum() > _MAX_LONG_LIVED_SHARE * seconds.sum()
    enrolling_s = _PODS_NEEDED * observed_s / len(starts)
    is_quick = enrolling_s + _PERIODS_NEEDED * period_s <= 2 * (enrolling_s + holdout.follow_up_s)
    if is_steady and is_quick and not is_diluted:
        return structs.replace(holdout, design="switchback", period_s=period_s)
    return holdout
