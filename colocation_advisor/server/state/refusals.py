"""Finds the namespaces in which a policy refuses pods because of the advisor's terms.

The webhook never sees the API server's response, but it watches the pods. If the same pod is submitted again and
again with learned terms, and none appears, the webhook admits one attempt, the *probe*, without those terms. If
that pod appears, the terms were the reason, and the namespace gets none for a limited time.

The probe has an annotation, so every replica and the writer draw that conclusion from their own watch. The
annotation is not signed: forging it only opts the forger's own namespace out of the advice.
"""

import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from typing import Any, Final, NamedTuple

import msgspec

from colocation_advisor.server.state.fair_buffer import FairBuffer
from pipeline.records import Pod
from rules.view.policy_settings import Policy

#: Name of the probe's annotation, without the prefix. Its value is the seconds for which no pod had appeared.
ANNOTATION: Final = "retried-without-terms"
#: For how long a namespace then gets no learned terms.
PAUSE: Final = timedelta(hours=1)

#: A probe follows at least this many attempts, of which the first is at least this old.
_MIN_ATTEMPTS: Final = 2
_MIN_WAIT: Final = timedelta(seconds=1)
#: If a probe is refused too, the terms were not the reason. The next one comes no sooner than this, and only
#: close behind another attempt, because the other reason may have ended in a longer gap.
_PROBE_INTERVAL: Final = timedelta(minutes=5)
_MAX_GAP: Final = timedelta(seconds=30)
#: Controllers retry at least every 1,000 seconds.
_MEMORY: Final = timedelta(minutes=30)
_MAX_BYTES: Final = 4 << 20
_ENTRY_BYTES: Final = 600
#: The API server adds this volume before it calls the webhook, with a new name in each attempt.
_TOKEN_VOLUME: Final = re.compile(rb"kube-api-access-\w+")


class _Attempts(NamedTuple):
    """The admissions of one pod since the last sign of life of its origin."""

    first: datetime
    last: datetime
    number: int
    probed: datetime | None = None


class Submission(NamedTuple):
    """A pod in an admission request.

    Attributes:
        origin: Its controller's name, or else its function's label or its own name.
        digest: A hash that is the same for each attempt to create it.
    """

    namespace: str
    origin: str
    digest: bytes


class RefusalTracker:
    """Compares admitted pods with the watched ones. The webhook's thread and the watch's may use it at once.

    Args:
        policy: Provides the label keys.
        can_appear: Returns whether the watch would show a submitted pod in its namespace. It must
            be False if the pods are not watched, or if a quota has no room for the pod.
        now: Returns the current time.
    """

    def __init__(
        self,
        policy: Policy,
        can_appear: Callable[[str, Mapping[str, Any]], bool] = lambda namespace, pod: False,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self.annotation = policy.key(ANNOTATION)
        self._function_key = policy.key("function")
        self._can_appear = can_appear
        self._now = now
        self._attempts: FairBuffer[_Attempts] = FairBuffer(_MAX_BYTES)
        self._last_seen: FairBuffer[datetime] = FairBuffer(_MAX_BYTES)
        self._probes: FairBuffer[datetime] = FairBuffer(_MAX_BYTES)
        self._paused_until: dict[str, datetime] = {}

    def list_paused(self) -> dict[str, datetime]:
        """Return the namespaces that get no learned terms now, and the end of each pause."""
        now = self._now()
        return {namespace: until for namespace, until in sorted(self._paused_until.copy().items()) if now < until}

    def is_paused(self, namespace: str) -> bool:
        """Return whether a namespace gets no learned terms now."""
        return namespace in self._paused_until and self._now() < self._paused_until[namespace]

    def start_probe(self, submission: Submission, pod: Mapping[str, Any]) -> str | None:
        """Return the value of the annotation if this attempt should be the probe."""
        now = self._now()
        attempts = self._find_attempts(submission)
        if attempts is None or attempts.number < _MIN_ATTEMPTS or now - attempts.first < _MIN_WAIT:
            return None
        if attempts.probed and (now - attempts.probed < _PROBE_INTERVAL or now - attempts.last > _MAX_GAP):
            return None
        if not self._can_appear(submission.namespace, pod):
            return None
        self._attempts.put(submission.namespace, submission.digest, attempts._replace(probed=now), _ENTRY_BYTES)
        return str(int((now - attempts.first).total_seconds()) + 1)

    def record_attempt(self, submission: Submission, pod: Mapping[str, Any]) -> None:
        """Note that a pod was admitted with learned terms, and not in a dry run."""
        now = self._now()
        self._attempts.pop_oldest(lambda attempts: now - attempts.last > _MEMORY)
        if not self._can_appear(submission.namespace, pod):
            self._attempts.pop(submission.namespace, submission.digest)
            return
        attempts = self._find_attempts(submission) or _Attempts(now, now, 0)
        attempts = attempts._replace(last=now, number=attempts.number + 1)
        self._attempts.put(submission.namespace, submission.digest, attempts, _ENTRY_BYTES)

    def __call__(self, pod: Pod, exists: bool) -> None:
        """Handle a watch event. Only a pod without a node is new, and a deleted one may have held a needed name."""
        if exists and pod.node:
            return
        now = self._now()
        origin = name_origin(pod.owner_name, pod.labels.get(self._function_key), pod.name)
        waited = pod.annotations.get(self.annotation, "")
        if not (exists and waited.isascii() and waited.isdigit() and len(waited) < 7):
            self._last_seen.pop_oldest(lambda seen: now - seen > _MEMORY)
            self._last_seen.put(pod.namespace, origin, now, _ENTRY_BYTES)
        elif self._probes.get(pod.namespace, pod.uid) is None:
            self._probes.put(pod.namespace, pod.uid, now, _ENTRY_BYTES)
            # The watch is in order. If it was merely late, it has now shown the earlier attempts too.
            last_seen = self._last_seen.get(pod.namespace, origin)
            if last_seen is None or now - last_seen > timedelta(seconds=int(waited)):
                self._paused_until = self.list_paused() | {pod.namespace: min(pod.created, now) + PAUSE}

    def _find_attempts(self, submission: Submission) -> _Attempts | None:
        attempts = self._attempts.get(submission.namespace, submission.digest)
        last_seen = self._last_seen.get(submission.namespace, submission.origin)
        return None if attempts is None or (last_seen and last_seen >= attempts.first) else attempts


def name_origin(owner: str, function_label: str | None, pod: str) -> str:
    """Return what a submitted pod and the watched one have in common. The end of a name may be generated."""
    return owner or function_label or pod.rpartition("-")[0] or pod


def digest_pod(pod: Mapping[str, Any], origin: str, name: str) -> bytes:
    """Hash a submitted pod without the parts that differ between attempts. OpenWhisk numbers its pods."""
    metadata = pod.get("metadata") or {}
    parts = [metadata.get(field) for field in ("labels", "annotations", "ownerReferences")]
    content = msgspec.json.encode([*parts, pod.get("spec")], order="sorted")
    content = _TOKEN_VOLUME.sub(b"", content).replace(name.encode(), b"")
    return blake2b(origin.encode() + content, digest_size=16).digest()
