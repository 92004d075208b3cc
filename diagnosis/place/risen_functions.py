"""Select the functions that took clearly longer than usual. `service_rows` divides their delay like a service's.

A platform has hundreds of functions, and most of them have nothing to divide.
"""

import numpy as np
import pyarrow as pa

from diagnosis.causes.division import select_estimates
from diagnosis.harm.traffic import Clock, group_rows
from diagnosis.harm.usual_level import UsualLevel, flag_rises
from featurestore.arrow_conversion import to_floats, to_micros
from featurestore.numeric.minutes import MINUTES_PER_HOUR, MinuteIndex
from featurestore.records.impact import IMPACT


def select_risen(sums: pa.Table, loss: pa.Table) -> pa.Table:
    """Return the sums of the functions with a rise that their neighbours do not explain.

    Args:
        sums: The result of `run_sums.sum_activations`. The rows of a workload whose own windows
            have the latency are all kept.
        loss: The rows of `HOURLY_LOSS` from incidents and fits in the same time.
    """
    if not len(sums):
        return sums
    sums = sums.combine_chunks()
    clock = Clock(sums)
    estimates = select_estimates(loss).combine_chunks()
    index = MinuteIndex(estimates)
    estimated_s = to_floats(estimates["request_s"])
    estimates_of = group_rows(estimates, "victim")
    requests = to_floats(sums["requests"])
    before_s = np.nansum([to_floats(sums[name]) for name in ("queue_s", "init_s")], axis=0)
    whole_s = to_floats(sums["latency_sum_s"]) + before_s * requests / to_floats(sums["runs"])
    start_s = to_micros(sums["time"]) / 1e6
    is_selected = np.zeros(len(sums), bool)
    for name, rows in group_rows(sums, "workload").items():
        shares = clock.spread(start_s[rows], np.full(len(rows), 60.0))
        runs = clock.sum(shares, requests[rows])
        if runs.any() and np.convolve(runs, np.ones(MINUTES_PER_HOUR)).max() < IMPACT.min_requests:
            continue  # No spell of so few runs is listed.
        explained_s = clock.sum(index.spread(estimates_of[name]), estimated_s)
        alone_s = np.maximum(clock.sum(shares, whole_s[rows]) - explained_s, 0.0)
        usual_s = runs * UsualLevel(alone_s, runs).find(alone_s, runs)
        is_selected[rows] = not runs.any() or flag_rises(alone_s, usual_s, IMPACT.own_cause, 1).any()
    return sums.filter(is_selected)
