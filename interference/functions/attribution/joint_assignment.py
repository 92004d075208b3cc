"""Assign a function's activations to its pods jointly, when the records do not say which pod served them.

One activation says little about its pod, but all of them together are constrained:

* A pod serves one activation at a time, unless the action's concurrency limit is higher.
* A cold start belongs to a pod that has not served an activation before.
* In each sampling interval, a pod's CPU time is proportional to the time for which it served activations.
* The platform chooses among idle pods by a rule, such as "the most recently used one". The rule is not known.

A particle filter replays the activations under each rule, once with exact and once with inexact times, and measures
how well that hypothesis explains the records. One run ends with almost a single history and hides its errors, so the
likely hypotheses are run repeatedly. If the choice looks random, a Gibbs sampler takes over.

The result is a set of equally likely assignments (draws). Callers average over them, which carries the uncertainty
into the exposures. The share of the draws must be a calibrated probability: overconfidence and sampling noise both
bias slowdowns towards zero.

Each clock hour is assigned on its own, with a fixed random seed. The result for an hour therefore does not depend on
how much other history was loaded.

References:
    Doucet and Johansen, A Tutorial on Particle Filtering and Smoothing (2011).
    Lin, Chen and Liu, Statist. Sci. 28 (2013) 69, for looking ahead to the end of the interval.
    Welling, International Conference on Machine Learning (2009) 1121, for herding.
"""

from typing import NamedTuple

import numpy as np
import scipy

from featurestore.array_types import Floats, Ids, Ints, Mask
from featurestore.schemas import ASSIGNMENT_BLOCK_US, ASSIGNMENT_WARM_UP_US
from interference.functions.attribution import joint_assignment_jit
from interference.functions.attribution.joint_assignment_jit import FIXED_ORDER, RANDOM, ROUNDING_S, RULES, Replay
from interference.functions.attribution.pod_busy_time import BusyTime, ServingPods, estimate_busy_time

N_DRAWS = 32
#: With more candidate pods per activation, a replay says too little to justify its run time.
_MAX_CANDIDATES = 32
#: If this share of the activations finds all pods busy, the pods must be serving several at a time.
_MAX_EXCESS_SHARE = 0.1

#: The clock offset is at most this large. The cold starts that reveal it, of which this many are examined, agree
#: within the spread.
_MAX_OFFSET_US = 120_000_000
_MAX_COLD_STARTS = 200
_OFFSET_SPREAD_US = 2_000_000

#: Particles per run of the filter, additional runs of the likely hypotheses, and assignments to keep from each run.
_PARTICLES = 32
_REPEATS = 10
_PATHS = 4
#: If times are inexact, a pod's true end differs from the recorded one by up to one of these numbers of seconds.
_END_ERRORS_S = (-30.0, -8.0, -1.0, 1.0, 8.0)
#: The filter's log likelihoods are noisy, so they are scaled down: when hypotheses are compared, and when runs are
#: compared in one interval. The second comparison uses all intervals, and gives nearby ones additional weight.
_HYPOTHESIS_WEIGHT = 0.5
_RUN_WEIGHT = 0.05
_NEARBY_WEIGHT = 0.2
_NEARBY_S = 300.0

#: Gibbs sweeps that are discarded, and sweeps that estimate the probabilities.
_BURN_IN = 6
_SWEEPS = 96
#: In one sweep, a pod is paired with about this many others.
_PARTNERS = 6
#: Herding raises the log odds of a pod by this much for each draw that it lacks.
_HERDING = 1.0


class OrderedRuns(NamedTuple):
    """Activations of one function in order of start time, in microseconds.

    Attributes:
        start: Start times, shape (n,).
        end: End times.
        cold: Whether each was a cold start.
        candidates: Whether each pod may have served each activation, shape (n, n_pods).
        concurrent: Whether the records say that a pod may serve several activations at a time.
    """

    start: Ints
    end: Ints
    cold: Mask
    candidates: Mask
    concurrent: bool


class _Hypothesis(NamedTuple):
    """A rule by which the platform chooses among idle pods, and whether the recorded times are exact."""

    rule: int
    is_exact: bool


class _FilterRun(NamedTuple):
    """One run of the filter: the log likelihood of each interval, and a few assignments, shape (n, _PATHS)."""

    hypothesis: _Hypothesis
    log_likelihood: Floats
    pods: Ids


_RANDOM_CHOICE = _Hypothesis(RANDOM, False)
_RULE_BASED = tuple(_Hypothesis(rule, is_exact) for rule in RULES if rule != RANDOM for is_exact in (True, False))


def block_range(block: int, step_us: int) -> tuple[int, int]:
    """Return the range of start times that `draw_assignments` needs for a block, given in blocks since the epoch."""
    return block * ASSIGNMENT_BLOCK_US - ASSIGNMENT_WARM_UP_US, (block + 1) * ASSIGNMENT_BLOCK_US + step_us


