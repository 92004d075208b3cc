"""Mark a DuckDB export, and prove before it is replaced that it holds nothing but what the export wrote.

The *mark* is a comment on each table, with a digest of its columns and rows.
"""

import shutil
from pathlib import Path
from typing import Final

import duckdb
from duckdb import DuckDBPyConnection

from featurestore.store.engine import recovery

_MARK: Final = "Written by colocate export duckdb."
#: Exports of schema version 36 have no marks. They are recognised by the names and types of all their columns.
_UNMARKED_LAYOUT: Final = "f832d99fe7fa264181cae8badd8b5a21431e38bc02cc8ba16a59934217663b18"
_READ_LAYOUT: Final = """
SELECT sha256(string_agg(concat_ws(' ', table_name, column_name, data_type), ',' ORDER BY table_name, column_index))
FROM duckdb_columns() WHERE database_name = 'earlier'
"""
_COUNT_OTHER_OBJECTS: Final = " UNION ALL ".join(
    f"SELECT count(*) FROM duckdb_{objects}() WHERE database_name = 'earlier' AND {condition}"
    for objects, condition in (
        *((objects, "NOT internal") for objects in ("schemas", "views", "functions", "types")),
        *((objects, "true") for objects in ("sequences", "indexes", "constraints")),
        ("columns", "comment IS NOT NULL"),
    )
)


def mark_tables(con: DuckDBPyConnection, database: str) -> None:
    """Mark every table of an attached database."""
    for table in _read_comments(con, database):
        con.execute(f"COMMENT ON TABLE {database}.{table} IS '{_compute_mark(con, database, table)}'")


def is_unchanged_export(con: DuckDBPyConnection, path: Path, scratch: Path) -> bool:
    """Return whether a file is empty, or is an export to which nobody has made a change.

    A file that another process has locked is examined in a copy in the directory `scratch`.
    """
    if not path.is_file() or not path.stat().st_size:
        return path.is_file()
    try:
        con.execute("ATTACH ? AS earlier (READ_ONLY, TYPE duckdb)", [str(path)])
    except duckdb.Error as error:
        if not recovery.is_locked(error):
            return False
        return is_unchanged_export(con, shutil.copyfile(path, scratch / "earlier.duckdb"), scratch)
    try:
        if any(count for (count,) in con.execute(_COUNT_OTHER_OBJECTS).fetchall()):
            return False
        comments = _read_comments(con, "earlier")
        if not any(comments.values()):
            return con.execute(_READ_LAYOUT).fetchall() == [(_UNMARKED_LAYOUT,)]
        return all(_matches_mark(con, table, comment) for table, comment in comments.items())
    finally:
        con.execute("DETACH earlier")


def _read_comments(con: DuckDBPyConnection, database: str) -> dict[str, str]:
    query = "SELECT table_name, coalesce(comment, '') FROM duckdb_tables() WHERE database_name = ?"
    return dict(con.execute(query, [database]).fetchall())


def _compute_mark(con: DuckDBPyConnection, database: str, table: str) -> str:
    columns = con.table(f"{database}.{table}").columns
    [[layout, count, probe, digest]] = con.execute(
        f"""
        SELECT left(sha256(?), 16), count(*), hash('a', 1, 0.5::DOUBLE, ['a']), coalesce(sum(hash(*COLUMNS(*))), 0)
        FROM {database}.{table}
        """,
        [" ".join([table, *columns])],
    ).fetchall()
    return f"{_MARK} Layout {layout}, {count} rows; hash function {probe}: {digest}"


def _matches_mark(con: DuckDBPyConnection, table: str, comment: str) -> bool:
    if not comment.startswith(_MARK) or not table.isidentifier():
        return False
    mark = _compute_mark(con, "earlier", table)
    if mark.partition(":")[0] == comment.partition(":")[0]:
        return mark == comment
    # Another release of DuckDB may hash differently. Then only the columns and the number of rows can be compared.
    return mark.partition(";")[0] == comment.partition(";")[0]
