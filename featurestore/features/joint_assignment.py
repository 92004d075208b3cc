"""Assign a function's activations to its pods jointly, when the records do not say which pod served them.

One activation says little about its pod, but all of them together are constrained:

* A pod serves one activation at a time, unless the action's concurrency limit is higher.
* A cold start belongs to a pod that has not served an activation before.
* In each sampling interval, a pod's CPU time is proportional to the time for which it served activations.
* The platform chooses among idle pods by a rule, such as "the most recently used one". The rule is not known.

A particle filter replays the activations once for each rule in `joint_assignment_jit`, and measures how well the rule
explains the CPU samples. The result is a set of equally likely assignments (draws), taken from the rules in
proportion to that evidence. Callers average over the draws, which carries the uncertainty into the exposures.

Each clock hour is assigned on its own, with a fixed random seed. The result for an hour therefore does not depend on
how much other history was loaded.

References:
    Doucet and Johansen, A Tutorial on Particle Filtering and Smoothing (2011).
    Lin, Chen and Liu, Statist. Sci. 28 (2013) 69, for looking ahead to the end of the interval.
"""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from scipy import optimize, special

from featurestore.array_types import Floats, Ids, Ints, Mask
from featurestore.features import joint_assignment_jit
from featurestore.features.joint_assignment_jit import RANDOM, RULES, Replay
from featurestore.features.pod_usage_samples import PodSamples
from featurestore.schemas import ASSIGNMENT_BLOCK_US, ASSIGNMENT_WARM_UP_US

N_DRAWS = 32
_PARTICLES = 64
#: With more candidate pods per activation, the CPU samples say too little to justify the run time.
_MAX_CANDIDATES = 64
#: CPU samples are ignored if a running activation uses fewer cores than this.
_MIN_BUSY_CORES = 0.01
#: A pod's usage in an interval is known if samples cover this share of the time for which it existed.
_MIN_COVERAGE = 0.9
#: The evidence for the rules is multiplied by this factor, because the filter's estimate of it is noisy.
_EVIDENCE_WEIGHT = 0.5


class Requests(NamedTuple):
    """Activations of one function in order of start time, in microseconds.

    Attributes:
        start: Start times, shape (n,).
        end: End times.
        cold: Whether each was a cold start.
        candidates: Whether each pod may have served each activation, shape (n, n_pods).
        concurrent: Whether a pod may serve several activations at a time.
    """

    start: Ints
    end: Ints
    cold: Mask
    candidates: Mask
    concurrent: bool


@dataclass(frozen=True, slots=True)
class Pods:
    """The pods of one function: when each began and ceased to serve it, and its row in `cpu`, shape (n_pods,)."""

    since: Ints
    until: Ints
    rows: Ids
    cpu: PodSamples


def block_range(block: int, step_us: int) -> tuple[int, int]:
    """Return the range of start times that `draw_assignments` needs for a block, given in blocks since the epoch."""
    return block * ASSIGNMENT_BLOCK_US - ASSIGNMENT_WARM_UP_US, (block + 1) * ASSIGNMENT_BLOCK_US + step_us


