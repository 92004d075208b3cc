"""The scorecard's rows for monitoring set-ups: the recording of incidents, as five of them would have stored it.

Each function takes one series of the recording, and returns its new name and labels, or None if the set-up drops it.
The labels and allow-lists follow the set-ups' default configurations. None of these systems ran.
"""

import json
import lzma
import re
import tempfile
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from benchmarks.accuracy.incident_truth import read_events, score_incidents
from benchmarks.accuracy.incidents import RECORDED_SINCE, RECORDED_UNTIL, count_false_pairs
from benchmarks.accuracy.inputs import RECORDINGS, format_period, read_series, scan_samples
from benchmarks.accuracy.scoring import Best, Score, ScorecardRow, Scores
from colocation_advisor.demo.fake_servers import list_handler, serve_json, write_kubeconfig
from colocation_advisor.demo.service_scan import LIST_PATHS
from pipeline.monitoring.inventory import EXPORTERS, Exporter

_Stored = tuple[str, dict[str, str]] | None
_Relabel = Callable[[str, dict[str, str]], _Stored]

_DIRECTORY: Final = RECORDINGS / "incidents"
_LATENCY: Final = "http_server_request_duration_seconds"
_BASIC_USAGE: Final = "container_(cpu_(usage|cfs)|fs_|network_|memory_(rss|working_set))"
_KEPT_BY_GRAFANA: Final = (
    f"{_BASIC_USAGE}|container_memory_cache|machine_memory|node_(cpu|filesystem|memory)"
    "|kube_(?!.*(exitcode|status_terminated_reason))"
)
_KUBELETSTATS: Final = {
    "container_cpu_usage_seconds_total": "k8s_pod_cpu_time_seconds_total",
    "container_memory_working_set_bytes": "k8s_pod_memory_working_set_bytes",
    "container_memory_rss": "k8s_pod_memory_rss_bytes",
}


def _store_in_grafana(name: str, labels: dict[str, str]) -> _Stored:
    if name.startswith(_LATENCY):
        return name, labels
    is_of_whole_pod = name.startswith("container_") and "image" not in labels
    if is_of_whole_pod or not re.match(_KEPT_BY_GRAFANA, name):
        return None
    if EXPORTERS[name] is Exporter.CADVISOR:
        return name, labels | {"job": "integrations/kubernetes/cadvisor", "instance": labels["node"]}
    return name, labels


def _store_in_gke(name: str, labels: dict[str, str]) -> _Stored:
    if not re.match(f"{_BASIC_USAGE}|{_LATENCY}", name):
        return None
    return name, labels | {"project_id": "shop", "location": "europe-west1", "cluster": "prod"}


def _store_in_amazon(name: str, labels: dict[str, str]) -> _Stored:
    """Keep only cAdvisor, and the applications, which have only their address."""
    if name.startswith(_LATENCY):
        anonymous = {
            label: value for label, value in labels.items() if label not in ("namespace", "pod", "container")
        }
        return name, anonymous | {"job": "pod_exporter", "clusterArn": "prod"}
    if EXPORTERS[name] is Exporter.CADVISOR:
        return name, labels | {"job": "cadvisor", "clusterArn": "prod"}
    return None


def _store_with_promoted_attributes(name: str, labels: dict[str, str]) -> _Stored:
    """Add the pod of an OpenTelemetry Collector to the series that it has scraped from exporters."""
    if name.startswith(_LATENCY):
        return name, labels | {"k8s_namespace_name": labels["namespace"], "k8s_pod_name": labels["pod"]}
    return name, labels | {"k8s_namespace_name": "opentelemetry", "k8s_pod_name": "collector-0"}


def _store_as_kubeletstats(name: str, labels: dict[str, str]) -> _Stored:
    if name.startswith(_LATENCY):
        return name, labels
    if name not in _KUBELETSTATS or "pod" not in labels or "image" in labels:
        return None
    pod = {"k8s_namespace_name": labels["namespace"], "k8s_pod_name": labels["pod"]}
    return _KUBELETSTATS[name], pod | {"k8s_node_name": labels["node"]}


@contextmanager
def _serve_api() -> Iterator[Path]:
    """Serve the objects from the end of the recording, and yield a kubeconfig."""
    objects = json.loads(lzma.decompress((_DIRECTORY / "objects.json.xz").read_bytes()))["items"]
    lists = {path: (kind, [item for item in objects if item["kind"] == kind]) for kind, path in LIST_PATHS.items()}
    with tempfile.TemporaryDirectory() as directory, serve_json(list_handler(lists, threading.Event())) as url:
        yield write_kubeconfig(Path(directory), url)


def _measure_setup(relabel: _Relabel) -> Scores:
    series = [
        (*stored, times, values)
        for name, labels, times, values in read_series(_DIRECTORY / "recording.jsonl.xz")
        if (name in EXPORTERS or name.startswith(_LATENCY)) and (stored := relabel(name, labels))
    ]
    samples = format_period(series, RECORDED_SINCE, RECORDED_UNTIL)
    with _serve_api() as kubeconfig:
        scan = scan_samples(samples, RECORDED_SINCE, RECORDED_UNTIL, kubeconfig).to_dict()
    events = read_events(_DIRECTORY / "truth.csv")
    right, wrong_accusations = score_incidents(events, scan["incidents"])
    return {
        "explained of 7": Score(sum(bool(event.culprit) for event in right), Best.HIGH),
        "wrong accusations": Score(wrong_accusations, Best.LOW),
        "false pairs": Score(count_false_pairs(events, scan), Best.LOW),
        "services with latency of 3": Score(len(scan["latency_metrics"]), Best.HIGH),
        "blind spots reported": Score(len(scan["inventory"]["blind_spots"]), Best.UNCHECKED),
    }


_SETUPS: Final[dict[str, _Relabel]] = {
    "Amazon's scraper": _store_in_amazon,
    "GKE": _store_in_gke,
    "Grafana's chart": _store_in_grafana,
    "kubeletstats": _store_as_kubeletstats,
    "promoted attributes": _store_with_promoted_attributes,
}
ROWS: Final = tuple(
    ScorecardRow(f"set-ups, recorded: {name}", partial(_measure_setup, relabel)) for name, relabel in _SETUPS.items()
)
