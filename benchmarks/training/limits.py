"""CPU time and memory of ``collect`` and ``learn`` for one day of `changing_cluster`, stage by stage.

The cluster has 1,000 pods times the scale, so compare ``--scale 1`` with ``--scale 5``. The windows last five
minutes, as in an installation of either size with two weeks of history. Up to scale 1, the training is repeated on
two cores, and on Spark if PySpark is installed. The program ``victoria-metrics`` must be installed.
"""

import importlib.util
import os
import pkgutil
import shutil
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

from benchmarks.accuracy.inputs import run_command
from benchmarks.collection.changing_cluster import ChangingCluster
from benchmarks.collection.scan import compare_times, import_history
from benchmarks.processes import run_in_subprocess, run_with_peak_memory
from benchmarks.reporting import Figure, require_programs
from benchmarks.training.spark import MASTER, configure_spark
from testbed.programs.prometheus import start_victoria_metrics
from testbed.sketches.incident_nodes import START

#: The function of each stage, under the name by which its caller finds it.
_COLLECTION_STAGES = {
    "windows": "pipeline.collectors.windows.collector._collect_part",
    "store": "featurestore.store.writes.ingest.ingest",
    "incidents": "jobs.history.incident_search.IncidentSearch.run",
    "findings and plan": "jobs.history.findings_update.update_findings",
}
_TRAINING_STAGES = {
    "panel": "interference.training.window_slices.build_panel",
    "fits": "interference.windows.analysis.fit_cluster",
    "summary of the slice": "interference.windows.analysis.summarize_slice",
    "pooling": "interference.training.window_training.pool_slices",
    "profiles": "interference.training.window_training._build_profiles",
    "hourly loss": "interference.training.trainer.update_loss",
    "findings and plan": "jobs.history.findings_update.update_findings",
    "snapshot": "jobs.history.findings_update.publish_snapshot",
}


class _Times(NamedTuple):
    """The seconds of each stage, and their ``total``. The CPU time leaves out child processes."""

    cpu_s: dict[str, float]
    wall_s: dict[str, float]


def run(scale: float = 1.0) -> list[Figure]:
    """Collect a day without its last five minutes, then those minutes, and train on it."""
    require_programs("victoria-metrics")
    end = datetime.fromtimestamp(START, UTC) + timedelta(days=1)
    figures: list[Figure] = []
    with tempfile.TemporaryDirectory(prefix="limits-") as name:
        collected = Path(name, "collected")
        collected.mkdir()
        with start_victoria_metrics(Path(name, "data")) as url:
            import_history(url, ChangingCluster(1, scale).generate_series(), settle_s=max(3 * scale, 3))
            for label, now in (("first collection", end - timedelta(minutes=5)), ("next collection", end)):
                _write_settings(collected, url, now)
                times, peak_mib = run_with_peak_memory(
                    _time_command, collected, _COLLECTION_STAGES, 1, "collect", "windows"
                )
                figures += _describe(label, times, peak_mib)

        def copy_store(label: str) -> Path:
            return shutil.copytree(collected, Path(name, label))

        serial, peak_mib = run_with_peak_memory(_time_command, copy_store("serial"), _TRAINING_STAGES, 1, "learn")
        figures += _describe("training on one core", serial, peak_mib)
        if scale > 1:
            return figures
        parallel, peak_mib = run_with_peak_memory(_time_command, copy_store("parallel"), _TRAINING_STAGES, 2, "learn")
        label = "wall time of the fits on two cores, against one"
        figures.append(compare_times(label, parallel.wall_s["fits"], serial.wall_s["fits"], 0.7))
        figures.append(Figure("training on two cores: peak memory", peak_mib, "MiB"))
        if importlib.util.find_spec("pyspark"):
            python_s, jvm_s = run_in_subprocess(_time_spark_driver, copy_store("spark"))
            local_s = serial.cpu_s["total"]
            for label, seconds in (("Python", python_s), ("Python and its JVM", python_s + jvm_s)):
                title = f"CPU time of Spark's driver in {label}, against a local training"
                figures.append(Figure(title, seconds, "s", local_s, seconds / local_s))
    return figures


def _write_settings(home: Path, url: str, now: datetime) -> None:
    (home / "colocate.toml").write_text(
        f'[schedule]\nas_of = "{now.isoformat()}"\n[[clusters]]\nname = "c"\n'
        f'[clusters.prometheus]\nurl = "{url}"\nwindow_seconds = 300\n'
    )


def _describe(label: str, times: _Times, peak_mib: float) -> Iterator[Figure]:
    for stage, seconds in times.cpu_s.items():
        yield Figure(f"{label}: CPU time, {stage}", seconds, "s")
    yield Figure(f"{label}: peak memory", peak_mib, "MiB")


def _time_command(home: Path, stages: Mapping[str, str], cores: int, *arguments: str) -> _Times:
    """Run a command in this process, which must be a new one. The time of the imports is left out."""
    os.chdir(home)
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:cores])
    times = _Times(defaultdict(float), defaultdict(float))

    def add_timer(stage: str, function: Any) -> Any:
        def timed(*args: object, **kwargs: object) -> object:
            cpu_start = time.process_time()
            wall_start = time.monotonic()
            result = function(*args, **kwargs)
            times.cpu_s[stage] += time.process_time() - cpu_start
            times.wall_s[stage] += time.monotonic() - wall_start
            return result

        return timed

    with ExitStack() as patches:
        for stage, target in stages.items():
            patches.enter_context(mock.patch(target, add_timer(stage, pkgutil.resolve_name(target))))
        add_timer("total", run_command)(home, *arguments)
    return times


def _time_spark_driver(home: Path) -> tuple[float, float]:
    """Return the CPU seconds of the driver's Python and of its JVM, which here also hosts Spark's master."""
    configure_spark(home)
    times = _time_command(home, {}, 2, "learn", "--engine", "spark", "--master", MASTER)
    jvm = importlib.import_module("pyspark").SparkContext._gateway.proc
    user_ticks, system_ticks = Path(f"/proc/{jvm.pid}/stat").read_text().split()[13:15]
    return times.cpu_s["total"], (int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK")
