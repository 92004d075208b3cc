"""The commands that show stored results, such as ``interference``, ``workloads`` and ``decisions``."""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, timedelta
from functools import partial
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
    Since,
    Until,
    Verbose,
    Workload,
    write_result,
)
from colocation_advisor.cli.output import Format, render_document, render_rows, render_table
from featurestore.records.interference_classes import (
    ClassSource,
    InterferenceClass,
    count_classes,
    describe_profile,
    explain_class_reason,
    label_class,
)
from featurestore.records.verdicts import PRESSURES, PairStatus, Signal, Verdict
from jobs.runtime.filter_validation import Dominant
from jobs.runtime.text_wrapping import wrap_text
from pipeline.errors import BadInput
from pipeline.formats import format_minute
from pipeline.process.optional_imports import defer_pandas
from pipeline.times import parse_bounds

if TYPE_CHECKING:
    import pyarrow as pa

    from featurestore.snapshot import Snapshot
    from featurestore.store.engine.database import Store
    from jobs.config import Settings

#: The columns of each table without ``--wide``.
_PAIR_COLUMNS = (
    "victim",
    "aggressor",
    "node_type",
    "slowdown",
    "low",
    "high",
    "verdict",
    "status",
    "signal",
    "cluster",
)
_WORKLOAD_COLUMNS = (
    *("workload", "interference_class", "sensitivity", "pressure"),
    *("dominant", "cpu", "memory", "network", "disk", "cluster"),
)
_FUNCTION_COLUMNS = (
    *("function", "interference_class", "dominant", "cpu", "memory", "network", "disk", "p50_ms"),
    *("declared_otherwise", "cluster"),
)
_NODE_COLUMNS = ("node", "status", "cores", "cores used", "memory", "memory used", "gpus", "cluster")
_DECISION_COLUMNS = ("at", "namespace", "pod", "mode", "outcome", "node", "p50_ms", "cluster")
#: These are left out, in this order, if long names leave no room for them.
_OPTIONAL_COLUMNS = (
    *("p50_ms", "disk", "network", "memory", "cpu", "pressure", "sensitivity"),
    *("low", "high", "status", "mode"),
)
_PAIRS_LEGEND = (
    "slowdown: the possible extra latency of the victim while the culprit is fully busy on its node. For the harm"
    " that it actually did, see colocate findings.\nlow, high: its 90 % interval."
)
_P95_LEGEND = "slowdown_p95: the slowdown of the victim's 95th percentile of latency."
#: Legend lines for values of signal, status and verdict. They are printed if these occur.
_VALUE_LEGENDS = {
    "unknown": "unknown: there is too little evidence, so the slowdown is only a guess, however large it is.",
    "cpu_pressure": "cpu_pressure: the slowdown is that of the time spent running or waiting, not of the latency.",
    "io_pressure": "io_pressure: the victim waits for I/O; the slowdown is not that of its latency.",
    "related": "related: the two work on the same requests, so this is not counted as interference.",
}

_LEARN_FIRST = "run colocate collect or colocate import, then colocate learn"

Limit = Annotated[int, typer.Option("--limit", min=1, help="maximum number of rows")]
Wide = Annotated[bool, typer.Option("--wide", help="show all columns")]
InNamespace = Annotated[
    str | None,
    typer.Option("--namespace", "-n", help="only this namespace; a function is in the one that its name shows"),
]


def register(app: typer.Typer) -> None:
    """Add the commands of this module to the application."""
    for command in (findings, interference, workloads, nodes, decisions):
        app.command()(command)


