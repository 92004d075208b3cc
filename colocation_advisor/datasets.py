"""Data for trying the API without a cluster: small simulations, and the recordings of ``colocate demo``."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from colocation_advisor._analysis import ScanOptions
from colocation_advisor.demo import generated_functions, run, service_scan
from colocation_advisor.demo.recording import load_recording
from colocation_advisor.demo.replay_environment import replay
from jobs.config import load_settings

_START = pd.Timestamp("2025-01-06", tz="UTC")
_WINDOWS = 720
_BURST_WINDOWS = 20
_ACTIVATIONS = 3000


def make_windows(slowdown: float = 0.5, random_state: int = 0) -> pd.DataFrame:
    """Simulate twelve hours of a service on three nodes, and two batch workloads that are busy now and then.

    ``batch/deployment/report`` causes the `slowdown`, and ``batch/deployment/backup`` is harmless.
    """
    rng = np.random.default_rng(random_state)
    times = pd.date_range(_START, periods=_WINDOWS, freq="min")
    bursts = rng.random((2, _WINDOWS // _BURST_WINDOWS)) < 1 / 3
    report_is_busy, backup_is_busy = bursts.repeat(_BURST_WINDOWS, axis=1)

    def make_pod(workload: str, node: int, **measurements: object) -> pd.DataFrame:
        names = {"workload": workload, "pod": f"{workload}-{node}", "node": f"node-{node}"}
        return pd.DataFrame({"time": times, **names, **measurements})

    pods = []
    for node in range(3):
        requests = rng.poisson(600, _WINDOWS)
        latency_s = 0.02 * rng.lognormal(0, 0.05, _WINDOWS)
        if node == 0:
            latency_s *= 1 + slowdown * report_is_busy
        pods.append(
            make_pod(
                "shop/deployment/cart", node, requests=requests, latency_sum_s=requests * latency_s, cpu_cores=0.3
            )
        )
    pods.append(make_pod("batch/deployment/report", 0, cpu_cores=3.0 * report_is_busy))
    pods.append(make_pod("batch/deployment/backup", 1, cpu_cores=1.0 * backup_is_busy))
    return pd.concat(pods, ignore_index=True)


def make_activations(slowdown: float = 0.5, random_state: int = 0) -> pd.DataFrame:
    """Simulate two functions on three nodes. ``guest/train`` causes the `slowdown` of ``guest/resize``."""
    rng = np.random.default_rng(random_state)
    is_train = rng.random(_ACTIVATIONS) < 0.2
    nodes = rng.integers(3, size=_ACTIVATIONS)
    starts_s = rng.uniform(0, 7200, _ACTIVATIONS)
    durations_s = np.where(is_train, 10.0, 0.2) * rng.lognormal(0, 0.05, _ACTIVATIONS)
    for row in np.flatnonzero(~is_train):
        is_running = (starts_s <= starts_s[row]) & (starts_s[row] < starts_s + durations_s)
        co_runners = np.count_nonzero(is_train & is_running & (nodes == nodes[row]))
        durations_s[row] *= 1 + slowdown * co_runners
    return pd.DataFrame(
        {
            "activation_id": [f"a{row}" for row in range(_ACTIVATIONS)],
            "function": np.where(is_train, "guest/train", "guest/resize"),
            "node": [f"node-{node}" for node in nodes],
            "start": _START + pd.to_timedelta(starts_s, unit="s"),
            "end": _START + pd.to_timedelta(starts_s + durations_s, unit="s"),
        }
    )


def write_functions(directory: str | Path) -> None:
    """Simulate 90 functions, most of which rarely run, and write the files for ``colocate import`` to a directory."""
    generated_functions.write_load(Path(directory))


@contextmanager
def demo_cluster() -> Iterator[tuple[str, ScanOptions]]:
    """Replay a recording of real services on loopback, and yield the URL and the options with which to `scan` it."""
    recording = service_scan.load_service_recording()
    with service_scan.serve_recording(recording) as served:
        assert served.url and served.kubeconfig and served.cache_directory
        options = ScanOptions(
            days=served.days,
            until=recording.until,
            kubeconfig=served.kubeconfig,
            cache_directory=served.cache_directory,
        )
        yield served.url, options


@contextmanager
def demo_store() -> Iterator[tuple[Path, dict[str, Any]]]:
    """Learn from a recording of a real OpenWhisk in a temporary store, and yield its settings file and a new pod."""
    recording = load_recording()
    with (
        tempfile.TemporaryDirectory(prefix="colocate-demo-") as directory,
        run.without_setting_variables(),
        replay(recording, Path(directory)) as config,
    ):
        result = run.run_pipeline(recording, load_settings(config))
        yield config, recording.new_pods[result.recommendation.function]
