"""An answer that many pods get: encoded once, with a place for what names the single pod and its decision.

What of a pod under admission decides about its answer: only that is decoded, and two pods alike in it are one.

Numbers and selectors are compared as the text in which they came: whoever creates many pods writes them alike.
"""

from binascii import b2a_base64
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from threading import Lock, local
from time import thread_time
from typing import Any, Final

import msgspec
from msgspec import UNSET, UnsetType

from featurestore.store.abridged import Common, names
from jobs.server.webhook.review import encode_allowed, encode_patch
from pipeline.objects import EPOCH
from pipeline.records import Pod
from rules.framework.identity import identify
from rules.framework.request import MIRROR_ANNOTATION, services_used_by
from rules.hosts.labels import JOB_LABEL, LABEL_PREFIX
from rules.hpa.plugin import ConsumerIndex
from rules.recommend import Evaluation
from rules.view.labels import APP_NAME_LABEL, is_prewarm_pod
from rules.view.policy import Policy
from rules.view.running_pods import AssumedPod
from rules.view.view import View

#: Stands for the decision's name while an answer is prepared: as long as a uid, and nobody's.
DECISION_PLACEHOLDER: Final = "decision--decision--decision--place-"
_PLACE: Final = DECISION_PLACEHOLDER.encode()
#: A uid of so many letters, digits and hyphens takes the place as it is.
_LONG: Final = len(DECISION_PLACEHOLDER)
_TAIL: Final = names("", "")
#: On so many of the best nodes the pods of one answer are expected in turn, before they are counted and it is made
#: anew.
_SPREAD: Final = 50


#: Of at least so many best nodes each may be expected to take several pods in turn before the answer is made anew, so
#: many of them on all together at least: the scheduler spreads pods over them by itself.
_MANY: Final = 5
_TURNS: Final = 4
_TOGETHER: Final = 40


class CpuTimer:
    """Adds up the seconds of its blocks; each thread's own, so that waiting for another costs nothing."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._began = local()

    def __enter__(self) -> None:
        self._began.at = thread_time()

    def __exit__(self, *_: object) -> None:
        self.seconds += thread_time() - self._began.at


class CachedResponse(Common):
    """The answer to all pods of one shape in one view.

    It is made in the admission path for a decision called `PLACE`; what only the history keeps is rendered when it
    is asked for.
    """

    def __init__(self, answer: Evaluation, spent: CpuTimer) -> None:
        """Encode *answer*; *spent* is told of what rendering the document takes."""
        self._spent = spent
        request = answer.request
        self.view, self._requests = answer.view, request.requests
        self.mode, self.outcome, self.reason = request.mode, answer.outcome, answer.cause or "none"
        self.snapshot, self.satisfiable = answer.view.version, answer.satisfiable
        self.left_out = answer.skipped_rules
        self.function, self.cluster = request.function_name, request.cluster
        self.patch = encode_patch(answer.patch)
        #: False where the pod itself holds the text that stands for the decision: it has to be decided alone.
        self.sound = self.patch.count(_PLACE) <= 1
        self._before, self._between, self._behind = _encoded(self.patch)
        nodes = answer.view.nodes.names
        self._nodes = (
            [nodes[node] for node in answer.top_nodes[:_SPREAD].tolist()] if answer.outcome == "patched" else []
        )
        self._room = len(self._nodes)
        if self._room >= _MANY:
            self._room = max(self._room * _TURNS, _TOGETHER)
        self.reserved: list[AssumedPod] = []
        self._answer: Evaluation | None = answer
        self._document: list[bytes] = []
        self._rendering = Lock()

    @property
    def spent(self) -> bool:
        """Whether so many pods were expected on the best nodes that these may not be the best any more."""
        return bool(self._nodes) and len(self.reserved) >= self._room

    def reserve(self, decision: str) -> AssumedPod | None:
        """Expect the pod of *decision* on the next of the best nodes; None where the pod will not tell of it."""
        if not self._nodes:
            return None
        node = self._nodes[len(self.reserved) % len(self._nodes)]
        reservation = AssumedPod(decision, node, self.function, self._requests)
        self.reserved.append(reservation)
        return reservation

    def encoded(self, uid: str) -> bytes:
        """Return the whole answer to the review *uid*, whose decision bears the same name."""
        if len(uid) != _LONG or not (uid.isascii() and uid.replace("-", "").isalnum()):
            return encode_allowed(uid, self.patch.replace(_PLACE, _inside(uid)))
        name = uid.encode()
        if not self._behind:
            return self._before + name + self._between
        return b"".join((self._before, name, self._between, b2a_base64(name, newline=False), self._behind))

    def render(self) -> None:
        """Work out what the history keeps, and let go of what it is made of: columns over all nodes."""
        with self._rendering, self._spent:
            if self._answer is not None:
                told = self._answer.to_recommendation(DECISION_PLACEHOLDER, raw=True)
                self._document = msgspec.json.encode(told).removesuffix(_TAIL).split(_PLACE)
                self._answer = None

    def document(self, decision: str, namespace: str, pod: str) -> msgspec.Raw:
        """Return the recommendation as the history keeps it for one pod; not for the admission path."""
        if not self._document:
            self.render()
        return msgspec.Raw(_inside(decision).join(self._document) + names(namespace, pod))


def _around() -> tuple[bytes, bytes, bytes]:
    """Return what an answer says before the uid, between that and its patch in base64, and behind it."""
    mark = b"\xff" * 36
    head, rest = encode_allowed(DECISION_PLACEHOLDER, mark).split(_PLACE)
    opening, closing = rest.split(b2a_base64(mark, newline=False))
    return head, opening, closing


_AROUND: Final = _around()


def _inside(text: str) -> bytes:
    """Return *text* as it stands inside of a JSON string."""
    return msgspec.json.encode(text)[1:-1]


def _encoded(patch: bytes) -> tuple[bytes, bytes, bytes]:
    """Return what stands before the uid, up to the decision in the patch, and behind it.

    The patch goes out in base64, which encodes three bytes at a time: blanks behind its bracket bring the decision
    to such a boundary. Without a decision in it, the third part is empty.
    """
    before, found, after = patch.partition(_PLACE)
    if not found:
        head, tail = encode_allowed(DECISION_PLACEHOLDER, patch).split(_PLACE)
        return head, tail, b""
    padded = before[:1] + b" " * (-len(before) % 3) + before[1:]
    head, opening, closing = _AROUND
    return head, opening + b2a_base64(padded, newline=False), b2a_base64(after, newline=False) + closing


#: What is not there: a patch treats it otherwise than null.
_NONE = msgspec.Raw(b"")


class _Owner(msgspec.Struct, gc=False):
    kind: str | None = None
    name: str | None = None
    controller: bool | None = None


class _Metadata(msgspec.Struct, rename="camel"):
    name: str | None = None
    generate_name: str | None = None
    labels: dict[str, str] | UnsetType | None = UNSET
    annotations: dict[str, str] | UnsetType | None = UNSET
    owner_references: list[_Owner] | None = None


class _Container(msgspec.Struct):
    name: str | None = None
    resources: msgspec.Raw = _NONE


class _Spec(msgspec.Struct, rename="camel"):
    node_name: str | UnsetType | None = UNSET
    affinity: msgspec.Raw = _NONE
    node_selector: msgspec.Raw = _NONE
    tolerations: msgspec.Raw = _NONE
    containers: list[_Container] | None = None
    init_containers: msgspec.Raw = _NONE
    overhead: msgspec.Raw = _NONE
    resources: msgspec.Raw = _NONE
    topology_spread_constraints: msgspec.Raw = _NONE
    volumes: msgspec.Raw = _NONE


class PodKeyFields(msgspec.Struct):
    """A pod as far as it is looked at before its answer is known to be new."""

    metadata: _Metadata
    spec: _Spec

    @property
    def name(self) -> str:
        """Return the pod's name, or what it will begin with."""
        return self.metadata.name or self.metadata.generate_name or ""

    @property
    def claims(self) -> bool:
        """Whether it mounts claims, or has them made."""
        if self.spec.volumes is _NONE:
            return False
        volumes = bytes(self.spec.volumes)
        return b'"persistentVolumeClaim"' in volumes or b'"ephemeral"' in volumes


