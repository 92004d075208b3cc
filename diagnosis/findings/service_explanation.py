"""Explain, in plain words, what the window estimator found about a pair of workloads or about one workload.

This module does no input or output.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from diagnosis.findings.function_explanation import Row, start_explanation
from featurestore.records.impact import IMPACT
from featurestore.records.verdicts import (
    FOUND_BY_INCIDENTS,
    PRESSURES,
    RESOURCE_NAMES,
    PairStatus,
    Reason,
    Signal,
    Verdict,
)
from featurestore.schemas import WINDOW_EXPLANATIONS, WINDOW_MIN_EFFECT
from pipeline.formats import format_duration, format_percent, format_slowdown

#: The slowdowns that are no neighbour's fault, by column. They refer to the worst tenth of a workload's windows.
OWN_CAUSES: Mapping[str, str] = {
    "cpu_limit_slowdown": "its own CPU limit",
    "own_load_slowdown": "its own request load",
}

#: Printed with every estimate that is based on pressure.
WEAKER_EVIDENCE = "weaker evidence: pressure measures waiting, and clients may see a larger or smaller slowdown"


@dataclass(frozen=True, slots=True)
class WindowPairFacts:
    """The stored data that is needed to explain how much one workload (aggressor) slows another (victim).

    Attributes:
        pair: The pair's row in the snapshot.
        model: The identity of the model.
        reverse: The row with victim and aggressor swapped.
        details: The pair's row in the table window_pairs. It is empty if the two never shared a node.
        victim: The victim's row in the snapshot's workload summaries.
        knows_calls: Whether any calls between the cluster's workloads are known.
    """

    pair: Row
    model: Row
    reverse: Row | None = None
    details: Row = field(default_factory=dict)
    victim: Row = field(default_factory=dict)
    knows_calls: bool = False


def explain_window_pair(facts: WindowPairFacts) -> dict[str, Any]:
    """Build the document that explains one estimate from windows.

    It has the same keys as the result of `function_explanation.explain_pair`, and in addition ``windows``: the stored
    details, and the sentences ``observations`` about the data.
    """
    windows = {name: value for name, value in facts.details.items() if name not in ("victim", "aggressor")}
    windows["observations"] = [*_describe_observations(facts), *_describe_other_causes(facts)]
    document = start_explanation(facts.pair, facts.model, facts.reverse)
    document["meaning"] = _describe_estimate(facts)
    document["missing"] = list(_describe_missing_data(facts))
    document["windows"] = windows
    return document


def describe_workload(workload: Row) -> str:
    """Say why a workload was not checked, or which slowdowns are no neighbour's fault. Otherwise return ""."""
    if not workload["assessed"]:
        reason = workload["reason"]
        return f"not checked as a victim: {explain_code(reason)}" if reason else ""
    notes = [f"up to {format_slowdown(size)} from {cause}" for size, cause in _own_causes(workload)]
    if workload["signal"] == Signal.CPU_PRESSURE:
        notes.append("weaker evidence")
    return "; ".join(notes)


def explain_code(code: str) -> str:
    """Return the explanation of a workload's reason code, or the code itself if it has none."""
    return WINDOW_EXPLANATIONS.get(code, code)


def _own_causes(workload: Row) -> Iterator[tuple[float, str]]:
    for column, cause in OWN_CAUSES.items():
        if slowdown := workload.get(column):
            yield slowdown, cause


def _describe_estimate(facts: WindowPairFacts) -> str:
    pair = facts.pair
    victim = pair["victim"]
    aggressor = pair["aggressor"]
    if pair["status"] == PairStatus.RELATED:
        return (
            f"{victim} can be slow while {aggressor} is busy because they work on the same requests, so this is not"
            " counted as interference"
        )
    if pair["reason"] == Reason.SHARED_CAUSE:
        return f"{victim} is also slow while {aggressor} is busy on other nodes, so they share a cause"
    if pair["reason"] == Reason.BUSY_EVERYWHERE:
        return f"all replicas of {victim} slow down by {format_slowdown(pair['slowdown'])} while {aggressor} is busy"
    if pair["reason"] in FOUND_BY_INCIDENTS:
        return f"{aggressor} took a resource that {victim} needed; colocate findings shows the harm and the incidents"
    if pair["slowdown"] is None:
        return f"there is no estimate, which does not mean that {aggressor} is harmless"
    uses_pressure = pair["signal"] in PRESSURES
    subject = (
        f"the time that {victim} spends running or waiting" if uses_pressure else f"the mean latency of {victim}"
    )
    if pair["reason"] == Reason.HEAVY_LOAD:
        return (
            f"by the load that it adds, one busy pod of {aggressor} raises {subject} by"
            f" {format_slowdown(pair['slowdown'])}; the harm of load was tested for the cluster, not for this pair"
        )
    if pair["probability"] is None:
        return (
            f"by its usage and CPU weight, {aggressor} raises {subject} by {format_slowdown(pair['slowdown'])}; this"
            " share of the measured waiting is computed and not tested, so it has no probability"
        )
    effect = f"the slowdown exceeds {format_percent(WINDOW_MIN_EFFECT)}"
    if facts.details.get("slow_request_increase") is not None:
        effect += " or, if that is better supported, that slow requests rise by a quarter"
    estimate = (
        f"{subject} changes by {format_slowdown(pair['slowdown'])} while one busy pod of {aggressor} runs on its node"
        f" (90 % interval {format_slowdown(pair['low'])} to {format_slowdown(pair['high'])}); the probability that"
        f" {effect} is {pair['probability']:.2f}"
    )
    return f"{estimate}; this is {WEAKER_EVIDENCE}" if uses_pressure else estimate


