"""The webhook's response cache: its key, its entries and the cache itself.

Pods that agree in every field that the rules read get the same response, so the response is computed once per view.
The key compares resources, selectors and affinity as raw JSON. Pods from one controller have identical JSON, and
any other difference only causes a cache miss.
"""

import uuid
from dataclasses import dataclass
from operator import attrgetter
from threading import Lock, local
from time import thread_time
from typing import Final

import msgspec
from msgspec import UNSET, UnsetType

from featurestore.trial_records import ARM_LABEL, ENROLMENT_LABEL
from jobs.server.webhook.admission_review import encode_patch
from pipeline.objects import EPOCH
from pipeline.records import Pod
from rules.affinity.replica_spreading import replica_selector
from rules.framework.function_identity import identify
from rules.framework.request import MIRROR_ANNOTATION
from rules.framework.scheduler_model import has_unmodelled_volume
from rules.framework.trial_role import SIGNATURE_ANNOTATION
from rules.hosts.label_keys import JOB_LABEL, LABEL_PREFIX
from rules.hpa.plugin import ConsumerIndex
from rules.recommend import Evaluation
from rules.view.labels import APP_NAME_LABEL, is_prewarm_pod
from rules.view.policy_settings import Policy
from rules.view.running_pods import AssumedPod
from rules.view.view import View

#: Stands for the decision ID in a cached response. It is random, so that no pod can contain it.
DECISION_PLACEHOLDER: Final = str(uuid.uuid4())
#: The same for the signature of an enrolment in a trial. The enrolment's ID is the decision ID.
SIGNATURE_PLACEHOLDER: Final = str(uuid.uuid4())

#: The cache is cleared when it holds this many responses.
_MAX_RESPONSES: Final = 4096

#: Pods that share a response are assumed to land, round-robin, on at most this many of the best nodes.
_MAX_ASSUMED_NODES: Final = 50

#: With at least this many best nodes, the scheduler spreads the pods itself. A response then serves `_PODS_PER_NODE`
#: pods per node, and at least `_MIN_PODS`. With fewer nodes, it serves one pod per node.
_MANY_NODES: Final = 5
_PODS_PER_NODE: Final = 4
_MIN_PODS: Final = 40

#: Marks an absent field. A JSON patch treats an absent field differently from null.
_ABSENT: Final = msgspec.Raw(b"")

_RESOURCES: Final = attrgetter("resources")
_PORTS: Final = attrgetter("ports")

#: Everything besides the view and the policy that a response depends on.
CacheKey = tuple[object, ...]


class CpuTimer:
    """Context manager that adds up the CPU time of its blocks, across threads."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._start = local()

    def __enter__(self) -> None:
        self._start.seconds = thread_time()

    def __exit__(self, *_: object) -> None:
        self.seconds += thread_time() - self._start.seconds


class CachedResponse:
    """A webhook result that is reused for all equivalent pods, with a placeholder for the decision ID.

    The recommendation for the decision log is rendered on first use, after the webhook has responded.
    """

    def __init__(self, evaluation: Evaluation, timer: CpuTimer) -> None:
        """Encode the JSON patch that the rules produced. `timer` measures the later rendering for the log."""
        request = evaluation.request
        self.view = evaluation.view
        self.mode = evaluation.mode
        self.function = request.identity.name
        self.outcome = evaluation.outcome
        self.cause = evaluation.cause
        self.satisfiable = evaluation.satisfiable
        #: Whether every rule contributed. Only a complete response may be reused.
        self.complete = not evaluation.skipped_rules
        #: Whether a trial may enrol the pod. It is computed only for a response to an advised pod.
        self.eligible = request.trial.arm == "advised" and evaluation.has_learned_terms
        #: The pods that received this response so far.
        self.assumed_pods: list[AssumedPod] = []

        self._patch = encode_patch(evaluation.patch)
        self._requests = request.pod.requests
        best = evaluation.top_nodes[:_MAX_ASSUMED_NODES].tolist() if evaluation.outcome == "patched" else []
        self._nodes = [self.view.nodes.names[node] for node in best]
        self._max_pods = max(len(best) * _PODS_PER_NODE, _MIN_PODS) if len(best) >= _MANY_NODES else len(best)
        if evaluation.requires_learned_terms:
            self._max_pods = 1  # The next pod may find no node left.
        self._timer = timer
        self._evaluation: Evaluation | None = evaluation
        self._document = b""
        self._render_lock = Lock()

    @property
    def exhausted(self) -> bool:
        """Whether so many pods have reused this response that its best nodes must be ranked again."""
        return bool(self._nodes) and len(self.assumed_pods) >= self._max_pods

    def assume_pod(self, decision: str) -> AssumedPod | None:
        """Predict the node of a pod that receives this cached response, taking the best-ranked nodes in turn.

        Later recommendations count the pod on that node until the scheduler binds it.

        Returns:
            The pod and its expected node, or None if this response does not patch pods.
        """
        if not self._nodes:
            return None
        node = self._nodes[len(self.assumed_pods) % len(self._nodes)]
        assumed = AssumedPod(decision, node, self.function, self._requests)
        self.assumed_pods.append(assumed)
        return assumed

    def patch_for(self, decision: str, signature: str = "") -> bytes:
        """Return the cached JSON patch, with one pod's decision ID and trial signature filled in."""
        return _fill_placeholders(self._patch, decision, signature)

    def document_for(self, decision: str, namespace: str, pod: str, signature: str = "") -> msgspec.Raw:
        """Return the full recommendation for one pod as JSON, for the decision log.

        The first call is slow, so do not call this while handling an admission request.
        """
        with self._render_lock:
            if self._evaluation is not None:
                with self._timer:
                    fields = msgspec.to_builtins(self._evaluation.to_recommendation())
                    del fields["namespace"], fields["pod"]
                    self._document = msgspec.json.encode(fields)
                self._evaluation = None  # It holds several arrays with one entry per node.
        shared = _fill_placeholders(self._document, decision, signature)
        names = msgspec.json.encode({"namespace": namespace, "pod": pod})
        return msgspec.Raw(b"%b,%b" % (shared.removesuffix(b"}"), names.removeprefix(b"{")))


