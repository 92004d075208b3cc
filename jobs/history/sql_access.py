"""``colocate sql`` and ``colocate export duckdb``, which work on a copy of the views for analysts."""

import json
import re
import tempfile
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import duckdb
from duckdb import DuckDBPyConnection, DuckDBPyRelation

from featurestore.store import analyst_views, recovery
from featurestore.store.analyst_views import HISTORIES, VIEW_NAMES, VIEWS
from featurestore.store.database import Store
from featurestore.store.time_ranges import ALL_TIME
from pipeline.csv_output import escape_formula_sql
from pipeline.errors import BadInput
from pipeline.records import Period

#: Types that JSON and CSV can show, for those that they cannot. A sum of integers is a HUGEINT.
_PLAIN_TYPES: Final = {"hugeint": "BIGINT", "decimal": "DOUBLE", "interval": "VARCHAR"}
_FINITE_TIME: Final = "if(isinf({0}), error('an infinite time cannot be shown; cast its column to VARCHAR'), {0})"
_UTC_TIME: Final = "make_timestamp(epoch_us({0}))"
#: For each type, the SQL that makes DuckDB write a value as the other commands do. DuckDB would quote an empty text.
_CSV_CELLS: Final = {
    **dict.fromkeys(("boolean", "tinyint", "smallint", "integer", "bigint", "ubigint"), "{0}"),
    "double": "if(isfinite({0}), {0}, NULL)",
    "varchar": "if({0} = '', NULL, " + escape_formula_sql("{0}") + ")",
    "timestamp with time zone": f"""CASE
        WHEN epoch_us({{0}}) % 1000000 = 0 THEN strftime({_UTC_TIME}, '%Y-%m-%dT%H:%M:%SZ')
        ELSE strftime({_UTC_TIME}, '%Y-%m-%dT%H:%M:%S.%fZ')
    END""",
}


@contextmanager
def open_query(store: Store, query: str, span: Period = ALL_TIME) -> Iterator[DuckDBPyRelation | None]:
    """Yield the result of SQL on the views, or None if it has none. `span` limits the views that have a time.

    The result's columns have distinct names.

    Raises:
        BadInput: If there is no store, or the query fails, also while its result is read.
    """
    if not query.strip("; \n"):
        raise BadInput('QUERY: is empty; try "FROM findings"')
    try:
        with _open_copy(store, ":memory:") as con:
            names = _find_views(con, query)
            for name in names or VIEW_NAMES:  # A query that names no view may list them.
                _create_table(store, name, con)
            columns = _find_columns(con, query)
            for name in names:
                _copy_rows(store, name, con, span, columns.get(name))
            con.execute("USE copy")
            result = con.sql(query)
            yield None if result is None else _cast_to_plain_types(result)
    except duckdb.Error as error:
        problem = str(error).splitlines()[0]
        views = ", ".join(VIEW_NAMES)
        raise BadInput(f"QUERY: {problem} (DESCRIBE lists the columns of the views {views})") from None


def can_write_csv(result: DuckDBPyRelation) -> bool:
    """Return whether `write_csv_rows` supports the types of a result."""
    return all(str(column_type).lower() in _CSV_CELLS for column_type in result.types)


def write_csv_rows(result: DuckDBPyRelation, path: Path) -> None:
    """Write a result without a header, in the format of `pipeline.csv_output`, which protects against formulas."""
    cells = [
        _CSV_CELLS[str(column_type).lower()].format(f"#{position}")
        for position, column_type in enumerate(result.types, 1)
    ]
    if len(cells) == 1:  # Readers skip a blank line, so the cell must be a quoted empty text.
        cells = [f"coalesce(({cells[0]})::VARCHAR, '')"]
    result.query("unused", "SET threads = 1")  # To keep the order, several threads would buffer most of the rows.
    result.project(", ".join(cells)).write_csv(str(path), header=False)