def draw_assignments(requests: Requests, pods: Pods, span: tuple[int, int], step_us: int, seed: int) -> Ids | None:
    """Draw equally likely assignments of activations to pods.

    Args:
        requests: The activations that started within `span`. Each has at least one candidate.
        pods: Their candidate pods.
        span: The result of `block_range`.
        step_us: Interval between CPU samples.
        seed: Seed of the random numbers.

    Returns:
        Indices into `pods`, shape (n, N_DRAWS), or None if there are too many candidates.
    """
    if requests.candidates.sum() > _MAX_CANDIDATES * len(requests.start):
        return None
    replay, rng = _prepare_replay(requests, pods, span, step_us), np.random.default_rng(seed)
    choices = np.empty((len(RULES), len(requests.start), _PARTICLES), np.int32)

    def run(rule: int, resample: bool) -> float:
        return joint_assignment_jit.filter_particles(
            replay, rule, resample, int(rng.integers(1 << 31)), choices[rule]
        )

    weight = special.softmax([_EVIDENCE_WEIGHT * run(rule, True) for rule in RULES])
    rule_of_draw = np.searchsorted(np.cumsum(weight), (np.arange(N_DRAWS) + 0.5) / N_DRAWS)
    if RANDOM in rule_of_draw:
        # Resampling leaves few distinct histories, which would understate the uncertainty if the choice is random.
        run(RANDOM, False)
    draws: Ids = choices[rule_of_draw, :, np.arange(N_DRAWS) * (_PARTICLES // N_DRAWS)].T
    return draws


def _prepare_replay(requests: Requests, pods: Pods, span: tuple[int, int], step_us: int) -> Replay:
    """Convert times to seconds since the first interval, and CPU samples to the busy time that they imply."""
    ends = np.concatenate([pods.cpu.end[slice(*pods.cpu.offsets[row : row + 2])] for row in pods.rows])
    phases, counts = np.unique(ends[(ends > span[0]) & (ends <= span[1])] % step_us, return_counts=True)
    origin = span[0] - (span[0] - (int(phases[counts.argmax()]) if len(phases) else 0)) % step_us
    edges = np.arange(origin, span[1] + step_us, step_us)
    start, end, step = (requests.start - origin) / 1e6, (requests.end - origin) / 1e6, step_us / 1e6
    interval = (requests.start - origin) // step_us

    alive, cpu_time = _measure_cpu_time(pods, edges, span)
    times = np.sort(np.concatenate([start, end]))
    running = np.searchsorted(np.sort(start), times, "right") - np.searchsorted(np.sort(end), times, "right")
    integral = np.concatenate([[0.0], np.cumsum(running[:-1] * np.diff(times))])
    busy = np.diff(np.interp((edges - origin) / 1e6, times, integral))
    target, variance = _convert_to_busy_time(cpu_time, alive, busy, float(np.mean(end - start)))

    length = np.minimum(end, (interval + 1) * step) - start
    row, pod = np.nonzero(requests.candidates)
    return Replay(
        start=start,
        end=end,
        length=length,
        cold=requests.cold,
        first_in_interval=np.searchsorted(interval, np.arange(len(edges))),
        first_candidate=np.searchsorted(row, np.arange(len(start) + 1)),
        candidate=np.ascontiguousarray(pod),
        share=_balance_shares(row, pod, interval, length, target),
        since=(pods.since - origin) / 1e6,
        is_new=pods.since > span[0],
        target=target,
        variance=variance,
        utilization=np.nan_to_num(target) / np.maximum(alive, 1e-3),
        step=step,
        concurrent=requests.concurrent,
    )


def _measure_cpu_time(pods: Pods, edges: Ints, span: tuple[int, int]) -> tuple[Floats, Floats]:
    """Return the seconds for which each pod existed, and its CPU seconds (NaN if unknown), by interval and pod."""
    lifetime = np.clip(edges[:, None], pods.since, pods.until)
    alive = np.diff(lifetime, axis=0) / 1e6
    cpu_time = np.full(alive.shape, np.nan)
    for column, row in enumerate(pods.rows):
        samples = np.arange(*pods.cpu.offsets[row : row + 2])
        samples = samples[(pods.cpu.begin[samples] >= span[0]) & (pods.cpu.end[samples] <= span[1])]
        if not len(samples):
            continue
        knots = np.column_stack([pods.cpu.begin[samples], pods.cpu.end[samples]])
        seconds = (knots[:, 1] - knots[:, 0]) / 1e6
        covered, used = (
            np.diff(np.interp(at, knots.ravel(), np.repeat(np.append(0.0, np.cumsum(amount)), 2)[1:-1]))
            for at, amount in ((lifetime[:, column], seconds), (edges, seconds * pods.cpu.value[samples]))
        )
        is_known = (covered >= _MIN_COVERAGE * alive[:, column]) & (alive[:, column] > 0)
        cpu_time[is_known, column] = used[is_known]
    return alive, cpu_time


def _convert_to_busy_time(
    cpu_time: Floats, alive: Floats, busy: Floats, mean_duration: float
) -> tuple[Floats, Floats]:
    """Estimate for how long each pod served activations in each interval, and the variance of that estimate.

    The total CPU time of all pods is regressed on the total busy time and the total lifetime. This gives the cores of
    a running activation, the cores of an idle pod, and the noise.
    """
    is_known = np.isfinite(cpu_time)
    complete = (alive * is_known).sum(axis=1) > _MIN_COVERAGE * alive.sum(axis=1)
    unknown = np.full(cpu_time.shape, np.nan), np.ones(cpu_time.shape)
    if not busy[complete].any():
        return unknown
    total, busy, lifetime = np.nansum(cpu_time[complete], axis=1), busy[complete], alive[complete].sum(axis=1)
    idle_cores = optimize.nnls(np.column_stack([busy, lifetime]), total)[0][1] if len(busy) > 3 else 0.0
    idle_cores = min(idle_cores, float(np.quantile(cpu_time[is_known] / alive[is_known], 0.1)))
    cores = (total.sum() - idle_cores * lifetime.sum()) / busy.sum()
    if cores < _MIN_BUSY_CORES:
        return unknown
    residual = (total - idle_cores * lifetime) / cores - busy
    # The prior has the weight of two intervals, and assumes that an activation's CPU time varies by 30 %.
    noise = (residual @ residual + 2 * 0.3**2 * mean_duration * busy.mean()) / (busy.sum() + 2 * busy.mean())
    target = np.maximum(cpu_time - idle_cores * alive, 0.0) / cores
    return target, noise * (np.nan_to_num(target) + 0.1 * mean_duration) + 1e-9


def _balance_shares(row: Ints, pod: Ints, interval: Ints, length: Floats, target: Floats) -> Floats:
    """Divide each activation among its candidates so that the pods' busy times roughly match `target`.

    This is iterative proportional fitting. The filter uses the shares to anticipate the rest of an interval.
    """
    cell, share, wanted = interval[row] * target.shape[1] + pod, np.ones(len(row)), target.ravel()
    for _ in range(8):
        share /= np.bincount(row, share)[row]
        assigned = np.bincount(cell, share * length[row], len(wanted))
        share *= np.nan_to_num((wanted + 1e-3) / (assigned + 1e-3), nan=1.0)[cell]
    return share / np.bincount(row, share)[row]
