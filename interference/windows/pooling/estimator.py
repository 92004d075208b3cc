"""Turn the pooled evidence on latency into an estimate, and check how far it can be trusted.

The changes (see `comparisons`) decide whether a neighbour is an aggressor. The levels, within and between pods,
correct the size, must agree before a neighbour is cleared, and are the only evidence on a steady neighbour.
"""

from collections.abc import Iterator

import numpy as np
import pandas as pd

from featurestore.array_types import Floats
from featurestore.records.verdicts import THRESHOLDS
from interference.windows.latency.posterior import SlowdownPosterior, spread_prior, update_prior
from interference.windows.latency.prior import MIN_EFFECT, default_prior, fit_prior, largest_slowdown, sizing_prior
from interference.windows.pooling.evidence import RELATIVE_ERROR, build_interval
from interference.windows.pooling.latency_evidence import read_resources
from interference.windows.types import RESOURCES, VictimNeighbours, WindowOptions

#: The columns that hold a slowdown and its interval.
SIZES = ["slowdown", "low", "high"]

#: Pairs whose posteriors are in memory at a time.
_BATCH = 500
#: The usual time between two samples of a counter. Longer windows are hardly blurred.
_SAMPLING_S = 30.0
#: The load gives the resource too if its estimate exceeds the pairwise one by this factor.
_ATTENUATION = 1.25
#: A comparison with a larger standard error had nothing to compare.
_NO_INFORMATION_ERROR = 10.0
#: The 95th percentile of the standard normal distribution.
_Z_95 = 1.645


def estimate_pairs(evidence: pd.DataFrame, window_s: float, options: WindowOptions) -> pd.DataFrame:
    """Estimate the slowdown of all pairs together, by empirical Bayes.

    Args:
        evidence: Rows of `pool_latency`, either all of the mean or all of the tail. There must be some, and
            each must have a usable resource.
        window_s: Length of the windows in seconds.
        options: Hyperparameters.

    Returns:
        A table with the same index. It has `SIZES`, and the fields of `PairChecks` that depend on the estimate.
        `resource_index` is the index in `RESOURCES` of the usage that explains the slowdown best, and `reacts` says
        whether the victim follows the changes of that usage.
    """
    names = pd.concat([evidence["victim"], evidence["aggressor"]])
    codes, _ = pd.factorize(names, sort=True)
    victim, aggressor = np.split(codes, 2)
    usable = read_resources(evidence, "usable") > 0
    varies = read_resources(evidence, "varies") > 0
    usage = read_resources(evidence, "usage")
    neighbours = VictimNeighbours(workload=aggressor, usable=usable, varies=varies, usage=usage)
    is_steady = pd.Series(~varies.any(axis=1), evidence.index)

    def summarize(comparison: str, prior: Floats) -> pd.DataFrame:
        return _summarize(evidence, comparison, prior, options.interval)

    default = default_prior(neighbours)
    likelihoods = [batch.class_likelihood for batch in _update_in_batches(evidence, "changes", default)]
    learned_prior = fit_prior(victim, neighbours, np.concatenate(likelihoods))
    changes = summarize("changes", learned_prior)
    reacts = changes["probability"].ge(THRESHOLDS.likely) & ~is_steady

    resource = changes["resource_index"].to_numpy(np.int64)
    within_pods = summarize("levels", sizing_prior(neighbours, resource, reacts.to_numpy()))
    between_pods = summarize("pods", default)
    pods_show_more = between_pods["probability"] > within_pods["probability"].clip(lower=THRESHOLDS.likely)
    uses_pods = (pods_show_more & ~reacts) | is_steady
    levels = within_pods.mask(uses_pods, between_pods, axis=0)
    return _combine_comparisons(changes, levels, evidence.assign(is_steady=is_steady, reacts=reacts), window_s)


def add_load(pairs: pd.DataFrame, evidence: pd.DataFrame, options: WindowOptions) -> pd.DataFrame:
    """Raise the sizes of the likely aggressors to what their load explains, and flag the harmful loads.

    The pairwise fit adjusts for crowding and is nearly linear, so it misses most of the harm on a large, full node.
    """
    slowdown = evidence["load_slowdown"]
    margin = _Z_95 * evidence["load_error"]
    is_clear = slowdown > margin
    is_likely = pairs["probability"] >= THRESHOLDS.likely
    is_large = is_clear & (slowdown >= THRESHOLDS.found_from_load)
    adds_heavy_load = is_large & (slowdown - margin > MIN_EFFECT) & evidence["load_is_heavy"]
    is_from_load = (is_likely | adds_heavy_load) & is_clear & (slowdown > pairs["slowdown"])
    mainly_load = is_from_load & (slowdown > _ATTENUATION * pairs["slowdown"])
    sizes = build_interval(slowdown, evidence["load_error"], options)
    sizes["high"] = sizes["high"].clip(lower=pairs["high"])
    pairs = pairs.assign(load_harms=slowdown + margin >= MIN_EFFECT)
    pairs["adds_heavy_load"] = adds_heavy_load
    pairs["adds_untested_load"] = is_large & evidence["load_is_untested"]
    pairs[SIZES] = pairs[SIZES].mask(is_from_load, sizes, axis=0)
    pairs["resource_index"] = pairs["resource_index"].mask(mainly_load, RESOURCES.index("cpu"))
    return pairs


