"""The ``colocate import`` and ``colocate store purge`` commands, which add and remove a cluster's history.

An import validates all files before it writes anything, so one invalid file leaves the store unchanged. A killed
import stores all of a file or nothing. Traces can exceed the memory, so only their format is checked first, and they
are stored in batches.
"""

import gzip
import shutil
import tempfile
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from itertools import accumulate, count, pairwise, starmap
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc
from duckdb import DuckDBPyConnection

from featurestore.microseconds import from_micros
from featurestore.store.engine.control_store import ControlStore
from featurestore.store.engine.database import Store, staging_connection
from featurestore.store.engine.time_ranges import ALL_TIME
from featurestore.store.reads import imported_pods
from featurestore.store.tables import queries, traced_pods
from featurestore.store.writes import activation_staging
from featurestore.store.writes.ingest import IMPORT_SOURCE, ingest
from interference.registry import slices
from interference.registry.checkpoints import Checkpoints
from interference.registry.snapshot_builder import publish_snapshot
from jobs.config import Settings, cluster_names
from jobs.history.housekeeping import read_retention
from jobs.history.incident_search import search_import
from jobs.history.size_limit import enforce_max_size
from jobs.trial.trial_store import delete_cluster_trials
from pipeline.collectors import nodes
from pipeline.collectors.kubernetes_helpers import rows_to_table
from pipeline.errors import BadInput
from pipeline.file_io import open_text
from pipeline.formats import count_noun
from pipeline.importers import openwhisk_validation, sanity_checks, table_conversion, windows
from pipeline.importers.json_yaml_reader import read_documents
from pipeline.importers.table_spool import TableSpool
from pipeline.importers.traces.batches import select_traces, sum_no_runs
from pipeline.objects import node_from_mapping
from pipeline.objects.invoker_logs import InvokerLog
from pipeline.records import Batch, NoRuns, Period, Rejection
from pipeline.schemas import NODES

_NODE_LIST_KINDS = ("List", "NodeList")
#: Beyond this size, the checked activations wait in a temporary file.
_MAX_SPOOL_MEMORY = 32 << 20
#: An import warns of its rows that the retention deletes within this time.
_EXPIRY_NOTICE = timedelta(days=7)
#: The table of each kind of import whose rows expire. Nodes and profiles stay until they are replaced.
_EXPIRING_TABLES = {
    "activations": "activations",
    "windows": "windows",
    "placements": "placements",
    "invoker-logs": "logged_pods",
}
#: The time column of their batches.
_TIME_COLUMNS = {
    "activations": "start",
    "spans": "start",
    "windows": "time",
    "placements": "started",
    "logged_pods": "at",
}


@dataclass(frozen=True, slots=True)
class ImportResult:
    """The result of an import.

    Attributes:
        rows: Rows inserted or updated.
        duplicates: Rows that were already stored.
        refused: Number of invalid records or objects.
        refusals: The first few invalid records or objects.
        ignored: Names of unknown columns.
        notes: Warnings about data that was imported but looks wrong.
        no_runs: The spans of each kind that did not become runs.
    """

    kind: str
    cluster: str
    rows: int
    duplicates: int
    refused: int
    refusals: tuple[Rejection, ...]
    ignored: tuple[str, ...]
    notes: tuple[str, ...] = ()
    no_runs: tuple[NoRuns, ...] = ()