def findings(
    context: typer.Context,
    cluster: Cluster = None,
    namespace: InNamespace = None,
    days: Annotated[int, typer.Option("--days", min=1, max=90, help="report the loss of this many days")] = 1,
    since: Since = None,
    until: Until = None,
    workload: Workload = None,
    output: FindingsOutput = FindingsFormat.table,
    verbose: Verbose = False,
    limit: Rows = None,
    html: Html = None,
    patches: Patches = None,
) -> None:
    """Show the noisy neighbours and what to do.

    The result and its formats are those of colocate scan, but come from the last run of colocate learn. Run that
    again after a change to the cluster.

    Exits with code 2 if nothing has been learned yet, and with code 3 if --patches could not write to DIR-for-owners.
    """
    start, end = parse_bounds(since, until, "--")

    from colocation_advisor.report.selection import build_selection, complete_range
    from colocation_advisor.scanner.output_files import check_destinations
    from colocation_advisor.scanner.result import ScanResult
    from diagnosis.problems.published import read_loss, read_plots

    check_destinations(html, patches)
    settings = read_settings(context)
    if not settings.store.snapshot.exists():
        raise BadInput(f"{settings.store.snapshot}: no snapshot yet; {_LEARN_FIRST}")
    snapshot = read_snapshot(settings)
    cluster = select_cluster(cluster, settings, snapshot)
    length = timedelta(days=days)
    selected = None
    if namespace is not None:
        from colocation_advisor.report.pair_evidence import require_namespace

        selected = require_namespace(snapshot, cluster, namespace)
    selection = build_selection(snapshot, cluster, selected, complete_range(start, end, length), length=length)
    if cluster not in snapshot.models and not selection.read_selected(with_neighbours=False).all_causes:
        raise BadInput(f"cluster {cluster!r}: no model yet; {_LEARN_FIRST}")
    if workload is None:
        listed = selection.read_selected(with_neighbours=True)
    else:
        listed = selection.explain_workload(_open_store(settings), selection.find_workload(workload, "--workload"))
    result = ScanResult(listed, f"Cluster {cluster}", read_plots(snapshot, cluster))
    if html and selection.period:
        result = replace(result, loss=read_loss(snapshot, cluster, selection.period))
    if html and settings.store.path.exists():
        from diagnosis.findings.node_map import read_node_map, read_node_memory

        memory = read_node_memory(snapshot, cluster)
        node_map = _open_store(settings).read(lambda con: read_node_map(con, cluster, listed, memory_bytes=memory))
        result = replace(result, node_map=node_map)
    raise typer.Exit(write_result(result, output, html=html, patches=patches, limit=limit, verbose=verbose))


def _open_store(settings: Settings) -> Store:
    from featurestore.store.engine.database import Store  # Most commands need only the snapshot.

    return Store(settings.store.path, settings.store.deadline)


