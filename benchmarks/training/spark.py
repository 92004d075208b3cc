"""A full fit on two Spark workers, compared with the same fit by the local engine.

Spark runs in ``local-cluster`` mode: a master and two single-core workers, each with its own JVM and Python
processes. The history has 1,000 functions on 100 nodes, over twelve days. Each round trains in a new process,
on a small history first, so that the driver's start-up is excluded. That of the workers is included.

Set ``COLOCATION_SPARK_STORES`` to a directory to reuse the generated histories in later runs.
"""

import importlib.util
import math
import os
import shutil
import tempfile
import time
from datetime import timedelta
from pathlib import Path
from typing import NamedTuple

import numpy as np

from benchmarks.processes import peak_memory_mib, run_in_subprocess, run_with_peak_memory
from benchmarks.reporting import ROUNDS, Figure, MissingRequirement, require_programs, summarize
from benchmarks.training.full_fit import (
    END,
    WARM_UP_SIZE,
    TrainingCost,
    build_settings,
    create_store,
    history_size,
    train_locally,
)
from benchmarks.training.long_history import compare_memory
from featurestore.store.engine.database import Store
from interference.registry import models
from interference.training.spark.driver import SparkEngine
from jobs.history import learn
from pipeline.process.heap import limit_heap_growth

MASTER = "local-cluster[2,1,4096]"
#: The JVMs live for minutes and only pass bytes on, so their optimising compiler costs more than it saves.
_JVM_OPTIONS = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"
SPARK_SETTINGS = {
    "spark.executor.memory": "3g",
    "spark.driver.memory": "2g",
    "spark.driver.host": "127.0.0.1",
    "spark.driver.extraJavaOptions": _JVM_OPTIONS,
    # A small initial heap causes a full garbage collection each time it grows.
    "spark.executor.extraJavaOptions": f"{_JVM_OPTIONS} -Xms1g -Xmn300m",
}
#: The largest accepted ratio of Spark's time to the local engine's, at full scale.
MAX_RATIO = 2.5
#: The largest accepted difference between the two pair tables.
TOLERANCE = 1e-9
#: A quarter of this history fills at least one slice of time at any scale.
DAYS = 12


class _SparkRun(NamedTuple):
    seconds: float
    driver_peak_mib: float


def run(scale: float = 1.0, rounds: int = ROUNDS) -> list[Figure]:
    """Compare the engines on ``10,000,000 * scale`` activations."""
    require_programs("java")
    if importlib.util.find_spec("pyspark") is None:
        raise MissingRequirement("needs PySpark; use .venv-spark/bin/python, which `make test-spark` installs")
    activations, functions, nodes = history_size(scale)
    local_runs, spark_runs = [], []
    with tempfile.TemporaryDirectory(prefix="spark-") as name:
        warm_up, measured = Path(name, "warm-up"), Path(name, "measured")
        stores = Path(os.environ.get("COLOCATION_SPARK_STORES") or Path(name, "stores"))
        small, large, quarter = stores / "small", stores / str(activations), stores / f"{activations}-quarter"
        _prepare_history(small, *WARM_UP_SIZE)
        count = _prepare_history(large, activations, functions, nodes)
        _prepare_history(quarter, activations // 4, functions, nodes, DAYS // 4)
        _copy_history(quarter, measured)
        _copy_history(small, warm_up)
        quarter_peak = run_in_subprocess(_train_on_spark, warm_up, measured).driver_peak_mib
        for _ in range(rounds):
            _copy_history(large, measured)
            _copy_history(small, warm_up)
            local_runs.append(run_with_peak_memory(_train_locally, warm_up, measured))
            _copy_history(small, warm_up)
            spark_runs.append(run_in_subprocess(_train_on_spark, warm_up, measured))
        store = Store(build_settings(measured).store.path)
        spark_model, local_model = store.read(lambda con: models.list_models(con, "bench"))[:2]  # Newest first.
        difference = _compare_pair_tables(store, local_model, spark_model)
    local = summarize([cost.seconds for cost, _ in local_runs])
    spark = summarize([result.seconds for result in spark_runs])
    ratio = spark.median / local.median
    local_peak = max(peak for _, peak in local_runs)
    driver_peak = max(result.driver_peak_mib for result in spark_runs)
    return [
        Figure(
            "full fit on two Spark workers",
            spark.median,
            "s",
            local.median,
            ratio,
            spark.spread,
            goal=f"ratio <= {MAX_RATIO}" if scale >= 1 else "",
            met=ratio <= MAX_RATIO if scale >= 1 else None,
            note=f"{count:,} activations of {functions:,} functions; baseline: the local engine; rounds: {rounds}",
        ),
        Figure(
            "largest difference between the pair tables",
            difference,
            "",
            goal=f"<= {TOLERANCE:g}",
            met=difference <= TOLERANCE,
        ),
        Figure("peak memory of the local engine", local_peak, "MiB"),
        compare_memory(
            "peak memory of Spark's driver in Python, for four times the history", driver_peak, quarter_peak, scale
        ),
    ]


def _prepare_history(directory: Path, activations: int, functions: int, nodes: int, days: int = DAYS) -> int:
    """Create a store unless it exists, and return the number of activations."""
    marker = directory / "activations"
    if not marker.exists():
        shutil.rmtree(directory, ignore_errors=True)
        count = create_store(directory, activations, functions, nodes, days)
        marker.write_text(str(count))
    return int(marker.read_text())


def _copy_history(source: Path, target: Path) -> None:
    """Replace the target with a copy of an untrained store."""
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir()
    shutil.copy(source / "history.duckdb", target / "history.duckdb")
    os.sync()  # Otherwise the first transaction would wait until the copy is flushed.


def _train_locally(warm_up: Path, measured: Path) -> TrainingCost:
    train_locally(warm_up)
    return train_locally(measured)


def configure_spark(directory: Path) -> None:
    """Let this process start `MASTER` with a configuration that is saved in a directory."""
    config = "".join(f"{name} {value}\n" for name, value in SPARK_SETTINGS.items())
    (directory / "spark-defaults.conf").write_text(config)
    repository = str(Path(__file__).resolve().parents[2])
    os.environ |= {"SPARK_CONF_DIR": str(directory), "SPARK_LOCAL_IP": "127.0.0.1", "PYTHONPATH": repository}


def _train_on_spark(warm_up: Path, measured: Path) -> _SparkRun:
    limit_heap_growth()
    configure_spark(warm_up)
    for directory in (warm_up, measured):
        started = time.perf_counter()
        learn.run_training(
            build_settings(directory),
            "bench",
            engine=SparkEngine(MASTER),
            now=lambda: END + timedelta(seconds=1),  # Model versions are derived from the time.
            full=True,
        )
    return _SparkRun(time.perf_counter() - started, peak_memory_mib())


def _compare_pair_tables(store: Store, first: models.Model, second: models.Model) -> float:
    """Return the largest numeric difference, or infinity if the labels or the missing values differ."""
    tables = store.read(lambda con: [models.read_table(con, model, "pairs") for model in (first, second)])
    frames = [
        table.to_pandas().sort_values(["victim", "aggressor", "node_type"], ignore_index=True) for table in tables
    ]
    numeric = frames[0].select_dtypes("number").columns
    left_labels, right_labels = (frame.drop(columns=numeric).astype(str) for frame in frames)
    left, right = (frame[numeric].to_numpy(np.float64) for frame in frames)
    if not left_labels.equals(right_labels) or (np.isnan(left) != np.isnan(right)).any():
        return math.inf
    return float(np.nanmax(np.abs(left - right), initial=0.0))
