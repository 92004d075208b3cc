"""A simulated cluster in a trial, whose true gain is known exactly.

Each replica is replaced by a new pod on a random node when its lifetime ends. A pod's log latency is the sum of its
workload's level, daily load and drift, its node's speed, interference from the pods on its node, and noise of the pod
and of the window. The advice multiplies an advised pod's latency by ``1 - gain``. With the defaults, a pod's score
has a standard deviation of about 0.2.
"""

from dataclasses import dataclass
from typing import Final

import numpy as np

from featurestore.array_types import Floats, Ints, Mask
from featurestore.records.trials import Design

WINDOW_S: Final = 1800
WINDOWS_PER_DAY: Final = 86400 // WINDOW_S
#: The trial starts after this many windows of history.
HISTORY_WINDOWS: Final = WINDOWS_PER_DAY
FOLLOW_UP_WINDOWS: Final = 4
N_NODES: Final = 20
N_REPLICAS: Final = 160


@dataclass(frozen=True, slots=True)
class Scenario:
    """The properties of a simulated cluster and its trial.

    Attributes:
        gain: Relative reduction of an advised pod's latency. A negative value is harm.
        days: Length of the trial.
        lifetime_h: Mean lifetime of a pod. Lifetimes are uniform between a half and one and a half times this.
        design: The trial's design. A switchback's period is twice the lifetime.
        shares: The hold-out share in the first and in the second half of the trial.
        n_workloads: Number of workloads, which share the replicas evenly.
        rollout: Whether every workload gets a new version once, with new pods and another latency.
        version_labels: Whether the analysis can see the versions.
        heavy_tails: Whether pod noise has a t distribution, and 2 % of the pods are ten times slower.
        uneven_noise: Whether the noise of the workloads differs by a factor of up to 25.
        pending_rates: Share of advised and of held-out pods that count as Pending.
    """

    gain: float = 0.0
    days: int = 6
    lifetime_h: float = 24.0
    design: Design = "holdout"
    shares: tuple[float, float] = (0.2, 0.2)
    n_workloads: int = 20
    rollout: bool = False
    version_labels: bool = True
    heavy_tails: bool = False
    uneven_noise: bool = False
    pending_rates: tuple[float, float] = (0.03, 0.03)

    @property
    def period_windows(self) -> int:
        """The length of a switchback period in windows."""
        return round(2 * self.lifetime_h * 3600 / WINDOW_S)


@dataclass(frozen=True, slots=True)
class Cluster:
    """The pods of a simulation, ordered by their start, and their latency. Times are window numbers.

    Attributes:
        pod: The pod of each window and replica, shape (n_windows, N_REPLICAS).
        log_latency: Its log latency in seconds, same shape.
        start: First window of each pod, shape (n_pods,) like the remaining arrays.
        end: First window after each pod.
        workload: Workload of each pod.
        version: Version of each pod, as far as the analysis can see it.
        node: Node of each pod.
        advised: Whether each pod is advised. Pods from before the trial are not.
        holdout_share: The share with which each pod's arm was drawn.
        pending: Whether each pod counts as Pending. This does not affect its latency.
    """

    pod: Ints
    log_latency: Floats
    start: Ints
    end: Ints
    workload: Ints
    version: Ints
    node: Ints
    advised: Mask
    holdout_share: Floats
    pending: Mask


