"""Recognise the findings that need no action, because the cluster has changed since they were measured."""

from typing import Final

from featurestore.records.finding_parts import FindingOutcome, FixVerdict
from featurestore.records.findings import (
    CpuLimit,
    Finding,
    IncidentPair,
    NoisyNeighbour,
    SlowNode,
    SlowReplica,
    Subject,
)
from pipeline.objects.workloads import is_batch
from rules.remedies.cpu_weights import Demand, build_model
from rules.remedies.model.pod_cpu import WHOLE_POD, read_settings, read_total
from rules.remedies.model.rollout import restart
from rules.remedies.options.raise_limit import MIN_RISE, find_throttling_limits, read_throttling
from rules.remedies.options.reserve import is_reserved
from rules.remedies.state import PlanState
from rules.remedies.transition import Transition

#: New requests have remedied a finding if they remove this share of its wait.
_MIN_RELIEF: Final = 0.5


def is_remedied(state: PlanState, finding: Finding) -> bool:
    """Return whether a finding's cause is fixed or gone."""
    subject = finding.subject
    if subject in state.findings.resolved_subjects or _find_verdict(state, subject) is FixVerdict.FIXED:
        return True
    if state.cluster.is_deleted(subject.victim) or state.cluster.is_deleted(subject.aggressor):
        return True
    if isinstance(finding, SlowNode | SlowReplica):
        return _has_left_node(state, finding)
    if isinstance(finding, CpuLimit):
        return _has_higher_limit(state, finding)
    if not isinstance(finding, NoisyNeighbour):
        return False
    if isinstance(finding, IncidentPair) and is_reserved(state, finding):
        return True
    # A measurement overrules the model of the weights.
    if _find_verdict(state, subject) is not FixVerdict.STILL_THERE and _has_better_weights(state, finding):
        return True
    return _is_separated(state, finding)


def _list_outcomes(state: PlanState) -> list[FindingOutcome]:
    if baseline := state.findings.baseline:
        return baseline.outcomes
    return []


def _find_verdict(state: PlanState, subject: Subject) -> FixVerdict:
    for outcome in _list_outcomes(state):
        if subject == (outcome.cause, outcome.victim, outcome.aggressor, outcome.node):
            return outcome.verdict
    return FixVerdict.TOO_EARLY


def _has_left_node(state: PlanState, finding: SlowNode | SlowReplica) -> bool:
    cluster = state.cluster
    in_use = {node.name for node in cluster.state.nodes if node.schedulable}
    for victim in finding.victims:
        in_use |= cluster.view.nodes.index.keys() & cluster.nodes_of(victim)
    return cluster.is_known and in_use.isdisjoint(finding.node.split(", "))


def _has_higher_limit(state: PlanState, finding: CpuLimit) -> bool:
    """Compare the limits that throttled with their values at that time. Those of other containers do not count."""
    workload = finding.victim
    settings = read_settings(state.next_pod(workload)["spec"])
    measured = read_throttling(state, workload)
    earlier = {name: each.limit_cores for name, each in measured.items() if each.limit_cores}
    if earlier:  # A container without a limit of its own reports that of the pod.
        earlier[WHOLE_POD] = max(earlier.values())
    if len(settings) == 1 and finding.reference and finding.reference.limit_cores:
        earlier = dict.fromkeys(settings, finding.reference.limit_cores)
    limits = find_throttling_limits(state, workload)
    if not limits:
        was_identified = any(each.share for each in measured.values())
        has_no_limit = not any(cpu.limit for cpu in settings.values())
        return state.cluster.has_manifest(workload) and (was_identified or has_no_limit)
    return all(name in earlier and limit >= MIN_RISE * earlier[name] for name, limit in limits.items())


def _has_better_weights(state: PlanState, finding: NoisyNeighbour) -> bool:
    model = build_model(state, finding)
    if model is None:
        return False
    # One changed pod must not pass for a remedy while the others keep their requests.
    victim_request = min(_list_requests(state, finding.victim))
    aggressor_request = max(_list_requests(state, finding.aggressor))
    if _has_become_honest(state, finding.aggressor, model.aggressor):
        return victim_request >= model.victim.usage
    return model.predict_relief(victim_request, aggressor_request) >= _MIN_RELIEF


def _has_become_honest(state: PlanState, aggressor: str, earlier: Demand) -> bool:
    """Return whether an aggressor now requests what it uses, and no longer fills any node."""
    if not earlier.request < earlier.usage <= min(_list_requests(state, aggressor)):
        return False
    return Transition(state, aggressor).leaves_idle_cpus(state.cluster)


def _list_requests(state: PlanState, workload: str) -> list[float]:
    specs = [pod.manifest["spec"] for pod in state.cluster.pods_of(workload)]
    return [read_total(spec).request for spec in specs] or [state.request_of(workload)]


def _is_separated(state: PlanState, finding: NoisyNeighbour) -> bool:
    """Return whether a rule keeps the two apart, and has worked for the current pods or the next run."""
    cluster = state.cluster
    aggressor = finding.aggressor
    if is_batch(aggressor):
        cluster = restart(cluster, aggressor, [finding.victim]) or cluster
    if cluster.find_shared_nodes(finding.victim, [aggressor]):
        return False
    return bool(cluster.is_kept_apart(finding.victim, aggressor))
