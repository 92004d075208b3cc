"""The result of a demo run, and the comparison of learned with directly measured slowdowns."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from colocation_advisor.demo.recording import Recording
from featurestore.records.verdicts import Verdict
from featurestore.snapshot import Snapshot
from jobs.history.collect import CollectionResult
from rules.recommend import Recommendation
from rules.view.function_arrays import PairSlowdown
from rules.view.policy_settings import Policy


@dataclass(frozen=True, slots=True)
class PairComparison:
    """The learned and the directly measured slowdown of one ordered pair.

    Attributes:
        evidence: The model's estimate.
        interferes: Whether the estimate passes the thresholds of the placement rules.
        measured: The pair's row in ``measured.json``, or None.
    """

    evidence: PairSlowdown
    interferes: bool
    measured: Mapping[str, Any] | None


def compare_pairs(snapshot: Snapshot, cluster: str, measured: Sequence[Mapping[str, Any]]) -> list[PairComparison]:
    """Match each function pair's learned slowdown with the directly measured one, strongest interference first.

    Only the cluster-wide estimates are used, not those for a single node type.
    """
    measurements = {(row["victim"], row["aggressor"]): row for row in measured}
    pairs = []
    for row in snapshot["pairs"].to_pylist():
        if row["cluster"] != cluster or row["node_type"] or row["victim"] == row["aggressor"]:
            continue
        fields = {name: row[name] for name in PairSlowdown.__struct_fields__}
        fields |= {name: float("nan") for name in ("slowdown", "low", "high", "probability") if row[name] is None}
        evidence = PairSlowdown(**fields)
        pair = (evidence.victim, evidence.aggressor)
        pairs.append(PairComparison(evidence, row["verdict"] == Verdict.FOUND, measurements.get(pair)))
    return sorted(pairs, key=_sort_key)


def _sort_key(pair: PairComparison) -> tuple[bool, float, str, str]:
    slowdown = pair.evidence.slowdown
    value = slowdown if slowdown == slowdown else float("-inf")
    return not pair.interferes, -value, pair.evidence.victim, pair.evidence.aggressor


def strongest_pair(pairs: Sequence[PairComparison]) -> PairComparison | None:
    """Return the found and measured pair with the largest learned slowdown, from the sorted pairs."""
    return next((pair for pair in pairs if pair.interferes and pair.measured), None)


def most_harmless_pair(pairs: Sequence[PairComparison], limit: float) -> PairComparison | None:
    """Return the pair of functions whose directly measured slowdown is most certainly near zero.

    Returns None unless its confidence interval lies within plus or minus `limit`.
    """

    def largest_bound(pair: PairComparison) -> float:
        return max(abs(pair.measured["low"]), abs(pair.measured["high"])) if pair.measured else float("inf")

    nearest = min(pairs, key=largest_bound, default=None)
    return nearest if nearest is not None and largest_bound(nearest) < limit else None


def count_detections(pairs: Sequence[PairComparison], limit: float) -> tuple[int, int, int, int]:
    """Count the model's true and false detections of interference, judged by the directly measured slowdowns.

    Returns:
        Of the pairs whose measured interval lies above `limit`, the number flagged and the total. Then the same two
        counts for the pairs whose interval lies below it.
    """
    above = [pair for pair in pairs if pair.measured is not None and pair.measured["low"] > limit]
    below = [pair for pair in pairs if pair.measured is not None and pair.measured["high"] < limit]
    return sum(pair.interferes for pair in above), len(above), sum(pair.interferes for pair in below), len(below)


def is_consistent(pair: PairComparison) -> bool | None:
    """Test whether the learned and the measured slowdown agree, or return None if one is missing.

    They agree if the 90 % interval of their difference on the log scale contains zero. The interval follows Zou and
    Donner, Statistics in Medicine 27 (2008) 1693. A measured speed-up counts as zero, because the model only learns
    slowdowns.
    """
    estimate = pair.evidence
    measurement = pair.measured
    if measurement is None or not math.isfinite(estimate.slowdown):
        return None
    learned = [math.log1p(value) for value in (estimate.slowdown, estimate.low, estimate.high)]
    measured = [math.log1p(max(0.0, measurement[name])) for name in ("slowdown", "low", "high")]
    difference = learned[0] - measured[0]
    low = difference - math.hypot(learned[0] - learned[1], measured[2] - measured[0])
    high = difference + math.hypot(learned[2] - learned[0], measured[0] - measured[1])
    return low <= 1e-9 and high >= -1e-9


def count_consistent(pairs: Sequence[PairComparison]) -> tuple[int, int]:
    """Count the function pairs whose learned and measured slowdowns agree, and the pairs that have both values."""
    verdicts = [is_consistent(pair) for pair in pairs]
    return verdicts.count(True), len(verdicts) - verdicts.count(None)


@dataclass(frozen=True, slots=True)
class DemoResult:
    """The input and the output of each step of the demo."""

    recording: Recording
    collection: list[CollectionResult]
    snapshot: Snapshot
    policy: Policy
    pairs: list[PairComparison]
    recommendation: Recommendation
