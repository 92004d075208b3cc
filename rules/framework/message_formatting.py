"""Formats numbers and evidence for the explanations in a recommendation."""

import math
from collections.abc import Iterator
from datetime import datetime

from featurestore.records.verdicts import PRESSURES, PairStatus, Signal
from pipeline.formats import format_minute
from rules.framework.advice import RuleReason
from rules.framework.request import Request
from rules.view.function_arrays import PairSlowdown


def describe_slowdown(slowdown: float) -> str:
    """Format a non-negative slowdown in whole percent, or in tenths below one percent: +571 %, +0.4 %."""
    if slowdown < 0.0005:
        return "less than 0.1 %"
    percent = round(100 * slowdown, 1 if slowdown < 0.01 else 0)
    return f"{percent:+.1f}".removesuffix(".0") + " %"


def summarize_evidence(evidence: PairSlowdown) -> str:
    """Say in a few words how one workload harms another."""
    if evidence.signal == Signal.INCIDENTS:
        return f"{evidence.aggressor} has harmed {evidence.victim} in repeated incidents"
    return f"{evidence.aggressor} can slow {evidence.victim} by {describe_slowdown(evidence.slowdown)}"


def describe_evidence(evidence: PairSlowdown, *, per_pod: bool = False) -> str:
    """Describe in one sentence how much one workload slows another, and the data that supports it.

    `per_pod` is set if the aggressor is not a function, so that the slowdown refers to one of its pods.
    """
    if evidence.signal == Signal.INCIDENTS:
        return summarize_evidence(evidence)
    unit = "busy pod" if per_pod else "concurrent activation"
    node_types = f"node type {evidence.node_type}" if evidence.node_type else "all node types"
    source = "predicted from other pairs" if evidence.status == PairStatus.PREDICTED else "observed"
    if evidence.signal in PRESSURES:
        source += " in pressure only, which is weaker evidence than latency"
    slowdown, low, high = (f"{100 * value:+.0f} %" for value in (evidence.slowdown, evidence.low, evidence.high))
    certainty = "a computed share, not tested"
    if not math.isnan(evidence.probability):
        certainty = f"interval {low} to {high}, probability {evidence.probability:.2f}"
    return (
        f"{evidence.aggressor} slows {evidence.victim} by {slowdown} per {unit} "
        f"({source}; {certainty}, "
        f"{evidence.effective_overlaps:,.0f} runs side by side, on {node_types}"
        f"{_describe_period(evidence.period_start, evidence.period_end)})"
    )


def _describe_period(start: datetime | None, end: datetime | None) -> str:
    if start is None or end is None:
        return ""
    return f", from {format_minute(start)} to {format_minute(end)} UTC"


def explain_preferred_only(rule: str, request: Request, has_terms: bool, has_required: bool) -> Iterator[RuleReason]:
    """Explain why a rule added only preferred affinity terms, although the mode ``require`` allows required ones."""
    if request.mode != "require" or has_required or not has_terms:
        return
    if request.constraints.strict:
        cause = (
            "no pair was confidently observed in the latency of two functions on all node types, with a victim of "
            "goal Performance and importance High, and with a node that remains for the culprit"
        )
    else:
        cause = "no workflow gives the function goal Performance and importance High"
    yield RuleReason(rule, f"the mode is require, but the terms are only preferred: {cause}")
