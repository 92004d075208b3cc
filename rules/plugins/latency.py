"""Rule ``fastest``: prefers the nodes on which the function is fastest, given the functions that run there now.

A node's estimate is the first of these that exists:

1. The function's median on that node with the same neighbours.
2. Its median on that node type with the same neighbours.
3. Its baseline, times one plus the slowdown by the current neighbours. The baseline is the median without co-runners
   on the node or its type, or else the median of all activations on the node, on its type, or anywhere.

Two durations count as equal unless they differ by at least 5 %, and by more than sampling error can explain. A node's
baseline is used only if it differs from that of its type in this sense.
"""

import math
import statistics
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from featurestore.array_types import Floats, Ids, Ints, Mask
from featurestore.co_runner_hashes import NO_CO_RUNNERS
from pipeline.formats import format_number
from rules.framework.advice import Advice, NodeMetric, RuleReason, empty_advice
from rules.framework.message_formatting import describe_slowdown
from rules.framework.request import Request
from rules.framework.result_combination import Indices, SparseScores
from rules.framework.score_scaling import grades_to_scores
from rules.plugins.co_runner_lookup import get_co_runners, get_pairs
from rules.view.policy_settings import Policy
from rules.view.view import View

NAME = "fastest"

#: With fewer activations on a node, the median of its node type is more reliable.
_MIN_NODE_ACTIVATIONS: Final = 10

#: Smaller slowdowns are ignored.
_NEGLIGIBLE: Final = 0.005

#: Durations count as equal unless their ratio is at least this.
_MIN_RATIO: Final = 1.05
#: They must also differ by this many standard errors, which is a two-sided test at the 1 % level.
_MIN_Z: Final = 2.58
#: The 95th percentile of the standard normal distribution.
_Z_95: Final = 1.645
#: The standard deviation of log durations that is assumed for a function without percentiles.
_DEFAULT_SPREAD: Final = 0.45

#: The source of an estimate, as an index into `_DESCRIPTIONS`.
_CO_RUNNERS_ON_NODE, _CO_RUNNERS_ON_TYPE, _ALONE_ON_NODE, _ALONE_ON_TYPE, _ON_NODE, _ON_TYPE, _PREDICTED = range(7)
_DESCRIPTIONS: Final = (
    "median {} ms on this node with its current neighbours",
    "median {} ms on this node type with the same neighbours",
    "median {} ms alone on this node",
    "median {} ms alone on this node type",
    "median {} ms on this node",
    "median {} ms on this node type",
    "predicted {} ms with the current neighbours",
)
Sources = npt.NDArray[np.int8]

_NO_MATCHES: Final[tuple[Ids, Ints, Sources]] = (np.zeros(0, np.int32), np.zeros(0, np.int64), np.zeros(0, np.int8))


class DurationEstimate(NamedTuple):
    """A duration in milliseconds, how it was estimated, and the standard error of its logarithm."""

    milliseconds: float
    source: int
    error: float


@dataclass(frozen=True, slots=True, eq=False)
class LatencyEstimates:
    """A function's estimated duration in milliseconds on every node, with NaN where there is none.

    Attributes:
        by_type: The estimate for each node type.
        type_source: The source of each of those estimates.
        type_error: The standard error of the logarithm of each of those estimates.
        nodes: The nodes that have their own estimate, in any order and possibly repeated.
        by_node: The estimate for each of those nodes.
        node_source: The source of each of those estimates.
        node_error: The standard error of the logarithm of each of those estimates.
        spread: The standard deviation of the function's log durations.
    """

    by_type: Floats
    type_source: Sources
    type_error: Floats
    nodes: Indices
    by_node: Floats
    node_source: Sources
    node_error: Floats
    spread: float

    def for_nodes(self, nodes: Indices, view: View) -> Iterator[DurationEstimate]:
        """Yield the function's estimated duration on each node."""
        row_of = np.full(len(view.nodes), -1)
        row_of[self.nodes] = np.arange(len(self.nodes))
        for row, node_type in zip(row_of.take(nodes).tolist(), view.nodes.type_of.take(nodes).tolist(), strict=True):
            if row < 0:
                yield self.for_type(node_type)
            else:
                yield DurationEstimate(
                    float(self.by_node[row]), int(self.node_source[row]), float(self.node_error[row])
                )

    def for_type(self, index: int) -> DurationEstimate:
        """Return the function's estimated duration on a node type."""
        return DurationEstimate(
            float(self.by_type[index]), int(self.type_source[index]), float(self.type_error[index])
        )


