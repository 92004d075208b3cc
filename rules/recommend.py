"""Runs the rules on a request, combines their advice and builds the pod's patch.

`evaluate` computes only what the webhook needs. `recommend` adds the ranked nodes and the explanations.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from rules.affinity.json_patch import json_patch
from rules.affinity.merge import collect_additions, merge_into_pod
from rules.affinity.node_terms import is_implied, limit_required_terms, name_best_nodes
from rules.affinity.ranking_terms import encode_ranking
from rules.affinity.recommendation_warnings import general_reasons, skipped_rule_reasons
from rules.framework.advice import (
    Advice,
    EncodedTerm,
    PodFields,
    PreferredNodeTerm,
    Reason,
    RequiredNodeSet,
    RequiredNodeTerm,
    ResolvedTerm,
    Term,
)
from rules.framework.request import Request
from rules.framework.result_combination import Combined, combine, combine_shared
from rules.framework.score_scaling import to_display_score
from rules.hosts.pod_rules import PodRules
from rules.hpa.plugin import IntentInput
from rules.plugins.pod_affinity_filter import NAME as POD_AFFINITY_RULE
from rules.registry import RULES
from rules.runner_interface import RuleRunner, SkipCause, run_sequentially
from rules.view.policy_settings import Mode, Policy
from rules.view.view import View

#: Number of best nodes listed in the pod's ``expected`` annotation, which other replicas read.
MAX_EXPECTED_NODES: Final = 5

#: Rules whose advice is the same for all pods with equal resources and selectors. Their combination is memoised.
_SHARED_RULES: Final = ("usable", "capacity", "own", "least_loaded", "most_free")

_PLAIN_JSON_DECODER: Final = msgspec.json.Decoder(tuple[dict[str, Any], tuple[dict[str, Any], ...]])
_NO_NODES: Final = np.zeros(0, dtype=np.intp)


class RankedNode(msgspec.Struct, frozen=True, gc=False):
    """A candidate node, its score (higher is better) and the reasons for that score."""

    name: str
    score: float
    reasons: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Recommendation:
    """The recommendation for one pod.

    Attributes:
        decision: The decision ID.
        snapshot: Version of the snapshot that was used.
        mode: The pod's mode.
        satisfiable: Whether some node can run the pod now.
        affinity: The pod's complete affinity after the patch. In mode observe, the affinity that it would get.
        patch: The JSON Patch (RFC 6902) for the pod. Empty in mode observe.
        nodes: The best nodes, best first.
        reasons: Explanations of the recommendation.
        hpa: Summary of the hardware intents that match the pod.
        hosts: Node and labels of a stream job's pod.
        disks: Summary of the disk plan.
        left_out: Rules that were skipped because they missed their deadline or failed.
        outcome: One of patched, unchanged and left_alone.
        cause: Why the recommendation is limited: the reason for skipping the pod, or one of stale, other_cluster,
            unsatisfiable, hpa_conflict and unknown_value. Empty otherwise.
        function: The pod's function, or empty if it is unknown.
        namespace: The pod's namespace.
        pod: The pod's name.
    """

    decision: str
    snapshot: str
    mode: Mode
    satisfiable: bool
    affinity: Mapping[str, Any]
    patch: tuple[Mapping[str, Any], ...]
    nodes: tuple[RankedNode, ...]
    reasons: tuple[Reason, ...]
    hpa: Mapping[str, Any] | None = None
    hosts: Mapping[str, Any] | None = None
    disks: Mapping[str, Any] | None = None
    left_out: tuple[str, ...] = ()
    outcome: str = "unchanged"
    cause: str = ""
    function: str = ""
    namespace: str = ""
    pod: str = ""


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Evaluation:
    """The result of running the rules, before explanations are rendered.

    Attributes:
        request: The evaluated request.
        view: The nodes, pods and interference model that the rules read.
        policy: The policy that the rules read.
        outcome: As in `Recommendation`.
        cause: As in `Recommendation`.
        affinity: As in `Recommendation`, but terms may be pre-encoded JSON.
        patch: As in `Recommendation`, but terms may be pre-encoded JSON.
        satisfiable: As in `Recommendation`.
        advice_by_rule: Each rule's advice, by rule name.
        combined: The combined filters and scores, or None if no rule ran.
        stale: Whether the snapshot was too old to use.
        requirements_unmet: Whether a user-specified requirement excludes every remaining node.
        top_nodes: Indices of the nodes on which the pod is expected, best first.
        skipped_rules: The cause for each rule that was skipped.
    """

    request: Request
    view: View
    policy: Policy
    outcome: str
    cause: str
    affinity: Mapping[str, Any]
    patch: tuple[Mapping[str, Any], ...] = ()
    satisfiable: bool = True
    advice_by_rule: Mapping[str, Advice] = field(default_factory=dict)
    combined: Combined | None = None
    stale: bool = False
    requirements_unmet: bool = False
    top_nodes: npt.NDArray[np.intp] = field(default_factory=lambda: _NO_NODES)
    skipped_rules: Mapping[str, SkipCause] = field(default_factory=dict)

    def to_recommendation(self, decision: str) -> Recommendation:
        """Render the ranked nodes and the explanations. Pass the same decision ID as to `evaluate`."""
        affinity, patch = _PLAIN_JSON_DECODER.decode(msgspec.json.encode((self.affinity, self.patch)))
        request = self.request
        intents, stream_job = request.inputs.get(IntentInput), request.inputs.get(PodRules)
        return Recommendation(
            decision=decision,
            snapshot=self.view.version,
            mode=request.mode,
            satisfiable=self.satisfiable,
            affinity=affinity,
            patch=patch,
            nodes=self._rank_nodes(),
            reasons=tuple(self._reasons()),
            hpa=None if intents is None else intents.summary,
            hosts=None if stream_job is None else {"node": stream_job.node, "labels": stream_job.labels},
            disks=self.advice_by_rule["disks"].details() if "disks" in self.advice_by_rule else None,
            left_out=tuple(self.skipped_rules),
            outcome=self.outcome,
            cause=self.cause,
            function=request.identity.name,
            namespace=request.pod.namespace,
            pod=request.pod.name,
        )

    def _reasons(self) -> Iterator[Reason]:
        if self.combined is None:
            intents = self.request.inputs.get(IntentInput)
            if intents is not None and intents.conflict:
                yield Reason("hpa", f"left unchanged: {intents.conflict}")
            else:
                yield Reason("left_alone", self.request.skip_message())
            return
        yield from general_reasons(self.request, self.view, self.combined, self.stale)
        yield from skipped_rule_reasons(self.skipped_rules)
        for advice in self.advice_by_rule.values():
            if not self.requirements_unmet or RULES[advice.rule].category != "learned":
                yield from advice.reasons()

    def _rank_nodes(self) -> tuple[RankedNode, ...]:
        if self.combined is None:
            return ()
        best = self.combined.ranked(self.policy.max_ranked_nodes)
        reasons: list[list[str]] = [[] for _ in range(len(best))]
        for advice in self.advice_by_rule.values():
            for metric in advice.node_metrics(best):
                notes = metric.notes or [""] * len(best)
                for sentences, value, note in zip(reasons, metric.values.tolist(), notes, strict=True):
                    if not math.isnan(value):
                        sentences.append(f"{metric.describe(value)}{note}")
        scores = to_display_score(self.combined.sorted_scores[: len(best)]).tolist()
        return tuple(
            RankedNode(self.view.nodes.names[node], score, tuple(sentences))
            for node, score, sentences in zip(best.tolist(), scores, reasons, strict=True)
        )


def is_stale(view: View, policy: Policy, at: datetime) -> bool:
    """Return whether the snapshot of the model and cluster data is too old to use at the given time."""
    return at - view.created > policy.stale_after


def recommend(
    request: Request,
    view: View,
    policy: Policy,
    *,
    decision: str,
    at: datetime | None = None,
    runner: RuleRunner = run_sequentially,
) -> Recommendation:
    """Return the full recommendation for a pod. The arguments are those of `evaluate`."""
    return evaluate(request, view, policy, decision=decision, at=at, runner=runner).to_recommendation(decision)


def evaluate(
    request: Request,
    view: View,
    policy: Policy,
    *,
    decision: str,
    at: datetime | None = None,
    runner: RuleRunner = run_sequentially,
) -> Evaluation:
    """Run the rules and build the pod's patch.

    With a stale snapshot, only user-specified requirements are applied.

    Args:
        request: The pod and its constraints.
        view: The cluster's nodes, pods and interference model.
        policy: Limits of the rules.
        decision: The decision ID, which the patch adds as an annotation.
        at: The time at which staleness is checked. The default is the view's time.
        runner: Runs the rules, possibly with a deadline.
    """
    intents = request.inputs.get(IntentInput)
    if request.skip_reason or (intents is not None and intents.conflict):
        return Evaluation(
            request=request,
            view=view,
            policy=policy,
            outcome="left_alone" if request.skip_reason else "unchanged",
            cause=request.skip_reason or "hpa_conflict",
            affinity=request.pod.affinity,
        )

    stale = is_stale(view, policy, at or view.at)
    results = runner(_bind_rules(request, view, policy, stale=stale))
    advice_by_rule = results.advice_by_rule
    combined = _combine_advice(advice_by_rule, view, policy)
    satisfiable = bool(combined.order.size) or not len(view.nodes)

    labels_optional = request.add_labels and not any(group.required for group in request.constraints.groups)
    if POD_AFFINITY_RULE in combined.emptied_by and labels_optional:
        # The anti-affinity of running pods may match the labels that we add. Try again without them.
        unlabelled = evaluate(
            replace(request, add_labels=False), view, policy, decision=decision, at=at, runner=runner
        )
        if unlabelled.satisfiable:
            return unlabelled

    requirements_unmet = any(RULES[name].category == "user_specified" for name in combined.emptied_by)
    terms = [
        term
        for name, advice in advice_by_rule.items()
        if not requirements_unmet or RULES[name].category == "user_specified"
        for term in (advice.fallback_terms if name in combined.relaxed else advice.terms)
        if not stale or _is_required(term)
    ]
    resolved = list(_resolve_terms(terms, request, advice_by_rule, combined, view, policy))
    top_nodes = _NO_NODES
    if satisfiable and not stale:
        ranking = encode_ranking(view.nodes, combined, policy)
        resolved += ranking.terms
        top_nodes = ranking.top

    original = _mutable_fields(request.pod.manifest)
    merged = merge_into_pod(
        original,
        collect_additions(resolved, request.advisor_labels(policy)),
        prefix=policy.label_prefix,
        decision=decision,
        expected=",".join(view.nodes.names[node] for node in top_nodes[:MAX_EXPECTED_NODES].tolist()),
        raw=True,
    )
    intent_patch = () if intents is None else intents.operations
    patch = () if request.mode == "observe" else (*intent_patch, *json_patch(original, merged))
    return Evaluation(
        request=request,
        view=view,
        policy=policy,
        outcome="patched" if patch else "unchanged",
        cause=_cause(request, satisfiable=satisfiable, stale=stale),
        affinity=(merged.get("spec") or {}).get("affinity") or {},
        patch=patch,
        satisfiable=satisfiable,
        advice_by_rule=advice_by_rule,
        combined=combined,
        stale=stale,
        requirements_unmet=requirements_unmet,
        top_nodes=top_nodes,
        skipped_rules=results.skipped,
    )


def _bind_rules(request: Request, view: View, policy: Policy, *, stale: bool) -> dict[str, Callable[[], Advice]]:
    """Return the rules that apply to this request, by name, each bound to its arguments."""
    disabled = set()
    if stale or request.constraints.other_cluster:
        disabled.add("learned")
    if stale:
        disabled.add("preference")
    return {
        name: partial(rule.function, request, view, policy)
        for name, rule in RULES.items()
        if rule.category not in disabled
    }


def _cause(request: Request, *, satisfiable: bool, stale: bool) -> str:
    """Return the most important reason why the recommendation is limited, or an empty string."""
    if stale:
        return "stale"
    if request.constraints.other_cluster:
        return "other_cluster"
    if not satisfiable:
        return "unsatisfiable"
    return "unknown_value" if request.invalid_values or request.identity.workflow_missing else ""


def _resolve_terms(
    terms: Iterable[Term],
    request: Request,
    advice_by_rule: Mapping[str, Advice],
    combined: Combined,
    view: View,
    policy: Policy,
) -> Iterator[ResolvedTerm]:
    """Turn the affinity terms that the rules propose into terms that can be written into the pod.

    A required set of nodes becomes a list of the names of its best nodes, and the number of required node affinity
    terms is limited.
    """
    user_filters = {
        name: advice.candidates
        for name, advice in advice_by_rule.items()
        if RULES[name].category == "user_specified" and advice.candidates is not None
    }
    node_affinity = request.pod.affinity.get("nodeAffinity") or {}
    required = []
    for term in terms:
        if isinstance(term, RequiredNodeTerm):
            required.append(term)
        elif not isinstance(term, RequiredNodeSet):
            yield term
        elif not is_implied(term, view.nodes, user_filters.get("own"), node_affinity):
            masks = (candidates.mask() for candidates in user_filters.values())
            required.append(name_best_nodes(term, view.nodes, combined.order, masks, policy.max_named_nodes))
    unique = tuple(dict.fromkeys(required))
    yield from limit_required_terms(unique, view.nodes, combined.order, policy.max_named_nodes)


def _combine_advice(advice_by_rule: Mapping[str, Advice], view: View, policy: Policy) -> Combined:
    shared_advice = tuple(advice_by_rule[name] for name in _SHARED_RULES if name in advice_by_rule)
    # The result keeps the advice objects alive, so their IDs cannot be reused.
    shared = view.memo.get_or_compute(
        tuple(map(id, shared_advice)), lambda: combine_shared(shared_advice, len(view.nodes))
    )
    others = [advice for name, advice in advice_by_rule.items() if name not in _SHARED_RULES]
    return combine(others, len(view.nodes), policy.min_remaining_nodes, shared)


def _mutable_fields(pod: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the pod that has only the fields that the patch may change."""
    copy: dict[str, Any] = {}
    for part, fields in (("metadata", ("labels", "annotations")), ("spec", ("affinity", "tolerations", "nodeName"))):
        if part in pod:
            values = pod[part]
            copy[part] = None if values is None else {name: values[name] for name in fields if name in values}
    return copy


def _is_required(term: Term) -> bool:
    if isinstance(term, (RequiredNodeTerm, RequiredNodeSet, PreferredNodeTerm, PodFields)):
        return not isinstance(term, PreferredNodeTerm)
    return term.required if isinstance(term, EncodedTerm) else term.weight is None
