"""Explain the estimate of how much one function slows down another, for the user.

The explanation covers the supporting data, the covariates, the placebo test and the missing data.

This module does no input or output.
"""

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pyarrow as pa

from featurestore.arrow_conversion import to_codes, to_micros, unique_strings
from featurestore.microseconds import from_micros
from featurestore.records.hourly_loss import DAY_S
from featurestore.records.verdicts import PairStatus, Reason, Verdict
from interference.functions.thresholds import MODEL, Z_90, evidence_factor_to_halve
from pipeline.formats import count_noun, format_percent, format_slowdown

Row = Mapping[str, Any]

#: Effects beyond this many standard errors are reported as significant.
_SIGNIFICANT_Z = 2.0


@dataclass(frozen=True, slots=True)
class PairFacts:
    """The stored data that is needed to explain how much one function (aggressor) slows another (victim).

    Attributes:
        pair: The pair's row in the snapshot.
        model: The identity of the model.
        min_overlaps: Effective overlaps that an estimate needs.
        min_effect: Smallest slowdown that counts as interference.
        min_runs: Activations that a victim needs to be fitted.
        reverse: The row with victim and aggressor swapped.
        evidence: The pair's row in the detail table pair_evidence.
        fit: The victim's row in the detail table fits.
        covariates: The effect of each covariate on the victim.
        baseline_ms: The victim's baseline duration by node type.
        overlaps_by_node: The rows of `count_overlaps_by_node`, each with its node_type.
        node_types: The cluster's node types.
        nodes: The cluster's number of nodes.
        unattributed: A warning that the node of many activations is unknown, with advice, or "".
        has_details: Whether the store has the model's detail tables.
        aggressor_is_workload: Whether the aggressor is a workload without activations, such as a batch job.
    """

    pair: Row
    model: Row
    min_overlaps: float
    min_effect: float
    min_runs: int
    reverse: Row | None = None
    evidence: Row = field(default_factory=dict)
    fit: Row = field(default_factory=dict)
    covariates: Mapping[str, float] = field(default_factory=dict)
    baseline_ms: Mapping[str, float] = field(default_factory=dict)
    overlaps_by_node: Sequence[Row] = ()
    node_types: Sequence[str] = ()
    nodes: int = 0
    unattributed: str = ""
    has_details: bool = True
    aggressor_is_workload: bool = False


def format_verdict(pair: Row) -> str:
    """State a pair's stored verdict and its reason in one sentence."""
    victim = pair["victim"]
    aggressor = pair["aggressor"]
    statements = {
        Verdict.FOUND: f"{aggressor} slows down {victim}",
        Verdict.SUSPECTED: f"{aggressor} is suspected of slowing down {victim}",
        Verdict.CLEARED: f"{aggressor} is cleared of slowing down {victim}",
        Verdict.UNKNOWN: f"it is not known whether {aggressor} slows down {victim}",
    }
    return f"{statements[pair['verdict']]}: {Reason(pair['reason']).explanation}"


def start_explanation(pair: Row, model: Row, reverse: Row | None) -> dict[str, Any]:
    """Return the keys that every explanation has: the pair's row in the snapshot, its verdict, and empty details."""
    evidence = {name: pair[name] for name in ("effective_overlaps", "activations")}
    evidence.update(runs=None, node_types={}, nodes=[])
    document = dict(pair, summary=format_verdict(pair), meaning="", model=dict(model), evidence=evidence)
    document["estimate"] = dict.fromkeys(("slowdown", "error", "widened", "beyond_chance"))
    document.update(covariates={}, placebo=None, baseline_ms={})
    document["other_direction"] = dict(reverse) if reverse else None
    return document


def explain_pair(facts: PairFacts) -> dict[str, Any]:
    """Build the document that explains one slowdown estimate: its verdict, supporting data and checks."""
    document = start_explanation(facts.pair, facts.model, facts.reverse)
    document["meaning"] = _describe_estimate(facts)
    document["covariates"] = dict(facts.covariates)
    document["placebo"] = _explain_placebo(facts)
    document["baseline_ms"] = dict(facts.baseline_ms)
    document["missing"] = list(describe_missing_data(facts))

    by_node_type = Counter[str]()
    for node in facts.overlaps_by_node:
        by_node_type[node["node_type"]] += node["runs"]
    evidence = document["evidence"]
    evidence["runs"] = _victim_activations(facts)
    evidence["node_types"] = dict(by_node_type)
    evidence["nodes"] = [dict(node) for node in facts.overlaps_by_node]

    estimate = document["estimate"]
    estimate["slowdown"] = facts.evidence.get("estimate")
    estimate["error"] = facts.evidence.get("error")
    if inflation := facts.evidence.get("inflation"):
        estimate["widened"] = math.sqrt(inflation)
    if _is_testable(facts):
        estimate["beyond_chance"] = facts.evidence.get("discovered")
    return document


