"""The predicted rollouts follow the documented rules of the controllers and of kube-scheduler."""

import pytest
from msgspec.structs import replace

from pipeline.records import KubeContext, Taint
from remedies.model.cluster import Cluster
from remedies.model.patches import apply_patch
from remedies.model.rollout import count_replicas, evict, find_tie_to_node, roll_out
from remedies.model.scores import PREFERRED
from rules.affinity.replica_spreading import ZONE
from testbed.fakes.plan_clusters import (
    HOG,
    HOSTNAME,
    WEB,
    Json,
    build_cluster,
    build_nodes,
    container,
    edited,
    read_state,
    with_state,
    workload,
)

JOB = "batch/cronjob/report"
TWO = {"n1": "4", "n2": "4"}
THREE = {"n1": "4", "n2": "4", "n3": "4"}


def occupy(node: str, cores: str = "1", **spec: object) -> list[Json]:
    return workload(HOG, [node], container(request=cores), **spec)


def prefer_node(node: str, weight: int = 1) -> Json:
    preference = {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [node]}]}
    return {"nodeAffinity": {PREFERRED: [{"weight": weight, "preference": preference}]}}


def prefer_pods(kind: str, app: str) -> Json:
    term = {"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": HOSTNAME, "namespaces": ["batch", "shop"]}
    return {kind: {PREFERRED: [{"weight": 1, "podAffinityTerm": term}]}}


def change_nodes(cluster: Cluster, **fields: Json) -> Cluster:
    return cluster.with_nodes([replace(node, **fields.get(node.name, {})) for node in cluster.state.nodes])


def predict(cluster: Cluster, name: str = JOB, avoid: tuple[str, ...] = (), **spec: object) -> set[str]:
    """Return the possible placements, each as its sorted nodes."""
    pod = apply_patch(cluster.next_pod(name), {"spec": spec})
    return {" ".join(sorted(result.nodes_of(name))) for result in roll_out(cluster, name, pod, avoid)}


@pytest.mark.parametrize(("occupied", "free"), [("n1", "n2"), ("n2", "n1")])
class TestScores:
    def test_least_allocated_node_wins(self, occupied: str, free: str) -> None:
        assert predict(build_cluster(TWO, workload(JOB, []), occupy(occupied))) == {free}

    @pytest.mark.parametrize("minor_version", [35, 36])
    def test_from_1_36_only_the_change_of_balance_counts(self, occupied: str, free: str, minor_version: int) -> None:
        """The nodes are at 10 and 60 %, and at 42 and 42 %. The first has 7 points more room, and 25 less balance."""
        memory = build_cluster(TWO).state.nodes[0].allocatable["memory"]

        def fill(name: str, node: str, cores: str, memory_share: float) -> list[Json]:
            requests = {"cpu": cores, "memory": str(int(memory_share * memory))}
            return workload(name, [node], {"name": "app", "resources": {"requests": requests}})

        residents = fill(HOG, occupied, "400m", 0.6) + fill(WEB, free, "1680m", 0.42)
        nodes = build_nodes(TWO)
        nodes[0]["status"]["nodeInfo"] = {"kubeletVersion": f"v1.{minor_version}.1-eks-1"}
        job = workload(JOB, [], container(request="10m"))
        cluster = Cluster.load(read_state([*job, *residents, *nodes], KubeContext("prod")))
        assert predict(cluster) == {occupied if minor_version == 36 else free}

    def test_balance_decides_between_equally_allocated_nodes(self, occupied: str, free: str) -> None:
        balanced = {"name": "app", "resources": {"requests": {"cpu": "1", "memory": "2Gi"}}}
        cluster = build_cluster(TWO, workload(JOB, []), occupy(occupied, "2"), workload(WEB, [free], balanced))
        assert predict(cluster) == {free}

    def test_any_affinity_outweighs_free_room(self, occupied: str, free: str) -> None:
        cluster = build_cluster(TWO, workload(JOB, []), occupy(occupied, "3"))
        assert predict(cluster, affinity=prefer_node(occupied)) == {occupied}
        assert predict(cluster, affinity=prefer_pods("podAffinity", "hog")) == {occupied}

    def test_node_and_pod_affinity_have_equal_weight(self, occupied: str, free: str) -> None:
        cluster = build_cluster(TWO, workload(JOB, []), occupy(occupied))
        assert predict(cluster, affinity=prefer_node(occupied, 100) | prefer_pods("podAntiAffinity", "hog")) == {free}
        assert predict(cluster, affinity=prefer_node(free) | prefer_pods("podAffinity", "hog")) == {free}

    def test_terms_of_running_pods_count_too(self, occupied: str, free: str) -> None:
        for app, node in (("report", occupied), ("other", free)):
            hog = occupy(occupied, affinity=prefer_pods("podAffinity", app))
            assert predict(build_cluster(TWO, workload(JOB, []), hog)) == {node}

    def test_soft_taint_outweighs_one_affinity_unless_tolerated(self, occupied: str, free: str) -> None:
        cluster = build_cluster(TWO, workload(JOB, []), occupy(occupied), workload(WEB, [free]))
        cluster = change_nodes(cluster, **{free: {"taints": (Taint("spot", "PreferNoSchedule"),)}})
        assert predict(cluster, affinity=prefer_node(free)) == {occupied}
        assert predict(cluster, affinity=prefer_node(free) | prefer_pods("podAffinity", "web")) == {free}
        assert predict(cluster, tolerations=[{"operator": "Exists"}]) == {free}

    def test_near_tie_goes_to_the_node_to_avoid(self, occupied: str, free: str) -> None:
        """Each 40m of four cores costs one point."""
        assert predict(build_cluster(TWO, workload(JOB, []), occupy(occupied, "120m")), avoid=(HOG,)) == {occupied}
        assert predict(build_cluster(TWO, workload(JOB, []), occupy(occupied, "160m")), avoid=(HOG,)) == {free}

    @pytest.mark.parametrize(("cores", "spreads"), [("2600m", True), ("3", False)])
    def test_default_spread_is_worth_68_points(self, occupied: str, free: str, cores: str, spreads: bool) -> None:
        """The nodes cost round(log 4 + 2) = 3 and 2, so they score 66 and 100, with the weight 2."""
        cluster = build_cluster(TWO, workload(WEB, TWO, container(request="1m")), occupy(occupied, cores))
        assert predict(cluster, WEB) == {"n1 n2" if spreads else f"{free} {free}"}

    def test_declared_spread_replaces_the_default(self, occupied: str, free: str) -> None:
        web = edited(workload(WEB, TWO), strategy={"type": "Recreate"})
        spread = {"topologyKey": HOSTNAME, "maxSkew": 1, "whenUnsatisfiable": "ScheduleAnyway"}
        spread["labelSelector"] = {"matchLabels": {"app": "web"}}
        cluster = build_cluster(TWO, web, occupy(occupied, "3500m"))
        assert predict(cluster, WEB, topologySpreadConstraints=[spread]) == {"n1 n2"}