decode_key_fields = msgspec.json.Decoder(PodKeyFields).decode


@dataclass(frozen=True, slots=True)
class KeyNames:
    """Keys of labels and annotations that matter, by `Policy`."""

    action: str
    space: str
    own: frozenset[str]
    labels: frozenset[str]
    annotations: frozenset[str]
    naming: frozenset[str]
    decision: str

    @classmethod
    def of(cls, policy: Policy) -> "KeyNames":
        return cls(
            action=policy.function_labels[1],
            space=policy.function_labels[0],
            own=frozenset((policy.key("function"), policy.key("workflow"))),
            labels=frozenset((policy.key("function"), policy.key("workflow"), policy.key("ignore"), APP_NAME_LABEL)),
            annotations=frozenset(
                (
                    policy.key("applied"),
                    policy.key("decision"),
                    policy.key("expected"),
                    policy.key("mode"),
                    MIRROR_ANNOTATION,
                )
            ),
            naming=frozenset(("workflow", policy.key("action"))),
            decision=policy.key("decision"),
        )


#: What an answer depends on: who the pod is, and all else.
CacheKey = tuple[object, ...]


def apart(key: CacheKey) -> tuple[CacheKey, tuple[int, str, str, tuple[str, ...]] | None]:
    """Return what *key* says beside who the pod is, and the function as `rules.framework.request.of_another` takes it.

    None where a workflow says more of the pod than which function it is.
    """
    who: Any = key[0]
    return key[1:], who[:4] if len(who) == _PLAIN and not who[4] else None


def of_function(function: int, name: str, named_by: str, rest: CacheKey) -> CacheKey:
    """Return the key of pods of that function, in no workflow, of which `apart` says *rest* beside."""
    return ((function, name, named_by, (), ""), *rest)


