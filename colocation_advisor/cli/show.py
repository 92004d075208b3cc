"""The commands that show stored results, such as ``interference``, ``workloads`` and ``decisions``."""

import shutil
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Annotated, Any

import typer

from colocation_advisor.cli.common import (
    Cluster,
    Output,
    read_settings,
    read_snapshot,
    require_cluster,
    select_cluster,
    warn,
)
from colocation_advisor.cli.findings_output import (
    FindingsFormat,
    FindingsOutput,
    Html,
    Patches,
    Rows,
    Verbose,
    write_result,
)
from colocation_advisor.cli.output import Format, render_document, render_rows
from featurestore.records.interference_classes import describe_profile
from featurestore.records.verdicts import PairStatus, Signal, Verdict
from jobs.runtime.filter_validation import Dominant
from jobs.runtime.text_wrapping import wrap_text
from pipeline.errors import BadInput
from pipeline.formats import format_minute

if TYPE_CHECKING:
    import pyarrow as pa

    from featurestore.snapshot import Snapshot

#: Columns that the table of pairs shows only with ``--wide``.
_WIDE_COLUMNS = ["reason", "effective_overlaps", "activations", "period_start", "period_end"]
_PAIRS_LEGEND = (
    "slowdown: extra latency of the victim while the aggressor is busy on its node.\nlow, high: its 90 % interval."
)
#: Legend lines for an optional column and for values of signal and status. They are printed if these occur.
_VALUE_LEGENDS = {
    "slowdown_p95": "slowdown_p95: the slowdown of the victim's 95th percentile of latency.",
    "cpu_pressure": "cpu_pressure: the slowdown is that of the time spent running or waiting, not of the latency.",
    "io_pressure": "io_pressure: the victim waits for I/O; the slowdown is not that of its latency.",
    "related": "related: the two work on the same requests, so this is not counted as interference.",
}
#: Columns that the table of workloads shows without ``--wide``.
_WORKLOAD_COLUMNS = (
    *("workload", "interference_class", "dominant", "cpu", "memory", "network", "disk"),
    *("signal", "assessed", "detail", "cluster"),
)

Limit = Annotated[int, typer.Option("--limit", min=1, help="maximum number of rows")]


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    for command in (findings, interference, workloads, nodes, decisions):
        app.command()(command)


def findings(
    context: typer.Context,
    cluster: Cluster = None,
    html: Html = None,
    patches: Patches = None,
    days: Annotated[int, typer.Option("--days", min=1, max=90, help="report the loss of this many days")] = 1,
    limit: Rows = None,
    verbose: Verbose = False,
    output: FindingsOutput = FindingsFormat.table,
) -> None:
    """Show the noisy neighbours and what to do.

    The result and its formats are those of colocate scan, but come from the last run of colocate learn. Run that
    again after a change to the cluster. The exit code is 3 if --patches could not write a patch for a change.
    """
    from colocation_advisor.scanner.analysis import ScanResult
    from colocation_advisor.scanner.output_files import check_destinations
    from featurestore.findings.node_map import read_node_map
    from featurestore.findings.published import find_recent_period, read_findings, read_plots
    from featurestore.store.database import Store

    check_destinations(html, patches)
    settings = read_settings(context)
    snapshot = read_snapshot(settings)
    cluster = select_cluster(cluster, settings, snapshot)
    period = find_recent_period(snapshot, cluster, timedelta(days=days))
    listed = read_findings(snapshot, cluster, period)
    node_map = None
    if html and settings.store.path.exists():
        store = Store(settings.store.path, settings.store.deadline)
        node_map = store.read(lambda con: read_node_map(con, cluster, listed))
    result = ScanResult(listed, f"Cluster {cluster}", read_plots(snapshot, cluster), node_map=node_map)
    raise typer.Exit(write_result(result, output, html=html, patches=patches, limit=limit, verbose=verbose))