_DECISION: Final = msgspec.json.encode(DECISION_PLACEHOLDER)
_SIGNATURE: Final = msgspec.json.encode(SIGNATURE_PLACEHOLDER)


def _fill_placeholders(template: bytes, decision: str, signature: str) -> bytes:
    filled = template.replace(_DECISION, msgspec.json.encode(decision))
    return filled.replace(_SIGNATURE, msgspec.json.encode(signature)) if signature else filled


class ResponseCache:
    """Webhook responses by cache key, valid for one version of the cluster data (view). Not thread-safe."""

    def __init__(self, view: View, *, stale: bool) -> None:
        """Create an empty cache of webhook responses for one version of the cluster data (`view`).

        `stale` says whether that data is out of date. Responses depend on it, so a change needs a new cache.
        """
        self.view = view
        self.stale = stale
        self._responses: dict[CacheKey, CachedResponse] = {}

    def __len__(self) -> int:
        return len(self._responses)

    def get(self, key: CacheKey) -> CachedResponse | None:
        """Return the cached response, or None."""
        return self._responses.get(key)

    def put(self, key: CacheKey, response: CachedResponse) -> None:
        """Store a response, clearing the cache first if it is full."""
        if len(self._responses) >= _MAX_RESPONSES:
            self._responses.clear()
        self._responses[key] = response


class _Owner(msgspec.Struct, gc=False):
    kind: str | None = None
    name: str | None = None
    controller: bool | None = None


_NO_OWNER: Final = _Owner()


class _Metadata(msgspec.Struct, rename="camel"):
    name: str | None = None
    generate_name: str | None = None
    labels: dict[str, str] | UnsetType | None = UNSET
    annotations: dict[str, str] | UnsetType | None = UNSET
    owner_references: list[_Owner] | None = None


class _Container(msgspec.Struct):
    name: str | None = None
    resources: msgspec.Raw = _ABSENT
    ports: msgspec.Raw = _ABSENT


class _Spec(msgspec.Struct, rename="camel"):
    node_name: str | UnsetType | None = UNSET
    affinity: msgspec.Raw = _ABSENT
    node_selector: msgspec.Raw = _ABSENT
    tolerations: msgspec.Raw = _ABSENT
    containers: list[_Container] | None = None
    init_containers: msgspec.Raw = _ABSENT
    overhead: msgspec.Raw = _ABSENT
    resources: msgspec.Raw = _ABSENT
    topology_spread_constraints: msgspec.Raw = _ABSENT
    volumes: list[dict[str, msgspec.Raw]] | None = None
    host_network: msgspec.Raw = _ABSENT
    resource_claims: msgspec.Raw = _ABSENT
    scheduler_name: msgspec.Raw = _ABSENT
    scheduling_gates: msgspec.Raw = _ABSENT
    runtime_class_name: msgspec.Raw = _ABSENT


