"""Interference with the functions that run on a node: what a pod would suffer from them, and do to them.

The cost of a node is the sum over its functions of learned slowdown, times how many of their activations run at once,
times how important the one who suffers is (High 1.5, Medium 1, Low .5); a node is graded 1 / (h * (1 + cost)), h how
many times longer the function takes on the node's type than on its fastest one. Company and hardware both lengthen
runs: graded one behind the other, a hundredth less of company would outweigh a node of half the speed.

Every run counts alike, by the share that it takes longer: what a run does to a neighbour of shorter runs it does to
many of these, one after the other, and to one of longer runs only to a part of one.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from pipeline.records import Labels
from rules.affinity.pod_terms import anti_affinity_terms, bare_action_values
from rules.framework.advice import Advice, EncodedTerm, NodeMetric, PodTerm, Reason, Term, empty_advice
from rules.framework.candidates import Candidates, Mask, Scores, SparseScores
from rules.framework.messages import describe_evidence, explain_preferred_only, format_number, format_share
from rules.framework.request import Request
from rules.framework.scoring import grades_to_scores
from rules.plugins.interference_cost import FunctionPairs, get_co_runners, get_pairs
from rules.plugins.node_speed import get_node_type_factors
from rules.view.functions import MEDIUM, Rows
from rules.view.labels import is_hashed
from rules.view.pod_groups import Label
from rules.view.policy import Policy
from rules.view.view import View

NAME = "interference"
Numbers = npt.NDArray[np.intp]
#: A kube-scheduler 1.20 takes some .6 us to compare one preferred term with one pod that runs, for its own terms as
#: for those of other pods. A second weight is two terms: with so many pods .3 ms, a twentieth of what a pod takes.
#: So many nodes will have as many pods before long.
_LARGE_CLUSTER: Final = 250
#: Half a tenth of a percent: a smaller loss changes no score.
_NEGLIGIBLE: Final = 0.0005
#: Share of a run that is lost, the cost that it counts with, and the function that it is due to, or that suffers it.
_Loss = tuple[float, float, int]
_NO_FUNCTIONS: Final[Rows] = np.zeros(0, dtype=np.int64)


@dataclass(frozen=True, slots=True, eq=False)
class InterferenceProfile:
    """What was learned of one function: the pairs of both *sides*, the cost of each *weighed* by who suffers, the
    rows that are shown, and what they make one wish; *needs* are labels of which some pod has to carry one for each
    wish to tell anything, none where that is not asked.
    """

    pairs: FunctionPairs
    weighted_cost: Scores
    confident: tuple[tuple[int, float, int], ...]
    terms: tuple[EncodedTerm, ...]
    term_labels: tuple[frozenset[Label], ...]


def score_interference(request: Request, view: View, policy: Policy) -> Advice:
    """Rank nodes by what both sides would lose; keep clear of sure disturbers where that is strictly wanted."""
    if request.function < 0:
        return empty_advice(NAME)
    known = get_profile(request, view, policy)
    if not len(known.pairs.rows):
        return empty_advice(NAME)
    strict = _functions_to_exclude(request, view, known, policy)
    across = request.namespace in policy.across
    wishes: tuple[Term, ...] = tuple(
        wish
        for wish, needs in zip(known.terms, known.term_labels, strict=True)
        if _is_worth_emitting(needs, view, policy)
    )
    terms, clear = wishes, None
    if strict.size:
        names = [view.functions.names[each] for each in strict.tolist()]
        strictly = set(strict.tolist())
        rest = [row for row in known.confident if row[2] not in strictly]
        terms = (
            *anti_affinity_terms(
                names, policy, weight=None, all_namespaces=across, function_exists=view.functions.index.__contains__
            ),
            *(
                wish
                for wish, needs in _preferred_terms(request, view, rest, policy)
                if _is_worth_emitting(needs, view, policy)
            ),
        )
        clear = Candidates.from_mask(~_domains_with(view, strict, policy.topology_key))
    return Advice(
        NAME,
        candidates=clear,
        scores=_scores(request, view, known),
        terms=terms,
        reasons=lambda: (
            *_reasons(view, known),
            *explain_preferred_only(NAME, request, bool(known.confident), bool(strict.size)),
        ),
        node_metrics=lambda nodes: _node_metrics(request, view, known, nodes),
        hard=False,
        fallback_terms=wishes,
    )


def get_profile(request: Request, view: View, policy: Policy) -> InterferenceProfile:
    """Return what the pairs say of the pod's function; it holds for as long as the snapshot."""
    key = (
        request.function,
        request.importance,
        request.namespace in policy.across,
        policy.pair_terms_key,
        _is_large_cluster(view),
    )
    return view.pairs.memo.get_or_compute(key, lambda: _build_profile(request, view, policy))


def _is_large_cluster(view: View) -> bool:
    """Whether so many pods run, or will, that a scheduler should compare few terms with them."""
    return view.memo.get_or_compute(
        "crowded", lambda: len(view.nodes) > _LARGE_CLUSTER or bool(view.requested.pods.sum() > _LARGE_CLUSTER)
    )


