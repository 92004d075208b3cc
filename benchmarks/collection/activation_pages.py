"""Synthetic OpenWhisk activation records, written as pages in the format of the collector's spool."""

import json
import random
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

#: The start time of the newest activation.
NEWEST = datetime(2025, 10, 9, tzinfo=UTC)

_ACTIONS = [f"shop/step{number:02d}" for number in range(40)]


def generate_records(count: int, seed: int = 0, newest: datetime = NEWEST) -> Iterator[dict[str, object]]:
    """Yield records, newest first, at about ten per second. One in twenty is a cold start."""
    rng = random.Random(seed)
    start = int(newest.timestamp() * 1000)
    for _ in range(count):
        start -= rng.randrange(200)
        action = rng.choice(_ACTIONS)
        duration = int(rng.lognormvariate(5, 1)) + 1
        annotations: list[dict[str, object]] = [
            {"key": "path", "value": f"guest/{action}"},
            {"key": "waitTime", "value": rng.randrange(-2, 400)},
            {"key": "kind", "value": "nodejs:20"},
            {"key": "timeout", "value": False},
            {"key": "limits", "value": {"concurrency": 1, "logs": 10, "memory": 256, "timeout": 60000}},
        ]
        if rng.random() < 0.05:
            annotations.append({"key": "initTime", "value": rng.randrange(20, 400)})
        yield {
            "activationId": f"{rng.getrandbits(128):032x}",
            "annotations": annotations,
            "duration": duration,
            "end": start + duration,
            "logs": [],
            "name": action.rpartition("/")[2],
            "namespace": "guest",
            "publish": False,
            "response": {
                "result": {"body": {"items": rng.randrange(1000), "total": round(rng.random(), 6)}, "ok": True},
                "size": 58,
                "status": "success",
                "success": True,
                "statusCode": 0,
            },
            "start": start,
            "subject": "guest",
            "version": "0.0.3",
        }


def write_pages(
    directory: Path, count: int, *, page: int = 200, seed: int = 0, newest: datetime = NEWEST
) -> list[Path]:
    """Write records as JSON files of ``page`` records each, newest first, and return the paths.

    Each page repeats the last record of the previous page, as happens when the collector pages by time.
    """
    directory.mkdir(parents=True, exist_ok=True)
    files: list[Path] = []
    encoded: list[str] = []

    def flush() -> None:
        files.append(directory / f"{len(files):06d}.json")
        files[-1].write_text(f"[{','.join(encoded)}]", encoding="utf-8")

    for record in generate_records(count, seed, newest):
        if len(encoded) == page:
            flush()
            del encoded[:-1]
        encoded.append(json.dumps(record, separators=(",", ":")))
    if encoded:
        flush()
    return files
