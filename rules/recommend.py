"""The one answer: run the rules on a request, combine what they say, and write it into the pod."""

from collections.abc import Iterable, Iterator, Mapping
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
from rules.affinity.ranking import encode_ranking
from rules.affinity.warnings import general_reasons, skipped_rule_reasons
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
from rules.framework.candidates import Combined, combine, combine_shared
from rules.framework.request import Request
from rules.framework.scoring import to_display_score
from rules.plugins.pod_affinity import NAME as POD_RULES
from rules.registry import RULES
from rules.runner import RuleRunner, SkipCause, run_sequentially
from rules.view.policy import Mode, Policy
from rules.view.view import View


class RankedNode(msgspec.Struct, frozen=True, gc=False):
    """A candidate node; the higher *score* comes first, *reasons* say what it is made of."""

    name: str
    score: float
    reasons: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Recommendation:
    """The answer for one pod.

    *affinity* is the whole merged affinity of the pod (in mode observe: what it would have become), *patch* the JSON
    Patch (RFC 6902) that makes it so, empty in mode observe. *outcome* is ``patched``, ``unchanged`` or
    ``left_alone``; *cause* is a short word where less than everything was advised: why the pod was left alone,
    ``stale``, ``other_cluster``, ``unsatisfiable``, ``hpa_conflict``, ``unknown_value``. *left_out* names the
    rules that missed their deadline or failed.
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


@dataclass(frozen=True, slots=True, eq=False)
class Evaluation:
    """What `answer` found for *request* in *view*: all that the pod waits for; `recommendation` tells the rest.

    *outcome*, *cause*, *patch* and *affinity* are as in `Recommendation`, but that terms may be JSON text. *top* are
    the numbers of the nodes on one of which the pod is expected, the best first. *left_out* says why rules are
    missing.
    """

    request: Request
    view: View
    policy: Policy
    advices: Mapping[str, Advice]
    combined: Combined | None
    satisfiable: bool
    stale: bool
    requirements_unmet: bool
    affinity: Mapping[str, Any]
    patch: tuple[Mapping[str, Any], ...]
    top_nodes: npt.NDArray[np.intp]
    outcome: str
    cause: str
    skipped_rules: Mapping[str, SkipCause] = field(default_factory=dict)

    def to_recommendation(self, decision: str, *, raw: bool = False) -> Recommendation:
        """Return the whole answer, with its reasons and the ranked nodes; *decision* is the one that `answer` got.

        With *raw* affinity and patch are good for encoding alone, and it names neither pod nor namespace.
        """
        affinity, patch = self.affinity, self.patch
        if not raw:
            affinity, patch = _PLAIN_JSON_DECODER.decode(msgspec.json.encode((affinity, patch)))
        request = self.request
        return Recommendation(
            decision=decision,
            snapshot=self.view.version,
            mode=request.mode,
            satisfiable=self.satisfiable,
            affinity=affinity,
            patch=patch,
            nodes=()
            if self.combined is None
            else _rank_nodes(self.view, self.advices.values(), self.combined, self.policy),
            reasons=tuple(self._reasons()),
            hpa=request.hpa.summary if request.hpa is not None else None,
            left_out=tuple(self.skipped_rules),
            disks=self.advices["disks"].details() if "disks" in self.advices else None,
            hosts=None if request.hosts is None else {"node": request.hosts.node, "labels": request.hosts.labels},
            outcome=self.outcome,
            cause=self.cause,
            function=request.function_name,
            namespace="" if raw else request.namespace,
            pod="" if raw else request.name,
        )

    def _reasons(self) -> Iterator[Reason]:
        if self.combined is None:
            asked = self.request.hpa
            if asked is not None and asked.conflict:
                yield Reason("hpa", f"left unchanged: {asked.conflict}")
            else:
                yield Reason("left_alone", self.request.skip_message())
            return
        yield from general_reasons(self.request, self.view, self.combined, self.stale)
        yield from skipped_rule_reasons(self.skipped_rules)
        yield from _rule_reasons(self.advices.values(), self.requirements_unmet)


#: So many of the best nodes a pod says it is expected on, one of them, to other replicas of the service.
MAX_EXPECTED_NODES: Final = 5
_PLAIN_JSON_DECODER: Final = msgspec.json.Decoder(tuple[dict[str, Any], tuple[dict[str, Any], ...]])
_NO_NODES: Final = np.zeros(0, dtype=np.intp)
#: Rules that say the same for every pod that asks for the same: what they come to is worked out once.
_SHARED_RULES: Final = ("usable", "capacity", "own", "least_loaded", "most_free")


def recommend(
    request: Request,
    view: View,
    policy: Policy,
    *,
    decision: str,
    at: datetime | None = None,
    runner: RuleRunner = run_sequentially,
) -> Recommendation:
    """Answer *request*; *decision* names the answer, *at* is the time it is given (default: the view's).

    *ask* lets the rules run. A snapshot older than ``policy.stale_after`` answers with stated needs only.
    """
    return evaluate(request, view, policy, decision=decision, at=at, runner=runner).to_recommendation(decision)


def is_stale(view: View, policy: Policy, at: datetime) -> bool:
    """Whether what *view* knows is too old at *at* to be acted upon."""
    return at - view.created > policy.stale_after


def evaluate(
    request: Request,
    view: View,
    policy: Policy,
    *,
    decision: str,
    at: datetime | None = None,
    runner: RuleRunner = run_sequentially,
) -> Evaluation:
    """Answer *request* as `recommend` does, but without what only people read."""
    if request.skip_reason:
        return Evaluation(
            request, view, policy, {}, None, True, False, False, request.affinity, (), _NO_NODES,
            "left_alone", request.skip_reason,
        )  # fmt: skip
    if request.hpa is not None and request.hpa.conflict:
        return Evaluation(
            request, view, policy, {}, None, True, False, False, request.affinity, (), _NO_NODES,
            "unchanged", "hpa_conflict",
        )  # fmt: skip
    old = is_stale(view, policy, at or view.at)
    asked = runner(
        {
            name: partial(rule, request, view, policy)
            for name, (ground, rule) in RULES.items()
            if ground in ("fact", "stated") or not (old or (request.other_cluster and ground == "learned"))
        }
    )
    advices = asked.advices
    combined = _combine_advice(advices, view, policy)
    satisfiable = bool(combined.order.size) or not len(view.nodes)
    if POD_RULES in combined.emptied_by and request.add_labels and not any(each.required for each in request.groups):
        # Pods that run may shun one's own labels: a pod that only these would keep out goes without them.
        bare = replace(request, add_labels=False)
        unlabelled = evaluate(bare, view, policy, decision=decision, at=at, runner=runner)
        if unlabelled.satisfiable:
            return unlabelled
    hopeless = any(RULES[name][0] == "stated" for name in combined.emptied_by)
    terms = [
        term
        for name, advice in advices.items()
        if not hopeless or RULES[name][0] == "stated"
        for term in (advice.fallback_terms if name in combined.relaxed else advice.terms)
        if not old or _is_required(term)
    ]
    settled = list(_resolve_terms(terms, request, advices, combined, view, policy))
    top = _NO_NODES
    if satisfiable and not old:
        ranked = encode_ranking(view.nodes, combined, policy)
        settled += ranked.terms
        top = ranked.top
    before = _mutable_fields(request.pod)
    added = collect_additions(settled, request.advisor_labels(policy))
    expected = ",".join(view.nodes.names[node] for node in top[:MAX_EXPECTED_NODES].tolist())
    merged = merge_into_pod(before, added, prefix=policy.label_prefix, decision=decision, expected=expected, raw=True)
    action = request.hpa.operations if request.hpa is not None else ()
    patch = () if request.mode == "observe" else (*action, *json_patch(before, merged))
    return Evaluation(
        request=request,
        view=view,
        policy=policy,
        advices=advices,
        combined=combined,
        satisfiable=satisfiable,
        stale=old,
        requirements_unmet=hopeless,
        affinity=(merged.get("spec") or {}).get("affinity") or {},
        patch=patch,
        top_nodes=top,
        outcome="patched" if patch else "unchanged",
        cause=_cause(request, satisfiable=satisfiable, old=old),
        skipped_rules=asked.skipped,
    )


def _cause(request: Request, *, satisfiable: bool, old: bool) -> str:
    """Return in a word why less than everything was advised, "" where all was."""
    if old or request.other_cluster:
        return "stale" if old else "other_cluster"
    if not satisfiable:
        return "unsatisfiable"
    return "unknown_value" if request.invalid_values or request.workflow_missing else ""


def _resolve_terms(
    terms: Iterable[Term],
    request: Request,
    advices: Mapping[str, Advice],
    combined: Combined,
    view: View,
    policy: Policy,
) -> Iterator[ResolvedTerm]:
    """Name the best nodes where a need asks for it, those that all that is stated admits where there are none now."""
    stated = {
        name: advice.candidates
        for name, advice in advices.items()
        if RULES[name][0] == "stated" and advice.candidates is not None
    }
    needs = []
    for term in terms:
        if isinstance(term, RequiredNodeTerm):
            needs.append(term)
        elif not isinstance(term, RequiredNodeSet):
            yield term
        elif not is_implied(term, view.nodes, stated.get("own"), request.affinity.get("nodeAffinity") or {}):
            masks = (each.mask() for each in stated.values())
            needs.append(name_best_nodes(term, view.nodes, combined.order, masks, policy.named))
    yield from limit_required_terms(tuple(dict.fromkeys(needs)), view.nodes, combined.order, policy.named)


def _combine_advice(advices: Mapping[str, Advice], view: View, policy: Policy) -> Combined:
    shared = tuple(advices[name] for name in _SHARED_RULES if name in advices)
    # The advices are kept beside the result, so that no other one can have the same identity.
    _, common = view.memo.get_or_compute(
        tuple(map(id, shared)), lambda: (shared, combine_shared(shared, len(view.nodes)))
    )
    others = [advice for name, advice in advices.items() if name not in _SHARED_RULES]
    return combine(others, len(view.nodes), policy.remaining, common)


def _mutable_fields(pod: Mapping[str, Any]) -> dict[str, Any]:
    """Return of *pod* what an answer may change, and no more."""
    kept: dict[str, Any] = {}
    for part, fields in (("metadata", ("labels", "annotations")), ("spec", ("affinity", "tolerations", "nodeName"))):
        if part in pod:
            given = pod[part]
            kept[part] = given if given is None else {name: given[name] for name in fields if name in given}
    return kept


def _is_required(term: Term) -> bool:
    if isinstance(term, (RequiredNodeTerm, RequiredNodeSet, PreferredNodeTerm, PodFields)):
        return not isinstance(term, PreferredNodeTerm)
    return term.required if isinstance(term, EncodedTerm) else term.weight is None


def _rule_reasons(advices: Iterable[Advice], hopeless: bool) -> Iterator[Reason]:
    for advice in advices:
        if not hopeless or RULES[advice.rule][0] != "learned":
            yield from advice.reasons()


def _rank_nodes(view: View, advices: Iterable[Advice], combined: Combined, policy: Policy) -> tuple[RankedNode, ...]:
    best = combined.ranked(policy.ranked)
    told: list[list[str]] = [[] for _ in range(len(best))]
    for advice in advices:
        for measure in advice.node_metrics(best):
            said, notes = measure.describe, measure.notes or [""] * len(best)
            for sentences, value, note in zip(told, measure.values.tolist(), notes, strict=True):
                if value == value:
                    sentences.append(f"{said(value)}{note}")
    scores = to_display_score(combined.sorted_scores[: len(best)]).tolist()
    return tuple(
        RankedNode(view.nodes.names[node], score, tuple(sentences))
        for node, score, sentences in zip(best.tolist(), scores, told, strict=True)
    )
