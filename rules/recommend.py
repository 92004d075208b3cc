"""Runs the rules on a request, combines their advice and builds the pod's patch.

`evaluate` computes the patch. `recommend` adds the ranked nodes and the explanations.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from featurestore.records.risks import Outlook
from pipeline.formats import capitalize, join_names
from rules.affinity.json_patch import json_patch, pointer_to
from rules.affinity.merge import collect_additions, merge_into_pod
from rules.affinity.node_terms import uses_node_names
from rules.affinity.recommendation_warnings import (
    general_reasons,
    named_node_reasons,
    skipped_rule_reasons,
)
from rules.expected_harm import ExpectedHarm, estimate_harm
from rules.framework.advice import (
    Advice,
    PreferredNodeTerm,
    ResolvedTerm,
    RuleReason,
    is_required,
)
from rules.framework.request import Request
from rules.framework.result_combination import Combined, combine
from rules.framework.score_scaling import Criterion, find_deciding_criterion, to_display_score
from rules.hosts.pod_rules import PodRules
from rules.hpa.plugin import IntentInput
from rules.plugins.no_history import NAME as NO_HISTORY_RULE
from rules.plugins.open_findings import NAME as FINDINGS_RULE
from rules.plugins.open_findings import ReleaseRisks, score_open_findings
from rules.plugins.pod_affinity_filter import NAME as POD_AFFINITY_RULE
from rules.plugins.pod_affinity_filter import labels_exclude_nodes
from rules.registry import RULES
from rules.runner_interface import RuleResults, RuleRunner, SkipCause, run_sequentially
from rules.term_plan import RuleOutcome, TermPlan, accept_best_node, plan_terms
from rules.view.policy_settings import CrossNamespaceQuotas, Mode, Policy, warn_unenforced
from rules.view.view import View

#: Number of best nodes listed in the pod's ``expected`` annotation, which other replicas read.
MAX_EXPECTED_NODES: Final = 5

_MAX_STORED_NODES: Final = 50
_MAX_NAMES: Final = 3

#: The requirement that the required terms of each rule enforce.
_REQUIREMENTS: Final[Mapping[str, str]] = {
    "hardware": "the hardware that the pod's workflow requires",
    "hosts": "the pod's host constraints",
    "workflow": "the affinity that the pod's workflow requires",
}

#: Pods that are skipped for these reasons still lose the labels of a trial that did not enrol them.
_SKIPPED_BUT_CLEANED: Final = ("daemonset", "pinned", "prewarm")

#: Why a node ranks below another one, by the criterion that decides between them.
_RANK_CAUSES: Final[Mapping[Criterion | None, str]] = {
    "interference": "its expected slowdown, from interference and the node type, counts first",
    "preferences": "the workflow's preferences count first",
    "findings": "its open finding counts first",
}

_PLAIN_JSON_DECODER: Final = msgspec.json.Decoder(tuple[dict[str, Any], tuple[dict[str, Any], ...]])
_NO_NODES: Final = np.zeros(0, dtype=np.intp)


class RankedNode(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A candidate node, its score (higher is better) and the reasons for that score.

    A recommendation with an outlook also has the node's `unrequested` and `unused` ``cpu`` in cores and ``memory`` in
    bytes, as far as they are known, and a few words for each of its `risks`.
    """

    name: str
    score: float
    reasons: tuple[str, ...]
    unrequested: dict[str, float] | None = None
    unused: dict[str, float] | None = None
    risks: tuple[str, ...] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Recommendation:
    """The recommendation for one pod.

    Attributes:
        outlook: Whether all replicas would fit and be safe. The webhook's decisions have none.
        decision: The decision ID.
        snapshot: Version of the snapshot that was used.
        mode: The pod's mode.
        satisfiable: Whether some node can run the pod now.
        affinity: The pod's complete affinity after the patch. In mode observe, the affinity that it would get.
        patch: The JSON Patch (RFC 6902) for the pod. Empty in mode observe.
        nodes: The best nodes, best first.
        expected: The nodes that the scheduler will probably choose with this affinity, at most 50.
        n_expected: Their whole number.
        summary: One sentence on what the patch does, or why there is none.
        reasons: Explanations of the recommendation.
        avoided: The functions and workloads against which the pod gets a learned term.
        hpa: Summary of the hardware intents that match the pod.
        hosts: Node and labels of a stream job's pod.
        disks: Summary of the disk plan.
        harm: The model's estimate of the slowdown that the pod would suffer and cause on each node, if it has one.
        skipped_rules: Rules that were skipped because they missed their deadline or failed.
        outcome: One of patched, held_out, unchanged and skipped.
        cause: Why the recommendation is limited: the reason for skipping the pod, or one of halted, held_out, stale,
            other_cluster, unsatisfiable, gang, probe, refused, hpa_conflict and unknown_value. Empty otherwise.
        function: The pod's function or other workload, or empty if it is unknown.
        namespace: The pod's namespace.
        pod: The pod's name.
    """

    outlook: Outlook | None = None
    decision: str
    snapshot: str
    mode: Mode
    satisfiable: bool
    affinity: Mapping[str, Any]
    patch: tuple[Mapping[str, Any], ...]
    nodes: tuple[RankedNode, ...]
    expected: tuple[str, ...] = ()
    n_expected: int = 0
    summary: str = ""
    reasons: tuple[RuleReason, ...]
    avoided: tuple[str, ...] = ()
    hpa: Mapping[str, Any] | None = None
    hosts: Mapping[str, Any] | None = None
    disks: Mapping[str, Any] | None = None
    harm: ExpectedHarm | None = None
    skipped_rules: tuple[str, ...] = ()
    outcome: str = "unchanged"
    cause: str = ""
    function: str = ""
    namespace: str = ""
    pod: str = ""


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Evaluation:
    """The result of running the rules, before explanations are rendered.

    Attributes:
        decision: The decision ID.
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
        terms: The terms that the patch adds.
        notes: Explanations of the choice of terms.
        steering: What the node terms ask the scheduler to do, such as "avoid node-1", or an empty string.
        obstacle: Why there are no such terms, as a clause.
        demotions: By node index, why a node ranks lower than the rules' scores would put it, as a clause.
        rule_outcome: The advice before terms were chosen, or None if no rule ran.
    """

    decision: str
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
    terms: tuple[ResolvedTerm, ...] = ()
    notes: tuple[RuleReason, ...] = ()
    steering: str = ""
    obstacle: str = ""
    demotions: Mapping[int, str] = field(default_factory=dict)
    rule_outcome: RuleOutcome | None = None

    @property
    def mode(self) -> Mode:
        """The mode to report. It is ``observe`` after a trial was halted, although declared requirements apply."""
        return "observe" if self.request.trial.halted else self.request.mode

    @property
    def has_learned_terms(self) -> bool:
        """Whether any term rests on the model: anti-affinity, or a ranking to which the model contributes.

        The isolation of a function without history does not count, because it rests on no evidence.
        """
        if self.combined is None or self.requirements_unmet or self.request.withheld_reason:
            return False
        learned = [
            advice
            for name, advice in self.advice_by_rule.items()
            if RULES[name].category == "learned" and name != NO_HISTORY_RULE
        ]
        if any(advice.terms for advice in learned):
            return True
        proposed = [term for advice in self.advice_by_rule.values() for term in advice.terms]
        if not any(isinstance(term, PreferredNodeTerm) and term not in proposed for term in self.terms):
            return False
        return any(each.scores is not None and np.ptp(each.scores[self.combined.order]) > 0 for each in learned)

    @property
    def has_optional_terms(self) -> bool:
        """Whether the patch has preferred terms that nobody declared, which `Request.withheld` would leave out."""
        rules = (advice for name, advice in self.advice_by_rule.items() if RULES[name].category != "learned")
        declared = [term for advice in rules for term in advice.terms]
        return any(not is_required(term) and term not in declared for term in self.terms)

    @property
    def requires_learned_terms(self) -> bool:
        """Whether the patch has required terms that rest on the model, and so on the present state of the nodes."""
        return self.combined is not None and any(
            RULES[name].category == "learned" and name not in self.combined.relaxed and advice.candidates is not None
            for name, advice in self.advice_by_rule.items()
        )

    def list_warnings(self) -> tuple[str, ...]:
        """Return the warnings for the pod's creator: one for each mandatory requirement that is not enforced."""
        if self.request.mode != "observe":
            return ()
        unenforced = [
            requirement
            for name, requirement in _REQUIREMENTS.items()
            if name in self.advice_by_rule and any(map(is_required, self.advice_by_rule[name].terms))
        ]
        intents = self.request.inputs.get(IntentInput)
        if intents is not None and intents.operations:
            unenforced.append("the pod's hardware intents")
        return tuple(warn_unenforced(self.request.pod.namespace, requirement) for requirement in unenforced)

    def to_recommendation(self) -> Recommendation:
        """Render the ranked nodes and the explanations."""
        affinity, patch = _PLAIN_JSON_DECODER.decode(msgspec.json.encode((self.affinity, self.patch)))
        request = self.request
        intents = request.inputs.get(IntentInput)
        stream_job = request.inputs.get(PodRules)
        return Recommendation(
            decision=self.decision,
            snapshot=self.view.version,
            mode=self.mode,
            satisfiable=self.satisfiable,
            affinity=affinity,
            patch=patch,
            nodes=self._rank_nodes(),
            expected=tuple(self.view.nodes.names[node] for node in self.top_nodes[:_MAX_STORED_NODES].tolist()),
            n_expected=len(self.top_nodes),
            summary=self.summarize(self.list_avoided()),
            reasons=tuple(self._reasons()),
            avoided=self.list_avoided(),
            hpa=None if intents is None else intents.summary,
            hosts=None if stream_job is None else {"node": stream_job.node, "labels": stream_job.labels},
            disks=self.advice_by_rule["disks"].details() if "disks" in self.advice_by_rule else None,
            harm=self._estimate_harm(),
            skipped_rules=tuple(self.skipped_rules),
            outcome=self.outcome,
            cause=self.cause,
            function=request.identity.name,
            namespace=request.pod.namespace,
            pod=request.pod.name,
        )

    def summarize(self, avoided: Sequence[str]) -> str:
        """Say what the patch does, or why there is none. It names only these of the `list_avoided` workloads."""
        if self.combined is None:
            return f"{capitalize(next(self._reasons()).sentence)}."
        aims = []
        if any(map(is_required, self.terms)):
            aims.append("meet the pod's requirements")
        if avoided:
            aims.append(f"keep the pod away from {join_names(avoided, _MAX_NAMES)}")
        if self.steering:
            aims.append(self.steering)
        if any(note.rule == "spreading" for note in self.notes):
            aims.append("spread the replicas first")
        if not aims and self.terms:
            aims.append("follow its preferred terms")
        if not aims:
            return f"The scheduler alone places the pod, because {self.obstacle}."
        subject = (
            "The pod is only observed; a patch would ask" if self.request.mode == "observe" else "The patch asks"
        )
        return f"{subject} the scheduler to {', and to '.join(aims)}."

    def _reasons(self) -> Iterator[RuleReason]:
        if self.combined is None:
            intents = self.request.inputs.get(IntentInput)
            if intents is not None and intents.conflict:
                yield RuleReason("hpa", f"left unchanged: {intents.conflict}")
            else:
                yield RuleReason("skipped", self.request.skip_message())
            return
        yield from general_reasons(self.request, self.view, self.combined, self.stale)
        yield from self.request.trial.reasons()
        yield from skipped_rule_reasons(self.skipped_rules)
        listed = self.combined.order[: self.policy.max_ranked_nodes]
        for advice in self.advice_by_rule.values():
            if not self.requirements_unmet or RULES[advice.rule].category != "learned":
                yield from advice.reasons()
                yield from advice.comparisons(listed, partial(self._explain_rank, self.combined))
        yield from self.notes
        if any(is_required(term) and uses_node_names(term) for term in self.terms):
            yield from named_node_reasons(self.view)

    def list_avoided(self) -> tuple[str, ...]:
        """Return the functions and workloads against which the pod gets a learned term."""
        advice = self.advice_by_rule.get("interference")
        if advice is None or self.requirements_unmet or self.request.mode == "declared":
            return ()
        if self.request.withheld_reason:
            return ()
        return tuple((advice.details() or {}).get("avoided", ()))

    def _estimate_harm(self) -> ExpectedHarm | None:
        return estimate_harm(self.request.identity.function, self.view, self.advice_by_rule)

    def _explain_rank(self, combined: Combined, position: int) -> str:
        """Return why the node at a position in the ranking is not the first."""
        node = int(combined.order[position])
        findings = self.advice_by_rule.get(FINDINGS_RULE)
        levels = None if findings is None else findings.risk_levels
        if levels is not None and levels[node] > levels[combined.order[0]]:
            return "its risk counts first"
        if node in self.demotions:
            return self.demotions[node]
        criterion = find_deciding_criterion(combined.sorted_scores[0], combined.sorted_scores[position])
        return _RANK_CAUSES.get(criterion, "the other criteria count for more")

    def _rank_nodes(self) -> tuple[RankedNode, ...]:
        if self.combined is None:
            return ()
        best = self.combined.order[: self.policy.max_ranked_nodes]
        reasons: list[list[str]] = [[] for _ in range(len(best))]
        for advice in sorted(self.advice_by_rule.values(), key=lambda advice: advice.added_time is None):
            for metric in advice.node_metrics(best):
                notes = metric.notes or [""] * len(best)
                for sentences, value, note in zip(reasons, metric.values.tolist(), notes, strict=True):
                    if not math.isnan(value):
                        sentences.append(f"{metric.describe(value)}{note}")
        for node, sentences in zip(best.tolist(), reasons, strict=True):
            if node in self.demotions:
                sentences.append(f"score lowered, because {self.demotions[node]}")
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
    return evaluate(request, view, policy, decision=decision, at=at, runner=runner).to_recommendation()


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
        return _skip(request, view, policy, decision)

    if (quotas := view.inputs.get(CrossNamespaceQuotas)) is not None:
        policy = replace(policy, quota_namespaces=quotas.namespaces)
    stale = is_stale(view, policy, at or view.at)
    request, results = _run_rules(request, replace(view, at=at or view.at), policy, runner, stale=stale)
    return _conclude(request, results, view, policy, decision, stale=stale)


