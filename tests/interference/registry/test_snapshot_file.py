"""Damaged snapshot files are rejected, and a loaded snapshot does not depend on its file."""

import os
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

from featurestore.factor_columns import DIMENSIONS
from featurestore.snapshot import Snapshot
from interference.registry import snapshot_file
from pipeline.errors import BadInput
from testbed.fakes.snapshots import read_header, snapshot
from tests.support.functions.stores import NOON
from tests.support.logs import capture_logs

NODES = [{"cluster": "a", "node": f"n{number}"} for number in range(2000)]


def write_example(path: Path, version: str = "v1") -> bytes:
    example = snapshot(NOON, {"nodes": NODES}, version=version)
    snapshot_file.write_snapshot(example, path)
    return path.read_bytes()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    write_example(tmp_path / "snapshot")
    return tmp_path / "snapshot"


@pytest.fixture
def shared(tmp_path: Path) -> Path:
    (tmp_path / "shared").mkdir()
    return tmp_path / "shared"


def test_detects_a_flipped_bit_anywhere(file: Path) -> None:
    good = file.read_bytes()
    _, start = read_header(good)
    end = len(good[:start].rstrip(bytes(1)))  # the padding after the header is never read
    for at in (*range(0, end, 7), start, start + 1000, len(good) // 2, len(good) - 40_000, len(good) - 1):
        changed = bytearray(good)
        changed[at] ^= 4
        file.write_bytes(changed)
        with pytest.raises(BadInput, match=f"^{file}: [^\n]+$"):
            snapshot_file.load_snapshot(file)


@pytest.mark.parametrize("size", [0, 7, 20, 100, 5000, -1])
def test_rejects_a_truncated_file(file: Path, shared: Path, size: int) -> None:
    content = file.read_bytes()
    file.write_bytes(content[:size])
    for directory in (None, shared):
        with pytest.raises(BadInput, match=f"^{file}: [^\n]+$"):
            snapshot_file.load_snapshot(file, directory)
    assert snapshot_file.list_copies(shared) == []


def test_opens_a_file_without_dimensions_and_multipliers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rows = {"workload_summaries": [{"workload": "f", "pressure": 2.0}], "baselines": [{"function": "f", "runs": 9}]}
    current = snapshot(NOON, rows)
    added = {"workload_summaries": list(DIMENSIONS), "baselines": ["slowdown_multiplier"]}
    tables = {name: table.drop_columns(added.get(name, [])) for name, table in current.tables.items()}
    with monkeypatch.context() as earlier:
        earlier.setattr(snapshot_file, "TABLES", {name: table.schema for name, table in tables.items()})
        snapshot_file.write_snapshot(replace(current, tables=tables), tmp_path / "snapshot")
    loaded = snapshot_file.load_snapshot(tmp_path / "snapshot")
    assert [loaded[name].to_pylist() for name in rows] == [current[name].to_pylist() for name in rows]


def test_rejects_an_older_format(file: Path) -> None:
    file.write_bytes(b"COLOSNP1" + file.read_bytes()[8:])
    with pytest.raises(BadInput, match=r"not a snapshot in the current format; run colocate learn to publish one$"):
        snapshot_file.load_snapshot(file)


_READ = """
import os, sys
from pathlib import Path
from interference.registry import snapshot_file
path, *directory = map(Path, sys.argv[1:])
known = snapshot_file.load_snapshot(path, *directory)
os.truncate(path, 1000)
print(known["nodes"]["node"].to_pylist()[-1])
"""


@pytest.mark.slow
@pytest.mark.parametrize("shares", [False, True])
def test_truncating_the_file_does_not_crash_a_reader(file: Path, shared: Path, shares: bool) -> None:
    arguments = [str(file), *([str(shared)] if shares else [])]
    done = subprocess.run([sys.executable, "-c", _READ, *arguments], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout.split()) == (0, ["n1999"])


@pytest.mark.parametrize("size", [0, 1000])
def test_rejects_a_file_truncated_during_the_read(
    file: Path, shared: Path, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = snapshot_file._read_content

    def truncate_then_read(*args: object) -> object:
        os.truncate(file, size)
        return content(*args)  # type: ignore[arg-type]

    whole = file.read_bytes()
    monkeypatch.setattr(snapshot_file, "_read_content", truncate_then_read)
    for directory in (None, shared):
        file.write_bytes(whole)
        with pytest.raises(BadInput, match=f"^{file}: cannot be read as a snapshot: ends after {size} of"):
            snapshot_file.load_snapshot(file, directory)
    assert list(shared.iterdir()) == []


def test_processes_share_one_copy_and_delete_the_previous_one(file: Path, shared: Path) -> None:
    def inodes() -> list[int]:
        return [entry.stat().st_ino for entry in shared.iterdir()]

    first = snapshot_file.load_snapshot(file, shared)
    [copy] = inodes()
    assert snapshot_file.load_snapshot(file, shared).version == first.version
    assert inodes() == [copy]
    write_example(file, "v2")
    assert snapshot_file.load_snapshot(file, shared).version == "v2"
    assert len(inodes()) == 1
    assert inodes() != [copy]
    assert first["nodes"]["node"].to_pylist() == [row["node"] for row in NODES]


def test_concurrent_loads_share_one_copy(file: Path, shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    copied: list[int] = []
    copy = snapshot_file.shutil.copyfileobj

    def load_during_copy(*args: object) -> None:
        if not copied:
            copied.append(0)
            snapshot_file.load_snapshot(file, shared)
            copied.append(*(entry.stat().st_ino for entry in snapshot_file.list_copies(shared)))
        copy(*args)  # type: ignore[call-overload]

    monkeypatch.setattr(snapshot_file.shutil, "copyfileobj", load_during_copy)
    with monkeypatch.context() as patched:
        numbers = iter((1, 2))
        patched.setattr(snapshot_file.os, "getpid", lambda: next(numbers))
        snapshot_file.load_snapshot(file, shared)
    assert [entry.stat().st_ino for entry in shared.iterdir()] == copied[1:]


@pytest.mark.parametrize("how", ["one bit changed", "cut off in the tables", "cut off in the header", "longer"])
def test_damaged_copy_is_recreated(file: Path, shared: Path, how: str) -> None:
    snapshot_file.load_snapshot(file, shared)
    [copy] = snapshot_file.list_copies(shared)
    content = bytearray(copy.read_bytes())
    content[-100] ^= how == "one bit changed"
    size = {"cut off in the tables": len(content) - 1000, "cut off in the header": 30}.get(how, len(content))
    copy.write_bytes(content[:size] + b"more" * (how == "longer"))
    assert snapshot_file.load_snapshot(file, shared)["nodes"]["node"].to_pylist() == [row["node"] for row in NODES]
    [copy] = snapshot_file.list_copies(shared)
    assert copy.read_bytes() == file.read_bytes()


def test_no_copy_of_a_damaged_file_remains(file: Path, shared: Path) -> None:
    content = bytearray(file.read_bytes())
    content[-100] ^= 1
    file.write_bytes(content)
    with pytest.raises(BadInput, match="CRC-32"):
        snapshot_file.load_snapshot(file, shared)
    assert list(shared.iterdir()) == []


def test_loading_deletes_stale_temporary_files(file: Path, shared: Path) -> None:
    now = time.time()
    for name, age in (("1-1.copy.77", 3700.0), ("2-2.copy.78", 60.0), ("supervisor.json", 3700.0)):
        (shared / name).touch()
        os.utime(shared / name, (now - age, now - age))
    snapshot_file.load_snapshot(file, shared)
    assert {entry.name for entry in shared.iterdir()} - {
        entry.name for entry in snapshot_file.list_copies(shared)
    } == {
        "2-2.copy.78",
        "supervisor.json",
    }


def test_falls_back_to_private_memory_if_no_copy_can_be_written(file: Path, tmp_path: Path) -> None:
    with capture_logs() as logs:
        assert snapshot_file.load_snapshot(file, tmp_path / "gone").version == "v1"
    assert [(line["event"], line["log_level"]) for line in logs] == [
        ("cannot write a shared snapshot copy; using private memory", "warning")
    ]


def test_last_copy_can_be_loaded_without_the_file(file: Path, shared: Path) -> None:
    assert snapshot_file.load_last_copy(shared) is None
    snapshot_file.load_snapshot(file, shared)
    file.unlink()
    loaded: Snapshot | None = snapshot_file.load_last_copy(shared)
    assert loaded is not None
    assert loaded.version == "v1"
    for copy in snapshot_file.list_copies(shared):
        os.truncate(copy, 100)
    assert snapshot_file.load_last_copy(shared) is None
