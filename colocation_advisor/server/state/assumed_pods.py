"""Assumed pods: admitted pods that count on their expected node until the scheduler binds them."""

import time
from collections.abc import Callable
from typing import Final

from colocation_advisor.server.state.fair_buffer import FairBuffer
from pipeline.records import Pod
from rules.view.policy_settings import Policy
from rules.view.running_pods import AssumedPod, pick_expected_node

#: Approximate memory of an entry, and of each of its requests, without their names.
_ENTRY_BYTES = 500
_REQUEST_BYTES = 100
_MAX_BYTES: Final = 20 << 20


class AssumedPods:
    """Admitted pods that count on their expected node until they are bound or their TTL ends.

    A pod is identified by its namespace and its decision ID, because a tenant can put any ID on its own pods.

    Attributes:
        changes: A counter that increases whenever a pod is added or forgotten.
    """

    def __init__(
        self, ttl_s: float = 120.0, max_bytes: int = _MAX_BYTES, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.changes = 0
        self._ttl_s = ttl_s
        self._clock = clock
        self._entries: FairBuffer[tuple[float, AssumedPod]] = FairBuffer(max_bytes)

    def add(self, namespace: str, pod: AssumedPod) -> None:
        """Count an admitted pod on its expected node until the scheduler binds it."""
        names = sum(map(len, (pod.decision, pod.node, pod.function, *pod.requests)))
        size = _ENTRY_BYTES + _REQUEST_BYTES * len(pod.requests) + names
        self._entries.put(namespace, pod.decision, (self._clock() + self._ttl_s, pod), size)
        self.changes += 1

    def add_if_absent(self, namespace: str, pod: AssumedPod) -> None:
        """Count a pod on its expected node, unless it is already counted."""
        if self._entries.get(namespace, pod.decision) is None:
            self.add(namespace, pod)

    def forget(self, namespace: str, decision: str) -> None:
        """Stop counting the pod with this decision ID on its expected node. An unknown ID is ignored."""
        if self._entries.pop(namespace, decision) is not None:
            self.changes += 1

    def current(self) -> list[AssumedPod]:
        """Return the pods that were admitted but are not scheduled yet, after dropping expired entries."""
        now = self._clock()
        self._entries.pop_oldest(lambda entry: entry[0] <= now)
        return [pod for _, pod in self._entries.values()]


class PendingPodTracker:
    """Keeps `AssumedPods`, the admitted but not yet scheduled pods, up to date from pod watch events.

    A pending pod carries its decision ID and its expected nodes as annotations. From these, each replica learns of
    the decisions of the other replicas.
    """

    def __init__(self, assumed_pods: AssumedPods, policy: Policy, function_of: Callable[[Pod], str]) -> None:
        self._assumed_pods = assumed_pods
        self._decision_key, self._expected_key, self._mode_key = map(policy.key, ("decision", "expected", "mode"))
        self._function_of = function_of
        self._decisions_by_uid: dict[str, str] = {}

    @property
    def annotations(self) -> tuple[str, ...]:
        """The pod annotation keys that the informer cache must keep: decision ID, expected nodes and webhook mode."""
        return self._decision_key, self._expected_key, self._mode_key

    def __call__(self, pod: Pod, exists: bool) -> None:
        """Handle a watch event. `exists` is False if the pod was deleted."""
        decision = pod.annotations.get(self._decision_key, "")
        previous = self._decisions_by_uid.pop(pod.uid, decision)
        if previous != decision:  # The pod's owner can change the annotation.
            self._assumed_pods.forget(pod.namespace, previous)
        if not decision:
            return
        if pod.node or pod.terminal or not exists:
            self._assumed_pods.forget(pod.namespace, decision)
            return
        self._decisions_by_uid[pod.uid] = decision
        if node := pick_expected_node(decision, pod.annotations.get(self._expected_key, "")):
            requests = {"pods": 1.0, **pod.requests}
            assumed = AssumedPod(decision, node, self._function_of(pod), requests)
            self._assumed_pods.add_if_absent(pod.namespace, assumed)