def describe_missing_data(facts: PairFacts) -> Iterator[str]:
    """Yield one sentence for each kind of data that would improve the estimate."""
    pair = facts.pair
    victim = facts.pair["victim"]
    aggressor = facts.pair["aggressor"]
    if not facts.has_details:
        yield "the store has no details for this model, so the evidence and the placebo test are omitted"
    yield from _describe_missing_fit(facts)
    overlaps = float(pair["effective_overlaps"] or 0.0)
    if (shortfall := facts.min_overlaps - overlaps) > 0:
        yield (
            f"about {math.ceil(shortfall):,} more runs side by side are needed for a direct estimate"
            f"{_describe_wait(pair, shortfall)}"
        )
    elif pair["reason"] == Reason.IMPLAUSIBLE_SPEEDUP:
        yield (
            f"{victim} appears much faster when co-located with {aggressor}, which interference cannot cause: one may"
            " trigger the other, or both may start together; activations that overlap by chance are needed"
        )
    elif pair["reason"] == Reason.INSEPARABLE:
        yield (
            f"{victim} overlapped with {aggressor} only when other functions also ran; overlaps with {aggressor}"
            " alone are needed to separate their effects"
        )
    else:
        if pair["low"] is not None and pair["high"] > pair["low"]:
            yield _describe_narrowing(pair, overlaps)
        if pair["reason"] in (Reason.LIKELY, Reason.INCONCLUSIVE):
            yield f"undecided: the slowdown may be below or above {format_percent(facts.min_effect)}"
    if not facts.fit.get("reason") and pair["activations"] == (_victim_activations(facts) or 0) > 0:
        yield f"{victim} never ran without {aggressor}, so the estimate relies on how much the overlaps varied"
    yield from _describe_missing_coverage(facts)


def count_overlaps_by_node(victim: pa.Table, aggressor: pa.Table, *, same: bool = False) -> list[Row]:
    """Count the victim's activations that overlapped with the aggressor on each node.

    Args:
        victim: The victim's activations, with the columns node, start and end, and no nulls.
        aggressor: The aggressor's activations.
        same: Whether both are the same function. An activation does not overlap with itself.

    Returns:
        One row for each ``node``, with the first and last start of those activations (``from`` and ``to``) and their
        count (``runs``). The highest count comes first.
    """
    nodes = unique_strings(victim["node"])
    victim_node = to_codes(victim["node"], nodes)
    other_node = to_codes(aggressor["node"], nodes)
    start = to_micros(victim["start"])
    end = to_micros(victim["end"])
    other_start = to_micros(aggressor["start"])
    other_end = to_micros(aggressor["end"])
    rows: list[Row] = []
    for node, name in enumerate(nodes.to_pylist()):
        own = np.flatnonzero(victim_node == node)
        others = np.flatnonzero((other_node == node) & (other_end > other_start))
        started_before_end = np.searchsorted(np.sort(other_start[others]), end[own])
        ended_before_start = np.searchsorted(np.sort(other_end[others]), start[own], side="right")
        itself = (end[own] > start[own]) if same else 0
        starts = start[own][started_before_end - ended_before_start - itself > 0]
        if len(starts):
            first = from_micros(int(starts.min()))
            last = from_micros(int(starts.max()))
            rows.append({"node": name, "from": first, "to": last, "runs": len(starts)})
    return sorted(rows, key=lambda row: -row["runs"])


def _is_testable(facts: PairFacts) -> bool:
    """Return whether it is meaningful to test if one function slows down another.

    The two must have run together often enough, and the estimate must not be a significant speed-up.
    """
    estimate, error = (float(facts.evidence.get(name) or 0.0) for name in ("estimate", "error"))
    has_enough_data = float(facts.pair["effective_overlaps"] or 0.0) >= facts.min_overlaps
    return has_enough_data and facts.pair["status"] != PairStatus.UNKNOWN and estimate >= -_SIGNIFICANT_Z * error


def _victim_activations(facts: PairFacts) -> int | None:
    """Return the number of activations that the slowed function was trained on, for display in an explanation.

    Return None if it is unknown, or lower than the count with the aggressor. That can
    happen because only the total down-weights older versions of the function.
    """
    total: int | None = facts.fit.get("runs")
    return None if total is None or facts.pair["activations"] > total else total


