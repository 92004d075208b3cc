"""The classifier of functions by their resource usage, with the conventions of scikit-learn.

An array has no column names, so only a column's values decide how it is prepared.
"""

from typing import Any, Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt
import pandas as pd
import pyarrow as pa
from scipy import sparse
from sklearn.base import BaseEstimator, ClassifierMixin, clone
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from sklearn.utils import Tags, check_array, check_consistent_length
from sklearn.utils.metaestimators import available_if
from sklearn.utils.validation import check_is_fitted, validate_data

from featurestore.array_types import Floats, Mask
from pipeline.errors import BadInput
from pipeline.objects.quantity import parse_quantity

_LEVEL_RANKS: Final = {"low": 0.0, "medium": 1.0, "high": 2.0}
#: Differences between tiny amounts mean nothing, and must not look large on the logarithmic scale. So this share of
#: an ordinary amount is added first.
_OFFSET_SHARE: Final = 0.1
#: The default estimator's penalty on the standardised features.
_PENALTY: Final = 0.2
_KINDS_OF_TEXT: Final = "a level (low, medium or high) nor a quantity such as 500m or 1.5Gi"


class _BadValue(BadInput, ValueError):
    """Invalid input, for which users of scikit-learn expect a `ValueError`."""


class InterferenceClassifier(ClassifierMixin, BaseEstimator):  # type: ignore[misc]
    """Predict a function's interference class from its resource usage.

    The input is a DataFrame, an Arrow table or an array, and the same values give the same classes. A column holds
    either the levels ``low``, ``medium`` and ``high`` in any letter case, or numbers, which may be Kubernetes
    quantities such as ``500m`` and ``1.5Gi``. Any other text raises `BadInput`, which is also a `ValueError` here.

    A column of numbers that are never negative is put on a logarithmic scale. A missing value, such as empty text,
    becomes its column's median. Then all columns are standardised.

    Args:
        estimator: The scikit-learn classifier that learns from these features. The default is the logistic regression
            of ``colocate learn``, in which all classes have the same total weight.

    Attributes:
        classes_: The labels, in the order of the columns of `predict_proba`.
        pipeline_: The fitted steps, the last of which is a clone of `estimator`.

    Examples:
        >>> import pandas as pd
        >>> from colocation_advisor import InterferenceClassifier
        >>> usage = pd.DataFrame({"cpu_cores": [0.1, 0.2, 2.0, 3.0]})
        >>> model = InterferenceClassifier().fit(usage, ["neutral", "neutral", "noisy", "noisy"])
        >>> model.predict(pd.DataFrame({"cpu_cores": ["1500m"]})).tolist()
        ['noisy']
    """

    __module__ = "colocation_advisor"  # A pickle stores the public name.

    def __init__(self, estimator: Any = None) -> None:
        self.estimator = estimator

    def fit(self, X: npt.ArrayLike, y: npt.ArrayLike, sample_weight: npt.ArrayLike | None = None) -> Self:
        """Learn the classes of functions.

        Args:
            X: The usage, shape (n_functions, n_features).
            y: The class of each function.
            sample_weight: How many times each function counts. `estimator` must accept it too.
        """
        usage = _parse_usage(X)
        values, labels = validate_data(self, usage.numbers, y, ensure_all_finite="allow-nan", dtype=np.float64)
        weights = np.ones(len(labels)) if sample_weight is None else _check_weights(sample_weight, labels)
        counts = weights > 0
        values, labels, weights = values[counts], labels[counts], weights[counts]

        self._is_level = np.broadcast_to(usage.has_levels, self.n_features_in_)
        self._offsets = np.where(self._is_level, np.nan, [_choose_offset(column, weights) for column in values.T])
        self._medians = np.array([_find_median(column, weights) for column in self._scale(values).T])
        features = self._encode(values)
        options = {} if sample_weight is None else {"sample_weight": weights}
        scaler = StandardScaler().fit(features, **options)
        default = LogisticRegression(alpha=_PENALTY, class_weight="balanced")
        estimator = default if self.estimator is None else clone(self.estimator)
        estimator.fit(scaler.transform(features), labels, **options)
        self.pipeline_ = make_pipeline(scaler, estimator)
        self.classes_ = self.pipeline_.classes_
        return self

    def predict(self, X: npt.ArrayLike) -> npt.NDArray[Any]:
        """Return the most likely class of each function."""
        features = self._prepare(X)
        return np.asarray(self.pipeline_.predict(features))

    @available_if(lambda self: self.estimator is None or hasattr(self.estimator, "predict_proba"))  # type: ignore[untyped-decorator]
    def predict_proba(self, X: npt.ArrayLike) -> npt.NDArray[np.float64]:
        """Return the probability of each class, shape (n_functions, n_classes)."""
        features = self._prepare(X)
        return np.asarray(self.pipeline_.predict_proba(features))

    @available_if(lambda self: self.estimator is None or hasattr(self.estimator, "decision_function"))  # type: ignore[untyped-decorator]
    def decision_function(self, X: npt.ArrayLike) -> npt.NDArray[np.float64]:
        """Return the estimator's score, shape (n_functions,) for two classes, or else (n_functions, n_classes)."""
        features = self._prepare(X)
        return np.asarray(self.pipeline_.decision_function(features))

    def _prepare(self, X: npt.ArrayLike) -> Floats:
        check_is_fitted(self)
        usage = _parse_usage(X)
        values = validate_data(self, usage.numbers, reset=False, ensure_all_finite="allow-nan", dtype=np.float64)
        has_new_levels = usage.has_levels & np.isfinite(self._offsets)
        has_new_numbers = ~usage.has_levels & self._is_level & ~np.isnan(values).all(axis=0)
        for column in np.flatnonzero(has_new_levels | has_new_numbers):
            name = getattr(self, "feature_names_in_", range(self.n_features_in_))[column]
            raise _BadValue(f"X: column {name}: needs {'levels' if self._is_level[column] else 'numbers'}, as in fit")
        return self._encode(values)

    def _scale(self, values: Floats) -> Floats:
        return np.where(np.isnan(self._offsets), values, np.log(np.maximum(values, 0.0) + self._offsets))

    def _encode(self, values: Floats) -> Floats:
        return np.where(np.isnan(values), self._medians, self._scale(values))

    def __sklearn_tags__(self) -> Tags:
        tags = super().__sklearn_tags__()
        tags.input_tags.allow_nan = True
        return tags


