"""Report what has become of the findings of an earlier scan, and at what price."""

import math
from collections.abc import Collection, Iterator
from datetime import datetime

import pyarrow as pa
import pyarrow.compute as pc
from msgspec.structs import replace

from diagnosis.facts.circumstances import (
    History,
    measure_latencies,
    measure_usage,
    read_history,
)
from diagnosis.proofs.changes import ROLLOUT
from diagnosis.proofs.selection import FixTests
from featurestore.records.baseline import BaselineCheck, FindingOutcome, SideEffect
from featurestore.records.findings import (
    Finding,
    Findings,
    NoisyNeighbour,
)
from featurestore.records.impact import IMPACT
from featurestore.records.proofs import ChangeKind, FixVerdict, KnownChange, Proof
from pipeline.formats import format_change
from pipeline.workload_names import WorkloadName


def follow_names(before: Findings, windows: pa.Table) -> Findings:
    """Return an earlier scan without its background, and with the present names of its workloads.

    Undated findings get the scan's time.
    """
    current_names = set(windows["workload"].unique().to_pylist())
    listed = [each for each in before.all_causes if not each.is_background]
    causes = [replace(_rename(each, current_names), since=each.since or before.until) for each in listed]
    usage = [replace(each, workload=_find_current_name(each.workload, current_names)) for each in before.cpu_usage]
    settings = {_find_current_name(name, current_names): each for name, each in before.settings.items()}
    return replace(before.with_causes(causes), cpu_usage=usage, settings=settings)


def compare_scans(before: Findings, after: Findings, tests: FixTests, history: History) -> BaselineCheck:
    """Give each finding of an earlier scan its outcome. Only a fix can have side effects."""
    since = before.until
    assert since is not None
    earlier = {finding.id: finding for finding in before.all_causes}
    by_id = {finding.id: finding for finding in after.all_causes}
    outcomes = []
    for finding in (each for each in after.all_causes if each.id in earlier):
        origin = by_id.get(getattr(finding, "linked_id", ""), finding)
        outcomes.append(_describe_outcome(finding, _test_since(origin, earlier.get(origin.id), since, tests)))
    lasting = {
        outcome.id for outcome in outcomes if outcome.verdict in (FixVerdict.NOT_FIXED, FixVerdict.PARTLY_FIXED)
    }
    relapsed = {name for name in lasting if earlier[name].state.is_proven}
    # The answer about one workload knew nothing of the others.
    compared = [each for each in after.findings if before.workload in ("", each.victim) or each.id in earlier]
    new_ranks = [each.rank for each in compared if each.id in relapsed or _is_new(each, earlier.get(each.id), since)]
    proofs = [each.proof for each in after.all_causes if each.proof and each.proof.change.at >= since - ROLLOUT]
    if not any(each.change.is_deliberate or each.promise or each.verdict is FixVerdict.FIXED for each in proofs):
        return BaselineCheck(since, outcomes, new_ranks, [])
    windows = history.windows.filter(pc.greater_equal(history.windows["time"], since))
    side_effects = [
        *_compare_aggressors(before, read_history(before, windows)),
        *_find_slower_services(before, windows),
    ]
    return BaselineCheck(since, outcomes, new_ranks, side_effects)


def _is_new(finding: NoisyNeighbour, earlier: Finding | None, since: datetime) -> bool:
    """The first kills or errors of a known slowdown are new too."""
    if finding.has_consent or finding.is_background:
        return False
    did_harm_since = finding.last_seen is not None and finding.last_seen > since
    if earlier is None:
        return did_harm_since or (finding.slowdown is not None and finding.last_seen is None)
    return did_harm_since and finding.disruptions > 0 and not earlier.disruptions


