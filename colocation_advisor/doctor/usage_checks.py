"""Doctor checks that compare the sources: running pods against their usage, and busy pods against activations."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Final

import pyarrow as pa

from colocation_advisor.doctor.check_result import CheckResult
from colocation_advisor.report.source_advice import suggest_fix
from pipeline.collectors.missing_usage import RunningPod, find_pods_without_usage, list_cpu_samples
from pipeline.collectors.workloads import ClusterObjects
from pipeline.monitoring.inventory import SeenMetrics
from pipeline.records import Batch, Period
from pipeline.workload_names import WorkloadName

#: An idle action container uses less CPU than this.
_BUSY_CORES: Final = 0.005
_STORAGE_SETTINGS: Final = (
    "make OpenWhisk store results: set whisk.activation.disable-store-result to false, and "
    "store-blocking-result-level and store-non-blocking-result-level to STORE_ALWAYS; also check that its "
    "activation store (CouchDB or Elasticsearch) is healthy"
)


@dataclass(slots=True)
class Observations:
    """What earlier checks of one cluster have read: rows by table name, the API's objects, and the stored metrics."""

    tables: dict[str, pa.Table] = field(default_factory=dict)
    objects: ClusterObjects = field(default_factory=ClusterObjects)
    metrics: SeenMetrics = field(default_factory=SeenMetrics)

    def keep(self, collect: Callable[[], Batch]) -> Batch:
        """Run a collector, remember its rows unless a request failed, and return its batch."""
        batch = collect()
        if batch.rows is not None and batch.watermark is not None:
            self.tables[batch.table] = batch.rows
        return batch

    def rows(self, table: str, *columns: str) -> list[dict[str, Any]]:
        """Return some columns of a table, or no rows if it could not be read."""
        return list(self.tables[table].select(columns).to_pylist()) if table in self.tables else []

    def running_pods(self) -> list[dict[str, Any]]:
        """Return the pods that are running, except those on nodes that are not ready."""
        not_ready = {row["node"] for row in self.rows("nodes", "node", "ready") if not row["ready"]}
        pods = self.rows("placements", "namespace", "pod", "node", "started", "phase", "function")
        return [pod for pod in pods if pod["phase"] == "Running" and pod["node"] not in not_ready]


def check_running_pods(cluster: str, seen: Observations, window: Period, step: timedelta) -> Iterator[CheckResult]:
    """Name the nodes whose running pods have no CPU usage in Prometheus."""
    pods = [RunningPod(pod["namespace"], pod["pod"], pod["node"], pod["started"]) for pod in seen.running_pods()]
    if not pods or "windows" not in seen.tables:
        return
    missing = find_pods_without_usage(list_cpu_samples(seen.tables["windows"], window, step), pods, window, step)
    if missing is None:
        yield CheckResult(cluster, "prometheus", "running pods", "ok", "all have CPU usage")
    else:
        fix = suggest_fix("missing_usage")
        yield CheckResult(cluster, "prometheus", "running pods", "warning", missing.describe(), fix)


def check_activations(cluster: str, namespace: str, count: int, seen: Observations) -> CheckResult:
    """Report how many activations OpenWhisk lists for the last hour, and the likely cause if there are none.

    OpenWhisk can be configured not to store activation records. Functions then run although none is listed.
    """
    check = f"namespace {namespace}"
    if count:
        return CheckResult(cluster, "openwhisk", check, "ok", f"{count:,} activations in the last hour")
    pods = {
        f"{pod['namespace']}/{pod['pod']}"
        for pod in seen.running_pods()
        if pod["function"] and namespace in ("_", WorkloadName.parse(pod["function"]).namespace)
    }
    cpu = [
        row for row in seen.rows("windows", "pod", "cpu_cores") if row["pod"] in pods and row["cpu_cores"] is not None
    ]
    busy = {row["pod"] for row in cpu if row["cpu_cores"] >= _BUSY_CORES}
    message = "0 activations listed for the last hour"
    if busy or (pods and not cpu):
        number = len(busy or pods)
        state = f"{number:,} action {'pod is' if number == 1 else 'pods are'} {'busy' if busy else 'running'}"
        message += f", although {state}: OpenWhisk is probably not storing activation records"
        return CheckResult(cluster, "openwhisk", check, "warning", message, _STORAGE_SETTINGS)
    fix = "if functions did run, check OpenWhisk's settings for storing results (whisk.activation), and the clock"
    return CheckResult(cluster, "openwhisk", check, "warning", message, fix)