def change_trial_role(evaluation: Evaluation, request: Request) -> Evaluation:
    """Rebuild the patch of a pod that was evaluated as an advised one, without running the rules again.

    `request` is the same pod with its final role: held out, or not enrolled.
    """
    view = evaluation.view
    policy = evaluation.policy
    results = evaluation.rule_outcome
    if results is None:
        return _skip(request, view, policy, evaluation.decision)
    if request.trial.withholds_learned_terms:
        advice = {
            name: advice for name, advice in results.advice_by_rule.items() if RULES[name].category != "learned"
        }
        combined = combine(advice.values(), len(view.nodes), policy.min_remaining_nodes)
        results = RuleOutcome(advice, combined, results.skipped, ())
    request = replace(request, add_labels=evaluation.request.add_labels)
    return _conclude(request, results, view, policy, evaluation.decision, stale=evaluation.stale)


def add_risks(evaluation: Evaluation, risks: ReleaseRisks) -> Evaluation:
    """Rank the nodes and build the patch again with further risks, without running the other rules again."""
    results = evaluation.rule_outcome
    if results is None or not risks.by_node or FINDINGS_RULE not in results.advice_by_rule:
        return evaluation
    view = evaluation.view
    policy = evaluation.policy
    request = evaluation.request.with_input(risks)
    advice = {**results.advice_by_rule, FINDINGS_RULE: score_open_findings(request, view, policy)}
    combined = combine(advice.values(), len(view.nodes), policy.min_remaining_nodes)
    results = replace(results, advice_by_rule=advice, combined=combined)
    return _conclude(request, results, view, policy, evaluation.decision, stale=evaluation.stale)


