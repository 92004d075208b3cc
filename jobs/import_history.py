"""``colocate import``: history from files into the store, all of the files or none.

Every file is read and checked before anything is written; an error is one line that names the file and the line,
record or column.

``colocate forget``: a cluster whose history came from files, or that is gone, is forgotten.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import count
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from featurestore.store import activations, queries
from featurestore.store.database import Store, staging_connection
from featurestore.store.ingest import IMPORT_SOURCE, ingest
from featurestore.training.saving import publish_snapshot
from jobs.config import Settings, wiring
from pipeline.collectors import nodes
from pipeline.collectors.base import rows_to_table
from pipeline.errors import BadInput
from pipeline.importers import openwhisk_json, sanity_checks, tables
from pipeline.objects import node_from_mapping, yaml_io
from pipeline.records import Batch, Rejection
from pipeline.schemas import NODES

_NODE_LIST_KINDS = ("List", "NodeList")


@dataclass(frozen=True, slots=True)
class ImportResult:
    """What an import brought: *rows* new or changed, *duplicates* known before, *refused* records or objects that
    cannot be used (the first of them in *refusals*), columns that were *ignored*, and *notes* of what is taken as it
    is and may not be meant so."""

    kind: str
    cluster: str
    rows: int
    duplicates: int
    refused: int
    refusals: tuple[Rejection, ...]
    ignored: tuple[str, ...]
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class _Parsed:
    batches: tuple[Batch, ...]
    ignored: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


def import_files(
    settings: Settings,
    kind: str,
    files: Sequence[Path],
    *,
    cluster: str,
    now: Callable[[], datetime],
    store: Store | None = None,
    progress: Callable[[int, int], None] = lambda done, of: None,
) -> ImportResult:
    """Import *files* of *kind* (a key of `KINDS`) into the history of *cluster*; importing again adds nothing.

    *progress* is told of how many steps how many are done: each file that is read, and that all is written.
    Raises `BadInput` naming the file and what is wrong with it; then nothing was written.
    """
    if kind not in IMPORT_KINDS:
        raise BadInput(f"import {kind!r}: not one of {', '.join(IMPORT_KINDS)}")
    if not cluster:
        raise BadInput("--cluster: missing; imported history belongs to a cluster")
    wiring.validate_cluster_name(cluster)
    if not files:
        raise BadInput(f"import {kind}: no file given")
    for file in files:
        if not file.is_file():
            known = (
                "is a directory; name the files in it"
                if file.is_dir()
                else "is no regular file"
                if file.exists()
                else "no such file"
            )
            raise BadInput(f"{file}: {known}")
    at = now()
    steps, done = len(files) + 1, count(1)
    parsed = IMPORT_KINDS[kind](files, at, lambda _: progress(next(done), steps))
    held = store or Store(settings.store.path, settings.store.deadline)
    written = [
        ingest(held, cluster, batch, collected=at, overlap=settings.schedule.overlap, source=IMPORT_SOURCE)
        for batch in parsed.batches
    ]
    progress(steps, steps)
    own = tuple(refusal for batch in parsed.batches for refusal in batch.rejected)
    told = tuple(
        refusal
        for batch, each in zip(parsed.batches, written, strict=True)
        if each.rejected
        for refusal in _find_rejected_records(batch)
    )
    return ImportResult(
        kind,
        cluster,
        sum(each.rows for each in written),
        sum(each.duplicates for each in written),
        sum(each.rejected for each in written) + len(own),
        (own + told)[:5],
        parsed.ignored,
        (*parsed.notes, *_conflict_notes(sum(each.conflicts for each in written))),
    )


def _conflict_notes(count: int) -> Iterator[str]:
    if count:
        known, stay = ("activation is", "stays as it is") if count == 1 else ("activations are", "stay as they are")
        yield (
            f"{count:,} {known} known with another start, end, function, status or node, and {stay}"
            " (colocate forget removes a cluster's history)"
        )


def _find_rejected_records(batch: Batch) -> tuple[Rejection, ...]:
    with staging_connection() as con:
        return activations.find_rejections(con, batch.files)


def _parse_activations(files: Sequence[Path], at: datetime, done: Callable[[Path], None]) -> _Parsed:
    """OpenWhisk records (an array, or a record a line) and tables with the documented columns; both may be mixed."""
    records, read, notes = list[Path](), list[tuple[pa.Table, tuple[str, ...]]](), list[str]()
    for file in files:
        if openwhisk_json.looks_like_json(file):
            last = openwhisk_json.validate_records(file)
            records.append(file)
        else:
            read.append(tables.read_activations(file))
            rows = read[-1][0]
            last = pc.max(rows["start"].cast(pa.int64())).as_py()
            notes += [f"{file}: {note}" for note in sanity_checks.check_activations(rows)]
        notes += [f"{file}: {note}" for note in sanity_checks.check_time_unit(last)]
        done(file)
    notes += sanity_checks.check_node_columns(
        [file for file in files if file not in records], [rows for rows, _ in read]
    )
    batches = [Batch("activations", files=tuple(records))] if records else []
    if read:
        batches.append(Batch("activations", rows=pa.concat_tables([rows for rows, _ in read])))
    return _Parsed(tuple(batches), _ignored_columns(read), tuple(notes))


def _parse_profiles(files: Sequence[Path], at: datetime, done: Callable[[Path], None]) -> _Parsed:
    read = []
    for file in files:
        read.append(tables.read_profiles(file))
        done(file)
    return _Parsed((Batch("profiles", rows=pa.concat_tables([rows for rows, _ in read])),), _ignored_columns(read))


def _parse_nodes(files: Sequence[Path], at: datetime, done: Callable[[Path], None]) -> _Parsed:
    """Kubernetes nodes in any written form; an odd one costs only itself, a file without any good one is refused.

    The files are not taken for the whole cluster: other nodes that are known stay.
    """
    rows: dict[str, tuple[object, ...]] = {}
    refused: list[Rejection] = []
    for file in files:
        good, bad = dict[str, tuple[object, ...]](), list[Rejection]()
        for number, mapping in enumerate(_read_node_objects(file), 1):
            try:
                found = nodes.node_row(node_from_mapping(mapping), at)
            except BadInput as error:
                bad.append(Rejection(f"{file}, object {number}", str(error)))
            else:
                good[str(found[0])] = found
        if not good:
            raise BadInput(f"{bad[0].what}: {bad[0].why}" if bad else f"{file}: holds no node")
        rows |= good
        refused += bad
        done(file)
    return _Parsed(
        (Batch("nodes", rows=rows_to_table(NODES, list(rows.values())), rejected=tuple(refused), complete=False),)
    )


#: One line a kind of history that files may hold.
IMPORT_KINDS: Mapping[str, Callable[[Sequence[Path], datetime, Callable[[Path], None]], _Parsed]] = {
    "activations": _parse_activations,
    "profiles": _parse_profiles,
    "nodes": _parse_nodes,
}


def _ignored_columns(read: Sequence[tuple[pa.Table, tuple[str, ...]]]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(name for _, names in read for name in names))


def _read_node_objects(file: Path) -> Iterator[Mapping[str, Any]]:
    """Yield the node objects of every document of *file*: a list is opened, another kind refused."""
    for document in yaml_io.read_documents(file):
        if not isinstance(document, Mapping):
            raise BadInput(f"{file}: holds no Kubernetes object")
        kind = document.get("kind")
        if kind in _NODE_LIST_KINDS or (kind is None and isinstance(document.get("items"), list)):
            items = document.get("items")
            if not isinstance(items, list):
                raise BadInput(f"{file}: items: is no list")
            for item in items:
                if isinstance(item, Mapping) and item.get("kind") in (None, "Node") and not _is_pod(item):
                    yield item
        elif kind == "Node" or (kind is None and not _is_pod(document)):
            yield document
        elif kind is None:
            raise BadInput(f"{file}: a pod, and no node")
        else:
            raise BadInput(f"{file}: kind {kind}: is no Node")


def _is_pod(item: Mapping[str, Any]) -> bool:
    """Whether an object that does not say its kind is a pod, which has a name as a node has."""
    spec = item.get("spec")
    return isinstance(spec, Mapping) and "containers" in spec


@dataclass(frozen=True, slots=True)
class PurgedTable:
    """How many *rows* of a *table* are gone."""

    table: str
    rows: int
    cluster: str


def forget_cluster(
    settings: Settings,
    cluster: str,
    *,
    now: Callable[[], datetime],
    progress: Callable[[int, int], None] = lambda done, of: None,
) -> list[PurgedTable]:
    """Delete all that is stored of *cluster*, and publish a snapshot without it; return what is gone by table.

    Raises `BadInput` for a cluster that is configured, which the next collection would bring back, or not known.
    """
    path = settings.store.path
    if any(each.name == cluster for each in settings.clusters):
        raise BadInput(f"cluster {cluster!r}: is configured; take it out of [[clusters]] first, or it comes back")
    store = Store(path, settings.store.deadline)
    known = store.read(queries.list_stored_clusters) if path.exists() else []
    if cluster not in known:
        raise BadInput(f"cluster {cluster!r}: nothing is stored of it; there are {', '.join(known) or 'none'}")
    with store.session() as held:
        gone = queries.purge_cluster(held, cluster, progress)
        publish_snapshot(settings, held, now())
    return [PurgedTable(table, rows, cluster) for table, rows in gone.items()]
