"""Traced functions belong to the workloads whose pods ran them: for loss, problems, advice and access."""

import json
from collections import defaultdict
from datetime import timedelta

import pytest

from diagnosis.problems import published
from diagnosis.team_access.namespaces import Namespace, restrict_snapshot
from interference.registry.snapshot_file import load_snapshot
from tests.support.functions.traced_cluster import TracedCluster
from tests.support.functions.traces import (
    CULPRIT,
    START,
    VICTIM,
    describe_function,
    name_pod,
    resource,
    simulate_runs,
)

pytestmark = pytest.mark.slow
VICTIM_WORKLOAD, CULPRIT_WORKLOAD = "shop/deployment/thumbnail", "media/deployment/transcode"
NODES = "---\n".join(
    f"kind: Node\nmetadata: {{name: {name}, labels: {{kubernetes.io/hostname: {name}}}}}\nstatus:\n"
    "  allocatable: {cpu: '4', memory: 16Gi, pods: '110'}\n  conditions: [{type: Ready, status: 'True'}]\n"
    for name in ("node-1", "node-2")
)
#: Three victims with the same runs: their spans' resources, their workloads, and their next pod's owner and labels.
PLATFORMS = {
    "deployment": (
        lambda node: resource(
            "web", pod=f"web-6d5f8c7b9d-x2k4{node[-1] * 2}", node=node, more={"k8s.deployment.name": "web"}
        ),
        "shop/deployment/web",
        "web-7f6d5c4b8",
        {"pod-template-hash": "7f6d5c4b8"},
    ),
    "knative": (
        lambda node: resource("resize", pod=f"resize-0000{node[-1]}-deployment-6d5f8c7b9d-x2k4p", node=node),
        "shop/service/resize",
        "resize-00003-deployment-7f6d5c4b8",
        {"pod-template-hash": "7f6d5c4b8", "serving.knative.dev/service": "resize"},
    ),
    "openfaas": (
        lambda node: resource(
            "figlet", namespace="openfaas-fn", pod=name_pod("/figlet", node), node=node, more={"faas.name": "figlet"}
        ),
        "openfaas-fn/deployment/figlet",
        "figlet-7f6d5c4b8",
        {"pod-template-hash": "7f6d5c4b8", "faas_function": "figlet"},
    ),
}


@pytest.fixture(scope="module", params=PLATFORMS)
def platform(request, tmp_path_factory):
    describe_victim, *rest = PLATFORMS[request.param]
    cluster = TracedCluster(tmp_path_factory.mktemp(request.param))
    cluster.import_runs(
        simulate_runs(),
        lambda function, node: describe_victim(node) if function == VICTIM else describe_function(function, node),
    )
    cluster.import_text("nodes", NODES)
    running = f"{name_pod(CULPRIT, 'node-1')},node-1,{CULPRIT_WORKLOAD},{START.isoformat()}"
    cluster.import_text("placements", f"pod,node,workload,start\n{running}\n")
    cluster.run("learn")
    return cluster, *rest


def recommend(cluster, namespace, owner, labels):
    owners = [{"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": owner, "uid": "u", "controller": True}]
    metadata = {"name": f"{owner}-bcdfg", "namespace": namespace, "labels": labels, "ownerReferences": owners}
    pod = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata,
        "spec": {"containers": [{"name": "c", "image": "i"}]},
    }
    (cluster.home / "pod.json").write_text(json.dumps(pod))
    [advice] = cluster.read_json("recommend", "-f", "pod.json")
    return advice


def test_new_pod_gets_advice_without_a_label_setting(platform):
    cluster, workload, owner, labels = platform
    advice = recommend(cluster, workload.partition("/")[0], owner, labels)
    assert advice["function"] == workload
    assert (advice["nodes"][0]["name"], advice["outcome"]) == ("node-2", "patched")
    assert '"NotIn", "values": ["node-1"]' in json.dumps(advice["patch"])