def _conclude(
    request: Request, results: RuleOutcome, view: View, policy: Policy, decision: str, *, stale: bool
) -> Evaluation:
    """Turn the rules' advice into terms and a patch."""
    results = accept_best_node(request, results, view, policy)
    plan = plan_terms(request, results, view, policy, stale=stale)
    # Without learned terms, only the terms of a workflow select the advisor's labels.
    needs_labels = request.mode != "declared" or request.identity.workflow is not None
    affinity, patch = _build_patch(
        request if needs_labels else replace(request, add_labels=False), plan, view, policy, decision
    )
    return Evaluation(
        decision=decision,
        request=request,
        view=view,
        policy=policy,
        outcome=_name_outcome(request, patch),
        cause=_cause(request, satisfiable=results.satisfiable, stale=stale),
        affinity=affinity,
        patch=patch,
        satisfiable=results.satisfiable,
        advice_by_rule=results.advice_by_rule,
        combined=plan.agreement.combined,
        stale=stale,
        requirements_unmet=results.requirements_unmet,
        top_nodes=plan.agreement.ranking.top,
        skipped_rules=results.skipped,
        terms=plan.terms,
        notes=(*results.notes, *plan.notes, *plan.agreement.notes),
        steering=plan.steering,
        obstacle=plan.obstacle,
        demotions=plan.agreement.demotions,
        rule_outcome=results,
    )