def _is_worth_emitting(needs: frozenset[Label], view: View, policy: Policy) -> bool:
    """Whether a term that *needs* one of these labels on some pod is worth its comparisons."""
    return not needs or not _is_large_cluster(view) or not fallback_labels(view, policy).isdisjoint(needs)


def fallback_labels(view: View, policy: Policy) -> frozenset[Label]:
    """Return what tells of functions on pods whose own label does not name one in full.

    OpenWhisk's labels do on pods without one's own, as pods started ahead of any function are, or those from before
    one's own were written; one's own label of a bare action does on pods whose OpenWhisk namespace was not known. A
    term on labels that no pod carries tells nothing, and a scheduler compares it with every pod.
    """
    action, own = policy.function_labels[1], policy.key("function")
    return view.memo.get_or_compute(
        ("carried", action, own),
        lambda: view.pod_groups.extract_labels(
            ("function", action, own), lambda labels: _fallback_label(labels, action, own)
        ),
    )


def _fallback_label(labels: Labels, action: str, own: str) -> Label | None:
    mine = labels.get(own)
    if mine is None:
        return (action, labels[action]) if action in labels else None
    return None if is_hashed(mine) else (own, mine)


def _reasons(view: View, known: InterferenceProfile) -> tuple[Reason, ...]:
    found = (view.pairs.evidence(row) for row, _, _ in known.confident)
    return tuple(Reason(NAME, describe_evidence(each), each) for each in found)


def _build_profile(request: Request, view: View, policy: Policy) -> InterferenceProfile:
    found = get_pairs(view, request.function)
    suffers = slice(found.victim_count)
    weight = view.functions.importance[found.other] / MEDIUM
    weight[suffers] = request.importance / MEDIUM
    sure = _confident_pairs(view, found, weight, slice(None), policy)
    shown = sorted(sure, key=lambda row: (-row[1], row[0]))[: policy.pairs]
    wished = _preferred_terms(request, view, shown, policy)
    weighed = found.cost * weight * _duration_ratios(view, found, request.function)
    weighed[suffers][found.other[suffers] == request.function] *= 2.0  # of two pods of one kind each slows the other
    wishes, needs = tuple(each.encoded for each, _ in wished), tuple(needed for _, needed in wished)
    return InterferenceProfile(found, weighed, tuple(shown), wishes, needs)


def _term_labels(term: PodTerm, bare: tuple[str, ...], policy: Policy) -> frozenset[Label]:
    """Return the labels by which *term* knows pods without a full name of one's own, *bare* names among them.

    None where it goes by full names, or where a bare one stands hashed on pods, as full ones do.
    """
    action, own = policy.function_labels[1], policy.key("function")
    for each in term.expressions:
        if each.key == action or (each.key == own and each.values == bare and not any(map(is_hashed, bare))):
            return frozenset((each.key, value) for value in each.values)
    return frozenset()


def _duration_ratios(view: View, found: FunctionPairs, function: int) -> Scores:
    """Return for each pair how many runs of the victim, one after the other, take as long as one of *function*.

    Where a time is not known they are taken to be alike; one's own runs are the measure.
    """
    ratio, causes = np.ones(len(found.rows)), slice(found.victim_count, None)
    own, others = view.functions.p50[function], view.functions.p50[found.other[causes]]
    if own > 0:
        np.divide(own, others, out=ratio[causes], where=others > 0)
    return ratio


def _scores(request: Request, view: View, known: InterferenceProfile) -> SparseScores:
    """Grade the nodes on which somebody would lose something; all others are as good as their hardware."""
    beside = get_co_runners(view, request.function)
    lost = beside.total_cost(known.weighted_cost, len(view.nodes))
    # Where few of the nodes have somebody of interest, these are told one by one, some of them twice.
    ids = beside.node if len(beside.node) < len(view.nodes) // 2 else np.flatnonzero(lost)
    slower = get_node_type_factors(request.function, view)
    every = np.concatenate((slower, slower.take(view.nodes.type_of.take(ids)) * (1.0 + lost.take(ids))))
    grades = grades_to_scores("company", 1.0 / every)
    alone, values = grades[: len(slower)], grades[len(slower) :]
    if len(set(alone.tolist())) == 1:
        return SparseScores(float(alone[0]), ids, values)
    return SparseScores(alone, ids, values, view.nodes.type_of)


