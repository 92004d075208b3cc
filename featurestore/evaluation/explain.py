"""Why one pair is told as it is: evidence, controls, placebo, the obvious comparison, what is missing. Pure.

In one plain sentence whether a neighbour disturbs a function, as far as it is known. Pure.

How far more overlaps narrow the interval of a slowdown. Pure.

Where and when two functions ran at once: counts by node, from when and where each of them ran.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np
import pyarrow as pa

from featurestore.arrow import TEXT, TIME, from_codes, to_codes, to_micros, unique_strings
from featurestore.schemas import UNATTRIBUTED_HINT

#: Probabilities up to which a pair is told not to disturb, and from which on it is told to.
UNDECIDED = (0.1, 0.9)


def format_verdict(pair: Mapping[str, Any], least_effect: str) -> str:
    """Return whether the aggressor of a told *pair* disturbs its victim by more than *least_effect* (in words): a
    status says how that is known, and `observed` is also a pair that is known to do nothing."""
    victim, aggressor, status, probability = (pair[name] for name in ("victim", "aggressor", "status", "probability"))
    if status == "shared_cause":
        return f"{aggressor} is not held to disturb {victim}"
    if status == "unknown" or probability is None:
        return f"it is not known whether {aggressor} disturbs {victim}"
    sure = "" if status == "observed" else "probably "
    if probability >= UNDECIDED[1]:
        return f"{aggressor} {sure}disturbs {victim} (by more than {least_effect})"
    if probability <= UNDECIDED[0]:
        does = f"{sure}does not disturb"
        return f"{aggressor} {does} {victim} (not by more than {least_effect})"
    return f"it is undecided whether {aggressor} disturbs {victim} (by more than {least_effect})"


#: What no standard error tells: the standard deviation of what partial overlaps and skewed clocks do to a log.
SYSTEMATIC_ERROR: Final = 0.016
#: Standard deviations to either side of the middle that a 90 % interval reaches.
Z_90: Final = 1.645


def evidence_factor_to_halve(low: float, high: float) -> float | None:
    """Return how many times the evidence of a 90 % interval from *low* to *high* halves it, as slowdowns above -1.

    Standard errors fall with the square root of what is seen, and `FLOOR` stays: None where that alone is too wide.
    """
    variance = (math.log1p(high) - math.log1p(low)) ** 2 / (2 * Z_90) ** 2
    left = variance / 4 - SYSTEMATIC_ERROR**2
    return (variance - SYSTEMATIC_ERROR**2) / left if left > 0 else None


Row = Mapping[str, Any]

#: A placebo beyond so many standard errors shows something.
_SHOWN = 2.0
_DAY = 86_400.0


@dataclass(frozen=True, slots=True)
class PairFacts:
    """What is known of a pair; rows are those of the tables of `featurestore.snapshot` and `featurestore.schemas`.

    *pair* is the told row, *reverse* that of the other direction. *seen* are rows of `interference.together` with
    their *node_type*; *node_types* and *nodes* (their number) those of the cluster. *details* says whether the
    store holds those of the model; *unplaced* that most activations of the cluster have no certain
    node (`methods.unplaced`).
    """

    pair: Row
    model: Row
    min_overlaps: float
    min_effect: float
    reverse: Row | None = None
    evidence: Row = field(default_factory=dict)
    fit: Row = field(default_factory=dict)
    comparison: Row = field(default_factory=dict)
    controls: Mapping[str, float] = field(default_factory=dict)
    base_ms: Mapping[str, float] = field(default_factory=dict)
    overlaps_by_node: Sequence[Row] = ()
    node_types: Sequence[str] = ()
    nodes: int = 0
    min_runs: int = 20
    unattributed: str = ""
    has_details: bool = True


def explain_pair(facts: PairFacts) -> dict[str, Any]:
    """Return the whole explanation as one document: the pair's columns, then a part for each question."""
    pair = facts.pair
    by_type: dict[str, int] = {}
    for place in facts.overlaps_by_node:
        by_type[place["node_type"]] = by_type.get(place["node_type"], 0) + place["runs"]
    return {
        **pair,
        "verdict": format_verdict(pair, format_percent(facts.min_effect)),
        "meaning": _meaning(facts),
        "model": dict(facts.model),
        "evidence": {
            "effective_overlaps": pair["effective_overlaps"],
            "activations": pair["activations"],
            "runs": _runs(facts),
            "alone": facts.comparison.get("alone"),
            "node_types": by_type,
            "nodes": [dict(place) for place in facts.overlaps_by_node],
        },
        "estimate": {
            "slowdown": facts.evidence.get("estimate"),
            "error": facts.evidence.get("error"),
            "widened": _root(facts.evidence.get("inflation")),
            "beyond_chance": facts.evidence.get("discovered") if _judged(facts) else None,
        },
        "controls": dict(facts.controls),
        "placebo": _placebo(facts),
        "naive": _naive(facts),
        "base_ms": dict(facts.base_ms),
        "other_direction": None if facts.reverse is None else dict(facts.reverse),
        "missing": list(describe_missing_data(facts)),
    }