def _name_outcome(request: Request, patch: Sequence[object]) -> str:
    if not patch or request.mode == "observe":
        return "unchanged"
    return "held_out" if request.trial.arm == "held-out" else "patched"


def _skip(request: Request, view: View, policy: Policy, decision: str) -> Evaluation:
    """Return the result for a pod that is never changed, or whose hardware intents contradict it."""
    return Evaluation(
        decision=decision,
        request=request,
        view=view,
        policy=policy,
        outcome="skipped" if request.skip_reason else "unchanged",
        cause=request.skip_reason or "hpa_conflict",
        affinity=request.pod.affinity,
        patch=_remove_trial_marks(request, policy) if request.skip_reason in ("", *_SKIPPED_BUT_CLEANED) else (),
    )


def _remove_trial_marks(request: Request, policy: Policy) -> tuple[Mapping[str, Any], ...]:
    """Return the patch that removes forged or copied labels of a trial from a pod that is otherwise not changed."""
    marks = request.trial.find_invalid_marks(request.pod.manifest, policy)
    return tuple({"op": "remove", "path": pointer_to(f"/metadata/{part}", key)} for part, key in marks)


def _run_rules(
    request: Request, view: View, policy: Policy, runner: RuleRunner, *, stale: bool
) -> tuple[Request, RuleOutcome]:
    """Run the rules and combine their advice.

    The required anti-affinity of running pods may match the labels that the patch adds. If that could leave the pod
    without a node, the returned request has no such labels.
    """

    def run(variant: Request) -> RuleOutcome:
        results = runner(_bind_rules(variant, view, policy, stale=stale))
        advice_by_rule, notes = _relax_unsafe_terms(variant, results)
        combined = combine(advice_by_rule.values(), len(view.nodes), policy.min_remaining_nodes)
        return RuleOutcome(advice_by_rule, combined, results.skipped, notes)

    labels_optional = request.add_labels and not any(group.required for group in request.constraints.groups)
    if labels_optional and request.pod.unmodelled and labels_exclude_nodes(request, view, policy):
        request = replace(request, add_labels=False)
        labels_optional = False
    outcome = run(request)
    if labels_optional and POD_AFFINITY_RULE in outcome.combined.emptied_by:
        unlabelled = replace(request, add_labels=False)
        if (retried := run(unlabelled)).satisfiable:
            return unlabelled, retried
    return request, outcome


