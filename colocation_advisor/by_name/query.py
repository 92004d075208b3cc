"""Run the placement rules for a subject's new pod, and reduce the result to what its user may see."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any, Final, NamedTuple

import msgspec

from colocation_advisor.by_name.catalog import UnknownName, get_catalog, is_bare_function
from colocation_advisor.by_name.reply import AvoidedWorkload, HardwareNeed, NamedRecommendation, NodeChoice
from diagnosis.team_access.namespaces import make_alias
from featurestore.snapshot import Snapshot
from jobs.trial.assignment import TrialIndex
from pipeline.errors import BadInput
from pipeline.objects import pod_from_mapping
from rules.framework.advice import Expression
from rules.framework.request import Request
from rules.framework.trial_role import TrialRole
from rules.hosts.pod_rules import PodRules
from rules.hpa.plugin import ConsumerIndex, IntentInput
from rules.plugins.co_runner_lookup import get_pairs
from rules.plugins.interference import is_confident
from rules.recommend import Evaluation, evaluate
from rules.request_builder import build_request
from rules.view.policy_settings import Policy
from rules.view.view import View

_MAX_LISTED: Final = 10
_DECIMALS: Final = 3
_RISKS: Final = ("none", "harm", "kill")
_PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"


class NoModel(BadInput):
    """Nothing has been published yet."""

    def __init__(self) -> None:
        super().__init__("no model has been published yet; run colocate learn, or wait for the first training")


class NameQuery(NamedTuple):
    """A question by name.

    Attributes:
        name: A workload's or a function's name, with or without its kind.
        namespace: The namespace of a name that has none.
        is_restricted: Whether the user may see only that namespace.
    """

    name: str
    namespace: str = ""
    is_restricted: bool = False


def recommend_by_name(
    query: NameQuery,
    snapshot: Snapshot,
    view: View,
    policy: Policy,
    intents: ConsumerIndex,
    trials: TrialIndex,
    at: datetime,
) -> NamedRecommendation:
    """Recommend nodes for a new pod of the named subject, as the webhook would in mode prefer.

    Raises:
        NoModel: If the snapshot is empty.
        UnknownName: If the user can see no such subject.
        BadInput: If the name is ambiguous.
    """
    if not snapshot.clusters:
        raise NoModel
    catalog = get_catalog(snapshot, view)

    def is_visible(subject: str) -> bool:
        return not query.is_restricted or catalog.find_team(subject) == query.namespace

    def show(subject: str) -> str:
        return subject if is_visible(subject) else make_alias(snapshot, subject)

    try:
        subject = catalog.find(query.name, query.namespace, intents, is_visible)
    except UnknownName as error:
        others = [cluster for cluster in snapshot.clusters if cluster != view.cluster]
        if query.is_restricted or not others:
            raise
        hint = f"only the cluster {view.cluster} was searched, so name its cluster if that is {' or '.join(others)}"
        raise UnknownName(f"{error}; {hint}") from None
    request = _build_request(subject, catalog.describe_pod(subject, view, policy, intents), view, policy, intents)
    if trials.halted(view.cluster, request.pod.namespace) is not None:  # A trial found that the advice does harm.
        request = request.with_trial(TrialRole(halted=True))
    evaluation = evaluate(request, view, policy, decision="", at=at)
    avoided = evaluation.list_avoided()
    affinity = msgspec.json.decode(msgspec.json.encode(evaluation.affinity))
    if not all(map(is_visible, avoided)):
        hides_functions = any(not is_visible(name) and is_bare_function(name, view) for name in avoided)
        affinity = _drop_foreign_terms(affinity, policy, hides_functions=hides_functions)
        avoided = tuple(
            name for name in avoided if is_visible(name) and not (hides_functions and is_bare_function(name, view))
        )
    profile = view.snapshot.profiles.get(subject, {})
    return NamedRecommendation(
        workload=subject,
        cluster=view.cluster,
        updated=view.created,
        is_stale=evaluation.stale,
        interference_class=profile.get("interference_class") or "unknown",
        class_source=profile.get("class_source"),
        class_basis=profile.get("class_basis") or profile.get("class_source"),
        avoid=_list_opponents(subject, view, policy, show),
        nodes=list(_list_nodes(evaluation, shows_time=not query.is_restricted)),
        affinity=affinity,
        summary=evaluation.summarize(avoided),
        hardware=list(_list_hardware(request, intents)),
        host_constraints=list(_describe_hosts(request.inputs.get(PodRules))),
    )


def _build_request(
    subject: str, pod: Mapping[str, Any], view: View, policy: Policy, intents: ConsumerIndex
) -> Request:
    namespace = pod["metadata"]["namespace"]
    request = build_request(
        pod, pod_from_mapping(pod), view, namespace=namespace, cluster=view.cluster, policy=policy, intents=intents
    )
    identity = request.identity
    if identity.name != subject:  # A pod's name and labels need not tell its function.
        function = view.functions.index.get(subject, -1)
        identity = replace(
            identity,
            name=subject if function >= 0 else "",
            function=function,
            is_function=is_bare_function(subject, view),
            is_function_workload=subject in view.snapshot.workloads.declared,
        )
    return replace(request, identity=identity, mode="prefer")


def _drop_foreign_terms(affinity: dict[str, Any], policy: Policy, *, hides_functions: bool) -> dict[str, Any]:
    """Remove the terms that name another namespace and, if one of them is foreign, those that list functions."""
    function_keys = (policy.key("function"), *policy.function_labels) if hides_functions else ()

    def is_foreign(term: Mapping[str, Any]) -> bool:
        expressions = term["labelSelector"].get("matchExpressions", ())
        return "namespaces" in term or any(each["key"] in function_keys and "values" in each for each in expressions)

    anti_affinity = affinity.pop("podAntiAffinity", {})
    preferred = [entry for entry in anti_affinity.pop(_PREFERRED, ()) if not is_foreign(entry["podAffinityTerm"])]
    if preferred:
        anti_affinity[_PREFERRED] = preferred
    return affinity | {"podAntiAffinity": anti_affinity} if anti_affinity else affinity


def _list_opponents(subject: str, view: View, policy: Policy, show: Callable[[str], str]) -> list[AvoidedWorkload]:
    """Return the other sides of the subject's found pairs and open findings. The worst node type counts."""
    suffered = defaultdict[str, list[float]](list)
    caused = defaultdict[str, list[float]](list)
    if subject in view.functions.index:
        pairs = get_pairs(view, view.functions.index[subject])
        for position in is_confident(view, pairs, policy).nonzero()[0].tolist():
            slowdown = float(view.pairs.slowdown[pairs.rows[position]])
            by_name = suffered if position < pairs.victim_count else caused
            by_name[view.functions.names[pairs.other[position]]] += [] if math.isnan(slowdown) else [slowdown]
    findings = view.snapshot.findings.by_workload.get(subject, ())
    met = [(each.aggressor if each.victim == subject else each.victim, each.kills_pods) for each in findings]
    killing = {name for name, kills_pods in met if kills_pods}

    opponents = []
    for name in {*suffered, *caused, *dict(met)}:
        shown = show(name)
        of_other = _round(max(caused[name], default=None)) if shown == name else None
        opponents.append(AvoidedWorkload(shown, _round(max(suffered[name], default=None)), of_other, name in killing))
    opponents.sort(key=_rank_opponent)
    return opponents[:_MAX_LISTED]