def simulate_cluster(scenario: Scenario, seed: int) -> Cluster:
    """Simulate a day of history and then the trial."""
    rng = np.random.default_rng(seed)
    n_windows, n_workloads = HISTORY_WINDOWS + scenario.days * WINDOWS_PER_DAY, scenario.n_workloads
    windows, replica_workload = np.arange(n_windows)[:, None], np.arange(N_REPLICAS) % n_workloads
    rollout = rng.integers(HISTORY_WINDOWS, n_windows, n_workloads) + (0 if scenario.rollout else n_windows)

    is_start = _draw_replacements(scenario, n_windows, rng) | (windows == rollout[replica_workload])
    start, replica = np.nonzero(is_start)
    n_pods, workload = len(start), replica_workload[replica]
    pod = np.maximum.accumulate(np.where(is_start, np.cumsum(is_start).reshape(is_start.shape) - 1, 0), axis=0)
    is_new_version, node = start >= rollout[workload], rng.integers(N_NODES, size=n_pods)

    # In a switchback, all pods of a period share one draw.
    unit = (start - HISTORY_WINDOWS) // scenario.period_windows if scenario.design == "switchback" else None
    drawn_at = start if unit is None else HISTORY_WINDOWS + unit * scenario.period_windows
    share = np.where(2 * drawn_at < HISTORY_WINDOWS + n_windows, *scenario.shares)
    draws = rng.random(n_pods)
    advised = ((draws if unit is None else draws[unit]) >= share) & (start >= HISTORY_WINDOWS)

    noise = rng.normal(0, 0.11, n_pods)
    if scenario.heavy_tails:
        noise = 0.11 * rng.standard_t(2.5, n_pods) + np.log(10) * (rng.random(n_pods) < 0.02)
    if scenario.uneven_noise:
        noise *= np.geomspace(0.2, 5, n_workloads)[workload]
    pod_level = (
        rng.normal(-3, 1, n_workloads)[workload]
        + rng.normal(0, 0.5, n_workloads)[workload] * is_new_version
        + rng.normal(0, 0.08, N_NODES)[node]
        + noise
        + np.log1p(-scenario.gain) * advised
    )
    load = 1 + 0.5 * np.sin(2 * np.pi * windows / WINDOWS_PER_DAY + rng.normal(0, 0.5, n_workloads))
    drift = np.cumsum(rng.normal(0, 0.004, (n_windows, 1)) + rng.normal(0, 0.004, (n_windows, n_workloads)), axis=0)
    log_latency = (
        pod_level[pod]
        + (0.3 * load + drift)[:, replica_workload]
        + _draw_interference(node[pod], replica_workload, load, rng)
        + rng.normal(0, 0.1, pod.shape)
    )
    return Cluster(
        pod=pod,
        log_latency=log_latency,
        start=start,
        end=start + np.bincount(pod.ravel()),
        workload=workload,
        version=(is_new_version & scenario.version_labels).astype(np.int64),
        node=node,
        advised=advised,
        holdout_share=share,
        pending=rng.random(n_pods) < np.where(advised, *scenario.pending_rates),
    )


def _draw_replacements(scenario: Scenario, n_windows: int, rng: np.random.Generator) -> Mask:
    """Return whether each replica gets a new pod in each window, shape (n_windows, N_REPLICAS)."""
    lifetime = scenario.lifetime_h * 3600 / WINDOW_S
    lifetimes = lifetime * rng.uniform(0.5, 1.5, (int(2 * n_windows / lifetime) + 4, N_REPLICAS))
    starts = np.cumsum(lifetimes, axis=0) - lifetime * rng.uniform(1, 2, N_REPLICAS)
    is_start = np.zeros((n_windows + 1, N_REPLICAS), bool)
    is_start[np.clip(starts, 0, n_windows).astype(int), np.arange(N_REPLICAS)] = True
    is_start[0] = True
    return is_start[:-1]


def _draw_interference(node: Ints, workload: Ints, load: Floats, rng: np.random.Generator) -> Floats:
    """Return the log slowdown of each window and replica. A tenth of the pairs of workloads interfere."""
    n_workloads = load.shape[1]
    slowdowns = rng.uniform(0.05, 0.25, (n_workloads, n_workloads)) * (rng.random((n_workloads, n_workloads)) < 0.1)
    np.fill_diagonal(slowdowns, 0)
    cell = (np.arange(len(node))[:, None] * N_NODES + node) * n_workloads + workload
    activity = np.bincount(cell.ravel(), load[:, workload].ravel(), len(node) * N_NODES * n_workloads)
    log_slowdown: Floats = (activity.reshape(-1, n_workloads) @ slowdowns).ravel()[cell]
    return log_slowdown
