"""Tests that spooled decisions reach the store exactly once, even after crashes."""

import json
import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from featurestore.store.engine.database import Store
from featurestore.store.tables.decisions import Decision
from featurestore.store.writes import decision_spool as store_spool
from featurestore.store.writes.decision_spool import FlushResult, Spool
from pipeline.errors import BadInput
from tests.support.functions.stores import NOON, minutes, select


def decision(number: int, cluster: str = "east") -> Decision:
    return Decision(
        decision=f"d{number}",
        at=NOON + minutes(number),
        cluster=cluster,
        namespace="apps",
        pod="web-1",
        function="guest/hello",
        mode="observe",
        snapshot="v1",
        satisfiable=True,
        outcome="unchanged",
        document={"nodes": [{"name": "n1", "score": 0.5}]},
    )


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path / "s.duckdb")


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "spool"


def stored(store: Store) -> list[str]:
    return sorted(name for (name,) in select(store, "SELECT decision FROM decisions"))


def test_flush_stores_all_fields(store: Store, directory: Path) -> None:
    spool = Spool(directory)
    spool.append([decision(1)])
    spool.close()
    assert store_spool.flush_spool(store, directory) == FlushResult(rows=1)
    assert select(store, "FROM decisions") == [
        (
            "d1", NOON + minutes(1), "east", "apps", "web-1", "guest/hello", "observe", "v1", True, "unchanged",
            '{"nodes":[{"name":"n1","score":0.5}]}',
        )
    ]  # fmt: skip
    assert list(directory.iterdir()) == []


def test_flush_skips_open_file(store: Store, directory: Path) -> None:
    spool = Spool(directory, seconds=1000)
    spool.append([decision(1)])
    assert store_spool.flush_spool(store, directory) == FlushResult()
    spool.rotate()
    spool.append([decision(2)])
    assert store_spool.flush_spool(store, directory) == FlushResult(rows=1)
    spool.close()
    assert store_spool.flush_spool(store, directory) == FlushResult(rows=1)
    assert stored(store) == ["d1", "d2"]


def test_file_rotates_by_age_and_by_size(store: Store, directory: Path) -> None:
    Spool(directory, seconds=0).append([decision(1)])
    Spool(directory, seconds=1000, size=10).append([decision(2)])
    assert store_spool.flush_spool(store, directory) == FlushResult(rows=2)


def test_interrupted_flush_creates_no_duplicates(
    store: Store, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    spool = Spool(directory)
    spool.append([decision(1), decision(2)])
    spool.close()
    assert stored(store) == []  # create the store now, because creation also calls unlink

    def die(self: Path, missing_ok: bool = False) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(store_spool.Path, "unlink", die)
        store_spool.flush_spool(store, directory)
    assert len(list(directory.iterdir())) == 1
    assert stored(store) == ["d1", "d2"]
    assert store_spool.flush_spool(store, directory) == FlushResult(duplicates=2)
    assert stored(store) == ["d1", "d2"]
    assert list(directory.iterdir()) == []


@pytest.mark.slow
def test_flush_adopts_files_of_killed_process(store: Store, directory: Path, repository: Path) -> None:
    script = """
import os, sys
from pathlib import Path
from featurestore.store.writes.decision_spool import Spool
sys.path.insert(0, "tests/featurestore/store")
from test_decision_spool import decision
spool = Spool(Path(sys.argv[1]), seconds=1000)
spool.append([decision(1), decision(2)])
with spool._path.open("ab") as torn:
    torn.write(b'{"decision": "d3", "at": "2025-')
os.kill(os.getpid(), 9)
"""
    environment = os.environ | {"PYTHONPATH": str(repository)}
    killed = subprocess.run(
        [sys.executable, "-c", script, str(directory)], cwd=repository, env=environment, check=False
    )
    assert killed.returncode == -9
    assert store_spool.flush_spool(store, directory) == FlushResult(rows=2, refused=1)
    assert stored(store) == ["d1", "d2"]


def test_flush_skips_invalid_lines(store: Store, directory: Path) -> None:
    spool = Spool(directory)
    spool.append([decision(1)])
    spool.close()
    [file] = directory.iterdir()
    good = file.read_bytes()
    naive = good.replace(b"d1", b"d9").replace(b"T12:01:00Z", b"T12:01:00")
    assert naive != good.replace(b"d1", b"d9")
    file.write_bytes(b"[]\n\xff\n" + naive + good)
    assert store_spool.flush_spool(store, directory) == FlushResult(rows=1, refused=3)
    assert stored(store) == ["d1"]


def test_unwritable_directory_error_names_it(tmp_path: Path) -> None:
    blocked = tmp_path / "file"
    blocked.touch()
    with pytest.raises(BadInput) as caught:
        Spool(blocked).append([decision(1)])
    assert str(caught.value).startswith(f"{blocked}: cannot be written")


def test_list_decisions_filters_and_returns_newest(store: Store, directory: Path) -> None:
    spool = Spool(directory)
    spool.append([decision(1), decision(2, "west"), decision(3), decision(4)])
    spool.close()
    store_spool.flush_spool(store, directory)

    def recent(**filters: str) -> list[str]:
        result = store.read(lambda con: store_spool.list_decisions(con, limit=2, **filters))
        return [str(name) for name in result["decision"].to_pylist()]

    assert recent() == ["d4", "d3"]
    assert recent(cluster="west") == ["d2"]
    assert recent(cluster="east", pod="web-1", mode="observe") == ["d4", "d3"]
    assert recent(function="guest/other") == []


def test_get_decision_matches_exact_id(store: Store, directory: Path) -> None:
    spool = Spool(directory)
    spool.append([decision(1), decision(2, "west")])
    spool.close()
    store_spool.flush_spool(store, directory)
    result = store.read(lambda con: store_spool.get_decision(con, "d2"))
    assert result is not None
    assert (result["decision"], result["cluster"], result["node"]) == ("d2", "west", None)
    assert json.loads(result["document"]) == json.loads(msgspec.json.encode(decision(2).document))
    assert store.read(lambda con: store_spool.get_decision(con, "d")) is None
