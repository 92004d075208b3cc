"""The ``streams`` commands that list, reset and drain consistent regions and run their operator."""

import os
import socket
from datetime import timedelta
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from colocation_advisor.cli.common import (
    EXIT_NEGATIVE,
    EXIT_OK,
    EXIT_PARTIAL,
    Cluster,
    Output,
    read_settings,
    require_posix,
    warn,
)
from colocation_advisor.cli.output import Format, render_rows
from pipeline.errors import BadInput

if TYPE_CHECKING:
    from pipeline.clients.kubernetes import KubernetesClient


def _validate_job(value: str | None) -> str | None:
    from jobs.streams.regions import kubernetes_resources

    return value if value is None else kubernetes_resources.validate_job_name(value, "job")


def validate_namespace_option(value: str | None) -> str | None:
    """Check the value of ``--namespace`` and return it."""
    from jobs.streams.regions import kubernetes_resources

    return value if value is None else kubernetes_resources.validate_namespace(value, "--namespace")


JobName = Annotated[str, typer.Argument(metavar="JOB", help="name of the stream job", callback=_validate_job)]
_INDEX = Annotated[int, typer.Argument(metavar="REGION", help="index of the region", min=0)]
_NAMESPACE = Annotated[
    str, typer.Option("--namespace", "-n", help="namespace of the job", callback=validate_namespace_option)
]
_URL = Annotated[
    str | None, typer.Option("--url", help="URL of the operator; default: its Service, through the API server")
]


#: Output columns of ``reset`` and ``drain``.
REQUEST_COLUMNS = ("job", "region", "asked", "accepted", "state", "why", "namespace")


def list_regions(
    context: typer.Context,
    job: Annotated[str | None, typer.Argument(help="only this job", callback=_validate_job)] = None,
    namespace: Annotated[
        str | None, typer.Option("--namespace", "-n", help="only this namespace", callback=validate_namespace_option)
    ] = None,
    cluster: Cluster = None,
    output: Output = Format.table,
) -> None:
    """List consistent regions with their states and times."""
    from jobs.streams.regions import cli_client as regions_client

    regions = list(regions_client.list_regions(connect(context, cluster), namespace, job))
    typer.echo(render_rows(regions_client.COLUMNS, regions, output, title="regions"), nl=False)


def reset(
    context: typer.Context,
    job: JobName,
    region: _INDEX,
    force: Annotated[bool, typer.Option("--force", help="reset even if no reset attempts remain")] = False,
    namespace: _NAMESPACE = "default",
    url: _URL = None,
    cluster: Cluster = None,
    output: Output = Format.table,
) -> None:
    """Reset a region to its last completed checkpoint."""
    from jobs.streams.regions import cli_client as regions_client

    client = connect(context, cluster)
    resource = regions_client.get_region(client, namespace, job, region)
    state = (resource.get("status") or {}).get("state", "STARTED")
    exhausted = state == "MAXIMUM_RESET_ATTEMPTS_REACHED" and not force
    rejection = f"region {region} of {job} has no reset attempts left; use --force to reset it" if exhausted else ""
    request = {"request": {"operator": "colocate", "force": str(force).lower()}}
    regions_client.send_operator_request(client, url, namespace, job, f"region/{region}/reset", request)
    _print_request_and_exit("reset", (namespace, job, region), state, rejection, output)


def drain(
    context: typer.Context,
    job: JobName,
    region: _INDEX,
    operator: Annotated[
        str | None,
        typer.Option("--operator", help="stream operator that triggers the drain; optional if there is only one"),
    ] = None,
    namespace: _NAMESPACE = "default",
    url: _URL = None,
    cluster: Cluster = None,
    output: Output = Format.table,
) -> None:
    """Start a drain of an operator-driven region.

    The request is sent on behalf of the region's stream operator, and the PEs are not notified. If the stream
    operator does not begin the drain itself, the drain times out and the region is reset. Periodic regions drain
    automatically.
    """
    from jobs.streams.regions import cli_client as regions_client

    client = connect(context, cluster)
    resource = regions_client.get_region(client, namespace, job, region)
    spec = resource.get("spec") or {}
    status = resource.get("status") or {}
    state = status.get("state", "STARTED")
    rejection = ""
    if spec.get("trigger") != "operator driven":
        rejection = f"region {region} of {job} is periodic: it drains automatically every {spec.get('period', 0):g} s"
    elif state not in ("STARTED", "PROCESSING"):
        rejection = f"region {region} of {job} is {state}: it can only drain in state PROCESSING"
    if rejection:
        _print_request_and_exit("drain", (namespace, job, region), state, rejection, output)
    triggers = sorted(name for name, is_trigger in (spec.get("operatorsToTriggerMap") or {}).items() if is_trigger)
    trigger = operator or (triggers[0] if len(triggers) == 1 else None)
    if trigger not in triggers:
        raise BadInput(f"--operator: specify one of {', '.join(triggers) or 'none'}")
    request = {"request": {"seqId": str(status.get("currentSeqID", 1)), "operator": trigger}}
    regions_client.send_operator_request(client, url, namespace, job, f"region/{region}/drain", request)
    _print_request_and_exit("drain", (namespace, job, region), state, "", output)


