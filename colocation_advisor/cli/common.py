"""Options, exit codes, messages and progress reporting that several commands share."""

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from time import monotonic
from typing import TYPE_CHECKING, Annotated, Any

import typer

from colocation_advisor.cli.output import Format
from jobs.runtime.json_conversion import escape_unprintable
from pipeline.errors import BadInput, CorruptFileError
from pipeline.times import parse_time

if TYPE_CHECKING:
    from rich.progress import Progress

    from featurestore.snapshot import Snapshot
    from jobs.config import Settings

EXIT_OK = 0
#: The command worked and its result is negative, for example because no node fits a pod.
EXIT_NEGATIVE = 1
#: The input or the configuration is invalid.
EXIT_BAD_INPUT = 2
#: Part of the work failed and the rest was completed.
EXIT_PARTIAL = 3

#: The supervisor sets this environment variable for its child commands, which then write messages as log records.
LOGGED_VARIABLE = "COLOCATE_LOGGED"

#: Time between progress lines when there is no terminal.
_PROGRESS_INTERVAL_S = 30.0


def validate_cluster_option(value: Any) -> Any:
    """Check the value of ``--cluster`` (a name, a list of names or None) and return it."""
    from jobs.config import cluster_names

    for name in [value] if isinstance(value, str) else value or ():
        cluster_names.validate_cluster_name(name)
    return value


Output = Annotated[Format, typer.Option("--output", "-o", help="output format")]
Cluster = Annotated[
    str | None,
    typer.Option("--cluster", callback=validate_cluster_option, help="cluster name; optional if there is only one"),
]
Clusters = Annotated[
    list[str] | None,
    typer.Option("--cluster", callback=validate_cluster_option, help="only this cluster; may be repeated"),
]


def require_posix(command: str) -> None:
    """Raise `BadInput` on Windows, for a command that needs the process groups, signals or file locks of POSIX."""
    if not hasattr(os, "setsid"):
        raise BadInput(f"{command}: does not run on Windows; use Linux, for example in WSL or in a container")


def read_settings(context: typer.Context) -> Settings:
    """Load the settings selected by ``--config`` and configure logging from them."""
    from jobs import config
    from jobs.runtime import logs

    root = context.find_root()
    settings = config.load_settings(root.obj if isinstance(root.obj, Path) else None)
    verbose = root.params.get("verbose") or LOGGED_VARIABLE in os.environ
    logs.configure(logs.LEVELS[settings.log.level if verbose else "warning"])
    return settings


def read_snapshot(settings: Settings) -> Snapshot:
    """Load the published snapshot. If there is none, print a warning and return an empty snapshot."""
    from featurestore.snapshot import empty_snapshot
    from interference.registry.snapshot_file import OutdatedSnapshot, load_snapshot

    if settings.store.snapshot.exists():
        with suppress(OutdatedSnapshot, CorruptFileError):
            return load_snapshot(settings.store.snapshot)

        from featurestore.store.engine.database import Store
        from interference.registry.snapshot_builder import load_or_upgrade_snapshot, publish_snapshot

        store = Store(settings.store.path, settings.store.deadline)
        try:
            return load_or_upgrade_snapshot(store, settings.store.snapshot, utc_now())
        except CorruptFileError as error:
            if store.path.exists():
                return publish_snapshot(store, settings.store.snapshot, utc_now())
            advice = "there is no store to rebuild it from, so copy it again or run colocate store restore"
            raise CorruptFileError(f"{error}; {advice}") from None
    warn(
        f"{settings.store.snapshot}: no snapshot yet, so no cluster data or model is used;"
        " run colocate collect or colocate import, then colocate learn"
    )
    return empty_snapshot(utc_now())


def select_cluster(name: str | None, settings: Settings, snapshot: Snapshot) -> str:
    """Return the name of the cluster that a command should use.

    This is the value of ``--cluster``, or else the setting ``serve.cluster``, or else the only known cluster. If no
    cluster is known, it is ``default``.

    Raises:
        BadInput: If the named cluster is unknown.
        typer.BadParameter: If there are several clusters and none is selected.
    """
    if name is not None:
        return require_cluster(name, settings, snapshot)
    if settings.serve.cluster is not None:
        return settings.serve.cluster
    names = [cluster.name for cluster in settings.clusters] or list(snapshot.clusters)
    if len(names) > 1:
        raise typer.BadParameter(f"--cluster: specify one of {', '.join(names)}")
    return names[0] if names else "default"


def require_cluster(name: str, settings: Settings, snapshot: Snapshot) -> str:
    """Return a cluster name, or raise `BadInput` if there are clusters and none has this name."""
    from jobs.config import cluster_names

    return cluster_names.require_known_cluster(name, cluster_names.configured_clusters(settings), snapshot.clusters)


def utc_now() -> datetime:
    """Return the current time in UTC."""
    return datetime.now(UTC)


def validate_time_option(parameter: typer.CallbackParam, value: str | None) -> str | None:
    """Reject a malformed time before the command spends seconds on its imports."""
    parse_time(parameter.opts[0], value)
    return value


def warn(message: str) -> None:
    """Print a warning or an error as one line on standard error."""
    if LOGGED_VARIABLE in os.environ:
        _logger().error(escape_unprintable(message))
    else:
        print(f"colocate: {escape_unprintable(message)}", file=sys.stderr)


def report(message: str, *, ok: bool = True, **fields: object) -> None:
    """Print a progress message as one line on standard error.

    If the server started this command as a background job, the message is logged instead, with `fields` as structured
    data. It is logged as a warning unless `ok` is true.
    """
    if LOGGED_VARIABLE in os.environ:
        (_logger().info if ok else _logger().warning)(escape_unprintable(message), **fields)
    else:
        print(escape_unprintable(message), file=sys.stderr, flush=True)


def _logger() -> Any:
    import structlog

    return structlog.get_logger("colocation_advisor.cli")


def progress_bar(heading: Sequence[str] = ()) -> Progress:
    """Create a progress bar, which is disabled unless standard error is a terminal.

    The lines in `heading`, including those that are added later, are shown above it and disappear with it.
    """
    from rich.console import Console, RenderableType
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn
    from rich.text import Text

    class ProgressWithHeading(Progress):
        def get_renderables(self) -> Iterator[RenderableType]:
            yield from (Text(escape_unprintable(line)) for line in heading)
            yield from super().get_renderables()

    console = Console(stderr=True)
    return ProgressWithHeading(
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        MofNCompleteColumn(),
        TimeElapsedColumn(),
        console=console,
        disable=LOGGED_VARIABLE in os.environ or not console.is_terminal,
        transient=True,
    )


def track_progress(
    bar: Progress, name: str, unit: str, clock: Callable[[], float] = monotonic
) -> Callable[[int, int], None]:
    """Add a task to a progress bar and return a callback that takes the completed and the total count.

    If the bar is disabled, the callback prints a line every 30 seconds instead, and a last line at completion. A task
    that ends sooner prints nothing.
    """
    task = bar.add_task(name, total=None)
    last_line_at = clock()
    needs_last_line = False

    def update(completed: int, total: int) -> None:
        nonlocal last_line_at, needs_last_line
        bar.update(task, completed=completed, total=total)
        line_due = clock() - last_line_at >= _PROGRESS_INTERVAL_S
        if bar.disable and (line_due or (needs_last_line and completed == total)):
            last_line_at = clock()
            needs_last_line = completed < total
            report(f"{name}: {completed:,} of {total:,} {unit}")

    return update
