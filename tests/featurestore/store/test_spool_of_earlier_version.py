"""Spool files of earlier versions, in which a decision may refer to the document of an earlier one, stay readable."""

import json
from pathlib import Path
from typing import Any

import pytest

from featurestore.store.database import Store
from featurestore.store.decision_spool import FlushResult, flush_spool, read_batches, receive_decisions
from tests.support.stores import select

FIRST, SECOND = (f"{number:08d}-0000-4000-8000-000000000000" for number in (1, 2))


def document(decision: str, namespace: str, pod: str) -> dict[str, Any]:
    return {"decision": decision, "patch": f"[{decision}]", "namespace": namespace, "pod": pod}


def line(decision: str, namespace: str, pod: str, body: object) -> bytes:
    fields = {
        "decision": decision, "at": "2025-06-01T00:00:00Z", "cluster": "c1", "namespace": namespace, "pod": pod,
        "function": "f", "mode": "prefer", "snapshot": "v1", "satisfiable": True, "outcome": "patched",
        "document": body,
    }  # fmt: skip
    return json.dumps(fields, separators=(",", ":")).encode() + b"\n"


COMPLETE = line(FIRST, "apps", "web-1", document(FIRST, "apps", "web-1"))
REFERENCE = line(SECOND, 'a"b', "web-2", FIRST)


def write_file(directory: Path, content: bytes) -> Path:
    directory.mkdir()
    path = directory / "decisions-1.jsonl"
    path.write_bytes(content)
    return path


@pytest.mark.parametrize("forwarded", [False, True])
def test_referenced_document_is_restored(tmp_path: Path, forwarded: bool) -> None:
    directory = tmp_path / "spool"
    path = write_file(directory, COMPLETE + REFERENCE)
    if forwarded:
        directory = tmp_path / "writer"
        for batch in read_batches(path, 1):
            receive_decisions(directory, batch)
    store = Store(tmp_path / "s.duckdb")
    assert flush_spool(store, directory) == FlushResult(rows=2)
    stored = {name: json.loads(text) for name, text in select(store, "SELECT decision, document FROM decisions")}
    assert stored == {FIRST: document(FIRST, "apps", "web-1"), SECOND: document(SECOND, 'a"b', "web-2")}


@pytest.mark.parametrize(("first_line", "rejected"), [(b"", 1), (COMPLETE[:100] + b"\n", 2)])
def test_reference_to_a_lost_document_is_rejected(tmp_path: Path, first_line: bytes, rejected: int) -> None:
    write_file(tmp_path / "spool", first_line + REFERENCE)
    assert flush_spool(Store(tmp_path / "s.duckdb"), tmp_path / "spool") == FlushResult(0, 0, rejected)
