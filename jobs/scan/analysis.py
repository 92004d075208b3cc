"""Run a scan: read the history, train a model on it with the default settings, and build the findings."""

import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import msgspec
from duckdb import DuckDBPyConnection

from featurestore.engines.base import Progress, no_progress
from featurestore.engines.local import LocalEngine
from featurestore.evaluation.findings import Finding, Findings, build_findings, read_plots
from featurestore.evaluation.pair_plots import PairPlot
from featurestore.registry.snapshot_file import load_snapshot
from featurestore.snapshot import Snapshot
from featurestore.training.plot_data import MAX_PLOTS, build_plots
from featurestore.training.trainer import Trainer
from jobs.config import Settings
from jobs.learn import training_config
from jobs.scan.history import ScanHistory, ScanOptions, open_history
from pipeline.records import Window

#: The columns of ``scan -o csv``.
CSV_COLUMNS: Final = Finding.__struct_fields__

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
        nodes: Number of nodes that ran a pod at the end of the period.
    """

    findings: Findings
    source: str
    plots: Mapping[tuple[str, str], PairPlot] = field(default_factory=dict)
    selectors: Mapping[str, str | None] = field(default_factory=dict)
    nodes: int = 0


def run_scan(options: ScanOptions, start_task: StartTask = lambda name, unit: no_progress) -> ScanResult:
    """Read a cluster's history from Prometheus and analyse it.

    Raises:
        BadInput: If an option is invalid, Prometheus cannot be found, or the cache cannot be written.
        SourceError: If a query fails.
    """
    reading = start_task("reading Prometheus", "minutes")
    with open_history(options, lambda done_s, total_s: reading(done_s // 60, total_s // 60)) as history:
        return analyze_history(history, options.namespaces, start_task("analysing", "workloads"))


def analyze_history(
    history: ScanHistory, namespaces: Sequence[str] = (), progress: Progress = no_progress
) -> ScanResult:
    """Train on a history and return the findings on the victims in `namespaces`, or on all if that is empty."""
    if not history.windows:
        return ScanResult(Findings(notes=list(history.notes)), history.source)
    snapshot = _train(history, progress)
    nodes, selectors = history.store.read(lambda con: _read_cluster(con, history))
    findings = build_findings(snapshot, history.cluster, nodes=nodes, namespaces=namespaces)
    notes, since = [*history.notes, *findings.notes], history.since
    if findings.since is not None and findings.since > since + timedelta(hours=1):
        since = findings.since
        notes.append("The history is too large to analyse at once, so only its most recent part was used.")
    findings = msgspec.structs.replace(findings, since=since, until=history.until, notes=notes)

    # The model holds the plots of the cluster's top findings, which need not be those of the namespaces.
    plots = read_plots(snapshot, history.cluster)
    missing = [each for each in findings.findings[:MAX_PLOTS] if (each.victim, each.aggressor) not in plots]
    plots |= build_plots(history.store, history.cluster, Window(since, history.until), missing)
    return ScanResult(findings, history.source, plots, selectors, nodes)


def _train(history: ScanHistory, progress: Progress) -> Snapshot:
    defaults = training_config(Settings.model_construct())  # This reads neither a file nor the environment.
    with tempfile.TemporaryDirectory(dir=history.store.path.parent) as directory, history.store.session() as store:
        config = replace(
            defaults,
            snapshot_path=Path(directory) / "snapshot",
            window=history.until - history.since,
        )
        Trainer(store, config, history.cluster, lambda: datetime.now(UTC), LocalEngine(), progress).train(full=True)
        return load_snapshot(config.snapshot_path)


def _read_cluster(con: DuckDBPyConnection, history: ScanHistory) -> tuple[int, dict[str, str | None]]:
    """Return the number of nodes in the last hour of the history, and the selector of each workload."""
    [[nodes]] = con.execute(
        'SELECT count(DISTINCT node) FROM windows WHERE cluster = ? AND "time" >= ?',
        [history.cluster, history.until - timedelta(hours=1)],
    ).fetchall()
    selectors = con.execute("SELECT workload, selector FROM workloads WHERE cluster = ?", [history.cluster])
    return nodes, dict(selectors.fetchall())
