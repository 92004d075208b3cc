"""Size of the web UI's pages for 1,000 workloads, and the webhook's latency while two users browse without a pause.

The server runs on one core. Its store has 30 days of five-minute windows, and each page shows all of them. One user
is an operator, and the other has a RoleBinding in one of 40 namespaces.
"""

import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import duckdb
import httpx
import pyarrow as pa

from benchmarks.reporting import ROUNDS, Figure
from benchmarks.serving import cpu_affinity, scenario
from benchmarks.serving.client import Client, Workload, unpatched_figure
from benchmarks.serving.webhook import start_server
from colocation_advisor.server.auth import NAMESPACE_PAGES
from diagnosis.problems.published import encode_plan, rank_model
from featurestore.snapshot import Snapshot
from featurestore.store.engine.database import Store
from interference.registry.snapshot_file import write_snapshot
from testbed.fakes import kube_server

MAX_PAGE_KB = 1000
MAX_WEBHOOK_MS = 250
PAGES = (
    "overview",
    "workloads",
    f"workload?name={scenario.function_name(0)}",
    "nodes",
    "node?name=node-00000",
    "placement",
    "requirements",
    "health",
    "api",
)
_TEAM = "team00"
_WINDOWS = """
INSERT INTO windows BY NAME
SELECT cluster, function AS workload, pod, node, '' AS node_type, 300 AS seconds,
    to_timestamp(300 * (epoch(now())::BIGINT // 300 - step)) AS "time",
    random() AS cpu_cores, 100 AS requests, 1 + random() AS latency_sum_s, now() AS collected
FROM range(30 * 288) AS steps(step), pods
"""
_LOSS = """
SELECT cluster, victim, aggressor, 'windows' AS source, 'neighbour' AS cause, '' AS node, 'cpu' AS resource,
    to_timestamp(3600 * (epoch(now())::BIGINT // 3600 - step)) AS hour, hour AS last_seen, random() AS request_s
FROM pairs, range(1, 30 * 24) AS steps(step) WHERE verdict = 'found'
"""


def build_snapshot(workloads: int) -> Snapshot:
    """Return a snapshot with three pods, ten estimated pairs and about two findings for each workload."""
    snapshot = scenario.build_snapshot(workloads // 10, 3 * workloads, workloads, pairs=10 * workloads)
    summaries = scenario.build_table(
        "workload_summaries",
        workloads,
        cluster=[scenario.CLUSTER] * workloads,
        workload=[scenario.function_name(number) for number in range(workloads)],
        interference_class=["unknown"] * workloads,
    )
    plan = encode_plan(rank_model(snapshot, scenario.CLUSTER))
    plans = scenario.build_table("plans", 1, cluster=[scenario.CLUSTER], document=[plan])
    return replace(snapshot, tables={**snapshot.tables, "workload_summaries": summaries, "plans": plans})


def add_month(snapshot: Snapshot) -> Snapshot:
    """Add 30 days of hourly loss for each finding, and give each function a Kubernetes namespace."""
    loss = duckdb.connect().register("pairs", snapshot["pairs"]).sql(_LOSS).to_arrow_table()
    schema = snapshot["hourly_loss"].schema
    columns = {name: loss[name] if name in loss.column_names else pa.nulls(len(loss)) for name in schema.names}
    names = snapshot["functions"]["function"].to_pylist()
    namespaces = [name.partition("/")[0] for name in names]
    origins = scenario.build_table(
        "function_origins", len(names), cluster=[scenario.CLUSTER] * len(names), function=names, namespace=namespaces
    )
    return replace(
        snapshot,
        tables={**snapshot.tables, "hourly_loss": pa.table(columns).cast(schema), "function_origins": origins},
    )


@contextmanager
def serve_month(workloads: int) -> Iterator[Client]:
    """Run a server with 30 days of history. A token is the name of a team's namespace, or ``admin``."""
    snapshot = add_month(build_snapshot(workloads))
    with tempfile.TemporaryDirectory() as name, cpu_affinity.avoid_server_core(), kube_server.serving() as api:
        directory = Path(name)
        write_snapshot(snapshot, directory / "ui.snapshot")
        Store(directory / "ui.db").write(lambda con: con.register("pods", snapshot["placements"]).execute(_WINDOWS))
        config = scenario.write_team_config(directory, "ui", api.kubeconfig(directory))
        with start_server(config) as client:
            client.wait_until_idle()
            yield client


def run(scale: float = 1.0, rounds: int = ROUNDS) -> list[Figure]:
    """Let each user open every page once per round."""
    workloads = max(20, int(1000 * scale))
    reviews = Workload(scenario.review_templates(range(workloads), 2), 2)
    latencies: list[float] = []
    with serve_month(workloads) as client, ThreadPoolExecutor() as pool:
        users = [pool.submit(_browse, client.port, rounds, namespace) for namespace in ("", _TEAM)]
        while not all(user.done() for user in users):
            latencies += client.send_reviews(reviews, [len(latencies) % workloads])
    responses = [response for user in users for response in user.result()]
    size_kb = max(len(response.content) for response in responses) / 1000
    of_operator, of_team = (max(user.result(), key=lambda response: response.elapsed) for user in users)
    slowest_ms = 1000 * max(latencies)
    return [
        Figure("largest page", size_kb, "kB", goal=f"<= {MAX_PAGE_KB} kB", met=size_kb <= MAX_PAGE_KB),
        Figure("slowest page of the operator", of_operator.elapsed.total_seconds(), "s", note=of_operator.url.path),
        Figure("slowest page of the team", of_team.elapsed.total_seconds(), "s", note=of_team.url.path),
        Figure(
            "slowest webhook request",
            slowest_ms,
            "ms",
            goal=f"<= {MAX_WEBHOOK_MS} ms",
            met=slowest_ms <= MAX_WEBHOOK_MS,
            note=f"{len(latencies):,} requests",
        ),
        unpatched_figure(client, "while users browse"),
    ]


def _browse(port: int, rounds: int, namespace: str) -> list[httpx.Response]:
    query = {"since": "30d"}
    pages = list(map(httpx.URL, PAGES))
    if namespace:
        query["namespace"] = namespace
        pages = [page for page in pages if page.path in NAMESPACE_PAGES]
    headers = {"Authorization": f"Bearer {namespace or 'admin'}"}
    with httpx.Client(base_url=f"http://127.0.0.1:{port}/v1/pages", headers=headers, timeout=60) as client:
        return [client.get(page.copy_merge_params(query)).raise_for_status() for page in pages * rounds]
