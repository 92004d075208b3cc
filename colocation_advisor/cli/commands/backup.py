"""The ``store`` commands, which back up, restore and delete stored data."""

import sys
from pathlib import Path
from typing import Annotated

import typer

from colocation_advisor.cli.commands.learn import purge
from colocation_advisor.cli.common import read_settings, report, require_posix, utc_now
from pipeline.errors import BadInput
from pipeline.formats import format_minute

_PREFIX = "colocation-backup-"
_SUFFIX = ".tar"


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    group = typer.Typer(no_args_is_help=True, help="Back up, restore or delete the stored data.")
    for command in (backup, restore, purge):
        group.command()(command)
    app.add_typer(group, name="store")


def backup(
    context: typer.Context,
    target: Annotated[
        Path,
        typer.Argument(metavar="FILE", help="archive to write, a directory for a dated archive, or - for a pipe"),
    ] = Path(),
) -> None:
    """Save the stored data in one archive.

    It holds the history, the models, the intents, the stream jobs and the trials, but no settings. The server may
    keep running.
    """
    require_posix("store backup")
    from jobs.history.backup import write_backup, write_backup_file

    settings = read_settings(context)
    now = utc_now()
    if str(target) == "-":
        if sys.stdout.isatty():
            raise BadInput("FILE: standard output is a terminal; redirect it to a file")
        write_backup(settings.store, sys.stdout.buffer, now)
        return
    if target.is_dir():
        target /= f"{_PREFIX}{now:%Y%m%dT%H%M%SZ}{_SUFFIX}"
    if not target.parent.is_dir():
        raise BadInput(f"{target}: directory {target.parent} does not exist")
    if kept := write_backup_file(settings.store, target, now):
        report(f"The earlier backup may hold history that the store lacks, so it is kept as {kept}.")
    typer.echo(f"Wrote {target} ({target.stat().st_size / 2**20:,.1f} MiB).")


def restore(
    context: typer.Context,
    source: Annotated[
        Path, typer.Argument(metavar="FILE", help="archive, a directory for its newest archive, or - for a pipe")
    ],
) -> None:
    """Replace the stored data with a backup.

    The server may keep running. The archive is verified first, and the files that it replaces are kept.
    """
    require_posix("store restore")
    from jobs.history.backup import restore_backup

    settings = read_settings(context)
    if source.is_dir():
        if not (archives := sorted(source.glob(f"{_PREFIX}*{_SUFFIX}"))):
            raise BadInput(f"{source}: contains no file named {_PREFIX}*{_SUFFIX}")
        source = archives[-1]
    if str(source) == "-":
        manifest, replaced = restore_backup(settings.store, sys.stdin.buffer, "standard input", utc_now())
    else:
        with source.open("rb") as file:
            manifest, replaced = restore_backup(settings.store, file, str(source), utc_now())
    for path in replaced:
        report(f"The previous file is kept as {path}; delete it when you no longer need it.")
    typer.echo(f"Restored the backup of {format_minute(manifest.created)} UTC.")
    if settings.clusters:
        typer.echo("Run colocate collect to fetch the data since then.")
