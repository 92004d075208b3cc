"""The ``collect`` command."""

import os
from typing import TYPE_CHECKING, Annotated

import typer

from colocation_advisor.cli.commands.trial import update_trials
from colocation_advisor.cli.common import (
    LOGGED_VARIABLE,
    Clusters,
    Output,
    progress_bar,
    read_settings,
    report,
    utc_now,
)
from colocation_advisor.cli.output import Format, render_document, render_rows
from jobs.runtime.text_wrapping import wrap_text

if TYPE_CHECKING:
    from jobs.history import collect as collection

#: The sources whose data can change the result of a trial.
_TRIAL_SOURCES = frozenset({"placements", "activations", "windows"})


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    app.command()(collect)


def collect(
    context: typer.Context,
    sources: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="SOURCE",
            help="nodes, workflows, placements, workloads, disks, regions, usage, activations, invoker-logs, traces,"
            " windows; default: all",
        ),
    ] = None,
    cluster: Clusters = None,
    output: Output = Format.table,
) -> None:
    """Copy data from the configured sources into the store.

    The summary goes to standard output, and only failures go to standard error. With >/dev/null in a crontab, you
    therefore get mail only if a source fails. Several collections may run at the same time.

    Exits with code 3 if some sources fail, and with code 2 if Prometheus holds several clusters and the settings have
    to select one.
    """
    from jobs.history import collect as collection

    settings = read_settings(context)
    is_logged = LOGGED_VARIABLE in os.environ or context.find_root().params.get("verbose")
    with progress_bar() as bar:
        task = bar.add_task("collecting", total=None)

        def on_result(outcome: collection.CollectionResult) -> None:
            bar.advance(task)
            if bar.disable and (is_logged or outcome.outcome != "ok"):
                _report_result(outcome)

        outcomes = collection.run(
            settings,
            now=lambda: settings.schedule.as_of or utc_now(),
            only=sources or (),
            clusters=cluster or (),
            progress=on_result,
        )
    if not sources or not _TRIAL_SOURCES.isdisjoint(sources):
        update_trials(settings)
    if output in (Format.json, Format.yaml):
        typer.echo(render_document(outcomes, output), nl=False)
    else:
        columns = ["source", "scope", "rows", "duplicates", "refused", "outcome", "reason", "message", "cluster"]
        results = list(outcomes)
        if output is Format.table:
            columns.remove("message")
            if len({result.cluster for result in results}) == 1:
                columns.remove("cluster")
            results.sort(key=lambda result: result.outcome == "ok")
        rows = ({column: getattr(result, column) for column in columns} for result in results)
        typer.echo(render_rows(columns, rows, output), nl=False)
        for result in results:
            if result.message and output is Format.table:
                typer.echo(wrap_text(f"{_name_source(result)}: {result.message}", "- "))
    raise typer.Exit(collection.exit_code(outcomes))


def _name_source(outcome: collection.CollectionResult) -> str:
    return f"{outcome.cluster} {outcome.source}" + (f"/{outcome.scope}" if outcome.scope else "")


def _report_result(outcome: collection.CollectionResult) -> None:
    detail = f": {outcome.message}" if outcome.message else ""
    report(
        f"{_name_source(outcome)}: {outcome.outcome}, {outcome.rows:,} new rows{detail}",
        ok=outcome.outcome == "ok",
        cluster=outcome.cluster,
        source=outcome.source,
        scope=outcome.scope,
        reason=outcome.reason,
    )
