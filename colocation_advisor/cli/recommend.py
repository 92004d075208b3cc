"""The ``recommend`` command."""

from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from colocation_advisor.cli.common import (
    EXIT_NEGATIVE,
    EXIT_OK,
    Cluster,
    read_settings,
    read_snapshot,
    select_cluster,
    utc_now,
    warn,
)
from colocation_advisor.cli.output import Format, render_document, render_rows
from pipeline.file_io import read_stdin
from rules.view.policy_settings import Mode

if TYPE_CHECKING:
    from jobs.runtime.manifest_pods import Manifest
    from rules.recommend import Evaluation, Recommendation


class RecommendationFormat(StrEnum):
    """The values of ``--output``: the usual formats, the JSON patch and the Kustomize patch."""

    table = "table"
    json = "json"
    yaml = "yaml"
    csv = "csv"
    patch = "patch"
    kustomize = "kustomize"


def register(app: typer.Typer) -> None:
    """Add the command of this module to the application."""
    app.command()(recommend)


def recommend(
    context: typer.Context,
    file: Annotated[
        Path, typer.Option("--file", "-f", help="Pod or workload, YAML or JSON; use - for standard input")
    ],
    mode: Annotated[
        Mode | None, typer.Option("--mode", help="recommendation mode; default: the pod's annotation, or prefer")
    ] = None,
    cluster: Cluster = None,
    namespace: Annotated[
        str | None, typer.Option("--namespace", "-n", help="namespace of the pod; default: the one in the manifest")
    ] = None,
    output: Annotated[
        RecommendationFormat,
        typer.Option("--output", "-o", help="output format; csv lists the nodes, patch and kustomize print a patch"),
    ] = RecommendationFormat.table,
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="print all risks, nodes and reasons")] = False,
) -> None:
    """Say whether a workload would fit and be safe, and where.

    The answer is yes, risky, no or unknown. It covers all replicas.

    Use -o yaml to see the recommended affinity, or -o patch to see the JSON patch that the webhook would apply. Use
    -o kustomize to get a patch for the manifest itself, which needs no webhook.

    Exits with code 1 if the answer is no, which means that some pods would stay Pending.
    """
    from colocation_advisor.manifest_evaluation import evaluate_pods, recommend_pods
    from jobs.disks.inputs import read_pods

    settings = read_settings(context)
    pods = read_pods(file, read_stdin() if str(file) == "-" else None, namespace=namespace, note=warn)
    snapshot = read_snapshot(settings)
    cluster = select_cluster(cluster, settings, snapshot)
    static = output is RecommendationFormat.kustomize
    now = utc_now()
    evaluations = evaluate_pods(
        pods,
        settings,
        snapshot,
        cluster=cluster,
        namespace=namespace,
        mode=mode or "prefer",
        at=now,
        warn=warn,
        static=static,
    )
    recommendations = recommend_pods(pods, evaluations, settings, cluster, now)
    if output is RecommendationFormat.kustomize:
        _print_kustomize([pod.manifest for pod in pods], evaluations)
    else:
        typer.echo(_render([pod.manifest.name for pod in pods], recommendations, output, verbose), nl=False)
    code = EXIT_OK
    for result in recommendations:
        if result.outlook and result.outlook.answer == "no":
            code = EXIT_NEGATIVE
            if output in ("csv", "patch", "kustomize"):  # These formats have no place for the answer.
                warn(f"{result.namespace}/{result.pod}: {result.outlook.reason}")
    raise typer.Exit(code)


def _print_kustomize(manifests: list["Manifest"], evaluations: list["Evaluation"]) -> None:
    """Print one YAML document per manifest that gets a patch. Explanations go to standard error."""
    from colocation_advisor.report.recommendation import explain_patch
    from jobs.runtime.json_conversion import escape_unprintable
    from rules.gitops import build_manifest_patch

    documents = []
    for manifest, evaluation in zip(manifests, evaluations, strict=True):
        if patch := build_manifest_patch(manifest.target, evaluation):
            documents.append(render_document(patch, Format.yaml))
        for note in explain_patch(evaluation):
            typer.echo(escape_unprintable(f"{manifest.kind} {manifest.target['metadata']['name']}: {note}"), err=True)
    typer.echo("---\n".join(documents), nl=False)


def _render(
    names: list[str], recommendations: list["Recommendation"], output: RecommendationFormat, verbose: bool
) -> str:
    from colocation_advisor.report.recommendation import describe_node, format_recommendation

    if output is RecommendationFormat.table:
        return "\n".join(f"{format_recommendation(result, verbose=verbose)}\n" for result in recommendations)
    if output is RecommendationFormat.csv:
        rows = (
            {"pod": name, "node": node.name, "score": node.score, "reasons": describe_node(node)}
            for name, result in zip(names, recommendations, strict=True)
            for node in result.nodes
        )
        return render_rows(("pod", "node", "score", "reasons"), rows, Format.csv)
    if output is RecommendationFormat.patch:
        patches = [result.patch for result in recommendations]
        return render_document(patches[0] if len(patches) == 1 else patches, Format.json)
    return render_document(recommendations[0] if len(recommendations) == 1 else recommendations, Format(output.value))
