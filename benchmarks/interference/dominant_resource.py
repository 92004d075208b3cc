"""How well the dominant resource of a function is told, measured and guessed, beside what can be told at all."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray
from scipy import sparse, special
from sklearn.metrics import f1_score

from benchmarks.interference.metrics import Floats
from benchmarks.reporting import Figure
from benchmarks.simulation import cluster
from featurestore.features import classifier, profiles
from featurestore.model.types import VictimFit

_NAMES = np.array([*profiles.RESOURCES, "mixed"])
#: Functions drawn from the simulator's law, for the informed row; how much the mixed ones may weigh there.
_DRAWN = 40_000
_WEIGHTS = (0.5, 1.0, 1.5, 2.0, 3.0, 5.0)


def told(worlds: Sequence[cluster.Scenario], fits: Sequence[Sequence[VictimFit]]) -> list[Figure]:
    """Return macro-F1 of the dominant class where measured, and where a fifth of the functions is not measured.

    A measured share is off by 15 % for good (`simulator.world`). *naive* names the largest share whatever the second
    is, *constant* the most frequent class. *informed* knows the law by which demands and the error come about and
    names the likeliest class, the mixed ones weighed as is best in hindsight: no reading of these shares tells much
    more.
    """
    truth = [_named(world.demand) for world in worlds]
    named = [_named(world.profile) for world in worlds]
    rows = {"naive": [_NAMES[world.profile.argmax(axis=1)] for world in worlds]}
    rows["constant"] = [np.full(len(own), _most(own)) for own in truth]
    chances = _chances(worlds)
    informed = [[_likeliest(chance, weight) for chance in chances] for weight in _WEIGHTS]
    rows["informed"] = max(informed, key=lambda names: float(np.mean(_scores(truth, names))))
    measured = _scores(truth, named)
    beside = {"aim": 0.95, "worst seed": min(measured)}
    beside |= {name: float(np.mean(_scores(truth, names))) for name, names in rows.items()}
    value, naive = float(np.mean(measured)), beside["naive"]
    wrong = np.concatenate(truth) != np.concatenate(named)
    mixed = (np.concatenate(truth) == "mixed") != (np.concatenate(named) == "mixed")
    note = f"{wrong.sum()} of {len(wrong)} functions wrong, {mixed.sum()} of them about mixed"
    guessed, majority = guessed_apart(fits, named)
    return [
        Figure(
            "macro-F1 of the dominant class, measured", value, "", naive, goal=">= 0.95", met=value >= 0.95,
            note=note, beside=beside,
        ),
        Figure(
            "macro-F1 of the dominant class, held out", float(np.nanmean(guessed)), "", float(np.nanmean(majority)),
            goal="above the majority class", met=float(np.nanmean(guessed)) > float(np.nanmean(majority)),
            beside={"worst seed": float(np.nanmin(guessed)), "constant": float(np.nanmean(majority))},
        ),
    ]  # fmt: skip


def _named(shares: Floats) -> NDArray[np.str_]:
    return np.array([profiles.find_dominant_resource(row) for row in shares])


def _most(names: NDArray[np.str_]) -> str:
    present, counts = np.unique(names, return_counts=True)
    return str(present[np.argmax(counts)])


def _scores(truth: Sequence[NDArray[np.str_]], names: Sequence[NDArray[np.str_]]) -> list[float]:
    return [
        float(f1_score(one, two, average="macro", zero_division=0)) for one, two in zip(truth, names, strict=True)
    ]


def _chances(worlds: Sequence[cluster.Scenario]) -> list[Floats]:
    """Return the probability [F, 5] of each class given the measured shares of each world's functions."""
    drawn = cluster.draw_scenario(1, cluster.ScenarioConfig(functions=400, nodes=8)).demand
    some = [
        cluster.draw_scenario(seed, cluster.ScenarioConfig(functions=400)).demand
        for seed in range(2, _DRAWN // 400 + 1)
    ]
    demand = np.concatenate([drawn, *some])
    own = _named(demand)
    found = []
    for world in worlds:
        off = np.log(world.profile)[:, None] - np.log(demand + cluster.PROFILE_LEAST)
        chance = special.softmax(-0.5 * np.square(off / cluster.PROFILE_ERROR).sum(axis=2), axis=1)
        found.append(np.stack([chance[:, own == name].sum(axis=1) for name in _NAMES], axis=1))
    return found


def _likeliest(chance: Floats, weight: float) -> NDArray[np.str_]:
    found: NDArray[np.str_] = _NAMES[np.argmax(chance * np.where(_NAMES == "mixed", weight, 1.0), axis=1)]
    return found


def guessed_apart(
    fits: Sequence[Sequence[VictimFit]], named: Sequence[NDArray[np.str_]]
) -> tuple[list[float], list[float]]:
    """Return macro-F1 on functions left out of the learning, and that of the majority class, world by world."""
    guessed, majority = [], []
    for fitted, own in zip(fits, named, strict=True):
        hurt = np.stack([np.log1p(np.where(fit.se < 0.25, fit.slowdown, np.nan)) for fit in fitted])
        at = np.nonzero(np.isfinite(hurt))
        known = sparse.coo_matrix((hurt[at], at), shape=hurt.shape)
        score = classifier.fit_predict_classes(
            classifier.interference_features(known, own.tolist()), {"dominant": own.tolist()}
        ).scores.get("dominant", {})
        guessed.append(score.get("macro_f1", np.nan))
        majority.append(score.get("majority", np.nan))
    return guessed, majority
