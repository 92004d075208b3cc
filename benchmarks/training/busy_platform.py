"""One hour of a busy platform, from received spans to the snapshot, on one core.

The first 45 minutes are collected and learned from, and then the last 15. The baseline of a training reads the runs
of those 45 minutes, computes their overlaps, and solves one least-squares problem for each function.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pandas as pd

from benchmarks.processes import run_in_subprocess, total_cpu_seconds, wait_for_peak_memory_mib
from benchmarks.reporting import Figure
from featurestore.features.exposure import measure_total_exposure, sweep_exposure, to_matrix
from featurestore.store.engine.database import Store
from interference.registry.snapshot_file import load_snapshot
from jobs.config import StoreSettings
from jobs.config.feature_settings import DEFAULT_MAX_ACTIVATIONS
from jobs.history.size_limit import measure_used_bytes
from pipeline.importers.traces.spool import SpoolWriter

RUNS = 5_000_000
_FUNCTIONS = 100
_RUNS_PER_NODE = 4
_SLOWDOWN = 0.5
_SPANS_PER_REQUEST = 8_000
_MAX_COLLECTION_MIB = 819
_MAX_TRAINING_MIB = 1_536
#: Each stage's last minute, and the goal for its training in baselines.
_STAGES = {"first": (45, 7.0), "second": (60, 2.5)}
_IS_NOISY = np.arange(_FUNCTIONS) % 7 == 3
_IS_SENSITIVE = np.arange(_FUNCTIONS) % 7 == 1


def run(scale: float = 1.0) -> list[Figure]:
    """Receive ``5,000,000 * scale`` spans, each of which is a run. ``learn.activations`` shrinks with the scale."""
    runs = _simulate(round(RUNS * scale))
    first_us = (int(time.time()) // 3600 - 2) * 3_600_000_000
    figures = []
    with tempfile.TemporaryDirectory(prefix="busy-") as name:
        directory = Path(name)
        store = StoreSettings(path=directory / "colocation.duckdb")
        (directory / "token").write_text("token", encoding="utf-8")
        (directory / "colocate.toml").write_text(
            f"learn.activations = {max(1, round(DEFAULT_MAX_ACTIVATIONS * scale))}\n"
            "[[clusters]]\nname = 'bench'\ntraces = {token_file = 'token', complete = true}\n",
            encoding="utf-8",
        )
        spool = SpoolWriter(store.get_trace_spool("bench"), sys.maxsize)
        end_minute = (runs["end"] // 60_000_000).clip(upper=59)
        first_minute = 0
        baseline_s = 0.0
        for stage, (last_minute, max_ratio) in _STAGES.items():
            received = runs[end_minute.between(first_minute, last_minute, inclusive="left")]
            first_minute = last_minute
            for request in _encode_requests(received, first_us):
                spool.add(request)
            seconds, memory = _run_command(directory, "collect")
            figures.append(Figure(f"{stage} collection", seconds, "s", note=f"{len(received):,} spans"))
            figures.append(_describe_memory(f"{stage} collection", memory, _MAX_COLLECTION_MIB))
            baseline_s = baseline_s or run_in_subprocess(_measure_baseline, store.path)
            seconds, memory = _run_command(directory, "learn")
            ratio = seconds / baseline_s
            goal = f"ratio <= {max_ratio:g}"
            figures.append(
                Figure(f"{stage} training", seconds, "s", baseline_s, ratio, None, goal, ratio <= max_ratio)
            )
            figures.append(_describe_memory(f"{stage} training", memory, _MAX_TRAINING_MIB))
        size = Store(store.path).read(measure_used_bytes) / len(runs)
        return [*figures, Figure("size of a run with its span", size, "bytes"), *_score_pairs(store.snapshot)]


def _simulate(n_runs: int) -> pd.DataFrame:
    """Return runs in the order of their ends, in microseconds. Noisy functions slow down the sensitive ones."""
    rng = np.random.default_rng(1)
    popularity = 1 / np.arange(1, _FUNCTIONS + 1) ** 1.5
    popularity /= popularity.sum()
    seconds = rng.lognormal(-1.0, 1.2, _FUNCTIONS).clip(0.01, 5)
    running = n_runs / 3600 * popularity * seconds
    function = rng.choice(_FUNCTIONS, n_runs, p=popularity).astype(np.int32)
    start = np.sort(rng.integers(0, 3_600_000_000, n_runs))
    # Each function has enough pods for its load, and they are replaced every half hour.
    n_pods = 1 + (2 * running).astype(np.int64)
    slot = (np.cumsum(n_pods) - n_pods)[function] + rng.integers(0, n_pods[function])
    pod = 2 * slot + start // 1_800_000_000
    n_nodes = max(3, round(running.sum() / _RUNS_PER_NODE))
    node = rng.integers(0, n_nodes, 2 * n_pods.sum()).astype(np.int32)[pod]
    work = 1e6 * seconds[function] * rng.lognormal(0, 0.3, n_runs)
    end = start + work.astype(np.int64)
    for _ in range(3):  # A run that is slowed down meets other neighbours.
        exposure = measure_total_exposure(node, start, end, _IS_NOISY[function], _IS_SENSITIVE[function])
        end = start + (work * (1 + _SLOWDOWN * exposure)).astype(np.int64)
    runs = pd.DataFrame({"function": function, "pod": pod, "node": node, "start": start, "end": end})
    return runs.sort_values("end")


def _encode_requests(runs: pd.DataFrame, first_us: int) -> Iterator[bytes]:
    """Yield OTLP requests with one server span for each run, whose IDs are random as in a real trace."""
    rng = np.random.default_rng(len(runs))
    for first in range(0, len(runs), _SPANS_PER_REQUEST):
        batch = runs.iloc[first : first + _SPANS_PER_REQUEST]
        ids = rng.bytes(24 * len(batch)).hex()
        by_pod: dict[tuple[int, int, int], list[str]] = {}
        for row, (function, pod, node, start, end) in enumerate(batch.to_numpy().tolist()):
            own_ids = ids[48 * row : 48 * row + 48]
            by_pod.setdefault((function, pod, node), []).append(
                f'{{"traceId":"{own_ids[:32]}","spanId":"{own_ids[32:]}","name":"GET /","kind":2,'
                f'"startTimeUnixNano":"{first_us + start}000","endTimeUnixNano":"{first_us + end}000"}}'
            )
        resources = [
            f'{{"resource":{_encode_resource(*origin)},"scopeSpans":[{{"spans":[{",".join(spans)}]}}]}}'
            for origin, spans in by_pod.items()
        ]
        yield f'{{"resourceSpans":[{",".join(resources)}]}}'.encode()


def _encode_resource(function: int, pod: int, node: int) -> str:
    names = {"service.name": f"f{function:02d}", "k8s.namespace.name": "shop"}
    names |= {"k8s.pod.name": f"pod{pod}", "k8s.node.name": f"n{node}"}
    return json.dumps({"attributes": [{"key": key, "value": {"stringValue": text}} for key, text in names.items()]})


def _run_command(directory: Path, command: str) -> tuple[float, float]:
    """Return a command's CPU time and its peak memory in MiB."""
    cores = os.sched_getaffinity(0)
    before = total_cpu_seconds()
    os.sched_setaffinity(0, {max(cores)})
    try:
        arguments = [sys.executable, "-m", "colocation_advisor.cli", command]
        process = subprocess.Popen(arguments, cwd=directory, stdout=subprocess.DEVNULL)
    finally:
        os.sched_setaffinity(0, cores)
    memory = wait_for_peak_memory_mib(process)
    return total_cpu_seconds() - before, memory


