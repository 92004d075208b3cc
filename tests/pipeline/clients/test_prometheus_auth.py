"""Credentials of cloud providers, through their own libraries, and tokens that change during a request."""

import hashlib
import hmac
import json
import ssl
import sys
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from jobs.config import PrometheusSettings
from jobs.config.client_factories import connect_prometheus
from pipeline.clients.prometheus import PrometheusClient
from pipeline.errors import BadInput, PermanentError, SourceError
from testbed.fakes.http_server import ReceivedRequest, Reply, serve_http
from testbed.programs.certificate import make_certificate

EMPTY = '{"status":"success","data":{"resultType":"vector","result":[]}}'
WORKSPACE = "/workspaces/ws-00000000-0000-0000-0000-000000000000"


@pytest.fixture
def aws(monkeypatch: pytest.MonkeyPatch) -> None:
    variables = {"ACCESS_KEY_ID": "ID", "SECRET_ACCESS_KEY": "key", "SESSION_TOKEN": "hunter2", "REGION": "eu-west-1"}
    for name, value in variables.items():
        monkeypatch.setenv(f"AWS_{name}", value)


def _check_signature(request: ReceivedRequest) -> Reply:
    """Compute Signature Version 4 as Amazon documents it."""
    if "authorization" not in request.headers:
        return Reply('{"message":"Missing Authentication Token"}', 403)
    time, names = request.headers["x-amz-date"], ["host", "x-amz-date", "x-amz-security-token"]
    query = "&".join(f"{name}={quote(value, safe='')}" for name, value in sorted(request.query.items()))
    headers = [f"{name}:{request.headers[name]}" for name in names]
    canonical = "\n".join(["GET", request.path, query, *headers, "", ";".join(names), hashlib.sha256().hexdigest()])
    scope, key = [time[:8], "eu-west-1", "aps", "aws4_request"], b"AWS4key"
    text = "\n".join(["AWS4-HMAC-SHA256", time, "/".join(scope), hashlib.sha256(canonical.encode()).hexdigest()])
    for part in (*scope, text):
        key = hmac.digest(key, part.encode(), "sha256")
    return Reply(EMPTY, 200 if request.headers["authorization"].endswith(key.hex()) else 403)


@pytest.mark.usefixtures("aws")
def test_signs_requests_once_amazon_asks_for_it() -> None:
    with serve_http(_check_signature) as url:
        assert PrometheusClient(url + WORKSPACE).instant('sum by (pod) (a{b=~"c.+"}) + 1') == []


@pytest.mark.usefixtures("aws")
def test_an_expired_credential_is_explained_and_not_shown() -> None:
    expired = Reply('{"message":"The security token hunter2 is expired"}', 403)
    with serve_http(lambda _: expired) as url, pytest.raises(PermanentError, match="aws sso login") as caught:
        PrometheusClient(url, cloud="sigv4").instant("up")
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("host", "module", "extra"),
    [
        ("aps-workspaces.eu-west-1.amazonaws.com", "botocore.session", "aws"),
        ("monitoring.googleapis.com", "google.auth", "google"),
        ("w.westeurope.prometheus.monitor.azure.com", "azure.identity", "azure"),
    ],
)
def test_a_missing_library_names_its_extra(
    monkeypatch: pytest.MonkeyPatch, host: str, module: str, extra: str
) -> None:
    monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(BadInput, match=rf"colocation-advisor\[{extra}\]"):
        PrometheusClient(f"https://{host}")


@pytest.mark.slow
def test_uses_an_azure_managed_identity(monkeypatch: pytest.MonkeyPatch) -> None:
    def reply(request: ReceivedRequest) -> Reply:
        if request.path == "/token" and request.query["resource"] == "https://prometheus.monitor.azure.com":
            return Reply(json.dumps({"access_token": "t", "expires_on": "4102444800", "token_type": "Bearer"}))
        return Reply(EMPTY, 200 if request.headers.get("authorization") == "Bearer t" else 401)

    with serve_http(reply) as url:
        monkeypatch.setenv("IDENTITY_ENDPOINT", f"{url}/token")
        monkeypatch.setenv("IDENTITY_HEADER", "h")
        assert PrometheusClient(url, cloud="azure").instant("up") == []


def test_uses_googles_default_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    from google.oauth2.credentials import Credentials

    monkeypatch.setattr("google.auth.default", lambda scopes: (Credentials("t"), "project"))
    with serve_http(
        lambda request: Reply(EMPTY, 200 if request.headers["authorization"] == "Bearer t" else 401)
    ) as url:
        assert PrometheusClient(url, cloud="google").instant("up") == []


@pytest.mark.parametrize("is_shared", [False, True])
def test_repeats_a_request_whose_token_was_rotated_on_the_way(tmp_path: Path, is_shared: bool) -> None:
    file = tmp_path / "token"
    file.write_text("old")

    def reply(request: ReceivedRequest) -> Reply:
        file.write_text("new")
        if is_shared and request.query["query"] == "up":
            client.instant("another_collector")
        return Reply(EMPTY, 200 if request.headers["authorization"] == "Bearer new" else 401)

    with serve_http(reply) as url:
        client = PrometheusClient(url, token_file=file)
        assert client.instant("up") == []


@pytest.mark.external("openssl")
def test_presents_a_client_certificate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificate, key = make_certificate(tmp_path)
    wrap_socket = ssl.SSLContext.wrap_socket

    def require_certificate(context: ssl.SSLContext, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        if kwargs.get("server_side"):
            context.verify_mode = ssl.CERT_REQUIRED
            context.load_verify_locations(certificate)
        return wrap_socket(context, *args, **kwargs)

    monkeypatch.setattr(ssl.SSLContext, "wrap_socket", require_certificate)
    with serve_http(lambda _: Reply(EMPTY), (certificate, key)) as url:
        settings = PrometheusSettings(url=url, ca_file=certificate, cert_file=certificate, key_file=key)
        assert connect_prometheus(settings).instant("up") == []
        with pytest.raises(SourceError):
            PrometheusClient(url, ca_file=certificate, attempts=1).instant("up")