def _test_since(finding: Finding, earlier: Finding | None, since: datetime, tests: FixTests) -> Proof:
    """Return a finding's proof. Without a change since the earlier scan, the same test shows whether harm goes on."""
    proof = finding.proof
    if proof and finding.needs_action and proof.verdict is FixVerdict.FIXED:
        reason = "They no longer share a node, but no rule is known to keep them apart."
        return replace(proof, verdict=FixVerdict.TOO_EARLY, reason=reason)
    if proof and (proof.change.at >= since or proof.verdict is FixVerdict.FIXED):
        return proof
    unknown = KnownChange(kind=ChangeKind.REVISION, at=since)
    proof = tests.build(finding).run(unknown, earlier.before if earlier else None, has_moved=False, earlier=None)
    if finding.last_seen and finding.last_seen > since:
        return replace(proof, verdict=FixVerdict.NOT_FIXED, reason="It did harm again.")
    if proof.verdict in (FixVerdict.NOT_FIXED, FixVerdict.PARTLY_FIXED):
        return replace(
            proof, verdict=FixVerdict.NOT_FIXED, reason="Under the same load, it is still slower than usual."
        )
    reason = "There is no harm for now, but no known change rules out luck."
    return replace(proof, verdict=FixVerdict.TOO_EARLY, reason=reason)


def _describe_outcome(finding: Finding, proof: Proof) -> FindingOutcome:
    subject = finding.subject
    outcome = FindingOutcome(
        id=finding.id,
        cause=subject.cause,
        victim=subject.victim,
        aggressor=subject.aggressor,
        node=subject.node,
        kind=subject.kind,
        verdict=proof.verdict,
        reason=proof.reason,
        receipt=finding.receipt if proof.verdict is FixVerdict.FIXED else None,
    )
    relief = proof.find_relief(finding.victim)
    if relief is None:
        return outcome
    change = relief.after.value / relief.before.value - 1
    margin = math.hypot(relief.after.margin, (1 + change) * relief.before.margin) / relief.before.value
    return replace(outcome, change=change, low=change - margin, high=change + margin, signal=relief.after.signal)


def _compare_aggressors(before: Findings, history: History) -> Iterator[SideEffect]:
    """Yield each aggressor's CPU usage and run time since the last change to its or its victims' CPU settings."""
    for old in before.cpu_usage:
        name = old.workload
        victims = [finding.victim for finding in before.findings if finding.aggressor == old.workload]
        changes = map(history.find_last_change, [name, *victims])
        changed = max(filter(None, changes), default=None)
        if not victims or not (new := measure_usage(name, history, changed)):
            continue
        change = format_change(new.busy_cores / old.busy_cores - 1)
        description = f"A busy pod uses {new.busy_cores:.2f} cores instead of {old.busy_cores:.2f} ({change})."
        yield SideEffect(name, "busy_cores", old.busy_cores, new.busy_cores, description)
        if old.run_s and new.run_s:
            change = format_change(new.run_s / old.run_s - 1)
            description = f"A run or burst takes {new.run_s:,.0f} s instead of {old.run_s:,.0f} s ({change})."
            yield SideEffect(name, "run_s", old.run_s, new.run_s, description)


def _find_slower_services(before: Findings, windows: pa.Table) -> Iterator[SideEffect]:
    for name, new in measure_latencies(windows).items():
        old = before.latencies.get(name)
        if old is None:
            continue
        # A lower load must not make an unchanged latency look worse.
        added_load = max(math.log(new.request_rate / old.request_rate), 0.0)
        rise = math.log(new.latency_s / old.latency_s) - old.load_slope * added_load
        if rise - math.hypot(old.margin, new.margin) > math.log1p(IMPACT.warning):
            description = f"It became slower: {format_change(math.expm1(rise))} beyond what its load explains."
            yield SideEffect(name, "latency_s", old.latency_s, new.latency_s, description)


def _rename(finding: Finding, current_names: Collection[str]) -> Finding:
    if isinstance(finding, NoisyNeighbour):
        finding = replace(finding, aggressor=_find_current_name(finding.aggressor, current_names))
    return replace(finding, victim=_find_current_name(finding.victim, current_names))


def _find_current_name(workload: str, current_names: Collection[str]) -> str:
    """Follow a workload whose kind only one of the scans knows. The other one calls it ``controller``."""
    if workload in current_names:
        return workload
    old = WorkloadName.parse(workload)
    namesakes = [name for name in map(WorkloadName.parse, current_names) if name.without_kind == old.without_kind]
    if len(namesakes) != 1:
        return workload
    kinds = {old.kind, namesakes[0].kind}
    # The names of a Deployment's or StatefulSet's pods reveal their kind.
    if "controller" in kinds and kinds.isdisjoint({"deployment", "statefulset"}):
        return str(namesakes[0])
    return workload
