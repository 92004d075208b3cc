"""Tests for bearer tokens, client certificates and the listen address."""

import asyncio
import json
import ssl
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest

from colocation_advisor.server.access_review import CACHE_TTL_S, AccessReviewer
from colocation_advisor.server.auth import AuthPolicy, Token
from jobs.config import ServeSettings
from jobs.runtime import listen_socket
from jobs.runtime.tls import ReloadingContext
from pipeline.errors import BadInput, TemporaryError
from testbed.fakes.admission_reviews import encode_json, review
from testbed.programs.certificate_authority import CertificateAuthority
from tests.support.service import FakeBackend, serve_app


@pytest.fixture(scope="module")
def with_token() -> Iterator[str]:
    with serve_app(FakeBackend().app(Token("secret-token", None))) as url:
        yield url


def test_valid_token_is_accepted(with_token: str) -> None:
    headers = {"Authorization": "Bearer secret-token"}
    assert httpx.get(with_token + "/v1/nodes", headers=headers).status_code == 200
    assert httpx.post(with_token + "/mutate", content=encode_json(review()), headers=headers).status_code == 200


@pytest.mark.parametrize(
    "header", ["Bearer wrong", "Bearer", "Basic secret-token", "secret-token", "Bearer secret-token2"]
)
def test_invalid_authorization_is_rejected(with_token: str, header: str) -> None:
    assert httpx.get(with_token + "/metrics", headers={"Authorization": header}).status_code == 401


def test_probes_are_public(with_token: str) -> None:
    assert httpx.get(with_token + "/healthz").text == "ok\n"
    assert httpx.get(with_token + "/readyz").json()["status"] == "ready"


def test_token_file_is_reloaded_unless_empty(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("first\n")
    token = Token(None, file)
    assert token.matches(b"first")
    file.write_text("second-token\n")
    token.refresh()
    assert token.matches(b"second-token")
    assert not token.matches(b"first")
    file.write_text("\n\n\n")
    token.refresh()
    assert token.matches(b"second-token")
    assert not token.matches(b"")


def test_empty_token_file_is_bad_input(tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text("  \n")
    with pytest.raises(BadInput, match=r"serve\.token_file: .*token: the file is empty"):
        Token(None, file)


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> CertificateAuthority:
    return CertificateAuthority(tmp_path_factory.mktemp("authority"))


def _client(authority: CertificateAuthority, certificate: tuple[Path, Path] | None = None) -> httpx.Client:
    context = ssl.create_default_context(cafile=str(authority.certificate))
    if certificate is not None:
        context.load_cert_chain(*certificate)
    return httpx.Client(verify=context)


@pytest.mark.external("openssl")
def test_client_certificate_replaces_token_only_for_webhook(authority: CertificateAuthority) -> None:
    server, caller = authority.issue("server"), authority.issue("caller")
    tls = ReloadingContext.from_files(*server, authority.certificate)
    with serve_app(FakeBackend().app(Token("t0ken", None), client_ca=True), tls) as url:
        with _client(authority, caller) as client:
            assert client.post(url + "/mutate", content=encode_json(review())).status_code == 200
            assert client.get(url + "/v1/nodes").status_code == 401
        with _client(authority) as client:
            assert client.post(url + "/mutate", content=encode_json(review())).status_code == 401
            assert client.get(url + "/v1/nodes", headers={"Authorization": "Bearer t0ken"}).status_code == 200
            assert client.get(url + "/healthz").status_code == 200


@pytest.mark.external("openssl")
def test_client_ca_without_token_requires_certificate(authority: CertificateAuthority) -> None:
    server, caller = authority.issue("server"), authority.issue("caller")
    with serve_app(
        FakeBackend().app(client_ca=True), ReloadingContext.from_files(*server, authority.certificate)
    ) as url:
        with _client(authority, caller) as client:
            assert client.get(url + "/v1/nodes").status_code == 200
        with _client(authority) as client:
            assert client.get(url + "/v1/nodes").status_code == 401
            assert client.get(url + "/readyz").status_code == 200


@pytest.mark.external("openssl")
def test_certificate_from_other_ca_is_rejected(authority: CertificateAuthority, tmp_path: Path) -> None:
    stranger = CertificateAuthority(tmp_path / "other", "other-ca").issue("stranger")
    tls = ReloadingContext.from_files(*authority.issue("server"), authority.certificate)
    with (
        serve_app(FakeBackend().app(client_ca=True), tls) as url,
        _client(authority, stranger) as client,
        pytest.raises(httpx.TransportError),
    ):
        client.post(url + "/mutate", content=encode_json(review()))


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"host": "0.0.0.0"}, r"serve\.host: 0\.0\.0\.0 is reachable from other hosts"),
        ({"host": "node-7.example.org"}, r"serve\.host"),
        ({"host": "::"}, r"serve\.host"),
        ({"tls_cert": "a.crt"}, r"serve\.tls_cert, serve\.tls_key: set both"),
        ({"client_ca": "ca.crt"}, r"serve\.client_ca: requires serve\.tls_cert"),
        ({"token": "x", "token_file": "y"}, r"serve\.token, serve\.token_file: set only one"),
        ({"host": "0.0.0.0", "tls_cert": "a", "tls_key": "b"}, r"serve\.host"),
    ],
)
def test_unsafe_or_conflicting_settings_are_rejected(settings: dict[str, str], message: str) -> None:
    with pytest.raises(BadInput, match=message):
        listen_socket.check_listen_settings(ServeSettings.model_validate(settings))


