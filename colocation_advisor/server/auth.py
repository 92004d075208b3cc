"""Authentication with bearer tokens, session cookies and client certificates."""

import asyncio
import hmac
import re
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Final
from urllib.parse import parse_qsl

import structlog
from pydantic import SecretStr

from colocation_advisor.server.access_review import AUDIENCE, Access, AccessReviewer, Right
from colocation_advisor.server.ended_sessions import EndedSessions, Session
from colocation_advisor.server.session_cookie import decrypt_token
from jobs.config import ServeSettings
from jobs.runtime.digest_headers import REPLICATION_PREFIX
from jobs.runtime.http_errors import ASGIApp, Receive, Scope, Send, problem_response
from jobs.runtime.periodic import file_signature
from pipeline.clients.kubernetes import KubernetesApi
from pipeline.errors import BadInput
from pipeline.file_io import read_text

WEBHOOK_PATH: Final = "/mutate"
#: The API server and the scheduler call these paths with a client certificate and cannot send a token.
_CERTIFICATE_PREFIXES: Final = (WEBHOOK_PATH, "/extender/")
SESSION_PATH: Final = "/v1/session"
SESSION_COOKIE: Final = "colocate_session"
#: The keys in a request's scope for `Access.namespace` and `Access.user`.
GRANTED_NAMESPACE: Final = "granted_namespace"
USER: Final = "user_name"
NAMESPACE_PAGES: Final = ("overview", "problem", "workloads", "workload", "pair", "nodes", "node")
#: The routes that a RoleBinding gives access to. They read their data through `colocation_advisor.server.selection`.
NAMESPACE_PATHS: Final = frozenset(
    ["/v1/findings", "/v1/workloads", "/v1/functions", "/v1/interference"]
    + [f"/v1/pages/{page}" for page in NAMESPACE_PAGES]
)
#: A RoleBinding also grants the query by name, which hides foreign workloads itself.
NAMESPACE_PREFIX: Final = "/v1/recommendations/"

_REJECTIONS: Final = {
    HTTPStatus.UNAUTHORIZED: "a bearer token or client certificate is required",
    HTTPStatus.FORBIDDEN: "this account lacks the permission; ask for the advisor's ClusterRole {role}",
    HTTPStatus.SERVICE_UNAVAILABLE: "cannot check the token with the Kubernetes API server; try again",
}
_INVALID_TOKEN: Final = (
    "the token is invalid, has expired, or is for another service; "
    f"create one with kubectl create token ACCOUNT --audience {AUDIENCE}"
)
_ROLES: Final[dict[Right, str]] = {"metrics": "metrics-reader", "read": "viewer", "change": "editor"}
_TEMPORARY_SECRET: Final = secrets.token_bytes()

_log = structlog.get_logger(__name__)


def is_public(path: str) -> bool:
    """Return whether a path needs no credentials. This holds for the probes and the web UI's static files."""
    return path in ("/healthz", "/readyz", "/") or path.startswith(("/page/", "/ui/"))


def _is_open_to_teams(path: str) -> bool:
    return path in NAMESPACE_PATHS or path.startswith(NAMESPACE_PREFIX)


def _required_right(scope: Scope) -> Right:
    """Return the right that a request needs. Replication needs the highest, because it has the trials' secrets."""
    path = scope["path"]
    if path == "/metrics":
        return "metrics"
    if path == SESSION_PATH:
        return "read"
    reads = scope["method"] in ("GET", "HEAD") or path in ("/v1/recommendations", "/v1/pages/recommendations")
    return "read" if reads and not path.startswith(REPLICATION_PREFIX) else "change"


class Token:
    """A bearer token from the settings, or from a file that can be reloaded.

    Args:
        value: The token, or None.
        file: A file that contains the token, or None.
        setting: Name of the setting, for error messages.

    Raises:
        BadInput: If the file is unreadable or empty.
    """

    def __init__(self, value: str | None = None, file: Path | None = None, setting: str = "serve.token") -> None:
        self._file = file
        self._signature = file_signature([file])
        self._value = value.encode() if value else None
        if file is not None:
            try:
                self._value = _read_token(file)
            except BadInput as error:
                raise BadInput(f"{setting}_file: {error}") from None

    @property
    def value(self) -> bytes | None:
        """The current token."""
        return self._value

    @property
    def is_configured(self) -> bool:
        """Whether a token is set."""
        return self._value is not None

    def refresh(self) -> None:
        """Reload the file if it changed. If it is unreadable or empty, the previous token stays valid."""
        if self._file is None or (signature := file_signature([self._file])) == self._signature:
            return
        try:
            self._value = _read_token(self._file)
        except BadInput as error:
            _log.warning(
                "cannot reload token file; keeping the previous token", file=str(self._file), error=str(error)
            )
            return
        self._signature = signature

    def matches(self, presented: bytes) -> bool:
        """Compare the token with a presented one in constant time."""
        return self._value is not None and hmac.compare_digest(presented, self._value)


