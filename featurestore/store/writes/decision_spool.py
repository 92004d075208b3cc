"""The spool: JSON Lines files that buffer the webhook's decisions until they are written to the database.

Each process appends to its own locked ``*.part`` file and renames it to ``*.jsonl`` when it is complete. A flush
inserts the completed files and then deletes them. Decisions are deduplicated by ID, so an interrupted flush can be
repeated. Each line ends with its CRC-32, and a completed file has its size in its name. A damaged file is kept after
its intact lines have been stored.

Replicas forward their files to the writer with at-least-once delivery. The sender keeps a file until it is
acknowledged, and the receiver syncs it to disk before acknowledging.
"""

import contextlib
import os
import re
import secrets
import time
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC
from pathlib import Path
from typing import IO, Any, Final

import msgspec
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.store.engine import damaged_files
from featurestore.store.engine.database import Store, staging_connection
from featurestore.store.tables.decisions import Decision, RawDecision
from featurestore.store.tables.queries import query_arrow
from pipeline.errors import JSON_ERRORS, BadInput, TemporaryError
from pipeline.file_io import atomic_write

# Windows lacks this module. Only the server creates the files that are locked, and it does not run there.
with contextlib.suppress(ImportError):
    import fcntl

#: Columns of a decision listing, and the join that provides them.
_DECISION_COLUMNS = """decision, "at", namespace, pod, function, mode, outcome, satisfiable, node, compliant,
    activations, p50_ms, usual_ms, snapshot, harm, baseline_harm, cluster"""
_DECISIONS_WITH_OUTCOMES = """decisions LEFT JOIN (
    SELECT cluster, decision, node, compliant, activations, p50_ms, usual_ms, harm, baseline_harm
    FROM decision_outcomes
) USING (cluster, decision)"""


_MAX_FLUSH_BYTES: Final = 128 << 20

_ENCODER = msgspec.json.Encoder()
_DECODER = msgspec.json.Decoder(RawDecision)
_CHECKSUM_FIELD: Final = b',"crc32":"%08x"}'
_CHECKSUM_BYTES: Final = len(_CHECKSUM_FIELD % 0)


def _encode_line(decision: Decision) -> bytes:
    fields = _ENCODER.encode(decision)[:-1]
    return b"%b%b\n" % (fields, _CHECKSUM_FIELD % zlib.crc32(fields))


class Spool:
    """Appends decisions to the spool, and completes a file at an age of `seconds` or at `size` bytes.

    An instance is not thread-safe, but instances can share a directory. Appended decisions survive a crash of the
    process.
    """

    def __init__(self, directory: Path, *, seconds: float = 5.0, size: int = 4 << 20) -> None:
        self._directory = directory
        self._seconds = seconds
        self._size = size
        self._file: IO[bytes] | None = None
        self._path = directory
        self._opened = 0.0

    def append(self, decisions: Iterable[Decision]) -> None:
        """Append webhook decisions to the current buffer file in one write. Raises `BadInput` if that fails."""
        lines = b"".join(_encode_line(decision) for decision in decisions)
        if lines:
            try:
                file = self._file or self._open()
                file.write(lines)
                file.flush()
            except OSError as error:
                raise BadInput(f"{self._directory}: cannot be written: {error.strerror}") from error
        self.rotate(only_due=True)

    def rotate(self, *, only_due: bool = False) -> None:
        """Complete the current file. With `only_due`, do so only if it has reached its age or size limit."""
        if self._file is None:
            return
        due = self._file.tell() >= self._size or time.monotonic() - self._opened >= self._seconds
        if due or not only_due:
            self._path.replace(self._path.with_name(f"{self._path.stem}-{self._file.tell()}b.jsonl"))
            self._file.close()
            self._file = None

    def close(self) -> None:
        """Close the current file and mark it as ready to be stored in the database."""
        self.rotate()

    def _open(self) -> IO[bytes]:
        self._directory.mkdir(parents=True, exist_ok=True)
        self._path = self._directory / f"{_new_file_stem()}.part"
        self._file = self._path.open("xb")
        fcntl.flock(self._file, fcntl.LOCK_EX)
        self._opened = time.monotonic()
        return self._file


@dataclass(frozen=True, slots=True)
class FlushResult:
    """The result of moving buffered decisions to the database: new rows, duplicates and invalid lines (`refused`)."""

    rows: int = 0
    duplicates: int = 0
    refused: int = 0


