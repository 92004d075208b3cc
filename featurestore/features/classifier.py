"""Classes of functions without measurements, predicted from what is known of them.

Low, medium or high of each resource, and the dominant resource, are learned from the functions that were measured:
from their memory limit and time limit, how long they run and how much that varies, and what they and their co-runners
do to each other, by the co-runner's dominant resource. A class is predicted only where functions that were left out
of the learning show that it is told better than by always naming the most frequent one.

What is known of each function apart from measured use, and the classes that follow from it.
"""

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import pyarrow as pa
from scipy import sparse
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import f1_score
from sklearn.model_selection import KFold, cross_val_predict
from sklearn.pipeline import Pipeline, make_pipeline
from sklearn.preprocessing import StandardScaler

from featurestore.array_types import Floats, Ids
from featurestore.arrow import to_codes, to_floats
from featurestore.features import profiles
from featurestore.features.activations import Activations
from featurestore.features.profiles import RESOURCES, Profiles
from featurestore.model.types import SparseFit
from featurestore.numeric.quantiles import grouped_quantiles

#: Fewer measured functions teach no class; so many parts they are cut into for the held-out score.
_LEAST, _FOLDS = 20, 5


@dataclass(frozen=True, slots=True)
class PredictedClasses:
    """*predicted* by target ("dominant" and the resources): a name for each function, "" where none is stated;
    *scores* by target: macro-F1 on held-out functions, that of the majority class, and the number of functions."""

    predicted: Mapping[str, list[str]]
    scores: Mapping[str, Mapping[str, float]]


def interference_features(probability: sparse.coo_matrix, dominant: Sequence[str]) -> Floats:
    """Return what each function suffers from, and does to, functions of each dominant resource [F, 8].

    *probability* [F, F] victim by aggressor of interfering, where it is known, zeros included; *dominant* "" where
    not measured. A function's own class takes no part in its own row. NaN where it met none of that resource.
    """
    apart = probability.row != probability.col
    at = (probability.row[apart], probability.col[apart])
    values = sparse.csr_matrix((probability.data[apart], at), shape=probability.shape)
    known = sparse.csr_matrix((np.ones(len(at[0])), at), shape=probability.shape)
    of = np.array([[name == resource for resource in RESOURCES] for name in dominant], float).reshape(-1, 4)
    sums = np.concatenate([values @ of, values.T @ of], axis=1)
    counts = np.concatenate([known @ of, known.T @ of], axis=1)
    found: Floats = np.where(counts > 0, sums / np.maximum(counts, 1), np.nan)
    return found


def fit_predict_classes(known: Floats, targets: Mapping[str, Sequence[str]]) -> PredictedClasses:
    """Learn each of *targets* (a class for each function, "" where not measured) from what is *known* [F, k].

    NaN is filled with the median of the column. Deterministic.
    """
    predicted: dict[str, list[str]] = {}
    scores: dict[str, Mapping[str, float]] = {}
    usable = known[:, np.isfinite(known).any(axis=0)] if known.size else known
    for target, classes in targets.items():
        names = np.array(list(classes), dtype=object).astype(str)
        predicted[target] = [""] * len(names)
        rows = np.flatnonzero(names != "")
        if len(rows) < _LEAST or usable.shape[1] == 0 or len(set(names[rows])) < 2:
            continue
        scores[target] = score = _score(usable[rows], names[rows])
        rest = np.flatnonzero(names == "")
        if len(rest) and score["macro_f1"] > score["majority"]:
            learned = _pipeline().fit(usable[rows], names[rows])
            for row, name in zip(rest, learned.predict(usable[rest]), strict=True):
                predicted[target][row] = str(name)
    return PredictedClasses(predicted, scores)


def _score(known: Floats, names: np.ndarray[tuple[int], np.dtype[np.str_]]) -> Mapping[str, float]:
    folds = KFold(_FOLDS, shuffle=True, random_state=0)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # a fold may lack a rare class or a column altogether
        held_out = cross_val_predict(_pipeline(), known, names, cv=folds)
    present, counts = np.unique(names, return_counts=True)
    majority = np.full(len(names), present[np.argmax(counts)])
    return {
        "macro_f1": float(f1_score(names, held_out, average="macro", zero_division=0)),
        "majority": float(f1_score(names, majority, average="macro", zero_division=0)),
        "functions": len(names),
    }


