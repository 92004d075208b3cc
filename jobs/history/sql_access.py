"""``colocate sql`` and ``colocate export duckdb``, which work on a copy of the views for analysts."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from pathlib import Path

import duckdb
import pyarrow as pa
from duckdb import DuckDBPyConnection, DuckDBPyRelation

from featurestore.store import analyst_views, recovery
from featurestore.store.analyst_views import VIEWS
from featurestore.store.database import Store
from pipeline.errors import BadInput


def run_query(store: Store, query: str, since: datetime | None = None) -> pa.Table:
    """Run SQL on the views. `since` limits the windows, calls, activations and decisions.

    Raises:
        BadInput: If there is no store, or the query fails.
    """
    if not query.strip("; \n"):
        raise BadInput('QUERY: is empty; try "FROM findings"')
    try:
        with tempfile.TemporaryDirectory() as directory, _create_copy(store, Path(directory, "views.duckdb")) as con:
            for name in analyst_views.find_views(query):
                analyst_views.copy_view(store, name, con, since)
            result = con.sql(query)
            return pa.table({}) if result is None else _to_plain_table(result)
    except duckdb.Error as error:
        problem = str(error).splitlines()[0]
        raise BadInput(f"QUERY: {problem} (DESCRIBE lists the columns of the views {', '.join(VIEWS)})") from None


def _to_plain_table(result: DuckDBPyRelation) -> pa.Table:
    """Give the columns distinct names, and types that JSON and CSV can show. A sum of integers is a HUGEINT."""
    renamed = result.query("result", "FROM (FROM result)")
    assert renamed is not None
    result = renamed
    plain_types = {"hugeint": "BIGINT", "decimal": "DOUBLE", "interval": "VARCHAR"}
    columns = []
    for position, column_type in enumerate(result.types, 1):
        columns.append(f"#{position}::{plain_types.get(column_type.id, column_type)}")
    return result.project(", ".join(columns)).to_arrow_table().rename_columns(result.columns)


def export_duckdb(store: Store, path: Path, since: datetime | None = None) -> dict[str, int]:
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
            temporary = Path(directory, "views.duckdb")
            with _create_copy(store, temporary) as con:
                counts = {name: analyst_views.copy_view(store, name, con, since) for name in VIEWS}
                con.execute("CHECKPOINT")
            temporary.replace(path)
    except OSError as error:
        raise BadInput(f"{path}: cannot be written: {error.strerror}") from None
    except duckdb.Error as error:
        raise BadInput(f"{path}: cannot be written: {str(error).splitlines()[0]}") from None
    return counts


@contextmanager
def _create_copy(store: Store, path: Path) -> Iterator[DuckDBPyConnection]:
    """Yield a new database with an empty table for each view. It may share a pod's memory with the jobs."""
    if not store.path.exists():
        raise BadInput(f"{store.path}: no history yet; run colocate collect or colocate import first")
    with duckdb.connect(path, config={"memory_limit": "1GB", "autoinstall_known_extensions": "false"}) as con:
        con.execute("SET TimeZone = 'UTC'; SET enable_progress_bar = false")
        analyst_views.create_tables(store, con)
        yield con
