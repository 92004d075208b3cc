"""The plan for each hard case is followed to the letter on a real control plane, and then undone.

A result is *harmful* if a command fails, a pod stays Pending, a service is down or the judge finds a fault. It is
*useless* if the cause remains after the manager has applied its manifests again. Otherwise it is *right*.
"""

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from colocation_advisor.scanner.connection import read_cluster
from colocation_advisor.scanner.options import ScanSettings
from diagnosis.findings.ranking import Evidence, build_findings
from featurestore.arrow_conversion import to_frame
from featurestore.records.actions import Action
from interference.loss.attribution import list_causes
from interference.loss.windows import measure_windows
from interference.windows.analysis import analyze_windows
from pipeline.objects.cluster_state import ClusterState
from pipeline.records import Period
from testbed.programs.cluster import Cluster
from testbed.programs.control_plane import PROGRAMS, start_control_plane
from tests.support.functions.history import BEGIN
from tests.support.real_cluster.plan_judge import judge_action, limits_of
from tests.support.real_cluster.plan_outcomes import GeneratedCluster
from tests.support.real_cluster.plan_scenarios import (
    CONTEXT,
    Json,
    Scenario,
    find,
    measure_throttling,
    nodes_of,
    pods_of,
    request_of,
    simulate_windows,
    web,
    worker,
)
from tests.support.real_cluster.plan_stage import Stage
from tests.support.services.assessments import complete_findings

pytestmark = [pytest.mark.cluster, pytest.mark.extended]

ALL = tuple(range(6))
#: A victim on every node, which a separation has to squeeze together.
everywhere = partial(web, nodes=ALL)
HYPER_THREADS = Scenario(everywhere(), worker(nodes=ALL, request=8, cores=24), "hyper-threads", node_cores=64)
THROTTLED = web(request=0.5, limit=2)