def test_pod_of_another_namespace_cannot_claim_the_name(platform):
    cluster, workload, owner, labels = platform
    [(function, _)] = cluster.query("SELECT victim, aggressor FROM pairs WHERE verdict = 'found'")
    claims = dict(zip(("openwhisk/namespace", "openwhisk/action"), function.split("/"), strict=True))
    for namespace in ("other", "openwhisk"):
        advice = recommend(cluster, namespace, owner, labels | claims)
        assert advice["function"] != workload
        assert "transcode" not in json.dumps([advice["reasons"], advice["avoided"], advice["patch"]])


def test_problem_names_the_workloads_and_a_team_sees_its_own(platform):
    cluster, workload, *_ = platform
    [problem] = cluster.read_findings()["problems"]
    assert (problem["culprits"], problem["victims"]) == ([CULPRIT_WORKLOAD], [workload])
    snapshot = load_snapshot(next(cluster.home.glob("*.snapshot")))
    team = restrict_snapshot(snapshot, Namespace(snapshot, "c", workload.partition("/")[0], is_strict=True))
    assert workload in team["functions"]["function"].to_pylist()
    findings = published.read_findings(team, "c")
    assert [finding.victim for finding in findings.findings] == [workload]
    assert "transcode" not in repr(findings) + repr({name: table.to_pylist() for name, table in team.tables.items()})
    stranger = restrict_snapshot(snapshot, Namespace(snapshot, "c", "other", is_strict=True))
    assert not any(len(stranger[name]) for name in ("functions", "pairs", "hourly_loss"))


def write_windows(runs, latency_until_ms):
    """Sum the runs by pod and minute, as Prometheus would. The culprit uses four cores, and others one."""
    sums = defaultdict(lambda: [0, 0.0])
    for run in runs:
        cell = sums[int(run.start_ms // 60_000), run.function, run.node]
        cell[0] += 1
        cell[1] += (run.end_ms - run.start_ms) / 1000
    lines = ["time,workload,pod,node,requests,latency_sum_s,cpu_cores"]
    for minute in range(max(sums)[0] + 1):
        for function, node in {key[1:] for key in sums}:
            count, busy_s = sums.get((minute, function, node), (0, 0.0))
            latency = f"{count},{busy_s}" if function == VICTIM and minute * 60_000 < latency_until_ms else ","
            time = (START + timedelta(minutes=minute)).isoformat()
            cores = busy_s / 60 * (4 if function == CULPRIT else 1)
            lines.append(
                f"{time},{function.replace('/', '/deployment/')},{name_pod(function, node)},{node},{latency},{cores}"
            )
    return "\n".join(lines)


@pytest.mark.extended
def test_adding_traces_neither_doubles_a_delay_nor_changes_the_problem(tmp_path):
    runs = simulate_runs(minutes=300, burst_minutes=7)
    cluster = TracedCluster(tmp_path)
    cluster.import_text("windows", write_windows(runs, latency_until_ms=4 * 3_600_000))
    cluster.run("learn")
    by_hour = "SELECT hour::VARCHAR, sum(request_s) FROM hourly_loss WHERE request_s > 0 GROUP BY ALL"
    before = cluster.query(by_hour)
    [problem] = cluster.read_findings()["problems"]
    assert (problem["culprits"], len(before)) == ([CULPRIT_WORKLOAD], 4)

    cluster.import_runs(runs)
    cluster.run("learn")
    assert [each["id"] for each in cluster.read_findings()["problems"]] == [problem["id"]]
    *measured_twice, (_, traced_s) = cluster.query(by_hour)
    # The usual level of the last of these hours also depends on the next one.
    assert dict(measured_twice) == pytest.approx(dict(before), rel=0.02)
    # Alone, a run takes 1.003 s on average.
    last_hour = [run for run in runs if run.function == VICTIM and run.start_ms >= 4 * 3_600_000]
    assert traced_s == pytest.approx(sum((run.end_ms - run.start_ms) / 1000 - 1.003 for run in last_hour), rel=0.25)
    usage = dict(cluster.query("SELECT workload, cpu_cores FROM profiles"))
    assert (usage[CULPRIT], usage[VICTIM]) == (pytest.approx(4, rel=0.2), pytest.approx(1, rel=0.2))