def _to_columns(estimates: Sequence[DurationEstimate]) -> tuple[Floats, Sources, Floats]:
    milliseconds, sources, errors = np.array(estimates, dtype=np.float64).reshape(-1, 3).T
    return milliseconds, sources.astype(np.int8), errors


_NO_ESTIMATES: Final = LatencyEstimates(*_to_columns(()), np.zeros(0, np.intp), *_to_columns(()), _DEFAULT_SPREAD)


def score_latency(request: Request, view: View, policy: Policy) -> Advice:
    """Score each node by the function's estimated duration there, relative to the fastest node.

    A node without an estimate uses the function's overall median.
    """
    function = request.identity.function
    if function < 0 or (baseline := get_baseline(function, view)) is _NO_ESTIMATES:
        return empty_advice(NAME)
    current = _estimate_current(function, baseline, view)
    estimates = np.concatenate((current.by_type, current.by_node))
    errors = np.concatenate((current.type_error, current.node_error))
    overall = view.functions.p50[function]
    default = float(overall) if overall > 0 else float(np.nanmedian(estimates))
    scores = grades_to_scores("speed", 1.0 / relative_durations(estimates, errors, default), step=_MIN_RATIO - 1.0)
    n_types = len(current.by_type)
    return Advice(
        NAME,
        scores=SparseScores(scores[:n_types], current.nodes, scores[n_types:], view.nodes.type_of),
        comparisons=partial(_compare_with_first, request.identity.name, current, view),
        node_metrics=lambda nodes: _node_metrics(
            list(current.for_nodes(nodes, view)), list(baseline.for_nodes(nodes, view)), default
        ),
    )


def relative_durations(milliseconds: Floats, errors: Floats, default: float) -> Floats:
    """Return each duration divided by the shortest one, or 1 if it is not clearly longer.

    `errors` holds the standard errors of the logarithms of `milliseconds`; both have shape (n,). `default` replaces
    NaN, and at least one duration must not be NaN.
    """
    shortest = int(np.nanargmin(milliseconds))
    ratios = np.where(np.isnan(milliseconds), default, milliseconds) / milliseconds[shortest]
    return np.where(_is_clearly_longer(ratios, np.hypot(errors, errors[shortest])), ratios, 1.0)


def _is_clearly_longer(ratio: Floats | float, error: Floats | float) -> Mask:
    """Return whether a ratio of durations is material and significant, given the standard error of its logarithm."""
    longer: Mask = ratio >= np.maximum(_MIN_RATIO, np.exp(_MIN_Z * error))
    return longer


def _is_slower(first: DurationEstimate, second: DurationEstimate) -> bool:
    return bool(_is_clearly_longer(first.milliseconds / second.milliseconds, math.hypot(first.error, second.error)))


def _standard_error(spread: float, activations: int) -> float:
    """Return the standard error of the logarithm of a median, for log-normal durations."""
    return spread * math.sqrt(math.pi / 2.0 / max(activations, 1))


