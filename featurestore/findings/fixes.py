"""Judge a fix and write its receipt. ``scan --baseline`` and the states of the findings both use this."""

import math
from collections.abc import Iterator
from datetime import datetime
from typing import Final, NamedTuple

import numpy as np

from featurestore.records.finding_parts import Circumstances, FixVerdict, Receipt
from pipeline.formats import format_cores, format_duration_change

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


def judge_fix(slowdown: float, change: MeasuredValue, remaining: MeasuredValue) -> FixVerdict:
    """Judge an earlier slowdown by the `change` in the log latency, and by the log of the slowdown that remains."""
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


def write_receipt(at: datetime, before: Circumstances, after: Circumstances, unchanged: str = _UNCHANGED) -> Receipt:
    """Describe what changed, the latency before and after, and the effect on the aggressor."""
    sentences = list(_list_changes(before, after)) or [unchanged]
    if before.latency_s and after.latency_s:
        sentences.append(f"Latency: {format_duration_change(before.latency_s, after.latency_s)}.")
    if before.aggressor_cores and after.aggressor_cores:
        sentences.append(f"The busy aggressor: {before.aggressor_cores:.2f} → {after.aggressor_cores:.2f} cores.")
    return Receipt(at, before, after, " ".join(sentences))


def _list_changes(before: Circumstances, after: Circumstances) -> Iterator[str]:
    """Yield a sentence for each known change."""
    if before.is_together and not after.is_together:
        yield "The two no longer share a node."
    for name, old in before.settings.items():
        new = after.settings.get(name, old)
        if new != old:
            role, _, setting = name.partition("_")
            change = " → ".join(format_cores(cores) if cores else "none" for cores in (old, new))
            yield f"The {role}'s CPU {setting}: {change}."
