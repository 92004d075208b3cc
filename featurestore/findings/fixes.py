"""Compare a slowdown before and after a change, and write receipts. `featurestore.findings.states` decides."""

import math
from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Final, NamedTuple

import numpy as np

from featurestore.records.finding_parts import Circumstances, FixVerdict, Receipt
from featurestore.records.verdicts import Signal
from featurestore.schemas import WINDOW_MIN_EFFECT
from pipeline.formats import format_change, format_cores, format_duration_change, format_mebibytes, format_share

#: In a fixed finding, at most this share of the slowdown remains.
_FIXED: Final = 1 / 3
#: In a fixed finding, surely less than this share remains.
_SURELY_FIXED: Final = 1 / 2
#: In one that is still there, surely more than this share remains.
_STILL_THERE: Final = 1 / 4
#: Lower loads than this share of the earlier one cannot be compared with it.
MIN_LOAD: Final = 0.6
_UNCHANGED: Final = "No change to requests, limits or placement was seen."


class MeasuredValue(NamedTuple):
    """A value, and half the width of its 90 % interval."""

    value: float
    margin: float

    def minus(self, other: "MeasuredValue") -> "MeasuredValue":
        """Subtract an independent estimate."""
        margin = float(np.hypot(self.margin, other.margin))
        return MeasuredValue(self.value - other.value, margin)


class Retest(NamedTuple):
    """What the windows show of one finding since a change or an earlier scan.

    Attributes:
        verdict: What they suggest.
        reason: Why, in one sentence.
        change: The change in the log latency, if it was measured.
        signal: What stands for the latency.
        fix: The receipt, if the load returned without harm.
        separation: The same if that is because the two are kept apart.
    """

    verdict: FixVerdict
    reason: str
    change: MeasuredValue | None = None
    signal: str = Signal.LATENCY
    fix: Receipt | None = None
    separation: Receipt | None = None


def compare_slowdowns(slowdown: float, change: MeasuredValue, remaining: MeasuredValue) -> FixVerdict:
    """Test an earlier slowdown by the `change` in the log latency, and by the log of the slowdown that remains."""
    half = math.log1p(_SURELY_FIXED * slowdown)
    has_fallen = change.value + change.margin < 0
    has_fallen_enough = math.log1p(slowdown) + change.value < half
    is_small = remaining.value < math.log1p(_FIXED * slowdown)
    is_surely_small = remaining.value + remaining.margin < half
    if has_fallen and has_fallen_enough and is_small and is_surely_small:
        return FixVerdict.FIXED
    if remaining.value - remaining.margin > math.log1p(_STILL_THERE * slowdown):
        return FixVerdict.STILL_THERE
    return FixVerdict.TOO_EARLY


def write_receipt(
    at: datetime,
    before: Circumstances,
    after: Circumstances,
    remaining: float | None = None,
    interval: tuple[float, float] | None = None,
    unchanged: str = _UNCHANGED,
) -> Receipt:
    """Describe what changed, the latency before and after, and the effect on the aggressor."""
    sentences = list(_list_changes(before, after)) or [unchanged]
    if before.latency_s and after.latency_s:
        sentences.append(f"Latency: {format_duration_change(before.latency_s, after.latency_s)}.")
    if remaining is not None:
        sentences.append(_describe_remaining(remaining, interval))
    if before.aggressor_cores and after.aggressor_cores:
        sentences.append(f"The busy aggressor: {before.aggressor_cores:.2f} → {after.aggressor_cores:.2f} cores.")
    return Receipt(at, before, after, " ".join(sentences), remaining, interval)


def _describe_remaining(slowdown: float, interval: tuple[float, float] | None) -> str:
    if interval:
        low, high = (round(100 * max(bound, 0.0)) for bound in interval)
        size = f"{low} to {high} %" if low else f"at most {high} %"
        return f"A slowdown of {size} remains (90 % interval)."
    if slowdown < WINDOW_MIN_EFFECT:
        return f"A slowdown of less than {format_share(WINDOW_MIN_EFFECT)} remains."
    return f"A slowdown of {format_change(slowdown)} remains."


def _list_changes(before: Circumstances, after: Circumstances) -> Iterator[str]:
    """Yield a sentence for each known change."""
    if before.is_together and not after.is_together:
        yield "The two no longer share a node."
    yield from describe_settings(before.settings, after.settings)


def describe_settings(before: Mapping[str, float], after: Mapping[str, float]) -> Iterator[str]:
    """Yield a sentence for each request or limit that differs."""
    for name, old in before.items():
        new = after.get(name, old)
        if new != old:
            role, *_, setting = name.split("_")
            resource, format_amount = ("memory", format_mebibytes) if "memory" in name else ("CPU", format_cores)
            change = " → ".join(format_amount(amount) if amount else "none" for amount in (old, new))
            yield f"The {role}'s {resource} {setting}: {change}."
