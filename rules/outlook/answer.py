"""Answer whether it is safe to apply a manifest: yes, risky, no or unknown. The webhook never runs this."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any, Final

import numpy as np
import pyarrow.compute as pc
from msgspec import structs

from featurestore.records.risks import Answer, Outlook, Risk, RiskKind
from pipeline.errors import BadInput
from pipeline.formats import format_bytes, format_minute
from rules.affinity.merge import collect_additions, merge_into_pod
from rules.affinity.pod_terms import workload_term
from rules.affinity.recommendation_warnings import list_autoscalers, uses_karpenter
from rules.affinity.replica_spreading import ZONE
from rules.framework.advice import Expression, Json, PodTerm, PreferredNodeTerm, ResolvedTerm
from rules.framework.scheduler_model import find_unmodelled_constraints
from rules.outlook.node_risks import NodeRisks
from rules.outlook.replicas import (
    MAX_PLAYED,
    Placement,
    count_new_nodes,
    list_obstacles,
    may_preempt,
    place,
    read_replicas,
    rebuild_view,
    split_pods,
)
from rules.recommend import Evaluation, RankedNode, Recommendation, is_required, is_stale
from rules.remedies.model.cluster import find_feasible_nodes, parse_strategy
from rules.remedies.safety import MIN_SPREAD
from rules.remedies.state import count_nodes, join_names
from rules.view.workloads import LabelSelector

#: A term can send the replicas to a node with another risk. That risk then gets a term too, this many times.
_MAX_ATTEMPTS: Final = 3
_TERM_WEIGHT: Final = 100
#: Another scheduler has its own rules, and a runtime class can add tolerations.
_OTHER_RULES: Final = ("schedulerName", "runtimeClassName")
_NAMESPACE_NAME: Final = "kubernetes.io/metadata.name"


def recommend_with_outlook(
    evaluation: Evaluation, owner_spec: Mapping[str, Any], at: datetime, *, is_patched: bool
) -> Recommendation:
    """Render a recommendation with its outlook, and with the capacity and the risks of each ranked node.

    Args:
        evaluation: The result of the rules for the manifest's pod.
        owner_spec: The ``spec`` of the workload, or an empty mapping for a Pod.
        at: The current time.
        is_patched: Whether the webhook is enabled for the pod. Otherwise its preferred terms protect nothing.

    Raises:
        BadInput: If the number of replicas or the update strategy is invalid.
    """
    recommendation = evaluation.to_recommendation()
    check = _Check(evaluation, owner_spec, at, is_patched)
    nodes = list(check.describe_nodes(recommendation.nodes))
    if not evaluation.terms:  # Otherwise the ranking must agree with the patch.
        nodes.sort(key=lambda node: bool(node.risks))
    return replace(recommendation, outlook=check.answer(), nodes=tuple(nodes))


class _Check:
    """The replicas of one manifest on the cluster without the pods that they replace."""

    def __init__(self, evaluation: Evaluation, owner_spec: Mapping[str, Any], at: datetime, is_patched: bool) -> None:
        self._evaluation = evaluation
        self._owner_spec = owner_spec
        self._is_stale = is_stale(evaluation.view, evaluation.policy, at)
        self._replicas = read_replicas(evaluation, owner_spec)
        self._spec = self._replicas.manifest["spec"]
        self._replaced, others = split_pods(evaluation, self._replicas.workload, is_pod=not owner_spec)
        self._view = rebuild_view(evaluation.view, placements=others)
        self._risks = NodeRisks(self._replicas, self._view, self._replaced)
        self._webhook_terms = [term for term in evaluation.terms if is_patched and not is_required(term)]
        self._placement = self._place_with([])

    def _merge_affinity(self, terms: Sequence[ResolvedTerm]) -> Json:
        pod = {"spec": {"affinity": self._spec.get("affinity") or {}}}
        affinity: Json = merge_into_pod(pod, collect_additions(terms, {}), prefix=None)["spec"]["affinity"]
        return affinity

    def _place_with(self, terms: Sequence[ResolvedTerm]) -> Placement:
        spec = {**self._spec, "affinity": self._merge_affinity([*terms, *self._webhook_terms])}
        return place(replace(self._replicas, manifest={**self._replicas.manifest, "spec": spec}), self._view)

    def answer(self) -> Outlook:
        """Return the outlook. The first case that applies decides."""
        placement = self._placement
        outlook = Outlook(answer=Answer.UNKNOWN, reason="", replicas=placement.wanted, placed=placement.placed)
        if not len(self._view.nodes):
            return structs.replace(outlook, reason="No node is known; run colocate collect and colocate learn.")
        if not placement.wanted:
            return structs.replace(outlook, reason="The manifest would start no pod, so nothing was checked.")
        if placement.pending:
            return self._explain_pending(outlook)

        doubts = [*self._list_other_rules(), *self._list_unmodelled()]
        missing = list(self._list_missing_data())
        unchecked = [*doubts, *missing, *self._list_memory_notes()]
        risks = self._risks.find(placement.most)
        outlook = structs.replace(outlook, risks=risks, unchecked=unchecked)
        if risks:
            outlook = self._add_advice(outlook, is_modelled=not doubts)
        if risks and not doubts:
            return structs.replace(
                outlook, answer=Answer.RISKY, reason=f"{risks[0].text} {_describe_fit(placement)}."
            )
        if doubts or missing:
            return structs.replace(outlook, reason=unchecked[0])
        reason = f"{_describe_fit(placement)}, and no risk is known on the nodes that the scheduler would choose."
        return structs.replace(outlook, answer=Answer.YES, reason=reason)

    def _explain_pending(self, outlook: Outlook) -> Outlook:
        fit = _describe_fit(self._placement)
        if doubts := list(self._list_other_rules()):
            return structs.replace(outlook, reason=doubts[0], unchecked=doubts)
        if may_preempt(self._replicas, self._view):
            return structs.replace(outlook, reason=f"{fit}, unless the scheduler preempts pods of a lower priority.")
        unchecked = [*self._list_unmodelled(), *self._list_staleness()]
        if autoscaler := " or ".join(list_autoscalers(self._view)):
            if count := count_new_nodes(self._replicas, self._view, self._placement.pending):
                reason = f"{fit} now, and {autoscaler} would add about {count_nodes(count)} if its limits allow."
                return structs.replace(outlook, reason=reason, new_nodes=count, unchecked=unchecked)
            unchecked.append(f"It was not checked whether {autoscaler} can add another type of node.")
        obstacles = "; ".join(list_obstacles(self._replicas, self._view, self._placement))
        return structs.replace(outlook, answer=Answer.NO, reason=f"{fit}: {obstacles}.", unchecked=unchecked)

    def _list_other_rules(self) -> Iterator[str]:
        """Yield what could let a pod run on a node that the model rejects, so that even a "no" is in doubt."""
        yield from _describe_constraints({field: self._spec.get(field) for field in _OTHER_RULES})
        pod = self._replicas.pod.record
        terms = (*pod.affinity, *pod.anti_affinity)
        keys = {requirement.key for term in terms for requirement in term.namespace_requirements or ()}
        if keys - {_NAMESPACE_NAME} and not self._view.pods.groups.index.namespace_labels:
            yield "The pod's affinity selects namespaces by their labels, which are not known."

    def _list_unmodelled(self) -> Iterator[str]:
        """Yield what could keep a pod from a node that the model accepts."""
        handled = ("affinity", "topologySpreadConstraints", *_OTHER_RULES)
        spec = {field: value for field, value in self._spec.items() if field not in handled}
        if self._owner_spec.get("volumeClaimTemplates"):
            spec["volumes"] = [{"persistentVolumeClaim": {}}]
        yield from _describe_constraints(spec)
        pod = self._replicas.pod.record
        has_pod_rules = pod.affinity or pod.anti_affinity or pod.spread
        if has_pod_rules and self._replicas.count and self._placement.placed > MAX_PLAYED:
            yield f"The rules between pods were checked only for the first {MAX_PLAYED} replicas."
        if not self._placement.pending and self._may_stall():
            yield (
                "The replicas fit in place of the running ones, but a rolling update would stall, because no node can"
                " take its additional pod."
            )

    def _may_stall(self) -> bool:
        workload = self._replicas.workload
        wanted = self._placement.wanted
        if not self._owner_spec or not 0 < len(self._replaced) <= wanted:
            return False
        try:
            surge, unavailable = parse_strategy(workload, self._owner_spec, wanted)
        except (ValueError, OverflowError):
            raise BadInput(f"{workload}: maxSurge and maxUnavailable must be numbers or percentages") from None
        if unavailable or not surge:
            return False
        view = self._evaluation.view
        feasible = find_feasible_nodes(view, self._replicas.pod)
        if self._replicas.count is None:  # A DaemonSet starts each new pod next to the old one.
            updated = np.array(self._view.nodes.names)[self._placement.counts > 0]
            return not feasible[np.isin(view.nodes.names, updated)].all()
        return not feasible.any()

    def _list_staleness(self) -> Iterator[str]:
        if self._is_stale:
            created = format_minute(self._view.created)
            yield f"The pods and their usage are known only as of {created} UTC; run colocate collect."

    def _list_missing_data(self) -> Iterator[str]:
        """Yield what could hide a risk."""
        yield from self._list_staleness()
        fit = _describe_fit(self._placement)
        unmeasured = np.flatnonzero((self._placement.most > 0) & ~self._risks.is_measured)
        if len(unmeasured):
            names = join_names(self._view.nodes.names[node] for node in unmeasured.tolist())
            yield f"{fit}, but the recent memory usage on {names} is not known; run colocate doctor."
        if not len(self._view.snapshot.tables["plans"]):
            yield f"{fit}, but the neighbours have not been assessed; run colocate learn."
        if not self._risks.need and not any(self._replicas.pod.record.requests.values()):
            yield "The pod has no requests, so it is not known whether a node has room for its usage."

    def _list_memory_notes(self) -> Iterator[str]:
        pod = self._replicas.pod.record
        most = self._placement.most
        limit = pod.limits.get("memory", 0.0)
        if not self._risks.need and any(pod.requests.values()):
            yield "The pod requests no memory, so its own usage was not counted."
        elif 0 < limit < self._risks.own_peak:
            peak = format_bytes(self._risks.own_peak)
            yield f"A running pod used up to {peak} of memory, more than the new limit of {format_bytes(limit)}."
        elif limit > self._risks.need and (most * limit > self._risks.room)[most > 0].any():
            yield f"A node could run out of memory if the pods grow to their limit of {format_bytes(limit)}."

    def _add_advice(self, outlook: Outlook, *, is_modelled: bool) -> Outlook:
        if is_modelled and (terms := self._find_safe_terms(outlook.risks)):
            nodes = join_names(node for risk in outlook.risks for node in risk.nodes)
            advice = f"Give the pod this affinity, with which the scheduler would avoid {nodes}."
            return structs.replace(outlook, advice=advice, affinity=self._merge_affinity(terms))
        if action := outlook.action:
            restart = ["That restarts its pods."] if action.restarts else []
            sentences = [action.title, *restart, *action.notes, "Then ask again, because fewer replicas may fit."]
            return structs.replace(outlook, advice=" ".join(sentences))
        has_culprit = any(risk.kind is RiskKind.CULPRIT for risk in outlook.risks)
        step = "first fix the culprit with colocate findings" if has_culprit else "add a node with enough memory"
        return structs.replace(outlook, advice=f"No safe change to the pod was found; {step}.")

    def _find_safe_terms(self, risks: Sequence[Risk]) -> list[ResolvedTerm]:
        """Return preferred terms with which all replicas fit, stay spread and meet no risk, or else none."""
        terms: list[ResolvedTerm] = []
        for _ in range(_MAX_ATTEMPTS):
            new_terms = [term for term in dict.fromkeys(map(self._build_term, risks)) if term and term not in terms]
            if not new_terms:
                break
            terms += new_terms
            placement = self._place_with(terms)
            risks = self._risks.find(placement.most)
            if not risks and self._is_acceptable(placement):
                return terms
        return []

    def _build_term(self, risk: Risk) -> PodTerm | PreferredNodeTerm | None:
        """Prefer a term against the workload, which stays right when that workload moves."""
        policy = self._evaluation.policy
        selectors = self._view.snapshot.tables["selectors"]
        for text in selectors.filter(pc.field("workload") == risk.workload)["selector"].to_pylist():
            selector = LabelSelector.parse(text)
            if selector and risk.workload != self._replicas.workload:
                namespace = self._evaluation.request.pod.namespace
                return workload_term(risk.workload, selector, namespace, _TERM_WEIGHT, policy)
        if uses_karpenter(self._view.nodes) or len(risk.nodes) > policy.max_named_nodes:
            return None
        expressions = (Expression("metadata.name", "NotIn", (node,), field=True) for node in risk.nodes)
        return PreferredNodeTerm(_TERM_WEIGHT, tuple(expressions))

    def _is_acceptable(self, placement: Placement) -> bool:
        """Return whether all replicas fit on measured nodes, and keep the spread that the plan also requires."""
        if placement.pending or not self._risks.is_measured[placement.most > 0].all():
            return False
        zones = self._view.nodes.domains(ZONE)
        before = zones[self._placement.counts > 0]
        after = zones[placement.counts > 0]
        return len(after) >= MIN_SPREAD * len(before) and len(set(after)) >= len(set(before))

    def describe_nodes(self, ranked: Sequence[RankedNode]) -> Iterator[RankedNode]:
        """Add each node's present capacity, and the risks for its replicas or else for a single one."""
        nodes = self._evaluation.view.nodes
        is_ranked = np.isin(self._view.nodes.names, [node.name for node in ranked])
        risks = self._risks.find(np.where(is_ranked, np.maximum(self._placement.most, 1), 0))
        for node in ranked:
            index = nodes.index[node.name]
            resources = [resource for resource in ("cpu", "memory") if resource in nodes.free]
            unrequested = {resource: max(float(nodes.free[resource][index]), 0.0) for resource in resources}
            unused = {} if self._is_stale else self._risks.measure_unused(node.name)
            names = tuple(_name_risk(risk) for risk in risks if node.name in risk.nodes)
            yield structs.replace(node, unrequested=unrequested, unused=unused, risks=names)


def _name_risk(risk: Risk) -> str:
    if risk.kind is RiskKind.CULPRIT:
        return risk.workload
    return f"memory of {risk.workload}" if risk.workload else "too little memory"


def _describe_constraints(spec: Json) -> Iterator[str]:
    if constraints := find_unmodelled_constraints({"spec": spec}, ""):
        yield f"The advisor's model of the scheduler does not cover a pod with {' or '.join(constraints)}."


def _describe_fit(placement: Placement) -> str:
    if placement.wanted == 1:
        return "The pod does not fit" if placement.pending else "The pod fits"
    if placement.pending:
        return f"{placement.placed:,} of {placement.wanted:,} replicas fit"
    return f"All {placement.wanted:,} replicas fit"