def _describe_observations(facts: WindowPairFacts) -> Iterator[str]:
    pair = facts.pair
    details = facts.details
    workload = facts.victim
    victim = pair["victim"]
    aggressor = pair["aggressor"]
    if minutes := details.get("shared_minutes"):
        length = f", measured in windows of {workload['window_s']:g} s" if workload.get("window_s") else ""
        yield f"the two shared a node for {format_duration(60 * minutes)}, summed over the victim's pods{length}"
    if workload.get("mean_latency_s") and workload.get("requests"):
        yield (
            f"{victim} served {workload['requests']:,.0f} requests with a mean latency of"
            f" {format_duration(workload['mean_latency_s'])}"
        )
    if pair["status"] != PairStatus.OBSERVED or pair["reason"] == Reason.BUSY_EVERYWHERE:
        return
    yield f"a pod counts as busy at the 90th percentile of the usage of {aggressor}"
    if added_wait := details.get("added_wait"):
        yield f"{victim} waits {added_wait:.2g} s longer for {PRESSURES[pair['signal']]} per CPU second"
    if pair["signal"] not in PRESSURES and (workload.get("replicas") or 0) > 1:
        yield f"replicas of {victim} on other nodes served as the comparison at the same moments"
    if not _interferes(pair):
        return
    if resource := RESOURCE_NAMES.get(details.get("resource") or ""):
        yield f"the slowdown follows the {resource} usage of {aggressor} most closely"


def _describe_other_causes(facts: WindowPairFacts) -> Iterator[str]:
    pair = facts.pair
    victim = pair["victim"]
    aggressor = pair["aggressor"]
    if (remote := facts.details.get("remote_slowdown") or 0.0) >= IMPACT.info:
        yield (
            f"replicas on other nodes also slow down by {format_slowdown(remote)} while {aggressor} is busy, which"
            " moving a pod will not remove"
        )
    for size, cause in _own_causes(facts.victim):
        yield (
            f"in its worst periods, {victim} is slowed down by {cause} ({format_slowdown(size)}), which is no"
            f" neighbour's fault"
        )


def _describe_missing_data(facts: WindowPairFacts) -> Iterator[str]:
    pair = facts.pair
    workload = facts.victim
    victim = pair["victim"]
    aggressor = pair["aggressor"]
    if workload.get("reason") and not workload["assessed"]:
        yield f"{victim} was not checked: {explain_code(workload['reason'])}"
    elif victim == aggressor and not pair["activations"]:
        yield "the effect of a workload on its own replicas was not estimated"
    elif not pair["activations"]:
        yield "the two did not share a node while both were measured"
    if pair["status"] != PairStatus.OBSERVED or pair["reason"] == Reason.BUSY_EVERYWHERE:
        return
    if pair["reason"] in (Reason.LIKELY, Reason.INCONCLUSIVE):
        yield f"more time together would show whether the slowdown exceeds {format_percent(WINDOW_MIN_EFFECT)}"
    if pair["signal"] in PRESSURES and workload.get("signal") != Signal.LATENCY:
        yield f"pressure shows only waiting; to compare its replicas, export a request latency metric from {victim}"
    if workload.get("replicas") == 1:
        yield f"{victim} has one replica; a second one on another node would give a direct comparison"
    if _interferes(pair) and victim != aggressor and not facts.knows_calls:
        yield (
            f"no metrics show which workloads call each other; if {victim} calls {aggressor}, it may"
            " only be waiting for its responses"
        )


def _interferes(pair: Row) -> bool:
    return bool(pair["verdict"] == Verdict.FOUND)
