"""Rule ``added_time``: ranks the nodes by the time that the pod would add, to itself and to the pods there.

A node's grade (see `rules.framework.score_scaling`) is the pod's time alone on the fastest node type, divided by
the time that it adds on this node. Hardware and neighbours share one grade because both lengthen a request.

For a service or a Job, the time follows from the node's load and pace (`rules.plugins.cpu_contention`), and from the
found pairs whose harm does not follow the load.

For a function, it is ``h * (1 + cost)``, where h is its duration on the node's type relative to its fastest type. The
cost sums, over the functions on the node, slowdown * concurrency * importance of the victim (High 1.5, Medium 1,
Low 0.5). A pair without an estimate of its own gets one from `rules.plugins.factor_slowdowns`. Every activation
counts equally, by its relative slowdown. One activation of the pod slows many short activations of a co-runner, or
only part of a long one, so the cost of a victim is scaled by the ratio of their durations. A node that is often full
costs more too.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np

from featurestore.array_types import Floats
from pipeline.formats import format_minute, join_names
from rules.framework.advice import Advice, NodeMetric, RuleReason
from rules.framework.message_formatting import describe_slowdown
from rules.framework.request import Request
from rules.framework.result_combination import Indices, intersect_filters
from rules.framework.score_scaling import grades_to_scores
from rules.plugins.co_runner_lookup import get_co_runners
from rules.plugins.cpu_contention import estimate_load_cost
from rules.plugins.factor_slowdowns import get_traits, predict_slowdowns
from rules.plugins.interference import InterferenceProfile, get_profile
from rules.plugins.no_history import has_history
from rules.plugins.node_selector_filter import filter_node_affinity
from rules.plugins.node_type_factors import get_node_type_factors
from rules.plugins.schedulable import filter_schedulable
from rules.view.cpu_work import MIN_WINDOWS, CpuWork
from rules.view.function_arrays import MEDIUM
from rules.view.policy_settings import Policy
from rules.view.view import View

NAME: Final = "added_time"

#: A smaller cost does not change a score.
_NEGLIGIBLE: Final = 0.0005
_MAX_NAMES: Final = 3


class _Contribution(NamedTuple):
    """One co-runner's slowdown on a node, and the weighted cost of that slowdown."""

    slowdown: float
    cost: float
    other: int
    is_found: bool


def score_added_time(request: Request, view: View, policy: Policy) -> Advice:
    """Score each node by the time that the pod would add there."""
    function = request.identity.function
    if function < 0:
        return Advice(NAME)
    profile = get_profile(request, view, policy)
    cpu = view.pods.cpu
    has_runs = request.identity.is_function_workload and not view.functions.counts_pods[function]
    if request.identity.is_function or has_runs or cpu is None:
        return _score_by_pairs(request, view, profile)
    if gap := _explain_unknown_load(request, view, cpu, policy):
        return replace(_score_by_pairs(request, view, profile), reasons=lambda: (RuleReason(NAME, gap),))
    return _score_by_load(request, view, cpu, profile, policy)


def _explain_unknown_load(request: Request, view: View, cpu: CpuWork, policy: Policy) -> str:
    if view.at - cpu.measured_at > policy.max_load_age:
        return f"the load is ignored, because it was last measured at {format_minute(cpu.measured_at)} UTC"
    windows = cpu.windows[cpu.find_row(request.identity.function)]
    if windows < MIN_WINDOWS:
        return (
            f"the load is ignored, because the workload's CPU usage is not known: the last day has {windows}"
            f" of the {MIN_WINDOWS} samples that are needed"
        )
    return ""


