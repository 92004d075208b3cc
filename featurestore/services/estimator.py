"""Turn the pooled evidence on each pair into an estimate and a verdict.

The changes (see `comparisons`) decide whether a neighbour is an aggressor. The levels, within and between pods,
correct the size, must agree before a neighbour is cleared, and are the only evidence on a steady neighbour.

References:
    Hausman, Econometrica 46 (1978) 1251 (an efficient estimate is kept unless a consistent one contradicts it).
"""

from collections.abc import Iterator

import numpy as np
import pandas as pd

from featurestore.array_types import Floats
from featurestore.services.design import estimate_misalignment
from featurestore.services.posterior import SlowdownPosterior, spread_prior, update_prior
from featurestore.services.prior import default_prior, fit_prior, largest_slowdown, sizing_prior
from featurestore.services.slices import read_resources
from featurestore.services.types import CLEARED, FOUND, LIKELY, RESOURCES, Neighbours, WindowOptions

#: Pairs whose posteriors are in memory at a time.
_BATCH = 500
#: The slowdown at the busy usage is extrapolated from other usage levels, with about this relative error.
_MIN_RELATIVE_ERROR = 0.15
#: The usual time between two samples of a counter. Longer windows are hardly blurred.
_SAMPLING_S = 30.0
#: A pair with a larger standard error is unknown, unless it is found or its slowdown exceeds that error.
_MAX_ERROR = 0.2
#: The highest probability that the levels alone can give, unless many nodes confirm them with the second one.
_SUSPECTED, _CONFIRMED = 0.85, 0.99
#: A pair is cleared only if the levels would have shown the first slowdown, and if its own data excludes the second
#: with 95 % confidence. The prior alone, which says that most neighbours are harmless, must clear nobody.
_VISIBLE_SLOWDOWN, _EXCLUDED_SLOWDOWN = 0.25, 0.1
#: Changes say little about a neighbour that was busy in fewer separate periods.
_MIN_EPISODES = 3.0
#: The levels give the size if they exceed the changes by this factor, for the median pair or clearly for this one.
_ATTENUATION = 1.25
#: A light user has less than this `Neighbours.usage`, and a much heavier one this many times as much.
_LIGHT_USAGE, _MUCH_HEAVIER = 0.5, 4.0

_SIZES = ["slowdown", "low", "high"]


def estimate_pairs(evidence: pd.DataFrame, window_s: float, options: WindowOptions) -> pd.DataFrame:
    """Estimate the slowdown of all pairs together, by empirical Bayes.

    Args:
        evidence: Rows of `slices.pool_evidence`, either all of the mean or all of the tail. There must be some, and
            each must have a usable resource.
        window_s: Length of the windows in seconds.
        options: Hyperparameters.

    Returns:
        A table with the same index. The columns `slowdown`, `low`, `high` and `probability` are no verdict if `note`
        is set. `resource` is the index in `RESOURCES` of the usage that explains the slowdown best. `is_steady` says
        whether that usage is steady, and `reacts` whether the victim follows its changes.
    """
    victim, aggressor = np.split(
        pd.factorize(pd.concat([evidence["victim"], evidence["aggressor"]]), sort=True)[0], 2
    )
    usable, varies, usage = (read_resources(evidence, name) for name in ("usable", "varies", "usage"))
    neighbours = Neighbours(workload=aggressor, usable=usable > 0, varies=varies > 0, usage=usage)
    traits = evidence[["burst_windows", "has_contrast", "peak_slowdown"]].assign(
        max_slowdown=largest_slowdown(usage),
        is_steady=varies.sum(axis=1) == 0,
        blurred_windows=min(_SAMPLING_S / window_s, 1) ** 2 / 2,
    )
    batches = [slice(first, first + _BATCH) for first in range(0, len(evidence), _BATCH)]
    relative_error = max(estimate_misalignment(window_s), _MIN_RELATIVE_ERROR)

    def update(comparison: str, prior: Floats) -> Iterator[SlowdownPosterior]:
        information, shift = (read_resources(evidence, f"{comparison}_{name}") for name in ("information", "shift"))
        for rows in batches:
            yield update_prior(spread_prior(prior[rows]), information[rows], shift[rows], neighbours.usable[rows])

    def summarize(comparison: str, prior: Floats) -> pd.DataFrame:
        columns = [
            (*each.summarize(options.interval, relative_error), each.probability, each.mean.argmax(axis=1))
            for each in update(comparison, prior)
        ]
        table = pd.DataFrame(np.hstack(columns).T, evidence.index, [*_SIZES, "probability", "resource"])
        information = np.maximum(read_resources(evidence, f"{comparison}_information") * usable, 1e-6)
        best = np.arange(len(table)), information.argmax(axis=1)
        error = information[best] ** -0.5
        shift = read_resources(evidence, f"{comparison}_shift")[best]
        upper_bound = shift * error**2 + 1.645 * error
        return table.assign(error=error, upper_bound=upper_bound, blocks=evidence[f"{comparison}_blocks"])

    default = default_prior(neighbours)
    likelihood = np.concatenate([each.class_likelihood for each in update("changes", default)])
    changes = summarize("changes", fit_prior(victim, neighbours, likelihood))
    is_likely = ((changes["probability"] >= LIKELY) & ~traits["is_steady"]).to_numpy()
    levels = summarize("levels", sizing_prior(neighbours, changes["resource"].to_numpy(np.int64), is_likely))
    pods = summarize("pods", default)
    is_stronger = ~is_likely & (pods["probability"] > levels["probability"].clip(lower=LIKELY))
    return _judge(changes, levels.mask(traits["is_steady"] | is_stronger, pods, axis=0), traits)