def _judged(facts: PairFacts) -> bool:
    """Return whether chance is judged: where the pair's own evidence decides, and speaks of no run made shorter."""
    estimate, error = (float(facts.evidence.get(name) or 0.0) for name in ("estimate", "error"))
    enough = float(facts.pair["effective_overlaps"] or 0.0) >= facts.min_overlaps
    return enough and facts.pair["status"] != "unknown" and estimate >= -_SHOWN * error


def _meaning(facts: PairFacts) -> str:
    pair = facts.pair
    victim, aggressor, status = pair["victim"], pair["aggressor"], pair["status"]
    if status == "unknown" or pair["slowdown"] is None:
        return f"it is not known whether {aggressor} slows {victim} down"
    told = (
        f"{victim} takes {format_percent(pair['slowdown'])} longer beside one always running {aggressor}"
        f" (90 % interval {format_percent(pair['low'])} to {format_percent(pair['high'])}); the probability that it is more than"
        f" {format_percent(facts.min_effect)} is {pair['probability']:.2f}"
    )
    if status == "predicted":
        seen = "too little of it seen" if facts.pair["activations"] else "never seen"
        return f"predicted from functions that are alike, {seen}: {told}"
    if status == "shared_cause":
        return f"{victim} is slow while {aggressor} runs on other nodes too: something else drives both ({told})"
    return told


def _placebo(facts: PairFacts) -> dict[str, Any] | None:
    effect, error = facts.evidence.get("placebo"), facts.evidence.get("placebo_error")
    if effect is None or not error:
        return None
    victim, aggressor = facts.pair["victim"], facts.pair["aggressor"]
    change = f"{format_percent(effect, sign=True)} ± {format_percent(Z_90 * error)}"
    found = f"one more run of {aggressor} on other nodes goes with {change} for {victim}"
    if effect > _SHOWN * error:
        return {"effect": effect, "error": error, "meaning": f"{found}: something besides the node drives both"}
    return {"effect": effect, "error": error, "meaning": f"{found}: no sign of a cause that both share"}


def _naive(facts: PairFacts) -> dict[str, Any] | None:
    told = facts.comparison
    if told.get("naive") is None:
        return None
    names = {"own_part": "the aggressor", "others_part": "other co-runners"}
    names |= {"node_types_part": "node types", "rest_part": "all else"}
    parts = {name: math.expm1(told[key]) for key, name in names.items() if told.get(key) is not None}
    said = ", ".join(f"{name} {format_percent(part, sign=True)}" for name, part in parts.items())
    meaning = f"runs beside it took {format_percent(told['naive'], sign=True)} against those without it"
    if said:
        meaning += f"; of this, by what was learned: {said}"
    cold = [told["cold_beside"], told["cold_without"]]
    if None not in cold and max(cold) > 0:
        meaning += (
            f" (cold starts: {format_percent(cold[0])} of those beside, {format_percent(cold[1])} of those without)"
        )
    return {
        "slowdown": told["naive"],
        "parts": parts,
        "cold_beside": cold[0],
        "cold_without": cold[1],
        "meaning": meaning,
    }


def describe_missing_data(facts: PairFacts) -> Iterator[str]:
    """Yield what would have to be seen to know more, in sentences."""
    pair, victim, aggressor = facts.pair, facts.pair["victim"], facts.pair["aggressor"]
    if not facts.has_details:
        yield "the store does not hold this model's details: evidence, placebo and comparison are not shown"
    yield from _not_fitted(facts)
    overlaps = float(pair["effective_overlaps"] or 0.0)
    if overlaps < facts.min_overlaps:
        yield (
            f"about {math.ceil(facts.min_overlaps - overlaps):,} more effective overlaps until their own evidence"
            f" decides{_pace(pair, facts.min_overlaps - overlaps)}"
        )
    elif pair["status"] == "unknown" and facts.evidence.get("estimate") is not None:
        yield (
            f"{victim} would run much shorter beside {aggressor}, which no neighbour brings about: one may start the"
            " other, or both start together; runs that met by chance would tell"
        )
    elif pair["status"] == "unknown" and not facts.fit.get("reason"):
        yield f"{victim} met {aggressor} only together with others: runs beside it alone would tell them apart"
    else:
        if pair["low"] is not None and pair["high"] > pair["low"]:
            yield _narrower(pair, overlaps)
        if pair["probability"] is not None and UNDECIDED[0] < pair["probability"] < UNDECIDED[1]:
            yield f"undecided: the evidence allows less than {format_percent(facts.min_effect)} as well as more"
    if not facts.fit.get("reason") and pair["activations"] == (_runs(facts) or 0) > 0:
        yield f"{victim} never ran without {aggressor}: only how long they ran together tells what it does"
    if facts.comparison.get("alone") == 0:
        yield f"{victim} never ran on a node alone: its undisturbed time is worked out from partial overlaps"
    yield from _places(facts)


def _runs(facts: PairFacts) -> int | None:
    """Return how many runs the victim has; None where that is not known: those of older versions count as what they
    are worth, but all of them where they met somebody or nobody."""
    runs: int | None = facts.fit.get("runs")
    told = facts.pair["activations"] + (facts.comparison.get("alone") or 0)
    return None if runs is None or told > runs else runs


