"""Authentication with bearer tokens and client certificates."""

import hmac
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import structlog
from pydantic import SecretStr

from jobs.config import ServeSettings
from jobs.runtime.digest_headers import REPLICATION_PREFIX
from jobs.runtime.http_errors import ASGIApp, Receive, Scope, Send, problem_response
from jobs.runtime.periodic import file_signature
from pipeline.errors import BadInput

WEBHOOK_PATH: Final = "/mutate"
#: The API server and the scheduler call these paths with a client certificate and cannot send a token.
_CERTIFICATE_PREFIXES: Final = (WEBHOOK_PATH, "/extender/")

_log = structlog.get_logger(__name__)


def is_public(path: str) -> bool:
    """Return whether a path needs no credentials. This holds for the probes and the web UI's static files."""
    return path in ("/healthz", "/readyz", "/") or path.startswith("/page/")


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
            except (OSError, ValueError) as error:
                raise BadInput(f"{setting}_file: {file}: {error}") from None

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
        except (OSError, ValueError) as error:
            _log.warning(
                "cannot reload token file; keeping the previous token", file=str(self._file), error=str(error)
            )
            return
        self._signature = signature

    def matches(self, header: bytes) -> bool:
        """Compare the token with an Authorization header in constant time."""
        scheme, _, presented = header.partition(b" ")
        if self._value is None or scheme.lower() != b"bearer":
            return False
        return hmac.compare_digest(presented.strip(), self._value)


@dataclass(frozen=True, slots=True, kw_only=True)
class AuthPolicy:
    """Decides which requests are allowed. Without a token and a client CA, all of them are.

    Attributes:
        token: If configured, it is required for all paths that are not public.
        replica_token: If configured, the replication routes require either this token or `token`.
        client_ca: Whether client certificates are verified. A certificate is sufficient for the webhook and the
            scheduler extender. If there is no token, it is required and sufficient for all other paths too.
        open_admission: Whether the webhook is public.
    """

    token: Token = field(default_factory=Token)
    replica_token: Token = field(default_factory=Token)
    client_ca: bool = False
    open_admission: bool = False

    @classmethod
    def from_settings(cls, settings: ServeSettings) -> "AuthPolicy":
        """Create the policy, or raise `BadInput` if a token file is unusable."""
        return cls(
            token=Token(_reveal(settings.token), settings.token_file),
            replica_token=Token(_reveal(settings.replica_token), settings.replica_token_file, "serve.replica_token"),
            client_ca=settings.client_ca is not None,
            open_admission=settings.open_admission,
        )

    def refresh(self) -> None:
        """Reload the token files if they changed."""
        self.token.refresh()
        self.replica_token.refresh()

    def allows(self, scope: Scope) -> bool:
        """Return whether a request has the credentials that its path requires."""
        path = scope["path"]
        if self.replica_token.is_configured and path.startswith(REPLICATION_PREFIX):
            return _has_token(scope, self.replica_token) or _has_token(scope, self.token)
        if not (self.token.is_configured or self.client_ca):
            return True
        if is_public(path) or (self.open_admission and path == WEBHOOK_PATH):
            return True
        has_certificate = self.client_ca and scope.get("state", {}).get("client_certificate")
        if has_certificate and (not self.token.is_configured or path.startswith(_CERTIFICATE_PREFIXES)):
            return True
        return _has_token(scope, self.token)


class AuthMiddleware:
    """ASGI middleware that responds with 401 to requests that the policy does not allow."""

    def __init__(self, app: ASGIApp, policy: AuthPolicy, on_unauthorized: Callable[[], None]) -> None:
        self._app = app
        self._policy = policy
        self._on_unauthorized = on_unauthorized

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""
        if self._policy.allows(scope):
            await self._app(scope, receive, send)
            return
        self._on_unauthorized()
        challenge = {"WWW-Authenticate": "Bearer"} if self._policy.token.is_configured else {}
        await problem_response(401, "a bearer token or client certificate is required", challenge)(
            scope, receive, send
        )


def _read_token(file: Path) -> bytes:
    value = file.read_bytes().strip()
    if not value:
        raise ValueError("the file is empty")
    return value


def _reveal(secret: SecretStr | None) -> str | None:
    return None if secret is None else secret.get_secret_value()


def _has_token(scope: Scope, token: Token) -> bool:
    return any(name == b"authorization" and token.matches(value) for name, value in scope["headers"])