def interference(
    context: typer.Context,
    victim: Annotated[str | None, typer.Argument(help="only this victim, the workload that is slowed down")] = None,
    aggressor: Annotated[str | None, typer.Argument(help="only this aggressor, the workload that causes it")] = None,
    verdict: Annotated[Verdict | None, typer.Option(help="only pairs with this verdict")] = None,
    status: Annotated[PairStatus | None, typer.Option(help="only pairs with this status")] = None,
    node_type: Annotated[str | None, typer.Option(help="only this node type")] = None,
    min_slowdown: Annotated[float | None, typer.Option(help="minimum slowdown; 0.25 means +25 %")] = None,
    min_probability: Annotated[float | None, typer.Option(help="minimum probability of interference, 0 to 1")] = None,
    cluster: Cluster = None,
    limit: Limit = 100_000,
    wide: Annotated[
        bool, typer.Option("--wide", help="add full names, reasons, and the amount and period of the data")
    ] = False,
    output: Output = Format.table,
) -> None:
    """List which workloads slow each other down.

    The strongest pair comes first. A slowdown of +25 % (0.25 in JSON, YAML and CSV) means that the victim takes 25 %
    longer while one activation of the aggressor runs on the same node. If the aggressor is not a function, it refers
    to one pod at the 90th percentile of its usage. A name may omit the kind if it is unique: shop/web stands for
    shop/deployment/web.

    With both VICTIM and AGGRESSOR, the command explains the estimate for that pair, except in CSV format.
    """
    thresholds = {
        "verdict": verdict,
        "status": status,
        "min_slowdown": None if min_slowdown is None else str(min_slowdown),
        "min_probability": None if min_probability is None else str(min_probability),
    }
    if victim is not None and aggressor is not None and output is not Format.csv and not any(thresholds.values()):
        _explain_pair(context, victim, aggressor, cluster, node_type, output)
        return
    filters = {"victim": victim, "aggressor": aggressor, **thresholds, "node_type": node_type, "cluster": cluster}
    pairs, snapshot = _query(context, "interference", filters, limit, required_names=(victim, aggressor))
    if output is Format.table and not wide:
        _print_compact_pairs(pairs, snapshot)
    else:
        _print_table(pairs, output, "interference")
    if output is Format.table and len(pairs):
        values = {*pairs["signal"].unique().to_pylist(), *pairs["status"].unique().to_pylist()}
        if pairs["slowdown_p95"].null_count < len(pairs) and (wide or not _is_narrow_terminal()):
            values.add("slowdown_p95")
        typer.echo("\n".join([_PAIRS_LEGEND, *(line for value, line in _VALUE_LEGENDS.items() if value in values)]))


def _print_compact_pairs(pairs: "pa.Table", snapshot: "Snapshot") -> None:
    """Print the pairs with short names, and without the cluster and the signal where these are obvious."""
    from colocation_advisor.report.pair_evidence import list_short_names

    hidden = set(_WIDE_COLUMNS)
    if len(snapshot.clusters) <= 1:
        hidden.add("cluster")
    if pairs["signal"].unique().to_pylist() == [Signal.LATENCY]:
        hidden.add("signal")
    if _is_narrow_terminal():
        hidden.update(("slowdown_p95", "status"))
    columns = [column for column in pairs.column_names if column not in hidden]
    short = list_short_names(snapshot)
    rows = (
        row | {role: short.get(row[role], row[role]) for role in ("victim", "aggressor")}
        for row in pairs.select(columns).to_pylist()
    )
    typer.echo(render_rows(columns, rows, Format.table, title="interference"), nl=False)


def _is_narrow_terminal() -> bool:
    return sys.stdout.isatty() and shutil.get_terminal_size().columns < 100


def _explain_pair(
    context: typer.Context, victim: str, aggressor: str, cluster: str | None, node_type: str | None, output: Format
) -> None:
    from colocation_advisor.cli.pair_explanation_text import render_explanation
    from colocation_advisor.report.pair_evidence import explain

    settings = read_settings(context)
    snapshot = read_snapshot(settings)
    if cluster is not None:
        require_cluster(cluster, settings, snapshot)
    explanations = explain(settings, snapshot, victim, aggressor, cluster, node_type)
    if output is Format.table:
        typer.echo("\n".join(map(render_explanation, explanations)), nl=False)
    else:
        typer.echo(render_document(explanations, output), nl=False)


