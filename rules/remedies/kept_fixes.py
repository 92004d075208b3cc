"""Decide which parts of the service's last plan can be repeated without planning.

An entry *holds* while its problem is not clearly worse, and the objects that it concerns are unchanged. If it does
not hold, its text is never reused. `rules.remedies.choice` then proposes the same fix again, from the present objects
and through the safety rules.
"""

import hashlib
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec

from featurestore.records.causes import Cause
from featurestore.records.finding_parts import Action, Severity
from featurestore.records.findings import Dependency, Finding
from featurestore.records.kept_plans import KeptAction, PlanEntry
from pipeline.workload_names import WorkloadName
from rules.remedies.changed_fields import identify_change
from rules.remedies.model.errors import ErrorBoundary
from rules.remedies.model.patches import read_mapping
from rules.remedies.model.pod_cpu import read_total
from rules.remedies.model.reservations import MEMORY
from rules.remedies.state import PlanState, weigh_delay

#: A problem is clearly worse if its delay has grown by this factor.
_WORSE_FACTOR: Final = 2.0


def identify_group(finding: Finding) -> str:
    """Return what the findings have in common that one action can resolve."""
    # A culprit's own kills have another remedy than those of its neighbours.
    if finding.cause is Cause.OWN_MEMORY:
        return finding.id
    if isinstance(finding, Dependency) and finding.linked_id:  # Only the plan of a team has these.
        return finding.address
    return finding.problem_id


def record_entry(
    initial: PlanState, before: Sequence[Finding], after: Sequence[Finding], actions: Sequence[KeptAction]
) -> PlanEntry:
    """Describe some actions, given the unresolved findings before and after them."""
    left = {finding.id for finding in after}
    members = [finding for finding in before if finding.id not in left]
    groups = set(map(identify_group, members)).difference(map(identify_group, after))
    return PlanEntry(
        actions=list(actions),
        finding_ids=[finding.id for finding in members],
        groups=sorted(groups),
        severity=_find_worst(members),
        disruptions=sum(finding.disruptions for finding in members),
        delay_s=_sum_delay(initial, members),
        digest=_digest_objects(initial, members, [each.action for each in actions]),
    )


def list_members(entry: PlanEntry, findings: Iterable[Finding]) -> list[Finding]:
    """Return those of the findings for which an entry stands."""
    ids = set(entry.finding_ids)
    return [finding for finding in findings if finding.id in ids or identify_group(finding) in entry.groups]


def holds(entry: PlanEntry, initial: PlanState) -> bool:
    """Return whether an entry can be repeated, given the state before the first action."""
    actions = [each.action for each in entry.actions]
    unresolved = {finding.id for finding in initial.unresolved}
    members = list_members(entry, initial.unresolved)
    if not members or not all(unresolved.issuperset(action.finding_ids) for action in actions):
        return False
    is_worse = (
        _find_worst(members).level > entry.severity.level,
        sum(finding.disruptions for finding in members) > entry.disruptions,
        _sum_delay(initial, members) > _WORSE_FACTOR * entry.delay_s,
    )
    return not any(is_worse) and entry.digest != "" and entry.digest == _digest_objects(initial, members, actions)


def _find_worst(findings: Sequence[Finding]) -> Severity:
    return max((finding.severity for finding in findings), key=lambda each: each.level, default=Severity.INFO)


def _sum_delay(state: PlanState, findings: Sequence[Finding]) -> float:
    return state.findings.days * sum(map(weigh_delay, findings))


def _digest_objects(state: PlanState, findings: Sequence[Finding], actions: Sequence[Action]) -> str:
    """Return a digest of what a change of the cluster can make wrong in some actions, or "" if that is malformed."""
    cluster = state.cluster
    targets = {change.target for action in actions for change in action.changes}
    targets.update(name for action in actions for name in action.restarts)
    workloads = targets | {finding.subject.aggressor or finding.victim for finding in findings}
    own = sorted(name for name in workloads if not state.is_foreign(name))
    namespaces = {WorkloadName.parse(name).namespace for name in own}
    with ErrorBoundary():
        parts: list[object] = [cluster.is_known, repr(cluster.state.context), sorted(cluster.state.unreadable)]
        parts += [_describe_workload(state, name, is_target=name in targets) for name in own]
        parts += sorted(map(identify_change, state.list_followed_changes(findings)))
        for (plural, namespace), policies in sorted(cluster.state.policies.items()):
            if namespace in namespaces:
                parts += [(plural, policy["metadata"].get("name"), policy.get("spec")) for policy in policies]
        if targets:
            parts += [(node.name, node.labels, node.taints, node.schedulable) for node in cluster.state.nodes]
            trials = {action.try_first.target for action in actions if action.try_first}
            pods = [pod.record for name in own for pod in cluster.pods_of(name)]
            parts += sorted(trials.intersection(f"{pod.namespace}/pod/{pod.name}" for pod in pods))
        return hashlib.sha256(msgspec.json.encode(parts, order="sorted")).hexdigest()[:16]
    return ""


def _describe_workload(state: PlanState, workload: str, *, is_target: bool) -> list[object]:
    """The metadata names a workload's manager and its consent. The totals also show a resize of its pods."""
    cluster = state.cluster
    controller = cluster.controller(workload)
    metadata = read_mapping(controller, "metadata")
    spec = read_mapping(controller, "spec")
    if not is_target:  # Its autoscaler would otherwise cause a new plan every few minutes.
        spec.pop("replicas", None)
    pod_spec = state.next_pod(workload)["spec"]
    totals = [tuple(read_total(pod_spec, resource)) for resource in ("cpu", MEMORY)]
    template = cluster.template(workload)
    return [
        workload,
        metadata.get("uid"),
        metadata.get("labels"),
        metadata.get("annotations"),
        spec,
        template,
        totals,
    ]