@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"host": "127.0.0.1"},
        {"host": "localhost"},
        {"host": "::1"},
        {"host": "0.0.0.0", "token_file": "t"},
        {"host": "0.0.0.0", "tls_cert": "a", "tls_key": "b", "client_ca": "c"},
    ],
)
def test_authenticated_or_loopback_settings_are_accepted(settings: dict[str, str]) -> None:
    listen_socket.check_listen_settings(ServeSettings.model_validate(settings))


def test_without_token_or_client_ca_the_server_listens_on_loopback() -> None:
    with listen_socket.bind_socket(ServeSettings(port=0)) as socket:
        assert socket.getsockname()[0] == "127.0.0.1"


def test_server_with_token_listens_on_all_interfaces() -> None:
    with listen_socket.bind_socket(ServeSettings.model_validate({"port": 0, "token": "x"})) as socket:
        assert socket.getsockname()[0] in ("::", "0.0.0.0")


def test_the_default_port_depends_on_tls() -> None:
    assert listen_socket.listen_port(ServeSettings()) == 8080
    assert listen_socket.listen_port(ServeSettings.model_validate({"tls_cert": "a", "tls_key": "b"})) == 8443
    assert listen_socket.listen_port(ServeSettings(port=9000)) == 9000


def test_port_in_use_gives_one_line_error() -> None:
    with listen_socket.bind_socket(ServeSettings(port=0)) as socket:
        port = socket.getsockname()[1]
        with pytest.raises(BadInput, match=rf"serve\.port: 127\.0\.0\.1:{port} is in use") as error:
            listen_socket.bind_socket(ServeSettings(port=port))
    assert "\n" not in str(error.value)


def test_open_admission_opens_only_the_webhook() -> None:
    with serve_app(FakeBackend().app(Token("t0ken", None), open_admission=True)) as url:
        assert httpx.post(url + "/mutate", content=encode_json(review())).status_code == 200
        assert httpx.get(url + "/v1/nodes").status_code == 401
        assert httpx.post(url + "/extender/filter", content=b"{}").status_code == 401