def flush_spool(store: Store, directory: Path, *, files: int = 256) -> FlushResult:
    """Move the decisions in at most `files` completed files, or about `_MAX_FLUSH_BYTES`, to the database.

    Files of crashed processes are included, and concurrent flushes are safe. If `Store.write` raises, no file is
    deleted.
    """
    paths = list_ready_files(directory)[:files]
    decisions: list[RawDecision] = []
    refused = size = 0
    for count, path in enumerate(paths):
        if size > _MAX_FLUSH_BYTES:
            paths = paths[:count]
            break
        valid, invalid = _read_spool_file(path)
        decisions += valid
        refused += invalid
        size += sum(len(decision.document) for decision in valid)
    if not paths:
        return FlushResult()
    unique = {decision.decision: decision for decision in decisions}
    # A reinvocation that repeats the request's UID has no enrolment, and must not replace the decision that has one.
    unique |= {decision.decision: decision for decision in reversed(decisions) if decision.trial is not None}
    with staging_connection(store.spill_directory) as con:
        con.register("spooled", _to_table(list(unique.values())))
        con.register("enrolled", _to_enrolment_table(unique.values()))
        rows = store.write(_insert_spooled, prepared=con) if unique else 0
    for path in paths:
        path.unlink(missing_ok=True)
    return FlushResult(rows, len(decisions) - rows, refused)


def list_decisions(
    con: DuckDBPyConnection,
    *,
    limit: int,
    cluster: str | None = None,
    namespace: str | None = None,
    pod: str | None = None,
    function: str | None = None,
    mode: str | None = None,
    outcome: str | None = None,
    until: str | None = None,
    search: str | None = None,
) -> pa.Table:
    """Return the newest stored decisions that match all the specified filters.

    `search` is any part of the ID, the pod, the workload with or without its kind, the mode, the outcome or the node.

    The result has the columns of the ``decisions`` table except the document. If the pod was found, it also has the
    outcome: node, compliant (whether it was expected or ranked first), activations, p50_ms, usual_ms, and the model's
    estimates harm and baseline_harm (see `rules.expected_harm`).
    """
    filters = {
        "cluster": cluster,
        "namespace": namespace,
        "pod": pod,
        "function": function,
        "mode": mode,
        "outcome": outcome,
        "until": until,
        "search": search,
    }
    return query_arrow(
        con,
        f"""
        SELECT {_DECISION_COLUMNS} FROM {_DECISIONS_WITH_OUTCOMES}
        WHERE ($cluster IS NULL OR cluster = $cluster) AND ($namespace IS NULL OR namespace = $namespace)
            AND ($pod IS NULL OR pod = $pod) AND ($function IS NULL OR function = $function)
            AND ($mode IS NULL OR mode = $mode) AND ($outcome IS NULL OR outcome = $outcome)
            AND ($until IS NULL OR "at" < $until::TIMESTAMPTZ)
            AND ($search IS NULL OR contains(lower(concat_ws(' ',
                decision, namespace || '/' || pod, function, regexp_replace(function, '/[^/]+/', '/'), mode,
                replace(outcome, '_', ' ') || if(satisfiable, '', '; no node fits'), node
            )), lower($search::VARCHAR)))
        ORDER BY "at" DESC, decision LIMIT $limit
        """,
        {**filters, "limit": limit},
    )


def get_decision(con: DuckDBPyConnection, decision: str) -> dict[str, Any] | None:
    """Return one stored webhook decision with its outcome and its full recommendation (JSON), or None."""
    table = query_arrow(
        con,
        f"SELECT {_DECISION_COLUMNS}, document FROM {_DECISIONS_WITH_OUTCOMES} WHERE decision = $decision",
        {"decision": decision},
    )
    rows: list[dict[str, Any]] = table.slice(0, 1).to_pylist()
    return rows[0] if rows else None


def _insert_spooled(con: DuckDBPyConnection) -> int:
    [[rows]] = con.execute(
        """
        INSERT INTO decisions BY NAME SELECT spooled.* FROM spooled ANTI JOIN (
            SELECT decision FROM decisions
            WHERE "at" BETWEEN (SELECT min("at") FROM spooled) AND (SELECT max("at") FROM spooled)
        ) AS stored USING (decision)
        """
    ).fetchall()
    con.execute(
        "INSERT INTO trial_enrolments BY NAME FROM enrolled ANTI JOIN trial_enrolments USING (trial, enrolment)"
    )
    return int(rows)


def adopt_orphaned_files(directory: Path) -> None:
    """Mark the unfinished decision files of crashed processes as ready. No process holds a lock on them."""
    for path in directory.glob("decisions-*.part"):
        with contextlib.suppress(OSError), path.open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if file.read(1) or time.time() - path.stat().st_mtime > 60:  # a new file is briefly empty and unlocked
                path.replace(path.with_suffix(".jsonl"))


def _read_spool_file(path: Path) -> tuple[list[RawDecision], int]:
    decisions: list[RawDecision] = []
    refused = 0
    try:
        content = path.read_bytes()
    except FileNotFoundError:  # a concurrent flush has deleted it
        return [], 0
    for decision in map(_decode_line, content.splitlines()):
        if decision is None:
            refused += 1
        else:
            decisions.append(decision)
    size = re.search(r"-(\d+)b$", path.stem)
    if refused or (size is not None and int(size[1]) != len(content)):
        problem = f"had {refused:,} invalid lines" if refused else "was truncated"
        with contextlib.suppress(OSError):
            damaged_files.keep(path, f"the spool file {problem}; its {len(decisions):,} intact decisions were stored")
    return decisions, refused


