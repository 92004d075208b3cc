"""The API and the search for Prometheus connect as kubectl does, and no response is read without a limit."""

import gzip
import json
import os
import socket
import socketserver
import ssl
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from colocation_advisor.scanner.discovery import discover_prometheus
from pipeline.clients import http_helpers, kubeconfig, kubernetes
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.openwhisk import ApiKey, OpenWhiskClient
from pipeline.clients.prometheus import PrometheusClient
from pipeline.errors import BadInput, SourceError
from testbed.fakes.http_server import ReceivedRequest, Reply, serve_http
from testbed.programs.certificate import make_certificate

NOW = datetime(2026, 1, 1, tzinfo=UTC)


@pytest.fixture(autouse=True)
def _home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in list(os.environ):
        if name.startswith("KUBE") or name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)


def answer(request: ReceivedRequest) -> Reply:
    if "/proxy/" in request.path:
        result = [{"metric": {}, "value": [1, "1"]}]
        return Reply(json.dumps({"status": "success", "data": {"resultType": "vector", "result": result}}))
    service = {"metadata": {"namespace": "monitoring", "name": "prometheus"}, "spec": {"ports": [{"port": 9090}]}}
    return Reply(json.dumps({"items": [service]}))


def write_config(path: Path, cluster: dict[str, Any], encoding: str = "utf-8", **user: Any) -> Path:
    document = {
        "current-context": "prød",
        "clusters": [{"name": "prod", "cluster": cluster}],
        "users": [{"name": "me", "user": {"token": "secret", **user}}],
        "contexts": [{"name": "prød", "context": {"cluster": "prod", "user": "me"}}],
    }
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(document, ensure_ascii=False), encoding)
    return path


def search(config: Path) -> str:
    client, name, _ = discover_prometheus(KubernetesClient(kubeconfig=config, attempts=1), {}, NOW, (), None)
    client.close()
    return name


def record(requests: list[ReceivedRequest]) -> Any:
    return lambda request: requests.append(request) or answer(request)


