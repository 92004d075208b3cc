"""Parts of the small stories that an installation collects from a `SketchedCluster`."""

from dataclasses import replace
from datetime import datetime

import numpy as np

from pipeline.node_timeline import PodSeries as P
from pipeline.node_timeline import ReportedStatus
from testbed.fakes import plan_clusters
from testbed.sketches.cluster import HOG, MINUTE, STEP_S, WEB, SketchedCluster, to_time

API = "shop/deployment/api"
SEARCH = "data/deployment/search"
TRAINER = "ml/deployment/trainer"


def minutes(first: int, stop: int) -> slice:
    return slice(first * MINUTE, stop * MINUTE)


def build_api(*manifests):
    """Return the objects of a cluster of two nodes."""
    return replace(plan_clusters.build_cluster({"n1": "8", "n2": "8"}, *manifests).state, uid="uid")


def accept(workload: str, annotation: str):
    """Return the manifests of a victim that accepts some findings."""
    metadata = {"annotations": {"colocation.internal/accepted": annotation}}
    return plan_clusters.edited(plan_clusters.workload(workload, ["n1", "n2"]), metadata)


def list_firing(report: dict, minute: int) -> list[tuple[str, str]]:
    """Return the namespace and the culprit of each alert that will still fire at the next collection."""
    later = to_time((minute + 4) * MINUTE)
    firing = [
        each for each in report["alerts"] if not each["ends_at"] or datetime.fromisoformat(each["ends_at"]) > later
    ]
    return sorted((each["namespace"], each["aggressor"]) for each in firing)


def report_calls(series: list, caller: str, address: str, during: slice, added_s: float) -> list:
    """Return the client metric of a caller that makes 20 calls a second, each of 10 ms plus a delay."""
    namespace, _, name = caller.split("/")
    all_times = series[0][2]
    delay_s = np.zeros(len(all_times) + 1)
    delay_s[during] = added_s
    reported = []
    for metric, labels, times, _ in series:
        if metric == "kube_pod_info" and labels["namespace"] == namespace and labels["pod"].startswith(name):
            client = {"namespace": namespace, "pod": labels["pod"], "server_address": address}
            counts = np.full(len(times), 20.0 * STEP_S)
            totals = {"count": counts, "sum": counts * (0.01 + delay_s[np.searchsorted(all_times, times)])}
            for suffix, values in totals.items():
                reported.append((f"http_client_request_duration_seconds_{suffix}", client, times, values.cumsum()))
    return reported


def plant_upgrade() -> SketchedCluster:
    """Plant what the store of commit f786ce5e has recorded up to minute 240, and an hour more.

    A higher request has fixed api. A backup restarts web, and a trainer slows search down.
    """
    cluster = SketchedCluster(5, [WEB, API, SEARCH])
    for first in (20, 60):
        cluster.take_cpu([HOG], [API], minutes(first, first + 10), "n2", {API: 3.0})
    cluster.roll_out(API, 90 * MINUTE, cpu_request=2.0)
    for first in (110, 150, 270):
        cluster.take_cpu([HOG], [], minutes(first, first + 10), "n2")
    late = minutes(225, 260)
    cluster.take_cpu([TRAINER], [SEARCH], late, "n2", {SEARCH: 4.0})
    node, web = cluster._nodes["n1"], cluster.place(WEB, "n1")
    node.outside[P.CPU][late] = 7.4
    web[P.CPU_WAIT][late] = 0.5
    cluster.delay(WEB, late, 0.2)
    for minute in (230, 250):
        web[P.FAILED_LIVENESS][minutes(minute - 2, minute)] = 0.1
        node.end(web, minute * MINUTE, ReportedStatus.RESTARTED, 137)
    return cluster
