"""The result of one rule (`Advice`), and the affinity terms and explanations that it can contain."""

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Literal, cast

import msgspec
import numpy as np
import numpy.typing as npt

from featurestore.array_types import Floats, Ints, Mask
from rules.view.function_arrays import PairSlowdown
from rules.view.workloads import LabelSelector

Operator = Literal["In", "NotIn", "Exists", "DoesNotExist", "Gt", "Lt"]


@dataclass(frozen=True, slots=True)
class Expression:
    """One requirement of a selector. If `field` is set, it applies to the node's ``metadata.name``."""

    key: str
    operator: Operator
    values: tuple[str, ...] = ()
    field: bool = False

    @property
    def json(self) -> Json:
        """The requirement in Kubernetes' JSON format."""
        requirement: Json = {"key": self.key, "operator": self.operator}
        if self.values:
            requirement["values"] = list(self.values)
        return requirement


Json = dict[str, Any]


def node_term(expressions: Iterable[Expression]) -> Json:
    """Return a nodeSelectorTerm, in Kubernetes' JSON format, that requires all of the expressions."""
    term: Json = {}
    for expression in expressions:
        term.setdefault("matchFields" if expression.field else "matchExpressions", []).append(expression.json)
    return term


@dataclass(frozen=True, slots=True)
class RequiredNodeTerm:
    """Required node affinity. A node must meet all expressions of at least one alternative."""

    alternatives: tuple[tuple[Expression, ...], ...]


@dataclass(frozen=True, slots=True, eq=False)
class RequiredNodeSet:
    """Required node affinity to a set of nodes that no label describes and that is too large to list.

    After all rules have run, it becomes a `RequiredNodeTerm` that names the best nodes of the set.

    Attributes:
        nodes: Mask of the nodes in the set.
        alternatives: Expressions that match further acceptable nodes.
    """

    nodes: Mask
    alternatives: tuple[tuple[Expression, ...], ...] = ()


@dataclass(frozen=True, slots=True)
class PreferredNodeTerm:
    """Preferred node affinity, with a weight from 1 to 100."""

    weight: int
    expressions: tuple[Expression, ...]

    @property
    def encoded(self) -> EncodedTerm:
        """The term in Kubernetes' JSON format."""
        return EncodedTerm.encode(
            "node_preferred", {"weight": self.weight, "preference": node_term(self.expressions)}
        )


@dataclass(frozen=True, slots=True)
class PodTerm:
    """Affinity or anti-affinity to other pods.

    Attributes:
        anti: Whether this is anti-affinity.
        expressions: The label selector's ``matchExpressions``.
        topology_key: The node label that defines a topology domain.
        weight: The weight of a preferred term, or None for a required term.
        all_namespaces: Whether the term matches pods in all namespaces. The default is the pod's own namespace.
        namespace: One other namespace in which the term matches pods.
        labels: The label selector's ``matchLabels``.
        match_label_keys: Labels in which the selected pods must agree with the pod itself.
    """

    anti: bool
    expressions: tuple[Expression, ...]
    topology_key: str
    weight: int | None
    all_namespaces: bool = False
    namespace: str = ""
    labels: tuple[tuple[str, str], ...] = ()
    match_label_keys: tuple[str, ...] = ()

    @classmethod
    def avoiding(
        cls,
        selector: LabelSelector,
        topology_key: str,
        weight: int,
        *,
        namespace: str = "",
        keys: tuple[str, ...] = (),
    ) -> PodTerm:
        """Create preferred anti-affinity to the pods that a selector matches. `keys` sets `match_label_keys`."""
        expressions = tuple(
            Expression(entry.key, cast(Operator, entry.operator), entry.values) for entry in selector.requirements
        )
        return cls(True, expressions, topology_key, weight, False, namespace, selector.labels, keys)

    @property
    def encoded(self) -> EncodedTerm:
        """The term in Kubernetes' JSON format."""
        target = ("anti" if self.anti else "pod") + ("_required" if self.weight is None else "_preferred")
        selector: Json = {"matchLabels": dict(self.labels)} if self.labels else {}
        if self.expressions or not self.labels:
            selector["matchExpressions"] = [expression.json for expression in self.expressions]
        term: Json = {"labelSelector": selector}
        if self.match_label_keys:
            term["matchLabelKeys"] = list(self.match_label_keys)
        if self.namespace:
            term["namespaces"] = [self.namespace]
        elif self.all_namespaces:
            term["namespaceSelector"] = {}
        term["topologyKey"] = self.topology_key
        return EncodedTerm.encode(
            target, term if self.weight is None else {"weight": self.weight, "podAffinityTerm": term}
        )


@dataclass(frozen=True, slots=True)
class PodFields:
    """Changes to a pod besides its affinity: labels, tolerations and the node name."""

    labels: Mapping[str, str]
    tolerations: tuple[Json, ...] = ()
    node: str = ""


class EncodedTerm(msgspec.Struct, frozen=True, gc=False):
    """A term that is already encoded as JSON, which makes it cheap to cache and to put into a patch.

    Attributes:
        target: The field of `rules.affinity.merge.Additions` to which the term belongs.
        raw: The encoded term.
        fingerprint: The result of `fingerprint` for the term.
    """

    target: str
    raw: msgspec.Raw
    fingerprint: str

    @classmethod
    def encode(cls, target: str, json: Json) -> EncodedTerm:
        """Encode an affinity term as canonical JSON and hash it. `target` names the list that it belongs to."""
        encoded = _canonical_json(json)
        return cls(target, msgspec.Raw(encoded), _digest(encoded))

    @property
    def json(self) -> Json:
        """The affinity term, decoded from JSON into a dictionary."""
        term: Json = msgspec.json.decode(self.raw)
        return term

    @property
    def required(self) -> bool:
        """Whether the term is required, as opposed to preferred."""
        return self.target.endswith("_required")