def workloads(
    context: typer.Context,
    workload: Annotated[str | None, typer.Argument(help="only this workload")] = None,
    dominant: Annotated[Dominant | None, typer.Option(help="only workloads that mainly use this resource")] = None,
    functions: Annotated[
        bool, typer.Option("--functions", help="list only functions, with their activations and latency")
    ] = False,
    node_type: Annotated[str | None, typer.Option(help="with --functions, the profiles on this node type")] = None,
    cluster: Cluster = None,
    limit: Limit = 100_000,
    wide: Annotated[bool, typer.Option("--wide", help="add the usage, the requests and the latency")] = False,
    output: Output = Format.table,
) -> None:
    """List each workload's interference and resource classes.

    A workload is a function or the top owner of a pod, such as a Deployment. The output shows the signal from which
    its slowdowns are estimated, why it could not be checked, and slowdowns that are caused by its own CPU limit, its
    own load or a shared backend. The usage is that of one pod at the 90th percentile.

    A noisy workload slows down a typical neighbour by 5 % or more, and a sensitive one is slowed down by as much.

    With --functions, it also shows where the measured usage differs from the profile that a workflow declares.
    """
    if functions:
        filters = {"function": workload, "dominant": dominant, "node_type": node_type, "cluster": cluster}
        _print_function_profiles(context, filters, limit, wide, output)
        return
    if node_type is not None:
        raise BadInput("--node-type: only functions have a profile per node type; add --functions")
    filters = {"workload": workload, "dominant": dominant, "cluster": cluster}
    table, _ = _query(context, "workloads", filters, limit, required_names=(workload,))
    rows = [{**row, "detail": _describe_workload(row)} for row in table.to_pylist()]
    columns = (*table.column_names[:-1], "detail", "cluster")
    shown = _WORKLOAD_COLUMNS if output is Format.table and not wide else columns
    typer.echo(render_rows(shown, rows, output, title="workloads"), nl=False)


def _describe_workload(row: Mapping[str, Any]) -> str:
    from featurestore.findings.service_explanation import describe_workload

    parts = (describe_workload(row), describe_profile(row))
    return "; ".join(filter(None, parts))


def _print_function_profiles(
    context: typer.Context, filters: Mapping[str, str | None], limit: int, wide: bool, output: Format
) -> None:
    from featurestore.profiles.function_profiles import describe_declared_mismatches

    profiles, snapshot = _query(
        context, "functions", filters, limit, required_names=(filters["function"],), wide=wide
    )
    mismatches = describe_declared_mismatches(profiles, snapshot["workflows"])
    # The cluster stays the last column.
    _print_table(profiles.add_column(profiles.num_columns - 1, "declared_otherwise", mismatches), output, "functions")
    for note in _explain_missing_percentiles(profiles.to_pylist(), snapshot):
        _print_note(note, output)
    if not len(profiles) and snapshot.models and filters["dominant"] is None and filters["node_type"] is None:
        warn("no OpenWhisk function to list; omit --functions to list Deployments, Jobs and other workloads")


def _explain_missing_percentiles(rows: Sequence[Mapping[str, Any]], snapshot: "Snapshot") -> Iterator[str]:
    from featurestore.schemas import describe_usable_share

    blank = [row for row in rows if row["p50_ms"] is None]
    if idle := [row for row in blank if not row["activations"]]:
        yield f"No p50_ms or p95_ms for {_list_functions(idle)}: the training period has no activations to measure."
    if unusable := [row for row in blank if row["activations"]]:
        yield (
            f"No p50_ms or p95_ms for {_list_functions(unusable)}: percentiles use only activations that succeeded,"
            " have an end time and ran on a known node, and there are none."
        )
        for cluster in sorted({row["cluster"] for row in unusable}):
            problem, advice = describe_usable_share(snapshot.attribution.get(cluster, {}))
            if problem:
                yield f"Cluster {cluster}, {problem}; {advice}."


def _list_functions(rows: Sequence[Mapping[str, Any]]) -> str:
    names = sorted({row["function"] for row in rows})
    return ", ".join(names[:3]) + (f" and {len(names) - 3:,} more" if len(names) > 3 else "")


def _print_note(note: str, output: Format) -> None:
    """Print a note below a table, or on standard error if a program reads the output."""
    if output is Format.table:
        typer.echo(wrap_text(note))
    else:
        warn(note)


def nodes(
    context: typer.Context,
    node: Annotated[str | None, typer.Argument(help="only this node")] = None,
    node_type: Annotated[str | None, typer.Option(help="only this node type")] = None,
    cluster: Cluster = None,
    limit: Limit = 100_000,
    output: Output = Format.table,
) -> None:
    """List the nodes with their capacity and usage.

    The values are those of the last run of colocate learn.
    """
    table, snapshot = _query(context, "nodes", {"node": node, "node_type": node_type, "cluster": cluster}, limit)
    if output is Format.table and len(table):
        rows = [_summarize_node(row) for row in table.to_pylist()]
        typer.echo(render_rows(list(rows[0]), rows, output, title="nodes"), nl=False)
    else:
        _print_table(table, output, "nodes")
    if snapshot.clusters and not len(table) and node is None and node_type is None:
        _print_note(
            "No Node objects are stored. Windows and activations only name their nodes, which is enough to estimate"
            " interference. To list and rank nodes, save the output of kubectl get nodes -o yaml, and run"
            " colocate import nodes FILE --cluster NAME and then colocate learn.",
            output,
        )
    elif snapshot.clusters:
        _print_note(
            f"State as of {format_minute(snapshot.created)} UTC, when colocate learn last published the snapshot."
            " To refresh it, run colocate collect and then colocate learn.",
            output,
        )


