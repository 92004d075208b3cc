"""The ``colocate export parquet`` command, which writes the history and its features as partitioned Parquet files.

A *partition* is one day of a table and a cluster, or all rows of a table that has no days. It is copied into a
staging database, merged with its earlier export, and replaced as a whole. The export is an archive: it keeps the rows
that have expired from the store, but not those that a correction has replaced.
"""

import os
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from datetime import date, datetime
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import duckdb
import pyarrow as pa
import pyarrow.dataset
from duckdb import DuckDBPyConnection

from featurestore.schemas import EXPORT_TABLES
from featurestore.store.engine.database import Store, staging_connection
from featurestore.store.reads import training_data
from featurestore.store.tables import arrivals
from featurestore.store.tables.queries import query_arrow
from featurestore.store.views import export_queries
from featurestore.store.views.export_queries import MERGE_RULES, MergeRule
from jobs.history.archive_files import MARK, list_partitions, read_footer
from jobs.history.export_targets import ExportTarget, open_target
from pipeline.errors import BadInput
from pipeline.hive_partitions import format_partition

#: Has the exported rows of purged clusters. Parquet readers ignore names that begin with a dot.
_PURGED_DIRECTORY: Final = ".purged"


class ExportedPartition(NamedTuple):
    """The path or URL of an exported directory, and its number of rows."""

    location: str
    rows: int


def export_parquet(
    store: Store,
    directory: Path | str,
    *,
    clusters: Sequence[str] = (),
    since: datetime | None = None,
    on_partition: Callable[[ExportedPartition], None] = lambda _: None,
) -> list[ExportedPartition]:
    """Add the stored history to a directory of Parquet files, and return the partitions that were written.

    Args:
        store: Store to read.
        directory: Output directory, or its URL in an object store.
        clusters: Cluster names. Defaults to all.
        since: Export activations and usage from the UTC day of this time. Defaults to the oldest record.
        on_partition: Called after each partition is written.

    Raises:
        BadInput: If there is no history, a cluster is unknown, or the directory is not writable, has a damaged file
            or is in use by another export.
    """
    if not store.path.exists():
        raise BadInput(f"{store.path}: no history yet; run colocate collect or colocate import first")
    stored = store.read(training_data.list_clusters)
    for name in clusters:
        if name not in stored:
            raise BadInput(
                f"cluster {name!r}: not found in the store; stored clusters: {', '.join(stored) or 'none'}"
            )
    if not stored:
        raise BadInput(f"{store.path}: the history is empty")
    with (
        open_target(directory) as target,
        store.session() as session,
        staging_connection(store.spill_directory) as con,
    ):
        export = _Export(session, con, target, on_partition)
        for table in MERGE_RULES:
            export.write_table(table, clusters or stored, since)
    return export.written