CASES = {
    "queue worker": Scenario(web(), worker(nodes=ALL)),
    "consumer within its request": Scenario(everywhere(request=0.25), worker(request=12)),
    "critical aggressor": Scenario(everywhere(), worker(priority="system-cluster-critical")),
    "CronJob with little slack": Scenario(web(), worker(kind="CronJob", request=8, busy_share=0.8)),
    "GOMAXPROCS": Scenario(web(), worker(request=12, reads_request=True)),
    "exclusive cores": Scenario(web(), worker(request=12, is_guaranteed=True), "caches"),
    "KEDA by queue": Scenario(web(), worker(request=8, scaler="keda-queue")),
    "Karpenter": Scenario(web(), worker(request=10), has_karpenter=True),
    "busy worker with an HPA": Scenario(web(), worker(nodes=ALL, request=12, scaler="cpu", busy_share=0.8), "caches"),
    "other context": Scenario(),
    "Helm": Scenario(web(manager="helm", scaler="cpu"), worker(nodes=ALL, manager="helm")),
    "one replica with Recreate": Scenario(web(nodes=(0,), recreates=True)),
    "throttled and Guaranteed": Scenario(web(request=2, cores=1.8, is_guaranteed=True), worker(cores=2), "limit"),
    "Argo CD": Scenario(web(manager="argo"), worker(nodes=ALL, manager="argo")),
    "Flux": Scenario(web(manager="flux"), worker(manager="flux")),
    "VPA of the victim": Scenario(everywhere(request=0.5, admitted_request=1, has_vpa=True), worker(nodes=ALL)),
    "32 idle CPUs": replace(HYPER_THREADS, idle_cores=32),
    "19 idle CPUs": replace(HYPER_THREADS, idle_cores=19),
    "slow node with a budget": Scenario(
        web(), worker(cores=1, budget=0), "slow-node", web(name="cart"), idle_cores=10
    ),
    "expendable archiver": Scenario(web(), worker(priority="expendable")),
    "caches": Scenario(cause="caches"),
    "KEDA by CPU": Scenario(web(scaler="keda-cpu"), worker(scaler="keda-cpu")),
    "database as aggressor": Scenario(web(), worker(kind="StatefulSet", has_port=True)),
    "single database as victim": Scenario(web(kind="StatefulSet", nodes=(0,))),
    "aggressor in kube-system": Scenario(web(), worker(namespace="kube-system")),
    "pinned victim with an HPA": Scenario(web(scaler="cpu", is_pinned=True), worker(is_pinned=True)),
    "BestEffort victim": Scenario(web(request=0, is_pinned=True), worker(is_pinned=True)),
    "19 idle CPUs with pressure metrics": replace(HYPER_THREADS, idle_cores=19, has_pressure=True),
    "misread requests": Scenario(web(request=0.5), worker(nodes=ALL), reported_requests=(1.49, 7.73)),
    "VPA of the aggressor": Scenario(
        web(request=0.5), worker(request=0.5, admitted_request=3.5, cores=3, has_vpa=True), nodes=4, node_cores=8
    ),
    "injected sidecar": Scenario(replace(THROTTLED, sidecar="injected"), cause="sidecar-limit"),
    "native sidecar": Scenario(replace(THROTTLED, sidecar="native"), cause="sidecar-limit"),
    "Rollout": Scenario(web(kind="Rollout", sidecar="ordinary"), worker(nodes=ALL)),
    "pod-level request": Scenario(web(has_pod_resources=True, scaler="cpu"), worker(nodes=ALL)),
    "pod-level limit": Scenario(replace(THROTTLED, has_pod_resources=True), cause="limit"),
    "throttled under a VPA": Scenario(replace(THROTTLED, admitted_request=0.6, has_vpa=True), cause="limit"),
    "waiting despite idle CPUs": Scenario(
        web(scaler="keda-cpu"), worker(nodes=ALL, cores=24), node_cores=64, idle_cores=19, has_pressure=True
    ),
    "slow node with the victims' budgets": Scenario(
        web(nodes=(0, 1, 2), budget=0),
        worker(cores=1),
        "slow-node",
        web(name="cart", nodes=(0, 1, 2), budget=0),
        idle_cores=10,
    ),
    "node pool": Scenario(
        everywhere(), worker(nodes=ALL[:4], selects_pool=True), "caches", node_cores=32, has_karpenter=True, zones=2
    ),
    "zonal disks": Scenario(
        web(kind="StatefulSet", nodes=(0, 1), claim="log"), worker(kind="StatefulSet", claim="log"), "caches", zones=2
    ),
    "little room for the next rollout": Scenario(web(nodes=(0, 1)), worker(request=6), nodes=2),
}


