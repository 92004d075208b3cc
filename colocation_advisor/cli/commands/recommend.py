"""The ``recommend`` command."""

import os
from collections.abc import Sequence
from dataclasses import replace
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from colocation_advisor.cli.common import (
    EXIT_NEGATIVE,
    EXIT_OK,
    Cluster,
    progress_bar,
    read_settings,
    read_snapshot,
    report,
    select_cluster,
    track_progress,
    utc_now,
    warn,
)
from colocation_advisor.cli.connection_options import with_connection_options
from colocation_advisor.cli.output import Format, render_document, render_rows
from pipeline.errors import BadInput
from rules.view.policy_settings import Mode

if TYPE_CHECKING:
    from colocation_advisor.manifest_evaluation import ReleaseTarget
    from colocation_advisor.scanner.options import ScanSettings
    from colocation_advisor.scanner.result import ScanResult
    from featurestore.records.risks import Outlook
    from jobs.config import Settings
    from jobs.release_input import ReleaseInput
    from rules.recommend import Evaluation, Recommendation


class FailOn(StrEnum):
    """The values of ``--fail-on``."""

    no = "no"
    risky = "risky"
    unknown = "unknown"


class RecommendationFormat(StrEnum):
    """The values of ``--output``: the usual formats, the JSON patch and the Kustomize patch."""

    table = "table"
    markdown = "markdown"
    json = "json"
    yaml = "yaml"
    csv = "csv"
    patch = "patch"
    kustomize = "kustomize"


def register(app: typer.Typer) -> None:
    """Add the command of this module to the application."""
    app.command()(recommend)


@with_connection_options
def recommend(
    command: typer.Context,
    connection: ScanSettings,
    name: Annotated[
        str | None, typer.Argument(metavar="NAME", help="a workload or function, instead of --file")
    ] = None,
    files: Annotated[
        list[Path] | None,
        typer.Option("--file", "-f", help="YAML or JSON file, directory, or - for standard input; may be repeated"),
    ] = None,
    fail_on: Annotated[
        FailOn, typer.Option("--fail-on", help="exit with 1 for this verdict or a worse one")
    ] = FailOn.no,
    mode: Annotated[
        Mode | None, typer.Option("--mode", help="recommendation mode; default: the pod's annotation, or prefer")
    ] = None,
    cluster: Cluster = None,
    namespace: Annotated[
        str | None, typer.Option("--namespace", "-n", help="namespace of all objects; default: their own")
    ] = None,
    output: Annotated[
        RecommendationFormat,
        typer.Option("--output", "-o", help="output format; csv lists the nodes, patch and kustomize print a patch"),
    ] = RecommendationFormat.table,
    verbose: Annotated[
        bool, typer.Option("--verbose", "-v", help="add each workload's best nodes, and the webhook's reasons")
    ] = False,
    days: Annotated[
        float | None, typer.Option("--days", help="history to scan; default: 1", rich_help_panel="Connection")
    ] = None,
    cache_dir: Annotated[
        Path | None,
        typer.Option(
            "--cache-dir", metavar="DIR", help="default: ~/.cache/colocate/scan", rich_help_panel="Connection"
        ),
    ] = None,
) -> None:
    """Check a release, or place one workload by its name.

    Would all files together fit and be safe? The verdict is the worst answer of a workload: no, risky, unknown or
    yes. Use -o kustomize to get the fixes as a patch, or -o patch for the JSON patch that the webhook would apply.

    With a settings file or a store, the command uses the collected history. Without them, or with an option for the
    connection, it reads the cluster as colocate scan does, or uses a scan of the last hour. It changes nothing there.

    Exits with code 1 if the verdict is no, which means that some pods would not start; see --fail-on.

    With NAME, it prints the workload's class, what it should avoid, its best nodes and its affinity, from the store.
    """
    if (name is None) == (not files):
        raise BadInput("pass either the NAME of a workload or function, or manifests with --file")
    if name is not None:
        is_for_files = fail_on is not FailOn.no or mode or days or cache_dir or connection != type(connection)()
        if is_for_files or output not in ("table", "json", "yaml"):
            raise BadInput("NAME takes only --cluster, --namespace, and --output table, json or yaml; use --file")
        _recommend_by_name(read_settings(command), name, namespace or "", cluster, Format(output.value))
        return

    from colocation_advisor.manifest_evaluation import recommend_release
    from colocation_advisor.report.release import find_verdict
    from colocation_advisor.report.wording import build_shortener
    from featurestore.records.risks import Answer
    from jobs.release_input import read_release

    release = read_release(files or [], namespace)
    results = []
    if release.workloads:
        options = replace(connection, cache_directory=cache_dir)
        known, settings = _read_cluster(command, options, days, cluster)
        results = recommend_release(
            release,
            known,
            settings,
            namespace=namespace,
            mode=mode or "prefer",
            at=utc_now(),
            warn=warn,
            static=output is RecommendationFormat.kustomize,
        )
    recommendations = [recommendation for _, recommendation in results]
    outlooks = [each.outlook for each in recommendations if each.outlook]
    if output is RecommendationFormat.kustomize:
        _print_kustomize(release, [evaluation for evaluation, _ in results], outlooks)
    else:
        typer.echo(_render(release, recommendations, outlooks, output, verbose), nl=False)
    fails = find_verdict(outlooks, release.unchecked).rank <= Answer(fail_on).rank
    if output in ("csv", "patch", "kustomize"):  # These formats have no place for the answers.
        for outlook in outlooks:
            if outlook.answer.rank <= Answer(fail_on).rank:
                text = f"{outlook.workload}: {outlook.answer}: {outlook.reason}"
                warn(build_shortener([text])(text))
        if not (fails and outlooks):
            doubts = [doubt for workload in release.workloads for doubt in workload.doubts]
            for doubt in (*doubts, *(unchecked.reason for unchecked in release.unchecked)):
                warn(f"unknown: {doubt}")
    raise typer.Exit(EXIT_NEGATIVE if fails else EXIT_OK)