def doubt_light_users(pairs: pd.DataFrame, evidence: pd.DataFrame) -> "pd.Series[float]":
    """Return the probabilities of `estimate_pairs`, lowered for the neighbours that may only react to their victim.

    Timing cannot tell an aggressor from a log shipper that works harder next to a slow pod. A light user is therefore
    only suspected if it acts through the CPU, and its victim tolerates a much heavier user of that.
    """
    cpu = evidence["usage_cpu"]
    tolerated = cpu.where(pairs["probability"] <= CLEARED).groupby(evidence["victim"]).transform("max")
    is_light = np.fmax.reduce(read_resources(evidence, "usage"), axis=1) < _LIGHT_USAGE
    is_doubtful = pairs["resource"].eq(RESOURCES.index("cpu")) & is_light & (_MUCH_HEAVIER * cpu < tolerated)
    return pairs["probability"].clip(upper=np.where(is_doubtful, _SUSPECTED, 1.0))


def _judge(changes: pd.DataFrame, levels: pd.DataFrame, traits: pd.DataFrame) -> pd.DataFrame:
    """Combine the evidence on each pair into the table of `estimate_pairs`."""
    is_steady = traits["is_steady"]
    is_likely = (changes["probability"] >= LIKELY) & ~is_steady
    is_refuted = ~is_steady & (changes["blocks"] >= _MIN_EPISODES) & (changes["probability"] <= CLEARED)
    is_suspected = ~is_likely & (levels["probability"] >= np.where(is_refuted, _CONFIRMED, LIKELY))

    pairs = changes.mask(is_steady | is_suspected, levels, axis=0)
    is_confirmed = is_steady & traits["has_contrast"] & (pairs["probability"] >= _CONFIRMED)
    pairs.loc[is_suspected & ~is_confirmed, "probability"] = pairs["probability"].clip(upper=_SUSPECTED)
    # The two fits share their data, so clear levels only double the odds.
    agree = is_likely & (levels["slowdown"] > 2 * levels["error"])
    pairs.loc[agree, "probability"] = 2 * changes["probability"] / (1 + changes["probability"])

    ratio = levels["slowdown"] / changes["slowdown"]
    is_attenuated = ratio[is_likely & (changes["probability"] >= FOUND)].median() > _ATTENUATION
    is_larger = ratio > 1 if is_attenuated else levels["low"] > _ATTENUATION * changes["slowdown"]
    pairs[_SIZES] = pairs[_SIZES].mask(is_likely & is_larger, levels[_SIZES], axis=0)
    # Up to one window of each burst is blurred by the sampling of usage and latency.
    pairs["slowdown"] *= 1 + traits["blurred_windows"] / traits["burst_windows"]
    # On a full node, usage says little about the harm, and a fitted line can exceed all that was observed.
    peak = traits["peak_slowdown"].where(traits["peak_slowdown"] > pairs["low"])
    pairs["slowdown"] = pairs["slowdown"].clip(upper=peak)
    pairs["high"] *= 1 + 1 / traits["burst_windows"]

    is_visible = (levels["error"] < _VISIBLE_SLOWDOWN / 2) & (levels["probability"] < LIKELY)
    # A steady neighbour is never cleared, because the replicas without it may have an aggressor of their own.
    is_visible &= (pairs["upper_bound"] < _EXCLUDED_SLOWDOWN) & ~is_steady
    is_harmless = pairs["probability"] <= CLEARED
    is_harmful = pairs["probability"] >= LIKELY
    is_supported = (pairs["probability"] >= FOUND) | (is_harmful & (pairs["slowdown"] > pairs["error"]))
    is_undecided = ((pairs["error"] > _MAX_ERROR) & ~is_supported) | (is_harmless & ~is_visible)
    reasons = {  # The first that holds is the note.
        "usage_too_small": is_harmful & (pairs["slowdown"] > traits["max_slowdown"]),
        "steady_usage": is_undecided & is_steady,
        "levels_disagree": is_undecided & is_refuted & (levels["probability"] >= LIKELY),
        "too_little_evidence": is_undecided,
    }
    pairs["note"] = np.select(list(reasons.values()), list(reasons), "")
    return pairs[[*_SIZES, "probability", "resource", "note"]].assign(is_steady=is_steady, reacts=is_likely)
