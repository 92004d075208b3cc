"""A small simulated history with known slowdowns, and helpers that ingest it."""

import datetime as dt
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.store.writes.ingest import ingest
from pipeline.records import Batch
from pipeline.schemas import TABLES

TIME = pa.timestamp("us", tz="UTC")
BEGIN = dt.datetime(2024, 5, 1, tzinfo=dt.UTC)
BEGIN_US = int(BEGIN.timestamp()) * 1_000_000
HOUR = 3600.0


@dataclass(frozen=True)
class History:
    activations: pa.Table
    placements: pa.Table
    nodes: pa.Table
    usage: pa.Table
    declared: pa.Table
    workflows: pa.Table
    hours: int


def to_timestamps(seconds):
    whole = BEGIN_US + np.round(np.asarray(seconds, float) * 1e6)
    return pa.array([None if not np.isfinite(s) else int(w) for s, w in zip(seconds, whole, strict=True)], TIME)


def simulate_history(*, slowdown=0.6, functions=5, nodes=3, hours=36, an_hour=90, cold_share=0.05, seed=1):
    """Simulate a history in which f0 takes ``1 + slowdown * n`` times as long next to n activations of f1.

    No other pair interferes. Every hour, each function's only pod moves to a random node. Durations are lognormal,
    with a median of 4 s for f1 and 1 s for the others.
    """
    rng = np.random.default_rng(seed)
    where = rng.integers(0, nodes, (hours, functions))
    rows = []
    for hour in range(hours):
        begin = hour * HOUR
        for node in range(nodes):
            here = [f for f in range(functions) if where[hour, f] == node]
            runs = {}
            for f in here:
                start = begin + 1 + np.sort(rng.uniform(0, HOUR - 120, an_hour * (4 if f == 1 else 1)))
                work = (4.0 if f == 1 else 1.0) * rng.lognormal(0, 0.15, len(start))
                runs[f] = (start, work)
            busy = np.stack([runs[1][0], runs[1][0] + runs[1][1]], axis=1) if 1 in runs else np.empty((0, 2))
            for f, (start, work) in runs.items():
                for s, w in zip(start, work, strict=True):
                    rows.append((f, node, s, finish_time(s, w, busy, slowdown) if f == 0 else s + w))
    rows.sort(key=lambda row: row[2])
    function, node, start, end = (np.array(column) for column in zip(*rows, strict=True))
    cold = rng.random(len(rows)) < cold_share
    end = end + np.where(cold, 0.5, 0.0)
    names = [f"guest/f{f}" for f in range(functions)]
    return History(
        activations=build_activations(function, start, end, names, np.where(cold, 500.0, np.nan)),
        placements=build_placements(where, names),
        nodes=build_node_specs(nodes),
        usage=build_usage(function, node, start, end, where, hours),
        declared=pa.table(
            {"function": pa.array([], pa.string()), "node_type": pa.array([], pa.string())} | empty_amounts()
        ),
        workflows=pa.table({"namespace": pa.array([], pa.string()), "document": pa.array([], pa.string())}),
        hours=hours,
    )


def empty_amounts():
    return {
        name: pa.array([], pa.float64())
        for name in ("cpu_cores", "memory_bytes", "network_bytes_per_s", "disk_bytes_per_s")
    }


def finish_time(start, work, busy, slowdown):
    """Return when the work finishes if it advances at the rate 1 / (1 + slowdown * running aggressors)."""
    near = busy[(busy[:, 1] > start) & (busy[:, 0] < start + 20 * work)]
    points = np.unique(near[near > start])
    now, left = start, work
    for point in [*points, np.inf]:
        rate = 1 / (1 + slowdown * np.sum((near[:, 0] <= now) & (near[:, 1] > now)))
        if left <= (point - now) * rate:
            return now + left / rate
        left -= (point - now) * rate
        now = point
    raise AssertionError("unreachable: the last interval is unbounded")


