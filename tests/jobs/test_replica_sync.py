"""A replica rejects invalid downloads and delivers each decision to the writer exactly once."""

import hashlib
import itertools
import json
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx
import msgspec
import pytest

from colocation_advisor.server.main import Worker
from colocation_advisor.server.state.snapshot_loader import StateLoader
from featurestore.store.engine.database import Store
from featurestore.store.writes import decision_spool
from featurestore.store.writes.decision_spool import Spool
from interference.registry import snapshot_file
from jobs.config import Settings, load_settings
from jobs.replica_sync import Replica
from jobs.runtime import digest_headers
from jobs.runtime.status_files import WriterStatus
from testbed.fakes.admission_reviews import encode_json, review
from testbed.fakes.http_server import ReceivedRequest, Reply, serve_http
from testbed.fakes.snapshots import snapshot
from testbed.programs.processes import is_alive
from testbed.programs.waiting import wait_until
from tests.featurestore.store.test_decision_spool import decision
from tests.support.pages.serving import TIMEOUT_S, SupervisorProcess, run_supervisor, write_config
from tests.support.service import AT, serve_app
from tests.support.services.sample_snapshot import AGGRESSOR, LABELS, make_sample_snapshot, node_row, placement_row

Handler = Callable[[ReceivedRequest], Reply]


def _replica(directory: Path, url: str, statuses: list[WriterStatus]) -> Replica:
    (directory / "token").write_text("s3cret")
    settings = Settings.model_validate(
        {
            "store": {"path": directory / "store.duckdb"},
            "replica": {"writer": url, "token_file": directory / "token"},
        }
    )
    return Replica(settings.replica, settings.store, statuses.append, now=lambda: 100.0)


@pytest.fixture
def sent(tmp_path: Path) -> bytes:
    snapshot_file.write_snapshot(snapshot(AT, {}, version="sent"), tmp_path / "sent")
    return (tmp_path / "sent").read_bytes()


def _control(schema: int = 4) -> Reply:
    content = msgspec.json.encode([schema, [], [], []])
    return Reply(content, headers=digest_headers.digest_headers(digest_headers.sha256_bytes(content)))


def _signed(content: bytes) -> Reply:
    return Reply(content, headers=digest_headers.digest_headers(hashlib.sha256(content).hexdigest()))


def test_unchanged_snapshot_is_not_downloaded_after_restart(tmp_path: Path, sent: bytes) -> None:
    requests: list[ReceivedRequest] = []

    def reply(request: ReceivedRequest) -> Reply:
        requests.append(request)
        if request.path.endswith("control"):
            return _control()
        etag = request.headers.get("if-none-match")
        return Reply(status=304) if etag == f'"{hashlib.sha256(sent).hexdigest()}"' else _signed(sent)

    statuses: list[WriterStatus] = []
    with serve_http(reply) as url:
        _replica(tmp_path, url, statuses).fetch()
        _replica(tmp_path, url + "/", statuses).fetch()
    assert snapshot_file.load_snapshot(tmp_path / "store.snapshot").version == "sent"
    assert [one.exchanges["snapshot"] for one in statuses] == [{"changed": 1}, {"unchanged": 1}]
    assert [one.confirmed for one in statuses] == [100.0, 100.0]
    assert {request.headers["authorization"] for request in requests} == {"Bearer s3cret"}
    assert {request.path for request in requests} == {"/v1/replication/snapshot", "/v1/replication/control"}


