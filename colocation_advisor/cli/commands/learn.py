"""The ``learn``, ``import``, ``store purge`` and ``doctor`` commands."""

import gc
import time
from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from colocation_advisor.cli.commands.trial import update_trials
from colocation_advisor.cli.common import (
    EXIT_BAD_INPUT,
    EXIT_OK,
    EXIT_PARTIAL,
    Clusters,
    Output,
    progress_bar,
    read_settings,
    report,
    track_progress,
    utc_now,
    validate_cluster_option,
    warn,
)
from colocation_advisor.cli.connection_options import with_connection_options
from colocation_advisor.cli.output import Format, render_document, render_rows
from jobs.runtime.json_conversion import escape_unprintable
from jobs.runtime.text_wrapping import wrap_text
from pipeline.errors import BadInput, PermanentError
from pipeline.process.heap import limit_heap_growth

if TYPE_CHECKING:
    from colocation_advisor.scanner.options import ScanSettings
    from featurestore.store.engine.database import Store
    from interference.training.report import TrainingReport
    from jobs.config import Settings


_CSV_COLUMNS = (
    *("model", "snapshot", "activations", "training_rows", "functions", "pairs", "attribution", "seconds"),
    *("windows", "workloads", "assessed", "cluster"),
)

#: Run Spark on all local cores.
_DEFAULT_MASTER = "local[*]"

#: Maximum number of ignored columns that a warning names.
_MAX_LISTED_COLUMNS = 10


class EngineName(StrEnum):
    """The values of ``--engine``."""

    local = "local"
    spark = "spark"


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    app.command()(learn)
    app.command(name="import")(import_)
    app.command()(doctor)


def learn(
    context: typer.Context,
    cluster: Clusters = None,
    full: Annotated[
        bool, typer.Option("--full", help="fit all stored data again, even if it has not changed")
    ] = False,
    list_models: Annotated[
        bool, typer.Option("--list", help="list the saved models instead of training; -o json shows all columns")
    ] = False,
    use: Annotated[
        str | None,
        typer.Option(
            "--use", metavar="N", help="activate a saved model by number or name, or the newest one with 'newest'"
        ),
    ] = None,
    engine: Annotated[
        EngineName | None, typer.Option("--engine", help="default: spark if learn.spark_master is set, or else local")
    ] = None,
    master: Annotated[
        str | None,
        typer.Option("--master", metavar="URL", help=f"Spark master; default: the setting, or {_DEFAULT_MASTER}"),
    ] = None,
    time_limit: Annotated[
        float | None,
        typer.Option("--time-limit", min=0, help="seconds within which to publish; the next run continues the fits"),
    ] = None,
    output: Output = Format.table,
) -> None:
    """Train a model on the history and publish a snapshot.

    The command learns from activations, from latency and usage windows, or from both. The snapshot holds the resource
    profiles and the interference estimates that recommendations use.

    If the new model has no pairs although the active one has some, it is saved but not selected, and the exit code
    is 3. A model selected with --use stays active until you run --use newest. With --engine spark, the fits
    run on Spark's workers, and the results are saved locally.

    The exit code is also 3 if --time-limit left fits of activations for the next run.
    """
    deadline = None if time_limit is None else time.monotonic() + time_limit

    from featurestore.store.engine.database import Store
    from jobs.config import cluster_names
    from jobs.history import housekeeping, size_limit
    from jobs.history.unchanged_training import train_if_changed

    modes = (("--full", full), ("--list", list_models), ("--use", use is not None))
    if conflicts := [name for name, enabled in modes if enabled][1:]:
        raise BadInput(f"{conflicts[0]}: use only one of {', '.join(name for name, _ in modes)}")
    if engine is EngineName.spark and (conflicts := [name for name, enabled in modes[1:] if enabled]):
        raise BadInput(f"{conflicts[0]}: cannot be combined with --engine spark")
    settings = read_settings(context)
    if engine is EngineName.spark or (engine is None and settings.learn.spark_master):
        master = master or settings.learn.spark_master or _DEFAULT_MASTER
    elif master is not None:
        raise BadInput("--master: requires --engine spark")
    store = Store(settings.store.path, settings.store.deadline)
    available = (
        housekeeping.list_clusters(settings, store) if settings.clusters or settings.store.path.exists() else []
    )
    for name in cluster or ():
        cluster_names.require_known_cluster(name, available, ())
    if not available:
        raise BadInput("nothing to learn from; configure a cluster in colocate.toml or run colocate import")
    if list_models:
        _list_models(store, cluster or available, output)
        return
    if use is not None:
        _select_model(settings, store, cluster or available, use, output)
        return
    limit_heap_growth()
    gc.set_threshold(1_000_000)  # A training imports much and leaves few cycles, and nobody waits for a pause.
    outcomes = []
    has_failed = False
    names = cluster or available
    now = partial(_read_training_clock, settings)
    for index, name in enumerate(names):
        train = partial(_train, settings, store, name, master, _share_time(deadline, len(names) - index), full=full)
        try:
            outcomes.append(train_if_changed(settings, store, name, now, train, full=full))
        except PermanentError as error:  # While Spark is down, expired data must still be deleted.
            warn(f"{name}: {error}")
            has_failed = True
    housekeeping.join_decision_outcomes(store, utc_now())
    update_trials(settings)
    housekeeping.apply_retention(settings, store, utc_now())
    if note := size_limit.enforce_max_size(settings.store, store):
        warn(note)
    for outcome in outcomes:
        if outcome.message:
            unchanged = not outcome.changed and not outcome.held_back and not outcome.behind
            (report if unchanged else warn)(f"{outcome.cluster}: {outcome.message}")
    if outcomes:
        _print_reports(outcomes, output)
    if has_failed:
        raise typer.Exit(EXIT_BAD_INPUT)
    is_partial = any(outcome.held_back == "empty" or outcome.behind for outcome in outcomes)
    raise typer.Exit(EXIT_PARTIAL if is_partial else EXIT_OK)


