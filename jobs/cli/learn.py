"""``colocate learn``, ``import``, ``forget``, ``doctor``: history in, knowledge out of it, and a look at both.

What takes long to import is imported by the command that needs it: `colocate --help` answers at once.

``colocate learn --list``, ``--use``, ``--refold``: the models, which of them answers, and what they go on from.
"""

from collections.abc import Callable, Sequence
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated
from urllib.parse import urlsplit

import typer

from featurestore.store.database import Store
from featurestore.training import verify
from jobs import models
from jobs.cli.common import (
    DONE,
    NO,
    PARTLY,
    Clusters,
    Output,
    advance,
    named,
    progress_bar,
    say,
    settings,
    utc_now,
    warn,
)
from jobs.cli.output import Format, document, rows
from jobs.config import Settings
from jobs.learn import training_config
from jobs.runtime.json import escape_unprintable
from pipeline.errors import BadInput

#: What `refold` says of each cluster.
REFOLDED = ("difference", "agrees", "cluster")


def show(store: Store, clusters: Sequence[str], output: Format) -> None:
    """Print the models of *clusters*, the newest first; a table has what is essential."""
    columns = models.DEFAULT_COLUMNS if output is Format.table else models.COLUMNS
    typer.echo(rows(columns, models.list_model_rows(store, clusters), output, title="models"), nl=False)


def use_models(settings: Settings, store: Store, clusters: Sequence[str], which: str, output: Format) -> None:
    """Let the model *which* answer, and say so; raises `BadInput` where it is not clear of which cluster."""
    if len(clusters) != 1:
        raise BadInput(f"--use: of which cluster? name it with --cluster; there are {', '.join(clusters)}")
    chosen = models.select_model(settings, store, clusters[0], which, utc_now)
    if output in (Format.json, Format.yaml):
        typer.echo(document(chosen, output), nl=False)
    elif output is Format.csv:
        columns = ("number", "model", "snapshot", "cluster")
        typer.echo(rows(columns, [{name: getattr(chosen, name) for name in columns}], output), nl=False)
    else:
        typer.echo(chosen.words)


def refold_models(settings: Settings, store: Store, clusters: Sequence[str], output: Format) -> bool:
    """Print how far the stored days of *clusters*, folded again in order, lie from their states; return whether all
    agree."""
    found = {name: verify.verify_checkpoint(store, name, training_config(settings)) for name in clusters}
    shown = [
        {"difference": f"{by:.1e}", "agrees": "yes" if by <= verify.TOLERANCE else "no", "cluster": name}
        for name, by in found.items()
    ]
    typer.echo(rows(REFOLDED, shown, output, title="states"), nl=False)
    return all(by <= verify.TOLERANCE for by in found.values())


if TYPE_CHECKING:
    from featurestore.store.database import Store
    from featurestore.training.report import TrainingReport
    from jobs.config import Settings


#: All cores of this machine, without a Spark cluster.
_MASTER = "local[*]"

#: Columns that are left out and named.
_NAMED = 10


class Engine(StrEnum):
    """Where a fit is computed."""

    local = "local"
    spark = "spark"


def register(app: typer.Typer) -> None:
    """Add the commands of this file."""
    app.command()(learn)
    app.command(name="import")(import_)
    app.command()(forget)
    app.command()(doctor)


def learn(
    context: typer.Context,
    cluster: Clusters = None,
    full: Annotated[bool, typer.Option("--full", help="refit from the whole window")] = False,
    listed: Annotated[
        bool, typer.Option("--list", help="list the models that are kept, and learn nothing; all columns: -o json")
    ] = False,
    use: Annotated[
        str | None,
        typer.Option("--use", metavar="N", help="let this model answer: its number, its name, or newest"),
    ] = None,
    refold: Annotated[
        bool, typer.Option("--refold", help="fold the stored days again beside the state, and learn nothing")
    ] = False,
    engine: Annotated[Engine, typer.Option("--engine", help="where the fit is computed")] = Engine.local,
    master: Annotated[
        str | None, typer.Option("--master", metavar="URL", help=f"of Spark; default: {_MASTER}")
    ] = None,
    tables: Annotated[
        str | None, typer.Option("--from", metavar="DIR", help="exported tables, a path or URL that Spark reads")
    ] = None,
    output: Output = Format.table,
) -> None:
    """Learn profiles and interference from the history, and publish the snapshot that answers come from.

    A model that was chosen with --use answers whatever is learned later, until --use newest. A new model that is
    worse than the one before, on runs that neither has seen, is saved and does not answer: exit code 3. With
    --refold the exit code is 1 where the stored days folded again are not the state. With --engine spark the whole
    window is fitted on a Spark cluster, from the tables of `colocate export parquet`; model and snapshot are saved
    here.
    """
    from featurestore.store.database import Store
    from jobs import learn as learn_job
    from jobs.config import wiring
    from jobs.runtime import tracing

    asked = (("--full", full), ("--list", listed), ("--use", use is not None), ("--refold", refold))
    if given := [name for name, on in asked if on][1:]:
        raise BadInput(f"{given[0]}: not together with the others of {', '.join(name for name, _ in asked)}")
    if engine is Engine.spark:
        if given := [name for name, on in asked[1:] if on]:
            raise BadInput(f"{given[0]}: not with --engine spark")
        if tables is None:
            raise BadInput("--engine spark: name the tables with --from (colocate export parquet)")
        if urlsplit(tables).password is not None:
            raise BadInput("--from: a URL with a password in it; Spark's configuration is the place for credentials")
    elif given := [name for name, value in (("--from", tables), ("--master", master)) if value is not None]:
        raise BadInput(f"{given[0]}: only with --engine spark")
    held = settings(context)
    tracing.check_settings(held.trace)
    store = Store(held.store.path, held.store.deadline)
    known = learn_job.list_clusters(held, store) if held.clusters or held.store.path.exists() else []
    for name in cluster or ():
        wiring.require_known_cluster(name, known, ())
    if not known:
        raise BadInput("clusters: none is configured in colocate.toml and none was imported; nothing to learn from")
    if listed:
        show(store, cluster or known, output)
        return
    if use is not None:
        use_models(held, store, cluster or known, use, output)
        return
    if refold:
        raise typer.Exit(DONE if refold_models(held, store, cluster or known, output) else NO)
    outcomes = []
    with tracing.session(held.trace, "learn"), progress_bar() as bar:
        for name in cluster or known:
            if tables is not None:
                steps = advance(bar, f"learning {name}", "steps")
                outcomes.append(_on_spark(held, store, name, master or _MASTER, tables, steps))
                continue
            progress = advance(bar, f"learning {name}", "functions")
            outcomes.append(
                learn_job.run_training(held, name, now=utc_now, full=full, store=store, progress=progress)
            )
    learn_job.join_decision_outcomes(store, utc_now())
    learn_job.apply_retention(held, store, utc_now())
    for outcome in outcomes:
        if outcome.message:
            as_before = not outcome.changed and not outcome.held_back
            (say if as_before else warn)(f"{outcome.cluster}: {outcome.message}")
    _show(outcomes, output)
    raise typer.Exit(PARTLY if any(outcome.held_back == "worse" for outcome in outcomes) else DONE)


