"""``colocate sql`` and ``colocate export duckdb``, which work on a copy of the views for analysts."""

import json
import os
import re
import tempfile
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import duckdb
from duckdb import DuckDBPyConnection, DuckDBPyRelation

from featurestore.store.engine import recovery
from featurestore.store.engine.database import Store
from featurestore.store.engine.time_ranges import ALL_TIME
from featurestore.store.views import analyst_views
from featurestore.store.views.analyst_views import HISTORIES, VIEW_NAMES, VIEWS
from jobs.history import export_marks
from pipeline.errors import BadInput
from pipeline.records import Period

#: Types that JSON and CSV can show, for those that they cannot. A sum of integers is a HUGEINT.
_PLAIN_TYPES: Final = {"hugeint": "BIGINT", "decimal": "DOUBLE", "interval": "VARCHAR"}
_FINITE_TIME: Final = "if(isinf({0}), error('an infinite time cannot be shown; cast its column to VARCHAR'), {0})"
#: The table functions that take the name of a table, or a whole query, as text.
_DYNAMIC_SQL: Final = frozenset({"query", "query_table", "json_execute_serialized_sql"})


@contextmanager
def open_query(
    store: Store, query: str, span: Period = ALL_TIME
) -> Iterator[tuple[DuckDBPyConnection, DuckDBPyRelation | None]]:
    """Yield a connection, and the result of SQL on the views, or None if it has none.

    `span` limits the views that have a time. The result's columns have distinct names.

    Raises:
        BadInput: If there is no store, or the query fails, also while its result is read.
    """
    if not query.strip("; \n"):
        raise BadInput('QUERY: is empty; try "FROM findings"')
    try:
        with _open_copy(store, ":memory:") as con:
            for name, columns in _create_tables(store, con, query).items():
                _copy_rows(store, name, con, span, columns)
            con.execute("USE copy")
            result = con.sql(query)
            yield con, None if result is None else _cast_to_plain_types(result)
    except duckdb.Error as error:
        problem = str(error).splitlines()[0]
        views = ", ".join(VIEW_NAMES)
        raise BadInput(f"QUERY: {problem} (DESCRIBE lists the columns of the views {views})") from None


def export_duckdb(store: Store, path: Path, span: Period = ALL_TIME) -> dict[str, int]:
    """Replace a DuckDB file by one with a table for each view, and return their numbers of rows.

    Raises:
        BadInput: If there is no store, or the file is no earlier export, has unsaved changes or cannot be written.
    """
    try:
        target = Path(os.path.realpath(path))  # A link stays, and leads to the new file.
        if target == store.path.resolve():
            raise BadInput(f"{path}: is the store itself; choose another name")
        state = _read_state(path, target)
        with tempfile.TemporaryDirectory(prefix=".export-", dir=target.parent) as directory:
            temporary = Path(directory, "views.duckdb")
            with _open_copy(store, str(temporary)) as con:
                if state and not export_marks.is_unchanged_export(con, target, temporary.parent):
                    raise BadInput(f"{path}: exists, and is no export or has been changed; choose another name")
                _create_sql_tables(store, con)
                _create_computed_tables(store, con)
                counts = {name: _copy_rows(store, name, con, span) for name in VIEW_NAMES}
                export_marks.mark_tables(con, "copy")
                con.execute("CHECKPOINT copy")
            if _read_state(path, target) != state:
                raise BadInput(f"{path}: another program wrote to it during the export; try again")
            temporary.replace(target)
    except OSError as error:
        raise BadInput(f"{path}: cannot be written: {error.strerror}") from None
    except duckdb.Error as error:
        raise BadInput(f"{path}: cannot be written: {str(error).splitlines()[0]}") from None
    return counts


def _read_state(name: Path, target: Path) -> tuple[int, int, int] | None:
    """Return values that change whenever a database file does, or None if it does not exist."""
    if recovery.log_path(target).exists():  # DuckDB would apply that log to the new file.
        raise BadInput(f"{name}: has unsaved changes; close the connection that made them, or choose another name")
    try:
        status = target.stat()
    except FileNotFoundError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns


@contextmanager
def _open_copy(store: Store, location: str) -> Iterator[DuckDBPyConnection]:
    """Yield a connection with the new database ``copy``. It may share a pod's memory with the jobs."""
    if not store.path.exists():
        raise BadInput(f"{store.path}: no history yet; run colocate collect or colocate import first")
    with tempfile.TemporaryDirectory() as spill:
        config = {"memory_limit": "1GB", "autoinstall_known_extensions": "false", "temp_directory": spill}
        with duckdb.connect(":memory:", config=dict(config)) as con:
            con.execute(
                "SET TimeZone = 'UTC'; SET enable_progress_bar = false; SET python_enable_replacements = false"
            )
            con.execute("ATTACH ? AS copy", [location])
            yield con