def build_activations(function, start, end, names, init_ms):
    n = len(function)
    return pa.table(
        {
            "activation_id": pa.array([f"{i:032x}" for i in range(n)]),
            "function": pa.array([names[f] for f in function]),
            "version": pa.array(["0.0.1"] * n),
            "kind": pa.array(["python:3"] * n),
            "start": to_timestamps(start),
            "end": to_timestamps(end),
            "duration_ms": pa.array((end - start) * 1000),
            "init_ms": pa.array(init_ms, mask=np.isnan(init_ms)),
            "wait_ms": pa.nulls(n, pa.float64()),
            "status_code": pa.array(np.zeros(n, np.int32)),
            "memory_mb": pa.array(np.full(n, 256, np.int32)),
            "timeout_ms": pa.array(np.full(n, 60_000)),
            "concurrency": pa.array(np.ones(n, np.int32)),
            "composite": pa.array(np.zeros(n, bool)),
            "caused_by": pa.array([""] * n),
            "parent_id": pa.nulls(n, pa.string()),
            "node": pa.nulls(n, pa.string()),
            "pod": pa.nulls(n, pa.string()),
            "node_type": pa.nulls(n, pa.string()),
        }
    )


def build_placements(where, names):
    hours, functions = where.shape
    hour, f = (grid.ravel() for grid in np.meshgrid(np.arange(hours), np.arange(functions), indexing="ij"))
    n = len(hour)
    started, ended = to_timestamps(hour * HOUR), to_timestamps((hour + 1) * HOUR)
    return pa.table(
        {
            "uid": pa.array([f"uid-{h}-{k}" for h, k in zip(hour, f, strict=True)]),
            "namespace": pa.array(["openwhisk"] * n),
            "pod": pa.array([f"pod-{h}-{k}" for h, k in zip(hour, f, strict=True)]),
            "node": pa.array([f"n{k}" for k in where.ravel()]),
            "function": pa.array([names[k] for k in f]),
            "function_from": started,
            "started": started,
            "ended": ended,
            "last_seen": ended,
            "phase": pa.array(["Succeeded"] * n),
            "cpu_limit_cores": pa.nulls(n, pa.float64()),
            "memory_limit_bytes": pa.nulls(n, pa.float64()),
            "cpu_request_cores": pa.nulls(n, pa.float64()),
            "memory_request_bytes": pa.nulls(n, pa.float64()),
            "other_requests": pa.nulls(n, pa.string()),
            "anti_affinity": pa.nulls(n, pa.string()),
            "labels": pa.array(["{}"] * n),
            "workload": pa.nulls(n, pa.string()),
        }
    )


def build_node_specs(nodes):
    return pa.table(
        {
            "node": pa.array([f"n{k}" for k in range(nodes)]),
            "uid": pa.array([f"node-{k}" for k in range(nodes)]),
            "valid_from": to_timestamps(np.zeros(nodes)),
            "valid_to": pa.nulls(nodes, TIME),
            "node_type": pa.array(["t1"] * nodes),
            "ready": pa.array([True] * nodes),
            "schedulable": pa.array([True] * nodes),
            "cpu_cores": pa.array(np.full(nodes, 4.0)),
            "memory_bytes": pa.array(np.full(nodes, 8e9)),
            "pods": pa.array(np.full(nodes, 110.0)),
            "gpu_count": pa.array(np.zeros(nodes, np.int32)),
            "gpu_model": pa.array([""] * nodes),
            "disk_type": pa.array([""] * nodes),
            "network_bytes_per_s": pa.array(np.full(nodes, 125e6)),
            **{name: pa.array(["{}"] * nodes) for name in ("labels", "addresses", "conditions", "capacity")},
            "taints": pa.array(["[]"] * nodes),
            "allocatable": pa.array(["{}"] * nodes),
            "kernel": pa.nulls(nodes, pa.string()),
            "created": pa.nulls(nodes, TIME),
        }
    )