def _recommend_by_name(settings: Settings, name: str, namespace: str, cluster: str | None, output: Format) -> None:
    from colocation_advisor.by_name.query import NameQuery, NoModel, recommend_by_name
    from colocation_advisor.by_name.text import format_named
    from colocation_advisor.report.recommendation import load_policy_view
    from featurestore.store.engine.control_store import ControlStore
    from jobs.config import client_factories
    from jobs.hpa.stored_intents import load_intents
    from jobs.streams.hosts.job_service import load_host_rules
    from jobs.trial.assignment import TrialIndex
    from jobs.trial.trial_store import list_trials
    from rules.hpa.plugin import build_index

    if not settings.store.snapshot.exists():
        raise NoModel
    snapshot = read_snapshot(settings)
    cluster = select_cluster(cluster, settings, snapshot)
    policy = client_factories.build_policy(settings, cluster)
    control = ControlStore(settings.store.control, settings.store.deadline)
    view = load_policy_view(snapshot, cluster, policy, utc_now(), load_host_rules(control, cluster))
    intents = build_index(load_intents(control), cluster, version=0)
    trials = TrialIndex(list_trials(control))
    result = recommend_by_name(NameQuery(name, namespace), snapshot, view, policy, intents, trials, view.at)
    typer.echo(format_named(result) if output is Format.table else render_document(result, output), nl=False)


def _read_cluster(
    command: typer.Context, options: ScanSettings, days: float | None, cluster: str | None
) -> tuple[ReleaseTarget, Settings | None]:
    """Use the installation's history if there is one and no option asks for a scan."""
    from colocation_advisor.manifest_evaluation import load_cluster
    from colocation_advisor.scanner.options import ScanSettings

    if options == ScanSettings() and days is None:
        settings = read_settings(command)
        has_file = isinstance(command.find_root().obj, Path) or "COLOCATE_CONFIG" in os.environ
        if has_file or cluster or settings.clusters or settings.store.snapshot.exists():
            snapshot = read_snapshot(settings)
            return load_cluster(settings, snapshot, select_cluster(cluster, settings, snapshot)), settings
    if cluster:
        raise BadInput(
            "--cluster: names a cluster of the settings, so it excludes the options of a scan; use --context"
        )

    from colocation_advisor.scanner.release_cluster import scan_cluster
    from jobs.runtime import logs

    if not command.find_root().params.get("verbose"):
        logs.configure(logs.LEVELS["error"])  # Retries and slow transactions in the private cache need no action.
    options = replace(options, days=1.0 if days is None else days, processes=True)
    return scan_cluster(options, utc_now(), _scan), None