def _not_fitted(facts: PairFacts) -> Iterator[str]:
    reason, victim = facts.fit.get("reason"), facts.pair["victim"]
    if not reason:
        return
    runs = facts.fit.get("runs") or 0
    if runs < facts.min_runs:
        yield f"{victim} has {runs:,} runs that count; {facts.min_runs - runs:,} more are needed for an estimate"
        if facts.unattributed:
            yield f"{facts.unattributed}: {UNATTRIBUTED_HINT}"
    else:
        yield f"nothing can be estimated for {victim}: {reason}"


def _places(facts: PairFacts) -> Iterator[str]:
    victim = facts.pair["victim"]
    if facts.nodes == 1:
        yield "the cluster has one node: a cause that functions share cannot be told from interference"
    together = {place["node_type"] for place in facts.overlaps_by_node}
    for kind in facts.node_types:
        if facts.fit and not facts.fit.get("reason") and kind not in facts.base_ms:
            yield f"no runs of {victim} on node type {kind}"
        elif facts.overlaps_by_node and kind not in together:
            yield f"never seen together on node type {kind}"
    if len(facts.overlaps_by_node) == 1 and facts.nodes > 1:
        yield f"all seen on one node, {facts.overlaps_by_node[0]['node']}: seeing both on another would confirm it"
    if facts.overlaps_by_node:
        first, last = (
            min(place["from"] for place in facts.overlaps_by_node),
            max(place["to"] for place in facts.overlaps_by_node),
        )
        if (last - first).total_seconds() < _DAY:
            yield "all seen within one day: another day would tell the hour from the neighbour"


def _narrower(pair: Row, overlaps: float) -> str:
    """Say how many more *overlaps* would halve the interval of *pair*, as far as they can."""
    times = evidence_factor_to_halve(pair["low"], pair["high"])
    if times is None:
        left = format_percent(math.expm1(Z_90 * SYSTEMATIC_ERROR))
        return f"the interval cannot be halved: partial overlaps and skewed clocks leave {left} to either side open"
    more = (times - 1) * overlaps
    return f"about {more:,.0f} more effective overlaps would halve the interval{_pace(pair, more)}"


def _pace(pair: Row, more: float) -> str:
    """Say how long *more* overlaps take as they came in the window of the evidence."""
    start, end, overlaps = pair["window_start"], pair["window_end"], pair["effective_overlaps"]
    if start is None or end is None or not overlaps or end <= start:
        return ""
    days = more * (end - start).total_seconds() / _DAY / overlaps
    if 24 * days < 2:
        minutes = max(1, round(24 * 60 * days))
        return f" (some {minutes:,} minute{'' if minutes == 1 else 's'} as things go)"
    return f" (some {days:,.0f} days as things go)" if days >= 2 else f" (some {24 * days:,.0f} hours as things go)"


def format_percent(share: float, *, sign: bool = False) -> str:
    """Write a share with a tenth of a percent at most, and no zeros that say nothing."""
    text = f"{100 * share:{'+' if sign else ''}.1f}".removesuffix(".0")
    return "0%" if text in ("-0", "+0") else f"{text}%"


def _root(value: float | None) -> float | None:
    return None if value is None else math.sqrt(value)


#: One row a node: the first and the last start of the victim's runs that met the aggressor there, and their number.
OVERLAP_SCHEMA = pa.schema(
    [pa.field("node", TEXT), pa.field("from", TIME), pa.field("to", TIME), pa.field("runs", pa.int64())]
)


def count_overlaps_by_node(victim: pa.Table, aggressor: pa.Table, *, same: bool = False) -> pa.Table:
    """Return `TOGETHER` of two functions' runs (node, start, end; none null), most runs first.

    A run met another that ran at some moment of it; *same* says that both are one function, whose runs do not meet
    themselves. O(n log n).
    """
    nodes = unique_strings(victim["node"])
    own, other = to_codes(victim["node"], nodes), to_codes(aggressor["node"], nodes)
    start, end = to_micros(victim["start"]), to_micros(victim["end"])
    begin, until = to_micros(aggressor["start"]), to_micros(aggressor["end"])
    lasting = (other >= 0) & (until > begin)
    found: list[tuple[int, int, int, int]] = []
    for node in range(len(nodes)):
        mine, theirs = np.flatnonzero(own == node), np.flatnonzero(lasting & (other == node))
        begun = np.searchsorted(np.sort(begin[theirs]), end[mine])
        ended = np.searchsorted(np.sort(until[theirs]), start[mine], side="right")
        itself = (end[mine] > start[mine]) if same else 0
        met = start[mine][begun - ended - itself > 0]
        if len(met):
            found.append((node, int(met.min()), int(met.max()), len(met)))
    found.sort(key=lambda row: (-row[3], row[0]))
    code, first, last, number = np.array(found, np.int64).reshape(-1, 4).T
    return pa.table(
        {
            "node": from_codes(code, nodes),
            "from": pa.array(first).cast(TIME),
            "to": pa.array(last).cast(TIME),
            "runs": number,
        }
    ).cast(OVERLAP_SCHEMA)