def get_baseline(function: int, view: View) -> LatencyEstimates:
    """Estimate a function's duration on each node when no other function runs there.

    A median measured without co-runners is preferred to a general one, and then a node's median to that of its type.
    """
    by_type = [DurationEstimate(math.nan, _ON_TYPE, 0.0)] * max(len(view.nodes.types), 1)
    by_node: dict[int, DurationEstimate] = {}

    # A function has few rows, so Python loops are faster than NumPy here.
    medians = view.latency.medians
    rows = medians.rows_of(function)
    percentiles = zip(medians.p50[rows].tolist(), medians.p95[rows].tolist(), strict=True)
    spreads = [math.log(p95 / p50) / _Z_95 for p50, p95 in percentiles if p95 >= p50 > 0]
    spread = statistics.median(spreads) if spreads else _DEFAULT_SPREAD
    columns = (column[rows].tolist() for column in (medians.node, medians.type_of, medians.activations, medians.p50))
    for node, node_type, activations, median in zip(*columns, strict=True):
        if median > 0 and node >= 0 and activations >= _MIN_NODE_ACTIVATIONS:
            by_node[node] = DurationEstimate(median, _ON_NODE, _standard_error(spread, activations))
        elif median > 0 and node < 0 <= node_type:
            by_type[node_type] = DurationEstimate(median, _ON_TYPE, _standard_error(spread, activations))

    table = view.latency.by_co_runners
    rows = table.rows_of(function)
    alone = rows.start + np.flatnonzero((table.co_runner_set[rows] == NO_CO_RUNNERS) & (table.p50[rows] > 0))
    columns = (column[alone].tolist() for column in (table.node, table.type_of, table.activations, table.p50))
    for node, node_type, activations, median in zip(*columns, strict=True):
        if node >= 0:
            by_node[node] = DurationEstimate(median, _ALONE_ON_NODE, _standard_error(spread, activations))
        else:
            by_type[node_type] = DurationEstimate(median, _ALONE_ON_TYPE, _standard_error(spread, activations))

    nodes = sorted(node for node in by_node if _replaces(by_node[node], by_type[view.nodes.type_of[node]]))
    if not nodes and all(math.isnan(estimate.milliseconds) for estimate in by_type):
        return _NO_ESTIMATES
    node_columns = _to_columns([by_node[node] for node in nodes])
    return LatencyEstimates(*_to_columns(by_type), np.array(nodes, dtype=np.intp), *node_columns, spread)


def _replaces(on_node: DurationEstimate, on_type: DurationEstimate) -> bool:
    """Return whether a node's own baseline is used instead of that of its type."""
    if on_node.source == _ON_NODE and on_type.source == _ALONE_ON_TYPE:
        return False
    return math.isnan(on_type.milliseconds) or _is_slower(on_node, on_type) or _is_slower(on_type, on_node)


def _estimate_current(function: int, baseline: LatencyEstimates, view: View) -> LatencyEstimates:
    """Return the function's duration with each node's current neighbours."""
    slowed, slowdowns = _predicted_slowdowns(function, view)
    table = view.latency.by_co_runners
    rows = table.rows_of(function)
    matched, matches, match_sources = _NO_MATCHES if rows.start == rows.stop else _match_co_runner_sets(rows, view)
    if not slowed.size and not matched.size:
        return baseline
    nodes = np.unique(np.concatenate((baseline.nodes, slowed, matched.astype(np.intp))))
    node_types = view.nodes.type_of[nodes]
    estimates = baseline.by_type[node_types]
    sources = baseline.type_source[node_types]
    errors = baseline.type_error[node_types]

    positions = np.searchsorted(nodes, baseline.nodes)
    estimates[positions] = baseline.by_node
    sources[positions] = baseline.node_source
    errors[positions] = baseline.node_error

    positions = np.searchsorted(nodes, slowed)
    unslowed = estimates[positions]
    if (overall := view.functions.p50[function]) > 0:
        unslowed[np.isnan(unslowed)] = overall
    estimates[positions] = unslowed * (1.0 + slowdowns)
    sources[positions] = _PREDICTED

    positions = np.searchsorted(nodes, matched)
    estimates[positions] = table.p50[rows][matches]
    sources[positions] = match_sources
    errors[positions] = [_standard_error(baseline.spread, n) for n in table.activations[rows][matches].tolist()]
    return replace(baseline, nodes=nodes, by_node=estimates, node_source=sources, node_error=errors)


def _predicted_slowdowns(function: int, view: View) -> tuple[Indices, Floats]:
    """Return the nodes on which neighbours would slow the function, possibly repeated, and the slowdown on each."""
    co_runners = get_co_runners(view, function)
    nodes = co_runners.node[: co_runners.victim_count]
    if not len(nodes):
        return nodes, np.zeros(0)
    slowdowns = co_runners.victim_cost(get_pairs(view, function).cost, len(view.nodes)).take(nodes)
    significant = slowdowns > _NEGLIGIBLE
    return nodes[significant], slowdowns[significant]


