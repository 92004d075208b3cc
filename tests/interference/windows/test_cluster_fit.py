"""The two fits of a cluster, and their summary."""

import numpy as np
import pytest

from interference.windows.cluster_fit import fit_cluster
from interference.windows.pooling.slices import summarize_slice
from interference.windows.types import WindowOptions
from tests.support.window_model import service, to_panel


def test_a_slow_period_is_left_out_of_the_second_fit_but_not_of_the_costs():
    slow = np.repeat([0.0, np.log(2), 0], [12, 6, 12])
    pods = [service(name, node, slow * (node == "a"), cpu_cores=1.0) for name in ("api", "web") for node in "abc"]
    calls = []
    cluster = fit_cluster(to_panel(*pods), WindowOptions(), lambda *call: calls.append(call))
    assert calls == [(done, 4) for done in range(5)]
    assert list(cluster.fits) == [0, 1]
    assert cluster.signals[1].rows.tolist() == [*range(90, 102), *range(108, 180)]
    [pair] = summarize_slice(cluster).latency.query("victim == 'web'").to_dict("records")
    assert (pair["shared_windows"], pair["last_met"], pair["is_everywhere"]) == (84, 9000, True)
    assert (pair["affected_work"], pair["exposed_s_cpu"]) == pytest.approx((840, 960))