@dataclass(frozen=True, slots=True)
class _Parsed:
    batches: tuple[Batch, ...]
    ignored: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    node_types: pa.Table | None = None
    #: The times of the batches that have parts.
    periods: tuple[Period, ...] = ()
    temporary_files: ExitStack = field(default_factory=ExitStack)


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
    """Import files into a cluster's history. Importing the same files again changes nothing.

    Args:
        settings: Application settings.
        kind: A key of `IMPORT_KINDS`.
        files: Files to import. For activations, a directory stands for the traces in it.
        cluster: Cluster that the history belongs to.
        now: Returns the current time.
        store: Store to write to. Defaults to the configured store.
        progress: Called with the completed and total steps: one per file, and one for writing.

    Raises:
        BadInput: If a file is invalid. Nothing is written in that case.
    """
    if kind not in IMPORT_KINDS:
        raise BadInput(f"import {kind!r}: must be one of {', '.join(IMPORT_KINDS)}")
    if not cluster:
        raise BadInput("--cluster is required; name the cluster that the history belongs to")
    cluster_names.validate_cluster_name(cluster)
    if not files:
        raise BadInput(f"import {kind}: specify at least one file")
    traces = None
    if kind == "activations":
        traces, files = select_traces(files)
    for file in files:
        if not file.is_file():
            if file.is_dir():
                problem = "is a directory; specify the files in it"
            elif file.exists():
                problem = "is not a regular file"
            else:
                problem = "no such file"
            raise BadInput(f"{file}: {problem}")
    at = now()
    steps = len(files) + 1
    done = count(1)
    store = store or Store(settings.store.path, settings.store.deadline)

    def complete_pods(con: DuckDBPyConnection) -> None:
        imported_pods.link_functions(con, cluster)
        traced_pods.confirm_workloads(con, cluster)
        if parsed.node_types is not None:
            imported_pods.add_node_types(con, cluster, parsed.node_types, at)

    write = partial(ingest, store, cluster, collected=at, source=IMPORT_SOURCE, complete=complete_pods)
    parsed = IMPORT_KINDS[kind](files, at, lambda _: progress(next(done), steps))
    with parsed.temporary_files:
        results = [write(batch) for batch in parsed.batches]
    for batch in parsed.batches:
        search_import(store, cluster, batch)
    parse_rejections = tuple(rejection for batch in parsed.batches for rejection in batch.rejected)
    notes = list(parsed.notes)
    store_rejections = tuple(
        rejection
        for batch, result in zip(parsed.batches, results, strict=True)
        if result.rejected
        for rejection in _find_rejected_records(batch)
    )
    periods = [*parsed.periods, *(_find_period(batch, at) for batch in parsed.batches)]
    if traces:
        for batch in traces:
            periods.append(_find_period(batch, at))
            results.append(write(batch))
            parse_rejections += batch.rejected
        parse_rejections = (*starmap(Rejection, traces.problems.items()), *parse_rejections)
        notes += traces.list_notes(at)
    progress(steps, steps)
    notes += _conflict_notes(sum(result.conflicts for result in results))
    if settings.store.retention <= _EXPIRY_NOTICE or any(result.duplicates for result in results):
        notes += _expiry_notes(settings, store, cluster, kind, list(filter(None, periods)), at)
    notes += filter(None, [enforce_max_size(settings.store, store)])
    return ImportResult(
        kind,
        cluster,
        sum(result.rows for result in results),
        sum(result.duplicates for result in results),
        sum(result.rejected for result in results) + len(parse_rejections),
        (parse_rejections + store_rejections)[:5],
        parsed.ignored,
        tuple(notes),
        sum_no_runs(count for result in results for count in result.no_runs),
    )


def _find_period(batch: Batch, at: datetime) -> Period | None:
    """Return the first and the last time in a batch whose rows expire."""
    if batch.table not in _TIME_COLUMNS:
        return None
    if batch.rows is None:
        return Period(ALL_TIME.since, at) if batch.files else None
    bounds = pc.min_max(batch.rows[_TIME_COLUMNS[batch.table]]).as_py()
    return Period(bounds["min"], bounds["max"]) if bounds["min"] else None


def _expiry_notes(
    settings: Settings, store: Store, cluster: str, kind: str, periods: Sequence[Period], at: datetime
) -> Iterator[str]:
    """Warn if rows in the periods of an import are about to be deleted."""
    if not periods:
        return
    span = Period(min(period.since for period in periods), max(period.until for period in periods))
    count = store.read(
        partial(
            queries.count_expired,
            table=_EXPIRING_TABLES[kind],
            cluster=cluster,
            span=span,
            now=at + _EXPIRY_NOTICE,
            retention=read_retention(settings),
        )
    )
    if count:
        yield (
            f"the retention deletes {count_noun(count, 'row')} of this period within {_EXPIRY_NOTICE.days} days,"
            " because a row's age counts from when it was first stored; to keep them, raise store.retention before"
            " the next colocate learn"
        )


def _conflict_notes(count: int) -> Iterator[str]:
    if count:
        subject = "activation is" if count == 1 else "activations are"
        yield (
            f"{count:,} {subject} already stored with a different start, end, function, status or node; the stored"
            " values were kept (to replace them, run colocate store purge and import again)"
        )


def _find_rejected_records(batch: Batch) -> tuple[Rejection, ...]:
    with staging_connection() as con:
        return activation_staging.find_rejections(con, batch.files)


