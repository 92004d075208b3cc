"""The ``serve``, ``demo`` and ``bootstrap`` commands."""

import os
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from colocation_advisor.cli.common import read_settings, require_posix
from pipeline.errors import BadInput


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    app.command()(serve)
    app.command()(demo)
    app.command(hidden=True)(bootstrap)


def serve(
    context: typer.Context,
    schedule: Annotated[
        bool, typer.Option("--schedule/--no-schedule", help="collect and learn on a schedule")
    ] = True,
    port: Annotated[
        int | None,
        typer.Option("--port", min=0, max=65535, help="port to listen on; default: the setting serve.port"),
    ] = None,
) -> None:
    """Run the admission webhook, the API and the web UI.

    The server also exposes metrics, and it collects data and trains on a schedule.
    """
    require_posix("serve")
    from colocation_advisor.server.supervisor import serve as run
    from jobs.runtime.signals import run_and_exit_cleanly

    if port is not None:
        os.environ["COLOCATE_SERVE__PORT"] = str(port)  # The worker process reads the settings itself.
    settings = read_settings(context)
    config_path = context.find_root().obj
    raise typer.Exit(
        run_and_exit_cleanly(
            lambda: run(settings, config_path if isinstance(config_path, Path) else None, schedule=schedule)
        )
    )


def demo(
    directory: Annotated[
        Path | None, typer.Option("--directory", help="keep the demo's files here; default: a temporary directory")
    ] = None,
    serve: Annotated[bool, typer.Option("--serve", help="also run the web UI and the API")] = False,
    sources: Annotated[
        bool, typer.Option("--sources", help="only replay a recorded cluster, for colocate collect in --directory")
    ] = False,
    port: Annotated[
        int | None, typer.Option("--port", min=0, max=65535, help="port for --serve; 0 selects a free port")
    ] = None,
    swap: Annotated[
        tuple[str, str] | None,
        typer.Option("--swap", metavar="NAME NAME", help="swap the names of two functions in the recording"),
    ] = None,
    html: Annotated[
        Path | None,
        typer.Option("--html", metavar="FILE", help="write the scan's report; default: report.html in --directory"),
    ] = None,
    verbose: Annotated[
        bool,
        typer.Option(
            "--verbose", "-v", help="also show the collected data, the whole patch, all reasons and the proofs"
        ),
    ] = False,
) -> None:
    """Show the pipeline and the scan on recordings."""
    from colocation_advisor.demo import run
    from jobs.runtime.signals import run_and_exit_cleanly

    if sources:
        if serve:
            raise BadInput("--sources: cannot be combined with --serve")
        if directory is None:
            raise BadInput("--sources: requires --directory, in which colocate collect finds the settings")
        raise typer.Exit(run_and_exit_cleanly(partial(run.serve_sources, directory, swap)))
    if serve:
        require_posix("demo --serve")
        work = partial(run.serve_demo, directory=directory, port=port, swap=swap, html=html, verbose=verbose)
        raise typer.Exit(run_and_exit_cleanly(work))
    raise typer.Exit(run.run_demo(directory=directory, swap=swap, html=html, verbose=verbose))


def bootstrap(
    namespace: Annotated[str, typer.Option("--namespace", "-n", help="namespace of the installation")],
    host: Annotated[list[str], typer.Option("--host", help="DNS name of the service; may be repeated")],
    webhook: Annotated[
        str,
        typer.Option("--webhook", help="MutatingWebhookConfiguration that gets the secret path and CA"),
    ] = "",
    secret_prefix: Annotated[
        str, typer.Option("--secret-prefix", help="prefix of the names of the Secrets")
    ] = "colocation-advisor",
    tokens_only: Annotated[bool, typer.Option("--tokens-only", help="create tokens but no certificates")] = False,
    once: Annotated[bool, typer.Option("--once", help="run once and exit, with code 3 if a step failed")] = False,
    every: Annotated[float, typer.Option("--every", min=1.0, help="seconds between checks")] = 43200.0,
) -> None:
    """Create and renew the Secrets of an installation.

    The Secrets hold the API tokens, the CA and the server certificate. Certificates are renewed before they expire.
    """
    require_posix("bootstrap")
    from jobs.certificates.secret_controller import CertificateConfig, CertificateController, run_controller
    from jobs.runtime import logs
    from jobs.runtime.signals import ShutdownEvent, install_shutdown_handlers
    from pipeline.clients.kubernetes import KubernetesClient

    logs.configure()
    controller = CertificateController(
        KubernetesClient(), CertificateConfig(namespace, host, webhook, secret_prefix, tokens_only)
    )
    if once:
        raise typer.Exit(0 if controller.reconcile() else 3)
    stopping = ShutdownEvent()
    install_shutdown_handlers(stopping.set)
    run_controller(controller, stopping.wait, every)
