"""Folded states in the store: written with the model that they led to, so that a run that dies changes neither.

Each function takes the connection that `Store.read` or `Store.write` hands to its work. Long bodies stand in pieces
(`featurestore.registry.checkpoints`), which may be written before the rows that name them: until then nobody reads them.

Who writes a model in parts: what is not read before the last of them, and is cleared away where that never came.

A model of a thousand functions and its state are half a gigabyte: written at once they hold the file for seconds. So
pieces of bodies and rows of a model are written under names that nothing refers to yet, each part a short transaction
of its own, and the last one makes them count. The last run to begin has the claim of its cluster: another that it
took it from has to learn anew. What a run that was killed has left is deleted when the next one claims, or saves.

Long bytes in the store: rows of a few hundred bytes each, so that many can be written, and few read, at a time.

DuckDB writes a row group anew with each row that is added to it, and reads the longest values of many rows at once:
of the states of a thousand functions half a gigabyte each time. Row groups of pieces are small, and as they are
written whole they are written once.

Rows of what is folded: packed bodies by kind, number and part, the long ones of which stand in pieces.

Each function takes the connection that `Store.read` or `Store.write` hands to its work.

Victims' values that are unpacked once they are looked at: the store's file is free again by then.
"""

import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import cached_property, partial
from itertools import chain, takewhile
from typing import Any, TypeVar

import msgspec
import numpy as np
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.array_types import Blob
from featurestore.model.incremental.checkpoint import (
    FORMAT_VERSION,
    Checkpoint,
    CheckpointHeader,
    PackedStats,
    PartitionStats,
    PointsByVictim,
    pack_points,
    pack_predictions,
    pack_stats,
    unpack_points,
    unpack_predictions,
)
from featurestore.model.incremental.statistics import SufficientStats
from featurestore.registry import models
from featurestore.store.database import Store
from pipeline.errors import PermanentError

#: Bytes of a piece.
SIZE = 256
#: Pieces that one transaction writes: a whole row group of DuckDB, 31 MB.
PART_PIECES = 122_880

_SCHEMA = pa.schema(
    [pa.field("entry", pa.int64()), pa.field("place", pa.int32()), pa.field("body", pa.large_binary())]
)


def cut_pieces(bodies: Sequence[Blob], first: int = 1) -> Iterator[pa.Table]:
    """Yield the pieces of *bodies*, the first of which has the entry *first*, as tables of at most `PART` rows.

    Columns: entry, place (of the piece in its body, from 0), body. Nothing is copied.
    """
    waiting: list[pa.RecordBatch] = []
    held = 0
    for entry, body in enumerate(bodies, start=first):
        whole, at = _pieces(entry, body), 0
        while at < whole.num_rows:
            some = whole.slice(at, PART_PIECES - held)
            waiting.append(some)
            at, held = at + some.num_rows, held + some.num_rows
            if held == PART_PIECES:
                yield pa.Table.from_batches(waiting, _SCHEMA)
                waiting, held = [], 0
    if waiting:
        yield pa.Table.from_batches(waiting, _SCHEMA)


def write_pieces(con: DuckDBPyConnection, pieces: pa.Table) -> None:
    """Add *pieces* of `cut`."""
    con.register("pieces", pieces)
    con.execute("INSERT INTO folded_pieces SELECT entry, place, body FROM pieces")
    con.unregister("pieces")


def read_pieces(con: DuckDBPyConnection, entries: Sequence[int]) -> dict[int, bytes]:
    """Return the bodies of *entries* by entry; of one that has no pieces nothing is said."""
    found: dict[int, list[tuple[int, bytes]]] = {}
    if not entries:
        return {}
    wanted = con.sql(
        "SELECT entry, place, body FROM folded_pieces WHERE entry BETWEEN ? AND ? AND entry IN ?",
        params=[min(entries), max(entries), list(entries)],
    )
    for batch in wanted.to_arrow_reader(PART_PIECES):
        for entry, place, body in _runs(batch):
            found.setdefault(entry, []).append((place, body))
    return {entry: b"".join(body for _, body in sorted(parts)) for entry, parts in found.items()}


