"""The outlook remembers what the last four hours showed about the node n1, which has 8 cores and 32 GiB."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from colocation_advisor.cli import main
from testbed.fakes.scenarios import GIB

pytestmark = pytest.mark.slow

MINUTE = np.arange(240)
HOG = "batch/deployment/hog"
FIRST_TEN_MINUTES = MINUTE % 60 < 10


@pytest.fixture(autouse=True)
def _work_in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def web(node, slowness=1.0, **columns):
    noise = np.random.default_rng(list(node.encode())).lognormal(0, 0.03, len(MINUTE))
    latency = {"requests": 600, "latency_sum_s": 600 * 0.02 * slowness * noise}
    return {"workload": "shop/deployment/web", "pod": f"web-{node}", "node": node, **latency, **columns}


def learn(*pods):
    """Import a window for each minute in which a pod `runs`, and the pods that still run. Then train."""
    end = datetime.now(UTC).replace(second=0, microsecond=0) - timedelta(minutes=2)
    usual = {"time": pd.date_range(end=end, periods=len(MINUTE), freq="min"), "node": "n1", "runs": True}
    usual |= {"node_cpu_cores": 8, "cpu_request_cores": 0.5, "cpu_cores": 0.3, "cpu_pressure": 0.001}
    usual |= {"memory_bytes": GIB / 4, "memory_request_bytes": GIB / 4}
    nodes = sorted({pod.get("node", "n1") for pod in pods})
    agents = [{"workload": "ops/daemonset/agent", "pod": f"agent-{n}", "node": n, "cpu_cores": 0.02} for n in nodes]
    windows = pd.concat(pd.DataFrame(usual | pod) for pod in (*pods, *agents))
    windows = windows[windows.pop("runs")]
    windows.to_parquet("windows.parquet", index=False)
    running = windows.loc[windows["time"] == end, ["pod", "node", "workload"]]
    running.assign(start=end).to_parquet("placements.parquet", index=False)
    status = {"capacity": {"cpu": "8", "memory": "32Gi"}, "conditions": [{"type": "Ready", "status": "True"}]}
    items = [{"kind": "Node", "metadata": {"name": name, "uid": name}, "status": status} for name in nodes]
    Path("nodes.json").write_text(json.dumps({"kind": "List", "items": items}))
    for file in ("windows.parquet", "nodes.json", "placements.parquet"):
        assert main(["import", Path(file).stem, file, "--cluster", "c"]) == 0
    assert main(["learn"]) == 0


def list_risks(capsys, memory, name="new"):
    """Return the kind and the workload of each risk for a Deployment in shop with one pod on n1."""
    spec = {"containers": [{"name": "app", "resources": {"requests": {"memory": memory}}}], "nodeName": "n1"}
    metadata = {"name": name, "namespace": "shop"}
    deployment = {"kind": "Deployment", "metadata": metadata, "spec": {"replicas": 1, "template": {"spec": spec}}}
    Path("deployment.json").write_text(json.dumps(deployment))
    capsys.readouterr()
    assert main(["recommend", "-f", "deployment.json", "-o", "json"]) == 0
    [recommendation] = json.loads(capsys.readouterr().out)
    outlook = recommendation["outlook"]
    assert outlook["answer"] == ("risky" if outlook["risks"] else "unknown")
    return [(risk["kind"], risk["workload"]) for risk in outlook["risks"]]


@pytest.mark.extended
def test_peak_of_a_cron_job_counts_between_its_runs(capsys):
    report = {"workload": "batch/cronjob/report", "memory_bytes": 24 * GIB, "runs": FIRST_TEN_MINUTES}
    learn(web("n1"), report | {"pod": [f"report-{hour}" for hour in MINUTE // 60]})
    assert list_risks(capsys, "16Gi") == [("memory", "batch/cronjob/report")]
    assert list_risks(capsys, "7Gi") == []


@pytest.mark.extended
def test_peak_outlasts_the_pod_that_reached_it(capsys):
    names = np.where(MINUTE < 230, "hog-7d9f8c6b54-bbbbb", "hog-7d9f8c6b54-ccccc")
    learn(web("n1"), {"workload": HOG, "pod": names, "memory_bytes": GIB * (1 + 23 * FIRST_TEN_MINUTES)})
    assert list_risks(capsys, "16Gi") == [("memory", HOG)]


@pytest.mark.extended
def test_imported_pod_has_its_peak(capsys):
    learn(web("n1"), {"workload": HOG, "pod": "hog", "memory_bytes": 24 * GIB})
    assert list_risks(capsys, "16Gi") == [("memory", HOG)]


@pytest.mark.extended
def test_node_that_work_outside_pods_fills_is_a_risk_for_its_victim(capsys):
    is_full = MINUTE >= 180
    busy = {"node_busy_ratio": 0.08 + 0.92 * is_full}
    slow = web("n1", 1 + 4.0 * is_full, cpu_pressure=0.001 + 0.6 * is_full, **busy)
    learn({"workload": HOG, "pod": "hog", **busy}, slow, web("n2", node_busy_ratio=0.04))
    assert list_risks(capsys, "1Gi", "web") == [("node", "")]
    assert list_risks(capsys, "1Gi") == []