def estimate_clock_offset(cold_starts: Ints, pod_starts: Ints) -> int:
    """Return how far the clock of the placements is ahead, or 0 unless it is clearly off. All are microseconds.

    Each cold start creates a pod, so most cold starts precede some pod's start by about this offset.
    """
    differences = np.sort(np.subtract.outer(pod_starts, cold_starts[:_MAX_COLD_STARTS]), axis=None)
    differences = differences[np.abs(differences) <= _MAX_OFFSET_US]
    votes = np.searchsorted(differences, differences + _OFFSET_SPREAD_US) - np.arange(len(differences))
    n_without_offset = np.count_nonzero(np.abs(differences) <= 2 * _OFFSET_SPREAD_US)
    if votes.max(initial=0) <= max(2, min(len(cold_starts), _MAX_COLD_STARTS) / 2, 2 * n_without_offset):
        return 0
    return int(differences[votes.argmax() + votes.max() // 2])


def draw_assignments(requests: OrderedRuns, pods: ServingPods, span: tuple[int, int], step_us: int, seed: int) -> Ids:
    """Draw equally likely assignments of activations to pods, as indices into `pods`, shape (n, N_DRAWS).

    `requests` holds the activations that started within `span`, the result of `block_range`. Each must have at least
    one candidate. `step_us` is the interval between CPU samples.
    """
    busy = estimate_busy_time(requests.start, requests.end, pods, span, step_us)
    rng = np.random.default_rng(seed)
    if np.count_nonzero(requests.candidates) > _MAX_CANDIDATES * len(requests.start):
        return _draw_by_busy_time(requests, busy, rng)
    replay = _prepare_replay(requests, pods, busy, span[0])
    random_run, *runs = (_run_filter(replay, busy, each, rng) for each in (_RANDOM_CHOICE, *_RULE_BASED))
    while True:
        evidence = [
            np.mean([run.log_likelihood.sum() for run in runs if run.hypothesis == each]) for each in _RULE_BASED
        ]
        log_weight = _HYPOTHESIS_WEIGHT * (np.array(evidence) - random_run.log_likelihood.sum())
        n_random = round(N_DRAWS * scipy.special.expit(-scipy.special.logsumexp(log_weight)))
        if n_random == N_DRAWS or len(runs) == len(_RULE_BASED) + _REPEATS:
            break
        hypothesis = _RULE_BASED[rng.choice(len(_RULE_BASED), p=scipy.special.softmax(log_weight))]
        runs.append(_run_filter(replay, busy, hypothesis, rng))
    draws = _combine_runs(replay, runs, N_DRAWS - n_random)
    if n_random:
        draws = np.hstack([draws, _draw_random_choices(replay, random_run.pods[:, 0].copy(), n_random, rng)])
    return draws


def _prepare_replay(requests: OrderedRuns, pods: ServingPods, busy: BusyTime, span_start: int) -> Replay:
    """Convert times to seconds since the first interval, and index the activations and their candidates."""
    origin = busy.edges[0]
    step_us = busy.edges[1] - busy.edges[0]
    start = (requests.start - origin) / 1e6
    end = (requests.end - origin) / 1e6
    step = step_us / 1e6
    interval = (requests.start - origin) // step_us
    length = np.minimum(end, (interval + 1) * step) - start
    row, pod = np.nonzero(requests.candidates)
    n_running = np.arange(len(start)) - np.searchsorted(np.sort(end), start + ROUNDING_S)
    return Replay(
        start=start,
        end=end,
        length=length,
        cold=requests.cold,
        first_in_interval=np.searchsorted(interval, np.arange(len(busy.edges))),
        first_candidate=np.searchsorted(row, np.arange(len(start) + 1)),
        candidate=np.ascontiguousarray(pod),
        share=_balance_shares(row, pod, interval, length, busy.seconds),
        since=(pods.since - origin) / 1e6,
        until=pods.until / 1e6 - origin / 1e6,
        is_new=pods.since > (span_start if requests.cold[0] else requests.start[0]),
        target=busy.seconds,
        variance=busy.variance,
        step=step,
        concurrent=requests.concurrent or bool(np.mean(n_running >= np.bincount(row)) > _MAX_EXCESS_SHARE),
    )


def _balance_shares(row: Ints, pod: Ints, interval: Ints, length: Floats, target: Floats) -> Floats:
    """Divide each activation among its candidates so that the pods' busy times roughly match `target`.

    This is iterative proportional fitting. The filter uses the shares to anticipate the rest of an interval.
    """
    cell = interval[row] * target.shape[1] + pod
    share = np.ones(len(row))
    wanted = target.ravel()
    for _ in range(8):
        share /= np.bincount(row, share)[row]
        assigned = np.bincount(cell, share * length[row], len(wanted))
        share *= np.nan_to_num((wanted + 1e-3) / (assigned + 1e-3), nan=1.0)[cell]
    return share / np.bincount(row, share)[row]


def _run_filter(replay: Replay, busy: BusyTime, hypothesis: _Hypothesis, rng: np.random.Generator) -> _FilterRun:
    until = np.tile(replay.until, (_PARTICLES, 1))
    if not hypothesis.is_exact:
        until += rng.choice(_END_ERRORS_S, until.shape) * rng.random(until.shape)
    choices = np.empty((len(replay.start), _PARTICLES), np.int32)
    seed = int(rng.integers(1 << 31))
    log_likelihood = joint_assignment_jit.filter_particles(
        replay, hypothesis.rule, hypothesis.is_exact, until, _draw_order(busy, rng), seed, choices
    )
    if hypothesis.rule == FIXED_ORDER:
        # The order comes from the samples that it has to explain, so it pays for the choice of each pod's place.
        n_measured = np.count_nonzero(np.isfinite(busy.seconds).any(axis=0))
        log_likelihood -= n_measured * np.log(len(replay.candidate) / len(replay.start)) / len(log_likelihood)
    return _FilterRun(hypothesis, log_likelihood, choices[:, :: _PARTICLES // _PATHS].copy())


def _draw_order(busy: BusyTime, rng: np.random.Generator) -> Floats:
    """Draw a plausible fixed order of the pods: in each interval, how many others each pod precedes, shape (s, p).

    A pod precedes another if it was busier while both existed.
    """
    seconds = np.nan_to_num(rng.normal(busy.seconds, np.sqrt(busy.variance)))
    lead = seconds.T @ (busy.alive * np.isfinite(busy.seconds))
    wins: Floats = np.sign(busy.alive) @ np.sign(lead - lead.T).T + rng.random(len(lead))
    return wins


def _combine_runs(replay: Replay, runs: list[_FilterRun], n_draws: int) -> Ids:
    """Take each interval's draws from the runs that best explain the records around that interval."""
    distance_s = replay.step * np.abs(np.arange(1 - len(replay.target), len(replay.target)))
    kernel = _RUN_WEIGHT + _NEARBY_WEIGHT * np.exp(-distance_s / _NEARBY_S)
    scores = np.column_stack([np.convolve(kernel, run.log_likelihood, "valid") for run in runs])
    weights = scipy.special.softmax(scores, axis=1)
    pods = np.stack([run.pods for run in runs], axis=1)
    draws = np.empty((len(replay.start), n_draws), np.int32)
    for interval, weight in enumerate(weights):
        rows = slice(*replay.first_in_interval[interval : interval + 2])
        run = np.searchsorted(np.cumsum(weight), (np.arange(n_draws) + 0.5) / max(n_draws, 1))
        draws[rows] = pods[rows, run, np.arange(n_draws) % _PATHS]
    return draws


def _draw_random_choices(replay: Replay, pod_of: Ids, n_draws: int, rng: np.random.Generator) -> Ids:
    """Draw assignments under the random rule by Gibbs sampling, beginning with the assignment `pod_of`.

    A few draws would represent the probabilities poorly. These are therefore estimated first, and each draw then
    favours the pods that an activation has had too rarely so far (herding).
    """
    row = np.repeat(np.arange(len(pod_of)), np.diff(replay.first_candidate))
    pod = replay.candidate
    too_early = replay.since[pod] - replay.start[row]
    misfit_s = np.where(replay.cold[row], np.abs(too_early), np.maximum(too_early, 0.0))
    misfit_s += np.maximum(replay.end[row] - replay.until[pod], 0.0)
    fit = 1.0 / (1.0 + 3.0 * misfit_s) ** 2
    weight = np.zeros((len(pod_of), len(replay.since)))
    overlapping = np.less.outer(replay.since, replay.until)
    pairs = np.argwhere(np.triu(overlapping & overlapping.T, 1))
    n_pairs = int(np.ceil(len(pairs) * _PARTNERS * len(pod_of) / len(pod)))

    def sweep() -> Mask:
        seed = int(rng.integers(1 << 31))
        joint_assignment_jit.swap_chains(replay, weight, rng.permutation(pairs)[:n_pairs], seed, pod_of)
        return np.equal(pod_of[row], pod)

    weight[row, pod] = fit
    for _ in range(_BURN_IN):
        sweep()
    n_sweeps = _SWEEPS * n_draws // N_DRAWS
    probability = sum(sweep() / n_sweeps for _ in range(n_sweeps))
    deficit = np.zeros(len(pod))
    draws = np.empty((len(pod_of), n_draws), np.int32)
    for draw in range(n_draws):
        weight[row, pod] = fit * np.exp(_HERDING * deficit)
        deficit += probability - sweep()
        draws[:, draw] = pod_of
    return draws


def _draw_by_busy_time(requests: OrderedRuns, busy: BusyTime, rng: np.random.Generator) -> Ids:
    """Draw each activation's pod on its own, in proportion to the share of the time for which the pods were busy."""
    is_measured = np.isfinite(busy.seconds)
    typical = np.nansum(busy.seconds) / max(busy.alive[is_measured].sum(), 1e-3)
    utilization = np.where(is_measured, busy.seconds / np.maximum(busy.alive, 1e-3), typical) + 1e-6
    interval = np.searchsorted(busy.edges, requests.start, "right") - 1
    draws = np.empty((len(interval), N_DRAWS), np.int32)
    for i, candidates in enumerate(requests.candidates):
        cumulative = np.cumsum(utilization[interval[i]] * candidates)
        draws[i] = np.searchsorted(cumulative, (np.arange(N_DRAWS) + rng.random()) * (cumulative[-1] / N_DRAWS))
    return rng.permuted(draws, axis=1)