def _relax_unsafe_terms(
    request: Request, results: RuleResults
) -> tuple[Mapping[str, Advice], tuple[RuleReason, ...]]:
    """Replace learned required terms by preferred ones, unless the advisor knows all nodes that the pod can use."""
    filtering = {
        name: advice
        for name, advice in results.advice_by_rule.items()
        if RULES[name].category == "learned" and advice.candidates is not None
    }
    if not filtering:
        return results.advice_by_rule, ()
    if request.static:
        cause = "a manifest outlives the present state of the cluster"
    elif request.pod.unmodelled:
        cause = f"the pod has {' and '.join(request.pod.unmodelled)}, which may exclude the remaining nodes"
    elif any(group.required for group in request.constraints.groups):
        cause = "the workflow ties the pod to other pods, which may exclude the remaining nodes"
    elif any(RULES[name].category in ("scheduler_check", "user_specified") for name in results.skipped):
        cause = "a rule that filters nodes was skipped"
    else:
        return results.advice_by_rule, ()
    relaxed = {
        name: replace(advice, candidates=None, terms=advice.fallback_terms) for name, advice in filtering.items()
    }
    note = RuleReason("preferred_only", f"the mode is require, but the placement advice is only preferred: {cause}")
    return {**results.advice_by_rule, **relaxed}, (note,)


