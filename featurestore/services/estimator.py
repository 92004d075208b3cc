"""The estimator that learns slowdowns from time windows, and its verdicts.

The changes (see `comparisons`) decide whether a neighbour is an aggressor. The levels, within and between pods,
correct the size, must agree before a neighbour is cleared, and are the only evidence on a steady neighbour.

References:
    Hausman, Econometrica 46 (1978) 1251 (an efficient estimate is kept unless a consistent one contradicts it).
"""

from collections.abc import Callable, Iterable
from typing import Self, TypeAlias

import numpy as np
import pandas as pd

from featurestore.array_types import Floats
from featurestore.services.posterior import infer_slowdowns
from featurestore.services.prior import default_prior, fit_prior, sizing_prior
from featurestore.services.regression import fit_window_victim
from featurestore.services.types import CLEARED, FOUND, LIKELY, Likelihood, WindowDesign, WindowFit, WindowOptions

#: Applies a picklable function to each design and returns the results in any order, like the built-in `map`.
MapVictims: TypeAlias = Callable[[Callable[[WindowDesign], WindowFit], Iterable[WindowDesign]], Iterable[WindowFit]]

#: The prior and the evidence improve each other, and have converged after this many rounds.
_PRIOR_ROUNDS = 2
#: The slowdown at the busy usage is extrapolated from other usage levels, with about this relative error.
_MIN_RELATIVE_ERROR = 0.15
#: A pair with a larger standard error is unknown, unless it is found or its slowdown exceeds that error.
_MAX_ERROR = 0.2
#: The highest probability that the levels alone can give, unless many nodes confirm them with the second one.
_SUSPECTED, _CONFIRMED = 0.85, 0.99
#: A pair is cleared only if the levels would have shown a slowdown of this size.
_VISIBLE_SLOWDOWN = 0.25
#: Changes say little about a neighbour that was busy in fewer separate periods.
_MIN_EPISODES = 3.0
#: The levels give the size if they exceed the changes by this factor, for the median pair or clearly for this one.
_ATTENUATION = 1.25

_SIZES = ["slowdown", "low", "high"]


class WindowModel:
    """Regresses each workload's latency on the resource usage of its neighbours.

    `fit` runs one independent regression per victim. `predict` combines them by empirical Bayes.

    Attributes:
        options: Hyperparameters.
        fits_: The regression results, in order of victim code.
    """

    def __init__(self, options: WindowOptions | None = None, *, map_victims: MapVictims = map) -> None:
        """Create an unfitted model. `map_victims` decides where the regressions run."""
        self.options = options or WindowOptions()
        self._map_victims = map_victims
        self.fits_: list[WindowFit] = []

    def fit(self, designs: Iterable[WindowDesign], /) -> Self:
        """Fit from scratch, with one regression for each victim."""
        self.fits_ = sorted(self._map_victims(fit_window_victim, designs), key=lambda fit: fit.victim)
        return self

    def predict(self) -> pd.DataFrame:
        """Return one row per victim and neighbour, indexed by their workload codes. There must be a fit.

        The columns `slowdown`, `low`, `high` and `probability` are no verdict if `note` is set. `resource` is
        the index in `RESOURCES` of the usage that explains the slowdown best. `burst_windows` and `is_steady`
        describe that usage, and `reacts` says whether the victim follows its changes.
        """
        victims, neighbours = [fit.victim for fit in self.fits_], [fit.changes.neighbours for fit in self.fits_]
        priors = [default_prior(entry) for entry in neighbours]
        for _ in range(_PRIOR_ROUNDS):
            evidence = [
                infer_slowdowns(fit.changes, prior).evidence for fit, prior in zip(self.fits_, priors, strict=True)
            ]
            priors = fit_prior(victims, neighbours, evidence)
        summaries = [self._summarize_fit(fit, prior) for fit, prior in zip(self.fits_, priors, strict=True)]
        changes, levels, traits = (
            pd.concat(frames, keys=victims, names=["victim", "aggressor"]) for frames in zip(*summaries, strict=True)
        )
        return _judge(changes, levels, traits)

    def _summarize_fit(self, fit: WindowFit, prior: Floats) -> tuple[pd.DataFrame, ...]:
        """Return the posteriors from the changes and from the levels, and the traits of the neighbours."""
        neighbours = fit.changes.neighbours
        traits = pd.DataFrame(
            {name: getattr(neighbours, name) for name in ("max_slowdown", "burst_windows", "has_contrast")}
            | {"is_steady": ~neighbours.varies.any(axis=1)},
            neighbours.workload,
        )
        changes = self._summarize(fit.changes, prior)
        is_likely = ((changes["probability"] >= LIKELY) & ~traits["is_steady"]).to_numpy()
        levels = self._summarize(fit.levels, sizing_prior(neighbours, changes["resource"].to_numpy(), is_likely))
        pods = self._summarize(fit.pods, default_prior(neighbours))
        is_stronger = ~is_likely & (pods["probability"] > levels["probability"].clip(lower=LIKELY))
        return changes, levels.mask(traits["is_steady"] | is_stronger, pods, axis=0), traits

    def _summarize(self, likelihood: Likelihood, prior: Floats) -> pd.DataFrame:
        posterior, tail = infer_slowdowns(likelihood, prior), (1 - self.options.interval) / 2
        sizes = posterior.quantiles((0.5, tail, 1 - tail), max(likelihood.misalignment, _MIN_RELATIVE_ERROR))
        columns = {
            **dict(zip(_SIZES, sizes, strict=True)),
            "probability": posterior.probability,
            "error": np.where(likelihood.neighbours.usable, posterior.error, np.inf).min(axis=1),
            "resource": posterior.mean.argmax(axis=1),
            "blocks": likelihood.blocks,
        }
        return pd.DataFrame(columns, likelihood.neighbours.workload)


def _judge(changes: pd.DataFrame, levels: pd.DataFrame, traits: pd.DataFrame) -> pd.DataFrame:
    """Combine the evidence on each pair into the table of `WindowModel.predict`."""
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
    # About one window of each burst is blurred by the sampling of usage and latency.
    pairs["high"] *= 1 + 1 / traits["burst_windows"]

    is_visible = (levels["error"] < _VISIBLE_SLOWDOWN / 2) & (levels["probability"] < LIKELY)
    is_harmless, is_harmful = pairs["probability"] <= CLEARED, pairs["probability"] >= LIKELY
    is_supported = (pairs["probability"] >= FOUND) | (is_harmful & (pairs["slowdown"] > pairs["error"]))
    is_undecided = ((pairs["error"] > _MAX_ERROR) & ~is_supported) | (is_harmless & ~is_visible)
    reasons = {  # The first that holds is the note.
        "usage_too_small": is_harmful & (pairs["slowdown"] > traits["max_slowdown"]),
        "steady_usage": is_undecided & is_steady,
        "levels_disagree": is_undecided & is_refuted & (levels["probability"] >= LIKELY),
        "too_little_evidence": is_undecided,
    }
    pairs["note"] = np.select(list(reasons.values()), list(reasons), "")
    return (
        pairs[[*_SIZES, "probability", "resource", "note"]]
        .join(traits[["burst_windows", "is_steady"]])
        .assign(reacts=is_likely)
    )
