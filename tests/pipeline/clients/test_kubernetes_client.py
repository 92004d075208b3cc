"""Tests of the Kubernetes client against a fake API server that injects faults."""

import base64
import json
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import msgspec
import pytest
from kubernetes.config import incluster_config, kube_config

from pipeline.clients import kubeconfig
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import BadInput, PermanentError, SourceError, TemporaryError
from testbed.fakes.http_server import Reply, serve_http
from testbed.fakes.kube_objects import node
from testbed.fakes.kube_server import HTML, KubeServer, serving, status

NODES = "/api/v1/nodes"
Connect = Callable[..., KubernetesClient]


@pytest.fixture
def server() -> Iterator[KubeServer]:
    with serving({NODES: [node(f"n{i}") for i in range(25)]}) as running:
        yield running


@pytest.fixture
def connect(server: KubeServer, tmp_path: Path) -> Connect:
    def make(page: int = 10, timeout: float = 5.0, token: str | None = None) -> KubernetesClient:
        config = server.kubeconfig(tmp_path, token)
        return KubernetesClient(kubeconfig=config, page=page, timeout=timedelta(seconds=timeout), attempts=1)

    return make


def names(items: tuple[msgspec.Raw, ...]) -> list[str]:
    return [json.loads(bytes(item))["metadata"]["name"] for item in items]


ALL = [f"n{i}" for i in range(25)]


