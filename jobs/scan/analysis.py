"""Run a scan: read the history, estimate the slowdowns, and build the findings."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Final

import msgspec
import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.arrow_conversion import to_frame
from featurestore.findings.pair_plots import PairPlot
from featurestore.findings.plot_queries import MAX_PLOTS, build_plots
from featurestore.findings.ranking import Finding, Findings, build_findings
from featurestore.numeric.parallel_map import map_ordered
from featurestore.services.analysis import analyze_windows
from featurestore.store import collected_windows, queries, window_queries
from jobs.scan.history import Progress, ScanHistory, ScanOptions, open_history
from pipeline.cpu_limit import available_cpus
from pipeline.records import Period
from pipeline.schemas import WINDOWS

#: The columns of ``scan -o csv``.
CSV_COLUMNS: Final = tuple(name for name in Finding.__struct_fields__ if name not in ("victims", "periods"))

#: Of a longer history, only the most recent windows are analysed. This bounds the memory.
_MAX_WINDOWS: Final = 12_000_000
_MAX_THREADS: Final = 4

#: Starts a task, given its name and the unit of its work, and returns its progress callback.
StartTask = Callable[[str, str], Progress]


@dataclass(frozen=True, slots=True)
class ScanResult:
    """The result of a scan.

    Attributes:
        findings: The findings, with notes on missing data.
        source: The URL of Prometheus or the name of its Service, without credentials.
        plots: Plot data by victim and aggressor.
        selectors: Each workload's label selector as JSON, or None if it is unknown.
        nodes: Number of nodes that ran a pod in the last hour of the period.
        windows: The analysed rows of `pipeline.schemas.WINDOWS`.
    """

    findings: Findings
    source: str
    plots: Mapping[tuple[str, str], PairPlot] = field(default_factory=dict)
    selectors: Mapping[str, str | None] = field(default_factory=dict)
    nodes: int = 0
    windows: pa.Table = field(default_factory=WINDOWS.empty_table)


def run_scan(options: ScanOptions, start_task: StartTask = lambda name, unit: lambda done, total: None) -> ScanResult:
    """Read a cluster's history from Prometheus and analyse it.

    Raises:
        BadInput: If an option is invalid, Prometheus cannot be found, or the cache cannot be written.
        SourceError: If a query fails.
    """
    reading = start_task("reading Prometheus", "minutes")
    with open_history(options, lambda done_s, total_s: reading(done_s // 60, total_s // 60)) as history:
        return _analyze(history, options.namespaces, start_task("analysing", "workloads"))


def _analyze(history: ScanHistory, namespaces: Sequence[str], progress: Progress) -> ScanResult:
    store, cluster, notes = history.store, history.cluster, list(history.notes)
    length = history.until - history.since
    period = store.read(lambda con: window_queries.choose_period(con, cluster, history.until, length, _MAX_WINDOWS))
    if period is None:
        return ScanResult(Findings(notes=notes), history.source)
    if period.since > history.since:
        notes.append("The history is too large to analyse at once, so only its most recent part was used.")
    windows = window_queries.read_windows(store, cluster, period)
    calls, selectors, nodes = store.read(partial(_read_cluster, cluster=cluster, period=period))

    map_victims = partial(map_ordered, workers=min(available_cpus(), _MAX_THREADS))
    analysis = analyze_windows(windows, calls, map_victims=map_victims, progress=progress)

    pairs, workloads = to_frame(analysis.pairs), to_frame(analysis.workload_assessments)
    findings = build_findings(
        pairs,
        workloads,
        analysis.node_causes,
        nodes=nodes,
        knows_calls=bool(calls),
        is_reported=lambda name: not namespaces or name.partition("/")[0] in namespaces,
    )
    findings = msgspec.structs.replace(findings, since=period.since, until=period.until, notes=notes + findings.notes)
    plots = build_plots(store, cluster, period, findings.findings[:MAX_PLOTS])
    return ScanResult(findings, history.source, plots, selectors, nodes, windows)


def _read_cluster(
    con: DuckDBPyConnection, cluster: str, period: Period
) -> tuple[list[tuple[str, str]], dict[str, str | None], int]:
    return (
        queries.read_workload_calls(con, cluster),
        collected_windows.read_selectors(con, cluster),
        collected_windows.count_nodes(con, cluster, period.until - timedelta(hours=1)),
    )
