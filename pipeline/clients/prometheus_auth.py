"""Credentials for Prometheus: a bearer token, a password, or those of a cloud provider's own library."""

import functools
import importlib
import logging
import os
import re
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Final
from urllib.parse import urlsplit

import requests

from pipeline.clients.http_helpers import CloudAuth, is_header_safe
from pipeline.errors import BadInput, ColocationError, PermanentError, SourceError
from pipeline.file_io import read_text

_Signer = Callable[[requests.PreparedRequest], None]

_AWS_HOST: Final = re.compile(
    r"(?:.*\.)?aps-workspaces(?:-fips)?\.([a-z0-9-]+)\.(?:(?:vpce\.)?amazonaws\.com|api\.aws)"
)
_CLOUD_HOSTS: Final[dict[CloudAuth, re.Pattern[str]]] = {
    "sigv4": _AWS_HOST,
    "google": re.compile(r"monitoring\.googleapis\.com"),
    "azure": re.compile(r".*\.prometheus\.monitor\.azure\.com"),
}
_LOGIN_COMMANDS: Final = {
    "sigv4": "aws sso login",
    "google": "gcloud auth application-default login",
    "azure": "az login",
}


class Credentials(requests.auth.AuthBase):
    """Adds credentials to each request. Its presence also stops ``~/.netrc`` from overriding them.

    See `PrometheusClient` for the arguments. Without any credentials, the host name selects the `cloud`.

    Raises:
        BadInput: If the library for `cloud` is not installed.
    """

    def __init__(
        self,
        url: str,
        token: str | Callable[[], str] | None,
        token_file: Path | None,
        user: tuple[str, str] | None,
        cloud: CloudAuth | None,
    ) -> None:
        self._url = url
        self._token = token
        self._token_file = token_file
        self._file_token = ""
        self._basic = requests.auth.HTTPBasicAuth(*(part.encode() for part in user)) if user else None
        self._is_anonymous = not (token or token_file or user or cloud)
        if self._is_anonymous:
            host = urlsplit(url).hostname or ""
            cloud = next((name for name, pattern in _CLOUD_HOSTS.items() if pattern.fullmatch(host)), None)
        self._cloud = cloud
        self._sign = None if cloud is None else _SIGNERS[cloud](url)

    def __call__(self, request: requests.PreparedRequest) -> requests.PreparedRequest:
        """Add the credentials to a request. Raises `PermanentError` if they cannot be obtained."""
        token = self._token() if callable(self._token) else self._token
        if self._token_file is not None:
            token = self._file_token = self._read_token(self._token_file)
        if token:
            request.headers["Authorization"] = f"Bearer {token}"
        elif self._basic is not None:
            self._basic(request)
        elif self._sign is not None:
            try:
                self._sign(request)
            except ColocationError:
                raise
            except Exception as error:  # the libraries share no base class, and their messages can quote secrets
                message = f"{self._url}: cannot obtain {self.description} [{type(error).__name__}]"
                raise PermanentError("prometheus", "credentials", message) from None
        return request

    @property
    def description(self) -> str:
        """A phrase that names the credentials in an error."""
        if self._cloud is not None:
            return (
                f"the {self._cloud} credentials; if they are missing or expired, run {_LOGIN_COMMANDS[self._cloud]}"
            )
        return f"the token in {self._token_file}" if self._token_file else "the credentials and the tenant header"

    def renew(self, error: SourceError) -> bool:
        """Return whether the request that caused an error may now be sent with other credentials."""
        if error.reason not in ("status_401", "status_403"):
            return False
        # A signing proxy has the same path as Amazon's service, so only the response tells them apart.
        is_amazon = "/workspaces/ws-" in self._url and "Missing Authentication Token" in str(error)
        if is_amazon and self._is_anonymous and self._cloud is None:
            self._sign = _sign_for_aws(self._url)
            self._cloud = "sigv4"
            return True
        return self._token_file is not None  # another thread may have read the new token already

    def _read_token(self, file: Path) -> str:
        try:
            # The file is empty for a moment if it is rewritten in place.
            token = read_text(file).strip() or self._file_token
        except BadInput:
            raise PermanentError("prometheus", "token_file", f"{file}: cannot read the bearer token") from None
        if not token:
            raise PermanentError("prometheus", "token", f"{file}: the token file is empty")
        if not is_header_safe(token):
            message = f"{file}: the token must be one line of printable ASCII characters"
            raise PermanentError("prometheus", "token", message)
        return token


def _import_extra(module: str, extra: str, url: str, need: str) -> ModuleType:
    # The libraries log the responses of their token services.
    logging.getLogger(module.partition(".")[0]).setLevel(logging.CRITICAL)
    try:
        return importlib.import_module(module)
    except ImportError:
        raise BadInput(
            f"{url}: this server needs {need}; install the extra with pip install 'colocation-advisor[{extra}]', or"
            " use the address of a proxy that signs the requests"
        ) from None


def _sign_for_aws(url: str) -> _Signer:
    sessions, auth, aws_requests = (
        _import_extra(f"botocore.{name}", "aws", url, "SigV4 signatures")
        for name in ("session", "auth", "awsrequest")
    )
    session = sessions.Session()
    host = _AWS_HOST.fullmatch(urlsplit(url).hostname or "")

    def sign(request: requests.PreparedRequest) -> None:
        region = host[1] if host else os.environ.get("AWS_REGION") or session.get_config_variable("region")
        if not region:
            raise PermanentError("prometheus", "credentials", f"{url}: SigV4 needs a region; set AWS_REGION")
        if (credentials := session.get_credentials()) is None:
            raise LookupError
        request.url = str(request.url).replace("+", "%20")  # SigV4 allows only this encoding of a space
        signed = aws_requests.AWSRequest(request.method, request.url, data=request.body)
        auth.SigV4Auth(credentials.get_frozen_credentials(), "aps", region).add_auth(signed)
        request.headers.update(signed.headers.items())

    return sign


def _sign_for_google(url: str) -> _Signer:
    auth, transport = (
        _import_extra(name, "google", url, "Google Cloud credentials")
        for name in ("google.auth", "google.auth.transport.requests")
    )
    load = functools.cache(lambda: auth.default(["https://www.googleapis.com/auth/monitoring.read"])[0])
    return lambda request: load().before_request(transport.Request(), request.method, request.url, request.headers)


def _sign_for_azure(url: str) -> _Signer:
    identity = _import_extra("azure.identity", "azure", url, "Azure credentials")
    scope = "https://prometheus.monitor.azure.com/.default"
    load = functools.cache(lambda: identity.get_bearer_token_provider(identity.DefaultAzureCredential(), scope))
    return lambda request: request.headers.update(Authorization=f"Bearer {load()()}")


_SIGNERS: Final = {"sigv4": _sign_for_aws, "google": _sign_for_google, "azure": _sign_for_azure}