def _scan(options: ScanSettings) -> ScanResult:
    from colocation_advisor.scanner.release_cluster import read_recent_scan

    if result := read_recent_scan(options, utc_now(), report):
        return result

    from colocation_advisor.scanner.analysis import run_scan

    with progress_bar() as bar:
        return run_scan(options, lambda task, unit: track_progress(bar, task, unit), warn)


def _print_kustomize(release: ReleaseInput, evaluations: Sequence[Evaluation], outlooks: Sequence[Outlook]) -> None:
    """Print one YAML document per manifest with a fix or learned terms. Explanations go to standard error."""
    from colocation_advisor.report.recommendation import explain_patch
    from colocation_advisor.report.wording import build_shortener
    from jobs.runtime.json_conversion import escape_unprintable
    from remedies.model.patches import apply_patch
    from rules.gitops import build_manifest_patch

    documents = []
    for (source, *_), evaluation, outlook in zip(release.workloads, evaluations, outlooks, strict=True):
        manifest = source.manifest
        learned = build_manifest_patch(manifest.target, evaluation, outlook.affinity)
        if patch := apply_patch(outlook.patch or {}, learned or {}):
            documents.append(render_document(patch, Format.yaml))
        notes = [outlook.advice] if outlook.advice else []
        has_model = len(evaluation.view.snapshot.tables["pairs"]) > 0
        if learned or (has_model and not notes):
            notes += explain_patch(evaluation)
        elif not notes:
            notes.append(f"no patch: {outlook.reason}")
        for note in map(build_shortener(notes), notes):
            typer.echo(escape_unprintable(f"{manifest.kind} {manifest.target['metadata']['name']}: {note}"), err=True)
    typer.echo("---\n".join(documents), nl=False)


def _render(
    release: ReleaseInput,
    recommendations: Sequence[Recommendation],
    outlooks: Sequence[Outlook],
    output: RecommendationFormat,
    verbose: bool,
) -> str:
    from colocation_advisor.report.recommendation import describe_node, format_recommendation
    from colocation_advisor.report.release import outline_release
    from colocation_advisor.report.render.markdown import render_markdown_outline
    from colocation_advisor.report.render.terminal import render_outline
    from diagnosis.findings.short_names import omit_kinds
    from jobs.runtime.json_conversion import escape_unprintable

    if output is RecommendationFormat.markdown:
        return render_markdown_outline(outline_release(outlooks, release.unchecked))
    if output is RecommendationFormat.table:
        text = render_outline(outline_release(outlooks, release.unchecked))
        if verbose:
            names = omit_kinds({outlook.workload for outlook in outlooks})
            for outlook, recommendation in zip(outlooks, recommendations, strict=True):
                text += f"\n{escape_unprintable(names[outlook.workload])}\n{format_recommendation(recommendation)}\n"
        return text
    if output is RecommendationFormat.csv:
        rows = (
            {"pod": source.manifest.name, "node": node.name, "score": node.score, "reasons": describe_node(node)}
            for (source, *_), result in zip(release.workloads, recommendations, strict=True)
            for node in result.nodes
        )
        return render_rows(("pod", "node", "score", "reasons"), rows, Format.csv)
    if output is RecommendationFormat.patch:
        patches = [result.patch for result in recommendations]
        return render_document(patches[0] if len(patches) == 1 else patches, Format.json)
    return render_document([*recommendations, *release.unchecked], Format(output.value))