def _score_by_pairs(request: Request, view: View, profile: InterferenceProfile) -> Advice:
    function = request.identity.function
    has_factors = get_traits(view).sensitivity[function] > 0 or np.isfinite(view.functions.pressure[function])
    has_factors = has_factors and has_history(function, view)
    if not len(profile.pairs.rows) and not view.snapshot.full_nodes and not has_factors:
        return Advice(NAME)
    pace = get_node_type_factors(function, view).take(view.nodes.type_of)
    parts_of_pairs = _sum_pairs(function, view, profile, profile.weighted_cost)
    by_pairs = sum(parts_of_pairs.values())
    by_factors = _predict_other_pairs(request, view, profile) if has_factors else np.zeros(len(pace))
    parts = {
        "for the node type": pace - 1.0,
        **{name: pace * part for name, part in parts_of_pairs.items()},
        "through the profiles of other neighbours": pace * by_factors,
        "because the node is often full": pace * (1.0 + by_pairs + by_factors) * _full_node_slowdowns(view),
    }
    return _advise(parts, lambda nodes: _describe_pairs(function, view, profile, nodes))


def _sum_pairs(function: int, view: View, profile: InterferenceProfile, cost: Floats) -> dict[str, Floats]:
    """Sum a cost for each pair by node, as parts of the added time. Kills have a weight, but no measured slowdown."""
    if not cost.any():
        return {}
    co_runners = get_co_runners(view, function)
    is_unmeasured = np.isnan(view.pairs.slowdown[profile.pairs.rows])
    return {
        "through known pairs": co_runners.total_cost(cost * ~is_unmeasured, len(view.nodes)),
        "as a penalty for repeated incidents": co_runners.total_cost(cost * is_unmeasured, len(view.nodes)),
    }


def _advise(parts: Mapping[str, Floats], details: Callable[[Indices], Iterable[NodeMetric]]) -> Advice:
    """Score the nodes by the sum of the parts of the added time, each of which is a share of the pod's time alone."""
    total = np.sum(list(parts.values()), axis=0)

    def describe(nodes: Indices) -> Iterator[NodeMetric]:
        permille = np.rint(1000.0 * np.array([part[nodes] for part in parts.values()]))
        notes = [
            ", ".join(f"{_format_permille(value)} {name}" for name, value in zip(parts, column, strict=True) if value)
            for column in permille.T.tolist()
        ]
        yield NodeMetric(
            lambda value: f"adds {_format_permille(value)} to the pod's time alone" if value else "adds no time",
            permille.sum(axis=0),
            [f": {note}" if note else "" for note in notes],
        )
        yield from details(nodes)

    scores = grades_to_scores("interference", 1.0 / (1.0 + total))
    return Advice(NAME, scores=scores, node_metrics=describe, added_time=total)


def _format_permille(value: float) -> str:
    return f"{value / 10:,.1f} %".replace(".0 ", " ")


def _predict_other_pairs(request: Request, view: View, profile: InterferenceProfile) -> Floats:
    """Return, by node, the cost of the function's pairs that have no estimate of their own."""
    function = request.identity.function
    suffered, caused = predict_slowdowns(function, view)
    traits = get_traits(view)
    other = profile.pairs.other
    is_victim = np.arange(len(other)) < profile.pairs.victim_count
    as_victim = traits.sensitivity[function] * traits.pressure[other]
    as_aggressor = traits.sensitivity[other] * traits.pressure[function]
    replaced = np.where(is_victim, as_victim, as_aggressor) * profile.cost_weights
    all_pairs = suffered * request.constraints.importance / MEDIUM + caused
    return np.maximum(all_pairs - get_co_runners(view, function).total_cost(replaced, len(view.nodes)), 0.0)


def _score_by_load(
    request: Request, view: View, cpu: CpuWork, profile: InterferenceProfile, policy: Policy
) -> Advice:
    workload = request.identity.function
    cost = estimate_load_cost(workload, cpu)
    is_confident = np.isin(profile.pairs.rows, [pair.row for pair in profile.confident])
    is_known = cpu.is_measured & ~cpu.is_stalled
    by_load = cost.node_type + cost.own + cost.neighbours
    filters = (filter_schedulable(request, view, policy), filter_node_affinity(request, view, policy))
    peers = is_known & intersect_filters(filters, len(view.nodes))
    median = np.median(by_load[peers]) if peers.any() and not is_known.all() else 0.0
    parts = {
        "for the node type": cost.node_type,
        "through the node's load": cost.own,
        "for its neighbours": cost.neighbours,
        **_sum_pairs(workload, view, profile, profile.weighted_cost * is_confident),
        "to count as a median node": np.maximum(median - by_load, 0.0) * ~is_known,
    }

    def describe_load(nodes: Indices) -> Iterator[NodeMetric]:
        yield NodeMetric(
            lambda load: f"the CPU load would be {100 * load:.0f} %", np.where(is_known, cost.load, np.nan)[nodes]
        )

    return replace(_advise(parts, describe_load), reasons=lambda: _explain_unknown_nodes(view, cpu))