def interference(
    context: typer.Context,
    victim: Annotated[str | None, typer.Argument(help="only this victim, the workload that is slowed down")] = None,
    aggressor: Annotated[
        str | None, typer.Argument(metavar="[CULPRIT]", help="only this culprit, the workload that causes it")
    ] = None,
    show_all: Annotated[bool, typer.Option("--all", help="also list the pairs in which nothing was found")] = False,
    verdict: Annotated[Verdict | None, typer.Option(help="only pairs with this verdict")] = None,
    status: Annotated[PairStatus | None, typer.Option(help="only pairs with this status")] = None,
    node_type: Annotated[str | None, typer.Option(help="only this node type")] = None,
    min_slowdown: Annotated[float | None, typer.Option(help="minimum slowdown; 0.25 means +25 %")] = None,
    min_probability: Annotated[float | None, typer.Option(help="minimum probability of interference, 0 to 1")] = None,
    cluster: Cluster = None,
    namespace: InNamespace = None,
    limit: Limit = 100_000,
    wide: Wide = False,
    output: Output = Format.table,
) -> None:
    """List which workloads slow each other down.

    The table shows the pairs with the verdict "found", strongest first. JSON, YAML and CSV have all pairs,
    beginning with the observed ones.

    A slowdown of +25 % (0.25 in JSON, YAML and CSV) means that the victim takes 25 % longer while one activation of
    the culprit runs on the same node. If the culprit is not a function, it refers to one pod at the 90th
    percentile of its usage. A name may omit the kind if it is unique: shop/web stands for shop/deployment/web.

    With both VICTIM and CULPRIT, the command explains the estimate for that pair, except in CSV format.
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
    pairs, snapshot = _query(context, "interference", filters, namespace, required_names=(victim, aggressor))
    if output is not Format.table:
        _print_table(_limit_rows(pairs, limit), output, "interference")
        return
    is_found = [value == Verdict.FOUND for value in pairs["verdict"].to_pylist()]
    order = sorted(range(len(pairs)), key=lambda row: not is_found[row])
    n_shown = len(pairs) if show_all or verdict or status else sum(is_found)
    pairs = pairs.take(order) if order else pairs
    _print_pairs(_limit_rows(pairs[:n_shown], limit), snapshot, wide)
    if others := Counter(pairs["verdict"][n_shown:].to_pylist()):
        counts = ", ".join(f"{count:,} {name}" for name, count in others.most_common())
        typer.echo(wrap_text(f"Use --all to see the other pairs: {counts}."))


def _print_pairs(pairs: pa.Table, snapshot: Snapshot, wide: bool) -> None:
    """Print the table of pairs and its legend."""
    rows = _list_rows(pairs)
    if wide:
        _print_table(pairs, Format.table, "interference")
    else:
        usual = {"verdict": Verdict.FOUND, "status": PairStatus.OBSERVED, "signal": Signal.LATENCY}
        obvious = [column for column, value in usual.items() if all(row[column] == value for row in rows)]
        columns = [column for column in _PAIR_COLUMNS if column not in obvious]
        role = "culprit" if "verdict" in obvious else "neighbour"  # Only the verdict "found" accuses it.
        columns[columns.index("aggressor")] = role
        named = [row | {role: row["aggressor"]} for row in _shorten(rows, snapshot, "victim", "aggressor")]
        _print_compact(columns, named, "interference", snapshot.clusters)
    if not rows:
        return
    values = {row[column] for row in rows for column in ("signal", "status", "verdict")}
    legend = [*_PAIRS_LEGEND.splitlines(), *(line for value, line in _VALUE_LEGENDS.items() if value in values)]
    if wide and pairs["slowdown_p95"].null_count < len(pairs):
        legend.append(_P95_LEGEND)
    legend += _describe_measured_latency(rows, snapshot)
    typer.echo("\n".join(["", *map(wrap_text, legend)]))


def _describe_measured_latency(rows: Sequence[Mapping[str, Any]], snapshot: Snapshot) -> Iterator[str]:
    """Quote the latency that ``colocate findings`` shows for the pairs whose estimate is not about latency."""
    pairs = {(row["cluster"], row["victim"], row["aggressor"]) for row in rows if row["signal"] in PRESSURES}
    if not pairs:
        return

    from diagnosis.problems.published import read_findings
    from diagnosis.problems.titles import describe_effect

    for cluster in sorted({cluster for cluster, _, _ in pairs}):
        for finding in read_findings(snapshot, cluster, with_neighbours=False).findings:
            if finding.harm.latency_s and (cluster, finding.victim, finding.aggressor) in pairs:
                [pair] = _shorten([finding.subject._asdict()], snapshot, "victim", "aggressor")
                yield f"Measured for {pair['victim']} next to {pair['aggressor']}: {describe_effect(finding)}."


def _shorten(rows: Sequence[Mapping[str, Any]], snapshot: Snapshot, *columns: str) -> list[dict[str, Any]]:
    """Omit the kind from the names of workloads where that is unambiguous."""
    from colocation_advisor.report.name_lookup import list_short_names

    short = list_short_names(snapshot)
    return [{**row, **{column: short.get(row[column], row[column]) for column in columns}} for row in rows]


def _print_compact(
    columns: Sequence[str], rows: Sequence[Mapping[str, Any]], title: str, clusters: Collection[str]
) -> None:
    """Print a table without ``--wide``. It names the cluster only if there are several."""
    shown = [column for column in columns if column != "cluster" or len(clusters) > 1]
    typer.echo(render_table(shown, rows, title, optional=_OPTIONAL_COLUMNS), nl=False)


def _explain_pair(
    context: typer.Context, victim: str, aggressor: str, cluster: str | None, node_type: str | None, output: Format
) -> None:
    from colocation_advisor.cli.pair_explanation_text import render_explanation
    from colocation_advisor.report.name_lookup import list_short_names
    from colocation_advisor.report.pair_evidence import explain
    from colocation_advisor.report.wording import shorten_text

    settings = read_settings(context)
    snapshot = read_snapshot(settings)
    if cluster is not None:
        require_cluster(cluster, settings, snapshot)
    explanations = explain(settings, snapshot, victim, aggressor, cluster, node_type)
    if output is Format.table:
        text = "\n".join(map(render_explanation, explanations))
        typer.echo(shorten_text(text, list_short_names(snapshot)), nl=False)
    else:
        typer.echo(render_document(explanations, output), nl=False)


def workloads(
    context: typer.Context,
    workload: Annotated[str | None, typer.Argument(help="only this workload")] = None,
    dominant: Annotated[Dominant | None, typer.Option(help="only workloads that mainly use this resource")] = None,
    interference_class: Annotated[
        InterferenceClass | None,
        typer.Option("--class", help="only this class; noisy and sensitive include both"),
    ] = None,
    functions: Annotated[bool, typer.Option("--functions", help="list only functions, with their latency")] = False,
    node_type: Annotated[str | None, typer.Option(help="with --functions, the profiles on this node type")] = None,
    cluster: Cluster = None,
    namespace: InNamespace = None,
    limit: Limit = 100_000,
    wide: Wide = False,
    output: Output = Format.table,
) -> None:
    """List each workload's interference and resource classes.

    A workload is a function or the top owner of a pod, such as a Deployment. If it runs several functions, they
    are listed below it. Its class is noisy if it slows its neighbours down by 5 % on average, and sensitive if they
    slow it down by as much. These come first.
    A class is marked as predicted if it rests on the usage of similar functions.

    A function's sensitivity is how much longer it takes next to an average neighbour. Its pressure is how much it
    slows its neighbours down, as a multiple of the average.

    The levels of usage are those of one pod at the 90th percentile. Notes below the table say why a class is
    unknown, why a workload could not be checked, and whether its own CPU limit or its own load slows it down.

    With --functions, it also shows where the measured usage differs from the profile that a workflow declares.
    """
    filters = {"dominant": dominant, "class": interference_class, "cluster": cluster}
    if functions:
        filters |= {"function": workload, "node_type": node_type}
        _print_function_profiles(context, filters, namespace, limit, wide, output)
        return
    if node_type is not None:
        raise BadInput("--node-type: only functions have a profile per node type; add --functions")
    filters["workload"] = workload
    table, snapshot = _query(context, "workloads", filters, namespace, required_names=(workload,))
    _print_class_counts(table, output)
    rows = [{**row, "detail": _describe_workload(row)} for row in _limit_rows(table, limit).to_pylist()]
    if output is not Format.table or wide:
        columns = (*table.column_names[:-1], "detail", "cluster")
        typer.echo(render_rows(columns, rows, output, title="workloads"), nl=False)
        return
    listed = _shorten(list(_add_operations(rows, snapshot)), snapshot, "workload")
    _print_compact(_WORKLOAD_COLUMNS, _mark_predictions(listed), "workloads", snapshot.clusters)
    rows = _shorten(rows, snapshot, "workload")
    for note in _list_workload_notes(rows):
        typer.echo(wrap_text(note, "- "))


def _add_operations(rows: Sequence[Mapping[str, Any]], snapshot: Snapshot) -> Iterator[Mapping[str, Any]]:
    """Yield each workload, followed by its functions if it runs several."""
    from featurestore.snapshot import iter_rows, read_subjects

    operations = {(row["cluster"], row["workload"]): row for row in iter_rows(snapshot["operations"])}
    for row in rows:
        yield row
        for name in read_subjects(snapshot, row["cluster"]).list_operations(row["workload"]):
            if operation := operations.get((row["cluster"], name)):
                yield operation | {"workload": f"- {name}"}


def _print_class_counts(profiles: pa.Table, output: Format) -> None:
    if output is Format.table and len(profiles) > 1:
        counts = count_classes(profiles.select(["interference_class", "class_source"]).to_pylist())
        typer.echo(wrap_text("Classes: " + ", ".join(f"{name} {count}" for name, count in counts.items())) + "\n")


def _mark_predictions(rows: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    return [{**row, "interference_class": label_class(row)} for row in rows]


def _list_workload_notes(rows: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Yield each remark once, with the workloads to which it applies. A single workload also gets its profile."""
    from diagnosis.findings.service_explanation import describe_workload

    names_by_remark = defaultdict(list)
    for row in rows:
        if remark := row["detail"] if len(rows) == 1 else describe_workload(row):
            names_by_remark[remark].append(row["workload"])
        if row["earlier_class"] and len(rows) > 1:
            names_by_remark[describe_profile(row)].append(row["workload"])
        elif row["interference_class"] == InterferenceClass.UNKNOWN and row["class_reason"] and len(rows) > 1:
            names_by_remark[f"class unknown: {explain_class_reason(row['class_reason'])}"].append(row["workload"])
    for remark, names in names_by_remark.items():
        yield f"{_list_names(names)}: {remark}"