def _build_patch(
    request: Request, plan: TermPlan, view: View, policy: Policy, decision: str
) -> tuple[Mapping[str, Any], tuple[Mapping[str, Any], ...]]:
    """Merge the terms into the pod. Return its resulting affinity, and the JSON patch that the mode allows."""
    original = _mutable_fields(request.pod.manifest)
    merged = merge_into_pod(
        original,
        collect_additions(plan.terms, request.advisor_labels(policy), request.trial.annotations(policy)),
        prefix=None if request.static else policy.label_prefix,
        decision=decision,
        expected=",".join(
            view.nodes.names[node] for node in plan.agreement.ranking.top[:MAX_EXPECTED_NODES].tolist()
        ),
        raw=True,
    )
    intents = request.inputs.get(IntentInput)
    intent_patch = () if intents is None else intents.operations
    if request.mode == "observe":
        patch = _remove_trial_marks(request, policy)
    else:
        patch = (*intent_patch, *json_patch(original, merged))
    return (merged.get("spec") or {}).get("affinity") or {}, patch


def _bind_rules(request: Request, view: View, policy: Policy, *, stale: bool) -> dict[str, Callable[[], Advice]]:
    """Return the rules that apply to this request, by name, each bound to its arguments."""
    disabled = set()
    if stale or request.constraints.other_cluster or request.trial.withholds_learned_terms:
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
    if request.trial.withholds_learned_terms and satisfiable:
        return "halted" if request.trial.halted else "held_out"
    if stale:
        return "stale"
    if request.constraints.other_cluster:
        return "other_cluster"
    if not satisfiable:
        return "unsatisfiable"
    if request.withheld_reason:
        return request.withheld
    return "unknown_value" if request.invalid_values or request.identity.workflow_missing else ""


def _mutable_fields(pod: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of the pod that has only the fields that the patch may change."""
    copy: dict[str, Any] = {}
    for part, fields in (("metadata", ("labels", "annotations")), ("spec", ("affinity", "tolerations", "nodeName"))):
        if part in pod:
            values = pod[part]
            copy[part] = None if values is None else {name: values[name] for name in fields if name in values}
    return copy
