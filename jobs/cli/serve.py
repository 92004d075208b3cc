"""``colocate serve`` and ``colocate demo``: what stays up, and what shows it all at once.

``colocate bootstrap``: tokens and certificates of an installation in a cluster.
"""

from pathlib import Path
from typing import Annotated

import typer

from jobs.cli.common import settings


def register(app: typer.Typer) -> None:
    """Add the commands of this file."""
    app.command()(serve)
    app.command()(demo)


def serve(
    context: typer.Context,
    schedule: Annotated[
        bool, typer.Option("--schedule/--no-schedule", help="collect and learn on a schedule")
    ] = True,
) -> None:
    """Serve the admission webhook, the API and the metrics; collect and learn on a schedule."""
    from jobs.runtime.signals import run_and_exit_cleanly
    from jobs.supervisor.main import serve as run

    given, root = settings(context), context.find_root().obj
    raise typer.Exit(
        run_and_exit_cleanly(lambda: run(given, root if isinstance(root, Path) else None, schedule=schedule))
    )


def demo(
    directory: Annotated[
        Path | None, typer.Option("--directory", help="keep the demo's files here; default: a temporary directory")
    ] = None,
    serve: Annotated[bool, typer.Option("--serve", help="keep the service up afterwards")] = False,
    port: Annotated[
        int | None, typer.Option("--port", min=0, max=65535, help="with --serve: the port; 0 takes one that is free")
    ] = None,
    swap: Annotated[
        tuple[str, str] | None, typer.Option("--swap", help="exchange the names of two functions in the recording")
    ] = None,
) -> None:
    """Run the whole pipeline on the recorded cluster; ends with a recommendation and its reasons."""
    from jobs.demo.run import demo as demo_run
    from jobs.runtime.signals import run_and_exit_cleanly

    def shown() -> int:
        return demo_run(directory=directory, serve=serve, port=port, swap=swap)

    raise typer.Exit(run_and_exit_cleanly(shown) if serve else shown())


def register_bootstrapping(app: typer.Typer) -> None:
    """Add the command of this file."""
    app.command()(bootstrap)


def bootstrap(
    namespace: Annotated[str, typer.Option("--namespace", help="where the installation is")],
    host: Annotated[list[str], typer.Option("--host", help="a name that the service is called by")],
    webhook: Annotated[
        str, typer.Option("--webhook", help="the MutatingWebhookConfiguration that is told which CA to trust")
    ] = "",
    tokens_only: Annotated[bool, typer.Option("--tokens-only", help="certificates are somebody else's")] = False,
    once: Annotated[
        bool, typer.Option("--once", help="do what is due and end; exit code 3: something is missing")
    ] = False,
    every: Annotated[float, typer.Option("--every", min=1.0, help="seconds between two looks")] = 43200.0,
) -> None:
    """Make the Secrets of an installation (tokens, CA, certificate), and renew certificates before they expire."""
    from jobs.certificates.secrets import CertificateConfig, CertificateController, run_controller
    from jobs.runtime import logs
    from jobs.runtime.signals import ShutdownEvent, install_shutdown_handlers
    from pipeline.clients.kubernetes import KubernetesClient

    logs.configure()
    keeper = CertificateController(
        KubernetesClient(), CertificateConfig(namespace, host, webhook, tokens_only=tokens_only)
    )
    if once:
        raise typer.Exit(0 if keeper.reconcile() else 3)
    stopping = ShutdownEvent()
    install_shutdown_handlers(stopping.set)
    run_controller(keeper, stopping.wait, every)