class _Status(msgspec.Struct, gc=False):
    phase: str | None = None


class PodKeyFields(msgspec.Struct):
    """The fields of a pod that the cache key and trials need. The whole pod is decoded only after a cache miss."""

    metadata: _Metadata
    spec: _Spec
    status: _Status | None = None

    @property
    def name(self) -> str:
        """The pod's name, or its ``generateName`` prefix."""
        return self.metadata.name or self.metadata.generate_name or ""

    @property
    def owner(self) -> _Owner:
        """The controlling owner, or else the first owner."""
        owners = self.metadata.owner_references
        if not owners:
            return _NO_OWNER
        return next((owner for owner in owners if owner.controller), owners[0])

    @property
    def has_claims(self) -> bool:
        """Whether the pod mounts a persistent volume claim or an ephemeral volume."""
        return any("persistentVolumeClaim" in volume or "ephemeral" in volume for volume in self.spec.volumes or ())


decode_key_fields = msgspec.json.Decoder(PodKeyFields).decode


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyNames:
    """The label and annotation keys that influence a response, computed once from the policy.

    Attributes:
        action_label: OpenWhisk's label for the action.
        namespace_label: OpenWhisk's label for its namespace.
        advisor_labels: Labels that the webhook overwrites.
        labels: Labels that are always part of the cache key.
        annotations: Annotations that are always part of the cache key.
        identity_annotations: Annotations that name a pod's workflow or action.
        decision_annotation: Annotation that holds the decision ID.
        mode_annotation: Annotation in which a pod chooses its mode.
        signature_annotation: Annotation that proves an enrolment in a trial.
    """

    action_label: str
    namespace_label: str
    advisor_labels: frozenset[str]
    labels: frozenset[str]
    annotations: frozenset[str]
    identity_annotations: frozenset[str]
    decision_annotation: str
    mode_annotation: str
    signature_annotation: str

    @classmethod
    def from_policy(cls, policy: Policy) -> "KeyNames":
        """Derive the label and annotation keys that affect a webhook response from the configured prefixes."""
        advisor_labels = frozenset(map(policy.key, ("function", "workflow", ARM_LABEL, ENROLMENT_LABEL)))
        annotations = map(policy.key, ("applied", "decision", "expected", "mode", SIGNATURE_ANNOTATION))
        return cls(
            action_label=policy.function_labels[1],
            namespace_label=policy.function_labels[0],
            advisor_labels=advisor_labels,
            labels=advisor_labels | {policy.key("ignore"), APP_NAME_LABEL},
            annotations=frozenset((*annotations, MIRROR_ANNOTATION)),
            identity_annotations=frozenset(("workflow", policy.key("action"))),
            decision_annotation=policy.key("decision"),
            mode_annotation=policy.key("mode"),
            signature_annotation=policy.key(SIGNATURE_ANNOTATION),
        )


