"""Run the scan and the service in this process. Only this module of the package calls the product's internals."""

import contextlib
import io
import json
import os
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest import mock

import msgspec

from colocation_advisor.cli import main
from colocation_advisor.scanner.connection import ClusterView
from colocation_advisor.server.metrics.findings import finding_metrics
from diagnosis.problems.published import read_plan
from featurestore.records.incidents import Incident
from featurestore.store.engine.database import Store
from interference.registry.snapshot_builder import publish_snapshot
from interference.registry.snapshot_file import load_snapshot
from jobs.config import load_settings
from jobs.history import collect
from jobs.history.findings_update import update_findings
from jobs.history.incident_search import save_incidents
from jobs.history.learn import run_training
from jobs.history.window_collection import SCRAPE_DELAY
from pipeline.clients.prometheus import PrometheusClient
from pipeline.objects.cluster_state import ClusterState
from pipeline.records import Period
from testbed.fakes.fake_prometheus import FakePrometheus
from testbed.programs.prometheus import start_prometheus
from testbed.sketches.cluster import to_time
from testbed.sketches.incident_nodes import RawSeries, format_samples

Document = dict[str, Any]
_CLUSTER: Final = "c"


class CommandResult(NamedTuple):
    """The exit code and the output of a command."""

    code: int
    stdout: str
    stderr: str

    def parse(self) -> Any:
        """Return the JSON output, or raise `RuntimeError` if there is none."""
        if not self.stdout:
            raise RuntimeError(f"exit code {self.code}: {self.stderr}")
        return json.loads(self.stdout)


class Product:
    """An installation in a directory, which has the Kubernetes API only within `use_api`.

    Times are steps of a `SketchedCluster`.
    """

    def __init__(self, home: Path, url: str) -> None:
        self._home = home
        self._url = url
        self._config = home / "colocate.toml"
        self._config.write_text(
            f'[store]\npath = "{home}/store.duckdb"\n[[clusters]]\nname = "{_CLUSTER}"\nprometheus.url = "{url}"\n'
        )
        self._settings = load_settings(self._config)

    def run(self, *arguments: str) -> CommandResult:
        """Run a ``colocate`` command."""
        stdout = io.StringIO()
        stderr = io.StringIO()
        with contextlib.redirect_stdout(stdout), contextlib.redirect_stderr(stderr):
            code = main(["--config", str(self._config), *arguments])
        return CommandResult(code, stdout.getvalue(), stderr.getvalue())

    def scan(self, since: int, until: int, *options: str, output: str = "json") -> CommandResult:
        """Scan a period. Each period has its own cache."""
        period = ("--since", to_time(since).isoformat(), "--until", to_time(until).isoformat())
        cache = f"{self._home}/cache-{since}-{until}"
        return self.run("scan", "--prometheus", self._url, "--cache-dir", cache, *period, *options, "-o", output)

    def collect(self, until: int) -> None:
        """Run the collection that reaches up to a step. Raises `RuntimeError` unless at worst it finds a gap."""
        [result] = collect.run(self._settings, now=lambda: to_time(until) + SCRAPE_DELAY, only=["windows"])
        if result.outcome != "ok" and result.reason != "empty":
            raise RuntimeError(f"the collection failed: {result}")

    def learn(self, until: int) -> None:
        """Run the training that follows that collection."""
        run_training(self._settings, _CLUSTER, now=lambda: to_time(until) + SCRAPE_DELAY)

    def assess(self, until: int) -> None:
        """Assess the stored history again, as a collection does that has no new data."""
        at = to_time(until) + SCRAPE_DELAY
        store = Store(self._settings.store.path, self._settings.store.deadline)
        update_findings(self._settings, store, _CLUSTER, at, at)
        publish_snapshot(store, self._settings.store.snapshot, at)

    def read_findings(self) -> Document:
        """Return what the service has published."""
        document: Document = self.run("findings", "-o", "json").parse()
        return document

    def read_published(self) -> list[Document]:
        """Return the noisy neighbours in the snapshot, which need no model. Each call loads it as a restart does."""
        snapshot = self._settings.store.snapshot
        findings = read_plan(load_snapshot(snapshot), _CLUSTER) if snapshot.exists() else None
        return [msgspec.to_builtins(finding) for finding in findings.findings] if findings else []

    def query(self, sql: str) -> list[Document]:
        """Return the rows of ``colocate sql``."""
        rows: list[Document] = self.run("sql", sql, "-o", "json").parse()
        return rows

    def count_exported_states(self) -> Counter[str]:
        """Return the noisy neighbours of the metric ``colocation_findings`` by state."""
        counts = Counter[str]()
        for metric in finding_metrics(load_snapshot(self._settings.store.snapshot), 100):
            for sample in metric.samples:
                if sample.name == "colocation_findings" and sample.labels["cause"] == "neighbour":
                    counts[sample.labels["state"]] += int(sample.value)
        return counts

    def store_incidents(self, incidents: Sequence[Incident], until: int) -> None:
        """Save incidents as if a search up to a step had found them."""
        period = Period(to_time(0), to_time(until))
        store = Store(self._settings.store.path, self._settings.store.deadline)
        store.write(lambda con: save_incidents(con, _CLUSTER, incidents, period))


@contextlib.contextmanager
def use_api(state: ClusterState | None) -> Iterator[None]:
    """Let scans and the service read some objects, if any are given."""
    with contextlib.ExitStack() as stack:
        if state:
            stack.enter_context(mock.patch("jobs.history.findings_update._read_state", return_value=state))
            stack.enter_context(mock.patch.object(ClusterView, "read_state", return_value=state))
        yield


@contextlib.contextmanager
def connect(home: Path, series: Sequence[RawSeries], *, real_prometheus: bool = False) -> Iterator[Product]:
    """Yield the installation in a directory, with a Prometheus that holds some series."""
    with mock.patch.dict(os.environ, KUBECONFIG=str(home / "missing")):
        if real_prometheus:
            history = home / "history"
            history.write_text("\n".join([*format_samples(series), "# EOF", ""]))
            with start_prometheus(history) as url:
                yield Product(home, url)
        else:
            fake = FakePrometheus(series)
            with mock.patch.multiple(
                PrometheusClient,
                __call__=fake,
                instant=fake.instant,
                list_metric_names=fake.list_metric_names,
                list_series=fake.list_series,
            ):
                yield Product(home, "http://prometheus.invalid")
