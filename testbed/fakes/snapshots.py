"""Helpers for building small snapshots and for tampering with snapshot files."""

import json
import zlib
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

import numpy as np
import pyarrow as pa

from featurestore.records.verdicts import Reason
from featurestore.snapshot import TABLES, Snapshot
from interference.verdict_rules import PairChecks, decide

EMPTY_TABLES = {name: schema.empty_table() for name, schema in TABLES.items()}


def with_verdict(pair: Mapping[str, Any]) -> dict[str, Any]:
    """Complete a row of the pair table with the verdict and reason that its other columns imply."""
    status = pair.get("status")
    checks = PairChecks(
        probability=np.array([pair.get("probability")], float),
        is_related=np.bool_(status == "related"),
        has_shared_cause=np.bool_(status == "shared_cause"),
        has_few_overlaps=np.bool_(status in ("unknown", "predicted")),
        has_prediction=np.bool_(status == "predicted"),
        excludes_harm=np.bool_(pair.get("signal") == "latency"),
        is_from_pressure=np.bool_(pair.get("signal") == "cpu_pressure"),
    )
    reason = Reason(pair.get("reason") or decide(checks)[0])
    return {**pair, "verdict": reason.verdict.value, "reason": reason.value}


def table(name: str, rows: Sequence[Mapping[str, Any]]) -> pa.Table:
    """Build a snapshot table from rows. Missing columns are null."""
    if not rows:
        return EMPTY_TABLES[name]
    schema = TABLES[name]
    if name == "pairs":
        rows = [with_verdict(row) for row in rows]
    return pa.Table.from_pylist([{field: row.get(field) for field in schema.names} for row in rows], schema)


def snapshot(
    created: datetime,
    rows: Mapping[str, Sequence[Mapping[str, Any]]],
    *,
    version: str = "v1",
    clusters: Sequence[str] = ("c1",),
    attribution: Mapping[str, Mapping[str, float]] | None = None,
) -> Snapshot:
    """Build a snapshot from rows, keyed by table name."""
    tables = {name: table(name, rows.get(name, ())) for name in TABLES}
    return Snapshot(version, created, tuple(clusters), {"c1": "m1"}, attribution or {}, tables)


def read_header(content: bytes) -> tuple[dict[str, Any], int]:
    """Return the header of a snapshot file and the offset of its body."""
    length = int.from_bytes(content[8:16], "little")
    return json.loads(content[24 : 24 + length]), -(-(24 + length) // 64) * 64


def with_valid_checksums(content: bytes, **changes: Any) -> bytes:
    """Apply changes to the header of a modified snapshot file and recompute its checksums."""
    header, start = read_header(content)
    body = content[start:]
    encoded = json.dumps(header | {"size": len(body), "checksum": zlib.crc32(body)} | changes).encode()
    numbers = (len(encoded), zlib.crc32(encoded))
    first = content[:8] + b"".join(number.to_bytes(8, "little") for number in numbers) + encoded
    return first + bytes(-len(first) % 64) + body