def _invalid_replies(sent: bytes) -> dict[str, Reply]:
    whole = _signed(sent)
    changed = bytearray(sent)
    changed[len(sent) // 2] ^= 1
    return {
        "truncated": Reply(sent, headers=whole.headers, cut=len(sent) // 2),
        "shorter": Reply(sent[:-1], headers=whole.headers),
        "one bit changed": Reply(bytes(changed), headers=whole.headers),
        "no digest": Reply(sent),
        "a digest of another kind": Reply(sent, headers={"Repr-Digest": "md5=:AA==:"}),
        "no snapshot": _signed(b"COLOSNP0 of some other version"),
        "empty": _signed(b""),
        "an error": Reply("no", status=500, headers=whole.headers),
        "elsewhere": Reply("", status=302, headers={"Location": "/", **whole.headers}),
    }


def _file_identity(path: Path) -> tuple[int, int, bytes]:
    """Return a file's inode, modification time and content."""
    result = path.stat()
    return result.st_ino, result.st_mtime_ns, path.read_bytes()


@pytest.mark.parametrize("how", list(_invalid_replies(b"x" * 10)))
def test_invalid_snapshot_download_is_rejected(tmp_path: Path, sent: bytes, how: str) -> None:
    snapshot_file.write_snapshot(snapshot(AT, {}, version="former"), tmp_path / "store.snapshot")
    before = _file_identity(tmp_path / "store.snapshot")
    statuses: list[WriterStatus] = []
    with serve_http(
        lambda request: _control() if request.path.endswith("control") else _invalid_replies(sent)[how]
    ) as url:
        _replica(tmp_path, url, statuses).fetch()
    assert _file_identity(tmp_path / "store.snapshot") == before
    assert statuses[-1].exchanges["snapshot"] == {"failed": 1}
    assert statuses[-1].confirmed is None
    assert not list(tmp_path.glob("*.fetched")) and not list(tmp_path.glob(".*.fetched"))


def test_incompatible_snapshot_is_reported_as_unreadable(tmp_path: Path, sent: bytes) -> None:
    other = b"COLOSNP0 of some other version"
    offered, etags = [other], []

    def reply(request: ReceivedRequest) -> Reply:
        if request.path.endswith("control"):
            return _control()
        etags.append(request.headers.get("if-none-match"))
        whole = _signed(offered[0])
        return Reply(status=304) if etags[-1] == whole.headers["ETag"] else whole

    statuses: list[WriterStatus] = []
    with serve_http(reply) as url:
        replica = _replica(tmp_path, url, statuses)
        replica.fetch()
        state = StateLoader(tmp_path / "store.snapshot", "c1", lambda snapshot, cluster, at: snapshot.version)
        assert (state.unreadable, state.has_snapshot) == (True, False)
        replica.fetch()  # not downloaded again, but still counted as a failure
        assert (statuses[-1].exchanges["snapshot"], statuses[-1].confirmed) == ({"failed": 2}, None)
        offered[0] = sent
        replica.fetch()
        assert state.refresh()
        offered[0] = other
        replica.fetch()
    assert (state.unreadable, state.current.view) == (False, "sent")
    assert snapshot_file.load_snapshot(tmp_path / "store.snapshot").version == "sent"
    assert statuses[-1].exchanges["snapshot"] == {"failed": 3, "changed": 1}
    assert etags == [None, *[f'"{hashlib.sha256(body).hexdigest()}"' for body in (other, other, sent)]]


def test_incompatible_control_store_is_rejected(tmp_path: Path, sent: bytes) -> None:
    statuses: list[WriterStatus] = []
    with serve_http(lambda request: _control(99) if request.path.endswith("control") else _signed(sent)) as url:
        _replica(tmp_path, url, statuses).fetch()
    assert statuses[-1].exchanges == {"snapshot": {"changed": 1}, "control": {"failed": 1}}
    assert statuses[-1].confirmed is None


def test_a_writer_without_a_snapshot_is_no_failure(tmp_path: Path) -> None:
    statuses: list[WriterStatus] = []
    with serve_http(lambda request: _control() if request.path.endswith("control") else Reply("", status=404)) as url:
        _replica(tmp_path, url, statuses).fetch()
    assert (statuses[-1].exchanges["snapshot"], statuses[-1].confirmed) == ({"none": 1}, 100.0)


def test_decisions_stay_until_the_writer_has_them(tmp_path: Path) -> None:
    spool = Spool(tmp_path / "store.spool")
    spool.append([decision(1), decision(2)])
    spool.close()
    replies = iter([Reply("", status=503), Reply("not json"), Reply('{"accepted": 2, "refused": 0}')])
    statuses: list[WriterStatus] = []
    with serve_http(lambda _: next(replies)) as url:
        replica = _replica(tmp_path, url, statuses)
        for left in (1, 1, 0):
            replica.forward_decisions()
            assert len(list((tmp_path / "store.spool").iterdir())) == left
    assert [one.waiting > 0 for one in statuses] == [True, True, False]
    assert (statuses[-1].handed_back, statuses[-1].lost) == (2, 0)
    assert statuses[-1].exchanges == {"decisions": {"failed": 2}}


def _publish(directory: Path, version: str, busy: str) -> None:
    nodes = [node_row("a"), node_row("b")]
    placements = [placement_row("training", busy, AGGRESSOR)]
    snapshot_file.write_snapshot(
        make_sample_snapshot(version=version, nodes=nodes, placements=placements), directory / "store.snapshot"
    )


def _pod(name: str) -> dict[str, Any]:
    container = {"name": "c", "image": "x", "resources": {"requests": {"cpu": "100m"}}}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "namespace": "default", "labels": dict(LABELS)},
        "spec": {"containers": [container]},
    }


def _kill(served: SupervisorProcess) -> None:
    """Kill the supervisor and all its children at once, as when a container dies."""
    family = [served.process.pid, *served.descendants()]
    for pid in family:
        os.kill(pid, signal.SIGKILL)
    served.process.wait()
    wait_until(lambda: not any(is_alive(pid) for pid in family))


