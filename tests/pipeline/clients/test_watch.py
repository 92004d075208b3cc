"""Tests of the list-then-watch loop: events, relisting and backoff."""

import json
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from pathlib import Path

import msgspec
import pytest

from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.watch import Watcher
from pipeline.errors import SourceError, TemporaryError
from testbed.fakes.kube_objects import node
from testbed.fakes.kube_server import KubeServer, serving, status

NODES = "/api/v1/nodes"


class Recorder:
    """Records the watcher's callbacks and the resulting set of object names."""

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.replaced: list[set[str]] = []
        self.events: list[tuple[str, str]] = []
        self.errors: list[str] = []
        self.fail_on = ""

    def replace(self, items: Sequence[msgspec.Raw]) -> None:
        self.names = {self._name(item) for item in items}
        self.replaced.append(set(self.names))

    def event(self, kind: str, item: msgspec.Raw) -> None:
        name = self._name(item)
        if name == self.fail_on:
            self.fail_on = ""
            raise KeyError("s3cret")
        self.events.append((kind, name))
        (self.names.discard if kind == "DELETED" else self.names.add)(name)

    def error(self, error: Exception) -> None:
        self.errors.append(error.reason if isinstance(error, SourceError) else type(error).__name__)

    @staticmethod
    def _name(item: msgspec.Raw) -> str:
        return str(json.loads(bytes(item))["metadata"]["name"])


@pytest.fixture
def server() -> Iterator[KubeServer]:
    with serving({NODES: [node("a"), node("b")]}) as running:
        yield running


@pytest.fixture
def recorder() -> Recorder:
    return Recorder()


@pytest.fixture
def watcher(server: KubeServer, recorder: Recorder, tmp_path: Path) -> Iterator[Watcher]:
    client = KubernetesClient(
        kubeconfig=server.kubeconfig(tmp_path), page=1, timeout=timedelta(seconds=5), attempts=1
    )
    instance = Watcher(
        client,
        NODES,
        on_replace=recorder.replace,
        on_event=recorder.event,
        on_error=recorder.error,
        backoff=(0.01, 0.05),
        seconds=20,
    )
    thread = instance.start()
    yield instance
    instance.stop()
    thread.join(10)
    assert not thread.is_alive(), "stop() must end the loop"


def until(condition: Callable[[], bool]) -> None:
    """Wait until a condition is true."""
    end = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < end, "did not happen"
        time.sleep(0.005)


def test_lists_then_dispatches_events(server: KubeServer, recorder: Recorder, watcher: Watcher) -> None:
    assert watcher.synced.wait(20)
    assert recorder.replaced == [{"a", "b"}]
    server.event(NODES, "ADDED", node("c"))
    server.event(NODES, "BOOKMARK", {"kind": "Node", "metadata": {"name": "no object"}})
    server.event(NODES, "MODIFIED", node("a"))
    server.event(NODES, "DELETED", node("b"))
    until(lambda: len(recorder.events) == 3)
    assert recorder.events == [("ADDED", "c"), ("MODIFIED", "a"), ("DELETED", "b")]
    assert recorder.names == {"a", "c"}
    assert (recorder.errors, watcher.failures) == ([], 0)


def test_resumes_from_last_version(server: KubeServer, recorder: Recorder, watcher: Watcher) -> None:
    def watched() -> list[str]:
        return [query["resourceVersion"] for _, query in server.requests if "watch" in query]

    until(lambda: len(watched()) == 1)
    server.event(NODES, "ADDED", node("c"))
    last = server.event(NODES, "BOOKMARK", {"kind": "Node"})
    until(lambda: watcher._version == str(last))
    server.end_watches()
    until(lambda: len(watched()) > 1)
    assert set(watched()) == {"1000", str(last)}, "a bookmark moves the version on"
    server.event(NODES, "ADDED", node("d"))
    until(lambda: len(recorder.events) == 2)
    assert len(recorder.replaced) == 1, "nothing was missed, so no relist is needed"
    assert recorder.events == [("ADDED", "c"), ("ADDED", "d")]


def test_relists_after_version_expires(server: KubeServer, recorder: Recorder, watcher: Watcher) -> None:
    until(lambda: any("watch" in query for _, query in server.requests))
    server.event(NODES, "ADDED", node("c"))
    until(lambda: "c" in recorder.names)
    server.put(NODES, [node("b"), node("z")])
    server.version, server.oldest = 5000, 5000
    server.end_watches()
    until(lambda: len(recorder.replaced) == 2)
    assert recorder.names == {"b", "z"}
    assert recorder.errors == ["gone"]
    server.event(NODES, "ADDED", node("y"))
    until(lambda: "y" in recorder.names)
    assert [query["resourceVersion"] for _, query in server.requests if "watch" in query][-1] == "5000"


