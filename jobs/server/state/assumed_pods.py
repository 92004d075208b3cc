"""What recently decided pods will take before they are seen running: bounded, and forgotten after a while.

Decisions of other replicas, as their pods tell them: counted where a pod is expected, until it has a node.
"""

import time
from collections.abc import Callable
from threading import Lock

from pipeline.records import Pod
from rules.view.policy import Policy
from rules.view.running_pods import AssumedPod, pick_expected_node


class AssumedPods:
    """Own recent decisions by name; each counts until its pod is seen on a node, or until it expires.

    The admission path only appends to a dict, which needs no lock; views are made from `current` elsewhere.
    """

    def __init__(
        self, ttl_s: float = 120.0, max_size: int = 20_000, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.changes = 0
        self._seconds = ttl_s
        self._room = max_size
        self._clock = clock
        self._held: dict[str, tuple[float, AssumedPod]] = {}
        self._pruning = Lock()

    def add(self, reservation: AssumedPod) -> bool:
        """Remember one; returns False where there is no room, which only makes the next advice less exact."""
        if len(self._held) >= self._room:
            return False
        self._held[reservation.decision] = (self._clock() + self._seconds, reservation)
        self.changes += 1
        return True

    def add_if_absent(self, reservation: AssumedPod) -> None:
        """Remember one of another replica, unless it is known already."""
        if reservation.decision not in self._held:
            self.add(reservation)

    def forget(self, decision: str) -> None:
        """Forget a decision whose pod has a node now."""
        if self._held.pop(decision, None) is not None:
            self.changes += 1

    def current(self) -> list[AssumedPod]:
        """Return those that still count; forgets the others."""
        now = self._clock()
        with self._pruning:
            items = list(self._held.items())
            for decision, (until, _) in items:
                if until <= now:
                    self._held.pop(decision, None)
        return [reservation for _, (until, reservation) in items if until > now]


class PendingPodTracker:
    """Is told of each pod of the live cluster; keeps *reservations* to the pods that wait for a node."""

    def __init__(self, reservations: AssumedPods, policy: Policy, function_of: Callable[[Pod], str]) -> None:
        self._reservations = reservations
        self._decision, self._expected, self._mode = (policy.key(name) for name in ("decision", "expected", "mode"))
        self._function_of = function_of

    @property
    def annotations(self) -> tuple[str, ...]:
        """Return the keys of the annotations of running pods that are looked at: also for whose a pod is."""
        return self._decision, self._expected, self._mode

    def __call__(self, pod: Pod, there: bool) -> None:
        """Take note of *pod*, which is still *there* or is gone."""
        decision = pod.annotations.get(self._decision, "")
        if not decision:
            return
        if pod.node or pod.terminal or not there:
            self._reservations.forget(decision)
        elif node := pick_expected_node(decision, pod.annotations.get(self._expected, "")):
            requests = {"pods": 1.0, **pod.requests}
            self._reservations.add_if_absent(AssumedPod(decision, node, self._function_of(pod), requests))
