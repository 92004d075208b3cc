"""Summarise the pair table as one interference profile per workload.

A profile has two *sides*: the slowdown that the workload causes, and the slowdown that it suffers. The *score* of a
side is the mean over the other workloads, and needs a measured pair. Predicted pairs count too, so that it depends
less on which neighbours the workload happened to meet. The scores correspond to the pressure and the sensitivity of
Bubble-Up, but real neighbours take the place of a synthetic stress test.

References:
    Mars et al., Bubble-Up, MICRO (2011) 248. Delimitrou and Kozyrakis, Paragon, ASPLOS (2013) 77.
"""

from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa

from featurestore.array_types import Floats
from featurestore.arrow_conversion import to_frame
from featurestore.profiles.function_profiles import AMOUNTS, RESOURCES
from featurestore.records.interference_classes import ClassReason, ClassSource, InterferenceClass
from featurestore.records.verdicts import PairStatus, Verdict
from featurestore.schemas import INTERFERENCE_PROFILES

#: A side is high from this score on. It is the smallest slowdown that counts as interference in a pair.
MIN_SCORE = 0.05
#: A side is low only if at least this many of its measured pairs, and half of them, are found or cleared.
_MIN_DECIDED_PAIRS = 3
#: A function's slowdowns are compared with the usage of at least this many neighbours.
_MIN_NEIGHBOURS_FOR_RESOURCE = 5
#: Classes are predicted from at least this many functions.
_MIN_EXAMPLES = 15
_FOLDS = 10
#: Level of the one-sided tests for a resource and for the skill of the predictions.
_SIGNIFICANCE = 0.05

_LEVELS = {"low": 0.0, "medium": 1.0, "high": 2.0}
#: The class by whether the caused and the suffered side are high.
_CLASSES = {
    (False, False): InterferenceClass.NEUTRAL,
    (True, False): InterferenceClass.NOISY,
    (False, True): InterferenceClass.SENSITIVE,
    (True, True): InterferenceClass.BOTH,
}

_Profile = dict[str, Any]


@dataclass(frozen=True, slots=True)
class _Side:
    """One side of a profile. Without enough evidence, it is neither high nor low."""

    score: float | None = None
    resource: str = ""
    has_found_pair: bool = False
    is_high: bool = False
    is_low: bool = False

    @property
    def is_known(self) -> bool:
        return self.is_high or self.is_low


def build_interference_profiles(pairs: pa.Table, window_pairs: pa.Table, functions: pa.Table) -> pa.Table:
    """Profile the workloads that have a measured pair, and predict the class of the other functions.

    The arguments are the model's tables of the same names.

    Returns:
        An `INTERFERENCE_PROFILES` table. It omits the workloads that are no functions and have no measured pair.
    """
    usage = to_frame(functions)
    usage = usage[usage["node_type"] == ""].set_index("function")
    estimates = _select_estimates(pairs, window_pairs)
    measured = estimates[estimates["status"] == PairStatus.OBSERVED].copy()
    all_pairs = pd.concat([measured, _expect_slowdowns(estimates, measured)])
    from_activations = measured[measured["signal"].isna()]
    for _, own_pairs in from_activations.groupby("victim"):
        measured.loc[own_pairs.index, "resource"] = _infer_resources(own_pairs, usage)

    caused = _summarize_sides(measured, all_pairs, "aggressor")
    suffered = _summarize_sides(measured, all_pairs, "victim")
    profiles = {}
    for name in caused.keys() | suffered.keys():
        profiles[name] = _combine_sides(caused.get(name, _Side()), suffered.get(name, _Side()))
    profiles |= _predict_profiles(profiles, usage)
    rows = [{"workload": name, **profiles[name]} for name in sorted(profiles)]
    return pa.Table.from_pylist(rows, INTERFERENCE_PROFILES)


def _select_estimates(pairs: pa.Table, window_pairs: pa.Table) -> pd.DataFrame:
    """Return the estimates for two different workloads, with the resource that the window model names."""
    keys = ["victim", "aggressor"]
    rows = to_frame(pairs.select([*keys, "status", "verdict", "slowdown", "probability", "signal"]))
    rows = rows[rows["victim"] != rows["aggressor"]]
    resources = to_frame(window_pairs.select([*keys, "resource"]))
    return rows.dropna(subset="slowdown").merge(resources, how="left", on=keys)


