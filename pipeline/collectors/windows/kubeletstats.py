"""The usage of pods from the OpenTelemetry Collector's ``kubeletstats`` receiver, for servers without cAdvisor's."""

from typing import Final

from pipeline.collectors.usage_query_runner import VIRTUAL_INTERFACES
from pipeline.collectors.windows.counters import Aggregation, WindowReader, WindowValues
from pipeline.collectors.windows.provenance import ORIGIN_LABELS
from pipeline.monitoring.promql import Counter, build_selector
from pipeline.records import Series

PREFIX: Final = "k8s_pod_"
NAMESPACE: Final = "k8s_namespace_name"
POD: Final = "k8s_pod_name"
NODE: Final = "k8s_node_name"
#: The labels that identify a pod on a node, and the source of its series.
LABELS: Final = (*ORIGIN_LABELS, NAMESPACE, POD, NODE)
#: Selects the series that name their pod.
OF_PODS: Final = f'{POD}!=""'

#: For each spelling of the CPU time, that of the memory and of the network traffic. Exporters may omit suffixes.
SPELLINGS: Final = {
    "k8s_pod_cpu_time_seconds_total": ("k8s_pod_memory_working_set_bytes", "k8s_pod_network_io_bytes_total"),
    "k8s_pod_cpu_time_total": ("k8s_pod_memory_working_set", "k8s_pod_network_io_total"),
    "k8s_pod_cpu_time": ("k8s_pod_memory_working_set", "k8s_pod_network_io"),
}


def read_column(reader: WindowReader, column: str, cpu_metric: str, match: str) -> WindowValues:
    """Read one column of the windows, or nothing if the receiver lacks it. Raises `SourceError` if a query fails."""
    memory, network = SPELLINGS[cpu_metric]
    per_pod = [Aggregation("max", (*LABELS, "interface", "direction")), Aggregation("sum", LABELS)]
    if column == "cpu_cores":
        selector = build_selector(cpu_metric, match, OF_PODS)
        return reader.read_rates([Counter(selector)], per_pod, precise=True)
    if column == "memory_bytes":
        return reader.read_peaks(build_selector(memory, match, OF_PODS), per_pod)
    if column == "network_bytes_per_s":
        selector = build_selector(network, match, OF_PODS, f'interface!~"{VIRTUAL_INTERFACES}"')
        return reader.read_rates([Counter(selector)], per_pod)
    return {}


def translate_metric(cadvisor_metric: str, cpu_metric: str) -> str:
    """Return the receiver's name for the CPU time or memory of a whole pod, or "" for any other metric."""
    working_set, _ = SPELLINGS[cpu_metric]
    names = {
        "container_cpu_usage_seconds_total": cpu_metric,
        "container_memory_working_set_bytes": working_set,
        "container_memory_rss": working_set.replace("working_set", "rss"),
    }
    return names.get(cadvisor_metric, "")


def translate_series(series: Series) -> Series:
    """Label a series like cAdvisor's for a whole pod."""
    labels = {"namespace": series.labels.get(NAMESPACE, ""), "pod": series.labels.get(POD, "")}
    return Series(labels, series.times, series.values)


def build_cluster_query(cpu_metric: str, match: str) -> str:
    """Return a query whose labels tell clusters apart. The series' other labels describe workloads."""
    selector = build_selector(cpu_metric, match, OF_PODS)
    return f"count by (job, instance, cluster, k8s_cluster_name, k8s_cluster_uid, {NODE}) ({selector})"
