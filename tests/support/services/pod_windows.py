"""A small history of latency and usage windows with one obvious noisy neighbour."""

import datetime as dt

import numpy as np
import pyarrow as pa

from pipeline.schemas import WINDOWS
from tests.support.functions.history import BEGIN

CART, REPORT, IDLE = "shop/deployment/cart", "batch/cronjob/report", "system/daemonset/agent"
#: The true slowdown of `CART` next to a busy pod of `REPORT`.
SLOWDOWN = 0.5


def simulate_windows(
    hours: int, seed: int = 1, *, day: float = 0, report_node: int = 0, slowdown: float = SLOWDOWN
) -> pa.Table:
    """Return one-minute windows from `day` days after `BEGIN` on, for seven pods on three nodes.

    `CART` and the harmless `IDLE` have a pod on each node. `REPORT` has one, and uses 3 cores in a third of all
    five-minute periods.
    """
    rng, n = np.random.default_rng(seed), 60 * hours
    is_busy = np.repeat(rng.random(n // 5) < 1 / 3, 5)
    pods = [(REPORT, report_node, {"cpu_cores": 3.0 * is_busy})]
    for node in range(3):
        requests = rng.poisson(600, n).astype(float)
        latency = 0.02 * rng.lognormal(0, 0.05, n) * (1 + slowdown * is_busy * (node == report_node))
        service = {"requests": requests, "latency_sum_s": requests * latency, "cpu_cores": requests / 2000}
        pods += [(CART, node, service), (IDLE, node, {"cpu_cores": rng.uniform(0.0, 0.1, n)})]
    time = [BEGIN + dt.timedelta(days=day, minutes=minute) for minute in range(n)]
    tables = []
    for workload, node, measurements in pods:
        names = {"workload": workload, "pod": f"{workload}-{node}", "node": f"n{node}", "node_type": ""}
        columns = {"time": time, "seconds": [60.0] * n, **{key: [name] * n for key, name in names.items()}}
        tables.append(pa.table(dict.fromkeys(WINDOWS.names, pa.nulls(n)) | columns | measurements).cast(WINDOWS))
    return pa.concat_tables(tables)