def _describe_memory(name: str, mebibytes: float, limit: int) -> Figure:
    return Figure(f"peak memory of the {name}", mebibytes, "MiB", goal=f"<= {limit:,}", met=mebibytes <= limit)


def _measure_baseline(path: Path) -> float:
    started = time.process_time()
    query = 'SELECT function, node, epoch_us("start") AS "start", epoch_us("end") AS "end" FROM activations'
    with Store(path).session(threads=1) as store:
        runs = store.read(lambda con: con.execute(query).df())
    function, node = (pd.factorize(runs[name])[0].astype(np.int32) for name in ("function", "node"))
    start, end = runs["start"].to_numpy(), runs["end"].to_numpy()
    exposure = sweep_exposure(node, start, end, function, functions=_FUNCTIONS)
    matrix = to_matrix(exposure, (len(runs), _FUNCTIONS)).real
    for rows in runs.groupby(function).indices.values():
        response = np.log(end[rows] - start[rows])
        regressors = matrix[rows]
        gram = (regressors.T @ regressors).toarray() + np.eye(_FUNCTIONS)
        np.linalg.solve(gram, regressors.T @ (response - response.mean()))
    return time.process_time() - started


def _score_pairs(snapshot: Path) -> list[Figure]:
    pairs = load_snapshot(snapshot)["pairs"].to_pandas()
    victim, aggressor = (
        pairs[name].astype(str).str.extract(r"f(\d\d)")[0].astype(int) for name in ("victim", "aggressor")
    )
    is_real = _IS_SENSITIVE[victim] & _IS_NOISY[aggressor]
    is_found = (pairs["verdict"] == "found").to_numpy()
    has_met = is_real & (pairs["effective_overlaps"] >= 30).to_numpy()
    shares = {
        "found pairs that are real": (is_real[is_found], 0.95),
        "real pairs with 30 overlaps that were found": (is_found[has_met], 0.9),
    }
    return [
        Figure(name, float(hits.mean()), "", goal=f">= {goal}", met=bool(hits.mean() >= goal), note=f"of {len(hits)}")
        for name, (hits, goal) in shares.items()
    ]