def _on_spark(
    held: "Settings", store: "Store", cluster: str, master: str, tables: str, progress: Callable[[int, int], None]
) -> "TrainingReport":
    from jobs import learn as jobs_learn

    return jobs_learn.run_spark_training(
        held, cluster, master=master, tables=tables, now=utc_now, store=store, progress=progress
    )


def _show(outcomes: "list[TrainingReport]", output: Format) -> None:
    if output in (Format.json, Format.yaml):
        typer.echo(document(outcomes, output), nl=False)
        return
    columns = (
        "model",
        "snapshot",
        "activations",
        "evidence",
        "functions",
        "pairs",
        "attribution",
        "seconds",
        "cluster",
    )
    thousands = "," if output is Format.table else ""
    shown = ({name: _counts(getattr(each, name), thousands) for name in columns} for each in outcomes)
    typer.echo(rows(columns, shown, output), nl=False)


def import_(
    context: typer.Context,
    kind: Annotated[str, typer.Argument(metavar="KIND", help="activations, profiles or nodes")],
    files: Annotated[
        list[Path],
        typer.Argument(metavar="FILE...", help="CSV or Parquet; activations also in JSON; nodes in JSON or YAML"),
    ],
    cluster: Annotated[str, typer.Option("--cluster", callback=named, help="the cluster that this history is of")],
    output: Output = Format.table,
) -> None:
    """Bring history in from files; importing again adds nothing.

    A file that cannot be read, or a wrong row of a table, is named, and nothing of any file is imported. A record of
    OpenWhisk or an object that is wrong costs only itself: exit code 3.
    """
    from jobs import import_history

    with progress_bar() as bar:
        progress = advance(bar, f"importing {escape_unprintable(kind)}", "steps")
        found = import_history.import_files(
            settings(context), kind, files, cluster=cluster, now=utc_now, progress=progress
        )
    for refusal in found.refusals:
        warn(f"{refusal.what}: {refusal.why}")
    for note in found.notes:
        warn(note)
    if found.ignored:
        some = ", ".join(found.ignored[:_NAMED])
        more = f" and {len(found.ignored) - _NAMED:,} more" if len(found.ignored) > _NAMED else ""
        warn(f"columns not known and left out: {some}{more}")
    if output in (Format.json, Format.yaml):
        typer.echo(document(found, output), nl=False)
    else:
        columns = ("kind", "rows", "duplicates", "refused", "cluster")
        typer.echo(rows(columns, [{name: getattr(found, name) for name in columns}], output), nl=False)
    raise typer.Exit(PARTLY if found.refused else DONE)


def forget(
    context: typer.Context,
    cluster: Annotated[str, typer.Argument(help="the cluster; one that is configured is refused")],
    output: Output = Format.table,
) -> None:
    """Delete all that is stored of a cluster, such as of a trial or of wrong files, and answer without it."""
    from jobs import import_history

    with progress_bar() as bar:
        progress = advance(bar, f"forgetting {escape_unprintable(cluster)}", "tables")
        found = import_history.forget_cluster(settings(context), cluster, now=utc_now, progress=progress)
    shown = [{"table": each.table, "rows": each.rows, "cluster": each.cluster} for each in found]
    typer.echo(rows(("table", "rows", "cluster"), shown, output), nl=False)


def doctor(context: typer.Context, output: Output = Format.table) -> None:
    """Reach every source, check each metric and label that is needed, and say what to fix."""
    from jobs.doctor import checks

    found = list(checks.run_checks(settings(context), utc_now()))
    if output in (Format.json, Format.yaml):
        typer.echo(document(found, output), nl=False)
    else:
        columns = ("verdict", "source", "check", "said", "fix", "cluster")
        typer.echo(
            rows(columns, ({name: getattr(each, name) for name in columns} for each in found), output), nl=False
        )
    raise typer.Exit(PARTLY if any(each.verdict == "failed" for each in found) else DONE)


def _counts(value: object, thousands: str) -> object:
    if isinstance(value, dict):
        said = (f"{name} {_count(count, thousands)}" for name, count in value.items() if count)
        return ", ".join(said) or "none"
    return value


def _count(count: float, thousands: str) -> str:
    return f"{int(count):{thousands}}" if count == int(count) else f"{count:g}"
