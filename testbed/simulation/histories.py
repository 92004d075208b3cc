"""Generate long activation histories of a large simulated cluster, one Arrow table at a time.

Each part simulates the same scenario with a new workload. Its times are scaled to fill the part's period, which
leaves the exposures unchanged.
"""

from collections.abc import Iterator
from datetime import datetime, timedelta

import numpy as np
import pyarrow as pa

from pipeline.schemas import TABLES
from testbed.simulation import cluster

#: Size of the cluster in the reported benchmarks.
FUNCTIONS, NODES = 1_000, 100
SEED = 90_201

_HEX = np.frombuffer(b"0123456789abcdef", np.uint8)
_SCHEMA = TABLES["activations"]


def generate_history(
    count: int,
    until: datetime,
    *,
    days: int = 1,
    functions: int = FUNCTIONS,
    nodes: int = NODES,
    parts_per_day: int = 1,
    seed: int = SEED,
) -> Iterator[pa.Table]:
    """Yield about ``count`` activations for the days before ``until``, in the store's schema.

    The parts are simulated independently and yielded in chronological order.
    """
    parts = days * parts_per_day
    setting = cluster.ScenarioConfig(functions=functions, nodes=nodes, activations=count // parts, days=1.0)
    scenario = cluster.draw_scenario(seed, setting)
    length = timedelta(days=days) / parts
    for number in range(parts):
        last = until - (parts - 1 - number) * length
        yield to_activation_table(
            cluster.run(scenario, repeat=number), scenario, last - length, last, number * (1 << 40)
        )


def to_activation_table(
    records: cluster.Records, scenario: cluster.Scenario, since: datetime, until: datetime, first: int = 0
) -> pa.Table:
    """Convert records to the store's schema, scaled to the period and with IDs from ``first`` on."""
    n = len(records.start)
    begin, last = float(records.start.min()), float(records.end.max())
    time_scale = (until - since).total_seconds() / (last - begin)

    def time(seconds: cluster.Floats) -> pa.Array:
        timestamps = since.timestamp() + (seconds - begin) * time_scale
        return pa.array(np.round(timestamps * 1e6).astype(np.int64)).cast(pa.timestamp("us", tz="UTC"))

    def text(prefix: str, code: cluster.Ints, names: int) -> pa.Array:
        indices = pa.array(code.astype(np.int32), mask=code < 0)
        return pa.DictionaryArray.from_arrays(indices, pa.array([f"{prefix}{index}" for index in range(names)]))

    setting = scenario.setting
    kind = np.where(records.node >= 0, scenario.node_type[records.node], -1)
    simulated = {
        "activation_id": _ids(first, n),
        "function": text("guest/f", records.function, setting.functions),
        "version": text("0.0.", records.version + 1, 3),
        "kind": text("python:", np.full(n, 3), 4),
        "start": time(records.start),
        "end": time(records.end),
        "duration_ms": pa.array((records.end - records.start) * time_scale * 1000),
        "init_ms": pa.array(records.initialisation * time_scale * 1000, mask=~records.cold),
        "status_code": pa.array(np.zeros(n, np.int32)),
        "memory_mb": pa.array(np.full(n, 256, np.int32)),
        "composite": pa.array(np.zeros(n, bool)),
        "node": text("n", records.node, setting.nodes),
        "node_type": text("t", kind, int(scenario.node_type.max()) + 1),
    }
    columns = {name: simulated.get(name, pa.nulls(n, _SCHEMA.field(name).type)) for name in _SCHEMA.names}
    return pa.table(columns).cast(_SCHEMA)


def _ids(first: int, count: int) -> pa.Array:
    """Return unique 32-digit hexadecimal IDs that are scattered like real ones."""
    number = np.arange(first, first + count, dtype=np.uint64)
    digits = np.empty((count, 32), np.uint8)
    low = number * np.uint64(0x9E3779B97F4A7C15)  # The factor is odd, so the products are unique.
    for half, value in enumerate((low ^ np.uint64(0x5DEECE66D), low)):
        for place in range(16):
            digits[:, 16 * half + place] = _HEX[((value >> np.uint64(4 * place)) & np.uint64(15)).astype(np.int64)]
    offsets = np.arange(0, 32 * count + 1, 32, dtype=np.int64)
    strings = pa.LargeStringArray.from_buffers(count, pa.py_buffer(offsets), pa.py_buffer(digits))
    return strings.cast(pa.string())