def test_admission_token_opens_only_its_path() -> None:
    backend = FakeBackend()
    with (
        serve_app(backend.app(auth=AuthPolicy(token=Token("t0ken"), admission_token=Token("s3cret")))) as url,
        httpx.Client(base_url=url) as client,
    ):
        for path in ("/mutate", "/mutate/", "/mutate/wrong", "/mutate/x/s3cret", "/v1/s3cret", "/mutate/%ff"):
            assert client.post(path, json=review()).status_code == 401
        assert client.get("/v1/nodes", headers={"Authorization": "Bearer s3cret"}).status_code == 401
        assert not backend.recorded
        assert client.post("/mutate/s3cret", json=review()).json()["response"]["patch"]


@pytest.mark.external("openssl")
def test_certificate_needs_a_listed_name(authority: CertificateAuthority) -> None:
    tls = ReloadingContext.from_files(*authority.issue("server"), authority.certificate)
    auth = AuthPolicy(client_ca=True, client_names=frozenset({"kube-apiserver"}))
    with serve_app(FakeBackend().app(auth=auth), tls) as url:
        for name, status in (("kube-apiserver", 200), ("tenant", 401)):
            with _client(authority, authority.issue(name)) as client:
                assert client.post(url + "/mutate", json=review()).status_code == status


def test_access_is_cached_briefly_and_refused_while_the_api_server_is_down() -> None:
    state = SimpleNamespace(now=0.0, is_down=False)

    def send(method: str, path: str, body: bytes) -> bytes:
        if state.is_down:
            raise TemporaryError("kubernetes", "unreachable", "connection refused")
        return json.dumps({"status": {"authenticated": True, "user": {"username": "u"}, "allowed": True}}).encode()

    auth = AuthPolicy(reviewer=AccessReviewer(SimpleNamespace(send=send), lambda: state.now))
    with (
        serve_app(FakeBackend().app(auth=auth)) as url,
        httpx.Client(base_url=url, headers={"Authorization": "Bearer t0ken"}) as client,
    ):
        assert client.get("/metrics").status_code == 200
        state.is_down = True
        assert [client.get(path).status_code for path in ("/metrics", "/v1/nodes", "/healthz")] == [200, 503, 200]
        state.now = CACHE_TTL_S
        assert client.get("/metrics").status_code == 503


@pytest.mark.parametrize("shared", ["token", "address"])
def test_a_flood_of_denied_requests_holds_one_place_in_the_queue_of_reviews(shared: str) -> None:
    def send(method: str, path: str, body: bytes) -> bytes:
        status = {"authenticated": True, "user": {"username": "u"}, "allowed": b"/metrics" in body}
        return json.dumps({"status": status}).encode()

    async def scrape_during_flood() -> list[int]:
        reviewer = AccessReviewer(SimpleNamespace(send=send))
        clients = [(b"tenant", str(n)) if shared == "token" else (b"%d" % n, "tenant") for n in range(250)]
        flood = [reviewer.check(token, "read", "other", peer) for token, peer in clients]
        results = await asyncio.gather(*flood, reviewer.check(b"prometheus", "metrics", None, "monitoring"))
        return [access.status for access in results]

    assert asyncio.run(scrape_during_flood()) == [403] * 250 + [200]


def test_a_teams_tokens_do_not_displace_the_cached_review_of_another_user() -> None:
    reviewed: list[bytes] = []

    def send(method: str, path: str, body: bytes) -> bytes:
        reviewed.append(body)
        is_allowed = b"/metrics" in body or b"shop" in body
        status = {"authenticated": True, "user": {"username": "u"}, "allowed": is_allowed}
        return json.dumps({"status": status}).encode()

    async def scrape_before_and_after_flood() -> None:
        reviewer = AccessReviewer(SimpleNamespace(send=send), lambda: 0.0)
        await reviewer.check(b"prometheus", "metrics")
        for number in range(1100):
            assert (await reviewer.check(b"%d" % number, "read", "shop")).namespace == "shop"
        await reviewer.check(b"prometheus", "metrics")

    asyncio.run(scrape_before_and_after_flood())
    assert sum(b"prometheus" in body for body in reviewed) == 1