def build_usage(function, node, start, end, where, hours, step=300):
    """Pods use 100 MB, and 0.8 cores (f0, f1) or 0.1 cores (others) while busy. f2 sends 50 MB/s while busy."""
    rows = []
    for hour in range(hours):
        for f in range(where.shape[1]):
            selected = function == f
            for at in hour * HOUR + np.arange(step, HOUR + 1, step):
                busy = np.clip(np.minimum(end[selected], at) - np.maximum(start[selected], at - step), 0, None).sum()
                pod = f"pod-{hour}-{f}"
                rows.append((pod, "cpu_cores", at, (0.8 if f < 2 else 0.1) * busy / step))
                rows.append((pod, "memory_bytes", at, 1e8))
                rows.append((pod, "network_transmit_bytes_per_s", at, (50e6 if f == 2 else 0.0) * busy / step))
    name, metric, at, value = zip(*rows, strict=True)
    return pa.table(
        {
            "namespace": pa.array(["openwhisk"] * len(rows)),
            "name": pa.array(name),
            "metric": pa.array(metric),
            "at": to_timestamps(at),
            "value": pa.array(value),
        }
    )


def collected_placements(simulated):
    """Return a history's placements with the columns that the collector produces."""
    n = simulated.placements.num_rows
    return (
        simulated.placements.drop_columns(["last_seen"])
        .append_column("at", simulated.placements["ended"])
        .append_column("named", pa.array([True] * n))
        .append_column("decision", pa.nulls(n, pa.string()))
        .append_column("exits", pa.nulls(n, pa.string()))
        .append_column("priority", pa.nulls(n, pa.int64()))
    )


def collected_windows(simulated, step=300):
    """Return a history's usage samples as the windows that the collector produces."""
    pods = {row["pod"]: row for row in simulated.placements.select(["pod", "node", "function"]).to_pylist()}
    columns = {"network_transmit_bytes_per_s": "network_bytes_per_s", "cpu_throttled": "throttled_ratio"}
    windows = {}
    for row in simulated.usage.to_pylist():
        pod = pods[row["name"]]
        window = {
            "time": row["at"] - dt.timedelta(seconds=step),
            "seconds": step,
            "workload": pod["function"],
            "pod": f"{row['namespace']}/{row['name']}",
            "node": pod["node"],
            "node_type": "",
        }
        windows.setdefault((row["name"], row["at"]), window)[columns.get(row["metric"], row["metric"])] = row["value"]
    return pa.Table.from_pylist(list(windows.values()), TABLES["windows"])


def ingest_history(store, simulated, cluster="c1"):
    """Ingest a whole simulated history, as a collector would."""
    placements = collected_placements(simulated)
    nodes = simulated.nodes.drop_columns(["valid_to"]).rename_columns({"valid_from": "at"})
    collected = BEGIN + dt.timedelta(hours=36)
    for name, rows in (
        ("nodes", nodes),
        ("placements", placements),
        ("windows", collected_windows(simulated)),
        ("activations", simulated.activations),
    ):
        schema = TABLES[name]
        batch = Batch(name, rows=rows.select(schema.names).cast(schema), complete=False)
        ingest(store, cluster, batch, collected=collected)


def ingest_rows(store, name, rows, at):
    """Ingest rows of one table into cluster c1, as collected at the given time."""
    schema = TABLES[name]
    batch = Batch(name, rows=rows.select(schema.names).cast(schema), complete=False)
    ingest(store, "c1", batch, collected=at)


def ingest_placements(store, simulated, at=BEGIN):
    """Ingest the nodes and placements of a history."""
    ingest_rows(store, "nodes", simulated.nodes.drop_columns(["valid_to"]).rename_columns({"valid_from": "at"}), at)
    ingest_rows(store, "placements", collected_placements(simulated), at)


def activations_ended_between(simulated, since, until):
    """Return the activations that ended between two hours of the history."""
    low, high = (pa.scalar(BEGIN + hours * dt.timedelta(hours=1), TIME) for hours in (since, until))
    end = simulated.activations["end"]
    return simulated.activations.filter(pc.and_(pc.greater_equal(end, low), pc.less(end, high)))
