"""Predict the resource usage levels of functions that have no usage measurements.

The targets are the level ("low", "medium" or "high") of each of CPU, memory, network and disk, and the dominant
resource, which the function uses most.

A logistic regression learns from the measured functions. Its features are the memory limit, timeout, runtime and
duration of a function, and its slowdowns by and of the functions of each dominant resource. A target is predicted
only if cross-validation shows that the model beats the majority class.
"""

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
from scipy import sparse

from featurestore.array_types import Floats, Ids
from featurestore.arrow_conversion import to_codes, to_floats
from featurestore.functions.features.activation_arrays import Activations
from featurestore.functions.types import SparseFit
from featurestore.numeric.quantiles import grouped_quantiles
from featurestore.profiles.function_profiles import RESOURCES, Profiles, classify_levels, find_dominant_resource

_MIN_MEASURED_FUNCTIONS = 20
_FOLDS = 5
#: Only the most frequent runtimes become features.
_MAX_RUNTIMES = 6
#: Slowdowns whose logarithm has a larger standard error are not used as features.
_MAX_LOG_ERROR = 0.25


@dataclass(frozen=True, slots=True)
class PredictedLevels:
    """The predictions and scores of the classifiers, keyed by target: a resource or "dominant".

    Attributes:
        predicted: The label of each function, or "" if it is not predicted.
        scores: The cross-validated "macro_f1", that of the "majority" class, and the number of "functions".
    """

    predicted: Mapping[str, list[str]]
    scores: Mapping[str, Mapping[str, float]]


def build_function_features(activations: Activations, records: pa.Table) -> Floats:
    """Build the features that need no usage samples, shape (n_functions, n_features).

    `records` holds activation records with the columns function, memory_mb, timeout_ms, and optionally kind
    (runtime).
    """
    return np.concatenate([_limit_features(activations.functions, records), _duration_features(activations)], axis=1)


def classify_unmeasured(
    features: Floats, measured: Profiles, thresholds: Floats, fits: Sequence[SparseFit]
) -> PredictedLevels:
    """Predict the levels and the dominant resource of unmeasured functions.

    `features` comes from `build_function_features`, and `thresholds` from `function_profiles.fit_level_thresholds`.
    The `measured` profiles provide the labels, and the victims' `fits` the slowdowns.
    """
    n_functions = len(features)
    targets: dict[str, list[str]] = {name: [""] * n_functions for name in ("dominant", *RESOURCES)}
    for row in np.flatnonzero(measured.node_type < 0):
        function = int(measured.function[row])
        targets["dominant"][function] = find_dominant_resource(measured.notable_share(row))
        for resource, level in zip(RESOURCES, classify_levels(measured.notable_share(row), thresholds), strict=True):
            targets[resource][function] = level
    interference = interference_features(_log_slowdowns(fits, n_functions), targets["dominant"])
    return fit_predict_levels(np.concatenate([features, interference], axis=1), targets)


def interference_features(effect: sparse.coo_matrix, dominant: Sequence[str]) -> Floats:
    """Average each function's slowdowns by and of the other functions of each dominant resource.

    Args:
        effect: Victim-by-aggressor matrix. Stored zeros count as known, and the diagonal is ignored.
        dominant: Dominant resource of each function, or "" if it is unknown.

    Returns:
        Shape (n_functions, 8), NaN where there is no such pair.
    """
    off_diagonal = effect.row != effect.col
    cells = (effect.row[off_diagonal], effect.col[off_diagonal])
    values = sparse.csr_matrix((effect.data[off_diagonal], cells), shape=effect.shape)
    present = sparse.csr_matrix((np.ones(len(cells[0])), cells), shape=effect.shape)
    one_hot = np.array([[name == resource for resource in RESOURCES] for name in dominant], float).reshape(-1, 4)
    sums = np.concatenate([values @ one_hot, values.T @ one_hot], axis=1)
    counts = np.concatenate([present @ one_hot, present.T @ one_hot], axis=1)
    means: Floats = np.where(counts > 0, sums / np.maximum(counts, 1), np.nan)
    return means


