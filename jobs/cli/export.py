"""The ``export`` commands, which write the stored history for other programs."""

from pathlib import Path
from typing import Annotated

import typer

from jobs.cli.common import Clusters, Output, parse_time, progress_bar, read_settings, report
from jobs.cli.output import Format, render_rows
from pipeline.errors import BadInput

_export = typer.Typer(help="Export the stored history.", no_args_is_help=True)

#: Output columns, with one row per written file.
PARQUET_COLUMNS = ("file", "rows")


def _parse_directory(text: str) -> Path:
    """Reject an empty path, which usually comes from an unset shell variable."""
    if not text.strip():
        raise BadInput(f"DIR: {text!r} is not a directory name")
    return Path(text)


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    app.add_typer(_export, name="export")


@_export.command()
def parquet(
    context: typer.Context,
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", parser=_parse_directory, help="output directory; created if missing")
    ],
    cluster: Clusters = None,
    since: Annotated[
        str | None,
        typer.Option("--since", help="first day of activations and usage, as a date or an RFC 3339 time"),
    ] = None,
    output: Output = Format.table,
) -> None:
    """Export the training tables as Parquet.

    The files are partitioned by cluster, day and node. Each day is written atomically and replaces any earlier
    export. DIR can be copied to an object store unchanged.
    """
    from featurestore.store.database import Store
    from jobs.history.parquet_export import ExportedPartition, export_parquet

    settings = read_settings(context)
    with progress_bar() as bar:
        task = bar.add_task("exporting tables by day", total=None)

        def report_partition(partition: ExportedPartition) -> None:
            bar.advance(task)
            if bar.disable:
                report(f"{partition.path}: {partition.rows:,} rows")

        written = export_parquet(
            Store(settings.store.path, settings.store.deadline),
            directory,
            clusters=cluster or (),
            since=parse_time("--since", since),
            on_partition=report_partition,
        )
    rows = ({"file": str(partition.path), "rows": partition.rows} for partition in written)
    typer.echo(render_rows(PARQUET_COLUMNS, rows, output, title="files"), nl=False)