@dataclass(frozen=True, slots=True, kw_only=True)
class AuthPolicy:
    """Decides which requests are allowed. Without a token, a reviewer and a client CA, all of them are.

    Attributes:
        token: If configured, it grants access to all paths.
        reviewer: If set, Kubernetes tokens grant access according to their permissions.
        replica_token: If configured, the replication routes require a token, and this one is sufficient.
        admission_token: If configured, the webhook is served without credentials at ``/mutate/TOKEN``. The API server
            cannot send a header, but tenants cannot read the path in its webhook configuration.
        client_ca: Whether client certificates are verified. A certificate is sufficient for the webhook and the
            scheduler extender. If no token is accepted, it is required and sufficient for all other paths too.
        client_names: If not empty, a certificate counts only if it has one of these names.
        open_admission: Whether the webhook is public.
        ended_sessions: The sessions whose cookies no longer count.
    """

    token: Token = field(default_factory=Token)
    replica_token: Token = field(default_factory=Token)
    admission_token: Token = field(default_factory=Token)
    reviewer: AccessReviewer | None = None
    client_ca: bool = False
    client_names: frozenset[str] = frozenset()
    open_admission: bool = False
    ended_sessions: EndedSessions = field(default_factory=EndedSessions)

    @classmethod
    def from_settings(
        cls, settings: ServeSettings, connect: Callable[[], KubernetesApi], ended_sessions: EndedSessions
    ) -> AuthPolicy:
        """Create the policy, or raise `BadInput` if a token file or the API server's credentials are unusable."""
        return cls(
            token=Token(_reveal(settings.token), settings.token_file),
            replica_token=Token(None, settings.replica_token_file, "serve.replica_token"),
            admission_token=Token(None, settings.admission_token_file, "serve.admission_token"),
            reviewer=AccessReviewer(connect()) if settings.kubernetes_auth else None,
            client_ca=settings.client_ca is not None,
            client_names=frozenset(settings.client_names),
            open_admission=settings.open_admission,
            ended_sessions=ended_sessions,
        )

    def refresh(self) -> None:
        """Reload the token files if they changed."""
        self.token.refresh()
        self.replica_token.refresh()
        self.admission_token.refresh()

    @property
    def accepts_tokens(self) -> bool:
        """Whether clients of the API authenticate with bearer tokens."""
        return self.token.is_configured or self.reviewer is not None

    @property
    def session_secret(self) -> bytes:
        """The secret for cookies, which all replicas share. Without a token, sessions end with the process."""
        return self.replica_token.value or self.token.value or _TEMPORARY_SECRET

    async def check(self, scope: Scope) -> Access:
        """Check a request's credentials. No header that names a user or a group counts."""
        right = _required_right(scope)
        token = _read_presented_token(scope)
        cookie = read_session_cookie(scope)
        if cookie and not token and right == "read":
            token = decrypt_token(cookie, self.session_secret)
            if token and await self._has_ended(cookie):
                token = b""
        is_of_session = scope["path"] == SESSION_PATH and scope["method"] in ("POST", "DELETE")
        signs_out = is_of_session and scope["method"] == "DELETE"  # Another tab may have deleted the cookie.
        if signs_out or self._allows(scope, token):
            return Access(HTTPStatus.OK)
        if self.reviewer is None or not token:
            return Access(HTTPStatus.UNAUTHORIZED)
        namespace = None
        if _is_open_to_teams(scope["path"]):
            namespace = dict(parse_qsl(scope["query_string"].decode("latin-1"))).get("namespace", "")
        peer, *_ = scope.get("client") or [""]
        access = await self.reviewer.check(token, right, namespace, peer)
        if is_of_session and access.status is HTTPStatus.FORBIDDEN:  # Signing in grants nothing by itself.
            return Access(HTTPStatus.OK)
        return access

    async def _has_ended(self, cookie: bytes) -> bool:
        return await asyncio.to_thread(lambda: Session.from_cookie(cookie) in self.ended_sessions)

    def _allows(self, scope: Scope, token: bytes) -> bool:
        path = scope["path"]
        if self.replica_token.is_configured and path.startswith(REPLICATION_PREFIX):
            return self.replica_token.matches(token) or self.token.matches(token)
        if not (self.accepts_tokens or self.client_ca):
            return True
        if is_public(path) or (self.open_admission and path == WEBHOOK_PATH):
            return True
        names = scope.get("state", {}).get("client_names")
        has_certificate = (
            self.client_ca and names is not None and (not self.client_names or self.client_names & names)
        )
        if has_certificate and (not self.accepts_tokens or path.startswith(_CERTIFICATE_PREFIXES)):
            return True
        return self.token.matches(token)