def _describe_workload(row: Mapping[str, Any]) -> str:
    from diagnosis.findings.service_explanation import describe_workload

    # A predicted class already says that it rests on few runs.
    is_predicted = row["class_source"] == ClassSource.PREDICTED and not row["assessed"]
    parts = ("" if is_predicted else describe_workload(row), describe_profile(row))
    return "; ".join(filter(None, parts))


def _print_function_profiles(
    context: typer.Context,
    filters: Mapping[str, str | None],
    namespace: str | None,
    limit: int,
    wide: bool,
    output: Format,
) -> None:
    from interference.profiles.function_profiles import describe_declared_mismatches

    profiles, snapshot = _query(
        context, "functions", filters, namespace, required_names=(filters["function"],), wide=wide
    )
    _print_class_counts(profiles, output)
    profiles = _limit_rows(profiles, limit)
    mismatches = describe_declared_mismatches(profiles, snapshot["workflows"])
    # The cluster stays the last column.
    profiles = profiles.add_column(profiles.num_columns - 1, "declared_otherwise", mismatches)
    if output is Format.table and not wide:
        _print_compact(_FUNCTION_COLUMNS, _mark_predictions(profiles.to_pylist()), "functions", snapshot.clusters)
    else:
        _print_table(profiles, output, "functions")
    for note in _explain_missing_percentiles(profiles.to_pylist(), snapshot):
        _print_note(note, output)
    is_filtered = any(filters[name] is not None for name in ("dominant", "class", "node_type"))
    if not len(profiles) and snapshot.models and not is_filtered:
        warn("no function to list; omit --functions to list Deployments, Jobs and other workloads")