def _node_metrics(request: Request, view: View, known: InterferenceProfile, nodes: Numbers) -> Iterator[NodeMetric]:
    slower = get_node_type_factors(request.function, view).take(view.nodes.type_of.take(nodes))
    yield NodeMetric(
        lambda times: f"takes {format_number(times)} times as long on this node type as on its fastest",
        np.where(slower > 1.0 + _NEGLIGIBLE, slower, np.nan),
    )
    beside = get_co_runners(view, request.function)
    place = np.full(len(view.nodes), -1)
    place[nodes] = np.arange(len(nodes))
    number = place.take(beside.node)
    here = np.flatnonzero(number >= 0)  # few: plain numbers take less than passes over columns
    pair = beside.pair.take(here)
    busy, other = beside.concurrency.take(here), known.pairs.other.take(pair)
    columns = (
        here,
        number.take(here),
        busy * known.pairs.cost.take(pair),
        busy * known.weighted_cost.take(pair),
        other,
    )
    # By place, the share lost of a run, the cost that it counts with, and the function: suffered and caused.
    lost: tuple[dict[int, list[_Loss]], ...] = (defaultdict(list), defaultdict(list))
    for entry, at, *loss in zip(*(column.tolist() for column in columns), strict=True):
        lost[entry >= beside.victim_count][at].append(tuple(loss))
    for side, sentence in (
        (lost[0], lambda share: f"would run {format_share(share)} longer beside its neighbours"),
        (lost[1], lambda share: f"would slow its neighbours by {format_share(share)} together"),
    ):
        shares, notes = np.full(len(nodes), np.nan), [""] * len(nodes)
        for at, losses in side.items():
            if _is_significant(losses):
                shares[at], notes[at] = sum(share for share, _, _ in losses), _name_main_contributor(losses, view)
        yield NodeMetric(sentence, shares, notes)


def _is_significant(losses: Sequence[_Loss]) -> bool:
    """Whether *losses* are more than a person would call nothing, or move the score."""
    return max(sum(share for share, _, _ in losses), sum(cost for _, cost, _ in losses)) >= _NEGLIGIBLE


def _name_main_contributor(losses: Sequence[_Loss], view: View) -> str:
    """Name the function that counts most in *losses*."""
    name = view.functions.names[max(losses, key=lambda loss: loss[1])[2]]
    return f" ({name})" if len({other for _, _, other in losses}) == 1 else f" (mostly {name})"


def _confident_pairs(
    view: View, known: FunctionPairs, weight: Scores, side: slice, policy: Policy
) -> list[tuple[int, float, int]]:
    """Return row, weighed cost and the other function of each pair of *side* that is sure enough to be acted upon."""
    pairs, rows = view.pairs, known.rows[side]
    sure = (
        (pairs.probability[rows] >= policy.probability)
        & (pairs.slowdown[rows] >= policy.min_slowdown)
        & (~pairs.observed[rows] | (pairs.overlaps[rows] >= policy.min_overlaps))
        & (pairs.type_of[rows] >= -1)
    )
    cost, other = weight[side] * known.cost[side], known.other[side]
    return [(int(rows[i]), float(cost[i]), int(other[i])) for i in np.flatnonzero(sure)]


def _functions_to_exclude(request: Request, view: View, known: InterferenceProfile, policy: Policy) -> Rows:
    """Return the functions to keep away from by a required rule, if such is wanted at all.

    Only what was observed, on all node types that there are: it has to be true wherever the rule reaches.
    """
    if request.mode != "require" or not request.strict:
        return _NO_FUNCTIONS
    pairs = view.pairs
    found = set()
    count, every = known.pairs.victim_count, np.ones(len(known.pairs.rows))
    for side, concerned in ((slice(count), None), (slice(count, None), view.functions.strict)):
        for row, _, other in _confident_pairs(view, known.pairs, every, side, policy):
            general = pairs.type_of[row] == -1 or len(view.nodes.types) == 1
            if pairs.observed[row] and general and (concerned is None or concerned[other]):
                found.add(other)
    return np.array(sorted(found), dtype=np.int64)


def _domains_with(view: View, functions: Rows, topology_key: str) -> Mask:
    """Return the nodes whose topology domain holds a pod of one of *functions*."""
    there = np.zeros(len(view.nodes), dtype=np.bool_)
    for function in functions.tolist():
        there[view.running.for_function(function).node] = True
    return view.nodes.expand_to_domains(topology_key, there)


def _preferred_terms(
    request: Request, view: View, sure: Sequence[tuple[int, float, int]], policy: Policy
) -> tuple[tuple[PodTerm, frozenset[Label]], ...]:
    """Prefer to stay away from each function by the cost of both directions, in steps of 50 of 100; with `_needs`.

    Finer steps are more terms, each of which a scheduler compares with every pod that runs; where many run, the mean
    cost is the weight of all.
    """
    crowded = _is_large_cluster(view)
    cost: dict[int, float] = {}
    for _, each, other in sure:
        cost[other] = cost.get(other, 0.0) + each
    if cost and crowded:
        cost = dict.fromkeys(cost, sum(cost.values()) / len(cost))
    steps: dict[int, list[str]] = {}
    for other, each in cost.items():
        steps.setdefault(int(min(max(np.ceil(each * 2.0), 1.0), 2.0)) * 50, []).append(view.functions.names[other])
    across, known = request.namespace in policy.across, view.functions.index.__contains__
    return tuple(
        (term, _term_labels(term, bare_action_values(names), policy))
        for weight, names in sorted(steps.items(), reverse=True)
        for term in anti_affinity_terms(
            names, policy, weight=weight, all_namespaces=across, function_exists=known, split_bare=crowded
        )
    )
