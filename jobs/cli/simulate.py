"""The ``simulate`` command."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from jobs.cli.common import Cluster, Output, parse_time, progress_bar, read_settings, utc_now, warn
from jobs.cli.output import Format, render_document, render_rows
from pipeline.timestamp_format import format_minute
from rules.view.policy_settings import Mode

if TYPE_CHECKING:
    from jobs.simulation.run import SimulationResult

_COLUMNS = ("policy", "mean", "p95", "p99", "slowed", "pending", "delayed", "unserved", "nodes", "pods", "runs")
_COMPARISON_COLUMNS = ("policy", "statistic", "difference", "95 % interval", "result")
_VERDICTS = {
    "faster": "advised is faster",
    "slower": "advised is slower",
    "within_noise": "within noise",
    "not_comparable": "too few activations served",
}


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    app.command()(simulate)


def simulate(
    context: typer.Context,
    policy: Annotated[
        list[str] | None, typer.Option("--policy", help="only this policy; may be repeated; default: all")
    ] = None,
    since: Annotated[
        str | None,
        typer.Option("--since", help="start, as a date or an RFC 3339 time; default: start of the training window"),
    ] = None,
    split: Annotated[
        str | None,
        typer.Option("--split", help="time at which training ends and the replay starts; default: the midpoint"),
    ] = None,
    until: Annotated[
        str | None, typer.Option("--until", help="end, as a date or an RFC 3339 time; default: end of the history")
    ] = None,
    truth: Annotated[
        Path | None,
        typer.Option("--truth", help="true slowdowns (victim, aggressor, slowdown) as CSV, Parquet or JSON"),
    ] = None,
    mode: Annotated[Mode, typer.Option("--mode", help="recommendation mode")] = "prefer",
    seed: Annotated[int, typer.Option("--seed", min=0, help="first random seed for breaking ties between nodes")] = 0,
    seeds: Annotated[
        int | None,
        typer.Option(
            "--seeds", min=1, max=1000, help="replays of each policy; default: 10, fewer for a long history"
        ),
    ] = None,
    cluster: Cluster = None,
    output: Output = Format.table,
) -> None:
    """Compare placement policies on the recorded history.

    The command trains a model on the first part of the history and replays the second part under each policy. The
    replay uses the slowdowns from --truth, or else estimates them from the second part.

    Latencies are multiples of an activation's duration when it runs alone on its best hardware. "slowed" is the share
    of activations that took over 50 % longer. "pending" pods never got a node, and "delayed" pods had to wait for
    one. "unserved" activations had no pod and are excluded from the mean.

    A second table compares "advised" with each other policy, with a 95 % interval. To measure the effect on real
    pods, use colocate trial. See docs/how-to/simulate.md for the policies.
    """
    from jobs.simulation import run

    settings = read_settings(context)
    cluster_name = run.resolve_cluster(settings, cluster)
    with progress_bar() as bar:
        task = bar.add_task(f"simulating {cluster_name}", total=None)
        result = run.run_simulation(
            settings,
            cluster_name,
            now=utc_now(),
            since=parse_time("--since", since),
            split=parse_time("--split", split),
            until=parse_time("--until", until),
            policies=policy or (),
            seed=seed,
            seeds=seeds,
            truth=truth,
            mode=mode,
            progress=lambda done, total: bar.update(task, completed=done, total=total),
        )
    if not result.truth:
        warn("no --truth file, so the replay uses slowdowns estimated from the replayed period")
    if output in (Format.json, Format.yaml):
        typer.echo(render_document(result, output), nl=False)
        return
    rows = [
        {name: getattr(outcome, name) for name in _COLUMNS} | {"cluster": result.cluster}
        for outcome in result.outcomes
    ]
    title = f"{result.cluster}, {format_minute(result.split)} to {format_minute(result.until)} UTC"
    typer.echo(render_rows((*_COLUMNS, "cluster"), rows, output, title=title), nl=False)
    if output is Format.table:
        typer.echo(_render_comparisons(result))


def _render_comparisons(result: "SimulationResult") -> str:
    """Render the differences between the policies, and explain what they can and cannot show."""
    rows = []
    for comparison in result.comparisons:
        row = {
            "policy": comparison.policy,
            "statistic": comparison.statistic,
            "result": _VERDICTS[comparison.verdict],
        }
        if comparison.verdict != "not_comparable":
            row["difference"] = f"{comparison.difference:+.3f}"
            row["95 % interval"] = f"{comparison.low:+.3f} to {comparison.high:+.3f}"
        rows.append(row)
    lines = [
        "Latencies are multiples of the duration alone. slowed: the share of activations that took over 50 % longer.",
        "",
    ]
    if rows:
        title = f"Latency of advised minus that of each policy, paired over {result.seeds} seeds"
        lines.append(render_rows(_COMPARISON_COLUMNS, rows, Format.table, title=title))
        lines.append("The intervals cover the scheduler's random choices and the variation over time.")
    else:
        lines.append("To see which differences are noise, compare advised with another policy over several seeds.")
    for outcome in result.outcomes:
        if outcome.pending or outcome.delayed:
            lines.append(f"{outcome.policy} left pods pending, so its latency includes the wait for a pod.")
        if outcome.unserved:
            lines.append(f"The mean of {outcome.policy} excludes {outcome.unserved:,} unserved activations.")
    lines.append("This is a simulation. To measure the effect on your cluster, run: colocate trial start")
    return "\n".join(lines)
