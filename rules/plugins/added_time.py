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
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import numpy as np

from featurestore.array_types import Floats
from pipeline.formats import format_minute, format_number
from rules.framework.advice import Advice, NodeMetric, RuleReason, empty_advice
from rules.framework.message_formatting import describe_slowdown
from rules.framework.request import Request
from rules.framework.result_combination import Indices
from rules.framework.score_scaling import grades_to_scores
from rules.plugins.co_runner_lookup import get_co_runners
from rules.plugins.cpu_contention import AddedTime, estimate_added_time
from rules.plugins.factor_slowdowns import get_traits, predict_slowdowns
from rules.plugins.interference import InterferenceProfile, get_profile
from rules.plugins.no_history import has_history
from rules.plugins.node_type_factors import get_node_type_factors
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
        return empty_advice(NAME)
    profile = get_profile(request, view, policy)
    cpu = view.pods.cpu
    if request.identity.is_function or cpu is None:
        return _score_by_pairs(request, view, profile)
    if gap := _explain_unknown_load(request, view, cpu, policy):
        return replace(_score_by_pairs(request, view, profile), reasons=lambda: (RuleReason(NAME, gap),))
    return _score_by_load(function, view, cpu, profile)


def _explain_unknown_load(request: Request, view: View, cpu: CpuWork, policy: Policy) -> str:
    if view.at - cpu.measured_at > policy.max_load_age:
        return f"no node is preferred, because the load was last measured at {format_minute(cpu.measured_at)} UTC"
    windows = cpu.windows[cpu.find_row(request.identity.function)]
    if windows < MIN_WINDOWS:
        return (
            f"no node is preferred, because the workload's CPU usage is not known: the last day has {windows}"
            f" of the {MIN_WINDOWS} samples that are needed"
        )
    return ""


def _score_by_pairs(request: Request, view: View, profile: InterferenceProfile) -> Advice:
    function = request.identity.function
    has_factors = get_traits(view).sensitivity[function] > 0 or np.isfinite(view.functions.pressure[function])
    has_factors = has_factors and has_history(function, view)
    if not len(profile.pairs.rows) and not view.snapshot.full_nodes and not has_factors:
        return empty_advice(NAME)
    by_factors = _predict_other_pairs(request, view, profile) if has_factors else None
    cost = get_co_runners(view, function).total_cost(profile.weighted_cost, len(view.nodes))
    if by_factors is not None:
        cost += by_factors
    if view.snapshot.full_nodes:
        cost = (1.0 + cost) * (1.0 + _full_node_slowdowns(view)) - 1.0
    relative_time = get_node_type_factors(function, view).take(view.nodes.type_of) * (1.0 + cost)

    def describe_nodes(nodes: Indices) -> Iterator[NodeMetric]:
        yield from _node_metrics(function, view, profile, nodes)
        if by_factors is not None:
            yield NodeMetric(
                lambda slowdown: (
                    f"the pressure and sensitivity of its other neighbours add {describe_slowdown(slowdown)}"
                ),
                np.where(by_factors[nodes] >= _NEGLIGIBLE, by_factors[nodes], np.nan),
            )
        yield NodeMetric(
            lambda factor: f"adds {format_number(factor)} times its time alone on the fastest node type",
            np.where(cost[nodes] >= _NEGLIGIBLE, relative_time[nodes], np.nan),
        )

    return Advice(NAME, scores=grades_to_scores("interference", 1.0 / relative_time), node_metrics=describe_nodes)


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


def _score_by_load(workload: int, view: View, cpu: CpuWork, profile: InterferenceProfile) -> Advice:
    added = estimate_added_time(workload, cpu)
    pair_cost = np.zeros(len(view.nodes))
    if profile.confident:
        is_confident = np.isin(profile.pairs.rows, [pair.row for pair in profile.confident])
        pair_cost = get_co_runners(view, workload).total_cost(profile.weighted_cost * is_confident, len(view.nodes))
    by_pairs = added.alone * pair_cost
    return Advice(
        NAME,
        scores=grades_to_scores("interference", added.alone / (added.own + added.neighbours + by_pairs)),
        reasons=lambda: _explain_unmeasured(view, cpu),
        node_metrics=lambda nodes: (_describe_added_time(added, by_pairs, cpu, nodes),),
        uses_load=True,
    )


def _explain_unmeasured(view: View, cpu: CpuWork) -> Iterator[RuleReason]:
    unmeasured = np.flatnonzero(~cpu.is_measured)
    if len(unmeasured):
        names = ", ".join(view.nodes.names[node] for node in unmeasured[:_MAX_NAMES])
        more = f" and {len(unmeasured) - _MAX_NAMES} more" if len(unmeasured) > _MAX_NAMES else ""
        yield RuleReason(NAME, f"the load of {names}{more} was not measured, so it is estimated from the pods there")


def _describe_added_time(added: AddedTime, by_pairs: Floats, cpu: CpuWork, nodes: Indices) -> NodeMetric:
    """Describe each node's added time and its parts. The neighbours are only summed, and never named."""
    own, neighbours, pairs = (1000.0 * part[nodes] for part in (added.own, added.neighbours, by_pairs))
    notes = []
    for position, node in enumerate(nodes.tolist()):
        parts = f"{format_number(own[position])} for itself, {format_number(neighbours[position])} for its neighbours"
        if pairs[position]:
            parts += f", {format_number(pairs[position])} through found pairs"
        source = "" if cpu.is_measured[node] else ", not measured"
        notes.append(f" ({parts}), at an expected load of {100 * added.load[node]:.0f} %{source}")
    return NodeMetric(lambda total: f"adds about {format_number(total)} ms a second", own + neighbours + pairs, notes)


def _full_node_slowdowns(view: View) -> Floats:
    """Return the slowdown to expect on each node because it is often full, whatever runs there."""
    by_name = view.snapshot.full_nodes
    return view.memo.get_or_compute(
        "full nodes", lambda: np.array([by_name.get(name, 0.0) for name in view.nodes.names])
    )


def _node_metrics(function: int, view: View, profile: InterferenceProfile, nodes: Indices) -> Iterator[NodeMetric]:
    factors = get_node_type_factors(function, view).take(view.nodes.type_of.take(nodes))
    yield NodeMetric(
        lambda factor: f"takes {format_number(factor)} times as long on this node type as on its fastest",
        np.where(factors > 1.0 + _NEGLIGIBLE, factors, np.nan),
    )
    if view.snapshot.full_nodes:
        slowdowns = _full_node_slowdowns(view).take(nodes)
        yield NodeMetric(
            lambda slowdown: f"the node is often full, which would slow it by {describe_slowdown(slowdown)}",
            np.where(slowdowns > 0, slowdowns, np.nan),
        )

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