def _combine_comparisons(
    changes: pd.DataFrame, levels: pd.DataFrame, evidence: pd.DataFrame, window_s: float
) -> pd.DataFrame:
    """Return the table of `estimate_pairs`, given two summaries and the evidence with `is_steady` and `reacts`."""
    is_steady = evidence["is_steady"]
    reacts = evidence["reacts"]
    changes_refute = ~is_steady & (changes["probability"] <= THRESHOLDS.unlikely)
    required_of_levels = np.where(changes_refute, THRESHOLDS.found_from_levels, THRESHOLDS.likely)
    only_levels_show = ~reacts & (levels["probability"] >= required_of_levels)
    is_from_levels = is_steady | only_levels_show
    chosen = changes.mask(is_from_levels, levels, axis=0)

    is_attenuated = reacts & (levels["slowdown"] > changes["slowdown"])
    sizes = chosen[SIZES].mask(is_attenuated, levels[SIZES], axis=0)
    pairs = _correct_for_sampling(sizes, evidence, window_s)

    levels_suspect = levels["probability"] >= THRESHOLDS.likely
    levels_are_precise = 2 * levels["error"] < THRESHOLDS.visible_slowdown
    is_bounded = chosen["upper_bound"] < THRESHOLDS.excluded_slowdown
    pairs["probability"] = chosen["probability"]
    pairs["resource_index"] = chosen["resource_index"]
    pairs["reacts"] = reacts
    pairs["is_steady"] = is_steady
    pairs["has_contrast"] = evidence["has_contrast"]
    pairs["has_no_control"] = levels["error"] > _NO_INFORMATION_ERROR
    pairs["is_from_levels"] = is_from_levels
    pairs["levels_agree"] = reacts & (levels["slowdown"] > 2 * levels["error"])
    pairs["levels_disagree"] = changes_refute & levels_suspect
    pairs["is_noisy"] = chosen["error"] > THRESHOLDS.max_error
    pairs["exceeds_error"] = pairs["slowdown"] > chosen["error"]
    pairs["exceeds_usage"] = pairs["slowdown"] > largest_slowdown(read_resources(evidence, "usage"))
    pairs["needs_exclusion"] = True
    pairs["excludes_harm"] = is_bounded & levels_are_precise & ~levels_suspect
    return pairs


def _update_in_batches(evidence: pd.DataFrame, comparison: str, prior: Floats) -> Iterator[SlowdownPosterior]:
    information = read_resources(evidence, f"{comparison}_information")
    shift = read_resources(evidence, f"{comparison}_shift")
    usable = read_resources(evidence, "usable") > 0
    for first in range(0, len(evidence), _BATCH):
        rows = slice(first, first + _BATCH)
        yield update_prior(spread_prior(prior[rows]), information[rows], shift[rows], usable[rows])


def _summarize(evidence: pd.DataFrame, comparison: str, prior: Floats, interval: float) -> pd.DataFrame:
    """Summarise one comparison's posterior, and add the standard `error` and the `upper_bound` without a prior."""
    batches = []
    for posterior in _update_in_batches(evidence, comparison, prior):
        sizes = posterior.summarize(interval, RELATIVE_ERROR)
        batch = pd.DataFrame(sizes.T, columns=SIZES)
        batch["probability"] = posterior.probability
        batch["resource_index"] = posterior.mean.argmax(axis=1)
        batches.append(batch)
    summary = pd.concat(batches).set_axis(evidence.index)

    information = read_resources(evidence, f"{comparison}_information")
    information = np.maximum(information * read_resources(evidence, "usable"), 1e-6)
    shift = read_resources(evidence, f"{comparison}_shift")
    best_measured = np.arange(len(summary)), information.argmax(axis=1)
    error = information[best_measured] ** -0.5
    # A speed-up is noise, and must not make up for a large error.
    estimate = np.maximum(shift[best_measured] * error**2, 0.0)
    return summary.assign(error=error, upper_bound=estimate + _Z_95 * error)


def _correct_for_sampling(sizes: pd.DataFrame, evidence: pd.DataFrame, window_s: float) -> pd.DataFrame:
    """Raise the sizes, because the sampling of usage and latency blurs up to one window of each burst."""
    # slowdown *= 1 + min(sampling interval / window, 1) ** 2 / (2 * windows per burst)
    burst_windows = evidence["burst_windows"]
    blurred_windows = min(_SAMPLING_S / window_s, 1) ** 2 / 2
    slowdown = sizes["slowdown"] * (1 + blurred_windows / burst_windows)
    high = sizes["high"] * (1 + 1 / burst_windows)
    return sizes.assign(slowdown=slowdown, high=high)
