"""Whether every harmed team among 1,000 workloads gets an alert that leads to a plot and to an action.

Training, the plan, the server and Prometheus are real. The API server is a fake, and the windows are generated: each
of 50 aggressors has a node, on which it slows down five services. Each team follows its links with one RoleBinding.
"""

import re
import tempfile
import time
from datetime import UTC, datetime
from pathlib import Path

import httpx
import pyarrow as pa

from benchmarks.reporting import Figure
from benchmarks.serving import scenario
from benchmarks.serving.webhook import start_server
from featurestore.store.database import Store
from jobs.config import load_settings
from jobs.history.learn import run_training
from tests.support import kube_server, plan_clusters
from tests.support.alert_link import Alert, list_alerts

_SERVICES_PER_NODE = 19
_VICTIMS_PER_NODE = 5
_TEAMS = 97
_WINDOWS = """
INSERT INTO windows BY NAME
SELECT * EXCLUDE (is_busy, noise) FROM (
    SELECT $cluster AS cluster, workload, workload || node AS pod, node, '' AS node_type, 300 AS seconds,
        to_timestamp(300 * (epoch(now())::BIGINT // 300 - step)) AS "time", now() AS collected,
        md5_number(node || '/' || step // 3) % 3 = 0 AS is_busy,
        (md5_number(pod || '/' || step) % 100) / 100 AS noise,
        if(role = 'aggressor', 0.1 + 6 * is_busy::INTEGER, 0.1) AS cpu_cores, 0.1 AS cpu_request_cores,
        8 AS node_cpu_cores, if(role = 'aggressor', NULL, 3000) AS requests,
        requests * 0.02 * (1 + 0.1 * noise) * if(role = 'victim' AND is_busy, 2, 1) AS latency_sum_s,
        0.002 * (1 + noise) + if(role = 'victim' AND is_busy, 0.1, 0) AS cpu_pressure
    FROM range(1, 145) AS steps(step), pods
)
"""


def run(scale: float = 1.0) -> list[Figure]:
    """Train on twelve hours, and follow every alert."""
    pods = _place_pods(max(2, round(50 * scale)))
    harmed = {pod["workload"].partition("/")[0] for pod in pods if pod["role"] == "victim"}
    with tempfile.TemporaryDirectory() as name, kube_server.serving(_build_collections(pods)) as api:
        directory = Path(name)
        config = scenario.write_team_config(directory, "teams", api.kubeconfig(directory))
        settings = load_settings(config)
        Store(settings.store.path).write(
            lambda con: con.register("pods", pa.Table.from_pylist(pods)).execute(
                _WINDOWS, {"cluster": scenario.CLUSTER}
            )
        )
        started = time.process_time()
        run_training(settings, scenario.CLUSTER, now=lambda: datetime.now(UTC))
        training_s = time.process_time() - started
        with (
            start_server(config) as server,
            httpx.Client(base_url=f"http://127.0.0.1:{server.port}", timeout=60) as client,
        ):
            server.wait_until_idle()
            alerts = list_alerts(
                client.get("/metrics", headers={"Authorization": "Bearer admin"}).text, scenario.CLUSTER
            )
            pages = [_follow(client, alert) for alert in alerts]
    alerted = len(harmed & {alert.labels["namespace"] for alert in alerts})
    helpful = sum('class="excerpt"' in page and 'href="action?' in page for page in pages)
    leaks = 0
    for alert, page in zip(alerts, pages, strict=True):
        leaks += len(set(re.findall(r"(?:team|batch|hog)-\d+", page)) - {alert.labels["namespace"]})
    return [
        Figure("harmed namespaces with an alert", alerted, "", goal=f"all {len(harmed)}", met=alerted == len(harmed)),
        Figure(
            "alerts that lead to a plot and to an action or its obstacle",
            helpful,
            "",
            goal=f"all {len(alerts)}",
            met=helpful == len(alerts),
        ),
        Figure("alerts that lead to a command", sum("kubectl " in page for page in pages), ""),
        Figure("foreign names on those pages", leaks, "", goal="0", met=not leaks),
        Figure("CPU time of training with all plans", training_s, "s"),
    ]


def _place_pods(aggressors: int) -> list[dict[str, str]]:
    """Give each service one pod next to an aggressor, and one on a quiet node."""
    pods = []
    for node in range(aggressors):
        pods.append({"workload": f"batch-{node}/deployment/hog-{node}", "node": f"busy-{node}", "role": "aggressor"})
        for position in range(_SERVICES_PER_NODE):
            number = node * _SERVICES_PER_NODE + position
            workload = f"team-{number % _TEAMS}/deployment/web-{number}"
            role = "victim" if position < _VICTIMS_PER_NODE else "bystander"
            pods.append({"workload": workload, "node": f"busy-{node}", "role": role})
            pods.append({"workload": workload, "node": f"quiet-{number % aggressors}", "role": "bystander"})
    return pods


def _build_collections(pods: list[dict[str, str]]) -> dict[str, list[plan_clusters.Json]]:
    objects = plan_clusters.build_nodes({pod["node"]: "8" for pod in pods})
    for name in dict.fromkeys(pod["workload"] for pod in pods):
        objects += plan_clusters.workload(name, [pod["node"] for pod in pods if pod["workload"] == name])
    return plan_clusters.list_by_path(objects)


def _follow(client: httpx.Client, alert: Alert) -> str:
    headers = {"Authorization": f"Bearer {alert.labels['namespace']}"}
    return client.get(alert.link.replace("/ui/", "/v1/pages/"), headers=headers).raise_for_status().text