@pytest.fixture(scope="module")
def stage(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    """A cluster of its own, because controllers would disturb the other tests."""
    home = tmp_path_factory.mktemp("plan-cluster")
    with start_control_plane(home, controllers=True) as control_plane:
        cluster = Cluster(control_plane.kubeconfig, "")
        with Stage(cluster, PROGRAMS, tmp_path_factory.mktemp("user")).install() as installed:
            yield installed


def find_peak_demand(scenario: Scenario, objects: Sequence[Json]) -> float:
    demand = Counter()
    for app in scenario.apps:
        for node in nodes_of(objects, app):
            demand[node] += app.cores
    return max(demand.values())


def has_helped(scenario: Scenario, before: Sequence[Json], after: Sequence[Json]) -> bool:
    victim = scenario.victim
    if container := scenario.throttled_container:
        old_limit = limits_of(pods_of(before, victim)[0])[container]
        return all(limits_of(pod)[container] >= 1.5 * old_limit for pod in pods_of(after, victim))
    if scenario.cause == "slow-node":
        return all("n0" not in nodes_of(after, each) for each in scenario.victims)
    if set(nodes_of(after, victim)).isdisjoint(nodes_of(after, scenario.aggressor)):
        return True

    def weight(objects: Sequence[Json]) -> float:
        rival = max(map(request_of, pods_of(objects, scenario.aggressor)))
        return min(map(request_of, pods_of(objects, victim))) / rival

    return scenario.cause == "waiting" and weight(after) > 1.5 * weight(before)


def without_empty(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(without_empty, value))
    if not isinstance(value, dict):
        return value
    pruned = {key: without_empty(each) for key, each in value.items()}
    return {key: each for key, each in pruned.items() if each != {} and not key.endswith("restartedAt")}


def specs_of(objects: Sequence[Json]) -> list[Json]:
    return [without_empty(each["spec"]) for each in objects if each["kind"] != "Pod"]


def try_in_place(stage: Stage, action: Action) -> None:
    name = action.try_first.target.rpartition("/")[2]
    pod = find(stage.read(), "Pod", name)
    stage.run(action.try_first.command)
    assert request_of(find(stage.read(), "Pod", name)) > request_of(pod)
    stage.run(action.try_first.undo)
    assert find(stage.read(), "Pod", name)["spec"] == pod["spec"]


def follow(stage: Stage, scenario: Scenario, action: Action) -> list[str]:
    """Carry out an action, and return its faults."""
    if action.try_first:
        try_in_place(stage, action)
    before = stage.read()
    for change in action.changes:
        stage.follow(change)
    stage.settle()
    return judge_action(scenario, action, before, stage.read())


@pytest.mark.parametrize("name", CASES)
def test_plan_is_right(name: str, stage: Stage) -> None:
    scenario = CASES[name]
    stage.set_up(scenario)
    before = stage.read()
    sources = stage.sources

    def read_state() -> ClusterState:
        return read_cluster(ScanSettings(kubeconfig=stage.kubeconfig, context=CONTEXT), BEGIN).read_state()

    windows = simulate_windows(scenario, before)
    analysis = analyze_windows(windows, [])
    pairs = to_frame(analysis.pairs)
    workloads = to_frame(analysis.workload_assessments)
    loss = measure_windows(windows, analysis.slices[0], list_causes(pairs, workloads))
    period = Period(BEGIN, max(windows["time"].to_pylist()))
    evidence = Evidence(pairs=pairs, workloads=workloads, node_causes=analysis.node_causes, loss=loss, period=period)
    findings = build_findings(evidence)
    scan = partial(complete_findings, findings, windows, read_state, partial(measure_throttling, scenario), evidence)
    plan = scan().plan

    faults = [fault for action in plan for fault in follow(stage, scenario, action)]
    stage.sync()
    if scenario.victim.has_vpa:
        stage.restart(scenario.victim)
    stage.settle()
    after = stage.read()
    for app, ready in stage.fewest_ready.items():
        needed = 1 if app.budget is None else len(app.nodes) - app.budget
        if ready < needed and app.kind in ("Deployment", "StatefulSet"):
            faults.append(f"downtime: {app.key}")
    if find_peak_demand(scenario, after) > 1.15 * scenario.node_cores:
        faults.append("overfull")
    assert not faults, "harmful"
    assert has_helped(scenario, before, after), "useless"
    assert not [action.title for action in scan().plan if action.changes], "a second scan asks for more"

    if "next rollout" in name:
        stage.restart(scenario.aggressor)
    changes = [change for action in plan for change in action.changes]
    if all(change.command or change.manager for change in changes):
        for change in reversed(changes):
            if change.command:
                stage.run(change.undo)
        stage.sources = sources
        stage.sync()
        assert specs_of(stage.read()) == specs_of(before)
        assert not stage.list_cordoned()


def test_plan_harms_no_generated_cluster_and_helps_most(stage: Stage) -> None:
    """For a larger sample, set COLOCATION_PLAN_SEEDS=1000:1060 and pass -s."""
    verdicts = []
    for seed in range(*map(int, os.environ.get("COLOCATION_PLAN_SEEDS", "0:4").split(":"))):
        verdicts.append(GeneratedCluster(stage, seed).judge_plan())
        print(verdicts[-1])  # noqa: T201
    assert not [verdict for verdict in verdicts if verdict.harm], "harmful"
    assert not [verdict for verdict in verdicts if verdict.has_changes and not verdict.is_helpful], "useless"
    helped = sum(verdict.is_helpful for verdict in verdicts)
    missed = sum(bool(verdict.missed_remedy) for verdict in verdicts)
    assert helped >= 0.8 * (helped + missed)