def _expect_slowdowns(estimates: pd.DataFrame, measured: pd.DataFrame) -> pd.DataFrame:
    """Return the predicted pairs among the measured workloads, with an approximate expected slowdown.

    The stored slowdown is a median, which is close to zero unless interference is more likely than not.
    """
    names = {*measured["victim"], *measured["aggressor"]}
    pairs = estimates[estimates["status"] == PairStatus.PREDICTED]
    pairs = pairs[pairs["victim"].isin(names) & pairs["aggressor"].isin(names)]
    is_found = measured["verdict"].eq(Verdict.FOUND) & measured["signal"].isna()
    if not is_found.any():
        return pairs
    typical = measured["slowdown"][is_found].median()
    return pairs.assign(slowdown=np.maximum(pairs["slowdown"], pairs["probability"] * typical))


def _infer_resources(pairs: pd.DataFrame, usage: pd.DataFrame) -> list[str]:
    """Name the resource in each pair of one victim, or "" if the data cannot tell.

    The victim's slowdown must rise with its neighbours' usage of exactly one resource, and the aggressor must use
    more of it than the median neighbour.
    """
    unknown = [""] * len(pairs)
    if not pairs["verdict"].eq(Verdict.FOUND).any():
        return unknown
    neighbours = usage.reindex(pairs["aggressor"])
    candidates = []
    for resource, column in zip(RESOURCES, AMOUNTS, strict=True):
        amount = neighbours[column].to_numpy(float)
        if _rises_with(pairs["slowdown"].to_numpy(), amount):
            is_heavy_user = amount > np.nanmedian(amount)
            candidates.append(np.where(is_heavy_user, resource, ""))
    if len(candidates) != 1:
        return unknown
    return [str(name) for name in candidates[0]]


def _rises_with(slowdown: Floats, amount: Floats) -> bool:
    """Test for a positive slope, with Bonferroni's correction for the number of resources."""
    is_known = np.isfinite(amount)
    if is_known.sum() < _MIN_NEIGHBOURS_FOR_RESOURCE or np.ptp(amount[is_known]) == 0:
        return False
    from scipy import stats  # Slow to import, and rarely needed.

    line = stats.linregress(amount[is_known], slowdown[is_known], alternative="greater")
    return bool(line.pvalue < _SIGNIFICANCE / len(RESOURCES))


def _summarize_sides(measured: pd.DataFrame, all_pairs: pd.DataFrame, role: str) -> dict[str, _Side]:
    scores = all_pairs.groupby(role)["slowdown"].mean().to_dict()
    sides = {}
    for name, own_pairs in measured[["verdict", "resource", "slowdown"]].groupby(measured[role]):
        score = max(scores[name], 0.0)
        found = own_pairs[own_pairs["verdict"] == Verdict.FOUND]
        n_cleared = int(own_pairs["verdict"].eq(Verdict.CLEARED).sum())
        n_required = max(_MIN_DECIDED_PAIRS, len(own_pairs) / 2)
        sides[str(name)] = _Side(
            score=score,
            resource=_find_main_resource(found),
            has_found_pair=not found.empty,
            is_high=score >= MIN_SCORE and not found.empty,
            is_low=score < MIN_SCORE and len(found) + n_cleared >= n_required,
        )
    return sides


def _find_main_resource(found: pd.DataFrame) -> str:
    """Return the resource behind more than half of the summed slowdown, or ""."""
    for resource, pairs in found.groupby("resource"):
        if pairs["slowdown"].sum() > found["slowdown"].sum() / 2:
            return str(resource)
    return ""


def _combine_sides(caused: _Side, suffered: _Side) -> _Profile:
    profile: _Profile = {
        "interference_class": InterferenceClass.UNKNOWN,
        "slowdown_caused": caused.score,
        "slowdown_suffered": suffered.score,
        "caused_through": caused.resource,
        "suffered_through": suffered.resource,
        "class_reason": _choose_reason(caused, suffered),
    }
    is_neutral = caused.is_low and suffered.is_low
    if is_neutral or caused.is_high or suffered.is_high:
        profile["interference_class"] = _CLASSES[caused.is_high, suffered.is_high]
        profile["class_source"] = ClassSource.MEASURED
    return profile