def is_decision(line: bytes) -> bool:
    """Return whether a line of JSON is a valid record of a webhook decision."""
    return _decode_line(line) is not None


def _decode_line(line: bytes) -> RawDecision | None:
    line = line.rstrip(b"\r\n")
    fields = line[:-_CHECKSUM_BYTES]
    ending = line[-_CHECKSUM_BYTES:]
    if ending.startswith(b',"crc32":') and ending != _CHECKSUM_FIELD % zlib.crc32(fields):
        return None
    try:
        decision = _DECODER.decode(line)
        _ = bytes(decision.document).decode()
    except JSON_ERRORS:
        return None
    return decision


def _to_table(decisions: list[RawDecision]) -> pa.Table:
    text = ("decision", "cluster", "namespace", "pod", "function", "mode", "snapshot", "outcome")
    columns: dict[str, pa.Array] = {
        name: pa.array([getattr(decision, name) for decision in decisions], pa.string()) for name in text
    }
    columns["at"] = pa.array([record.at.astimezone(UTC) for record in decisions], pa.timestamp("us", tz="UTC"))
    columns["satisfiable"] = pa.array([record.satisfiable for record in decisions], pa.bool_())
    columns["document"] = pa.array([bytes(record.document).decode() for record in decisions], pa.string())
    return pa.table(columns)


def _to_enrolment_table(decisions: Iterable[Decision]) -> pa.Table:
    rows = [
        {
            "trial": enrolment.trial,
            "enrolment": enrolment.id,
            "at": decision.at.astimezone(UTC),
            "cluster": decision.cluster,
            "namespace": decision.namespace,
            "workload": decision.function,
            "arm": enrolment.arm,
            "holdout_share": enrolment.holdout_share,
        }
        for decision in decisions
        if (enrolment := decision.trial) is not None
    ]
    text = dict.fromkeys(("trial", "enrolment", "cluster", "namespace", "workload", "arm"), pa.string())
    return pa.Table.from_pylist(
        rows, pa.schema({**text, "at": pa.timestamp("us", "UTC"), "holdout_share": pa.float64()})
    )


#: Forwarded decisions are rejected while this many files are waiting to be flushed.
_MAX_PENDING_FILES: Final = 4096


class ReceiveResult(msgspec.Struct, frozen=True):
    """The numbers of accepted and invalid (`refused`) decision records that a replica sent to this server."""

    accepted: int
    refused: int


def receive_decisions(directory: Path, content: bytes, *, files: int = _MAX_PENDING_FILES) -> ReceiveResult:
    """Write the JSON Lines that a replica sent to the spool, and sync them to disk.

    Raises:
        TemporaryError: If the directory already contains `files` files.
        BadInput: If the directory is not writable.
    """
    lines = content.splitlines()
    valid = [line for line in lines if is_decision(line)]
    if valid:
        try:
            directory.mkdir(parents=True, exist_ok=True)
            if len(os.listdir(directory)) >= files:  # noqa: PTH208
                raise TemporaryError(
                    "spool", "full", f"{directory}: {files} files are waiting to be flushed to the store", delay=10.0
                )
            with atomic_write(directory / f"{_new_file_stem()}.jsonl", sync=True) as file:
                file.writelines(line + b"\n" for line in valid)
        except OSError as error:
            raise BadInput(f"{directory}: cannot be written: {error.strerror}") from error
    return ReceiveResult(len(valid), len(lines) - len(valid))


def _new_file_stem() -> str:
    """Return a unique file name, without a suffix, that sorts by creation time."""
    return f"decisions-{time.time_ns():020d}-{os.getpid()}-{secrets.token_hex(4)}"


def list_ready_files(directory: Path) -> list[Path]:
    """Return the completed files, oldest first, including those left by crashed processes."""
    adopt_orphaned_files(directory)
    return sorted(directory.glob("decisions-*.jsonl"))


def read_batches(path: Path, size: int) -> Iterator[bytes]:
    """Yield the lines of a spool file in batches of at most `size` bytes. A longer line is its own batch."""
    batch: list[bytes] = []
    batch_bytes = 0
    for line in path.read_bytes().splitlines(keepends=True):
        if batch and batch_bytes + len(line) > size:
            yield b"".join(batch)
            batch = []
            batch_bytes = 0
        batch.append(line)
        batch_bytes += len(line)
    if batch:
        yield b"".join(batch)


def trim_spool(directory: Path, max_bytes: int) -> int:
    """Delete the oldest files until the rest fit in `max_bytes`, and return the number of decisions lost.

    The file being written is kept.
    """
    sizes = [(path, path.stat().st_size) for path in list_ready_files(directory)]
    over = sum(size for _, size in sizes) - max_bytes
    lost = 0
    for path, size in sizes:
        if over <= 0:
            break
        lost += path.read_bytes().count(b"\n")
        path.unlink()
        over -= size
    return lost
