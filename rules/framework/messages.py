"""What was learned of a pair, in a sentence for people.

Numbers as people read them: as many digits as tell something, and no exponents.

Why rules are preferred where the mode would have required ones.
"""

from collections.abc import Iterator
from datetime import datetime
from functools import lru_cache

from pipeline.timestamps import format_minute
from rules.framework.advice import Evidence, Reason
from rules.framework.request import Request


def describe_evidence(evidence: Evidence) -> str:
    """Return one sentence that names both functions and everything that the claim rests on."""
    where = f"on node type {evidence.node_type}" if evidence.node_type else "on all node types"
    window = _describe_window(evidence.window_start, evidence.window_end)
    told = "predicted from similar functions" if evidence.status == "predicted" else "observed"
    return (
        f"{evidence.victim} runs {evidence.slowdown:.0%} longer beside one always running {evidence.aggressor} "
        f"({told}; interval {evidence.low:.0%} to {evidence.high:.0%}, probability {evidence.probability:.2f}, "
        f"{evidence.effective_overlaps:,.0f} effective overlaps, {where}{window})"
    )


@lru_cache(maxsize=1024)
def _describe_window(start: datetime | None, end: datetime | None) -> str:
    """Say the window; one fit has few of them."""
    if start is None or end is None:
        return ""
    return f", from {format_minute(start)} to {format_minute(end)} UTC"


def format_number(value: float) -> str:
    """Return *value* in three digits, all of its whole ones where these are more: 0.0123, 28.9, 1,536."""
    return f"{value:.3g}" if abs(value) < 999.5 else f"{value:,.0f}"


def format_share(share: float) -> str:
    """Return *share* in whole percent, below one in tenths."""
    if share < 0.0005:
        return "less than 0.1%"
    return f"{100 * share:.{1 if share < 0.01 else 0}f}".removesuffix(".0") + "%"


def explain_preferred_only(rule: str, request: Request, some: bool, required: bool) -> Iterator[Reason]:
    """Say of a *rule* that keeps away from *some* why none of it is *required*, in mode ``require`` alone."""
    if request.mode != "require" or required or not some:
        return
    why = "no pair was observed on all node types surely enough, with such a workflow on the side that would suffer"
    if not request.strict:
        why = "no workflow gives the function goal Performance and importance High"
    yield Reason(rule, f"mode require, but preferred rules alone: {why}")
