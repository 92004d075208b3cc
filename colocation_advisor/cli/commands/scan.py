"""The commands ``scan`` and ``helm-values``."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from colocation_advisor.cli.common import (
    EXIT_NEGATIVE,
    EXIT_PARTIAL,
    progress_bar,
    report,
    track_progress,
    warn,
)
from colocation_advisor.cli.connection_options import with_connection_options
from colocation_advisor.cli.findings_output import (
    SCOPE_HEADING,
    FindingsFormat,
    FindingsOutput,
    Html,
    Patches,
    Rows,
    Since,
    Until,
    Verbose,
    Workload,
    write_result,
)
from pipeline.times import parse_bounds

if TYPE_CHECKING:
    from colocation_advisor.scanner.options import ScanSettings
    from colocation_advisor.scanner.result import ScanResult
    from featurestore.records.findings import Findings

#: A heading in ``--help``.
_FIXES = "Fixes"


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    app.command()(scan)
    app.command("helm-values")(find_helm_values)


@with_connection_options
def scan(
    command: typer.Context,
    connection: ScanSettings,
    days: Annotated[
        float,
        typer.Option("--days", help="length of the period; fractions are allowed", rich_help_panel=SCOPE_HEADING),
    ] = 7.0,
    since: Since = None,
    until: Until = None,
    workload: Workload = None,
    namespace: Annotated[
        list[str] | None,
        typer.Option(
            "--namespace",
            "-n",
            metavar="NS",
            help="report only victims in this namespace; may be repeated",
            rich_help_panel=SCOPE_HEADING,
        ),
    ] = None,
    cached: Annotated[
        bool,
        typer.Option("--cached", help="report on what an interrupted scan has read", rich_help_panel=SCOPE_HEADING),
    ] = False,
    output: FindingsOutput = FindingsFormat.table,
    verbose: Verbose = False,
    limit: Rows = None,
    html: Html = None,
    patches: Patches = None,
    chart: Annotated[
        list[str] | None,
        typer.Option(
            "--chart",
            metavar="RELEASE=PATH",
            help="prove Helm values with this chart; may be repeated",
            rich_help_panel=_FIXES,
        ),
    ] = None,
    values: Annotated[
        list[str] | None,
        typer.Option(
            "--values",
            "-f",
            metavar="FILE",
            help="its values, as FILE or RELEASE=FILE; may be repeated",
            rich_help_panel=_FIXES,
        ),
    ] = None,
    baseline: Annotated[
        Path | None,
        typer.Option(
            "--baseline", metavar="FILE", help="check the findings of an earlier -o json", rich_help_panel=_FIXES
        ),
    ] = None,
    fail_on_new: Annotated[
        bool,
        typer.Option(
            "--fail-on-new", help="exit with 1 if a noisy neighbour is new and not accepted", rich_help_panel=_FIXES
        ),
    ] = False,
    cache_dir: Annotated[
        Path | None,
        typer.Option(
            "--cache-dir", metavar="DIR", help="default: ~/.cache/colocate/scan", rich_help_panel="Connection"
        ),
    ] = None,
) -> None:
    """Find noisy neighbours in Prometheus's history.

    The command finds the workloads that slow each other down, and ranks the remedies by the harm that they end.
    It also explains incidents, such as kills and evictions; for those, --since 15m is enough.
    It prints a summary; --verbose adds the evidence and the workloads that it could not assess. It only reads the
    cluster, and ignores the settings file.

    Findings change the exit code only with --fail-on-new. It is 3 if Prometheus is unavailable, if --patches could
    not write to DIR-for-owners, or if no workload could be checked.
    """
    start, end = parse_bounds(since, until, "--")

    from colocation_advisor.report.acceptance import describe_subject
    from colocation_advisor.scanner import output_files
    from colocation_advisor.scanner.question import answer_from_kept_scan
    from diagnosis.findings import acceptance
    from jobs.runtime import logs

    if not command.find_root().params.get("verbose"):
        logs.configure(logs.LEVELS["error"])  # Retries and slow transactions in the private cache need no action.
    options = replace(
        connection,
        days=days,
        workload=workload,
        since=start,
        until=end,
        namespaces=tuple(namespace or ()),
        baseline=baseline,
        charts=tuple(chart or ()),
        values=tuple(values or ()),
        cache_directory=cache_dir,
        cached=cached,
        processes=True,
    )
    output_files.check_destinations(html, patches)
    result = answer_from_kept_scan(options) or _run_scan(options)
    findings = result.findings
    exit_code = write_result(result, output, html=html, patches=patches, limit=limit, verbose=verbose)
    if output is FindingsFormat.table and findings.plan and baseline is None:
        report("To check a fix later, save -o json now and pass it to --baseline.")
    if fail_on_new and (news := acceptance.list_news(findings)):
        acceptances = acceptance.index_acceptances(findings)
        for subject in news:
            advice = "Accepting it needs its victim's manifest and the list of namespaces from the Kubernetes API."
            if subject in acceptances:
                annotation = acceptance.format_annotation(findings, acceptances[subject])
                advice = f"To accept it, annotate the victim: {annotation}"
            warn(f"new: {describe_subject(subject, {})}. {advice}")
        raise typer.Exit(EXIT_NEGATIVE)
    # A few minutes are too short for the pairs, but they have been searched for incidents.
    has_answer = findings.assessed or findings.incidents or (since and findings.workloads)
    if not has_answer:
        warn("no workload could be checked")
        raise typer.Exit(EXIT_PARTIAL)
    raise typer.Exit(exit_code)


def _run_scan(options: ScanSettings) -> ScanResult:
    from colocation_advisor.report.incidents import preview_incidents
    from colocation_advisor.scanner.analysis import run_scan

    preview: list[str] = []
    with _explain_interruption(), progress_bar(preview) as bar:
        return run_scan(
            options,
            lambda task, unit: track_progress(bar, task, unit),
            warn,
            lambda incidents: preview.extend(preview_incidents(incidents)),
            None if bar.disable else _show_preview,
        )


def _show_preview(findings: Findings) -> None:
    from colocation_advisor.report.preview import preview_problems

    for line in preview_problems(findings):
        report(line)


@contextmanager
def _explain_interruption() -> Iterator[None]:
    try:
        yield
    except (KeyboardInterrupt, RuntimeError) as error:
        # DuckDB raises an error of its own if Ctrl-C arrives during a query.
        if isinstance(error, RuntimeError) and str(error) != "Query interrupted":
            raise
        report("Interrupted. Repeat the command to continue, or add --cached for a report on what has been read.")
        raise KeyboardInterrupt from None


def find_helm_values(
    change: Annotated[str, typer.Argument(metavar="CHANGE", help="as the page of a team's action shows it")],
    chart: Annotated[str, typer.Option("--chart", metavar="RELEASE=PATH", help="the chart's directory or archive")],
    values: Annotated[
        list[str] | None,
        typer.Option("--values", "-f", metavar="FILE", help="the release's values; may be repeated"),
    ] = None,
) -> None:
    """Find and prove the Helm values for one change.

    The command prints a values file to pass after the release's own. It needs helm, but no access to the cluster.
    The exit code is 1 if no values make exactly this change.
    """
    from colocation_advisor.scanner.helm import prove_values
    from pipeline.yaml_output import dump_yaml
    from remedies.state import Blocked

    try:
        proven = prove_values(chart, values or (), change)
    except Blocked as reason:
        warn(f"{reason}. The platform team can look for another remedy with scan --chart")
        raise typer.Exit(EXIT_NEGATIVE) from None
    typer.echo(dump_yaml(proven), nl=False)