def clear(con: DuckDBPyConnection) -> None:
    """Delete the pieces that no row of what is folded names, and that nobody is about to name."""
    con.execute(
        """
        DELETE FROM folded_pieces WHERE entry IN (
            SELECT p.entry FROM (SELECT DISTINCT entry FROM folded_pieces) AS p
            WHERE NOT EXISTS (FROM folded AS f WHERE f.entry = p.entry)
                AND NOT EXISTS (FROM saving AS s WHERE p.entry BETWEEN s.first AND s.last)
        )
        """
    )


def last_entry(con: DuckDBPyConnection) -> int:
    """Return the last entry that is anybody's, 0 where there is none."""
    [[found]] = con.execute(
        """
        SELECT greatest(
            (SELECT coalesce(max(entry), 0) FROM folded), (SELECT coalesce(max(last), 0) FROM saving),
            (SELECT coalesce(max(entry), 0) FROM folded_pieces)
        )
        """
    ).fetchall()
    return int(found)


def _pieces(entry: int, body: Blob) -> pa.RecordBatch:
    number = -(-len(body) // SIZE)
    ends = np.minimum(np.arange(number + 1, dtype=np.int64) * SIZE, len(body))
    pieces = pa.Array.from_buffers(pa.large_binary(), number, [None, pa.py_buffer(ends), pa.py_buffer(body)])
    rows: list[Any] = [np.full(number, entry, np.int64), np.arange(number, dtype=np.int32), pieces]
    return pa.record_batch(rows, schema=_SCHEMA)


def _runs(batch: pa.RecordBatch) -> Iterator[tuple[int, int, bytes]]:
    """Yield entry, first place and bytes of pieces that follow each other."""
    if not batch.num_rows:
        return
    entry, place = (batch.column(name).to_numpy() for name in ("entry", "place"))
    body = batch.column("body").cast(pa.large_binary())
    _, offsets, values = body.buffers()
    ends = np.frombuffer(offsets, np.int64)[body.offset : body.offset + len(body) + 1]
    cuts = np.flatnonzero((np.diff(entry) != 0) | (np.diff(place) != 1)) + 1
    for begin, end in zip([0, *cuts.tolist()], [*cuts.tolist(), len(body)], strict=True):
        yield int(entry[begin]), int(place[begin]), values[int(ends[begin]) : int(ends[end])].to_pybytes()


#: Rows of a model's tables that one transaction writes at most: whole row groups of DuckDB, like those of pieces.
_TABLE_ROWS_PER_WRITE = PART_PIECES

#: Entries are numbers of 63 bits: there are some millions of claims in them.
_APART = 1 << 40


class CheckpointConflict(Exception):
    """The state was changed by another run since it was read, or another run writes one."""


@dataclass(frozen=True, slots=True)
class Claim:
    """The right to write *model* of *cluster*, with bodies under the entries from *first* to *last*."""

    cluster: str
    model: str
    first: int
    last: int

    @property
    def entries(self) -> range:
        """The entries of its bodies, in order."""
        return range(self.first, self.last + 1)


def take_claim(con: DuckDBPyConnection, cluster: str, model: str, bodies: int) -> Claim:
    """Return the claim for *model* with so many *bodies*; whoever had that of *cluster* has it no more."""
    end_claim(con, cluster)
    # Entries of a claim that was lost are free again: where they began tells two of the same name apart.
    first = last_entry(con) + 1 + secrets.randbelow(_APART)
    con.execute("INSERT INTO saving VALUES (?, ?, ?, ?)", [cluster, model, first, first + bodies - 1])
    return Claim(cluster, model, first, first + bodies - 1)


def check_claim(con: DuckDBPyConnection, own: Claim) -> None:
    """Raise `Outdated` where another run has the claim now."""
    found = con.execute(
        "SELECT 1 FROM saving WHERE cluster = ? AND model = ? AND first = ? AND last = ?",
        [own.cluster, own.model, own.first, own.last],
    ).fetchall()
    if not found:
        raise CheckpointConflict


def end_claim(con: DuckDBPyConnection, cluster: str) -> None:
    """End the claim of *cluster*, and delete what was written under it and counts for nothing."""
    if con.execute("SELECT 1 FROM saving WHERE cluster = ?", [cluster]).fetchall():
        con.execute("DELETE FROM saving WHERE cluster = ?", [cluster])
        models.sweep(con, cluster)
    clear(con)


def in_parts(
    store: Store,
    cluster: str,
    model: str,
    bodies: Sequence[Blob],
    tables: Mapping[str, pa.Table],
    before: Callable[[DuckDBPyConnection], None],
) -> Claim:
    """Write *bodies* (`begun`) and rows of *tables* (`fill`); return the claim that they stand under."""
    own = begun(store, cluster, model, bodies, before)
    fill_under_claim(store, own, tables)
    return own


def begun(
    store: Store,
    cluster: str,
    model: str,
    bodies: Sequence[Blob],
    before: Callable[[DuckDBPyConnection], None],
    wanted: Callable[[], bool] = lambda: True,
) -> Claim:
    """Write *bodies* part by part, as long as that is *wanted*; return the claim that they stand under.

    *before* is asked first, in the transaction that claims. Raises `Outdated` where another run took the claim.
    """

    def begin(con: DuckDBPyConnection) -> Claim:
        before(con)
        return take_claim(con, cluster, model, len(bodies))

    own = store.write(begin)
    parts = takewhile(lambda _: wanted(), cut_pieces(bodies, own.first))
    store.write_each(_under(own, partial(write_pieces, pieces=part)) for part in parts)
    return own


def fill_under_claim(store: Store, own: Claim, tables: Mapping[str, pa.Table]) -> None:
    """Write rows of the claim's model (as `models.fill`) part by part. Raises `Outdated` as `begun` does."""
    each = (
        partial(models.insert_tables, cluster=own.cluster, model=own.model, tables=some) for some in _some(tables)
    )
    store.write_each(_under(own, work) for work in each)


def _under(own: Claim, work: Callable[[DuckDBPyConnection], None]) -> Callable[[DuckDBPyConnection], None]:
    def checked(con: DuckDBPyConnection) -> None:
        check_claim(con, own)
        work(con)

    return checked


def _some(tables: Mapping[str, pa.Table]) -> Iterator[Mapping[str, pa.Table]]:
    """Yield the rows of *tables*, at most `PART` at a time."""
    waiting: dict[str, pa.Table] = {}
    for name, rows in tables.items():
        for at in range(0, rows.num_rows, _TABLE_ROWS_PER_WRITE):
            part = rows.slice(at, _TABLE_ROWS_PER_WRITE)
            if sum(each.num_rows for each in waiting.values()) + part.num_rows > _TABLE_ROWS_PER_WRITE:
                yield waiting
                waiting = {}
            waiting[name] = part
    if waiting:
        yield waiting


#: Longer bodies stand in pieces, but for a head.
LONG = 65_536


@dataclass(frozen=True, slots=True)
class Row:
    """One packed *body*: which *part* of what *kind*, and of a step its *number*, *since*, *until* and *rows*."""

    kind: str
    part: int
    body: Blob
    number: int = 0
    since: int = 0
    until: int = 0
    rows: float = 0.0


class CheckpointDamaged(PermanentError):
    """Pieces of what is folded are missing."""

    def __init__(self, cluster: str, missing: int) -> None:
        super().__init__(
            "store", "damaged", f"the state of cluster {cluster} is damaged: {missing} parts of it are gone"
        )


def long(rows: Sequence[Row]) -> list[Blob]:
    """Return the bodies of *rows* that stand in pieces, in order."""
    return [row.body for row in rows if _is_long(row)]


def _is_long(row: Row) -> bool:
    return len(row.body) > LONG and row.kind != "head"


def read_rows(
    con: DuckDBPyConnection, cluster: str, kinds: Sequence[str], last: int | None = None, first: int = 0
) -> list[Row]:
    """Return what is stored of *kinds*, in order of numbers and parts, from the number *first* up to the *last*.

    Raises `Damaged`."""
    rows = con.execute(
        """
        SELECT kind, part, number, since, until, "rows", entry, rowid FROM folded
        WHERE cluster = ? AND kind IN ? AND number BETWEEN ? AND coalesce(?, number) ORDER BY number, part
        """,
        [cluster, list(kinds), first, last],
    ).fetchall()
    bodies = read_pieces(con, [entry for *_, entry, _ in rows if entry])
    if missing := sum(1 for *_, entry, _ in rows if entry and entry not in bodies):
        raise CheckpointDamaged(cluster, missing)
    short = con.execute(
        "SELECT rowid, body FROM folded WHERE cluster = ? AND kind IN ? AND entry = 0", [cluster, list(kinds)]
    ).fetchall()
    inside = dict(short)
    for *_, entry, place in rows:
        if entry is None:  # of an earlier version: too long, maybe, to be read beside others
            [[inside[place]]] = con.execute("SELECT body FROM folded WHERE rowid = ?", [place]).fetchall()
    return [
        Row(kind, part, bodies[entry] if entry else inside[place], number, since, until, count)
        for kind, part, number, since, until, count, entry, place in rows
    ]


def write_rows(con: DuckDBPyConnection, cluster: str, rows: Sequence[Row], written: range = range(0)) -> None:
    """Add *rows*. The pieces of the first of their long bodies were *written* under these entries; those of the
    others are written here."""
    waiting = long(rows)[len(written) :]
    first = last_entry(con) + 1 if waiting else 0
    for part in cut_pieces(waiting, first):
        write_pieces(con, part)
    entries = chain(written, range(first, first + len(waiting)))
    for row in rows:
        entry = next(entries) if _is_long(row) else 0
        body = None if entry else row.body
        con.execute(
            """
            INSERT INTO folded (cluster, kind, number, part, since, until, "rows", body, entry)
            VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)
            """,
            [cluster, row.kind, row.number, row.part, row.since, row.until, row.rows, body, entry],
        )


T = TypeVar("T")


class Later(Mapping[int, T]):
    """What *unpack* makes of *parts*, by victim; unpacked once."""

    def __init__(self, parts: Sequence[Blob], unpack: Callable[[Iterable[Blob]], dict[int, T]]) -> None:
        self._parts, self._unpack = parts, unpack

    @cached_property
    def _found(self) -> dict[int, T]:
        return self._unpack(self._parts)

    def __getitem__(self, victim: int) -> T:
        return self._found[victim]

    def __iter__(self) -> Iterator[int]:
        return iter(self._found)

    def __len__(self) -> int:
        return len(self._found)


class _Stored(msgspec.Struct, frozen=True):
    layout: int
    head: msgspec.Raw


def load_checkpoint(con: DuckDBPyConnection, cluster: str) -> Checkpoint | None:
    """Return the state of *cluster* without its steps; None where there is none that this version reads."""
    known = read_header(con, cluster)
    if known is None:
        return None
    parts = _parts(con, cluster, ("point", "current", "predictions"))
    return Checkpoint(
        known,
        Later(parts.get("point", ()), unpack_points),
        PackedStats(parts.get("current", ())),
        unpack_predictions(parts.get("predictions", ())),
    )


def load_full_checkpoint(con: DuckDBPyConnection, cluster: str) -> Checkpoint | None:
    """Return the state of *cluster* with what is known from before its window, every step since, in order, and the
    points that these had."""
    state = load_checkpoint(con, cluster)
    if state is None:
        return None
    steps, former = list(_steps(con, cluster).values()), _former(con, cluster)
    return replace(state, carried_over=_aged(con, cluster), partitions=steps, previous_points=former)


def outlined(con: DuckDBPyConnection, cluster: str) -> Checkpoint | None:
    """Return the `whole` state of *cluster* but for the blocks of its steps, which `filled` reads."""
    state = load_checkpoint(con, cluster)
    if state is None:
        return None
    rows = con.execute(
        "SELECT since, until, \"rows\" FROM folded WHERE cluster = ? AND kind = 'step' AND part = 0 ORDER BY number",
        [cluster],
    ).fetchall()
    steps = [PartitionStats(since, until, count, PackedStats(())) for since, until, count in rows]
    return replace(state, carried_over=_aged(con, cluster), partitions=steps, previous_points=_former(con, cluster))


def filled(store: Store, cluster: str, state: Checkpoint) -> Checkpoint:
    """Return what is `outlined` with the blocks of its steps: short ones are read at once, long ones one at a
    time. Raises `Outdated` where the state was changed since."""
    if not state.partitions:
        return state

    def steps(con: DuckDBPyConnection, first: int, last: int) -> dict[int, PartitionStats]:
        unchanged(con, cluster, state.header.serial)
        return _steps(con, cluster, last, first)

    numbers = store.read(lambda con: _numbers(con, cluster))
    spans = [(number, number) for number in numbers] if any(numbers.values()) else [(min(numbers), max(numbers))]
    found: dict[int, PartitionStats] = {}
    for first, last in spans:
        found |= store.read(partial(steps, first=first, last=last))
    return replace(state, partitions=list(found.values()))


@dataclass(frozen=True, slots=True)
class Older:
    """The oldest *steps* of a state of a *serial*, up to the one of a *number*, and what is known from *aged*, before
    them."""

    serial: int
    number: int
    steps: Sequence[PartitionStats]
    aged: Mapping[int, SufficientStats]


def older(con: DuckDBPyConnection, cluster: str, rows: float) -> Older | None:
    """Return the oldest steps of the state of *cluster* without which the others still hold *rows* of evidence; None
    where there are none."""
    known = read_header(con, cluster)
    counts = con.execute(
        """
        SELECT number, sum("rows") OVER (ORDER BY number DESC) - "rows" FROM folded
        WHERE cluster = ? AND kind = 'step' AND part = 0 ORDER BY number
        """,
        [cluster],
    ).fetchall()
    old = [number for number, beyond in counts if beyond >= rows]
    if known is None or not old:
        return None
    return Older(known.serial, old[-1], list(_steps(con, cluster, old[-1]).values()), _aged(con, cluster))


def replace_old_partitions(
    con: DuckDBPyConnection, cluster: str, old: Older, aged: Sequence[Row], written: range
) -> None:
    """Put *aged* (`aged_rows`), what the *old* steps were folded into, in their place; nothing where the state has
    changed since. *written* as for `save`."""
    known = read_header(con, cluster)
    if known is None or known.serial != old.serial:
        return
    con.execute("DELETE FROM folded WHERE cluster = ? AND kind IN ('head', 'aged')", [cluster])
    con.execute(
        "DELETE FROM folded WHERE cluster = ? AND kind IN ('step', 'running') AND number <= ?", [cluster, old.number]
    )
    until = max(step.until for step in old.steps)
    con.execute("DELETE FROM folded WHERE cluster = ? AND kind = 'former' AND until <= ?", [cluster, until])
    later = replace(known, serial=known.serial + 1, aged=max(known.aged, until))
    write_rows(con, cluster, [*aged, _head_row(later)], written)


def aged_rows(aged: Mapping[int, SufficientStats]) -> list[Row]:
    """Return what is known from before a window, packed."""
    return _packed("aged", pack_stats(aged))


def unchanged(con: DuckDBPyConnection, cluster: str, serial: int) -> None:
    """Raise `Outdated` where the stored state is not the one of *serial* any more (0: there was none)."""
    stored = read_header(con, cluster)
    if (0 if stored is None else stored.serial) != serial:
        raise CheckpointConflict


def laid(state: Checkpoint, before: Checkpoint | None) -> list[Row]:
    """Return what is new of *state* beside the one *before*, packed, but for its head; steps are counted from 1.

    Of a state of the same full fit these are the steps, the sum of all, and where some moved the points; of another
    one all that it holds. Predictions come last: all else may be written before there are any.
    """
    rows: list[Row] = []
    another = before is None or before.header.model != state.header.model
    if another or state.previous_points:
        rows += _packed("point", pack_points(state.points))
    if another:
        rows += aged_rows(state.carried_over)
    rows += _packed("current", pack_stats(state.current))
    for number, step in enumerate(state.partitions, start=1):
        of = Row("step", 0, b"", number, step.since, step.until, step.rows)
        rows += [replace(of, part=part, body=body) for part, body in enumerate(pack_stats(step.stats))]
        if step.running_kernels:
            rows.append(replace(of, kind="running", body=msgspec.json.encode(step.running_kernels)))
    for until, points in state.previous_points.items():
        parts = _packed("former", pack_points(points))
        rows += [replace(row, number=len(state.partitions), until=until) for row in parts]
    if another:
        rows += _packed("predictions", pack_predictions(state.predictions))
    return rows


def save_checkpoint(
    con: DuckDBPyConnection, cluster: str, known: CheckpointHeader, rows: Sequence[Row], written: range = range(0)
) -> None:
    """Write a state under the next serial: what is *known* as its head, and its *rows* (`laid`).

    A state of the same full fit has its new steps added; another one takes the place of all that was. *written*: see
    `bodies.write`. Pieces that are not needed any more are left to `pieces.clear`.
    """
    stored = read_header(con, cluster)
    if stored is None or stored.model != known.model:
        con.execute("DELETE FROM folded WHERE cluster = ?", [cluster])
    renewed = list({"head", "current", *(row.kind for row in rows if row.kind == "point")})
    con.execute("DELETE FROM folded WHERE cluster = ? AND kind IN ?", [cluster, renewed])
    [[last]] = con.execute(
        "SELECT coalesce(max(number), 0) FROM folded WHERE cluster = ? AND kind = 'step'", [cluster]
    ).fetchall()
    head_row = _head_row(replace(known, serial=(0 if stored is None else stored.serial) + 1))
    new = [replace(row, number=last + row.number) if row.number else row for row in rows]
    write_rows(con, cluster, [*new, head_row], written)


def earliest_start_needed(con: DuckDBPyConnection, cluster: str, since: datetime) -> datetime:
    """Return from which start on activations are to be read so that all that ended at *since* or later are among
    them, and all that they ran beside. Those of which no end is known end with their timeout; a day is the most."""
    first = since
    for _ in range(2):
        [[begun]] = con.execute(
            """
            SELECT min("start") FROM activations WHERE cluster = ? AND NOT composite AND "start" >= ? AND "start" < ?
                AND coalesce("end", "start" + to_milliseconds(coalesce(timeout_ms, 0))) >= ?
            """,
            [cluster, since - timedelta(days=1), first, first],
        ).fetchall()
        if begun is not None:
            first = min(first, begun.astimezone(UTC))
    return first


def count_late_activations(con: DuckDBPyConnection, cluster: str, closed: datetime, since: datetime) -> int:
    """Return how many activations that ended before *closed* were collected after *since*."""
    [[found]] = con.execute(
        'SELECT count(*) FROM activations WHERE cluster = ? AND "end" < ? AND collected > ? AND NOT composite',
        [cluster, closed, since],
    ).fetchall()
    return int(found)


def has_newer_activations(con: DuckDBPyConnection, cluster: str, learned: datetime, since: datetime) -> bool:
    """Return whether activations that were collected after *since* ended after *learned*."""
    found = con.execute(
        'SELECT 1 FROM activations WHERE cluster = ? AND "end" > ? AND collected > ? AND NOT composite LIMIT 1',
        [cluster, learned, since],
    ).fetchone()
    return found is not None


def count_placed_activations(con: DuckDBPyConnection, cluster: str, since: datetime) -> int:
    """Return how many activations that were collected after *since* name their node."""
    [[found]] = con.execute(
        "SELECT count(*) FROM activations WHERE cluster = ? AND collected > ? AND node IS NOT NULL AND NOT composite",
        [cluster, since],
    ).fetchall()
    return int(found)


def read_header(con: DuckDBPyConnection, cluster: str) -> CheckpointHeader | None:
    """Return the head of the state of *cluster*; None where there is none that this version reads."""
    for row in read_rows(con, cluster, ("head",)):
        stored = msgspec.json.decode(row.body, type=_Stored)
        return msgspec.json.decode(stored.head, type=CheckpointHeader) if stored.layout == FORMAT_VERSION else None
    return None


def _head_row(known: CheckpointHeader) -> Row:
    return Row("head", 0, msgspec.json.encode({"layout": FORMAT_VERSION, "head": asdict(known)}))


def _packed(kind: str, bodies: Sequence[Blob]) -> list[Row]:
    return [Row(kind, part, body) for part, body in enumerate(bodies)]


def _aged(con: DuckDBPyConnection, cluster: str) -> Mapping[int, SufficientStats]:
    return PackedStats(_parts(con, cluster, ("aged",)).get("aged", ()))


def _former(con: DuckDBPyConnection, cluster: str) -> dict[int, PointsByVictim]:
    """Return the points that moved, by the time up to which they held."""
    found: dict[int, list[Blob]] = {}
    for row in read_rows(con, cluster, ("former",)):
        found.setdefault(row.until, []).append(row.body)
    return {until: unpack_points(parts) for until, parts in found.items()}


def _steps(
    con: DuckDBPyConnection, cluster: str, last: int | None = None, first: int = 0
) -> dict[int, PartitionStats]:
    """Return the steps by number, in order, from the *first* up to the *last*; their blocks stay packed."""
    rows = read_rows(con, cluster, ("step", "running"), last, first)
    running = {
        row.number: msgspec.json.decode(row.body, type=tuple[str, ...]) for row in rows if row.kind == "running"
    }
    found: dict[int, PartitionStats] = {}
    for row in rows:
        if row.kind == "step":
            parts = [*_parts_of(found.get(row.number)), row.body]
            found[row.number] = PartitionStats(
                row.since, row.until, row.rows, PackedStats(parts), running.get(row.number, ())
            )
    return found


def _numbers(con: DuckDBPyConnection, cluster: str) -> dict[int, bool]:
    """Return the numbers of all steps in order, and whether a body of theirs is long."""
    return dict(
        con.execute(
            """
            SELECT number, bool_or(coalesce(entry, 1) > 0) FROM folded
            WHERE cluster = ? AND kind = 'step' GROUP BY number ORDER BY number
            """,
            [cluster],
        ).fetchall()
    )


def _parts_of(step: PartitionStats | None) -> Sequence[Blob]:
    return step.stats.parts if step is not None and isinstance(step.stats, PackedStats) else ()


def _parts(con: DuckDBPyConnection, cluster: str, kinds: Sequence[str]) -> Mapping[str, list[Blob]]:
    found: dict[str, list[Blob]] = {}
    for row in read_rows(con, cluster, kinds):
        found.setdefault(row.kind, []).append(row.body)
    return found
