"""The ``export`` commands, which write the stored history for other programs."""

from datetime import timedelta
from pathlib import Path
from typing import Annotated

import typer

from jobs.cli.common import Clusters, Output, parse_time, progress_bar, read_settings, report, utc_now
from jobs.cli.output import Format, render_rows
from pipeline.errors import BadInput

_export = typer.Typer(help="Export the stored history.", no_args_is_help=True)

#: Output columns, with one row per written file.
OPENMETRICS_COLUMNS, PARQUET_COLUMNS = ("file", "samples"), ("file", "rows")

#: Prometheus treats a series as stale after five minutes without a sample.
_MAX_STEP_S = 290


def _parse_directory(text: str) -> Path:
    """Reject an empty path, which usually comes from an unset shell variable."""
    if not text.strip():
        raise BadInput(f"DIR: {text!r} is not a directory name")
    return Path(text)


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    app.add_typer(_export, name="export")


@_export.command()
def openmetrics(
    context: typer.Context,
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", parser=_parse_directory, help="output directory; created if missing")
    ],
    since: Annotated[
        str | None, typer.Option("--since", help="first day to export, as a date or an RFC 3339 time; default: all")
    ] = None,
    until: Annotated[
        str | None,
        typer.Option("--until", help="end, as a date or an RFC 3339 time; default: end of the history, at most now"),
    ] = None,
    step: Annotated[
        int, typer.Option("--step", min=1, max=_MAX_STEP_S, help="seconds between repeated samples of a value")
    ] = 120,
    output: Output = Format.table,
) -> None:
    """Export the history as OpenMetrics, one file per day.

    The metric names are the same as in /metrics. To load a file into Prometheus, run:
    promtool tsdb create-blocks-from openmetrics FILE DATA_DIRECTORY
    """
    from featurestore.store.control_store import ControlStore
    from featurestore.store.database import Store
    from jobs.export.openmetrics import ExportedFile, export_openmetrics
    from jobs.trial.trial_store import list_statuses

    begin, end = parse_time("--since", since), parse_time("--until", until)
    if begin is not None and end is not None and begin > end:
        raise BadInput(f"--since: {since} is later than --until {until}")
    settings, now = read_settings(context), utc_now()
    with progress_bar() as bar:
        task = bar.add_task("exporting days", total=None)

        def report_file(file: ExportedFile) -> None:
            if bar.disable:
                report(f"{file.path}: {file.samples:,} samples")

        written = export_openmetrics(
            Store(settings.store.path, settings.store.deadline),
            directory,
            max_series=settings.serve.metrics_pairs,
            step=timedelta(seconds=step),
            since=begin,
            until=now if end is None else min(end, now),  # Never export samples from the future.
            trials=list_statuses(ControlStore(settings.store.control)),
            on_file=report_file,
            progress=lambda done, total: bar.update(task, completed=done, total=total),
        )
    rows = ({"file": str(file.path), "samples": file.samples} for file in written)
    typer.echo(render_rows(OPENMETRICS_COLUMNS, rows, output, title="files"), nl=False)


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
    from jobs.export.parquet import ExportedPartition, export_parquet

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
