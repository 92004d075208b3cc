"""Assumed pods: admitted pods that count on their expected node until the scheduler binds them."""

import time
from collections.abc import Callable
from threading import Lock

from pipeline.records import Pod
from rules.view.policy_settings import Policy
from rules.view.running_pods import AssumedPod, pick_expected_node


class AssumedPods:
    """Admitted pods that count on their expected node until they are bound or their TTL ends, by decision ID.

    Adding an entry takes no lock, so it is safe on the admission path.

    Attributes:
        changes: A counter that increases whenever a pod is added or forgotten.
    """

    def __init__(
        self, ttl_s: float = 120.0, max_size: int = 20_000, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.changes = 0
        self._ttl_s = ttl_s
        self._max_size = max_size
        self._clock = clock
        self._entries: dict[str, tuple[float, AssumedPod]] = {}
        self._prune_lock = Lock()

    def add(self, pod: AssumedPod) -> bool:
        """Count an admitted pod on its expected node until the scheduler binds it.

        Return False if too many pods are already tracked. Later recommendations then ignore this pod's load.
        """
        if len(self._entries) >= self._max_size:
            return False
        self._entries[pod.decision] = (self._clock() + self._ttl_s, pod)
        self.changes += 1
        return True

    def add_if_absent(self, pod: AssumedPod) -> None:
        """Count a pod on its expected node, unless a pod with the same decision ID is already counted."""
        if pod.decision not in self._entries:
            self.add(pod)

    def forget(self, decision: str) -> None:
        """Stop counting the pod with this decision ID on its expected node. An unknown ID is ignored."""
        if self._entries.pop(decision, None) is not None:
            self.changes += 1

    def current(self) -> list[AssumedPod]:
        """Return the pods that were admitted but are not scheduled yet, after dropping expired entries."""
        now = self._clock()
        with self._prune_lock:
            entries = list(self._entries.items())
            for decision, (expiry, _) in entries:
                if expiry <= now:
                    self._entries.pop(decision, None)
        return [pod for _, (expiry, pod) in entries if expiry > now]


class PendingPodTracker:
    """Keeps `AssumedPods`, the admitted but not yet scheduled pods, up to date from pod watch events.

    A pending pod carries its decision ID and its expected nodes as annotations. From these, each replica learns of
    the decisions of the other replicas.
    """

    def __init__(self, assumed_pods: AssumedPods, policy: Policy, function_of: Callable[[Pod], str]) -> None:
        self._assumed_pods = assumed_pods
        self._decision_key, self._expected_key, self._mode_key = map(policy.key, ("decision", "expected", "mode"))
        self._function_of = function_of

    @property
    def annotations(self) -> tuple[str, ...]:
        """The pod annotation keys that the informer cache must keep: decision ID, expected nodes and webhook mode."""
        return self._decision_key, self._expected_key, self._mode_key

    def __call__(self, pod: Pod, exists: bool) -> None:
        """Handle a watch event. `exists` is False if the pod was deleted."""
        decision = pod.annotations.get(self._decision_key, "")
        if not decision:
            return
        if pod.node or pod.terminal or not exists:
            self._assumed_pods.forget(decision)
        elif node := pick_expected_node(decision, pod.annotations.get(self._expected_key, "")):
            requests = {"pods": 1.0, **pod.requests}
            self._assumed_pods.add_if_absent(AssumedPod(decision, node, self._function_of(pod), requests))
