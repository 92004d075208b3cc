"""Two short stories of very large slowdowns, in windows of 15 s."""

from typing import Final

import numpy as np
import pandas as pd

from featurestore.array_types import Floats

_STEP_S: Final = 15
_MINUTE: Final = 60 // _STEP_S
_START: Final = pd.Timestamp("2026-01-05", tz="UTC")
HOG: Final = "batch/deployment/hog"
#: The factor by which each service's latency rises.
SATURATED: Final = {f"shop/deployment/queue{factor}": factor for factor in (3, 10, 30, 63)}
THROTTLED: Final = {f"shop/deployment/limited{factor}": factor for factor in (2, 3, 4, 6, 8, 12, 17, 24, 33, 47)}


def simulate_saturation(seed: int) -> pd.DataFrame:
    """Each of `SATURATED` has a node of two cores, of which a neighbour takes 0.8 in bursts of five minutes."""
    rng = np.random.default_rng(seed)
    pods = []
    for number, (name, factor) in enumerate(SATURATED.items()):
        is_busy = (rng.permutation(24) < 6).repeat(5 * _MINUTE)
        cores = (0.001 + 0.8 * is_busy) * rng.lognormal(0, 0.05, len(is_busy))
        pods.append(_describe_service(rng, name, number, np.where(is_busy, factor, 1.0)))
        pods.append(_describe_pod(HOG, number, cores))
    return pd.concat(pods, ignore_index=True).assign(node_cpu_cores=2.0)


def simulate_brief_throttling(seed: int, minutes: int) -> pd.DataFrame:
    """Each of `THROTTLED` has one pod, which is throttled for three of the first 78 minutes.

    After that time, about half of the services are slow together in every tenth minute, for other reasons.
    """
    rng = np.random.default_rng(seed)
    minute = np.arange(minutes).repeat(_MINUTE)
    period = minute // 3
    backend = np.where(rng.random(minutes) < 0.2, rng.uniform(2, 50, minutes), 1.0)
    pods = []
    for number, (name, factor) in enumerate(THROTTLED.items()):
        is_throttled = period == 3 + 2 * number
        is_affected = (rng.random(minutes) < 0.5)[period] & (minute >= 78)
        slowness = np.where(is_throttled, factor, 1.0) * np.where(is_affected, backend[period], 1.0)
        throttled = np.where(is_throttled, rng.uniform(0.7, 1, len(minute)), rng.exponential(0.002, len(minute)))
        pod = _describe_service(rng, name, number % 3, slowness)
        pods.append(pod.assign(throttled_ratio=throttled, cpu_limit_cores=0.5))
    return pd.concat(pods, ignore_index=True).assign(node_cpu_cores=8.0)


def _describe_service(rng: np.random.Generator, name: str, node: int, slowness: Floats) -> pd.DataFrame:
    requests = rng.poisson(20 * _STEP_S, len(slowness)).astype(np.float64)
    latency_s = 0.02 * slowness * rng.lognormal(0, 0.15, len(slowness))
    return _describe_pod(name, node, 0.001 * requests).assign(requests=requests, latency_sum_s=requests * latency_s)


def _describe_pod(name: str, node: int, cores: Floats) -> pd.DataFrame:
    time = pd.date_range(_START, periods=len(cores), freq=f"{_STEP_S}s")
    names = {"workload": name, "pod": f"{name.rpartition('/')[2]}-{node}", "node": f"node-{node}"}
    return pd.DataFrame({"time": time, "seconds": _STEP_S, "cpu_cores": cores, **names})