class _ParsedUsage(NamedTuple):
    """The input with numbers in place of its text, and whether each column, or any, had levels."""

    numbers: Any
    has_levels: Mask | np.bool


def _parse_usage(usage: Any) -> _ParsedUsage:
    """Replace the text in a table. Anything that is no table is left to the checks of scikit-learn."""
    if isinstance(usage, pa.Table | pa.RecordBatch):
        usage = usage.to_pandas()
    if not isinstance(usage, pd.DataFrame):
        cells = np.asarray(usage, dtype=object if isinstance(usage, list | tuple) else None)
        if sparse.issparse(usage) or cells.ndim != 2 or cells.dtype.kind not in "OUT":
            return _ParsedUsage(usage, np.False_)
        names = usage.columns if hasattr(usage, "columns") else None
        usage = pd.DataFrame(cells.astype(object), columns=names)
    numbers = usage.copy()
    has_levels = np.zeros(usage.shape[1], bool)
    for position, (name, column) in enumerate(usage.items()):
        if not pd.api.types.is_numeric_dtype(column):
            values, has_levels[position] = _parse_column(name, column.tolist())
            numbers.isetitem(position, values)
    return _ParsedUsage(numbers, has_levels)


def _parse_column(name: object, cells: list[Any]) -> tuple[Floats, bool]:
    """Return the numbers of a column, and whether they are the ranks of levels."""
    values = np.full(len(cells), np.nan)
    is_level = np.zeros(len(cells), bool)
    for row, cell in enumerate(cells):
        if not isinstance(cell, str):
            values[row] = np.nan if pd.isna(cell) is True else float(cell)
        elif (text := cell.strip()).lower() in _LEVEL_RANKS:
            values[row] = _LEVEL_RANKS[text.lower()]
            is_level[row] = True
        elif quantity := parse_quantity(text):
            values[row] = quantity.value
        elif text:
            raise _BadValue(f"X: row {row}: column {name}: {cell!r:.60} is neither {_KINDS_OF_TEXT}")
    if is_level.any() and not np.isnan(values[~is_level]).all():
        raise _BadValue(f"X: column {name}: has both levels and numbers; use one of them")
    return values, bool(is_level.any())


def _check_weights(sample_weight: npt.ArrayLike, labels: npt.NDArray[Any]) -> Floats:
    weights: Floats = check_array(sample_weight, ensure_2d=False, dtype=np.float64, input_name="sample_weight")
    check_consistent_length(weights, labels)
    if weights.ndim != 1 or weights.min() < 0 or not weights.any():
        raise _BadValue("sample_weight: needs one weight for each row, none negative and not all zero")
    return weights


def _choose_offset(values: Floats, weights: Floats) -> float:
    """Return a share of the geometric mean of a column's positive values, or NaN if it gets no logarithm."""
    is_positive = values > 0
    if (values < 0).any() or not is_positive.any():
        return np.nan
    return float(_OFFSET_SHARE * np.exp(np.average(np.log(values[is_positive]), weights=weights[is_positive])))


def _find_median(values: Floats, weights: Floats) -> float:
    """Return the weighted median of the values that are not missing, or 0 if all are."""
    is_present = ~np.isnan(values)
    if not is_present.any():
        return 0.0
    both_signs = [values[is_present], -values[is_present]]
    lower, negated_upper = np.quantile(both_signs, 0.5, axis=1, weights=weights[is_present], method="inverted_cdf")
    return float(lower - negated_upper) / 2
