"""Tests that the three clients handle throttling, proxies and credentials alike."""

import json
import logging
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from pipeline.clients import kubeconfig
from pipeline.clients.failures import parse_retry_after
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.openwhisk import OpenWhiskClient, read_key
from pipeline.clients.prometheus import PrometheusClient
from pipeline.errors import BadInput, SourceError
from testbed.fakes.http_server import ReceivedRequest, Reply, serve_http

NOW = datetime(2026, 1, 1, tzinfo=UTC)
SECRET = "s3cret-value"
#: A body that each client accepts as an empty result.
EMPTY = Reply('{"items": [], "activations": 0, "status": "success", "data": {"result": []}}')
Request = Callable[[], object]


def write_kubeconfig(directory: Path, url: str, user: dict[str, Any]) -> Path:
    document = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [{"name": "c", "cluster": {"server": url}}],
        "users": [{"name": "u", "user": user}],
    }
    (directory / "kubeconfig").write_text(json.dumps(document))
    return directory / "kubeconfig"


@pytest.fixture
def waits() -> list[float]:
    return []


@pytest.fixture(params=["kubernetes", "prometheus", "openwhisk"])
def connect(request, tmp_path: Path, waits: list[float]) -> Callable[[str], Request]:
    """Return a function that connects one kind of client, with its credentials in the file ``secret``."""
    file = tmp_path / "secret"
    file.write_text(f"me:{SECRET}\n")

    def build(url: str) -> Request:
        options: dict[str, Any] = {"sleep": waits.append, "timeout": timedelta(seconds=30)}
        if request.param == "kubernetes":
            config = write_kubeconfig(tmp_path, url, {"tokenFile": str(file)})
            kubernetes = KubernetesClient(kubeconfig=config, **options)
            return lambda: kubernetes.list("/api/v1/nodes")
        if request.param == "prometheus":
            prometheus = PrometheusClient(url, token_file=file, **options)
            return lambda: prometheus.instant("up")
        openwhisk = OpenWhiskClient(url, "guest", read_key(file=file), insecure=True, **options)
        request.addfinalizer(openwhisk.close)
        return lambda: openwhisk.count(NOW, NOW)

    return build


def failure(connect: Callable[[str], Request], reply: Callable[[ReceivedRequest], Reply]) -> SourceError:
    with serve_http(reply) as url, pytest.raises(SourceError) as caught:
        connect(url)()
    return caught.value


def test_waits_as_asked_and_retries_other_temporary_failures(connect, waits):
    throttled = [Reply("", status, {"Retry-After": "3"}) for status in (429, 503, 429, 503)]
    replies = iter([Reply("", 502), *throttled, EMPTY])
    with serve_http(lambda _: next(replies)) as url:
        connect(url)()
    assert [int(wait) for wait in waits] == [0, 3, 3, 3, 3]


def test_gives_up_if_the_wait_exceeds_the_timeout(connect, waits):
    error = failure(connect, lambda _: Reply("", 429, {"Retry-After": "31"}))
    assert (error.reason, waits) == ("status_429", [])
    assert "31 s" in str(error)


@pytest.mark.parametrize(
    ("value", "seconds"),
    [("120", 120), ("Thu, 01 Jan 2026 00:00:07 GMT", 7), ("Wed, 31 Dec 2025 00:00:00 GMT", 0), ("-1", None)],
)
def test_retry_after_is_seconds_or_a_date_on_the_servers_clock(value, seconds):
    assert parse_retry_after({"Retry-After": value, "Date": "Thu, 01 Jan 2026 00:00:00 GMT"}) == seconds


@pytest.mark.parametrize("status", [200, 403, 404, 502])
def test_names_a_proxy_that_answers_in_place_of_the_server(connect, status):
    assert "proxy" in str(failure(connect, lambda _: Reply("<html><title>Sign in</title></html>", status)))


def test_redirect_names_its_target_without_the_query(connect):
    error = failure(connect, lambda _: Reply("", 302, {"Location": "https://sso.invalid/login?state=abcdef"}))
    assert (error.reason, "sso.invalid/login" in str(error), "abcdef" in str(error)) == ("redirect", True, False)


def test_echoed_credentials_are_removed(connect):
    sent = []

    def reply(request: ReceivedRequest) -> Reply:
        sent.append(request.headers["authorization"].split()[1])
        return Reply(f"no access for {sent[0]}", 403)

    message = str(failure(connect, reply))
    assert "no access for ***" in message and sent[0] not in message


def test_uses_rotated_credentials(connect, tmp_path):
    seen: list[str] = []

    def reply(request: ReceivedRequest) -> Reply:
        seen.append(request.headers["authorization"])
        return Reply("", 401) if len(seen) > 1 and seen[-1] == seen[0] else EMPTY

    with serve_http(reply) as url:
        send = connect(url)
        send()
        (tmp_path / "secret").write_text("me:rotated")
        send()
    assert seen[-1] != seen[0]


def test_proxys_404_does_not_mean_that_a_kubernetes_resource_is_absent(tmp_path):
    with serve_http(lambda _: Reply("<html></html>", 404)) as url, pytest.raises(SourceError) as caught:
        KubernetesClient(kubeconfig=write_kubeconfig(tmp_path, url, {})).list("/apis/example/v1/things")
    assert caught.value.reason == "proxy"


@pytest.mark.parametrize(
    "command",
    [
        ["no-such-login-program"],
        ["sh", "-c", f"echo token={SECRET} >&2; exit 1"],
        ["sh", "-c", f"echo {SECRET}"],
        ["sh", "-c", "echo '{\"status\": {}}'"],
        ["sleep", "60"],
    ],
)
def test_failed_credential_plugin_is_one_line_without_its_output(command, tmp_path, monkeypatch, capfd, caplog):
    monkeypatch.setattr(kubeconfig, "PLUGIN_TIMEOUT_S", 0.1)
    plugin = {"apiVersion": "client.authentication.k8s.io/v1", "command": command[0], "args": command[1:]}
    with caplog.at_level(logging.DEBUG), pytest.raises(BadInput, match=r"credential plugin \S+ failed") as caught:
        KubernetesClient(kubeconfig=write_kubeconfig(tmp_path, "http://127.0.0.1:9", {"exec": plugin}))
    assert SECRET not in f"{caught.value}{caplog.text}{capfd.readouterr()}"


def test_malformed_kubeconfig_entry_is_not_quoted(tmp_path):
    path = write_kubeconfig(tmp_path, "http://127.0.0.1:9", {})
    path.write_text(path.read_text().replace('"user": {}', f'"token": "{SECRET}"'))
    with pytest.raises(BadInput) as caught:
        KubernetesClient(kubeconfig=path)
    assert SECRET not in str(caught.value)