def _explain_missing_percentiles(rows: Sequence[Mapping[str, Any]], snapshot: Snapshot) -> Iterator[str]:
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
    return _list_names(sorted({row["function"] for row in rows}))


def _list_names(names: Sequence[str]) -> str:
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
    wide: Wide = False,
    output: Output = Format.table,
) -> None:
    """List the nodes with their capacity and usage.

    The values are those of the last run of colocate learn.
    """
    table, snapshot = _query(context, "nodes", {"node": node, "node_type": node_type, "cluster": cluster})
    table = _limit_rows(table, limit)
    rows = [_summarize_node(row) for row in _list_rows(table)]
    if output is not Format.table or not rows:
        _print_table(table, output, "nodes")
    elif wide:
        typer.echo(render_table(list(rows[0]), rows, "nodes"), nl=False)
    else:
        _print_compact(_NODE_COLUMNS, rows, "nodes", snapshot.clusters)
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
    namespace: Annotated[str | None, typer.Option("--namespace", "-n", help="only pods in this namespace")] = None,
    function: Annotated[str | None, typer.Option(help="only this function")] = None,
    limit: Limit = 100,
    verbose: Annotated[bool, typer.Option("--verbose", "-v", help="explain each decision")] = False,
    wide: Wide = False,
    output: Output = Format.table,
) -> None:
    """List the recorded placement decisions, newest first.

    Decisions from the last few seconds may not be stored yet. With --wide, "harm" is the time that the pod was
    expected to add on its node, as a share of its time alone, and "baseline_harm" is the mean over the nodes on which
    it could have run.
    """
    from featurestore.store.writes import decision_spool

    settings = read_settings(context)
    if not settings.store.path.exists():
        raise BadInput(f"store.path: {settings.store.path}: no such file (colocate serve records decisions)")
    read = partial(decision_spool.list_decisions, limit=limit, cluster=cluster, namespace=namespace)
    table = _open_store(settings).read(partial(read, function=function))
    if function and not len(table) and settings.store.snapshot.exists():
        from colocation_advisor.report.name_lookup import expand_subject

        subject = expand_subject(function, read_snapshot(settings), cluster)
        table = _open_store(settings).read(partial(read, function=subject))
    if cluster is not None and not len(table):
        require_cluster(cluster, settings, read_snapshot(settings))
    if output is Format.table and verbose and len(table):
        from colocation_advisor.report.recommendation import format_decision

        ids = table["decision"].to_pylist()
        rows = _open_store(settings).read(lambda con: [decision_spool.get_decision(con, each) for each in ids])
        typer.echo("\n\n".join(map(format_decision, filter(None, rows))))
    elif output is Format.table and not wide:
        _print_compact(_DECISION_COLUMNS, table.to_pylist(), "decisions", table["cluster"].unique().to_pylist())
    else:
        _print_table(table, output, "decisions")