def fit_predict_levels(features: Floats, targets: Mapping[str, Sequence[str]]) -> PredictedLevels:
    """Train one classifier per target on the labelled functions, and predict those whose label is "".

    NaN features are replaced by the median.
    """
    predicted: dict[str, list[str]] = {}
    scores: dict[str, Mapping[str, float]] = {}
    features = features[:, np.isfinite(features).any(axis=0)] if features.size else features
    for target, classes in targets.items():
        labels = np.array(list(classes), dtype=str)
        predicted[target] = [""] * len(labels)
        train = np.flatnonzero(labels != "")
        unlabelled = np.flatnonzero(labels == "")
        if len(train) < _MIN_MEASURED_FUNCTIONS or features.shape[1] == 0 or len(set(labels[train])) < 2:
            continue
        scores[target] = score = _cross_validate(features[train], labels[train])
        if len(unlabelled) and score["macro_f1"] > score["majority"]:
            model = _make_model().fit(features[train], labels[train])
            for row, label in zip(unlabelled, model.predict(features[unlabelled]), strict=True):
                predicted[target][row] = str(label)
    return PredictedLevels(predicted, scores)


def _make_model() -> Any:
    # scikit-learn takes seconds to import, and only clusters with many functions need it.
    from sklearn.impute import SimpleImputer
    from sklearn.linear_model import LogisticRegression
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import StandardScaler

    return make_pipeline(
        SimpleImputer(strategy="median", keep_empty_features=True),
        StandardScaler(),
        LogisticRegression(max_iter=1000, class_weight="balanced"),
    )


def _cross_validate(features: Floats, labels: npt.NDArray[np.str_]) -> Mapping[str, float]:
    from sklearn.metrics import f1_score
    from sklearn.model_selection import KFold, cross_val_predict

    folds = KFold(_FOLDS, shuffle=True, random_state=0)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # A fold may lack a rare class, or have no value for a feature.
        out_of_fold = cross_val_predict(_make_model(), features, labels, cv=folds)
    classes, counts = np.unique(labels, return_counts=True)
    majority = np.full(len(labels), classes[np.argmax(counts)])
    return {
        "macro_f1": float(f1_score(labels, out_of_fold, average="macro", zero_division=0)),
        "majority": float(f1_score(labels, majority, average="macro", zero_division=0)),
        "functions": len(labels),
    }


def _log_slowdowns(fits: Sequence[SparseFit], n_functions: int) -> sparse.coo_matrix:
    """Return a sparse matrix of log(1 + slowdown), where entry (a, b) is how much function b slows function a.

    Estimates with a large standard error are omitted.
    """
    shape = (n_functions, n_functions)
    if not fits:
        return sparse.coo_matrix(shape)
    victim = np.repeat([fit.victim for fit in fits], [len(fit.co_runners) for fit in fits])
    aggressor = np.concatenate([fit.co_runners for fit in fits])
    slowdown = np.concatenate([fit.slowdown for fit in fits])
    precise = np.concatenate([fit.se for fit in fits]) / (1.0 + slowdown) < _MAX_LOG_ERROR
    values = np.log1p(np.maximum(slowdown[precise], -0.5))
    return sparse.coo_matrix((values, (victim[precise], aggressor[precise])), shape=shape)


def _limit_features(functions: pa.Array, records: pa.Table) -> Floats:
    """Return each function's log memory limit, log timeout, and share of activations on each frequent runtime."""
    function = to_codes(records["function"], functions)
    columns = [
        np.log(np.maximum(_group_means(function, to_floats(records[name]), len(functions)), 1.0))
        for name in ("memory_mb", "timeout_ms")
    ]
    if "kind" in records.column_names:
        runtime = records["kind"].cast(pa.string()).fill_null("").to_numpy()
        names, counts = np.unique(runtime, return_counts=True)
        frequent = names[np.argsort(-counts, kind="stable")[:_MAX_RUNTIMES]]
        columns += [_group_means(function, (runtime == name).astype(float), len(functions)) for name in frequent]
    return np.stack(columns, axis=1)


def _duration_features(activations: Activations) -> Floats:
    """Return each function's log median duration, and the log ratio of its 95th percentile to the median."""
    function = np.where(activations.is_training_row & np.isfinite(activations.execution), activations.function, -1)
    quantiles = grouped_quantiles(function, activations.execution, len(activations.functions), (0.5, 0.95))
    p50, p95 = np.log(np.maximum(quantiles, 1e-4)).T
    return np.stack([p50, p95 - p50], axis=1)


def _group_means(group: Ids, values: Floats, n_groups: int) -> Floats:
    """Return the mean of the finite, non-negative values in each group, or NaN if there are none."""
    valid = (group >= 0) & (values >= 0) & np.isfinite(values)
    group = group[valid]
    count = np.bincount(group, minlength=n_groups)
    total = np.bincount(group, values[valid], n_groups)
    return np.where(count > 0, total / np.maximum(count, 1), np.nan)