def _parse_activations(files: Sequence[Path], at: datetime, done: Callable[[Path], None]) -> _Parsed:
    """Parse any mix of OpenWhisk JSON files and CSV or Parquet tables."""
    records = list[Path]()
    summaries = list[sanity_checks.ActivationSummary]()
    ignored = list[str]()
    notes = list[str]()
    with ExitStack() as stack:
        spool = TableSpool(stack.enter_context(tempfile.SpooledTemporaryFile(_MAX_SPOOL_MEMORY)))
        for file in files:
            if openwhisk_validation.looks_like_json(file):
                last = openwhisk_validation.validate_records(file)
                records.append(file)
            else:
                summary, names = table_conversion.read_activations(file, spool)
                summaries.append(summary)
                ignored += names
                last = summary.last_start
                notes += [f"{file}: {note}" for note in summary.list_warnings()]
            notes += [f"{file}: {note}" for note in sanity_checks.check_time_unit(last)]
            done(file)
        notes += sanity_checks.check_node_columns([file for file in files if file not in records], summaries)
        batches = [Batch("activations", files=tuple(records))] if records else []
        if summaries:
            batches.append(Batch("activations", parts=spool))
        periods = tuple(
            Period(from_micros(summary.first_start), from_micros(summary.last_start))
            for summary in summaries
            if summary.first_start is not None and summary.last_start is not None
        )
        return _Parsed(tuple(batches), tuple(dict.fromkeys(ignored)), tuple(notes), None, periods, stack.pop_all())


def _parse_windows(files: Sequence[Path], at: datetime, done: Callable[[Path], None]) -> _Parsed:
    imported = []
    for file in files:
        imported.append(windows.read_windows(file))
        done(file)
    rows, notes = windows.combine_windows(imported)
    if n_future := pc.sum(pc.greater(rows["time"], at)).as_py():
        notes += (f"windows that start in the future ({n_future:,}) are not used for training until then",)
    # One batch per file, so that a file of latencies and a file of usage complete each other's rows.
    ends = list(accumulate((file.rows.num_rows for file in imported), initial=0))
    return _Parsed(
        tuple(Batch("windows", rows=rows[first:end]) for first, end in pairwise(ends)),
        tuple(dict.fromkeys(name for file in imported for name in file.ignored)),
        (*(note for file in imported for note in file.notes), *notes),
    )


def _parse_placements(files: Sequence[Path], at: datetime, done: Callable[[Path], None]) -> _Parsed:
    """Parse pod placements. The batch is not a complete list, so stored pods that it lacks keep running."""
    imported = list[table_conversion.ImportedTable]()
    notes = list[str]()
    for file in files:
        imported.append(table_conversion.read_placements(file))
        last = pc.max(imported[-1][0]["start"].cast(pa.int64())).as_py()
        notes += [f"{file}: {note}" for note in sanity_checks.check_time_unit(last)]
        done(file)
    rows = pa.concat_tables([rows for rows, _ in imported])
    typed = rows.filter(pc.is_valid(rows["node_type"]))
    node_types = typed.group_by("node").aggregate([("node_type", "max"), ("start", "min")])
    return _Parsed(
        (Batch("placements", rows=table_conversion.to_placement_rows(rows, at), complete=False),),
        _ignored_columns(imported),
        tuple(notes),
        node_types.rename_columns({"node_type_max": "node_type", "start_min": "started"}),
    )


def _parse_invoker_logs(files: Sequence[Path], at: datetime, done: Callable[[Path], None]) -> _Parsed:
    """Parse the output of ``kubectl logs``. What cannot be used is counted, and left to the joint assignment."""
    tables = []
    notes = []
    for file in files:
        log = InvokerLog()
        try:
            # A carriage return in user data must not start a new line.
            with open_text(file, "replace", newline="\n", allow_gzip=True) as lines:
                log.read(lines)
        except EOFError, zlib.error, gzip.BadGzipFile:
            notes.append(f"{file}: the gzip file is damaged or cut off; only its first lines were read")
        tables.append(log.to_table())
        notes += [f"{file}: {problem}" for problem in log.describe_problems()]
        if n_docker := log.docker_containers:
            notes.append(
                f"{file}: {n_docker:,} activations ran in Docker containers, whose node only colocate collect finds"
            )
        if log.unknown_lines and not log.recognized_lines:
            notes.append(f"{file}: not an invoker's log; save the output of kubectl logs as text or gzip")
        elif not log.containers:
            notes.append(
                f"{file}: no activation found; the invoker must log at level INFO,"
                " and the log must include its 'containerStart' and 'sending arguments' lines"
            )
        done(file)
    if notes:
        notes.append("activations that no log covers are assigned to pods by their timing and CPU usage")
    return _Parsed((Batch("logged_pods", rows=pa.concat_tables(tables)),), notes=tuple(notes))


def _parse_profiles(files: Sequence[Path], at: datetime, done: Callable[[Path], None]) -> _Parsed:
    imported = []
    for file in files:
        imported.append(table_conversion.read_profiles(file))
        done(file)
    return _Parsed(
        (Batch("profiles", rows=pa.concat_tables([rows for rows, _ in imported])),), _ignored_columns(imported)
    )


