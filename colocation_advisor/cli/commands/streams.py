"""The ``streams`` commands, which plan and run a stream job with its host constraints and consistent regions."""

from dataclasses import asdict, fields
from datetime import timedelta
from pathlib import Path
from typing import Annotated

import typer

from colocation_advisor.cli.commands import regions
from colocation_advisor.cli.commands.regions import JobName, connect, validate_namespace_option
from colocation_advisor.cli.common import (
    EXIT_NEGATIVE,
    EXIT_OK,
    EXIT_PARTIAL,
    Cluster,
    Output,
    read_settings,
    utc_now,
    warn,
)
from colocation_advisor.cli.output import Format, render_document, render_rows
from colocation_advisor.cli.stream_plan_text import render_evaluation
from pipeline.errors import BadInput

_File = Annotated[
    Path, typer.Option("--file", "-f", help="job file in YAML or JSON, or .spl source; use - for standard input")
]
_Image = Annotated[
    str | None, typer.Option("--image", help="image of the PEs, for .spl source or a job without a template")
]
_Deadline = Annotated[
    float, typer.Option("--deadline", min=0.001, help="time limit for the placement search, in seconds")
]
_FileNamespace = Annotated[
    str | None,
    typer.Option(
        "--namespace", "-n", help="namespace; default: the one in the file", callback=validate_namespace_option
    ),
]
_Namespace = Annotated[
    str | None,
    typer.Option(
        "--namespace", "-n", help="namespace; default: the one that has the job", callback=validate_namespace_option
    ),
]


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    group = typer.Typer(no_args_is_help=True, help="Plan, submit, inspect and cancel stream jobs.")
    for command in (plan, submit, status, cancel):
        group.command()(command)
    group.command("regions")(regions.list_regions)
    group.command()(regions.reset)
    group.command()(regions.drain)
    group.command(hidden=True)(reconcile)
    group.command("operator", hidden=True)(regions.run_operator)
    app.add_typer(group, name="streams")


def plan(
    context: typer.Context,
    file: _File,
    nodes: Annotated[
        Path | None, typer.Option("--nodes", help="read nodes and pods from a file instead of the cluster")
    ] = None,
    namespace: _FileNamespace = None,
    image: _Image = None,
    deadline: _Deadline = 5.0,
    cluster: Cluster = None,
    output: Output = Format.table,
) -> None:
    """Show the pods and node changes that a job needs.

    If the job cannot be placed, the command lists all conflicts and exits with code 1.
    """
    from jobs.streams.hosts import inputs
    from jobs.streams.hosts.evaluation import evaluate_job
    from jobs.streams.job_file import parse_host_constraints, read_job_file

    job = parse_host_constraints(read_job_file(file, namespace=namespace, image=image), str(file))
    if nodes is None:
        state = inputs.fetch_cluster_state(connect(context, cluster), job.namespace)
    else:
        state = inputs.read_cluster_state(nodes)
    evaluation = evaluate_job(job, state, timedelta(seconds=deadline))
    typer.echo(render_evaluation(evaluation, output), nl=False)
    raise typer.Exit(EXIT_NEGATIVE if evaluation.plan is None else EXIT_OK)


def submit(
    context: typer.Context,
    file: _File,
    name: Annotated[str | None, typer.Option("--name", help="name of the job; default: the one in the file")] = None,
    namespace: _FileNamespace = None,
    image: _Image = None,
    change_nodes: Annotated[
        bool, typer.Option("--change-nodes", help="allow changing node labels and taints for host pools")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="run all checks, but create nothing")] = False,
    deadline: _Deadline = 5.0,
    cluster: Cluster = None,
    output: Output = Format.table,
) -> None:
    """Create a job's pods, host pools and consistent regions.

    If the job is rejected, the command lists all reasons, creates nothing and exits with code 1.
    """
    from jobs.streams import lifecycle
    from jobs.streams.job_file import parse_definition, read_job_file

    document = read_job_file(file, name, namespace, image)
    definition = parse_definition(document, str(file))
    if "@consistent" in str(document.get("spl")) and not document.get("consistentRegions"):
        warn(f"{file}: @consistent is ignored; list the regions and their PEs under consistentRegions in a job file")
    options = lifecycle.Options(utc_now(), timedelta(seconds=deadline), change_nodes)
    outcome = lifecycle.submit(connect(context, cluster), definition, options, dry_run=dry_run)
    typer.echo(render_evaluation(outcome.evaluation, output), nl=False)
    if outcome.evaluation.plan is None:
        raise typer.Exit(EXIT_NEGATIVE)
    if output is Format.table:
        job = definition.job.name
        typer.echo(
            f"job {job} would be accepted; nothing was created"
            if dry_run
            else f"job {job} submitted (pods created: {outcome.pods}, nodes changed: {outcome.nodes}, consistent"
            f" regions: {len(definition.regions)}); follow it with colocate streams status {job}"
        )


def status(
    context: typer.Context,
    job: JobName,
    namespace: _Namespace = None,
    cluster: Cluster = None,
    output: Output = Format.table,
) -> None:
    """Show the health of a job's PEs and regions.

    Exits with code 1 if the job is unhealthy or does not exist.
    """
    from jobs.streams.api_objects import get_object
    from jobs.streams.lifecycle import find_namespace
    from jobs.streams.status import PeStatus, RegionHealth, read_status
    from pipeline.clients import api_paths

    client = connect(context, cluster)
    resource = get_object(client, api_paths.STREAM_JOBS, namespace or find_namespace(client, job), job)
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
            columns = [field.name for field in fields(RegionHealth)]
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
    """Delete a job's objects and release its nodes.

    The command can be repeated. It succeeds even if the job does not exist.
    """
    from jobs.streams import lifecycle

    client = connect(context, cluster)
    removed = lifecycle.cancel(client, job, namespace or lifecycle.find_namespace(client, job), grace_period)
    rows = (removal._asdict() for removal in removed)
    typer.echo(render_rows(lifecycle.Removal._fields, rows, output, f"objects of job {job}"), nl=False)


def reconcile(context: typer.Context, cluster: Cluster = None, output: Output = Format.table) -> None:
    """Place the jobs in `streams.namespaces` again, and replace missing or stranded pods.

    `colocate serve` runs this every minute. Exits with code 3 if a job no longer fits the cluster.
    """
    from jobs.streams import lifecycle

    settings = read_settings(context).streams
    if not settings.namespaces:
        raise BadInput("streams.namespaces: empty; list the namespaces whose jobs may be reconciled")
    client = connect(context, cluster)
    results = list(lifecycle.reconcile(client, settings.namespaces, settings.pool_namespaces, utc_now()))
    rows = (result._asdict() for result in results)
    typer.echo(render_rows(lifecycle.ReconcileResult._fields, rows, output, "jobs"), nl=False)
    raise typer.Exit(EXIT_PARTIAL if any(result.why for result in results) else EXIT_OK)