class AuthMiddleware:
    """ASGI middleware that rejects the requests that the policy does not allow."""

    def __init__(self, app: ASGIApp, policy: AuthPolicy, on_unauthorized: Callable[[], None]) -> None:
        self._app = app
        self._policy = policy
        self._on_unauthorized = on_unauthorized

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""
        parent, _, last_segment = scope["path"].rpartition("/")
        if parent == WEBHOOK_PATH and self._policy.admission_token.matches(last_segment.encode()):
            await self._app({**scope, "path": WEBHOOK_PATH}, receive, send)
        elif _is_from_another_site(scope) and not is_public(scope["path"]):
            self._on_unauthorized()
            await problem_response(403, "requests from other sites are not accepted")(scope, receive, send)
        elif (access := await self._policy.check(scope)).status is HTTPStatus.OK:
            await self._app({**scope, GRANTED_NAMESPACE: access.namespace, USER: access.user}, receive, send)
        else:
            self._on_unauthorized()
            status = access.status
            detail = _REJECTIONS[status].format(role=_ROLES[_required_right(scope)])
            if status is HTTPStatus.FORBIDDEN and _is_open_to_teams(scope["path"]):
                detail += ", or select a namespace in which a RoleBinding grants it (?namespace=NAME)"
            if status is HTTPStatus.UNAUTHORIZED:
                if self._policy.reviewer and _read_presented_token(scope):
                    detail = _INVALID_TOKEN
                elif read_session_cookie(scope):
                    detail = "the session has ended, has expired or is not valid here; sign in again"
            challenge = {"WWW-Authenticate": "Bearer"} if self._policy.accepts_tokens else {}
            await problem_response(status.value, detail, challenge)(scope, receive, send)


def _read_token(file: Path) -> bytes:
    value = read_text(file).strip().encode()
    if not value:
        raise BadInput(f"{file}: the file is empty")
    return value


def _reveal(secret: SecretStr | None) -> str | None:
    return None if secret is None else secret.get_secret_value()


def read_bearer_token(scope: Scope) -> bytes:
    """Return the token in a request's Authorization header, which may be empty."""
    scheme, _, token = _read_header(scope, b"authorization").partition(b" ")
    return token.strip() if scheme.lower() == b"bearer" else b""


def _read_presented_token(scope: Scope) -> bytes:
    return read_bearer_token(scope) or _read_header(scope, b"x-forwarded-access-token")


def _read_header(scope: Scope, header: bytes) -> bytes:
    return next((value for name, value in scope["headers"] if name == header), b"")


def read_session_cookie(scope: Scope) -> bytes:
    """Return a request's session cookie, which may be empty. Litestar's parser would cache the whole header."""
    cookie = re.search(f"(?:^|; ?){SESSION_COOKIE}=([^;]*)".encode(), _read_header(scope, b"cookie"))
    return cookie[1] if cookie else b""


def _is_from_another_site(scope: Scope) -> bool:
    """Detect a forged browser request. SameSite is not enough, because a proxy adds the token to any request."""
    if site := _read_header(scope, b"sec-fetch-site"):
        return site not in (b"same-origin", b"none")
    origin = _read_header(scope, b"origin")
    return bool(origin) and origin.partition(b"://")[2] != _read_header(scope, b"host")
