"""The commands ``export`` and ``sql``, which open the stored history to other programs and to analysts."""

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from colocation_advisor.cli.common import Clusters, Output, progress_bar, read_settings, report, require_posix
from colocation_advisor.cli.output import Format, render_rows
from pipeline.errors import BadInput
from pipeline.process.optional_imports import defer_pandas
from pipeline.times import parse_time

if TYPE_CHECKING:
    from pipeline.records import Period

_export = typer.Typer(help="Export the history, or the chart and the dashboards.", no_args_is_help=True)

#: Output columns, with one row per written file.
PARQUET_COLUMNS = ("file", "rows")
DUCKDB_COLUMNS = ("view", "rows")
SETUP_COLUMNS = ("path", "content")

#: In the repository, this directory holds links to the sources. The wheel has their contents.
_SETUP_FILES = Path(__file__).parents[2] / "setup_files"
_SETUP_CONTENTS = {
    "chart": "Helm chart, with its custom resource definitions",
    "grafana/boards": "Grafana dashboards",
    "grafana/provisioning": "Grafana provisioning for the dashboards and their data source",
    "prometheus/rules.yaml": "Prometheus alert rules",
}

_Since = Annotated[
    str | None,
    typer.Option("--since", metavar="TIME", help="omit older rows of the views with a time: RFC 3339, or 24h"),
]
_Until = Annotated[str | None, typer.Option("--until", metavar="TIME", help="omit their rows from this time on")]


def _parse_span(since: str | None, until: str | None) -> Period:
    from featurestore.store.engine.time_ranges import ALL_TIME
    from pipeline.records import Period

    span = Period(parse_time("--since", since) or ALL_TIME.since, parse_time("--until", until) or ALL_TIME.until)
    if span.until <= span.since:
        raise BadInput("--until: must be later than --since")
    return span


def _parse_directory(text: str) -> str:
    """Reject an empty path, which usually comes from an unset shell variable."""
    if not text.strip():
        raise BadInput(f"DIR: {text!r} is not a directory name")
    return text


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    app.add_typer(_export, name="export")
    app.command()(sql)


@_export.command()
def parquet(
    context: typer.Context,
    directory: Annotated[
        str,
        typer.Argument(
            metavar="DIR", parser=_parse_directory, help="output directory, or a URL such as s3://bucket/dir"
        ),
    ],
    cluster: Clusters = None,
    since: Annotated[
        str | None,
        typer.Option("--since", help="first day of activations and usage, as a date or an RFC 3339 time"),
    ] = None,
    output: Output = Format.table,
) -> None:
    """Export the training tables and the features as Parquet.

    The files are partitioned by cluster, day and node. A repeated export adds to the earlier one, and keeps the rows
    that have expired from the store. Each day is written atomically; in an object store, only each file is.
    """
    require_posix("export parquet")
    defer_pandas()
    from featurestore.store.engine.database import Store
    from jobs.history.parquet_export import ExportedPartition, export_parquet

    settings = read_settings(context)
    store = Store(settings.store.path, settings.store.deadline)
    start = parse_time("--since", since)
    with progress_bar() as bar:
        task = bar.add_task("exporting tables by day", total=None)

        def report_partition(partition: ExportedPartition) -> None:
            bar.advance(task)
            if bar.disable:
                report(f"{partition.location}: {partition.rows:,} rows")

        partitions = export_parquet(
            store, directory, clusters=cluster or (), since=start, on_partition=report_partition
        )
    written = [{"file": location, "rows": rows} for location, rows in partitions]
    typer.echo(render_rows(PARQUET_COLUMNS, written, output, title="files"), nl=False)


@_export.command()
def duckdb(
    context: typer.Context,
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="DuckDB file to create, or an earlier export to replace")
    ],
    since: _Since = None,
    until: _Until = None,
    output: Output = Format.table,
) -> None:
    """Copy the views for analysts to a DuckDB file.

    The file has one table for each view that colocate sql knows. Unlike the store, it can stay open for any length of
    time.
    """
    from featurestore.store.engine.database import Store
    from jobs.history.sql_access import export_duckdb

    settings = read_settings(context)
    counts = export_duckdb(Store(settings.store.path, settings.store.deadline), file, _parse_span(since, until))
    rows = [{"view": name, "rows": count} for name, count in counts.items()]
    typer.echo(render_rows(DUCKDB_COLUMNS, rows, output), nl=False)


@_export.command()
def setup(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="new or empty directory")],
    output: Output = Format.table,
) -> None:
    """Write the Helm chart, the Grafana dashboards and the alert rules.

    The files match the installed version. The command overwrites nothing, so use a new directory after an upgrade.
    """
    try:
        if directory.exists() and any(directory.iterdir()):
            raise BadInput(f"{directory}: is not empty; choose a new directory")
        for folder, _, names in os.walk(_SETUP_FILES, followlinks=True):
            target = directory / Path(folder).relative_to(_SETUP_FILES)
            target.mkdir(parents=True, exist_ok=True)
            for name in names:  # Unlike copytree, this does not copy the permissions of a read-only installation.
                shutil.copyfile(Path(folder, name), target / name)
    except OSError as error:
        raise BadInput(f"{directory}: cannot be written: {error.strerror}") from None
    rows = [{"path": str(directory / path), "content": content} for path, content in _SETUP_CONTENTS.items()]
    typer.echo(render_rows(SETUP_COLUMNS, rows, output), nl=False)


def sql(
    context: typer.Context,
    query: Annotated[str, typer.Argument(metavar="QUERY", help="a query in DuckDB's SQL")],
    since: _Since = None,
    until: _Until = None,
    output: Output = Format.table,
) -> None:
    """Query the results, the history and the features with SQL.

    SHOW TABLES lists the views, such as findings, pairs, profiles, windows and activation_features. The query runs on
    a copy of them, so it can neither change the store nor delay a scheduled job. A table shows at most 10,000
    rows. The other formats are written while the query runs, and have no limit.
    """
    from colocation_advisor.cli.sql_output import render_result
    from featurestore.store.engine.database import Store
    from jobs.history.sql_access import open_query

    settings = read_settings(context)
    store = Store(settings.store.path, settings.store.deadline)
    # A reader such as head may stop early. Typer would then exit with 1, which means that the answer is no.
    with suppress(BrokenPipeError), open_query(store, query, _parse_span(since, until)) as (con, result):
        for text in [render_rows((), (), output)] if result is None else render_result(con, result, output):
            print(text, end="", flush=True)
