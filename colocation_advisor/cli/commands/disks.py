"""The ``disks`` commands, which plan the placement of volumes on drives."""

from pathlib import Path
from typing import Annotated

import typer

from colocation_advisor.cli.common import (
    EXIT_NEGATIVE,
    EXIT_OK,
    Cluster,
    Output,
    read_settings,
    read_snapshot,
    select_cluster,
    warn,
)
from colocation_advisor.cli.output import Format, render_document, render_rows
from pipeline.errors import BadInput
from pipeline.file_io import read_stdin

commands = typer.Typer(help="Plan the placement of volumes on drives.", no_args_is_help=True)


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    app.add_typer(commands, name="disks")


@commands.command()
def plan(
    context: typer.Context,
    file: Annotated[
        Path,
        typer.Option(
            "--file", "-f", help="Pod or workload with its volume claims, YAML or JSON; use - for standard input"
        ),
    ],
    state: Annotated[
        Path | None,
        typer.Option("--state", help="directory of Kubernetes objects; default: the collected data"),
    ] = None,
    sequential: Annotated[
        bool, typer.Option("--sequential", help="wait for pending reservations of the same volume group class")
    ] = False,
    symmetric: Annotated[
        bool, typer.Option("--symmetric", help="avoid drives whose pods have required anti-affinity to this pod")
    ] = False,
    cluster: Cluster = None,
    namespace: Annotated[
        str | None, typer.Option("--namespace", "-n", help="namespace of the pod; default: the one in the manifest")
    ] = None,
    output: Output = Format.table,
) -> None:
    """Show the nodes and drives that a pod's volumes would use.

    The replicas of a StatefulSet are planned in order, each assuming that the earlier ones run on their best node.
    Exits with code 1 if no node can hold a pod's volumes.
    """
    from jobs.disks import inputs
    from jobs.disks.plan_output import plan_rows, workloads_document
    from rules.disks.replicas import plan_replicas

    pods = inputs.read_pods(
        file, read_stdin() if str(file) == "-" else None, namespace=namespace, note=warn, all_replicas=True
    )
    if state is not None:
        objects = inputs.read_state_directory(state)
        inventories = [inputs.inventory_from_objects([*pod.extra_objects, *objects]) for pod in pods]
    else:
        settings = read_settings(context)
        sequential = sequential or settings.disks.sequential
        symmetric = symmetric or settings.disks.symmetric
        snapshot = read_snapshot(settings)
        cluster_name = select_cluster(cluster, settings, snapshot)
        inventories = [inputs.inventory_from_snapshot(snapshot, cluster_name, pod.extra_objects) for pod in pods]
    workloads = []
    for pod_input, disks in zip(pods, inventories, strict=True):
        replicas = (pod_input.pod, *pod_input.later_replicas)
        try:
            workloads.append((pod_input, plan_replicas(replicas, disks, sequential=sequential, symmetric=symmetric)))
        except BadInput as error:
            raise BadInput(f"{file}: pod {pod_input.pod.name}: {error}") from None
    plans = [replica for _, replica_plans in workloads for replica in replica_plans]
    if output in (Format.json, Format.yaml):
        typer.echo(render_document(workloads_document(workloads), output), nl=False)
    else:
        rows = (row for replica in plans for row in plan_rows(replica.pod, replica.plan))
        typer.echo(render_rows(("pod", "node", "score", "plan", "notes"), rows, output), nl=False)
    raise typer.Exit(EXIT_NEGATIVE if any(replica.plan.status == "REJECTED" for replica in plans) else EXIT_OK)