@dataclass
class _Export:
    """One run of the export.

    Attributes:
        lost_until: By table, cluster and the ordinal of a day, the last time on which the exported rows that the
            store lacks have an effect, in epoch microseconds. It is None if the store has them all.
    """

    store: Store
    con: DuckDBPyConnection
    target: ExportTarget
    on_partition: Callable[[ExportedPartition], None]
    written: list[ExportedPartition] = field(default_factory=list)
    lost_until: dict[tuple[str, str, int], int | None] = field(default_factory=dict)

    def write_table(self, table: str, clusters: Sequence[str], since: datetime | None) -> None:
        """Write the stored partitions of a table, and give the others the same columns."""
        rule = MERGE_RULES[table]
        files = list_partitions(self.target, table)
        # An upload writes a partition's files in this order, so the last one shows whether all are up to date.
        footers = {partition: read_footer(self.target, paths[-1]) for partition, paths in files.items()}
        schemas = [export_queries.read_schema(self.store, table), *(footer.schema for footer in footers.values())]
        schema = _unite(schemas, rule.renamed)
        purged = self.store.read(arrivals.list_purged_histories)
        for cluster in clusters:
            history = self.store.read(partial(arrivals.name_history, cluster=cluster))
            for day in self._list_days(table, cluster, files):
                if not export_queries.is_selected(table, day, since):
                    continue
                partition = _name_partition(table, cluster, day)
                paths = files.pop(partition, [])
                frozen_until = self._find_frozen_until(rule, cluster, day) if paths else None
                self._stage_stored(table, cluster, day)
                self._stage_exported(table, partition, paths, schema)
                if paths and footers[partition].history in purged:
                    self._set_aside(table, partition, footers[partition].history)
                self._drop_corrected(rule)
                if day and rule.reach:
                    self.lost_until[table, cluster, day.toordinal()] = self._measure_reach(rule)
                self._write(table, partition, self._select_rows(rule, schema, frozen_until), history)
        for partition, paths in files.items():
            if set(schema.names) - _list_path_columns(table) != set(footers[partition].schema.names):
                self._stage_exported(table, partition, paths, schema)
                self._write(table, partition, "FROM exported", footers[partition].history)

    def _list_days(self, table: str, cluster: str, partitions: Collection[str]) -> Sequence[date | None]:
        """Return the stored days, and the exported ones that may have a corrected row. Stage ``corrections``."""
        days = export_queries.list_days(self.store, table, cluster)
        corrections = MERGE_RULES[table].corrections
        if corrections is None:
            return days
        rows = self.store.read(partial(query_arrow, query=corrections.query, values={"cluster": cluster}))
        self.con.register("corrections", rows)
        first = min(rows["day"].unique().to_pylist(), default=date.max)
        prefix = f"{_name_partition(table, cluster, None)}/"
        exported = (_parse_day(partition) for partition in partitions if partition.startswith(prefix))
        return sorted({*filter(None, days), *(day for day in exported if day and day >= first)})

    def _find_frozen_until(self, rule: MergeRule, cluster: str, day: date | None) -> int | None:
        """Return until when a day's computed values depend on inputs that the store lacks. This stages other rows.

        Some inputs start on the day before, which this export may not have written.
        """
        source = rule.computed_from
        if day is None or not source:
            return None
        ordinals = [ordinal for ordinal in (day.toordinal() - 1, day.toordinal()) if ordinal]
        for ordinal in ordinals:
            if (source, cluster, ordinal) not in self.lost_until:
                partition = _name_partition(source, cluster, date.fromordinal(ordinal))
                paths = list_partitions(self.target, partition).get(partition, [])
                self._stage_stored(source, cluster, date.fromordinal(ordinal))
                self._stage_exported(source, partition, paths, export_queries.read_schema(self.store, source))
                self.lost_until[source, cluster, ordinal] = self._measure_reach(MERGE_RULES[source])
        reaches = [self.lost_until[source, cluster, ordinal] for ordinal in ordinals]
        return max((reach for reach in reaches if reach is not None), default=None)

    def _measure_reach(self, rule: MergeRule) -> int | None:
        [[reach]] = self.con.execute(f"SELECT epoch_us(max({rule.reach})) {_select_lost(rule)}").fetchall()
        return reach  # type: ignore[no-any-return]

    def _stage_stored(self, table: str, cluster: str, day: date | None) -> None:
        for index, rows in enumerate(export_queries.read_day(self.store, table, cluster, day)):
            self.con.register("part", rows)
            self.con.execute(
                "INSERT INTO stored FROM part" if index else "CREATE OR REPLACE TEMP TABLE stored AS FROM part"
            )
            self.con.unregister("part")

    def _stage_exported(self, table: str, partition: str, files: Sequence[str], schema: pa.Schema) -> None:
        """Copy the files of a partition into the table ``exported``. The columns that they lack are null."""
        for file in files:
            read_footer(self.target, file)
        renamed = MERGE_RULES[table].renamed
        rows = pa.dataset.dataset(
            [f"{self.target.root}/{file}" for file in files],
            pa.schema([*schema, *(schema.field(new).with_name(old) for old, new in renamed.items())]),
            filesystem=self.target.files,
            partitioning=pa.dataset.partitioning(pa.schema([("node", pa.string())]), flavor="hive"),
            partition_base_dir=f"{self.target.root}/{partition}",
        )
        values = {new: f"coalesce({new}, {old}) AS {new}" for old, new in renamed.items()}
        columns = ", ".join(values.get(name, _quote(name)) for name in schema.names)
        self.con.register("part", rows)
        try:
            self.con.execute(f"CREATE OR REPLACE TEMP TABLE exported AS SELECT {columns} FROM part")
        except duckdb.InvalidInputException as error:
            problem = f"cannot be read ({str(error).splitlines()[0]})"
            raise BadInput(f"{self.target.name}/{partition}: {problem}; restore it, or move it away") from None
        self.con.unregister("part")

    def _set_aside(self, table: str, partition: str, history: str) -> None:
        """Take the rows of a purged cluster out of ``exported``. Those that the store lacks are kept elsewhere."""
        lost_rows = _select_lost(MERGE_RULES[table])
        if self.con.execute(f"{lost_rows} LIMIT 1").fetchall():
            self._write(table, f"{_PURGED_DIRECTORY}/{history}/{partition}", lost_rows, history)
        self.con.execute("DELETE FROM exported")

    def _drop_corrected(self, rule: MergeRule) -> None:
        if rule.corrections:
            self.con.execute(f"DELETE FROM exported AS a USING corrections AS b WHERE {rule.corrections.condition}")
        if rule.computed_from == "activations":  # A training may have found the node of a run, or another one.
            has_moved = f"{_match_groups(rule)} AND b.node IS NOT NULL AND a.node IS DISTINCT FROM b.node"
            self.con.execute(f"DELETE FROM exported AS a USING stored AS b WHERE {has_moved}")

    def _select_rows(self, rule: MergeRule, schema: pa.Schema, frozen_until: int | None) -> str:
        """Return the query that merges the staged tables."""
        stored_columns = self.con.table("stored").columns
        stored = "(FROM exported WHERE false UNION ALL BY NAME FROM stored)"
        retired = [name for name in schema.names if name not in stored_columns]
        expiring = [name for name in schema.names if re.fullmatch(rule.expiring, name)]
        filled = schema.names if rule.fills_nulls else retired + expiring
        # The inputs of these rows are still stored, so a missing computed row was corrected, and has not expired.
        keeps_others = rule.fills_nulls or not rule.computed_from
        current = _select_merged(stored, "exported", rule, schema, filled, keeps_others=keeps_others)
        if frozen_until is None:
            return current
        frozen = _select_merged("exported", stored, rule, schema, filled)
        is_frozen = f"epoch_us({_quote(rule.time)}) <= {frozen_until}"
        return f"FROM ({frozen}) WHERE {is_frozen} UNION ALL FROM ({current}) WHERE NOT {is_frozen}"

    def _write(self, table: str, partition: str, query: str, history: str) -> None:
        staged = self.target.staging
        staged.mkdir()
        path = staged / "data_0.parquet"
        options = f"FORMAT parquet, COMPRESSION zstd, KV_METADATA {{{MARK}: {_quote_text(history)}}}"
        if _list_path_columns(table):
            path = staged
            options += ", PARTITION_BY (node)"
        try:
            [[count]] = self.con.execute(
                f"COPY (FROM ({query}) ORDER BY ALL) TO {_quote_text(str(path))} ({options})"
            ).fetchall()
        except duckdb.IOException as error:  # errors in the spill directory are reported unchanged
            number = re.search(r'"errno":"(\d+)"', str(error))
            if number is None or str(staged) not in str(error):
                raise
            raise OSError(int(number[1]), os.strerror(int(number[1]))) from error
        self.target.replace(partition, staged)
        self.written.append(ExportedPartition(f"{self.target.name}/{partition}", int(count)))
        self.on_partition(self.written[-1])


