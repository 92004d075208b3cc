"""Write and read the service's `Memory`. Each of its parts is a table with one JSON document in each row."""

from collections.abc import Mapping
from typing import Any

import msgspec
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.records.memory import Memory


def read_memory(con: DuckDBPyConnection, cluster: str) -> Memory:
    """Return a cluster's memory, which is empty before its first assessment."""
    parts: dict[str, Any] = {}
    for table, empty in msgspec.structs.asdict(Memory()).items():
        rows = con.execute(
            f"SELECT id, document FROM {table} WHERE cluster = ? ORDER BY id, rowid", [cluster]
        ).fetchall()
        records = [(key, msgspec.json.decode(document)) for key, document in rows]
        parts[table] = dict(records) if isinstance(empty, dict) else [record for _, record in records]
    return msgspec.convert(parts, Memory)


def replace_memory(con: DuckDBPyConnection, cluster: str, memory: Memory) -> None:
    """Replace a cluster's memory. The ID of an entry of a list is its position."""
    for table, part in msgspec.structs.asdict(memory).items():
        records = part if isinstance(part, Mapping) else {f"{number:08}": each for number, each in enumerate(part)}
        con.execute(f"DELETE FROM {table} WHERE cluster = ?", [cluster])
        if records:
            documents = [msgspec.json.encode(record).decode() for record in records.values()]
            rows = {"cluster": [cluster] * len(records), "id": list(records), "document": documents}
            con.from_arrow(pa.table(rows)).insert_into(table)