def build_cache_key(pod: PodKeyFields, namespace: str, view: View, policy: Policy, names: KeyNames) -> CacheKey:
    """Return what the answer to *pod* depends on, beside *view* and *policy* themselves.

    Raises what `rules.framework.identity.identify` raises.
    """
    metadata, spec = pod.metadata, pod.spec
    labels, annotations = metadata.labels, metadata.annotations
    standing, noted = labels or {}, annotations or {}
    owner = _controller(metadata.owner_references) if metadata.owner_references else _NOBODY
    action = standing.get(names.action)
    if action and names.naming.isdisjoint(noted):  # then labels alone tell, and all pods of the same labels alike
        named = ("labelled", standing.get(names.space), action)
        who, uses = view.memo.get(named) or view.memo.get_or_compute(
            named, partial(_known, _record(pod, standing, noted, owner), view, namespace, policy)
        )
    else:
        who, uses = _known(_record(pod, standing, noted, owner), view, namespace, policy)
    labelled = names.action in standing
    affinity, spread = spec.affinity, spec.topology_spread_constraints
    own = seen = stream = told = None  # what few pods have
    if not names.labels.isdisjoint(standing):
        own = tuple(each for each in standing.items() if each[0] in names.labels)
    if affinity is not _NONE or spread is not _NONE or view.pod_groups.groups.anti_affinity_keys:
        seen = _seen(bytes(affinity), bytes(spread), standing, namespace, view, names)
    if JOB_LABEL in standing:
        stream = _stream(standing, namespace)
    if not names.annotations.isdisjoint(noted):
        told = tuple(item for item in noted.items() if item[0] in names.annotations)
    # No text of JSON holds the byte between them. One join is a third of as many copies: this runs for each pod.
    texts = (
        affinity,
        spread,
        spec.node_selector,
        spec.tolerations,
        spec.init_containers,
        spec.overhead,
        spec.resources,
    )
    return (
        who,
        owner.kind,
        spec.node_name if not spec.node_name else True,
        not labelled and is_prewarm_pod(pod.name),
        labelled,
        policy.namespaces.get(namespace),
        namespace in policy.across,
        namespace if uses or namespace in policy.excluded_namespaces else None,
        None if labels is None else labels is UNSET,
        None if annotations is None else annotations is UNSET,
        own,
        seen,
        stream,
        told,
        b"\0".join((*texts, *map(_RESOURCES, spec.containers or ()))),
    )


_RESOURCES: Final = attrgetter("resources")


def _known(pod: Pod, view: View, namespace: str, policy: Policy) -> tuple[tuple[object, ...], bool]:
    """Say who *pod* is, and whether it uses services, which the namespace shows in.

    Workflow and action live as long as the view does, so that their identity stands for them.
    """
    known = identify(pod, view, namespace, policy)
    told = (known.function, known.name, known.named_by, known.ambiguous, known.workflow_name)
    if known.workflow is None:
        return told, False
    uses = known.action is not None and bool(services_used_by(known.workflow, known.action))
    return (*told, id(known.workflow), id(known.action)), uses


def build_intent_key(pod: PodKeyFields, namespace: str, known: ConsumerIndex) -> tuple[object, ...]:
    """Return what stored intents make the answer depend on: which consumers *pod* is, and its containers' names."""
    metadata = pod.metadata
    owner = _controller(metadata.owner_references)
    containers = tuple(each.name for each in pod.spec.containers or ())
    found = known.matching(
        namespace, pod.name, (owner.kind or "", owner.name or ""), metadata.labels or {}, containers
    )
    return (known.version, found, containers) if found else ()


def _seen(
    affinity: bytes, spread: bytes, labels: dict[str, str], namespace: str, view: View, names: KeyNames
) -> tuple[object, ...]:
    """Return the namespace and the labels that rules about other pods look at, where there are any such rules.

    A rule of the pod's own looks only at labels whose key stands in it.
    """
    shunned = view.pod_groups.groups.anti_affinity_keys
    asks = b"podA" in affinity
    if not shunned and not asks and spread in (b"", b"null"):
        return ()
    own = affinity + spread if asks else spread
    kept = [
        item
        for item in labels.items()
        if (item[0] in shunned or item[0].encode() in own or b"\\" in own) and item[0] not in names.own
    ]
    return (namespace, *kept)


def _stream(labels: dict[str, str], namespace: str) -> tuple[str | tuple[str, str], ...]:
    """Return what says which PE of which stream job a pod is, and which of its labels are there already."""
    return (namespace, *[item for item in labels.items() if item[0].startswith(LABEL_PREFIX)])


#: So much is told of one who is in no workflow that is known.
_PLAIN: Final = 5


def _controller(owners: list[_Owner] | None) -> _Owner:
    for owner in owners or ():
        if owner.controller:
            return owner
    return owners[0] if owners else _NOBODY


_NOBODY = _Owner()


def _record(pod: PodKeyFields, labels: dict[str, str], annotations: dict[str, str], owner: _Owner) -> Pod:
    return Pod(
        namespace="",
        name=pod.name,
        uid="",
        node=pod.spec.node_name or "",
        phase="Pending",
        labels=labels,
        annotations=annotations,
        requests={},
        limits={},
        created=EPOCH,
        owner_kind=owner.kind or "",
        owner_name=owner.name or "",
    )
