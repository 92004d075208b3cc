"""The ``trial`` commands, which measure whether the advice makes pods faster."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from colocation_advisor.cli.common import (
    EXIT_OK,
    EXIT_PARTIAL,
    Cluster,
    Output,
    read_settings,
    read_snapshot,
    report,
    select_cluster,
    utc_now,
    validate_cluster_option,
    warn,
)
from colocation_advisor.cli.output import Format, render_document, render_rows
from jobs.runtime.text_wrapping import wrap_text
from pipeline.errors import ColocationError
from pipeline.formats import format_duration

if TYPE_CHECKING:
    from featurestore.records.trials import TrialStatus
    from jobs.config import Settings


Namespace = Annotated[
    str | None, typer.Option("--namespace", "-n", help="namespace of the trial; default: the whole cluster")
]

CSV_COLUMNS = (
    "id",
    "cluster",
    "namespace",
    "design",
    "holdout_share",
    "state",
    "started",
    "ended",
    "verdict",
    "reason",
    "samples",
    "gain",
    "gain_low",
    "gain_high",
    "advised",
    "held_out",
)


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    trial = typer.Typer(help="Measure whether the advice makes pods faster.", no_args_is_help=True)
    for command in (start, status, stop, reset):
        trial.command()(command)
    app.add_typer(trial, name="trial")


def start(
    context: typer.Context,
    cluster: Cluster = None,
    namespace: Namespace = None,
    holdout: Annotated[
        str | None, typer.Option("--holdout", help="share of the pods or periods to hold out; default: 50%")
    ] = None,
    design: Annotated[
        Literal["holdout", "switchback"] | None,
        typer.Option(
            "--design",
            help="hold out single pods, or alternate whole periods; default: switchback if the pods are short-lived",
        ),
    ] = None,
    period: Annotated[
        str | None, typer.Option("--period", help="length of an alternating period, twice a pod's life; default: 6h")
    ] = None,
    follow_up: Annotated[
        str | None, typer.Option("--follow-up", help="how long a holdout measures each pod; default: 2h")
    ] = None,
    output: Output = Format.table,
) -> None:
    """Start to compare advised pods with pods that are held out at random.

    New pods that would get placement advice are enrolled, also in mode observe. Advised pods get it, and
    held-out pods do not. Declared requirements apply to both. If a trial is running, this changes its hold-out share.
    The result of a stopped trial is kept as an earlier one.
    """
    from jobs.trial.eligibility import check_eligibility
    from jobs.trial.lifecycle import TrialOptions, describe_scope, start_trial

    settings = read_settings(context)
    now = utc_now()
    scope = _select_scope(settings, cluster, namespace)
    options = TrialOptions(holdout=holdout, design=design, period=period, follow_up=follow_up)
    result = start_trial(settings, *scope, options, now)
    trial = result.trial
    units, others = "new pods", "to the others"
    if trial.design == "switchback":
        units, others = f"periods of {format_duration(trial.period_s)}", "in the other periods"
    eligibility = check_eligibility(settings, trial, now)
    participants = eligibility.describe_workloads() or "No workload is known whose pods would take part yet."
    _print_change(
        result,
        output,
        f"The trial in {describe_scope(*scope)} {'has started' if trial.started == now else 'continues'}. It holds "
        f"out {100 * trial.holdout_share:g} % of {units}. The webhook adds placement advice {others}, "
        f"also in mode observe. {participants} Run colocate trial status to see the result.",
    )
    for problem in eligibility.problems:
        warn(problem)


def status(
    context: typer.Context,
    cluster: Annotated[
        str | None,
        typer.Option("--cluster", callback=validate_cluster_option, help="only the trials of this cluster"),
    ] = None,
    namespace: Annotated[
        str | None, typer.Option("--namespace", "-n", help="only the trials that cover this namespace")
    ] = None,
    html: Annotated[
        Path | None,
        typer.Option("--html", metavar="FILE", help="write a self-contained report with plots; - prints only that"),
    ] = None,
    output: Output = Format.table,
) -> None:
    """Analyse the trials and show their results.

    The intervals are valid however often you look. A trial that shows harm is halted, as after each collection.
    Exits with code 3 if the analysis fails, and then shows the previous results.
    """
    from colocation_advisor.report.trials.trial import format_trial_status
    from colocation_advisor.report.trials.trial_html import render_trial_report
    from colocation_advisor.report.trials.trial_wording import NO_TRIALS, sort_statuses
    from featurestore.store.engine.control_store import ControlStore
    from jobs.trial.trial_store import list_statuses

    settings = read_settings(context)
    cluster, namespace = _select_scope(settings, cluster, namespace, any_cluster=True)
    is_current = update_trials(settings)
    statuses = [
        entry
        for entry in list_statuses(ControlStore(settings.store.control, settings.store.deadline))
        if cluster in ("", entry.trial.cluster) and (not namespace or entry.trial.namespace in ("", namespace))
    ]
    prints_html = html == Path("-")
    if html is not None and not prints_html:
        _write_report(render_trial_report(statuses, utc_now()), html)
    if prints_html:
        typer.echo(render_trial_report(statuses, utc_now()), nl=False)
    elif output is Format.csv:
        typer.echo(_render_csv(statuses), nl=False)
    elif output is not Format.table:
        typer.echo(render_document(statuses, output), nl=False)
    else:
        sections = [format_trial_status(entry, utc_now()) for entry in sort_statuses(statuses)]
        typer.echo("\n\n".join(sections) or wrap_text(NO_TRIALS))
    raise typer.Exit(EXIT_OK if is_current else EXIT_PARTIAL)


def stop(
    context: typer.Context, cluster: Cluster = None, namespace: Namespace = None, output: Output = Format.table
) -> None:
    """Stop enrolling pods, and keep the result.

    New pods follow the configured mode again, unless the trial was halted because it showed harm.
    """
    from jobs.trial.lifecycle import describe_halt, describe_scope, stop_trial

    settings = read_settings(context)
    scope = _select_scope(settings, cluster, namespace)
    result = stop_trial(settings, *scope, utc_now())
    message = (
        f"The trial in {describe_scope(*scope)} is stopped. {_describe_mode(settings, scope[1])} Run colocate trial"
        " status to see the result, which remains until you reset the trial."
    )
    if result.trial.state == "halted":
        message = f"Nothing has changed, because {describe_halt(result.trial)}"
    _print_change(result, output, message)


def reset(
    context: typer.Context, cluster: Cluster = None, namespace: Namespace = None, output: Output = Format.table
) -> None:
    """Delete a trial, its result and those of earlier trials in its scope.

    This is the only way to switch placement advice on again after a trial has shown harm.
    """
    from jobs.trial.lifecycle import describe_scope, reset_trial

    settings = read_settings(context)
    scope = _select_scope(settings, cluster, namespace)
    result = reset_trial(settings, *scope)
    message = f"The trial in {describe_scope(*scope)} is deleted and no longer affects new pods."
    _print_change(result, output, f"{message} {_describe_mode(settings, scope[1])}")


def update_trials(settings: Settings) -> bool:
    """Analyse the trials and apply the guardrail. If that fails, print a warning and return False."""
    from jobs.trial import guardrail

    try:
        guardrail.update_trials(settings, utc_now())
    except ColocationError as error:
        warn(f"the results of trials are not up to date: {error}")
        return False
    return True


def _select_scope(
    settings: Settings, cluster: str | None, namespace: str | None, *, any_cluster: bool = False
) -> tuple[str, str]:
    """Validate the options that select a scope. With `any_cluster`, an omitted cluster becomes an empty string."""
    from featurestore.snapshot import empty_snapshot
    from featurestore.store.engine.control_store import ControlStore
    from jobs.trial.lifecycle import validate_namespace
    from jobs.trial.trial_store import list_trials

    namespace = validate_namespace(namespace)
    if any_cluster and cluster is None:
        return "", namespace
    trials = list_trials(ControlStore(settings.store.control, settings.store.deadline))
    if cluster is not None and any(stored.trial.cluster == cluster for stored in trials):
        return cluster, namespace  # The cluster may have been removed from the settings since.
    snapshot = read_snapshot(settings) if settings.store.snapshot.exists() else empty_snapshot(utc_now())
    return select_cluster(cluster, settings, snapshot), namespace


def _describe_mode(settings: Settings, namespace: str) -> str:
    """Say what the configured mode means for new pods once a trial no longer decides."""
    mode = settings.advice.namespaces.get(namespace, settings.advice.mode)
    effects = {"observe": "changes no pod", "declared": "applies only declared requirements"}
    effect = effects.get(mode, "adds placement advice")
    return f"The {'configured' if namespace else 'default'} mode there is {mode}, which {effect}."


def _write_report(document: str, path: Path) -> None:
    from colocation_advisor.scanner import output_files

    output_files.check_destinations(path, None)
    output_files.write_html(document, path)
    report(f"Wrote the report to {path}.")


def _print_change(result: TrialStatus, output: Format, message: str) -> None:
    if output is Format.table:
        typer.echo(wrap_text(message))
    else:
        typer.echo(_render_csv([result]) if output is Format.csv else render_document(result, output), nl=False)


def _render_csv(statuses: Sequence[TrialStatus]) -> str:
    from msgspec import structs

    rows = []
    for entry in statuses:
        row = structs.asdict(entry.trial)
        if (result := entry.result) is not None:
            row |= {"verdict": result.verdict, "reason": result.reason, "samples": result.samples}
            row |= {"advised": result.advised.enrolled, "held_out": result.held_out.enrolled}
            if result.gain is not None:
                row |= {"gain": result.gain.estimate, "gain_low": result.gain.low, "gain_high": result.gain.high}
        rows.append(row)
    return render_rows(CSV_COLUMNS, rows, Format.csv)