def _pipeline() -> Pipeline:
    return make_pipeline(
        SimpleImputer(strategy="median", keep_empty_features=True),
        StandardScaler(),
        LogisticRegression(max_iter=1000, class_weight="balanced"),
    )


#: Runtimes that are told apart: the most frequent ones.
_KINDS = 6
#: A slowdown whose log has a larger standard error says nothing of a function.
_SURE = 0.25


def build_function_features(runs: Activations, activations: pa.Table) -> Floats:
    """Return what is known of each function without measuring it [F, columns]: limits, runtime, durations.

    *activations* have function, memory_mb, timeout_ms and, where it is known, kind.
    """
    return np.concatenate([_limits(runs, activations), _durations(runs)], axis=1)


def classify_unmeasured(
    known: Floats, measured: Profiles, limits: Floats, fits: Sequence[SparseFit]
) -> PredictedClasses:
    """Return the classes of functions that were not measured, in order of their codes.

    *known* are the `facts`; *limits* (4, 2) are those between the classes of what was measured.
    """
    number = len(known)
    targets: dict[str, list[str]] = {name: [""] * number for name in ("dominant", *RESOURCES)}
    for row in np.flatnonzero(measured.node_type < 0):
        code = int(measured.function[row])
        targets["dominant"][code] = profiles.find_dominant_resource(measured.share[row])
        for name, level in zip(RESOURCES, profiles.classify_levels(measured.share[row], limits), strict=True):
            targets[name][code] = level
    return fit_predict_classes(
        np.concatenate([known, interference_features(_hurt(fits, number), targets["dominant"])], axis=1), targets
    )


def _hurt(fits: Sequence[SparseFit], number: int) -> sparse.coo_matrix:
    """Return the log of what is surely known of a victim's slowdown by an aggressor [F, F]."""
    sure = [fit.se / (1.0 + fit.slowdown) < _SURE for fit in fits]
    parts = [np.log1p(np.maximum(fit.slowdown[own], -0.5)) for fit, own in zip(fits, sure, strict=True)]
    victim = np.repeat([fit.victim for fit in fits], [len(part) for part in parts])
    aggressor = [fit.met[own] for fit, own in zip(fits, sure, strict=True)]
    if not parts:
        return sparse.coo_matrix((number, number))
    return sparse.coo_matrix((np.concatenate(parts), (victim, np.concatenate(aggressor))), shape=(number, number))


def _limits(runs: Activations, activations: pa.Table) -> Floats:
    """Return memory and time limit (logs) and the runtime [F, 2 + kinds] of each function."""
    function = to_codes(activations["function"], runs.functions)
    found = [
        np.log(np.maximum(_mean(function, to_floats(activations[name]), len(runs.functions)), 1.0))
        for name in ("memory_mb", "timeout_ms")
    ]
    if "kind" in activations.column_names:
        kind = activations["kind"].cast(pa.string()).fill_null("")
        names, counts = np.unique(kind.to_numpy(), return_counts=True)
        for name in names[np.argsort(-counts, kind="stable")[:_KINDS]]:
            is_it = (kind.to_numpy() == name).astype(np.float64)
            found.append(_mean(function, is_it, len(runs.functions)))
    return np.stack(found, axis=1)


def _mean(group: Ids, values: Floats, groups: int) -> Floats:
    """Return the mean of the finite, non-negative values in each group, or NaN if there are none."""
    valid = (group >= 0) & (values >= 0) & np.isfinite(values)
    group = group[valid]
    count, total = np.bincount(group, minlength=groups), np.bincount(group, values[valid], groups)
    return np.where(count > 0, total / np.maximum(count, 1), np.nan)


def _durations(runs: Activations) -> Floats:
    """Return the median of the execution and how far its tail reaches (logs) [F, 2]."""
    own = runs.evidence & np.isfinite(runs.execution)
    levels = grouped_quantiles(np.where(own, runs.function, -1), runs.execution, len(runs.functions), (0.5, 0.95))
    usual = np.log(np.maximum(levels[:, 0], 1e-4))
    return np.stack([usual, np.log(np.maximum(levels[:, 1], 1e-4)) - usual], axis=1)
