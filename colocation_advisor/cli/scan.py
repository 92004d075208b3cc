"""The commands ``scan`` and ``helm-values``."""

from enum import Enum
from pathlib import Path
from typing import Annotated

import typer

from colocation_advisor.cli.common import (
    EXIT_NEGATIVE,
    EXIT_PARTIAL,
    parse_time,
    progress_bar,
    report,
    track_progress,
    warn,
)
from colocation_advisor.cli.findings_output import (
    FindingsFormat,
    FindingsOutput,
    Html,
    Patches,
    Rows,
    Verbose,
    write_result,
)


class _Cloud(Enum):
    sigv4 = "sigv4"
    google = "google"
    azure = "azure"


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    app.command()(scan)
    app.command("helm-values")(find_helm_values)


def scan(
    command: typer.Context,
    prometheus: Annotated[
        str | None,
        typer.Option("--prometheus", metavar="URL", help="address of Prometheus; default: find it in the cluster"),
    ] = None,
    days: Annotated[float, typer.Option("--days", help="length of the period; fractions are allowed")] = 7.0,
    since: Annotated[
        str | None, typer.Option("--since", metavar="TIME", help="start of the period: RFC 3339, or an age like 1h")
    ] = None,
    until: Annotated[
        str | None, typer.Option("--until", metavar="TIME", help="end of the period (RFC 3339); default: now")
    ] = None,
    workload: Annotated[
        str | None, typer.Option("--workload", metavar="NS/NAME", help="explain why this service was slow")
    ] = None,
    namespace: Annotated[
        list[str] | None,
        typer.Option(
            "--namespace", "-n", metavar="NS", help="report only victims in this namespace; may be repeated"
        ),
    ] = None,
    html: Html = None,
    patches: Patches = None,
    chart: Annotated[
        list[str] | None,
        typer.Option("--chart", metavar="RELEASE=PATH", help="prove Helm values with this chart; may be repeated"),
    ] = None,
    values: Annotated[
        list[str] | None,
        typer.Option("--values", "-f", metavar="FILE", help="its values, as FILE or RELEASE=FILE; may be repeated"),
    ] = None,
    baseline: Annotated[
        Path | None, typer.Option("--baseline", metavar="FILE", help="check the findings of an earlier -o json")
    ] = None,
    fail_on_new: Annotated[
        bool, typer.Option("--fail-on-new", help="exit with 1 if a noisy neighbour is new and not accepted")
    ] = False,
    limit: Rows = None,
    verbose: Verbose = False,
    output: FindingsOutput = FindingsFormat.table,
    kubeconfig: Annotated[
        Path | None, typer.Option("--kubeconfig", metavar="FILE", help="default: $KUBECONFIG, or ~/.kube/config")
    ] = None,
    context: Annotated[str | None, typer.Option("--context", metavar="NAME", help="kubeconfig context")] = None,
    token_file: Annotated[
        Path | None, typer.Option("--token-file", metavar="FILE", help="bearer token for Prometheus")
    ] = None,
    username: Annotated[
        str | None, typer.Option("--username", metavar="NAME", help="user for basic authentication")
    ] = None,
    password_file: Annotated[
        Path | None, typer.Option("--password-file", metavar="FILE", help="password for basic authentication")
    ] = None,
    auth: Annotated[
        _Cloud | None, typer.Option("--auth", help="use a cloud provider's credentials; default: by the host name")
    ] = None,
    header: Annotated[
        list[str] | None,
        typer.Option("--header", metavar="HEADER", help="'Name: value', or @FILE with such lines; may be repeated"),
    ] = None,
    cert_file: Annotated[Path | None, typer.Option("--cert-file", metavar="FILE", help="client certificate")] = None,
    key_file: Annotated[Path | None, typer.Option("--key-file", metavar="FILE", help="its private key")] = None,
    insecure: Annotated[bool, typer.Option("--insecure", help="do not verify the certificate of Prometheus")] = False,
    ca_file: Annotated[
        Path | None, typer.Option("--ca-file", metavar="FILE", help="CA certificates for verifying Prometheus")
    ] = None,
    tenant: Annotated[
        str | None, typer.Option("--tenant", metavar="ID", help="X-Scope-OrgID header for Mimir or Cortex")
    ] = None,
    ignore_warning: Annotated[
        list[str] | None,
        typer.Option("--ignore-warning", metavar="TEXT", help="accept responses with this warning; may be repeated"),
    ] = None,
    match: Annotated[
        str, typer.Option("--match", metavar="MATCHERS", help='select one cluster\'s series, such as cluster="prod"')
    ] = "",
    latency_metric: Annotated[
        list[str] | None,
        typer.Option("--latency-metric", metavar="NAME", help="your own histogram or summary; may be repeated"),
    ] = None,
    monitoring_namespace: Annotated[
        list[str] | None,
        typer.Option(
            "--monitoring-namespace", metavar="NS", help="trust Prometheus and collectors there; may be repeated"
        ),
    ] = None,
    cache_dir: Annotated[
        Path | None, typer.Option("--cache-dir", metavar="DIR", help="default: ~/.cache/colocate/scan")
    ] = None,
) -> None:
    """Find noisy neighbours in Prometheus's history.

    The command finds the workloads that slow each other down, and ranks the remedies by the harm that they end.
    It also explains incidents, such as kills and evictions; for those, --since 15m is enough.
    It prints a summary; --verbose adds the evidence and the workloads that it could not assess. It only reads the
    cluster, and ignores the settings file.

    Findings change the exit code only with --fail-on-new. It is 3 if Prometheus is unavailable, if --patches could
    not write a patch for a change in the plan, or if no workload could be checked.
    """
    from colocation_advisor.report.acceptance import describe_subject
    from colocation_advisor.report.incidents import preview_incidents
    from colocation_advisor.scanner import output_files
    from colocation_advisor.scanner.analysis import run_scan
    from colocation_advisor.scanner.options import ScanOptions
    from featurestore.findings import acceptance
    from jobs.runtime import logs

    if not command.find_root().params.get("verbose"):
        logs.configure(logs.LEVELS["error"])  # Retries and slow transactions in the private cache need no action.
    options = ScanOptions(
        url=prometheus,
        kubeconfig=kubeconfig,
        context=context,
        token_file=token_file,
        username=username,
        password_file=password_file,
        auth=None if auth is None else auth.value,
        headers=tuple(header or ()),
        cert_file=cert_file,
        key_file=key_file,
        insecure=insecure,
        ca_file=ca_file,
        tenant=tenant,
        ignore_warnings=tuple(ignore_warning or ()),
        days=days,
        workload=workload,
        since=parse_time("--since", since),
        until=parse_time("--until", until),
        namespaces=tuple(namespace or ()),
        match=match,
        latency_metrics=tuple(latency_metric or ()),
        monitoring_namespaces=tuple(monitoring_namespace or ()),
        baseline=baseline,
        charts=tuple(chart or ()),
        values=tuple(values or ()),
        cache_directory=cache_dir,
        processes=True,
    )
    output_files.check_destinations(html, patches)
    preview: list[str] = []
    with progress_bar(preview) as bar:
        result = run_scan(
            options,
            lambda task, unit: track_progress(bar, task, unit),
            warn,
            lambda incidents: preview.extend(preview_incidents(incidents)),
        )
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
    from rules.remedies.state import Blocked

    try:
        proven = prove_values(chart, values or (), change)
    except Blocked as reason:
        warn(f"{reason}. The platform team can look for another remedy with scan --chart")
        raise typer.Exit(EXIT_NEGATIVE) from None
    typer.echo(dump_yaml(proven), nl=False)
