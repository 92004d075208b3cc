"""Leader election with a Kubernetes Lease.

The holder renews the lease periodically. Another candidate takes over after it has seen no change for a full lease
duration on its own clock, so clock skew between machines does not matter. A holder that cannot renew stops acting
well before then.
"""

import math
import threading
import time
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import msgspec
import structlog

from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesApi
from pipeline.errors import JSON_ERRORS, SourceError

_log = structlog.get_logger(__name__)

#: Fractions of the lease duration: the renewal interval, the retry interval, and how long a renewal stays valid.
_RENEW_FRACTION = 0.25
_RETRY_FRACTION = 0.05
_VALID_FRACTION = 0.7


class Lease:
    """One candidate's handle on the Lease `name` in `namespace`.

    `identity` must be unique among running processes. `seconds` is the lease duration, and `clock` a monotonic clock
    in seconds.
    """

    def __init__(
        self,
        api: KubernetesApi,
        namespace: str,
        name: str,
        identity: str,
        *,
        seconds: float = 15.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._api = api
        self._namespace = namespace
        self._name = name
        self._identity = identity
        self._seconds = seconds
        self._clock = clock
        self._valid_until = float("-inf")
        self._last_change: tuple[object, float] = (None, 0.0)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._renew_loop, name="lease", daemon=True)

    def is_held(self) -> bool:
        """Return whether this process currently holds the lease."""
        return self._clock() < self._valid_until

    def acquire(self, stopped: Callable[[], bool]) -> bool:
        """Wait for the lease and keep renewing it. Return False if `stopped` returns True first."""
        logged = False
        while not stopped():
            if self._try_acquire():
                self._thread.start()
                return True
            if not logged:
                logged = True
                _log.info("waiting for the lease", lease=self._name)
            self._stop.wait(min(1.0, self._seconds * _RENEW_FRACTION))
        return False

    def release(self) -> None:
        """Stop renewing and clear the holder, so that another candidate can take over immediately."""
        self._stop.set()
        if self._thread.ident is None:
            return
        self._thread.join(self._seconds)
        if self.is_held():
            self._valid_until = float("-inf")
            try:
                lease = self._read()
                if lease is not None and lease["spec"].get("holderIdentity") == self._identity:
                    self._put(lease, "")
            except SourceError as error:
                _log.info("lease not released", error=str(error))

    def _renew_loop(self) -> None:
        renewed = True
        while not self._stop.wait(self._seconds * (_RENEW_FRACTION if renewed else _RETRY_FRACTION)):
            renewed = self._try_acquire()

    def _try_acquire(self) -> bool:
        """Acquire or renew the lease if it is free, expired or already ours."""
        started = self._clock()
        try:
            lease = self._read()
            if lease is None:
                self._create()
            else:
                spec = lease["spec"]
                holder = spec.get("holderIdentity") or ""
                ours = spec.get("holderIdentity") == self._identity
                revision = (holder, spec.get("renewTime"), lease["metadata"].get("resourceVersion"))
                if revision != self._last_change[0]:
                    self._last_change = revision, started
                duration = spec.get("leaseDurationSeconds") or self._seconds
                if holder and not ours and started < self._last_change[1] + float(duration):
                    if self.is_held():
                        _log.error("lease was taken over by another process", lease=self._name)
                    self._valid_until = float("-inf")
                    return False
                self._put(lease, self._identity)
        except SourceError as error:
            _log.warning("lease not renewed", error=str(error))
            return False
        self._valid_until = started + self._seconds * _VALID_FRACTION
        return True

    def _read(self) -> dict[str, Any] | None:
        try:
            body: dict[str, Any] = msgspec.json.decode(
                self._api.get(api_paths.LEASES.path(self._namespace, self._name))
            )
        except SourceError as error:
            if error.reason == "status_404":
                return None
            raise
        except JSON_ERRORS:
            raise SourceError(
                "kubernetes", "not_json", f"lease {self._name}: the response is not a JSON object"
            ) from None
        if not isinstance(body.get("spec"), dict):
            body["spec"] = {}
        return body

    def _create(self) -> None:
        body = {
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {"name": self._name},
            "spec": self._spec(self._identity, _now_rfc3339(), 0),
        }
        self._api.send("POST", api_paths.LEASES.path(self._namespace), msgspec.json.encode(body))

    def _put(self, lease: dict[str, Any], identity: str) -> None:
        """Update the lease at the resource version that was read, so that only one concurrent writer succeeds."""
        spec = lease["spec"]
        same = spec.get("holderIdentity") == identity
        acquired = spec.get("acquireTime") if same and spec.get("acquireTime") else _now_rfc3339()
        transitions = int(spec.get("leaseTransitions") or 0) + (not same)
        lease["spec"] = self._spec(identity, acquired, transitions)
        self._api.send("PUT", api_paths.LEASES.path(self._namespace, self._name), msgspec.json.encode(lease))

    def _spec(self, identity: str, acquired: str, transitions: int) -> dict[str, Any]:
        return {
            "holderIdentity": identity,
            "leaseDurationSeconds": math.ceil(self._seconds),
            "acquireTime": acquired,
            "renewTime": _now_rfc3339(),
            "leaseTransitions": transitions,
        }


def _now_rfc3339() -> str:
    return f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%f}Z"
