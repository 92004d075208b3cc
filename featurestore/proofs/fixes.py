"""The definition of a fix: which changes can help, which load must return, how much harm may remain, and the receipt.

A slowdown is fixed if less than a third of it remains, and surely less than half. What remains is the *residual*.
It is no new harm until it exceeds the *relapse limit*, so a fix from +300 % to +60 % holds in an hour with +90 %.

`course` applies this to the incidents and the hourly loss, which reach back for months, and `retest` to the windows,
which give an answer within minutes. `featurestore.proofs.states` decides.
"""

import math
from collections.abc import Iterator, Mapping
from datetime import datetime
from enum import Enum
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from featurestore.array_types import Floats, Mask
from featurestore.records.finding_parts import Circumstances, FixVerdict, Receipt
from featurestore.records.verdicts import Signal
from featurestore.schemas import WINDOW_MIN_EFFECT
from pipeline.formats import format_change, format_cores, format_duration_change, format_mebibytes, format_share

#: In a fixed finding, at most this share of the slowdown remains.
_FIXED: Final = 1 / 3
#: In a fixed finding, surely less than this share remains.
SURELY_FIXED: Final = 1 / 2
#: In one that is still there, surely more than this share remains.
_STILL_THERE: Final = 1 / 4
#: However large the slowdown was, it has returned if the latency is this many times as high as after the fix.
_RELAPSE_FACTOR: Final = 1.5
_UNCHANGED: Final = "No change to requests, limits or placement was seen."
#: The word that users read for each role in the names of `Circumstances.settings`.
ROLE_NAMES: Final = {"victim": "victim", "aggressor": "culprit"}


class Load(Enum):
    """A load that must return before a calm proves a fix. The value is the required share of its harmful level."""

    REQUEST_RATE = 0.6
    #: An aggressor's CPU usage or I/O. It falls when the victim gets its share.
    AGGRESSOR_RATE = 0.7
    NODE_CPU = 0.85
    #: The request rate of a workload with a new CPU limit, which throttles only near the peak.
    THROTTLED_REQUEST_RATE = 0.9
    #: The memory of an aggressor or a node. An amount that is a little smaller may simply fit.
    MEMORY = 0.95

    def is_too_low(self, present: npt.ArrayLike, harmful: npt.ArrayLike) -> Mask:
        """Flag the present values that cannot be compared with the harmful one. NaN on either side is not flagged."""
        return np.asarray(np.less(present, np.multiply(self.value, harmful)))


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
        remaining: The log of the slowdown next to the busy cause, if it was measured.
    """

    verdict: FixVerdict
    reason: str
    change: MeasuredValue | None = None
    signal: str = Signal.LATENCY
    fix: Receipt | None = None
    separation: Receipt | None = None
    remaining: MeasuredValue | None = None


def may_help(setting: str, old: float, values: Floats) -> Mask:
    """Flag the values of a request or limit that differ from the old one in a way that can protect the victim."""
    if setting == "victim_memory_limit" or math.isnan(old):
        return np.zeros(len(values), bool)
    is_tighter = (values > 0) & (values < (old or math.inf))
    rules: dict[str, Mask] = {
        "aggressor_limit": is_tighter,
        "aggressor_memory_limit": is_tighter,
        # A lower request has less weight, and a higher one keeps other pods away.
        "aggressor_request": values != old,
        "victim_limit": (values != old) & ~is_tighter,
    }
    return rules.get(setting, values > old)


def compare_slowdowns(slowdown: float, change: MeasuredValue, remaining: MeasuredValue) -> FixVerdict:
    """Test an earlier slowdown by the `change` in the log latency, and by the log of the slowdown that remains."""
    half = math.log1p(SURELY_FIXED * slowdown)
    has_fallen = change.value + change.margin < 0
    has_fallen_enough = math.log1p(slowdown) + change.value < half
    is_small = remaining.value < math.log1p(_FIXED * slowdown)
    is_surely_small = remaining.value + remaining.margin < half
    if has_fallen and has_fallen_enough and is_small and is_surely_small:
        return FixVerdict.FIXED
    if remaining.value - remaining.margin > math.log1p(_STILL_THERE * slowdown):
        return FixVerdict.STILL_THERE
    return FixVerdict.TOO_EARLY


def find_relapse_limit(slowdown: float, residual: float = math.inf) -> float:
    """Return the largest slowdown that a fix of `slowdown` may leave, given the `residual` that it left so far."""
    return min(SURELY_FIXED * slowdown, _RELAPSE_FACTOR * (1 + max(residual, 0.0)) - 1)


def read_residual(proof: Receipt) -> float:
    """Return the largest residual that agrees with a proof."""
    return max(proof.remaining or 0.0, *(proof.interval or ()), 0.0)


def is_clearly_worse(slowdown: float, at_least: float, proof: Receipt) -> bool:
    """Return whether a slowdown exceeds the relapse limit of a proof, and its lower bound exceeds the residual.

    Only the receipt is used, because the data from after a fix lowers the model's estimate with every training.
    """
    remaining = proof.remaining or 0.0
    original = remaining / _FIXED
    if proof.before.latency_s and proof.after.latency_s:
        calm_latency_s = proof.after.latency_s / (1 + remaining)
        original = max(original, proof.before.latency_s / calm_latency_s - 1)
    residual = read_residual(proof)
    return slowdown > find_relapse_limit(original, residual) and at_least > residual


def write_receipt(
    at: datetime,
    before: Circumstances,
    after: Circumstances,
    remaining: float | None = None,
    interval: tuple[float, float] | None = None,
    *,
    change: str = "",
    unchanged: str = _UNCHANGED,
    outcome: str = "",
) -> Receipt:
    """Describe what changed, the latency before and after, and the effect on the aggressor.

    Args:
        at: When the fix took effect.
        before: The circumstances of the harm.
        after: Those since the fix.
        remaining: The slowdown that is left, if it was measured.
        interval: Its 90 % interval.
        change: What changed, if more is known than the difference between `before` and `after`.
        unchanged: The sentence to use if no change is known.
        outcome: The proof in a sentence, for harm that is no slowdown.
    """
    sentences = [change or " ".join(_list_changes(before, after)) or unchanged]
    if outcome:
        sentences.append(outcome)
    if before.latency_s and after.latency_s:
        sentences.append(f"Latency: {format_duration_change(before.latency_s, after.latency_s)}.")
    if remaining is not None:
        sentences.append(_describe_remaining(remaining, interval))
    if before.aggressor_cores and after.aggressor_cores:
        sentences.append(f"The busy culprit: {before.aggressor_cores:.2f} → {after.aggressor_cores:.2f} cores.")
    return Receipt(at, before, after, " ".join(sentences), remaining, interval)


def _describe_remaining(slowdown: float, interval: tuple[float, float] | None) -> str:
    if interval:
        low, high = (round(100 * max(bound, 0.0)) for bound in interval)
        if not low:
            return f"A slowdown of up to {max(high, 1)} % may remain (90 % interval)."
        return f"A slowdown of {low} to {high} % remains (90 % interval)."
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
            yield f"The {ROLE_NAMES[role]}'s {resource} {setting}: {change}."
