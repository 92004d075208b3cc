"""Authenticate and authorise bearer tokens with the Kubernetes API server, by TokenReview and SubjectAccessReview."""

import asyncio
import hashlib
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from typing import Any, Final, Literal

import msgspec
import structlog

from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesApi
from pipeline.errors import ColocationError

_log = structlog.get_logger(__name__)

Right = Literal["metrics", "read", "change"]

#: The permission that each right needs. None has a namespace, so a tenant's RoleBinding cannot grant it.
_ATTRIBUTES: Final[dict[Right, dict[str, dict[str, str]]]] = {
    "metrics": {"nonResourceAttributes": {"verb": "get", "path": "/metrics"}},
    "read": {"resourceAttributes": {"verb": "get", "group": "colocation.internal", "resource": "findings"}},
    "change": {"resourceAttributes": {"verb": "update", "group": "colocation.internal", "resource": "controls"}},
}

#: A revoked token or right stays valid for at most this long.
CACHE_TTL_S: Final = 30.0
_MAX_CACHED: Final = 1024
#: Anyone can cause a review, so reviews have their own threads and a short queue.
_THREADS = 4
_MAX_WAITING = 128
_MAX_TOKEN_BYTES: Final = 16 * 1024


class AccessReviewer:
    """Checks tokens with the API server. Use it from one event loop."""

    def __init__(self, client: KubernetesApi, clock: Callable[[], float] = time.monotonic) -> None:
        self._client = client
        self._clock = clock
        self._executor = ThreadPoolExecutor(_THREADS, "access review")
        self._waiting = 0
        self._allowed_until: dict[tuple[bytes, Right], float] = {}

    async def check(self, token: bytes, right: Right) -> HTTPStatus:
        """Return 200 if a token has a right, 401 if it is invalid, 403 if it lacks the right, or 503 if unknown."""
        key = (hashlib.sha256(token).digest(), right)
        if self._clock() < self._allowed_until.get(key, 0.0):
            return HTTPStatus.OK
        if len(token) > _MAX_TOKEN_BYTES or not token.isascii():
            return HTTPStatus.UNAUTHORIZED
        if self._waiting >= _MAX_WAITING:
            return HTTPStatus.SERVICE_UNAVAILABLE
        self._waiting += 1
        try:
            status = await asyncio.wrap_future(self._executor.submit(self._review, token.decode(), right))
        finally:
            self._waiting -= 1
        if status is HTTPStatus.OK:
            if len(self._allowed_until) >= _MAX_CACHED:
                self._allowed_until.clear()
            self._allowed_until[key] = self._clock() + CACHE_TTL_S
        return status

    def _review(self, token: str, right: Right) -> HTTPStatus:
        try:
            identity = self._create(api_paths.TOKEN_REVIEWS, {"token": token})
            if not identity.get("authenticated"):
                return HTTPStatus.UNAUTHORIZED
            user = identity["user"]
            subject = {"user": user.get("username"), **{key: user.get(key) for key in ("uid", "groups", "extra")}}
            access = self._create(api_paths.SUBJECT_ACCESS_REVIEWS, {**subject, **_ATTRIBUTES[right]})
        except (ColocationError, msgspec.MsgspecError) as error:
            _log.warning("cannot check a token with the API server", error=str(error).replace(token, "***"))
            return HTTPStatus.SERVICE_UNAVAILABLE
        return HTTPStatus.OK if access.get("allowed") else HTTPStatus.FORBIDDEN

    def _create(self, resource: api_paths.Resource, spec: dict[str, Any]) -> dict[str, Any]:
        """Create a review and return its status."""
        response = self._client.send("POST", resource.path(), msgspec.json.encode({"spec": spec}))
        return msgspec.json.decode(response, type=dict[str, Any]).get("status") or {}
