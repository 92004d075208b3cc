"""The assignment of pods to the arms of a trial.

Replicas share no state except the trial's secret. Arms are therefore drawn from keyed hashes, and a pod
carries its enrolment in a signed annotation, which any worker can verify when the API server reinvokes the webhook.
"""

import hmac
from collections.abc import Iterable, Iterator
from datetime import datetime
from pathlib import Path
from threading import Lock
from typing import Final, NamedTuple

import msgspec

from featurestore.records.trials import Arm, Enrolment, Trial
from featurestore.store.engine.control_store import ControlStore
from jobs.runtime.periodic import FileSignature, file_signature
from jobs.trial.trial_store import StoredTrial, list_trials
from pipeline.errors import ColocationError

#: The API server ends a request after at most 34 seconds. The remainder allows for clocks that differ.
_SIGNATURE_LIFETIME_S: Final = 60
_SIGNATURE_BYTES: Final = 16


class PodOrigin(NamedTuple):
    """The properties of a request to create a pod that stay the same in a reinvocation, but rarely in a copy.

    Attributes:
        name: The pod's name, or its ``generateName`` prefix.
        user: The user or controller that creates the pod.
        phase: The submitted ``status.phase``, which is empty unless the pod was copied from the API server.
        dry_run: Whether the request is a dry run.
    """

    namespace: str
    name: str
    user: str
    phase: str
    dry_run: bool


def period_number(trial: Trial, at: datetime) -> int:
    """Return the number of the switchback period that contains a time. The first period has the number 0."""
    return max(int((at - trial.started).total_seconds() // trial.period_s), 0)


def draw_enrolment(stored: StoredTrial, request_uid: str, at: datetime) -> Enrolment:
    """Draw the arm of a pod: from its admission request in a hold-out, or from the time in a switchback."""
    trial = stored.trial
    share = trial.holdout_share
    unit = request_uid
    if trial.design == "switchback":
        period = period_number(trial, at)
        share = next((earlier for earlier, end in stored.earlier_shares if period < end), share)
        unit = str(period)
    uniform = int.from_bytes(_keyed_hash(stored, "arm", unit)[:8]) / 2**64
    return Enrolment(trial.id, request_uid, "held-out" if uniform < share else "advised", share)


def sign_enrolment(stored: StoredTrial, enrolment: str, arm: Arm, origin: PodOrigin, at: datetime) -> str:
    """Return the annotation value that proves for a minute that this pod was enrolled in this arm."""
    claim = f"{arm}:{int(at.timestamp())}:{enrolment}"
    return f"{claim}:{_sign(stored, claim, origin)}"


def verify_enrolment(stored: StoredTrial, signature: str, origin: PodOrigin, at: datetime) -> tuple[str, Arm] | None:
    """Return the enrolment ID and the arm in a result of `sign_enrolment`, or None if it is forged or expired."""
    claim, _, code = signature.rpartition(":")
    if not hmac.compare_digest(code.encode(), _sign(stored, claim, origin).encode()):
        return None
    arm, signed_at, enrolment = claim.split(":", 2)
    if abs(at.timestamp() - int(signed_at)) > _SIGNATURE_LIFETIME_S:
        return None
    return enrolment, "held-out" if arm == "held-out" else "advised"


def _sign(stored: StoredTrial, claim: str, origin: PodOrigin) -> str:
    return _keyed_hash(stored, "signature", claim, origin)[:_SIGNATURE_BYTES].hex()


def _keyed_hash(stored: StoredTrial, *fields: object) -> bytes:
    return hmac.digest(stored.secret.encode(), msgspec.json.encode(fields), "sha256")


class TrialIndex:
    """Finds the trial that applies to a namespace. It is immutable, so any thread may use it.

    Attributes:
        is_unreadable: Whether the trials could not be loaded, so that any namespace might be halted.
    """

    def __init__(self, trials: Iterable[StoredTrial] = (), *, is_unreadable: bool = False) -> None:
        self.is_unreadable = is_unreadable
        self._by_scope = {(stored.trial.cluster, stored.trial.namespace): stored for stored in trials}
        self._clusters = {cluster for cluster, _ in self._by_scope}
        self._running = {
            stored.trial.cluster for stored in self._by_scope.values() if stored.trial.state == "running"
        }

    def has_trial(self, cluster: str) -> bool:
        """Return whether the cluster or one of its namespaces has a trial in any state."""
        return cluster in self._clusters

    def has_running_trial(self, cluster: str) -> bool:
        """Return whether pods are being enrolled anywhere in the cluster."""
        return cluster in self._running

    def covering(self, cluster: str, namespace: str) -> Iterator[StoredTrial]:
        """Yield the trial of the namespace and then that of the whole cluster, in any state."""
        for scope in ((cluster, namespace), (cluster, "")):
            if (stored := self._by_scope.get(scope)) is not None:
                yield stored

    def in_effect(self, cluster: str, namespace: str) -> StoredTrial | None:
        """Return the halted trial that covers a namespace, or else the running one. Its own trial comes first."""
        active = (stored for stored in self.covering(cluster, namespace) if stored.trial.state != "stopped")
        return min(active, key=lambda stored: stored.trial.state != "halted", default=None)

    def halted(self, cluster: str, namespace: str) -> Trial | None:
        """Return the trial whose guardrail has switched off placement advice in the namespace, if there is one."""
        stored = self.in_effect(cluster, namespace)
        return stored.trial if stored is not None and stored.trial.state == "halted" else None


class TrialWatcher:
    """Keeps `current` up to date with the trials in the control store, which any process may change."""

    def __init__(self, path: Path) -> None:
        self.current = TrialIndex()
        self._control = ControlStore(path)
        self._files = (path, path.with_name(f"{path.name}-wal"))
        self._signature: FileSignature = ()
        self._lock = Lock()

    def refresh(self) -> None:
        """Reload the trials if the file has changed. After an error, the previous trials stay in effect."""
        with self._lock:
            signature = file_signature(self._files)
            if signature == self._signature:
                return
            try:
                self.current = TrialIndex(list_trials(self._control))
            except ColocationError:
                if not self._signature:  # There are no previous trials.
                    self.current = TrialIndex(is_unreadable=True)
                raise
            self._signature = signature