def _explain_unknown_nodes(view: View, cpu: CpuWork) -> Iterator[RuleReason]:
    for is_unknown, cause in ((~cpu.is_measured, "the load was not measured"), (cpu.is_stalled, "pods do not start")):
        if names := [view.nodes.names[node] for node in np.flatnonzero(is_unknown).tolist()]:
            message = f"{cause} on {join_names(names, _MAX_NAMES)}, and such a node never ranks above the median"
            yield RuleReason(NAME, message)


def _full_node_slowdowns(view: View) -> Floats:
    """Return the slowdown to expect on each node because it is often full, whatever runs there."""
    by_name = view.snapshot.full_nodes
    return view.nodes.memo.get_or_compute(  # The nodes are built again for each snapshot.
        "full nodes", lambda: np.array([by_name.get(name, 0.0) for name in view.nodes.names])
    )


def _describe_pairs(function: int, view: View, profile: InterferenceProfile, nodes: Indices) -> Iterator[NodeMetric]:
    co_runners = get_co_runners(view, function)
    positions = {node: position for position, node in enumerate(nodes.tolist())}
    suffered: dict[int, list[_Contribution]] = defaultdict(list)
    caused: dict[int, list[_Contribution]] = defaultdict(list)
    with_incidents: dict[int, list[_Contribution]] = defaultdict(list)
    for entry in np.flatnonzero(np.isin(co_runners.node, nodes)).tolist():
        pair = co_runners.pair[entry]
        concurrency = co_runners.concurrency[entry]
        contribution = _Contribution(
            slowdown=float(concurrency * profile.pairs.cost[pair]),
            cost=float(concurrency * profile.weighted_cost[pair]),
            other=int(profile.pairs.other[pair]),
            is_found=bool(view.pairs.found[profile.pairs.rows[pair]]),
        )
        direction = suffered if entry < co_runners.victim_count else caused
        if np.isnan(view.pairs.slowdown[profile.pairs.rows[pair]]):
            direction = with_incidents
        direction[positions[int(co_runners.node[entry])]].append(contribution)

    for direction, describe in (
        (suffered, lambda slowdown: f"neighbours would slow it by {describe_slowdown(slowdown)}"),
        (caused, lambda slowdown: f"would slow its neighbours by {describe_slowdown(slowdown)} in total"),
        (with_incidents, lambda _: "has had repeated incidents with a pod on this node"),
    ):
        totals = np.full(len(nodes), np.nan)
        notes = [""] * len(nodes)
        for position, contributions in direction.items():
            total = sum(part.slowdown for part in contributions)
            if max(total, sum(part.cost for part in contributions)) >= _NEGLIGIBLE:
                totals[position] = total
                notes[position] = _name_main_contributor(contributions, view)
                if sum(part.slowdown for part in contributions if part.is_found) < total / 2:
                    notes[position] += ", but that is a guess from little data"
        yield NodeMetric(describe, totals, notes)


def _name_main_contributor(contributions: Sequence[_Contribution], view: View) -> str:
    main = max(contributions, key=lambda part: part.cost)
    name = view.functions.names[main.other]
    if len({part.other for part in contributions}) == 1:
        return f" ({name})"
    is_majority = 2 * main.cost >= sum(part.cost for part in contributions)
    return f" (mostly {name})" if is_majority else f" ({name} and others)"