def export_duckdb(store: Store, path: Path, span: Period = ALL_TIME) -> dict[str, int]:
    """Replace a DuckDB file by one with a table for each view, and return their numbers of rows.

    Raises:
        BadInput: If there is no store, or the file is the store, has unsaved changes or cannot be written.
    """
    if path.resolve() == store.path.resolve():
        raise BadInput(f"{path}: is the store itself; choose another name")
    if recovery.log_path(path).exists():  # DuckDB would apply that log to the new file.
        raise BadInput(f"{path}: has unsaved changes; close the connection that made them, or choose another name")
    try:
        with tempfile.TemporaryDirectory(prefix=".export-", dir=path.parent) as directory:
            temporary = Path(directory, "views.duckdb").absolute()
            with _open_copy(store, str(temporary)) as con:
                counts = {}
                for name in VIEW_NAMES:
                    _create_table(store, name, con)
                    counts[name] = _copy_rows(store, name, con, span)
                con.execute("CHECKPOINT copy")
            temporary.replace(path)
    except OSError as error:
        raise BadInput(f"{path}: cannot be written: {error.strerror}") from None
    except duckdb.Error as error:
        raise BadInput(f"{path}: cannot be written: {str(error).splitlines()[0]}") from None
    return counts


@contextmanager
def _open_copy(store: Store, location: str) -> Iterator[DuckDBPyConnection]:
    """Yield a connection with the new database ``copy``. It may share a pod's memory with the jobs."""
    if not store.path.exists():
        raise BadInput(f"{store.path}: no history yet; run colocate collect or colocate import first")
    with tempfile.TemporaryDirectory() as spill:
        config = {"memory_limit": "1GB", "autoinstall_known_extensions": "false", "temp_directory": spill}
        with duckdb.connect(":memory:", config=dict(config)) as con:
            con.execute("SET TimeZone = 'UTC'; SET enable_progress_bar = false")
            con.execute("ATTACH ? AS copy", [location])
            yield con


def _find_views(con: DuckDBPyConnection, query: str) -> list[str]:
    """Return the views that a query may read. Some views have the name of another's column, such as ``calls``."""
    [[tree]] = con.execute("SELECT json_serialize_sql(?::VARCHAR)", [query]).fetchall()
    is_select = not tree.startswith('{"error":true')
    text = re.sub(r'"column_names":\[[^]]*]|"alias":"\w*"|"\w+":|\\.', " ", tree) if is_select else query
    words = set(re.findall(r"\w+", text.lower()))
    return [name for name in VIEW_NAMES if name in words]


def _find_columns(con: DuckDBPyConnection, query: str) -> dict[str, set[str]]:
    """Return the columns that a single SELECT reads from the tables of ``copy``, according to DuckDB's plan.

    All columns of a table that is missing from the result may be needed.
    """
    columns = defaultdict(set)

    def add_scan(node: dict[str, Any]) -> None:
        if "Table" in node and "Projections" in node:  # That is a list, or the text of a single column.
            columns[node["Table"].rpartition(".")[2]].update(re.findall(r"\w+", str(node["Projections"])))

    if [statement.type for statement in con.extract_statements(query)] != [duckdb.StatementType.SELECT]:
        return {}
    # The other optimizers would draw conclusions from the empty tables, or move columns into filters.
    query_others = "SELECT string_agg(name) FROM duckdb_optimizers() WHERE name <> 'unused_columns'"
    [[others]] = con.execute(query_others).fetchall()
    con.execute(f"USE copy; SET disabled_optimizers = '{others}'")
    try:
        [[_, plan]] = con.execute(f"EXPLAIN (FORMAT json) {query}").fetchall()
    except duckdb.Error:  # The query itself reports its errors.
        return {}
    finally:
        con.execute("USE memory; RESET disabled_optimizers")
    json.loads(plan, object_hook=add_scan)
    return dict(columns)


def _create_table(store: Store, name: str, con: DuckDBPyConnection) -> None:
    """Create an empty table for a view in the database ``copy``."""
    if name in VIEWS:
        _execute(store, con, f"CREATE TABLE copy.{name} AS FROM ({VIEWS[name]}) LIMIT 0")
    else:
        from featurestore.store import view_reader  # It takes longer to import than most queries take to run.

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
        from featurestore.store import view_reader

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