@pytest.mark.parametrize(
    ("kind", "spec", "expected"),
    [
        ("deployment", {}, (3, 2)),
        ("deployment", {"strategy": {"type": "Recreate"}}, (0, 10)),
        ("deployment", {"strategy": {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": "5%"}}}, (0, 1)),
        ("deployment", {"strategy": {"rollingUpdate": {"maxSurge": "10%", "maxUnavailable": 0}}}, (1, 0)),
        ("statefulset", {}, (0, 1)),
        ("daemonset", {"updateStrategy": {"rollingUpdate": {"maxUnavailable": "25%"}}}, (0, 3)),
        ("rollout", {"strategy": {"blueGreen": {}}}, (10, 0)),
        ("rollout", {"strategy": {"canary": {"maxUnavailable": 4}}}, (3, 4)),
        ("cronjob", {}, (0, 0)),
    ],
)
def test_surge_and_unavailable_pods_of_ten_replicas(kind: str, spec: Json, expected: tuple[int, int]) -> None:
    name = f"shop/{kind}/web"
    cluster = build_cluster(TWO, workload(name, ["n1"] * 10)).with_controller(name, {"spec": spec})
    assert cluster.read_strategy(name) == expected


@pytest.mark.parametrize(("unavailable", "placements"), [(0, set()), (1, {"n1 n2"})])
def test_full_nodes_need_an_old_pod_to_stop_first(unavailable: int, placements: set[str]) -> None:
    web = workload(WEB, TWO, container(request="3"))
    web = edited(web, strategy={"rollingUpdate": {"maxUnavailable": unavailable}})
    assert predict(build_cluster(TWO, web), WEB) == placements


@pytest.mark.parametrize(
    ("name", "strategy", "placements"),
    [
        (WEB, {}, {"n2"}),
        (WEB, {"rollingUpdate": {"maxSurge": 0}}, {"n1", "n2"}),
        (WEB, {"type": "Recreate"}, {"n1"}),
        ("shop/statefulset/web", {}, {"n1"}),
        (JOB, {}, {"n1"}),
    ],
)
def test_old_pod_holds_its_room_until_it_has_terminated(name: str, strategy: Json, placements: set[str]) -> None:
    web = edited(workload(name, ["n1"], container(request="3")), strategy=strategy)
    assert predict(build_cluster(TWO, web, occupy("n2")), name) == placements


@pytest.mark.parametrize(("request_", "placements"), [("2900m", {"n1"}), ("2901m", set())])
def test_pod_with_a_volume_must_fit_on_its_own_node(request_: str, placements: set[str]) -> None:
    web = workload(WEB, ["n1"], volumes=[{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}])
    assert predict(build_cluster(TWO, web, occupy("n1")), WEB, containers=[container(request=request_)]) == placements


def test_ties_to_a_node() -> None:
    assert find_tie_to_node(build_cluster(TWO), "ops/daemonset/agent", {"spec": {}})
    assert find_tie_to_node(build_cluster(TWO), WEB, {"spec": {"nodeName": "n1"}})
    required = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": HOSTNAME}]}}
    assert not find_tie_to_node(
        build_cluster(TWO), WEB, {"spec": {"affinity": required, "topologySpreadConstraints": [{}]}}
    )


def test_eviction_replaces_only_the_pods_of_its_node_and_frees_their_room() -> None:
    cluster = build_cluster(THREE, workload(WEB, TWO, container(request="3")))
    cluster = change_nodes(cluster, n1={"schedulable": False})
    [result] = evict(cluster, WEB, cluster.next_pod(WEB), "n1")
    assert (result.nodes_of(WEB), list(result.view.nodes.free["cpu"])) == (["n2", "n3"], [4, 1, 1])
    assert evict(change_nodes(cluster, n3={"ready": False}), WEB, cluster.next_pod(WEB), "n1") == []


def test_next_run_has_at_least_as_many_pods_as_now() -> None:
    assert count_replicas(build_cluster(TWO, workload(JOB, TWO)), JOB) == 2


def test_spread_and_shared_nodes() -> None:
    cluster = build_cluster(THREE, workload(WEB, ["n1", "n1", "n2", "n3"]), occupy("n2"))
    assert change_nodes(cluster, n1={"labels": {ZONE: "a"}}).count_spread(WEB) == (3, 2)
    assert cluster.find_shared_nodes(WEB, [HOG]) == ["n2"]
    assert cluster.find_shared_nodes(WEB, [WEB]) == ["n1"]


@pytest.mark.parametrize(
    ("web", "hog", "is_kept_apart"),
    [
        ({}, {}, False),
        ({"affinity": prefer_pods("podAntiAffinity", "hog")}, {}, True),
        ({}, {"affinity": prefer_pods("podAntiAffinity", "web")}, True),
        ({"affinity": prefer_pods("podAffinity", "hog")}, {}, False),
        ({"nodeSelector": {HOSTNAME: "n1"}}, {}, False),
        ({"nodeSelector": {HOSTNAME: "n1"}}, {"nodeSelector": {HOSTNAME: "n2"}}, True),
        ({"nodeSelector": {HOSTNAME: "n1"}}, {"affinity": prefer_node("n2")}, True),
    ],
)
def test_rules_that_keep_workloads_apart(web: Json, hog: Json, is_kept_apart: bool) -> None:
    cluster = build_cluster(TWO, workload(WEB, ["n1"], **web), occupy("n2", **hog))
    assert cluster.is_kept_apart(WEB, HOG) is is_kept_apart
    assert cluster.is_kept_apart(WEB, JOB) is False


@pytest.mark.parametrize(
    ("fields", "is_kept_apart"),
    [
        ({"taints": (Taint("node.kubernetes.io/memory-pressure", "NoSchedule"),)}, False),
        ({"schedulable": False}, False),
        ({"taints": (Taint("dedicated", "NoSchedule"),)}, True),
    ],
)
def test_a_passing_state_of_a_node_is_no_rule(fields: Json, is_kept_apart: bool) -> None:
    cluster = build_cluster(TWO, workload(WEB, ["n1"]), occupy("n2", nodeSelector={HOSTNAME: "n2"}))
    assert change_nodes(cluster, n2=fields).is_kept_apart(WEB, HOG) is is_kept_apart


def test_only_a_listed_kind_can_count_as_deleted() -> None:
    cluster = build_cluster(TWO, workload(WEB, []))
    assert [cluster.is_deleted(name) for name in (WEB, HOG, JOB)] == [False, True, False]
    assert not with_state(cluster, unreadable=["deployments"]).is_deleted(HOG)


def test_a_label_cannot_make_a_deployment_pass_for_deleted():
    objects = edited(workload(HOG, []), {"labels": {"serving.knative.dev/service": "other"}})
    assert not build_cluster({"n1": "4"}, objects).is_deleted(HOG)