@pytest.mark.extended
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="reads /proc")
def test_replicas_survive_swap_and_crash_and_deliver_each_decision_once(
    tmp_path: Path,
) -> None:
    """The aggressor is on node a in snapshot v1 and on node b in v2, so the victim belongs on the other node."""
    right = {"v1": "b", "v2": "a"}
    directories = {name: tmp_path / name for name in ("writer", "one", "two")}
    for place in directories.values():
        place.mkdir()
    cluster = "[[clusters]]\nname = 'c1'\n"
    (token := tmp_path / "token").write_text("replica")
    written = load_settings(write_config(directories["writer"], {"replica_token_file": str(token)}, rest=cluster))
    store = Store(written.store.path)
    _publish(directories["writer"], "v1", busy="a")
    numbers = itertools.count()
    decided: list[str] = []

    def decide(served: SupervisorProcess) -> None:
        uid = f"decision-{next(numbers):027d}"
        response = httpx.post(
            served.url + "/mutate", content=encode_json(review(_pod(uid), uid=uid, namespace="default"))
        )
        assert response.json()["response"]["allowed"] is True
        decided.append(uid)

    def checked_version(served: SupervisorProcess) -> str:
        response = httpx.post(served.url + "/v1/recommendations", json=_pod("asks")).json()
        assert response["nodes"][0]["name"] == right[response["snapshot"]]
        version: str = response["snapshot"]
        return version

    with ExitStack() as stack, ExitStack() as first:
        url = first.enter_context(_writer(written))
        follow = f"{cluster}[replica]\nwriter = '{url}'\ntoken_file = '{token}'\n"
        configs = [write_config(directories[name], rest=follow) for name in ("one", "two")]
        one, two = [stack.enter_context(run_supervisor(config)) for config in configs]
        for served in (one, two):
            served.wait()
            assert checked_version(served) == "v1"
            decide(served)

        # Both replicas see objects created on the writer, and reject writes themselves.
        project = {"metadata": {"name": "p1"}}
        assert httpx.post(url + "/v2/projects", json=project).status_code == 201
        for served in (one, two):
            wait_until(lambda served=served: len(httpx.get(served.url + "/v2/projects").json()) == 1, TIMEOUT_S)
            assert httpx.post(served.url + "/v2/projects", json=project).status_code == 421

        # During the swap, every response must match the snapshot version that it reports.
        _publish(directories["writer"], "v2", busy="b")
        wait_until(lambda: {checked_version(one), checked_version(two)} == {"v2"}, TIMEOUT_S)
        wait_until(lambda: one.metric("colocation_replica_decisions_handed_back_total") == 1, TIMEOUT_S)

        # Without the writer, replicas keep serving, spool decisions and report their staleness.
        first.close()
        for served in (one, two, one):
            assert checked_version(served) == "v2"
            decide(served)
        silent = "colocation_replica_staleness_seconds"
        wait_until(lambda: (one.metric(silent) or 0.0) > 1.0 and (two.metric(silent) or 0.0) > 1.0, TIMEOUT_S)
        wait_until(
            lambda: one.metric("colocation_replica_exchanges_total", what="snapshot", outcome="failed"), TIMEOUT_S
        )

        # A replica is killed with decisions on its disk, and starts again where it was.
        wait_until(lambda: len(_spooled(directories["one"])) == 2, TIMEOUT_S)
        _kill(one)
        one = stack.enter_context(run_supervisor(configs[0])).wait()
        assert checked_version(one) == "v2"
        decide(one)

        # The writer is back, and is restarted once more.
        for _ in range(2):
            with _writer(written, httpx.URL(url).port or 0):
                decide(one)
                decide(two)
                wait_until(lambda: _spooled(directories["writer"]) | {*_stored(store)} == {*decided}, TIMEOUT_S)
                wait_until(lambda: not _spooled(directories["one"]) | _spooled(directories["two"]), TIMEOUT_S)
                wait_until(lambda: (two.metric(silent) or 9.0) < 1.0, TIMEOUT_S)
            decision_spool.flush_spool(store, written.store.spool)
    assert sorted(_stored(store)) == sorted(decided)
    assert len(decided) == 10


@contextmanager
def _writer(settings: Settings, port: int = 0) -> Iterator[str]:
    process = Worker(settings, None)
    process.start()
    try:
        with serve_app(process.app, port=port) as url:
            yield url
    finally:
        process.close()


def _spooled(place: Path) -> set[str]:
    """Return the IDs of the decisions in a directory's spool."""
    result = set()
    for path in (place / "store.spool").glob("decisions-*"):
        with suppress(FileNotFoundError):  # forwarded in the meantime
            result |= {json.loads(line)["decision"] for line in path.read_bytes().splitlines() if line.endswith(b"}")}
    return result


def _stored(store: Store) -> list[str]:
    return [
        row["decision"] for row in store.read(lambda con: decision_spool.list_decisions(con, limit=1000)).to_pylist()
    ]
