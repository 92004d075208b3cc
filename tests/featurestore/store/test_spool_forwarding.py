"""Tests of forwarding decisions from one spool to another."""

from pathlib import Path

import msgspec
import pytest

from featurestore.store.engine.database import Store
from featurestore.store.writes import decision_spool
from featurestore.store.writes.decision_spool import FlushResult, ReceiveResult, Spool
from pipeline.errors import BadInput, TemporaryError
from tests.featurestore.store.test_decision_spool import decision

LINES = [msgspec.json.encode(decision(number)) + b"\n" for number in range(5)]


def test_repeated_batch_is_stored_once(tmp_path: Path) -> None:
    for _ in range(2):
        assert decision_spool.receive_decisions(tmp_path / "spool", b"".join(LINES)) == ReceiveResult(5, 0)
    assert decision_spool.flush_spool(Store(tmp_path / "s.duckdb"), tmp_path / "spool") == FlushResult(5, 5, 0)


def test_skips_truncated_line(tmp_path: Path) -> None:
    assert decision_spool.receive_decisions(tmp_path, LINES[0] + LINES[1][:40]) == ReceiveResult(1, 1)
    [file] = tmp_path.iterdir()
    assert file.read_bytes() == LINES[0]
    assert decision_spool.receive_decisions(tmp_path, b"") == ReceiveResult(0, 0)


def test_full_spool_rejects_batch(tmp_path: Path) -> None:
    decision_spool.receive_decisions(tmp_path, LINES[0], files=2)
    decision_spool.receive_decisions(tmp_path, LINES[1], files=2)
    with pytest.raises(TemporaryError, match="2 files are waiting"):
        decision_spool.receive_decisions(tmp_path, LINES[2], files=2)
    assert len(list(tmp_path.iterdir())) == 2


def test_reports_unwritable_spool(tmp_path: Path) -> None:
    (tmp_path / "spool").write_text("a file")
    with pytest.raises(BadInput, match="spool: cannot be written"):
        decision_spool.receive_decisions(tmp_path / "spool", LINES[0])


def test_batches_contain_every_line_once(tmp_path: Path) -> None:
    file = tmp_path / "f"
    file.write_bytes(b"".join(LINES))
    size = len(next(decision_spool.read_batches(file, 1)))
    assert [batch.count(b"\n") for batch in decision_spool.read_batches(file, 2 * size)] == [2, 2, 1]
    assert [batch.count(b"\n") for batch in decision_spool.read_batches(file, 1)] == [1] * 5
    lines = b"".join(decision_spool.read_batches(file, 3 * size)).splitlines()
    assert lines == [line.rstrip() for line in LINES]


def test_ready_files_include_orphans_but_not_open_files(tmp_path: Path) -> None:
    crashed, running = Spool(tmp_path), Spool(tmp_path)
    crashed.append([decision(1)])
    running.append([decision(2)])
    assert crashed._file is not None
    crashed._file.close()  # releases the lock, as a process exit would
    [path] = decision_spool.list_ready_files(tmp_path)
    assert b'"d1"' in path.read_bytes()


def test_trim_deletes_oldest_files(tmp_path: Path) -> None:
    for line in LINES:
        decision_spool.receive_decisions(tmp_path, line)
    max_bytes = 2 * len(LINES[0])
    assert decision_spool.trim_spool(tmp_path, max_bytes) == 3
    assert b"".join(path.read_bytes() for path in decision_spool.list_ready_files(tmp_path)) == LINES[3] + LINES[4]
    assert decision_spool.trim_spool(tmp_path, max_bytes) == 0