def test_retries_failed_list_without_partial_replace(server: KubeServer, recorder: Recorder, tmp_path: Path) -> None:
    server.script = [status(500), None, "half", (200, b"<html>", "text/html"), None, status(403)]
    client = KubernetesClient(
        kubeconfig=server.kubeconfig(tmp_path), page=1, timeout=timedelta(seconds=5), attempts=1
    )
    watcher = Watcher(
        client,
        NODES,
        on_replace=recorder.replace,
        on_event=recorder.event,
        on_error=recorder.error,
        backoff=(0.01, 0.02),
    )
    assert watcher.staleness() == float("inf")
    thread = watcher.start()
    until(watcher.synced.is_set)
    watcher.stop()
    thread.join(10)
    assert recorder.errors == ["status_500", "half_page", "not_json", "status_403"]
    assert recorder.replaced == [{"a", "b"}]


def test_relists_after_callback_raises(server: KubeServer, recorder: Recorder, watcher: Watcher) -> None:
    until(lambda: any("watch" in query for _, query in server.requests))
    recorder.fail_on = "c"
    server.event(NODES, "ADDED", node("c"))
    until(lambda: len(recorder.replaced) == 2)
    assert recorder.errors == ["KeyError"]
    assert watcher.last_error == "KeyError", "the message of an arbitrary exception may contain secrets"


def test_staleness_counts_from_last_contact(server: KubeServer, recorder: Recorder, tmp_path: Path) -> None:
    now = [100.0]
    client = KubernetesClient(kubeconfig=server.kubeconfig(tmp_path), timeout=timedelta(seconds=5))
    watcher = Watcher(client, NODES, on_replace=recorder.replace, on_event=recorder.event, clock=lambda: now[0])
    thread = watcher.start()
    assert watcher.synced.wait(20)
    now[0] = 130.0
    assert watcher.staleness() == 30.0
    server.event(NODES, "BOOKMARK", {"kind": "Node"})
    until(lambda: watcher.staleness() == 0.0)
    watcher.stop()
    thread.join(10)


class RecordingStop(threading.Event):
    """A stop event that records the timeouts passed to `wait`, and sets itself after a number of calls."""

    def __init__(self, after: int) -> None:
        super().__init__()
        self.waits: list[float] = []
        self._after = after

    def wait(self, timeout: float | None = None) -> bool:
        self.waits.append(timeout or 0.0)
        if len(self.waits) == self._after:
            self.set()
        return self.is_set()


@pytest.mark.parametrize(
    ("jitter", "expected"), [(1.0, [1, 2, 4, 8, 10, 10]), (0.0, [0.5, 1, 2, 4, 5, 5])], ids=["longest", "shortest"]
)
def test_backoff_grows_to_maximum(
    server: KubeServer, recorder: Recorder, tmp_path: Path, jitter: float, expected: list[float]
) -> None:
    server.script = [(403, b"", "text/plain")] * 6
    stop = RecordingStop(6)
    Watcher(
        KubernetesClient(kubeconfig=server.kubeconfig(tmp_path), timeout=timedelta(seconds=5)),
        NODES,
        on_replace=recorder.replace,
        on_event=recorder.event,
        backoff=(1.0, 10.0),
        stop=stop,
        jitter=lambda: jitter,
    ).run()
    assert stop.waits == expected


def test_honors_retry_after(server: KubeServer, recorder: Recorder, tmp_path: Path) -> None:
    class BusySource:
        def list(self, path: str, **_: str) -> object:
            raise TemporaryError("kubernetes", "status_429", "busy", delay=7.0)

    stop = RecordingStop(1)
    Watcher(
        BusySource(),  # type: ignore[arg-type]
        NODES,
        on_replace=recorder.replace,
        on_event=recorder.event,
        backoff=(0.1, 60.0),
        stop=stop,
    ).run()
    assert stop.waits == [7.0]


def test_backs_off_when_watch_ends_immediately(server: KubeServer, recorder: Recorder, tmp_path: Path) -> None:
    empty = (200, b"", "application/json")
    server.script = [None, *[empty] * 3]
    stop = RecordingStop(3)
    Watcher(
        KubernetesClient(kubeconfig=server.kubeconfig(tmp_path), timeout=timedelta(seconds=5)),
        NODES,
        on_replace=recorder.replace,
        on_event=recorder.event,
        on_error=recorder.error,
        backoff=(1.0, 10.0),
        stop=stop,
        jitter=lambda: 1.0,
    ).run()
    assert recorder.errors == ["watch_ended"] * 3
    assert stop.waits == [1, 2, 4]
    assert len(recorder.replaced) == 1
