"""Convert recorded invocations into OpenWhisk activation records."""

import uuid
from collections.abc import Iterator, Sequence
from typing import Any

from tools.recorder.functions import FUNCTIONS
from tools.recorder.layout import Placed
from tools.recorder.worker import COLUMNS

_NAMESPACE = uuid.UUID("6f1d3f5e-5f43-4b8e-9a53-0c2f6d1f7c11")


def stable_uuid(*parts: object) -> uuid.UUID:
    """Return the same UUID for the same parts."""
    return uuid.uuid5(_NAMESPACE, "/".join(map(str, parts)))


def build_records(placed: Sequence[Placed]) -> Iterator[dict[str, Any]]:
    """Yield one activation record per invocation, with the measured resource usage as its result.

    ``cpu_ms`` is the CPU time of all threads, and ``memory_bytes`` is the resident memory afterwards. The first
    invocation of a container is a cold start, so its duration includes ``initTime``.
    """
    for placement in placed:
        for container in placement.session["containers"]:
            for number, row in enumerate(container["invocations"]):
                yield _record(placement, container, number, dict(zip(COLUMNS, row, strict=True)))


def _record(placed: Placed, container: dict[str, Any], number: int, row: dict[str, int]) -> dict[str, Any]:
    function = FUNCTIONS[container["function"]]
    start, end = ((row[edge] + placed.shift) // 1000 for edge in ("start", "end"))
    annotations: list[dict[str, Any]] = [
        {"key": "path", "value": function.name},
        {"key": "kind", "value": "python:3"},
        {"key": "limits", "value": {"concurrency": 1, "logs": 10, "memory": function.memory_mb, "timeout": 60000}},
    ]
    if number == 0:
        annotations.append({"key": "initTime", "value": (container["initialised"] - row["start"]) // 1000})
    measured = {
        "cpu_ms": (row["cpu_after"] - row["cpu_before"]) / 1000,
        "memory_bytes": row["rss"],
        "read_bytes": row["read_after"] - row["read_before"],
        "written_bytes": row["written_after"] - row["written_before"],
        "sent_bytes": row["sent"],
        "received_bytes": row["received"],
    }
    return {
        "activationId": stable_uuid(placed.session["key"], function.name, number).hex,
        "namespace": function.namespace,
        "name": function.action,
        "version": "0.0.1",
        "subject": function.namespace,
        "start": start,
        "end": end,
        "duration": end - start,
        "response": {"status": "success", "statusCode": 0, "success": True, "result": measured},
        "logs": [],
        "annotations": annotations,
        "publish": False,
    }