def _name_partition(table: str, cluster: str, day: date | None) -> str:
    prefix = f"{table}/{format_partition('cluster', cluster)}"
    return prefix if day is None else f"{prefix}/{format_partition('day', day.isoformat())}"


def _parse_day(partition: str) -> date | None:
    try:
        return date.fromisoformat(partition.rpartition("/day=")[2])
    except ValueError:
        return None


def _list_path_columns(table: str) -> set[str]:
    """Return the columns of a table that are written as directories below the day."""
    return {"node"} & set(EXPORT_TABLES[table].names) if table in EXPORT_TABLES else set()


def _unite(schemas: Iterable[pa.Schema], left_out: Collection[str]) -> pa.Schema:
    """Return the columns of all schemas. The first one that has a column decides its type and position."""
    types: dict[str, pa.DataType] = {}
    for schema in schemas:
        for column in schema:
            if column.name not in left_out:
                types.setdefault(column.name, column.type)
    return pa.schema(types)


def _quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _quote_text(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def _match(columns: Iterable[str]) -> str:
    return " AND ".join(f"a.{name} IS NOT DISTINCT FROM b.{name}" for name in map(_quote, columns))


def _match_groups(rule: MergeRule) -> str:
    return _match(rule.group or rule.key)


def _select_lost(rule: MergeRule) -> str:
    """Return a query of the exported rows that the store lacks."""
    return f"FROM exported AS a ANTI JOIN stored AS b ON {_match_groups(rule)}"


def _select_merged(
    preferred: str,
    other: str,
    rule: MergeRule,
    schema: pa.Schema,
    filled: Sequence[str],
    *,
    keeps_others: bool = True,
) -> str:
    """Return a query of the `preferred` rows, whose nulls in `filled` come from the `other` row with the same key.

    With `keeps_others`, the other rows whose group no preferred row has are added.
    """
    columns = [
        f"coalesce(a.{_quote(name)}, b.{_quote(name)})" if name in filled else f"a.{_quote(name)}"
        for name in schema.names
    ]
    selected = ", ".join(f"{column} AS {_quote(name)}" for column, name in zip(columns, schema.names, strict=True))
    query = f"SELECT {selected} FROM {preferred} AS a"
    if filled:
        key = ", ".join(map(_quote, rule.key))
        query += f" LEFT JOIN (SELECT DISTINCT ON ({key}) * FROM {other}) AS b ON {_match(rule.key)}"
    if keeps_others:
        query += f" UNION ALL FROM {other} AS a ANTI JOIN {preferred} AS b ON {_match_groups(rule)}"
    return query
