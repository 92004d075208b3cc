"""The ``streams`` commands, which run a stream job with its host constraints and consistent regions from one file."""

from dataclasses import asdict, fields
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from jobs.cli.common import EXIT_NEGATIVE, EXIT_OK, EXIT_PARTIAL, Cluster, Output, read_settings, utc_now, warn
from jobs.cli.hosts import ChangeNodes, render_evaluation
from jobs.cli.output import Format, render_document, render_rows
from jobs.cli.regions import JobName, validate_namespace_option

if TYPE_CHECKING:
    from jobs.config import Settings
    from pipeline.clients.kubernetes import KubernetesClient

_Namespace = Annotated[
    str | None,
    typer.Option(
        "--namespace", "-n", help="namespace; default: the one that has the job", callback=validate_namespace_option
    ),
]


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    group = typer.Typer(no_args_is_help=True, help="Submit, inspect and cancel stream jobs.")
    for command in (submit, status, cancel, reconcile):
        group.command()(command)
    app.add_typer(group, name="streams")


def submit(
    context: typer.Context,
    file: Annotated[
        Path, typer.Option("--file", "-f", help="job file in YAML or JSON, or .spl source; use - for standard input")
    ],
    name: Annotated[str | None, typer.Option("--name", help="name of the job; default: the one in the file")] = None,
    namespace: Annotated[
        str | None,
        typer.Option(
            "--namespace", "-n", help="namespace; default: the one in the file", callback=validate_namespace_option
        ),
    ] = None,
    image: Annotated[
        str | None, typer.Option("--image", help="image of the PEs, for .spl source or a job without a template")
    ] = None,
    change_nodes: ChangeNodes = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="run all checks, but create nothing")] = False,
    deadline: Annotated[
        float | None, typer.Option("--deadline", min=0.001, help="time limit for the placement search, in seconds")
    ] = None,
    cluster: Cluster = None,
    output: Output = Format.table,
) -> None:
    """Create a job's pods, host pools and consistent regions.

    If the job is rejected, the command lists all reasons, creates nothing and exits with code 1.
    """
    from jobs.streams import lifecycle
    from jobs.streams.job_file import read_definition

    settings = read_settings(context)
    definition = read_definition(file, name=name, namespace=namespace, image=image, warn=warn)
    limit = timedelta(seconds=deadline) if deadline is not None else settings.hosts.deadline
    options = lifecycle.Options(utc_now(), limit, change_nodes)
    outcome = lifecycle.submit(_connect(settings, cluster), definition, options, dry_run=dry_run)
    typer.echo(render_evaluation(outcome.evaluation, output), nl=False)
    if outcome.evaluation.plan is None:
        raise typer.Exit(EXIT_NEGATIVE)
    if output is Format.table:
        job, regions = definition.job.name, len(definition.regions.regions) if definition.regions else 0
        typer.echo(
            f"job {job} would be accepted; nothing was created"
            if dry_run
            else f"job {job} submitted (pods created: {outcome.pods}, nodes changed: {outcome.nodes}, consistent"
            f" regions: {regions}); follow it with colocate streams status {job}"
        )


def status(
    context: typer.Context,
    job: JobName,
    namespace: _Namespace = None,
    cluster: Cluster = None,
    output: Output = Format.table,
) -> None:
    """Show a job's PEs and regions, and why any is unhealthy.

    Exits with code 1 if the job is unhealthy or does not exist.
    """
    from jobs.streams.lifecycle import find_job
    from jobs.streams.status import PeStatus, RegionStatus, read_status

    client = _connect(read_settings(context), cluster)
    resource = find_job(client, job, namespace)
    if resource is None:
        warn(f"job {job}: not found" + (f" in namespace {namespace}" if namespace else ""))
        raise typer.Exit(EXIT_NEGATIVE)
    job_status = read_status(client, resource, utc_now())
    document = asdict(job_status)
    if output in (Format.json, Format.yaml):
        typer.echo(render_document(document, output), nl=False)
    else:
        typer.echo(render_rows([field.name for field in fields(PeStatus)], document["pes"], output, "PEs"), nl=False)
    if output is Format.table:
        if job_status.regions:
            columns = [field.name for field in fields(RegionStatus)]
            typer.echo(render_rows(columns, document["regions"], output, "regions"), nl=False)
        typer.echo(f"job {job} in namespace {job_status.namespace} is {'' if job_status.healthy else 'not '}healthy")
    raise typer.Exit(EXIT_OK if job_status.healthy else EXIT_NEGATIVE)


def cancel(
    context: typer.Context,
    job: JobName,
    namespace: _Namespace = None,
    grace_period: Annotated[
        int, typer.Option("--grace-period", min=0, help="seconds that the pods get to stop before they are killed")
    ] = 5,
    cluster: Cluster = None,
    output: Output = Format.table,
) -> None:
    """Delete everything that a job created, including node labels and taints.

    The command can be repeated. It succeeds even if the job does not exist.
    """
    from featurestore.store.control_store import ControlStore
    from jobs.config import served_cluster_name
    from jobs.hosts import job_store
    from jobs.streams import lifecycle

    settings = read_settings(context)
    client = _connect(settings, cluster)
    store = ControlStore(settings.store.control, settings.store.deadline)
    stored = job_store.get_job(store, cluster or served_cluster_name(settings), job)  # from `colocate hosts apply`
    namespace = namespace or lifecycle.find_namespace(client, job) or (stored.namespace if stored else "default")
    if stored is not None and stored.namespace == namespace:
        job_store.delete_job(store, stored.cluster, job)
    removed = lifecycle.cancel(client, job, namespace, grace_period)
    rows = (removal._asdict() for removal in removed)
    typer.echo(render_rows(lifecycle.Removal._fields, rows, output, f"objects of job {job}"), nl=False)


def reconcile(
    context: typer.Context, change_nodes: ChangeNodes = False, cluster: Cluster = None, output: Output = Format.table
) -> None:
    """Place all jobs again, and replace missing or stranded pods.

    Run it from cron unless `colocate serve` does it for you. Exits with code 3 if a job no longer fits the cluster.
    """
    from jobs.streams import lifecycle

    settings = read_settings(context)
    options = lifecycle.Options(utc_now(), settings.hosts.deadline, change_nodes)
    results = list(lifecycle.reconcile(_connect(settings, cluster), options))
    rows = (result._asdict() for result in results)
    typer.echo(render_rows(lifecycle.ReconcileResult._fields, rows, output, "jobs"), nl=False)
    raise typer.Exit(EXIT_PARTIAL if any(result.why for result in results) else EXIT_OK)


def _connect(settings: "Settings", cluster: str | None) -> "KubernetesClient":
    from jobs.config import client_factories, served_cluster_name

    return client_factories.connect_cluster(settings, cluster or served_cluster_name(settings))
