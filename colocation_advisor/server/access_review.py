"""Authenticate and authorise bearer tokens with the Kubernetes API server, by TokenReview and SubjectAccessReview."""

import asyncio
import hashlib
import re
import statistics
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from typing import Any, Final, Literal, NamedTuple
from weakref import WeakValueDictionary

import msgspec
import structlog

from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesApi
from pipeline.errors import ColocationError

_log = structlog.get_logger(__name__)

Right = Literal["metrics", "read", "change"]
#: The digest of a token, a right, and a namespace.
_GrantKey = tuple[bytes, Right, str | None]

#: The permission that each right needs. A RoleBinding can grant only reading, and only in its namespace.
_ATTRIBUTES: Final[dict[Right, dict[str, dict[str, str]]]] = {
    "metrics": {"nonResourceAttributes": {"verb": "get", "path": "/metrics"}},
    "read": {"resourceAttributes": {"verb": "get", "group": "colocation.internal", "resource": "findings"}},
    "change": {"resourceAttributes": {"verb": "update", "group": "colocation.internal", "resource": "controls"}},
}

#: The advisor accepts tokens for this audience, which the API server itself rejects.
AUDIENCE: Final = "colocation-advisor"
#: A revoked token or right stays valid for at most this long.
CACHE_TTL_S: Final = 30.0
_MAX_CACHED: Final = 1024
#: Anyone can cause a review, so reviews have their own threads and a short queue.
_THREADS = 4
_MAX_WAITING = 128
_MAX_WAIT_S: Final = 4.0
_MAX_TOKEN_BYTES: Final = 16 * 1024


class Access(NamedTuple):
    """The result of a check.

    Attributes:
        status: 200 if a token has the right, 401 if it is invalid, 403 if it lacks the right, or 503 if unknown.
        namespace: The only namespace in which the right was granted, or "" for all.
        user: The name of the Kubernetes user who has the right, or "" for other credentials.
    """

    status: HTTPStatus
    namespace: str = ""
    user: str = ""


class AccessReviewer:
    """Checks tokens with the API server. Use it from one event loop."""

    def __init__(self, client: KubernetesApi, clock: Callable[[], float] = time.monotonic) -> None:
        self._client = client
        self._clock = clock
        self._executor = ThreadPoolExecutor(_THREADS, "access review")
        self._waiting = 0
        self._turns = WeakValueDictionary[bytes | str, asyncio.Lock]()
        self._grants: dict[_GrantKey, tuple[float, Access]] = {}

    async def check(self, token: bytes, right: Right, namespace: str | None = None, peer: str = "") -> Access:
        """Check a right in the whole cluster, and then in `namespace`, where "" means a ServiceAccount's own.

        Each token and each `peer` address holds at most one place in the queue of reviews.
        """
        digest = hashlib.sha256(token).digest()
        key = (digest, right, namespace)
        if access := self._recall(key):
            return access
        if len(token) > _MAX_TOKEN_BYTES or not token.isascii():
            return Access(HTTPStatus.UNAUTHORIZED)
        token_turn = self._turns.setdefault(digest, asyncio.Lock())
        peer_turn = self._turns.setdefault(peer, asyncio.Lock())
        try:
            async with asyncio.timeout(_MAX_WAIT_S), token_turn, peer_turn:
                return self._recall(key) or await self._queue_review(token, key)
        except TimeoutError:
            return Access(HTTPStatus.SERVICE_UNAVAILABLE)

    def _recall(self, key: _GrantKey) -> Access | None:
        expiry, access = self._grants.get(key, (0.0, None))
        return access if self._clock() < expiry else None

    async def _queue_review(self, token: bytes, key: _GrantKey) -> Access:
        _, right, namespace = key
        if self._waiting >= _MAX_WAITING:
            return Access(HTTPStatus.SERVICE_UNAVAILABLE)
        self._waiting += 1
        try:
            access = await asyncio.wrap_future(self._executor.submit(self._review, token.decode(), right, namespace))
        except (ColocationError, msgspec.MsgspecError) as error:
            _log.warning("cannot check a token with the API server", error=str(error).replace(token.decode(), "***"))
            return Access(HTTPStatus.SERVICE_UNAVAILABLE)
        finally:
            self._waiting -= 1
        if access.status is HTTPStatus.OK:
            self._grants.pop(key, None)
            if len(self._grants) >= _MAX_CACHED:
                self._evict_grant()
            self._grants[key] = (self._clock() + CACHE_TTL_S, access)
        return access

    def _evict_grant(self) -> None:
        """Drop the oldest grant of the namespace that has the most, because a team can create many tokens."""
        namespaces = {key: access.namespace for key, (_, access) in self._grants.items()}
        largest = statistics.mode(namespaces.values())
        oldest = next(key for key, namespace in namespaces.items() if namespace == largest)
        del self._grants[oldest]

    def _review(self, token: str, right: Right, namespace: str | None) -> Access:
        user = self._authenticate(token)
        if user is None:
            return Access(HTTPStatus.UNAUTHORIZED)
        name = user.get("username") or ""
        subject = {"user": name, **{key: user.get(key) for key in ("uid", "groups", "extra")}}
        if self._create(api_paths.SUBJECT_ACCESS_REVIEWS, subject | _ATTRIBUTES[right]).get("allowed"):
            return Access(HTTPStatus.OK, user=name)
        if namespace == "" and (account := re.match("system:serviceaccount:([^:]+):", name)):
            namespace = account[1]
        if namespace and right == "read":
            attributes = {"resourceAttributes": _ATTRIBUTES[right]["resourceAttributes"] | {"namespace": namespace}}
            if self._create(api_paths.SUBJECT_ACCESS_REVIEWS, subject | attributes).get("allowed"):
                return Access(HTTPStatus.OK, namespace, name)
        return Access(HTTPStatus.FORBIDDEN)

    def _authenticate(self, token: str) -> dict[str, Any] | None:
        """Return the user of a token whose audience is the API server or the advisor."""
        identity = self._create(api_paths.TOKEN_REVIEWS, {"token": token})
        if not identity.get("authenticated"):
            identity = self._create(api_paths.TOKEN_REVIEWS, {"token": token, "audiences": [AUDIENCE]})
            if AUDIENCE not in (identity.get("audiences") or ()):
                return None
        return identity["user"] if identity.get("authenticated") else None

    def _create(self, resource: api_paths.Resource, spec: dict[str, Any]) -> dict[str, Any]:
        """Create a review and return its status."""
        response = self._client.send("POST", resource.path(), msgspec.json.encode({"spec": spec}))
        return msgspec.json.decode(response, type=dict[str, Any]).get("status") or {}
