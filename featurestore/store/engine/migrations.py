"""Schema migrations: numbered SQL scripts, each applied once and in order."""

import contextlib
import functools
import os
from importlib import resources
from pathlib import Path

import duckdb
from duckdb import DuckDBPyConnection

from pipeline.errors import BadInput
from pipeline.package_names import qualify_module


@functools.cache
def load_scripts(folder: str = "") -> tuple[tuple[int, str], ...]:
    """Return the number and SQL of each ``NNNN_name.sql`` file in a schema folder, in ascending order."""
    directory = resources.files(qualify_module("featurestore")).joinpath("schema", *filter(None, [folder]))
    scripts = [
        (int(file.name.split("_", 1)[0]), file.read_text(encoding="utf-8"))
        for file in directory.iterdir()
        if file.name.endswith(".sql")
    ]
    return tuple(sorted(scripts))


def latest_version(folder: str = "") -> int:
    """Return the number of the latest migration in a schema folder."""
    return load_scripts(folder)[-1][0]


def check_version(path: Path, version: int, folder: str = "") -> None:
    """Raise `BadInput` if a file's schema version is outside the range of the scripts. 0 means a new file."""
    oldest, _ = load_scripts(folder)[0]
    if 0 < version < oldest:
        raise BadInput(
            f"{path}: written by an earlier build (schema {version}) and cannot be upgraded; use it with that build,"
            " or move it away and collect or import the history again"
        )
    if version > (latest := latest_version(folder)):
        raise BadInput(f"{path}: written by a newer version (schema {version}, supported up to {latest})")


def current_version(con: DuckDBPyConnection) -> int:
    """Return the schema version of the current database, or 0 if it is empty or not a store."""
    try:
        # another application's table is unlikely to have both columns
        query = "SELECT max(version) FROM (SELECT version, applied FROM schema_version)"
        [(last,)] = con.execute(query).fetchall()
    except duckdb.CatalogException, duckdb.BinderException:
        return 0
    return last if isinstance(last, int) else 0


def migrate(con: DuckDBPyConnection, path: Path, *, read_only: bool = False) -> bool:
    """Apply all pending migrations to the current database in one transaction.

    Returns:
        Whether the schema is up to date. This is False only if migrations are pending and `read_only` is set.

    Raises:
        BadInput: If the database belongs to another application or has an unsupported schema version.
    """
    version = current_version(con)
    if not version and _count_relations(con):
        raise BadInput(f"{path}: this DuckDB file is not a Co-location Advisor store")
    check_version(path, version)
    if version == latest_version() or read_only:
        return version == latest_version()
    con.execute("BEGIN")
    try:
        if not version:
            con.execute("CREATE TABLE schema_version (version INTEGER NOT NULL, applied TIMESTAMPTZ NOT NULL)")
        for number, script in load_scripts():
            if number > version:
                con.execute(script)
                con.execute("INSERT INTO schema_version VALUES (?, now())", [number])
        con.execute("COMMIT")
    except BaseException:
        with contextlib.suppress(duckdb.Error):  # report the original error
            con.execute("ROLLBACK")
        raise
    return True


def _count_relations(con: DuckDBPyConnection) -> int:
    """Count the tables and views in all schemas of the current database."""
    [(count,)] = con.execute(
        "SELECT count(*) FROM (SELECT database_name FROM duckdb_tables() UNION ALL"
        " SELECT database_name FROM duckdb_views() WHERE NOT internal) WHERE database_name = current_database()"
    ).fetchall()
    return int(count)


def create_store(path: Path) -> None:
    """Create an empty store atomically, unless another process creates it first.

    The store is built in a temporary file and then hard-linked, because a rename could overwrite a store that another
    process has already written to.

    Raises:
        duckdb.IOException: If the directory is not writable.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}.new")
    leftover = temporary.with_name(f"{temporary.name}.wal")  # left by a killed process with the same ID
    temporary.unlink(missing_ok=True)
    leftover.unlink(missing_ok=True)
    try:
        with duckdb.connect(":memory:") as con:
            con.execute("SET TimeZone = 'UTC'")
            con.execute("ATTACH ? AS store", [str(temporary.absolute())])
            con.execute("USE store")
            migrate(con, path)
            con.execute("USE memory")
            con.execute("DETACH store")
        with contextlib.suppress(FileExistsError):
            os.link(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)