def _choose_reason(caused: _Side, suffered: _Side) -> str:
    if not caused.is_known and not suffered.is_known:
        return ClassReason.INCONCLUSIVE
    if not caused.is_known:
        return ClassReason.MAY_BE_NOISY
    if not suffered.is_known:
        return ClassReason.MAY_BE_SENSITIVE
    if any(side.is_low and side.has_found_pair for side in (caused, suffered)):
        return ClassReason.SINGLE_PAIRS
    return ""


def _predict_profiles(measured: dict[str, _Profile], usage: pd.DataFrame) -> dict[str, _Profile]:
    """Predict the class of the functions without a measured pair, by ridge regression of both scores on usage."""
    profiles = {name: _unknown(ClassReason.NO_USAGE) for name in usage.index if name not in measured}
    features = _build_features(usage)
    new = features[features.index.isin(profiles)]
    if new.empty:
        return profiles
    scores = pd.DataFrame(list(measured.values()), list(measured), ["slowdown_caused", "slowdown_suffered"])
    scores = scores.reindex(features.index).dropna()
    # The skill is tested only with the kinds of data that the new functions have.
    for _, alike in new.groupby([new[column].isna() for column in new]):
        known = alike.dropna(axis="columns")
        examples = features.loc[scores.index, known.columns].dropna(how="all")
        predicted = _fit_predict(examples, scores.loc[examples.index].to_numpy(float), known)
        profiles.update(zip(known.index, predicted, strict=True))
    return profiles


def _build_features(usage: pd.DataFrame) -> pd.DataFrame:
    """Return the amounts and levels that were measured or declared, for the functions that have any."""
    usage = usage[usage["source"] != "predicted"]
    features = usage[list(AMOUNTS)].astype(float)
    for resource in RESOURCES:
        features[resource] = usage[resource].map(_LEVELS).astype(float)
    return features.dropna(how="all")


def _fit_predict(examples: pd.DataFrame, scores: Floats, new: pd.DataFrame) -> list[_Profile]:
    if len(examples) < _MIN_EXAMPLES:
        return [_unknown(ClassReason.TOO_FEW_EXAMPLES)] * len(new)
    # scikit-learn takes seconds to import, and only clusters with many functions need it.
    from sklearn.impute import SimpleImputer
    from sklearn.linear_model import RidgeCV
    from sklearn.model_selection import KFold, cross_val_predict
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import StandardScaler

    model = make_pipeline(
        SimpleImputer(strategy="median", keep_empty_features=True), StandardScaler(), RidgeCV(alpha_per_target=True)
    )
    # The root keeps a few large scores from dominating the fit.
    roots = np.sqrt(scores)
    folds = KFold(_FOLDS, shuffle=True, random_state=0)
    out_of_fold = cross_val_predict(model, examples.to_numpy(), roots, cv=folds)
    if not _has_skill(_classify(roots), _classify(out_of_fold)):
        return [_unknown(ClassReason.NO_SKILL)] * len(new)
    model.fit(examples.to_numpy(), roots)
    classes = _classify(model.predict(new.to_numpy()))
    return [{"interference_class": name, "class_source": ClassSource.PREDICTED} for name in classes]


def _classify(roots: Floats) -> list[InterferenceClass]:
    """Return the classes for the square roots of both scores, shape (n_functions, 2)."""
    is_high = roots >= np.sqrt(MIN_SCORE)
    return [_CLASSES[is_noisy, is_sensitive] for is_noisy, is_sensitive in is_high.tolist()]


def _has_skill(actual: list[InterferenceClass], predicted: list[InterferenceClass]) -> bool:
    """Return whether the predictions are right significantly more often than the most frequent class would be."""
    n_right = int(np.sum(np.array(actual) == np.array(predicted)))
    majority_share = max(map(actual.count, InterferenceClass)) / len(actual)
    from scipy import stats

    test = stats.binomtest(n_right, len(actual), majority_share, alternative="greater")
    return bool(test.pvalue < _SIGNIFICANCE)


def _unknown(reason: ClassReason) -> _Profile:
    return {"interference_class": InterferenceClass.UNKNOWN, "class_reason": reason}