def _query(
    context: typer.Context,
    table_name: str,
    filters: Mapping[str, str | None],
    namespace: str | None = None,
    *,
    required_names: Sequence[str | None] = (),
    wide: bool = False,
) -> tuple[pa.Table, Snapshot]:
    """Select rows from a table of the published training results (the snapshot), and return both rows and snapshot.

    If no row matches, raise `BadInput` for any function in `required_names` that does not exist.
    """
    if namespace is None and table_name != "functions":  # The others need pandas anyway.
        defer_pandas()

    from colocation_advisor.report.tables import TABLE_SPECS, select_rows

    settings = read_settings(context)
    snapshot = read_snapshot(settings)
    if (cluster := filters.get("cluster")) is not None:
        require_cluster(cluster, settings, snapshot)
    selected = snapshot
    if namespace is not None:
        from colocation_advisor.report.pair_evidence import require_namespace
        from diagnosis.team_access.namespaces import select_namespace

        scope = require_namespace(snapshot, select_cluster(cluster, settings, snapshot), namespace)
        selected = select_namespace(snapshot, scope)
    active_filters = {key: value for key, value in filters.items() if value is not None}
    names = [name for name in required_names if name is not None]
    if not names:
        return select_rows(TABLE_SPECS[table_name], selected, active_filters, wide=wide), snapshot

    from colocation_advisor.report.name_lookup import expand_filters, expand_name, names_by_cluster, require_names

    table = select_rows(TABLE_SPECS[table_name], selected, expand_filters(active_filters, snapshot), wide=wide)
    if not len(table):
        require_names([expand_name(name, snapshot, cluster) for name in names], names_by_cluster(snapshot), cluster)
    return table, snapshot


def _limit_rows(table: pa.Table, limit: int) -> pa.Table:
    if len(table) > limit:
        warn(f"{limit:,} of {len(table):,} rows are shown; --limit {len(table)} shows all")
    return table.slice(0, limit)


def _print_table(table: pa.Table, output: Format, title: str) -> None:
    typer.echo(render_rows(table.column_names, _list_rows(table), output, title=title), nl=False)


def _list_rows(table: pa.Table) -> list[dict[str, Any]]:
    """Like ``table.to_pylist()``, which would spend a quarter of a command on importing pandas for time zones."""
    import pyarrow as pa

    times = [field.name for field in table.schema if pa.types.is_timestamp(field.type)]
    naive = [field.with_type(pa.timestamp("us")) if field.name in times else field for field in table.schema]
    rows: list[dict[str, Any]] = table.cast(pa.schema(naive)).to_pylist()
    for row in rows:
        row.update({name: row[name].replace(tzinfo=UTC) for name in times if row[name] is not None})
    return rows