def _summarize_node(row: Mapping[str, Any]) -> dict[str, object]:
    """Convert a node's row to table cells with units, with a status in the style of kubectl."""

    def used(amount: float | None, total: float | None, text: Callable[[float], str]) -> str | None:
        return None if amount is None else text(amount) + (f" ({amount / total:.0%})" if total else "")

    def gibibytes(amount: float) -> str:
        return f"{amount / 2**30:,.1f} GiB"

    cores = row["cpu_cores"]
    memory = row["memory_bytes"]
    speed = row["network_bytes_per_s"]
    return {
        "node": row["node"],
        "status": ("Ready" if row["ready"] else "NotReady") + ("" if row["schedulable"] else ",SchedulingDisabled"),
        "cores": cores,
        "cores used": used(row["cpu_used_cores"], cores, "{:.2f}".format),
        "memory": None if memory is None else gibibytes(memory),
        "memory used": used(row["memory_used_bytes"], memory, gibibytes),
        "max pods": row["pods"],
        "gpus": f"{row['gpu_count']} {row['gpu_model'] or ''}".strip() if row["gpu_count"] else None,
        "disk": row["disk_type"],
        "network": None if speed is None else f"{speed * 8 / 1e9:.3g} Gbit/s",
        "node type": row["node_type"],
        "usage measured": row["used_at"],
        "cluster": row["cluster"],
    }


def decisions(
    context: typer.Context,
    cluster: Cluster = None,
    namespace: Annotated[str | None, typer.Option(help="only pods in this namespace")] = None,
    function: Annotated[str | None, typer.Option(help="only this function")] = None,
    limit: Limit = 100,
    output: Output = Format.table,
) -> None:
    """List the recorded placement decisions, newest first.

    Decisions from the last few seconds may not be stored yet. "harm" is the model's estimate of the slowdown that the
    pod suffers and causes on its node, and "baseline_harm" is the mean over the nodes on which it could have run.
    """
    from featurestore.store import decision_spool
    from featurestore.store.database import Store

    settings = read_settings(context)
    if not settings.store.path.exists():
        raise BadInput(f"store.path: {settings.store.path}: no such file (colocate serve records decisions)")
    table = Store(settings.store.path, settings.store.deadline).read(
        lambda con: decision_spool.list_decisions(
            con, limit=limit, cluster=cluster, namespace=namespace, function=function
        )
    )
    if cluster is not None and not len(table):
        require_cluster(cluster, settings, read_snapshot(settings))
    _print_table(table, output, "decisions")


def _query(
    context: typer.Context,
    table_name: str,
    filters: Mapping[str, str | None],
    limit: int,
    *,
    required_names: Sequence[str | None] = (),
    wide: bool = False,
) -> tuple["pa.Table", "Snapshot"]:
    """Select rows from a table of the published training results (the snapshot), and return both rows and snapshot.

    If no row matches, raise `BadInput` for any function in `required_names` that does not exist.
    """
    from colocation_advisor.report.pair_evidence import expand_filters, expand_name, names_by_cluster, require_names
    from colocation_advisor.report.tables import TABLE_SPECS, select_rows

    settings = read_settings(context)
    snapshot = read_snapshot(settings)
    if (cluster := filters.get("cluster")) is not None:
        require_cluster(cluster, settings, snapshot)
    active_filters = {key: value for key, value in filters.items() if value is not None}
    active_filters = expand_filters(active_filters, snapshot)
    table = select_rows(TABLE_SPECS[table_name], snapshot, active_filters, wide=wide)
    if not len(table):
        names = [expand_name(name, snapshot) for name in required_names if name is not None]
        require_names(names, names_by_cluster(snapshot), cluster)
    if len(table) > limit:
        warn(f"{limit:,} of {len(table):,} rows are shown; --limit {len(table)} shows all")
    return table.slice(0, limit), snapshot


def _print_table(table: "pa.Table", output: Format, title: str) -> None:
    typer.echo(render_rows(table.column_names, table.to_pylist(), output, title=title), nl=False)