def _rank_opponent(opponent: AvoidedWorkload) -> tuple[bool, float, str]:
    harm = (opponent.slowdown_suffered or 0.0) + (opponent.slowdown_caused or 0.0)
    return not opponent.kills_pods, -harm, opponent.workload


def _round(share: float | None) -> float | None:
    return None if share is None else round(float(share), _DECIMALS)


def _list_nodes(evaluation: Evaluation, *, shows_time: bool) -> Iterator[NodeChoice]:
    if evaluation.combined is None or evaluation.rule_outcome is None:
        return
    advice = evaluation.advice_by_rule.get("added_time")
    added_time = advice.added_time if advice is not None and shows_time else None
    levels = evaluation.rule_outcome.risk_levels
    for node in evaluation.combined.order[:_MAX_LISTED].tolist():
        time = None if added_time is None else _round(added_time[node])
        yield NodeChoice(evaluation.view.nodes.names[node], time, _RISKS[levels[node]])


def _list_hardware(request: Request, intents: ConsumerIndex) -> Iterator[HardwareNeed]:
    matched = request.inputs.get(IntentInput)
    for consumer in intents.consumers if matched else ():
        if matched and f"{consumer.intent_path}/{consumer.name}" in matched.consumers:
            yield from (HardwareNeed(str(each), each.mandatory) for each in consumer.requirements)
    constraints = request.constraints
    for resources, is_required in ((constraints.required_resources, True), (constraints.preferred_resources, False)):
        yield from (HardwareNeed(f"{name}: {value}", is_required) for name, value in resources.items())


def _describe_hosts(rules: PodRules | None) -> Iterator[str]:
    if rules is None:
        return
    if rules.node:
        yield f"on the node {rules.node}"
    for need in rules.needs:
        yield f"on a node with {' or '.join(map(_describe_selector, need.alternatives))}"
    for term in rules.terms:
        strength = "" if term.weight is None else "preferably "
        relation = "apart from" if term.anti else "together with"
        yield f"{strength}{relation} the pods with {_describe_selector(term.expressions)}"


def _describe_selector(expressions: tuple[Expression, ...]) -> str:
    return " and ".join(f"{each.key} {each.operator} {', '.join(each.values)}".strip() for each in expressions)