@contextmanager
def serve_tunnel(port: int) -> Iterator[tuple[int, list[bytes]]]:
    """Serve as an HTTP and SOCKS 5 proxy that leads to one local port. Yield its port and the requested targets."""
    targets = []

    def copy(source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                sink.sendall(data)
            sink.shutdown(socket.SHUT_RDWR)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            target = self.request.recv(4096)
            is_socks = target[0] == 5
            if is_socks:
                self.request.sendall(b"\5\0")
                target = self.request.recv(4096)
            targets.append(target)
            self.request.sendall(b"\5\0\0\1" + bytes(6) if is_socks else b"HTTP/1.1 200 OK\r\n\r\n")
            with socket.create_connection(("127.0.0.1", port)) as upstream:
                threading.Thread(target=copy, args=(upstream, self.request), daemon=True).start()
                copy(self.request, upstream)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield server.server_address[1], targets
        server.shutdown()


@pytest.mark.external("openssl")
@pytest.mark.parametrize("scheme", ["http", "socks5"])
def test_search_uses_the_proxy_and_the_tls_server_name(scheme: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("NO_PROXY", "*")  # It does not apply to proxy-url.
    certificate = make_certificate(tmp_path)
    with serve_http(answer, certificate) as url, serve_tunnel(int(url.rpartition(":")[2])) as (port, targets):
        cluster = {
            "server": url.replace("127.0.0.1", "localhost"),
            "certificate-authority": certificate[0].name,
            "proxy-url": f"{scheme}://127.0.0.1:{port}",
        }
        with pytest.raises(BadInput, match="certificate"):
            search(write_config(tmp_path / "config", cluster))
        targets.clear()
        config = write_config(tmp_path / "config", cluster | {"tls-server-name": "127.0.0.1"})
        assert search(config) == "monitoring/prometheus"
    assert targets
    assert all(b"localhost" in target for target in targets)


@pytest.mark.external("openssl")
def test_server_of_another_authority_gets_no_request(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    authority, _ = make_certificate(tmp_path / "other")
    requests: list[ReceivedRequest] = []
    with serve_http(record(requests), make_certificate(tmp_path)) as url:
        cluster = {"server": url, "certificate-authority": str(authority)}
        with pytest.raises(BadInput, match="certificate"):
            search(write_config(tmp_path / "config", cluster))
        with pytest.raises(BadInput, match="remove insecure-skip-tls-verify"):
            search(write_config(tmp_path / "config", cluster | {"insecure-skip-tls-verify": True}))
        with pytest.raises(BadInput, match="without quotes"):
            search(write_config(tmp_path / "config", {"server": url, "insecure-skip-tls-verify": "false"}))
        assert not requests
        assert search(write_config(tmp_path / "config", {"server": url, "insecure-skip-tls-verify": True}))


@pytest.mark.external("openssl")
def test_certificates_need_no_key_identifiers_but_are_verified(tmp_path: Path, monkeypatch) -> None:
    strict = ssl.create_default_context()
    strict.verify_flags |= ssl.VERIFY_X509_STRICT  # the default since Python 3.13
    monkeypatch.setattr("urllib3.util.create_urllib3_context", lambda: strict)
    context = http_helpers.create_tls_context(str(make_certificate(tmp_path)[0]))
    assert not context.verify_flags & ssl.VERIFY_X509_STRICT
    assert (context.verify_mode, context.check_hostname) == (ssl.CERT_REQUIRED, True)


def test_every_request_impersonates_and_keeps_the_gateways_prefix(tmp_path: Path) -> None:
    requests: list[ReceivedRequest] = []
    user = {"as": "viewer", "as-groups": ["readers"], "as-user-extra": {"acme.com/project": ["shop"]}}
    with serve_http(record(requests)) as url:
        search(write_config(tmp_path / "config", {"server": f"{url}/k8s/clusters/c-1"}, **user))
    assert len(requests) == 2
    for request in requests:
        assert request.path.startswith("/k8s/clusters/c-1/api/v1/")
        assert request.headers["authorization"] == "Bearer secret"
        assert request.headers["impersonate-user"] == "viewer"
        assert request.headers["impersonate-group"] == "readers"
        assert request.headers["impersonate-extra-acme.com%2fproject"] == "shop"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_empty_and_missing_files_are_skipped(encoding: str, tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "empty").write_text("# nothing\n")
    write_config(tmp_path / "prod", {"server": "http://127.0.0.1:1"}, encoding)
    write_config(tmp_path / "later", {"server": "http://127.0.0.1:2"})
    monkeypatch.setenv("KUBECONFIG", os.pathsep.join(f"~/{name}" for name in ("empty", "gone", "prod", "later")))
    assert kubeconfig.load_configuration(None, None).host == "http://127.0.0.1:1"


def test_service_account_never_replaces_a_kubeconfig_or_a_named_context(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setattr(kubeconfig, "_SERVICE_ACCOUNT_TOKEN", tmp_path)
    with pytest.raises(BadInput, match="kubeconfig not found"):
        kubeconfig.load_configuration(None, "prød")
    write_config(tmp_path / ".kube/config", {"server": "http://127.0.0.1:1"})
    assert {kubeconfig.load_configuration(None, name).host for name in (None, "prød")} == {"http://127.0.0.1:1"}


@pytest.mark.parametrize("source", ["kubernetes", "prometheus", "openwhisk"])
def test_response_is_limited_after_decompression(source: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(http_helpers, "MAX_RESPONSE_BYTES", 1 << 20)
    reply = Reply(gzip.compress(b" " * (2 << 20)), headers={"Content-Encoding": "gzip"})

    def request(url: str) -> None:
        if source == "kubernetes":
            KubernetesClient(kubeconfig=write_config(tmp_path / "config", {"server": url})).list("/api/v1/pods")
        elif source == "prometheus":
            with closing(PrometheusClient(url)) as prometheus:
                prometheus("up", NOW, NOW + timedelta(hours=1), timedelta(minutes=1))
        else:
            with closing(OpenWhiskClient(url, "guest", ApiKey("a:b", "the settings"))) as openwhisk:
                list(openwhisk(NOW, NOW + timedelta(hours=1), tmp_path))

    with serve_http(lambda _: reply) as url, pytest.raises(SourceError, match="1 MiB") as raised:
        request(url)
    assert raised.value.reason == "too_large"


def test_prometheus_is_given_up_if_every_response_is_too_large(monkeypatch) -> None:
    monkeypatch.setattr(http_helpers, "MAX_RESPONSE_BYTES", 1000)
    is_fatal = []
    with serve_http(lambda _: Reply(b" " * 2000)) as url, closing(PrometheusClient(url)) as prometheus:
        for _ in range(3):
            with pytest.raises(SourceError) as raised:
                prometheus("up", NOW, NOW + timedelta(hours=1), timedelta(minutes=1))
            is_fatal.append(raised.value.affects_all_queries)
    assert is_fatal == [False, False, True]


def test_list_without_an_end_is_rejected(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(kubernetes, "MAX_LIST_PAGES", 5)

    def reply(request: ReceivedRequest) -> Reply:
        return Reply(json.dumps({"items": [], "metadata": {"continue": request.query.get("continue", "") + "x"}}))

    with serve_http(reply) as url, pytest.raises(SourceError) as raised:
        KubernetesClient(kubeconfig=write_config(tmp_path / "config", {"server": url})).list("/api/v1/pods")
    assert raised.value.reason == "too_large"