@pytest.mark.parametrize("page", [1, 7, 24, 25, 26, 500])
def test_lists_all_pages_in_order(server: KubeServer, connect: Connect, page: int) -> None:
    listing = connect(page=page).list(NODES)
    assert names(listing.items) == ALL
    assert listing.resource_version == "1000"
    assert len(server.requests) == -(-25 // page)
    assert all(query["limit"] == str(page) for _, query in server.requests)


@pytest.mark.parametrize("depth", [900, 9000])
def test_deeply_nested_object_fails_neither_list_nor_watch(server: KubeServer, connect: Connect, depth: int) -> None:
    text = '"' + "{[" * 200 + "\\"
    nested = '{"f:]":' * depth + "{}" + "}" * depth
    item = f'{{"text":{json.dumps(text)},"metadata":{{"managedFields":[{nested},{nested}],"name":"deep"}}}}'
    server.script = [(200, f'{{"items":[{item},{json.dumps(node("n"))}]}}'.encode(), "application/json")]
    assert names(connect().list(NODES).items) == ["deep", "n"]
    server.raw_event(NODES, f'{{"type":"ADDED","object":{item}}}'.encode())
    [event] = connect().watch(NODES, "1000", seconds=1)
    assert json.loads(bytes(event.object))["text"] == text


@pytest.mark.parametrize(
    ("written", "read"),
    [
        (rb"\ud800", "\ufffd"),
        (rb"\uDC00\ud83d\ude00", "\ufffd\U0001f600"),
        (b"\xff", "\ufffd"),
        (rb"\\ud800", r"\ud800"),
    ],
)
def test_invalid_unicode_fails_no_list(server: KubeServer, connect: Connect, written: bytes, read: str) -> None:
    server.script = [(200, b'{"items":[{"text":"%b"}]}' % written, "application/json")]
    [item] = connect().list(NODES).items
    assert json.loads(bytes(item)) == {"text": read}


def test_sends_selectors_with_every_page(server: KubeServer, connect: Connect) -> None:
    connect().list(NODES, label_selector="a=b,c in (d)", field_selector="spec.nodeName!=")
    assert len(server.requests) == 3
    for _, query in server.requests:
        assert (query["labelSelector"], query["fieldSelector"]) == ("a=b,c in (d)", "spec.nodeName!=")


def test_expired_page_restarts_list(server: KubeServer, connect: Connect) -> None:
    server.expire = 1
    assert names(connect().list(NODES).items) == ALL
    starts = [query.get("continue") for _, query in server.requests]
    assert starts == [None, "10", None, "10", "20"]


def test_last_attempt_is_unpaginated(server: KubeServer, connect: Connect) -> None:
    server.expire = 1000
    assert names(connect().list(NODES).items) == ALL
    assert "limit" not in server.requests[-1][1]
    assert len(server.requests) == 5


def test_gives_up_after_three_expired_lists(server: KubeServer, connect: Connect) -> None:
    server.script = [status(410, "too old", "Expired")] * 9
    with pytest.raises(TemporaryError) as caught:
        connect().list(NODES)
    assert caught.value.reason == "gone"
    assert len(server.requests) == 3


@pytest.mark.parametrize(
    ("response", "kind", "reason"),
    [
        (HTML, PermanentError, "not_json"),
        ((200, b'{"kind": "Pod"}', "application/json"), PermanentError, "not_a_list"),
        ((200, b'{"items": 3}', "application/json"), PermanentError, "not_a_list"),
        ((200, b"[]", "application/json"), PermanentError, "not_a_list"),
        ((200, b"", "application/json"), PermanentError, "not_json"),
        ((200, b"[" * 100_000 + b"]" * 100_000, "application/json"), PermanentError, "not_json"),
        ((200, b'{"items": [{]}', "application/json"), PermanentError, "not_json"),
        ((302, b"", "text/html"), PermanentError, "redirect"),
        (status(403, 'nodes is forbidden: User "x" cannot list', "Forbidden"), PermanentError, "status_403"),
        (status(404), PermanentError, "status_404"),
        (status(429), TemporaryError, "status_429"),
        (status(500, "etcd failed"), TemporaryError, "status_500"),
        ((503, b"<html>gateway</html>", "text/html"), TemporaryError, "status_503"),
        ("half", TemporaryError, "half_page"),
    ],
)
@pytest.mark.parametrize("good_pages", [0, 1, 2])
def test_failed_page_fails_whole_list(
    server: KubeServer, connect: Connect, response: object, kind: type[SourceError], reason: str, good_pages: int
) -> None:
    server.script = [None] * good_pages + [response]
    with pytest.raises(kind) as caught:
        connect().list(NODES)
    assert caught.value.reason == reason
    assert caught.value.source == "kubernetes"
    assert server.url + NODES in str(caught.value)
    assert "\n" not in str(caught.value)


def test_error_includes_server_message(server: KubeServer, connect: Connect) -> None:
    server.script = [status(403, 'nodes is forbidden: User "x" cannot list', "Forbidden")]
    with pytest.raises(PermanentError, match='User "x" cannot list'):
        connect().list(NODES)


@pytest.mark.parametrize("code", [401, 403, 500])
@pytest.mark.slow
def test_slow_error_body_is_not_awaited(tmp_path: Path, code: int) -> None:
    body = json.dumps({"kind": "Status", "message": "detail from the server"}).encode()
    for trickle, has_detail in ((0.0, True), (0.05, False)):
        with serve_http(lambda _, t=trickle: Reply(body, code, trickle=t)) as url:  # type: ignore[misc]
            cluster = {"name": "c", "cluster": {"server": url}}
            context = {"name": "c", "context": {"cluster": "c", "user": "u"}}
            (tmp_path / "config").write_text(json.dumps({
                "clusters": [cluster], "contexts": [context], "users": [{"name": "u", "user": {}}],
                "current-context": "c",
            }))  # fmt: skip
            client = KubernetesClient(
                kubeconfig=tmp_path / "config", timeout=timedelta(seconds=0.5 if trickle else 30)
            )
            with pytest.raises(SourceError, match=f"status {code}") as caught:
                client.get(NODES)
        assert ("detail from the server" in str(caught.value)) == has_detail


@pytest.mark.parametrize("fault", ["hang", "trickle"])
def test_silent_or_slow_server_times_out(server: KubeServer, connect: Connect, fault: str) -> None:
    server.script = [fault]
    with pytest.raises(TemporaryError) as caught:
        connect(timeout=0.2).list(NODES)
    assert caught.value.reason == "timeout"


def test_unreachable_server_raises_connection_error(server: KubeServer, connect: Connect) -> None:
    client = connect()
    server.close()
    with pytest.raises(TemporaryError) as caught:
        client.list(NODES)
    assert caught.value.reason == "connection"


def test_null_items_are_an_empty_list(server: KubeServer, connect: Connect) -> None:
    server.script = [(200, b'{"items": null, "metadata": {"resourceVersion": "7"}}', "application/json")]
    listing = connect().list(NODES)
    assert (listing.items, listing.resource_version) == ((), "7")


def test_malformed_real_body_gives_short_error(server: KubeServer, connect: Connect, real: Path) -> None:
    body = (real / "node_aks_malformed_ruby_hash.txt").read_bytes()
    server.script = [(200, body, "application/json")]
    with pytest.raises(PermanentError) as caught:
        connect().list(NODES)
    assert caught.value.reason == "not_json"
    assert len(str(caught.value)) < 200


class TestCredentials:
    def test_reloads_rotated_token(self, server: KubeServer, connect: Connect, tmp_path: Path) -> None:
        server.token = "first"
        client = connect(token="first")
        assert names(client.list(NODES).items) == ALL
        for token in ("second", "third"):
            server.token = token
            (tmp_path / "token").write_text(token)
            assert names(client.list(NODES).items) == ALL

    def test_wrong_token_is_retried_once_and_not_shown(self, server: KubeServer, connect: Connect) -> None:
        server.token = "right"
        with pytest.raises(PermanentError) as caught:
            connect(token="s3cret-wrong").list(NODES)
        assert caught.value.reason == "status_401"
        assert len(server.requests) == 2
        assert "s3cret" not in str(caught.value)

    def test_token_is_redacted_from_server_message(self, server: KubeServer, connect: Connect) -> None:
        server.script = [status(403, "token s3cret-token may not")]
        with pytest.raises(PermanentError, match=r"token .* may not") as caught:
            connect(token="s3cret-token").list(NODES)
        assert "s3cret-token" not in str(caught.value)

    def test_watch_reloads_credentials(self, server: KubeServer, connect: Connect, tmp_path: Path) -> None:
        server.token = "first"
        client = connect(token="first")
        server.token = "second"
        (tmp_path / "token").write_text("second")
        server.event(NODES, "ADDED", node("new"))
        assert [event.type for event in client.watch(NODES, "1000", seconds=1)] == ["ADDED"]

    def test_deleted_kubeconfig_raises_source_error(
        self, server: KubeServer, connect: Connect, tmp_path: Path
    ) -> None:
        server.token = "first"
        client = connect(token="first")
        server.token = "second"
        (tmp_path / "kubeconfig").unlink()
        with pytest.raises(PermanentError) as caught:
            client.list(NODES)
        assert caught.value.reason == "credentials"

    def test_reruns_credential_plugin(self, server: KubeServer, tmp_path: Path) -> None:
        server.token = "first"
        path = server.kubeconfig(tmp_path)
        config = json.loads(path.read_text())
        credential = {"apiVersion": "client.authentication.k8s.io/v1", "kind": "ExecCredential"}
        template = json.dumps({**credential, "status": {"token": "@"}})
        program = tmp_path / "login"
        program.write_text(f"#!/bin/sh\nsed s/@/$(cat {tmp_path}/token)/ <<'X'\n{template}\nX\n")
        program.chmod(0o700)
        command = {"apiVersion": credential["apiVersion"], "command": str(program), "interactiveMode": "Never"}
        config["users"][0]["user"] = {"exec": command}
        path.write_text(json.dumps(config))
        client = KubernetesClient(kubeconfig=path, page=10)
        assert names(client.list(NODES).items) == ALL
        server.token = "second"
        (tmp_path / "token").write_text("second")
        assert names(client.list(NODES).items) == ALL

    def test_uses_service_account_in_cluster(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        token, certificate = tmp_path / "token", tmp_path / "ca.crt"
        token.write_text("pod-token")
        certificate.write_text("certificate")
        monkeypatch.delenv("KUBECONFIG", raising=False)
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "10.96.0.1")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "443")
        monkeypatch.setattr(kubeconfig, "_SERVICE_ACCOUNT_TOKEN", token)
        monkeypatch.setattr(incluster_config, "SERVICE_TOKEN_FILENAME", str(token))
        monkeypatch.setattr(incluster_config, "SERVICE_CERT_FILENAME", str(certificate))
        config = kubeconfig.load_configuration(None, None)
        assert config.host == "https://10.96.0.1:443"
        assert config.auth_settings()["BearerToken"]["value"].lower() == "bearer pod-token"

    @pytest.mark.parametrize(
        "text",
        [
            None,
            "",
            "a: [",
            "just words",
            "[1]",
            "apiVersion: v1",
            "{contexts: 3, current-context: a, clusters: [], users: []}",
            "{contexts: [{name: a, context: {cluster: b, user: c}}], current-context: zz, clusters: [], users: []}",
        ],
    )
    def test_invalid_kubeconfig_error_names_file(self, tmp_path: Path, text: str | None) -> None:
        path = tmp_path / "config.yaml"
        if text is not None:
            path.write_text(text)
        with pytest.raises(BadInput, match=r"config\.yaml") as caught:
            KubernetesClient(kubeconfig=path)
        assert "\n" not in str(caught.value)

    def test_uses_kubeconfig_variable(
        self, server: KubeServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv("KUBECONFIG", str(server.kubeconfig(tmp_path)))
        assert KubernetesClient().host == server.url

    def test_reports_missing_kubeconfig(
        self, server: KubeServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.delenv("KUBECONFIG", raising=False)
        monkeypatch.setenv("HOME", str(tmp_path))
        with pytest.raises(BadInput, match=r"~/\.kube/config: kubeconfig not found"):
            KubernetesClient()
        monkeypatch.delenv("HOME")
        monkeypatch.setattr(os, "getuid", lambda: 2**31 - 3)  # a user without a passwd entry
        with pytest.raises(BadInput, match=r"~/\.kube/config: kubeconfig not found"):
            KubernetesClient()
        monkeypatch.setenv("KUBECONFIG", f"{tmp_path / 'none'}{os.pathsep}{server.kubeconfig(tmp_path)}")
        assert KubernetesClient().host == server.url

    def test_password_in_url_is_not_shown(self, server: KubeServer, tmp_path: Path) -> None:
        path = server.kubeconfig(tmp_path)
        path.write_text(path.read_text().replace("http://", "http://user:s3cret@"))
        client = KubernetesClient(kubeconfig=path)
        assert client.host == server.url
        server.script = [status(403)]
        with pytest.raises(SourceError) as caught:
            client.list(NODES)
        assert "s3cret" not in str(caught.value)


class TestWatch:
    def test_streams_events_until_server_ends_watch(self, server: KubeServer, connect: Connect) -> None:
        stream = connect().watch(NODES, "1000", seconds=30)
        events = iter(stream)
        server.event(NODES, "ADDED", node("a"))
        first = next(events)
        assert (first.type, json.loads(bytes(first.object))["metadata"]["name"]) == ("ADDED", "a")
        server.event(NODES, "BOOKMARK", {"kind": "Node"})
        server.event(NODES, "DELETED", node("a"))
        assert [next(events).type, next(events).type] == ["BOOKMARK", "DELETED"]
        server.end_watches()
        assert list(events) == []

    def test_starts_after_resource_version(self, server: KubeServer, connect: Connect) -> None:
        seen = server.event(NODES, "ADDED", node("old"))
        server.event(NODES, "ADDED", node("new"))
        [event] = connect().watch(NODES, str(seen), seconds=1)
        assert json.loads(bytes(event.object))["metadata"]["name"] == "new"

    def test_expired_version_event_raises_gone(self, server: KubeServer, connect: Connect) -> None:
        server.oldest = 2000
        with pytest.raises(TemporaryError) as caught:
            list(connect().watch(NODES, "1000", seconds=1))
        assert caught.value.reason == "gone"

    def test_status_410_raises_gone(self, server: KubeServer, connect: Connect) -> None:
        server.script = [status(410, "too old", "Expired")]
        with pytest.raises(TemporaryError) as caught:
            connect().watch(NODES, "1000", seconds=1)
        assert caught.value.reason == "gone"

    @pytest.mark.parametrize("line", [b"<html>", b"[]", b'{"type": "ADDED"}', b'{"type": "ERROR", "object": 5}'])
    def test_malformed_event_raises(self, server: KubeServer, connect: Connect, line: bytes) -> None:
        server.raw_event(NODES, line)
        with pytest.raises(TemporaryError) as caught:
            list(connect().watch(NODES, "1000", seconds=1))
        assert caught.value.reason == "not_json"

    def test_other_error_event_raises_watch_error(self, server: KubeServer, connect: Connect) -> None:
        server.raw_event(NODES, b'{"type": "ERROR", "object": {"code": 500, "message": "etcd"}}')
        with pytest.raises(TemporaryError, match="etcd") as caught:
            list(connect().watch(NODES, "1000", seconds=1))
        assert caught.value.reason == "watch_error"

    def test_closing_wakes_the_reader(self, server: KubeServer, connect: Connect) -> None:
        stream = connect().watch(NODES, "1000", seconds=30)
        events: list[object] = []
        reader = threading.Thread(target=lambda: events.extend(stream))
        reader.start()
        stream.close()
        reader.join(5)
        assert not reader.is_alive()
        assert events == []


def test_threads_see_complete_embedded_certificates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    content = str(tmp_path).encode()
    cluster = {"server": "https://api.example", "certificate-authority-data": base64.b64encode(content).decode()}
    config = {
        "clusters": [{"name": "c", "cluster": cluster}],
        "contexts": [{"name": "c", "context": {"cluster": "c"}}],
    }
    (tmp_path / "config").write_text(json.dumps(config))

    def open_slowly(name: str, mode: str = "r", **options: str) -> object:
        time.sleep(0.1 if "w" in mode else 0)
        return Path(name).open(mode, **options)

    def read_authority(number: int) -> bytes:
        time.sleep(0.03 * number)
        return Path(kubeconfig.load_configuration(tmp_path / "config", "c").ssl_ca_cert).read_bytes()

    monkeypatch.setattr(kube_config, "open", open_slowly, raising=False)
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(read_authority, range(3))) == 3 * [content]