def _parse_nodes(files: Sequence[Path], at: datetime, done: Callable[[Path], None]) -> _Parsed:
    """Parse Node objects, skipping malformed ones. A file without a valid node is an error.

    The batch is not a complete list, so stored nodes that are missing from the files are kept.
    """
    rows: dict[str, tuple[object, ...]] = {}
    rejected: list[Rejection] = []
    for file in files:
        valid = dict[str, tuple[object, ...]]()
        invalid = list[Rejection]()
        for number, mapping in enumerate(_read_node_objects(file), 1):
            try:
                row = nodes.node_row(node_from_mapping(mapping), at)
            except BadInput as error:
                invalid.append(Rejection(f"{file}, object {number}", str(error)))
            else:
                valid[str(row[0])] = row
        if not valid:
            raise BadInput(f"{invalid[0].what}: {invalid[0].why}" if invalid else f"{file}: contains no nodes")
        rows |= valid
        rejected += invalid
        done(file)
    return _Parsed(
        (Batch("nodes", rows=rows_to_table(NODES, list(rows.values())), rejected=tuple(rejected), complete=False),)
    )


#: Parser for each kind of import.
IMPORT_KINDS: Mapping[str, Callable[[Sequence[Path], datetime, Callable[[Path], None]], _Parsed]] = {
    "activations": _parse_activations,
    "profiles": _parse_profiles,
    "nodes": _parse_nodes,
    "windows": _parse_windows,
    "placements": _parse_placements,
    "invoker-logs": _parse_invoker_logs,
}


def _ignored_columns(tables: Sequence[tuple[pa.Table, tuple[str, ...]]]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(name for _, names in tables for name in names))


def _read_node_objects(file: Path) -> Iterator[Mapping[str, Any]]:
    """Yield the nodes in a file's documents and lists. Other kinds are an error only if there is nothing else."""
    documents = read_documents(file)
    kinds = [document.get("kind") if isinstance(document, Mapping) else None for document in documents]
    has_nodes = any(kind in ("Node", *_NODE_LIST_KINDS) for kind in kinds)
    for document in documents:
        if not isinstance(document, Mapping):
            raise BadInput(f"{file}: does not contain a Kubernetes object")
        kind = document.get("kind")
        if kind in _NODE_LIST_KINDS or (kind is None and isinstance(document.get("items"), list)):
            items = document.get("items")
            if not isinstance(items, list):
                raise BadInput(f"{file}: items must be a list")
            for item in items:
                if isinstance(item, Mapping) and item.get("kind") in (None, "Node") and not _is_pod(item):
                    yield item
        elif kind == "Node" or (kind is None and not _is_pod(document)):
            yield document
        elif kind is None:
            raise BadInput(f"{file}: expected a node, got a pod")
        elif not has_nodes:
            raise BadInput(f"{file}: expected kind Node, got kind {kind}")


def _is_pod(item: Mapping[str, Any]) -> bool:
    """Return whether an object without a ``kind`` is a pod, which would otherwise parse as a node."""
    spec = item.get("spec")
    return isinstance(spec, Mapping) and "containers" in spec


@dataclass(frozen=True, slots=True)
class PurgedTable:
    """The number of rows deleted from one table."""

    table: str
    rows: int
    cluster: str


def purge_cluster(
    settings: Settings,
    cluster: str,
    *,
    now: Callable[[], datetime],
    progress: Callable[[int, int], None] = lambda done, of: None,
) -> list[PurgedTable]:
    """Delete all stored data of a cluster and publish a snapshot without it.

    Returns:
        The number of rows deleted from each table that had any.

    Raises:
        BadInput: If the cluster is still configured or is not in the store.
    """
    path = settings.store.path
    if any(configured.name == cluster for configured in settings.clusters):
        raise BadInput(
            f"cluster {cluster!r}: still configured; remove it from [[clusters]] first, or it will be collected again"
        )
    store = Store(path, settings.store.deadline)
    stored = store.read(queries.list_stored_clusters) if path.exists() else []
    if cluster not in stored:
        raise BadInput(f"cluster {cluster!r}: not found in the store; stored clusters: {', '.join(stored) or 'none'}")
    delete_cluster_trials(ControlStore(settings.store.control, settings.store.deadline), cluster)
    with store.session() as session:
        with slices.write_lock(session):
            deleted = queries.purge_cluster(session, cluster, progress)
        Checkpoints(session, cluster).delete()
        shutil.rmtree(settings.store.get_trace_spool(cluster), ignore_errors=True)
        publish_snapshot(session, settings.store.snapshot, now())
    return [PurgedTable(table, rows, cluster) for table, rows in deleted.items()]
