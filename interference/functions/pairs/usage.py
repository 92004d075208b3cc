"""Guess the functions' factors from their resource usage, before any run is seen."""

from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from featurestore.array_types import Floats, Mask
from featurestore.numeric.queueing import NodeLoad, predict_sharing
from interference.functions.pairs.records import PairRecords
from interference.functions.thresholds import MODEL

#: The equally likely cores of a function whose usage is unknown.
_CANDIDATE_CORES = np.array([0.02, 0.1, 0.3, 0.6, 1.0, 1.0, 1.0, 2.0])
#: The formula is evaluated at these cores, and interpolated between them.
_CORES = np.append(np.geomspace(0.001, 1.0, 7), np.geomspace(1.0, 256.0, 33)[1:])
#: A function's share of a contended CPU follows its request only between these multiples of the median request. The
#: upper one is nearer, because a culprit that is rarely runnable takes little, whatever its request.
_REQUEST_RATIOS = (0.1, 3.0)
#: This rate of disk or network traffic, in bytes a second, makes a function as busy as a whole core does.
_BUSY_RATE = 1e7
#: Even an idle function is this busy.
_MIN_BUSY = 0.03
#: CPU sharing is left out of the model if it predicts less than this for every pair.
_NEGLIGIBLE_SLOWDOWN = 0.01


@dataclass(frozen=True, slots=True, kw_only=True)
class Usage:
    """The usage of all functions, with NaN for unknown values, and the nodes on which they run.

    Attributes:
        amounts: CPU cores, memory bytes, and network and disk bytes a second while it runs, shape (F, 4).
        is_measured: Whether that was measured, and so includes the time in which it waited for a CPU, shape (F,).
        request: Its pods' CPU request in cores, shape (F,).
        limit: Their CPU limit.
        nodes: The nodes whose size is known.
    """

    amounts: Floats
    is_measured: Mask | np.bool = np.False_
    request: Floats | float = np.nan
    limit: Floats | float = np.nan
    nodes: NodeLoad = field(default_factory=lambda: NodeLoad(*np.zeros((3, 0))))

    @property
    def are_nodes_full(self) -> bool:
        """Whether the nodes are usually so full that a busy function looks idle."""
        return bool(len(self.nodes.capacity) and np.mean(self.nodes.busy / self.nodes.capacity) >= MODEL.full_load)


class UsageGuess(NamedTuple):
    """The prior guesses of the factors. C is the number of a function's candidate cores.

    Attributes:
        cores: The cores that each function uses while it runs alone, or NaN, shape (F,).
        activity: How busy it is, up to 1, shape (F,). Busy functions can collide in caches or on a disk.
        sharing: Its sensitivity and its pressure through a shared CPU, shape (2, F, C). None if they are negligible.
    """

    cores: Floats
    activity: Floats
    sharing: Floats | None


def guess_factors(usage: Usage, records: PairRecords) -> UsageGuess:
    """Apply processor sharing to the functions' cores and requests."""
    measured = usage.amounts[:, 0]
    most = np.fmin(usage.limit, usage.nodes.capacity.max(initial=0.0) or np.inf) * np.ones(len(measured))
    has_estimate = np.isfinite(records.estimate)
    is_lower_bound = np.isnan(measured) | (usage.is_measured & usage.are_nodes_full)

    def list_candidates(cores: Floats) -> Floats:
        guesses = np.fmax(cores[:, None], _CANDIDATE_CORES * is_lower_bound[:, None])
        return np.asarray(np.minimum(guesses, most[:, None]))

    cores = measured
    sharing = None
    if len(usage.nodes.capacity) and len(cores):
        request = np.ma.masked_invalid(usage.request * np.ones(len(cores)))
        ratio = np.ma.filled(request / np.ma.median(request), 1.0).clip(*_REQUEST_RATIOS)
        # The formula is reduced to a product, by averaging each role over the cluster's functions.
        slowdown = predict_sharing(_CORES[:, None], _CORES, usage.nodes)
        nearest = np.abs(np.log(_CORES / np.maximum(list_candidates(cores), 1e-9)[..., None])).argmin(axis=-1)
        counts = np.bincount(nearest.ravel(), minlength=len(_CORES)) / nearest.size
        suffers = slowdown @ counts
        causes = counts @ slowdown / (counts @ suffers + 1e-12)
        for _ in range(20):
            candidates = list_candidates(cores)
            sharing = np.array([np.interp(candidates, _CORES, side) for side in (suffers, causes)])
            sharing *= np.array([1 / ratio, ratio])[..., None]
            # Neighbours lengthen a run, so its CPU time per second understates the cores that it uses alone.
            sensitivity, pressure = sharing.mean(axis=2)
            predicted = sensitivity[records.victim] * pressure[records.aggressor]
            added = records.exposure * np.where(has_estimate, np.expm1(records.estimate), predicted)
            alone = measured * (1.0 + np.maximum(np.bincount(records.victim, added, len(cores)), 0.0))
            # Nothing shows a second thread unless it used more than one core.
            cores = np.where(usage.is_measured, np.minimum(alone, np.where(measured > 1.05, most, 1.0)), measured)
        if sensitivity.max() * pressure.max() < _NEGLIGIBLE_SLOWDOWN:
            sharing = None
    traffic = np.nansum(usage.amounts[:, 2:], axis=1) / _BUSY_RATE
    activity = np.minimum(_MIN_BUSY + list_candidates(cores).mean(axis=1) + traffic, 1.0)
    return UsageGuess(cores, activity, sharing)
