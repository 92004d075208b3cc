"""Evaluate the product's PromQL on series in memory. Anything else raises `NotImplementedError` or `KeyError`."""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime, timedelta
from typing import Any, Final

import numpy as np
import promql_parser as ast

from featurestore.array_types import Floats, Ints
from pipeline.records import Labels, Series
from testbed.sketches.incident_nodes import RawSeries

_Labels = frozenset[tuple[str, str]]
#: The values of each series at the times of a query. NaN means that it has no sample.
_Vector = dict[_Labels, Floats]

_LOOKBACK: Final = timedelta(minutes=5)
_ARITHMETIC: Final[dict[str, np.ufunc]] = {"+": np.add, "-": np.subtract, "*": np.multiply, "/": np.divide}
_COMPARISONS: Final[dict[str, np.ufunc]] = {">": np.greater, "<": np.less, "==": np.equal}
_AGGREGATIONS: Final[dict[str, Callable[..., Any]]] = {
    "sum": np.nansum,
    "min": np.nanmin,
    "max": np.nanmax,
    "avg": np.nanmean,
    "quantile": np.nanquantile,
    "count": lambda values, axis: np.isfinite(values).sum(axis),
}


class FakePrometheus:
    """A `MetricsSource`. Its counters must not be reset."""

    def __init__(self, series: Iterable[RawSeries]) -> None:
        self._by_name = defaultdict[str, list[Series]](list)
        for name, labels, times, values in series:
            self._by_name[name].append(Series(labels | {"__name__": name}, times, values))

    def __call__(self, promql: str, since: datetime, until: datetime, step: timedelta) -> list[Series]:
        step_s = step.total_seconds()
        steps = np.arange(np.ceil(since.timestamp() / step_s), until.timestamp() // step_s + 1)
        return self._query(ast.parse(promql), steps * step_s)

    def instant(self, promql: str, at: datetime) -> list[Series]:
        expression = ast.parse(promql)
        times = np.array([at.timestamp()])
        if not isinstance(expression, ast.MatrixSelector):
            return self._query(expression, times)
        ranges = self._select(expression.vector_selector, expression.range, times)
        return _sort(
            Series(dict(series.labels), series.times[first:stop].copy(), series.values[first:stop].copy())
            for series, [first], [stop] in ranges
        )

    def list_metric_names(self, since: datetime, until: datetime) -> list[str]:
        return sorted(self._by_name)

    def list_series(self, selector: str, since: datetime, until: datetime) -> list[Labels]:
        matches = self._select(ast.parse(selector), until - since, np.array([until.timestamp()]))
        return [series.labels for series, _, _ in matches]

    def _query(self, expression: ast.Expr, times: Floats) -> list[Series]:
        result = []
        for labels, values in self._evaluate(expression, times).items():
            is_present = ~np.isnan(values)
            if is_present.any():
                result.append(Series(dict(labels), times[is_present], values[is_present]))
        return _sort(result)

    def _evaluate(self, expression: ast.Expr, times: Floats) -> _Vector:
        match expression:
            case ast.ParenExpr():
                return self._evaluate(expression.expr, times)
            case ast.VectorSelector():
                return self._roll_up("last_over_time", expression, _LOOKBACK, times)
            case ast.Call(args=[ast.MatrixSelector() as matrix]):
                return self._roll_up(expression.func.name, matrix.vector_selector, matrix.range, times)
            case ast.Call(func=ast.Function(name="max_over_time"), args=[ast.SubqueryExpr() as subquery]):
                [end] = times
                step_s = subquery.step.total_seconds()
                steps = np.arange((end - subquery.range.total_seconds()) // step_s + 1, end // step_s + 1)
                vector = self._evaluate(subquery.expr, steps * step_s)
                return {labels: np.fmax.reduce(values, keepdims=True) for labels, values in vector.items()}
            case ast.Call(func=ast.Function(name="timestamp"), args=[selector]):
                return self._roll_up("timestamp", selector, _LOOKBACK, times)
            case ast.Call(func=ast.Function(name="clamp_min"), args=[inner, bound]):
                vector = _drop_names(self._evaluate(inner, times))
                return {labels: values.clip(min=bound.val) for labels, values in vector.items()}
            case ast.AggregateExpr() if str(expression.op) == "topk":  # The product only limits a sample with it.
                return self._evaluate(expression.expr, times)
            case ast.AggregateExpr():
                return _aggregate(expression, self._evaluate(expression.expr, times))
            case ast.BinaryExpr() if not (expression.modifier and expression.modifier.matching):
                return _combine(str(expression.op), *self._evaluate_operands(expression, times))
        raise NotImplementedError(str(expression))

    def _evaluate_operands(self, expression: ast.BinaryExpr, times: Floats) -> tuple[_Vector, _Vector]:
        """Evaluate both sides. A number is repeated for each series of the other side."""
        if isinstance(expression.lhs, ast.NumberLiteral):
            right = self._evaluate(expression.rhs, times)
            return dict.fromkeys(right, np.full(len(times), expression.lhs.val)), right
        left = self._evaluate(expression.lhs, times)
        if isinstance(expression.rhs, ast.NumberLiteral):
            return left, dict.fromkeys(left, np.full(len(times), expression.rhs.val))
        return left, self._evaluate(expression.rhs, times)

    def _roll_up(self, function: str, selector: ast.VectorSelector, span: timedelta, times: Floats) -> _Vector:
        vector = {}
        for series, first, stop in self._select(selector, span, times):
            is_enough = stop - first >= (2 if function in ("idelta", "irate") else 1)
            values = np.full(len(times), np.nan)
            values[is_enough] = _reduce_ranges(function, series, first[is_enough], stop[is_enough] - 1)
            vector[frozenset(series.labels.items())] = values
        return vector if function == "last_over_time" else _drop_names(vector)

    def _select(
        self, selector: ast.VectorSelector, span: timedelta, times: Floats
    ) -> Iterator[tuple[Series, Ints, Ints]]:
        """Yield the matching series, with the bounds of the samples in the span before each time."""
        ends = times - (selector.offset or timedelta(0)).total_seconds()
        starts = ends - span.total_seconds()
        names = [selector.name] if selector.name else self._by_name
        candidates = [series for name in names for series in self._by_name.get(name, ())]
        for matcher in selector.matchers.matchers:
            candidates = _filter_series(candidates, matcher)
        for series in candidates:
            first = series.times.searchsorted(starts, "right")
            stop = series.times.searchsorted(ends, "right")
            if (stop > first).any():
                yield series, first, stop


def _filter_series(candidates: Sequence[Series], matcher: ast.Matcher) -> list[Series]:
    label = matcher.name
    values = [series.labels.get(label, "") for series in candidates]
    accepted = {value for value in set(values) if _matches(matcher, value)}
    return [series for series, value in zip(candidates, values, strict=True) if value in accepted]


def _matches(matcher: ast.Matcher, value: str) -> bool:
    if matcher.op in (ast.MatchOp.Equal, ast.MatchOp.NotEqual):
        return (value == matcher.value) == (matcher.op == ast.MatchOp.Equal)
    return bool(re.fullmatch(matcher.value, value)) == (matcher.op == ast.MatchOp.Re)


def _reduce_ranges(function: str, series: Series, first: Ints, last: Ints) -> Any:
    values = series.values
    match function:
        case "last_over_time":
            return values[last]
        case "timestamp":
            return series.times[last]
        case "idelta":
            return values[last] - values[last - 1]
        case "irate":
            return (values[last] - values[last - 1]) / (series.times[last] - series.times[last - 1])
        case "changes":
            changes = np.cumsum(np.diff(values, prepend=values[0]) != 0)
            return changes[last] - changes[first]
        case "avg_over_time":
            sums = np.cumsum(values)
            return (sums[last] - sums[first] + values[first]) / (last - first + 1)
    reduce = _AGGREGATIONS[function.removesuffix("_over_time")]
    return [reduce(values[low : high + 1], axis=0) for low, high in zip(first, last, strict=True)]


def _aggregate(expression: ast.AggregateExpr, vector: _Vector) -> _Vector:
    modifier = expression.modifier
    names = modifier.labels if modifier else []
    is_without = modifier is not None and modifier.type == ast.AggModifierType.Without
    groups = defaultdict(list)
    for labels, values in vector.items():
        unlisted = _drop_labels(labels, names)
        groups[_drop_labels(unlisted) if is_without else labels - unlisted].append(values)
    parameters = [expression.param.val] if expression.param else []
    result = {}
    for labels, members in groups.items():
        rows = np.stack(members)
        is_present = ~np.isnan(rows).all(axis=0)
        if is_present.any():
            result[labels] = np.full(len(is_present), np.nan)
            result[labels][is_present] = _AGGREGATIONS[str(expression.op)](rows[:, is_present], *parameters, axis=0)
    return result


def _combine(operator: str, left: _Vector, right: _Vector) -> _Vector:
    partners = _drop_names(right)
    result = {}
    for labels, values in left.items():
        other = partners.pop(_drop_labels(labels), np.nan * values)
        if operator == "or":
            result[labels] = np.where(np.isnan(values), other, values)
        elif operator == "and":
            result[labels] = np.where(np.isnan(other), np.nan, values)
        elif operator == "unless":
            result[labels] = np.where(np.isnan(other), values, np.nan)
        elif operator in _COMPARISONS:
            result[labels] = np.where(_COMPARISONS[operator](values, other), values, np.nan)
        else:
            result[_drop_labels(labels)] = _ARITHMETIC[operator](values, other)
    if operator == "or":
        result |= {labels: values for labels, values in right.items() if _drop_labels(labels) in partners}
    return result


def _drop_labels(labels: _Labels, names: Sequence[str] = ("__name__",)) -> _Labels:
    return frozenset((name, value) for name, value in labels if name not in names)


def _drop_names(vector: _Vector) -> _Vector:
    return {_drop_labels(labels): values for labels, values in vector.items()}


def _sort(result: Iterable[Series]) -> list[Series]:
    return sorted(result, key=lambda series: sorted(series.labels.items()))
