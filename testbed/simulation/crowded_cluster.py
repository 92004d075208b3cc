"""A simulated cluster whose scheduler balances the pods, so that advised pods can displace held-out pods.

A culprit runs on three of every eight nodes, and slows the victims there. Advice makes a pod avoid those nodes.
"""

import json
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

import numpy as np
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.array_types import Floats, Ints, Mask
from featurestore.arrow_conversion import TIME
from featurestore.records.trials import ENROLMENT_LABEL, Trial

LABEL_PREFIX: Final = "example.org"
START: Final = datetime(2026, 1, 5, tzinfo=UTC)
#: The scheduler's random term has a scale of 1, so advice decides unless balance outweighs it.
_ADVICE_POINTS: Final = 4.0
_HISTORY_LIFETIMES: Final = 2


@dataclass(frozen=True, slots=True)
class Crowd:
    """The properties of a simulated cluster.

    Attributes:
        lifetime_s: Mean lifetime of a pod. Lifetimes are uniform between a half and one and a half times this.
        replicas: Pods of all victims together.
        lifetimes: Length of the trial, in lifetimes.
        balance: Points that each victim on a node costs it. With 0, no pod displaces another.
        nodes: Number of nodes.
        victims: Number of workloads, which share the replicas evenly.
        slowdown: The factor on the latency of a pod beside the culprit.
        culprit_lifetimes: After this many lifetimes, the culprit moves to other nodes.
        node_bias: Standard deviation of the points by which the scheduler prefers some nodes.
    """

    lifetime_s: int
    replicas: int
    lifetimes: int
    balance: float = 0.0
    nodes: int = 8
    victims: int = 1
    slowdown: float = 1.5
    culprit_lifetimes: int = 1000
    node_bias: float = 0.0

    @property
    def step_s(self) -> int:
        """The length of a window."""
        return min(self.lifetime_s // 5, 3600)


@dataclass(frozen=True, slots=True)
class Run:
    """The pods of a simulation. Times are window numbers, and the trial starts with `first_window`.

    Attributes:
        pod: The pod of each window and replica, shape (n_windows, n_replicas).
        log_latency: Its log latency, same shape.
        has_culprit: Whether the culprit runs on each node, shape (n_windows, n_nodes).
        start: First window of each pod, shape (n_pods,) like the remaining arrays.
    """

    first_window: int
    pod: Ints
    log_latency: Floats
    has_culprit: Mask
    start: Ints
    workload: Ints
    node: Ints
    advised: Mask


def simulate(crowd: Crowd, seed: int, holdout_share: float, period_s: float = 0.0) -> Run:
    """Simulate a history, which depends only on `seed`, and a trial. With a period, that is a switchback."""
    rng = np.random.default_rng(seed)
    life = crowd.lifetime_s // crowd.step_s
    first_window = max(_HISTORY_LIFETIMES * life, 7200 // crowd.step_s)
    n_windows = first_window + crowd.lifetimes * life
    windows = np.arange(n_windows)
    layouts = np.array([rng.permutation(crowd.nodes) < 3 * crowd.nodes / 8 for _ in range(n_windows // life + 1)])
    has_culprit = layouts[windows // (crowd.culprit_lifetimes * life)]
    bias = rng.normal(0, crowd.node_bias, crowd.nodes)
    period_draws = rng.random(n_windows)

    pod = np.zeros((n_windows, crowd.replicas), np.int64)
    node_of_replica = np.full(crowd.replicas, crowd.nodes)
    next_start = np.zeros(crowd.replicas, np.int64)
    pods: list[tuple[object, ...]] = []
    for window in range(n_windows):
        pod[window] = pod[window - 1]
        for replica in np.flatnonzero(next_start == window):
            draw = rng.random()
            if period_s:
                draw = period_draws[int((window - first_window) * crowd.step_s // period_s)]
            is_advised = window >= first_window and draw >= holdout_share
            node_of_replica[replica] = crowd.nodes
            points = bias + rng.gumbel(size=crowd.nodes) - _ADVICE_POINTS * is_advised * has_culprit[window]
            points -= crowd.balance * np.bincount(node_of_replica, minlength=crowd.nodes + 1)[:-1]
            node_of_replica[replica] = points.argmax()
            pod[window, replica] = len(pods)
            pods.append((window, replica % crowd.victims, node_of_replica[replica], is_advised))
            next_start[replica] = window + max(1, round(life * rng.uniform(0.5 if window else 0, 1.5)))
    start, workload, node, advised = np.array(pods).T

    log_latency = (
        np.log(crowd.slowdown) * has_culprit[windows[:, None], node[pod]]
        + rng.normal(0, 0.1, len(pods))[pod]
        + rng.normal(0, 0.1, pod.shape)
        + 0.15 * np.sin(2 * np.pi * (windows[:, None] * crowd.step_s / 86400 + rng.random()))
    )
    return Run(first_window, pod, log_latency, has_culprit, start, workload, node, advised.astype(bool))


def compute_true_gain(crowd: Crowd, seed: int) -> float:
    """Return by how much advising all pods lowers their typical latency, once the earlier pods are replaced."""
    settled = 2 * crowd.lifetime_s // crowd.step_s
    advised, plain = (simulate(crowd, seed, share) for share in (0.0, 1.0))
    difference = (advised.log_latency - plain.log_latency)[plain.first_window + settled :]
    return float(-np.expm1(difference.mean()))


def write_run(con: DuckDBPyConnection, crowd: Crowd, run: Run, trial: Trial) -> None:
    """Replace the stored windows, placements and enrolments with those of a run whose trial begins at `START`."""

    def to_times(windows: Ints) -> pa.Array:
        seconds = int(START.timestamp()) + (windows - run.first_window) * crowd.step_s
        return pa.array(seconds * 1_000_000, TIME)

    names = np.char.mod("pod-%07d", np.arange(len(run.start)))
    pods = {
        "pod": names,
        "workload": np.char.mod("ns/deployment/w%d", run.workload),
        "node": np.char.mod("node-%d", run.node),
        "labels": [json.dumps({f"{LABEL_PREFIX}/{ENROLMENT_LABEL}": name}) for name in names],
        "started": to_times(run.start),
        "ended": to_times(run.start + np.bincount(run.pod.ravel())),
        "advised": run.advised,
    }
    windows = {
        "pod": pa.array(names).take(run.pod.ravel()),
        "time": to_times(np.arange(run.pod.size) // crowd.replicas),
        "latency_sum_s": np.exp(run.log_latency.ravel()),
    }
    node, edges = np.nonzero(np.diff(run.has_culprit.T, prepend=False, append=False))
    culprits = {
        "pod": np.char.mod("culprit-%d", np.arange(len(node) // 2)),
        "node": np.char.mod("node-%d", node[::2]),
        "started": to_times(edges[::2]),
        "ended": to_times(edges[1::2]),
    }
    for name, columns in (("pods", pods), ("measured", windows), ("culprits", culprits)):
        con.register(name, pa.table(columns))
    for table in ("placements", "windows", "watermarks", "trial_enrolments", "trial_pods", "trial_scores"):
        con.execute(f"DELETE FROM {table}")
    con.execute(
        f"""
        INSERT INTO placements BY NAME SELECT 'c' AS cluster, split_part(workload, '/', 1) AS namespace, pod AS uid,
            ended AS last_seen, 'Running' AS phase, * EXCLUDE (advised)
            FROM (FROM pods UNION ALL BY NAME
                SELECT *, 'batch/job/culprit' AS workload, '{{}}' AS labels FROM culprits);
        INSERT INTO windows BY NAME SELECT 'c' AS cluster, "time", {crowd.step_s} AS seconds, workload, node,
            'ns/' || pod AS pod, '' AS node_type, 1 AS requests, latency_sum_s, "time" AS collected
            FROM measured JOIN pods USING (pod) ORDER BY "time";
        INSERT INTO watermarks SELECT 'c', 'placements', '', max(ended) FROM pods;
        INSERT INTO trial_enrolments BY NAME SELECT $trial AS trial, pod AS enrolment, started AS "at", workload,
            'c' AS cluster, 'ns' AS namespace, if(advised, 'advised', 'held-out') AS arm, $share AS holdout_share
            FROM pods WHERE started >= $started
        """,
        {"trial": trial.id, "share": trial.holdout_share, "started": START},
    )