def _train(
    settings: Settings, store: Store, cluster: str, master: str | None, deadline: float | None, *, full: bool
) -> TrainingReport:
    from jobs.history.learn import choose_engine, run_training

    with progress_bar() as bar:
        return run_training(
            settings,
            cluster,
            now=partial(_read_training_clock, settings),
            full=full,
            store=store,
            progress=track_progress(bar, f"learning {cluster}", "fits"),
            engine=choose_engine(master),
            deadline=deadline,
        )


def _share_time(deadline: float | None, n_clusters: int) -> float | None:
    """Return the deadline of the next cluster, which gets an equal share of the time that is left."""
    now = time.monotonic()
    return None if deadline is None else now + (deadline - now) / n_clusters


def _read_training_clock(settings: Settings) -> datetime:
    """Return the current time, or a time just after `schedule.as_of`. Training reads only earlier collections."""
    as_of = settings.schedule.as_of
    return utc_now() if as_of is None else as_of + timedelta(seconds=1)


def _list_models(store: Store, clusters: Sequence[str], output: Format) -> None:
    from jobs.history import model_selection

    columns = model_selection.DEFAULT_COLUMNS if output is Format.table else model_selection.COLUMNS
    typer.echo(
        render_rows(columns, model_selection.list_model_rows(store, clusters), output, title="models"), nl=False
    )


def _select_model(settings: Settings, store: Store, clusters: Sequence[str], model: str, output: Format) -> None:
    from jobs.history import model_selection

    if len(clusters) != 1:
        raise BadInput(f"--use: select a cluster with --cluster; available clusters: {', '.join(clusters)}")
    selection = model_selection.select_model(settings, store, clusters[0], model, utc_now)
    if output in (Format.json, Format.yaml):
        typer.echo(render_document(selection, output), nl=False)
    elif output is Format.csv:
        columns = ("number", "model", "snapshot", "cluster")
        typer.echo(render_rows(columns, [{name: getattr(selection, name) for name in columns}], output), nl=False)
    else:
        typer.echo(selection.words)


def _print_reports(outcomes: list[TrainingReport], output: Format) -> None:
    if output in (Format.json, Format.yaml):
        typer.echo(render_document(outcomes, output), nl=False)
        return
    if output is Format.csv:
        rows = ({name: _format_counts(getattr(outcome, name)) for name in _CSV_COLUMNS} for outcome in outcomes)
        typer.echo(render_rows(_CSV_COLUMNS, rows, output), nl=False)
        return
    for outcome in outcomes:
        typer.echo(f"Cluster {outcome.cluster}: model {outcome.model}")
        for line in _describe_model(outcome):
            typer.echo(wrap_text(line, "  "))


def _describe_model(outcome: TrainingReport) -> Iterator[str]:
    if outcome.activations:
        yield f"Activations: {outcome.activations:,}. Functions: {outcome.functions:,}."
    if outcome.windows:
        workloads = f"Workloads: {outcome.workloads:,}, of which {outcome.assessed:,} could be checked as victims."
        yield f"Windows: {outcome.windows:,}. {workloads}"
    pairs = [f"{count:,} {status}" for status, count in sorted(outcome.pairs.items()) if count]
    yield f"Pairs: {', '.join(pairs) or 'none'}."
    if outcome.pairs.get("observed"):
        yield "Observed pairs were measured, and may be harmless. colocate interference lists the harmful ones."
    if outcome.classifier:
        yield outcome.classifier


