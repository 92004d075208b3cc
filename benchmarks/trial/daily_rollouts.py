"""The days to a trial's verdict for one Deployment with six replicas and one rollout a day.

The simulated latency passes through the product's scores and confidence sequence, without the store or the webhook.
The result is read after every pod.
"""

from dataclasses import dataclass
from typing import Final

import numpy as np

from benchmarks.reporting import Figure
from featurestore.array_types import Floats
from interference.trial.confidence_sequence import POD_TUNING, ArmDifference, compare_arms
from interference.trial.scores import LatencySeries, score_pods

_RUNS: Final = 250
_DAYS: Final = 180
_REPLICAS: Final = 6
_NODES: Final = 20
_HOLDOUT_SHARES: Final = (0.5, 0.2)
_DAY_MS: Final = 86_400_000
_FOLLOW_UP_MS: Final = 7_200_000
#: The scale of the noise in a pod's mean log latency.
_POD_NOISE: Final = 0.045


@dataclass(frozen=True, slots=True)
class Effect:
    """A change in latency that affects only held-out pods.

    Attributes:
        factor: The factor on the latency of an affected pod. Below 1, the advice does harm.
        pod_share: The share of the held-out pods that run next to the aggressor.
        day_share: The share of the days on which the aggressor is busy.
        is_noisy: Whether the nodes differ twice as much, and the noise has outliers.
    """

    factor: float
    pod_share: float = 1.0
    day_share: float = 1.0
    is_noisy: bool = False


_EFFECTS: Final = {
    "every pod is 20 % faster": Effect(1.25),
    "every pod is 20 % faster, noisy": Effect(1.25, is_noisy=True),
    "20 % faster on average": Effect(1.25**3, pod_share=1 / 3),
    "20 % faster on average, noisy": Effect(1.25**3, pod_share=1 / 3, is_noisy=True),
    "2.4 % faster on average": Effect(1.5, pod_share=0.2, day_share=0.3),
    "every pod is 25 % slower": Effect(0.8),
}


def run(scale: float) -> list[Figure]:
    """Simulate 250 trials, times `scale`, for each effect and hold-out share. Infinite days mean no verdict."""
    seeds = range(max(10, round(_RUNS * scale)))
    figures = []
    for name, effect in _EFFECTS.items():
        true_difference = -effect.pod_share * effect.day_share * np.log(effect.factor)
        for share in _HOLDOUT_SHARES:
            trials = [_simulate_trial(effect, share, seed) for seed in seeds]
            days = [_count_days_to_verdict(trial) for trial in trials]
            median, slow = np.quantile(days, [0.5, 0.9], method="higher").tolist()
            has_missed = [np.any((trial.low > true_difference) | (trial.high < true_difference)) for trial in trials]
            note = (
                f"90th percentile {slow:g}; no verdict in {np.isinf(days).mean():.0%};"
                f" the interval ever missed the truth in {np.mean(has_missed):.0%}"
            )
            figures.append(Figure(f"median time, {share:.0%} held out: {name}", median, "days", note=note))
    return figures


def _simulate_trial(effect: Effect, holdout_share: float, seed: int) -> ArmDifference:
    rng = np.random.default_rng(seed)

    def draw_noise(*shape: int) -> Floats:
        return rng.standard_t(2, shape) if effect.is_noisy else rng.standard_normal(shape)

    pod = np.arange(_DAYS * _REPLICAS)
    day = pod // _REPLICAS
    node = rng.integers(_NODES, size=len(pod))
    is_held_out = rng.random(len(pod)) < holdout_share
    meets_aggressor = is_held_out & (rng.random(len(pod)) < effect.pod_share)
    is_busy_day = rng.random(_DAYS) < effect.day_share

    node_spread = 0.2 if effect.is_noisy else 0.1
    node_levels = node_spread * (rng.standard_normal(_NODES) + draw_noise(_DAYS, _NODES) / 2)
    log_latency = node_levels[day, node] + _POD_NOISE * draw_noise(len(pod))
    log_latency[meets_aggressor & is_busy_day[day]] += np.log(effect.factor)

    start = day * _DAY_MS
    end = start + _FOLLOW_UP_MS
    series = LatencySeries(
        workload=np.zeros_like(pod), version=day, pod=pod, slot=day, start=start, end=end, log_latency=log_latency
    )
    scores, _ = score_pods(series, pod, start, end, _FOLLOW_UP_MS)
    return compare_arms(scores, ~is_held_out, np.full(len(pod), holdout_share), POD_TUNING)


def _count_days_to_verdict(trial: ArmDifference) -> float:
    deciding_pods = np.flatnonzero((trial.low > 0) | (trial.high < 0))
    return float(deciding_pods[0] // _REPLICAS + 1) if len(deciding_pods) else np.inf