def _match_co_runner_sets(rows: slice, view: View) -> tuple[Ids, Ints, Sources]:
    """Return the nodes that run a set of functions for which a past median duration is stored.

    The result also has that median's position among `rows`, and whether it was measured on the node or on its type.
    """
    table = view.latency.by_co_runners
    node = table.node[rows]
    node_type = table.type_of[rows]
    co_runner_set = table.co_runner_set[rows]
    p50 = table.p50[rows]
    usable = (co_runner_set != NO_CO_RUNNERS) & (p50 > 0)

    per_node = np.flatnonzero(usable & (node >= 0))
    per_node = per_node[view.pods.co_runner_sets[node[per_node]] == co_runner_set[per_node]]
    nodes = [node[per_node]]
    positions = [per_node]
    sources = [np.full(len(per_node), _CO_RUNNERS_ON_NODE, dtype=np.int8)]

    per_type = np.flatnonzero(usable & (node < 0))
    if per_type.size:
        order, sorted_sets = view.memo.get_or_compute("co-runner sets", lambda: _sort(view.pods.co_runner_sets))
        first = np.searchsorted(sorted_sets, co_runner_set[per_type], side="left")
        last = np.searchsorted(sorted_sets, co_runner_set[per_type], side="right")
        for row, start, end in zip(per_type.tolist(), first.tolist(), last.tolist(), strict=True):
            matches = order[start:end]
            matches = matches[view.nodes.type_of[matches] == node_type[row]]
            nodes.append(matches.astype(np.int32))
            positions.append(np.full(len(matches), row))
            sources.append(np.full(len(matches), _CO_RUNNERS_ON_TYPE, dtype=np.int8))
    # np.unique returns the first occurrence, so a node's own median wins over that of its type.
    unique, first_index = np.unique(np.concatenate(nodes), return_index=True)
    return unique, np.concatenate(positions)[first_index], np.concatenate(sources)[first_index]


def _sort(values: Ints) -> tuple[Indices, Ints]:
    order = np.argsort(values, kind="stable")
    return order, values[order]


def _describe(source: int, milliseconds: float) -> str:
    return _DESCRIPTIONS[source].format(format_number(milliseconds))


def _compare_with_first(
    function: str, estimates: LatencyEstimates, view: View, ranked: Indices, explain_rank: Callable[[int], str]
) -> Iterator[RuleReason]:
    """Report a listed node on which the function was clearly faster than on the first one, or else clearly slower.

    Only measured medians are compared. A prediction merely repeats the expected interference.
    """
    listed = list(estimates.for_nodes(ranked, view))
    measured = [position for position, estimate in enumerate(listed) if estimate.source != _PREDICTED]
    if 0 not in measured:
        return

    def describe_node(position: int) -> str:
        milliseconds, source, _ = listed[position]
        return f"node {view.nodes.names[ranked[position]]} ({_describe(source, milliseconds)})"

    def compare(faster: int, slower: int) -> str:
        return f"{function} is faster on {describe_node(faster)} than on {describe_node(slower)}"

    if faster := [position for position in measured if _is_slower(listed[0], listed[position])]:
        fastest = min(faster, key=listed.__getitem__)
        name = view.nodes.names[ranked[fastest]]
        yield RuleReason(NAME, f"{compare(fastest, 0)}, but {name} ranks lower, because {explain_rank(fastest)}")
    elif slower := [position for position in measured if _is_slower(listed[position], listed[0])]:
        yield RuleReason(NAME, compare(0, slower[0]))


def _node_metrics(
    current: Sequence[DurationEstimate], baseline: Sequence[DurationEstimate], default: float
) -> Iterator[NodeMetric]:
    """Yield the estimated durations that explain the node scores, grouped by how they were estimated.

    A prediction also shows the baseline that it is based on.
    """
    for source in sorted({estimate.source for estimate in current}):
        values = [estimate.milliseconds if estimate.source == source else math.nan for estimate in current]
        notes = []
        if source == _PREDICTED:
            notes = [
                "" if math.isnan(value) else _describe_increase(value, default if math.isnan(alone) else alone)
                for value, (alone, _, _) in zip(values, baseline, strict=True)
            ]
        yield NodeMetric(partial(_describe, source), np.array(values), notes)


def _describe_increase(estimate: float, baseline: float) -> str:
    return f" ({describe_slowdown(estimate / baseline - 1.0)} over the baseline of {format_number(baseline)} ms)"