def fingerprint(term: Json) -> str:
    """Hash an affinity term to eight hex digits, so that it can be recognized later. Field order is ignored."""
    return _digest(_canonical_json(term))


def user_terms(pod: Mapping[str, Any], kind: str, strength: str, label_prefix: str) -> list[Json]:
    """Return the terms in a pod's ``spec.affinity[kind][strength]``, except those that the advisor added earlier."""
    terms: list[Json] = (((pod.get("spec") or {}).get("affinity") or {}).get(kind) or {}).get(strength) or []
    applied = ((pod.get("metadata") or {}).get("annotations") or {}).get(f"{label_prefix}/applied")
    return [term for term in terms if fingerprint(term) not in applied.split(",")] if applied else terms


def _canonical_json(term: Json) -> bytes:
    return msgspec.json.encode(term, order="deterministic")


def _digest(encoded: bytes) -> str:
    return hashlib.sha256(encoded).hexdigest()[:8]


#: A resolved term can be written into a pod. A rule may also return a `RequiredNodeSet`, which is resolved later.
ResolvedTerm = RequiredNodeTerm | PreferredNodeTerm | PodTerm | PodFields | EncodedTerm
Term = ResolvedTerm | RequiredNodeSet


def is_required(term: Term) -> bool:
    """Return whether a term is more than a preference."""
    if isinstance(term, (RequiredNodeTerm, RequiredNodeSet, PreferredNodeTerm, PodFields)):
        return not isinstance(term, PreferredNodeTerm)
    return term.required if isinstance(term, EncodedTerm) else term.weight is None


class RuleReason(msgspec.Struct, frozen=True, gc=False):
    """One sentence that explains a recommendation, the rule that gave it, and any slowdown estimate behind it."""

    rule: str
    sentence: str
    evidence: PairSlowdown | None = None


class RiskLevel(IntEnum):
    """The severity of a risk on a node. A node without one has the level 0."""

    HARM = 1
    KILL = 2


@dataclass(frozen=True, slots=True, eq=False)
class NodeMetric:
    """A per-node measurement, such as load or free memory, that is shown to explain each node's score.

    Attributes:
        describe: Formats one value as a phrase.
        values: One value per requested node. NaN means that there is nothing to report.
        notes: Optional text per requested node, which is appended to the phrase.
    """

    describe: Callable[[float], str]
    values: npt.NDArray[np.float64]
    notes: Sequence[str] = ()


@dataclass(frozen=True, slots=True, eq=False)
class Advice:
    """The result of one placement rule for one pod: allowed nodes, scores, affinity terms and explanations.

    Explanations are callables, so that the webhook does not spend time on them while a pod waits.

    Attributes:
        candidates: A mask of the nodes that the rule allows, which may be cached. None allows all nodes.
        scores: The rule's scores, from `rules.framework.score_scaling.grades_to_scores`.
        node_metrics: Returns the values that explain the scores of the given nodes.
        hard: If False, `candidates` is ignored when it would leave too few nodes.
        fallback_terms: Replaces `terms` if `candidates` is ignored.
        details: Returns the rule's own section of the recommendation.
        penalties: Returns, for each node, the sum of the weights of the rule's preferred pod terms over the pods
            there, with affinity counted as negative. None means that the terms need not keep replicas spread.
        encoded_weights: Returns, for each node, the sum of the weights of the rule's pre-encoded pod terms over the
            pods there, with anti-affinity counted as negative.
        comparisons: Returns explanations that compare the listed nodes. Its arguments are those nodes, best first,
            and a function that says why a node ranks below the first one.
        accepting: Returns the same advice without the preferred terms against the pods on a node, or None if it
            has none.
        added_time: The time that the pod adds on each node, as a share of its time alone on the best node type.
        cap_shares: Given the usable nodes, returns the share of the capped terms that each node should lose.
        risk_levels: The `RiskLevel` of each node, or 0.
        knows_workload: Whether the pod's workload has a history, without which no risk changes the pod.
    """

    rule: str
    candidates: Mask | None = None
    scores: Floats | None = None
    terms: tuple[Term, ...] = ()
    reasons: Callable[[], Iterable[RuleReason]] = tuple
    node_metrics: Callable[[npt.NDArray[np.intp]], Iterable[NodeMetric]] = lambda nodes: ()
    hard: bool = True
    fallback_terms: tuple[Term, ...] = ()
    details: Callable[[], Mapping[str, Any] | None] = lambda: None
    penalties: Callable[[], Floats | None] = lambda: None
    encoded_weights: Callable[[], Floats | None] = lambda: None
    comparisons: Callable[[npt.NDArray[np.intp], Callable[[int], str]], Iterable[RuleReason]] = lambda nodes, why: ()
    accepting: Callable[[int], Advice | None] = lambda node: None
    added_time: Floats | None = None
    cap_shares: Callable[[npt.NDArray[np.intp]], Floats] | None = None
    risk_levels: Ints | None = None
    knows_workload: bool = False