def build_cache_key(pod: PodKeyFields, namespace: str, view: View, policy: Policy, names: KeyNames) -> CacheKey:
    """Return the cache key of a pod. A rule that reads a new pod field must add that field here."""
    metadata, spec = pod.metadata, pod.spec
    labels, annotations = metadata.labels or {}, metadata.annotations or {}

    action = labels.get(names.action_label)
    if action and names.identity_annotations.isdisjoint(annotations):
        # OpenWhisk's two labels alone determine the identity.
        identity, uses_namespace, advised = view.memo.get_or_compute(
            ("identity", labels.get(names.namespace_label), action),
            lambda: _identity_key(pod, namespace, view, policy),
        )
    else:
        identity, uses_namespace, advised = _identity_key(pod, namespace, view, policy)
    has_action_label = names.action_label in labels

    # Few pods have any of these four parts, so a cheap test guards each of them.
    advisor_labels = selected_labels = stream_job = advisor_annotations = None
    if not names.labels.isdisjoint(labels):
        advisor_labels = tuple(item for item in labels.items() if item[0] in names.labels)
    affinity, spread = spec.affinity, spec.topology_spread_constraints
    if affinity is not _ABSENT or spread is not _ABSENT or view.pods.groups.index.anti_affinity_keys:
        selected_labels = _selected_labels(bytes(affinity), bytes(spread), labels, namespace, view, names)
    if JOB_LABEL in labels:
        stream_job = (namespace, *(item for item in labels.items() if item[0].startswith(LABEL_PREFIX)))
    if not names.annotations.isdisjoint(annotations):
        advisor_annotations = tuple(item for item in annotations.items() if item[0] in names.annotations)

    raw_fields = (
        affinity,
        spread,
        spec.node_selector,
        spec.tolerations,
        spec.init_containers,
        spec.overhead,
        spec.resources,
        spec.host_network,
        spec.resource_claims,
        spec.scheduler_name,
        spec.scheduling_gates,
        spec.runtime_class_name,
        *map(_RESOURCES, spec.containers or ()),
        *map(_PORTS, spec.containers or ()),
    )
    owner_kind = pod.owner.kind
    return (
        identity,
        owner_kind,
        # Without the owner's selector, the labels select the pod's replicas.
        replica_selector(labels, policy.label_prefix) if owner_kind and advised else None,
        has_unmodelled_volume(spec.volumes or ()),
        True if spec.node_name else spec.node_name,
        not has_action_label and is_prewarm_pod(pod.name),
        has_action_label,
        policy.namespaces.get(namespace),
        namespace in policy.across_namespaces,
        namespace if uses_namespace or namespace in policy.excluded_namespaces else None,
        # The patch depends on whether each map is null, absent or present.
        None if metadata.labels is None else metadata.labels is UNSET,
        None if metadata.annotations is None else metadata.annotations is UNSET,
        advisor_labels,
        selected_labels,
        stream_job,
        advisor_annotations,
        b"\0".join(raw_fields),  # JSON cannot contain a NUL byte.
    )


def build_intent_key(pod: PodKeyFields, namespace: str, intents: ConsumerIndex) -> CacheKey:
    """Return the part of the webhook's cache key for the hardware requirements (intents) that apply to a pod.

    It is empty if none applies.
    """
    owner = pod.owner
    containers = tuple(container.name for container in pod.spec.containers or ())
    consumers = intents.matching(
        namespace, pod.name, (owner.kind or "", owner.name or ""), pod.metadata.labels or {}, containers
    )
    return (intents.version, consumers, containers) if consumers else ()


def _identity_key(pod: PodKeyFields, namespace: str, view: View, policy: Policy) -> tuple[CacheKey, bool, bool]:
    """Return the part of the webhook's cache key that says which function or workload and workflow a pod belongs to.

    Also return whether the pod's terms depend on its namespace, and whether it can get learned terms.
    """
    record = Pod(
        namespace="",
        name=pod.name,
        uid="",
        node=pod.spec.node_name or "",
        phase="Pending",
        labels=pod.metadata.labels or {},
        annotations=pod.metadata.annotations or {},
        requests={},
        limits={},
        created=EPOCH,
        owner_kind=pod.owner.kind or "",
        owner_name=pod.owner.name or "",
    )
    identity = identify(record, view, namespace, policy)
    workflow, action = identity.workflow, identity.action
    # The view keeps workflows and actions alive, so their object IDs are stable for the lifetime of the cache.
    key = (
        identity.function,
        identity.name,
        identity.is_function,
        identity.named_by,
        identity.ambiguous,
        identity.workflow_name,
        id(workflow),
        id(action),
    )
    advised = identity.is_function or identity.function >= 0
    # A workflow's services and required terms are relative to the pod's namespace, as are terms against workloads.
    return key, workflow is not None or (advised and bool(view.snapshot.workloads.names)), advised


def _selected_labels(
    affinity: bytes, spread: bytes, labels: dict[str, str], namespace: str, view: View, names: KeyNames
) -> CacheKey:
    """Return the part of the cache key with the pod's namespace and the labels that pod selectors could match.

    It is empty if no affinity or topology spread selector applies.

    The pod's own selectors can only read labels whose key occurs in their JSON. JSON with escape sequences cannot be
    searched, so every label counts in that case.
    """
    running_keys = view.pods.groups.index.anti_affinity_keys
    has_pod_terms = b"podA" in affinity  # podAffinity or podAntiAffinity
    if not running_keys and not has_pod_terms and spread in (b"", b"null"):
        return ()
    selectors = affinity + spread if has_pod_terms else spread
    selected = (
        (key, value)
        for key, value in labels.items()
        if (key in running_keys or key.encode() in selectors or b"\\" in selectors)
        and key not in names.advisor_labels
    )
    return (namespace, *selected)