def import_(
    context: typer.Context,
    kind: Annotated[
        str, typer.Argument(metavar="KIND", help="activations, profiles, nodes, windows, placements or invoker-logs")
    ],
    files: Annotated[
        list[Path],
        typer.Argument(
            metavar="FILE",
            help="CSV or Parquet; for activations also OpenWhisk's JSON, OTLP JSON, or a directory of OTLP JSON;"
            " JSON or YAML for nodes; text for logs",
        ),
    ],
    cluster: Annotated[
        str, typer.Option("--cluster", callback=validate_cluster_option, help="cluster that the data belongs to")
    ],
    output: Output = Format.table,
) -> None:
    """Import history from files.

    Importing the same data again adds nothing. If a file is unreadable or a table has an invalid row, nothing is
    imported. Invalid OpenWhisk records, spans and Kubernetes objects are skipped, and the exit code is 3.
    """
    from jobs.history import importing

    with progress_bar() as bar:
        progress = track_progress(bar, f"importing {escape_unprintable(kind)}", "steps")
        result = importing.import_files(
            read_settings(context), kind, files, cluster=cluster, now=utc_now, progress=progress
        )
    for rejection in result.refusals:
        warn(f"{rejection.what}: {rejection.why}")
    for note in result.notes:
        warn(note)
    if result.no_runs:
        lines = ["These spans are no runs:", *(f"- {escape_unprintable(str(each))}" for each in result.no_runs)]
        typer.echo("\n".join(lines), err=True)
    if result.ignored:
        names = ", ".join(result.ignored[:_MAX_LISTED_COLUMNS])
        more = (
            f" and {len(result.ignored) - _MAX_LISTED_COLUMNS:,} more"
            if len(result.ignored) > _MAX_LISTED_COLUMNS
            else ""
        )
        warn(f"ignored unknown columns: {names}{more}")
    if output in (Format.json, Format.yaml):
        typer.echo(render_document(result, output), nl=False)
    else:
        columns = ("kind", "rows", "duplicates", "refused", "cluster")
        typer.echo(render_rows(columns, [{name: getattr(result, name) for name in columns}], output), nl=False)
    raise typer.Exit(EXIT_PARTIAL if result.refused else EXIT_OK)


def purge(
    context: typer.Context,
    cluster: Annotated[str, typer.Argument(help="cluster name; it must no longer be in the settings")],
    output: Output = Format.table,
) -> None:
    """Delete all stored data of a cluster.

    The command then publishes a snapshot without the cluster. Use it to remove a test cluster or a wrong import.
    """
    from jobs.history import importing

    with progress_bar() as bar:
        progress = track_progress(bar, f"deleting {escape_unprintable(cluster)}", "tables")
        purged = importing.purge_cluster(read_settings(context), cluster, now=utc_now, progress=progress)
    rows = [{"table": table.table, "rows": table.rows, "cluster": table.cluster} for table in purged]
    typer.echo(render_rows(("table", "rows", "cluster"), rows, output), nl=False)


@with_connection_options
def doctor(command: typer.Context, connection: ScanSettings, output: Output = Format.table) -> None:
    """Check the data sources and suggest fixes.

    The command checks connections, permissions, metrics and labels. It says what cannot be seen, and prints the
    values or manifests that add the missing metrics in your monitoring set-up. It ends with a verdict on what can be
    learned. If no cluster is configured, or with any option of the connection, it ignores the settings and checks
    the Prometheus that colocate scan would read.

    Exits with code 3 if a check fails or nothing can be learned, and with code 2 if Prometheus holds several clusters
    and you have to select one.
    """
    from colocation_advisor.doctor import check_runner
    from colocation_advisor.doctor.text_output import render_findings
    from colocation_advisor.scanner.options import ScanSettings
    from jobs.runtime import logs
    from pipeline.collectors.windows.cluster_selection import SeveralClusters

    if connection == ScanSettings():
        settings = read_settings(command)
        findings = check_runner.run_checks_or_search(settings, settings.schedule.as_of or utc_now())
    else:
        if not command.find_root().params.get("verbose"):
            logs.configure(logs.LEVELS["error"])
        findings = check_runner.check_scan(connection, utc_now())
    if output in (Format.json, Format.yaml):
        typer.echo(render_document(findings, output), nl=False)
    elif output is Format.csv:
        columns = ("verdict", "source", "check", "said", "fix", "cluster")
        rows = ({name: getattr(item, name) for name in columns} for item in findings)
        typer.echo(render_rows(columns, rows, output), nl=False)
    else:
        typer.echo(render_findings(findings))
    if any(finding.reason == SeveralClusters.REASON for finding in findings):
        raise typer.Exit(EXIT_BAD_INPUT)
    raise typer.Exit(EXIT_PARTIAL if any(finding.verdict == "failed" for finding in findings) else EXIT_OK)


def _format_counts(value: object) -> object:
    if isinstance(value, dict):
        # "usable" is an expected number of activations, so it can be a fraction.
        counts = {name: round(count) if name == "usable" else count for name, count in value.items()}
        parts = (f"{name} {_format_count(count)}" for name, count in counts.items() if count)
        return ", ".join(parts) or "none"
    return value


def _format_count(count: float) -> str:
    return str(int(count)) if count == int(count) else f"{count:g}"
