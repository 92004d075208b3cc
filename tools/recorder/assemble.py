"""Turn recorded sessions into the files of a recording."""

import gzip
import io
import json
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from pipeline.file_io import atomic_write
from tools.recorder import activations, layout, machine, measurement, objects, openmetrics
from tools.recorder.functions import FUNCTIONS

HOW = (
    "Small functions ran real workloads on one machine, in sessions that each had all cores. Each session appears"
    " on a separate node. Its timestamps are shifted by a constant, so durations and overlaps are exact. After a"
    " session, its containers appear idle until the round ends, although their processes had exited. The loopback"
    " interface appears as eth0. All nodes have the same type, and no pod was throttled by a CPU limit."
)


def write_recording(out: Path, sessions: Sequence[Mapping[str, Any]]) -> None:
    """Write the files of a recording. The same sessions always give the same bytes."""
    placed = layout.place(sessions)
    described = machine.describe() if "described" not in sessions[0] else sessions[0]["described"]
    count = layout.node_count(sessions)
    write_json(
        out / "objects.json.gz",
        {
            "nodes": [objects.build_node(number, described) for number in range(count)],
            "pods": objects.build_pods(placed, described["cores"]),
        },
    )
    records = sorted(activations.build_records(placed), key=lambda record: (record["start"], record["activationId"]))
    write_lines(out / "activations.ndjson.gz", (compact_json(record) + "\n" for record in records))
    write_lines(out / "history.openmetrics.gz", openmetrics.render_history(placed, count))
    (out / "measured.json").write_text(_rows(measurement.measure_pairs(sessions)), encoding="utf-8")
    (out / "manifest.json").write_text(_manifest(placed, described, len(records), count) + "\n", encoding="utf-8")


def _manifest(placed: Sequence[layout.Placed], described: Mapping[str, Any], records: int, nodes: int) -> str:
    sessions = [item.session for item in placed]
    starts = [min(container["spawned"] for container in session["containers"]) for session in sessions]
    manifest = {
        "how": HOW,
        "machine": described,
        "recorded": [_utc(min(starts)), _utc(max(starts))],
        "shown": [_utc(layout.ANCHOR), _utc(layout.end_time(placed))],
        "scrape_seconds": layout.SCRAPE // 1_000_000,
        "nodes": nodes,
        "activations": records,
        "rejected_sessions": sum(session["rejected"] for session in sessions),
        "functions": {
            name: FUNCTIONS[name].bound for name in sorted({name for item in sessions for name in item["members"]})
        },
        "columns": ["session", "recorded", "node", "shift_us", "share_of_cores_used_by_others"],
        "sessions": [
            [item.session["key"], _utc(first), layout.node_name(item.node), item.shift, item.session["foreign"]]
            for item, first in zip(placed, starts, strict=True)
        ],
    }
    text = json.dumps({**manifest, "sessions": []}, indent=1)
    return text.removesuffix("[]\n}") + _rows(manifest["sessions"]).rstrip() + "\n}"


def _utc(microseconds: int) -> str:
    return datetime.fromtimestamp(microseconds / 1e6, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _rows(rows: Any) -> str:
    return "[\n" + ",\n".join(json.dumps(row) for row in rows) + "\n]\n"


def compact_json(value: object) -> str:
    """Write JSON without spaces."""
    return json.dumps(value, separators=(",", ":"))


def write_lines(path: Path, lines: Iterable[str]) -> None:
    """Write lines atomically to a gzip file that contains no timestamp or file name."""
    with (
        atomic_write(path) as raw,
        gzip.GzipFile("", "wb", 9, raw, mtime=0) as packed,
        io.TextIOWrapper(packed, encoding="utf-8") as file,
    ):
        file.writelines(lines)


def write_json(path: Path, value: object) -> None:
    """Write a value as gzipped JSON."""
    write_lines(path, [compact_json(value)])


def read_json(path: Path) -> Any:
    """Read a gzipped JSON file."""
    return json.loads(gzip.decompress(path.read_bytes()))