def _create_tables(store: Store, con: DuckDBPyConnection, query: str) -> dict[str, set[str] | None]:
    """Create empty tables for the views. Return those that a query reads, each with its columns, or None for all."""
    statements = con.extract_statements(query)
    _create_sql_tables(store, con)
    if [statement.type for statement in statements] != [duckdb.StatementType.SELECT]:
        _create_computed_tables(store, con)
        words = set(re.findall(r"\w+", query.lower()))
        return {name: None for name in VIEW_NAMES if name in words or words & _DYNAMIC_SQL}
    # The computed views take longer to import than most queries take to run, and few queries need them.
    with suppress(duckdb.Error):
        plan = _explain(con, statements[0].query)
        if not re.search(r"(?i)duckdb_|pragma_", plan):  # These functions list the tables.
            return _list_scans(plan)
    _create_computed_tables(store, con)
    return _list_scans(_explain(con, statements[0].query))


def _explain(con: DuckDBPyConnection, query: str) -> str:
    """Return the plan of a SELECT as JSON."""
    # The other optimizers would draw conclusions from the empty tables, or move columns into filters.
    query_others = "SELECT string_agg(name) FROM duckdb_optimizers() WHERE name <> 'unused_columns'"
    [[others]] = con.execute(query_others).fetchall()
    con.execute(f"USE copy; SET disabled_optimizers = '{others}'")
    try:
        return str(con.execute(f"EXPLAIN (FORMAT json) {query}").fetchall()[0][1])
    finally:
        con.execute("USE memory; RESET disabled_optimizers")


def _list_scans(plan: str) -> dict[str, set[str] | None]:
    """Return the views that a plan reads, with their columns."""
    columns = defaultdict[str, set[str]](set)

    def add_scan(node: dict[str, Any]) -> None:
        if "Table" in node:  # The projections are a list, or the text of a single column.
            columns[node["Table"].rpartition(".")[2]].update(re.findall(r"\w+", str(node.get("Projections"))))

    json.loads(plan, object_hook=add_scan)
    return {name: columns[name] for name in VIEW_NAMES if name in columns}


def _create_sql_tables(store: Store, con: DuckDBPyConnection) -> None:
    """Create an empty table in the database ``copy`` for each view that is defined in SQL."""
    _execute(store, con, ";".join(f"CREATE TABLE copy.{name} AS FROM ({VIEWS[name]}) LIMIT 0" for name in VIEWS))


def _create_computed_tables(store: Store, con: DuckDBPyConnection) -> None:
    from featurestore.store.views import view_reader

    for name in VIEW_NAMES:
        if name not in VIEWS:
            con.from_arrow(view_reader.read_no_rows(store, name)).create(f"copy.{name}")


def _execute(store: Store, con: DuckDBPyConnection, statement: str, *values: object) -> None:
    store.read(lambda _: con.execute(statement, values).fetchall(), prepared=con)


def _copy_rows(
    store: Store, name: str, con: DuckDBPyConnection, span: Period, columns: Collection[str] | None = None
) -> int:
    """Fill a view's table, and return its number of rows. A long history may get only the values of `columns`."""
    if name not in HISTORIES:
        _execute(store, con, f"INSERT INTO copy.{name} FROM ({VIEWS[name]})")
    elif name in VIEWS:
        selected = "*" if columns is None else f"COLUMNS(lambda name: name IN {['cluster', *columns]})"
        statement = f"INSERT INTO copy.{name} BY NAME SELECT {selected} {analyst_views.select_part(name)}"
        for cluster in analyst_views.list_clusters(store.through(con), name):
            for part in analyst_views.list_parts(store.through(con), name, cluster, span):
                _execute(store, con, statement, cluster, part.since, part.until)
    else:
        from featurestore.store.views import view_reader

        for cluster in analyst_views.list_clusters(store, name):
            for rows in view_reader.read_history(store, name, cluster, span):
                con.from_arrow(rows).insert_into(f"copy.{name}")
    [[count]] = con.execute(f"SELECT count(*) FROM copy.{name}").fetchall()
    return int(count)


def _cast_to_plain_types(result: DuckDBPyRelation) -> DuckDBPyRelation:
    renamed = result.query("result", "FROM (FROM result)")
    assert renamed is not None
    columns = []
    for position, (name, column_type) in enumerate(zip(renamed.columns, renamed.types, strict=True), 1):
        value = f"#{position}::{_PLAIN_TYPES.get(column_type.id, column_type)}"
        if column_type.id.startswith(("timestamp", "date")):
            value = _FINITE_TIME.format(value)
        quoted = name.replace('"', '""')
        columns.append(f'{value} AS "{quoted}"')
    return renamed.project(", ".join(columns))