def _describe_estimate(facts: PairFacts) -> str:
    pair = facts.pair
    victim = pair["victim"]
    aggressor = pair["aggressor"]
    status = pair["status"]
    if status == PairStatus.RELATED:
        return (
            f"{victim} and {aggressor} belong to one workflow, or {victim} waits for a function that {aggressor}"
            " slows down; their durations rise together, which is no evidence of interference. Only overlaps between"
            " different requests are, and telling them apart needs the activations' parent_id"
        )
    if status == PairStatus.UNKNOWN or pair["slowdown"] is None:
        return f"it is not known whether {aggressor} slows down {victim}"
    cause = (
        f"one pod of {aggressor} is busy" if facts.aggressor_is_workload else f"one activation of {aggressor} runs"
    )
    estimate = f"the slowdown of {victim} is {format_slowdown(pair['slowdown'])} while {cause} on its node"
    if pair["low"] is not None:
        estimate += f" (90 % interval {format_slowdown(pair['low'])} to {format_slowdown(pair['high'])})"
    if (probability := pair["probability"]) is not None:
        estimate += f"; the probability that it exceeds {format_percent(facts.min_effect)} is {probability:.2f}"
    if (p95 := pair.get("slowdown_p95")) is not None and p95 != pair["slowdown"]:
        estimate += f"; only some activations suffer, and the 95th percentile changes by {format_slowdown(p95)}"
    if status == PairStatus.PREDICTED:
        frequency = "only briefly" if pair["activations"] else "never"
        return (
            f"predicted from their other runs and any known usage, because the two {frequency} ran together:"
            f" {estimate}"
        )
    if status == PairStatus.SHARED_CAUSE:
        return f"{victim} is also slow while {aggressor} runs on other nodes, so they share a cause ({estimate})"
    return estimate


def _explain_placebo(facts: PairFacts) -> dict[str, Any] | None:
    effect = facts.evidence.get("placebo")
    error = facts.evidence.get("placebo_error")
    if effect is None or not error:
        return None
    conclusion = "this suggests a shared cause" if effect > _SIGNIFICANT_Z * error else "no sign of a shared cause"
    meaning = (
        f"with one more activation of {facts.pair['aggressor']} on other nodes, the duration of"
        f" {facts.pair['victim']} changes by {format_slowdown(effect)} ± {format_percent(Z_90 * error)}: {conclusion}"
    )
    return {"effect": effect, "error": error, "meaning": meaning}


def _describe_missing_fit(facts: PairFacts) -> Iterator[str]:
    reason = facts.fit.get("reason")
    victim = facts.pair["victim"]
    count = facts.fit.get("runs") or 0
    if not reason:
        return
    if count < facts.min_runs:
        runs = count_noun(count, "usable activation")
        yield f"{victim} has {runs}; {facts.min_runs - count:,} more are needed for a direct estimate"
        if facts.unattributed:
            yield facts.unattributed
    else:
        yield f"nothing can be measured for {victim}: {reason}"


def _describe_missing_coverage(facts: PairFacts) -> Iterator[str]:
    nodes = facts.overlaps_by_node
    if facts.nodes == 1:
        yield "the cluster has one node, so a shared cause cannot be distinguished from interference"
    covered_types = {node["node_type"] for node in nodes}
    for node_type in facts.node_types:
        if facts.fit and not facts.fit.get("reason") and node_type not in facts.baseline_ms:
            yield f"{facts.pair['victim']} never ran on node type {node_type}"
        elif nodes and node_type not in covered_types:
            yield f"the two never ran together on node type {node_type}"
    if len(nodes) == 1 and facts.nodes > 1:
        yield f"all overlaps were on one node, {nodes[0]['node']}; overlaps on another would confirm the estimate"
    if nodes:
        span = max(node["to"] for node in nodes) - min(node["from"] for node in nodes)
        if span.total_seconds() < DAY_S:
            yield "all overlaps were within one day; another day would separate interference from the time of day"


def _describe_narrowing(pair: Row, overlaps: float) -> str:
    factor = evidence_factor_to_halve(pair["low"], pair["high"])
    if factor is None:
        limit = format_percent(math.expm1(Z_90 * MODEL.systematic_error))
        return f"more data cannot halve the interval: partial overlaps and clock skew leave an error of ± {limit}"
    needed = (factor - 1) * overlaps
    return f"about {needed:,.0f} more runs side by side would halve the interval{_describe_wait(pair, needed)}"


def _describe_wait(pair: Row, needed: float) -> str:
    """Estimate how long it takes until two functions have run together on a node `needed` more times.

    Return a phrase such as " (3 days at the current rate)", or "" if the rate is unknown.
    """
    start = pair["period_start"]
    end = pair["period_end"]
    overlaps = pair["effective_overlaps"]
    if start is None or end is None or not overlaps or end <= start:
        return ""
    hours = needed * (end - start).total_seconds() / 3600 / overlaps
    if hours < 2:
        minutes = max(1, round(60 * hours))
        duration = f"{minutes:,} minute{'' if minutes == 1 else 's'}"
    else:
        duration = f"{hours / 24:,.0f} days" if hours >= 48 else f"{hours:,.0f} hours"
    return f" ({duration} at the current rate)"