def _print_request_and_exit(
    request: str, target: tuple[str, str, int], state: str, rejection: str, output: Format
) -> NoReturn:
    """Print whether a request to drain or reset a consistent region was accepted, and exit.

    A non-empty `rejection` explains why the request has no effect, and makes the exit code 1.
    """
    namespace, job, region = target
    row = {
        "job": job,
        "region": region,
        "asked": request,
        "accepted": not rejection,
        "state": state,
        "why": rejection,
    }
    if rejection:
        warn(rejection)
    typer.echo(render_rows(REQUEST_COLUMNS, [row | {"namespace": namespace}], output), nl=False)
    raise typer.Exit(EXIT_NEGATIVE if rejection else EXIT_OK)


def run_operator(
    context: typer.Context,
    job: Annotated[
        str, typer.Option("--job", envvar="STREAMS_JOB_NAME", help="name of the stream job", callback=_validate_job)
    ],
    namespace: Annotated[
        str,
        typer.Option(
            "--namespace",
            "-n",
            envvar="MY_POD_NAMESPACE",
            help="namespace of the job",
            callback=validate_namespace_option,
        ),
    ] = "default",
    host: Annotated[str, typer.Option("--host", help="address to listen on; default: all")] = "",
    port: Annotated[int, typer.Option("--port", min=0, max=65535, help="port of the REST API")] = 10000,
    metrics_port: Annotated[
        int, typer.Option("--metrics-port", min=0, max=65535, help="port of the metrics endpoint")
    ] = 9696,
    notify_port: Annotated[
        int, typer.Option("--notify-port", min=1, max=65535, help="UDP port on which the PEs listen")
    ] = 10001,
    pe_address: Annotated[
        str,
        typer.Option(
            "--pe-address", help="host name template for PEs, with {job}, {pe}, {namespace}, {high} and {low}"
        ),
    ] = "{job}-{pe}.{namespace}",
    identity: Annotated[
        str | None,
        typer.Option(
            "--identity", envvar="MY_POD_NAME", help="unique name of this replica; default: host name and process ID"
        ),
    ] = None,
    lease: Annotated[
        float, typer.Option("--lease", min=1.0, max=3600.0, help="seconds until another replica may take over")
    ] = 15.0,
    regions: Annotated[
        int | None,
        typer.Option(
            "--regions",
            envvar="NUM_CONSISTENT_REGIONS",
            min=0,
            help="expected number of regions; default: not checked",
        ),
    ] = None,
    job_id: Annotated[
        str, typer.Option("--job-id", envvar="STREAMS_JOB_ID", help="expected UID of the job; default: not checked")
    ] = "",
    generation: Annotated[
        int | None,
        typer.Option(
            "--generation",
            envvar="STREAMS_GENERATION_ID",
            min=0,
            help="expected job generation; a mismatch is logged",
        ),
    ] = None,
    cluster: Cluster = None,
) -> None:
    """Run the region operator of a job.

    One replica is active. The others wait for its lease. The operator also replaces deleted and failed pods.
    """
    require_posix("streams operator")
    from jobs.runtime import logs
    from jobs.runtime.signals import install_shutdown_handlers
    from jobs.streams.processing_elements import create_launcher
    from jobs.streams.regions.operator import OperatorArgs, OperatorOptions, RegionOperator

    try:
        pe_address.format(job=job, pe=0, namespace=namespace, high=0, low=1)
    except KeyError, IndexError, ValueError:
        raise BadInput(
            f"--pe-address: {pe_address!r}: valid placeholders are {{job}}, {{pe}}, {{namespace}}, {{high}}, {{low}}"
        ) from None
    client = connect(context, cluster, timeout=min(4.0, lease / 4))
    levels = {**logs.LEVELS, "warn": logs.LEVELS["warning"]}
    level = levels.get(os.environ.get("STREAMS_LOG_LEVEL", "info").lower(), logs.LEVELS["info"])
    logs.configure(level)
    options = OperatorOptions(
        job=job,
        namespace=namespace,
        identity=identity or f"{socket.gethostname()}-{os.getpid()}",
        host=host,
        rest_port=port,
        metrics_port=metrics_port,
        notify_port=notify_port,
        address=pe_address,
        lease_seconds=lease,
        args=OperatorArgs(regions, job_id, generation),
    )
    operator = RegionOperator(client, options)
    install_shutdown_handlers(operator.stop)
    launcher = create_launcher(client, namespace, job)
    launcher.start()
    try:
        raise typer.Exit(EXIT_OK if operator.run() else EXIT_PARTIAL)
    finally:
        launcher.close()


def connect(context: typer.Context, cluster: str | None, timeout: float | None = None) -> KubernetesClient:
    """Connect to the selected cluster. `timeout` overrides the timeout of requests, in seconds."""
    from jobs.config import client_factories, served_cluster_name

    settings = read_settings(context)
    limit = None if timeout is None else timedelta(seconds=timeout)
    return client_factories.connect_cluster(settings, cluster or served_cluster_name(settings), limit)
