"""Admission of pods with claims uses the current disk inventory, and other pods are unaffected."""

import base64
import json
import time
from collections.abc import Callable, Iterator

import jsonpatch
import msgspec
import pytest

from colocation_advisor.server.schemas import RecommendationRequest
from colocation_advisor.server.state.assumed_pods import AssumedPods
from colocation_advisor.server.state.snapshot_loader import ServingState
from colocation_advisor.server.webhook import admission_review
from colocation_advisor.server.webhook.advisor import Advisor
from colocation_advisor.server.webhook.decider import Decider
from featurestore.snapshot import empty_snapshot
from jobs.config import DiskSettings
from jobs.config.client_factories import ServedCluster
from jobs.disks.inventory_cache import DiskCache
from jobs.disks.planning_service import DiskPlanner
from jobs.disks.scheduler_extender import ExtenderArgs, prioritize_nodes
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.collectors.disks import PATHS
from rules.view.policy_settings import Policy
from testbed.fakes.admission_reviews import review as reviewed
from testbed.fakes.kube_api import KubeApi, serving
from testbed.fakes.scenarios import NOW, Scenario, node, pod, running_pod
from tests.support.requirements.disks import capacity, claim, storage_classes

WORLD = Scenario([node(name) for name in "ABC"], functions=("guest/hello",))
CLAIMS = "/api/v1/namespaces/ow/persistentvolumeclaims"
POLICY = Policy(mode="prefer")


class FixedState:
    """A serving state with one fixed view."""

    cluster = "c1"

    def __init__(self, world: Scenario = WORLD) -> None:
        self.current = ServingState(world.snapshot(), world.view(), NOW, 0)

    def view_of(self, cluster: str):
        return self.current.view


@pytest.fixture(scope="module")
def api(tmp_path_factory) -> Iterator[tuple[KubeApi, DiskCache]]:
    with serving() as api:
        for storage_class in storage_classes():
            api.put(PATHS["StorageClass"], storage_class)
        for name, gib in (("A", 5), ("B", 50), ("C", 500)):
            api.put(PATHS["AvailableCapacity"], capacity(f"ac-{name}", "HDD", gib, node=name))
        for name, gib in (("small", 10), ("large", 100), ("everywhere", 1)):
            api.put(CLAIMS, claim(name, "hdd", gib, namespace="ow"))
        live = DiskCache(KubernetesClient(kubeconfig=api.kubeconfig(tmp_path_factory.mktemp("kube"))), "c1")
        live.start()
        try:
            until(lambda: live.inventory is not None)
            yield api, live
        finally:
            live.close()


def until(condition: Callable[[], bool], seconds: float = 30.0) -> None:
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "timed out"
        time.sleep(0.02)


def make_advisor(live: DiskCache | None) -> Advisor:
    disks = DiskPlanner(DiskSettings(), ServedCluster("c1"), lambda: empty_snapshot(NOW), live)
    volumes = disks.volumes if live is not None else None
    return Advisor(FixedState(), POLICY, deadline=60.0, now=lambda: NOW, volumes=volumes)


def make_decider(live: DiskCache | None) -> Decider:
    return Decider(make_advisor(live), AssumedPods())


def mounting(*claims: str, **options):
    """Build a pod of `guest/hello` that mounts the claims."""
    return pod("guest/hello", spec={"volumes": [volume(pvc) for pvc in claims], **options.pop("spec", {})}, **options)


def volume(name: str):
    return {"name": name, "persistentVolumeClaim": {"claimName": name}}


def preferred(decider: Decider, manifest, number: int) -> list[list[str]]:
    """Return the nodes named by each term of weight 100 in the admitted pod."""
    return [
        term["preference"]["matchExpressions"][0]["values"]
        for term in heaviest_terms(admitted(decider, manifest, number))
    ]


def heaviest_terms(manifest):
    node_affinity = manifest["spec"].get("affinity", {}).get("nodeAffinity", {})
    terms = node_affinity.get("preferredDuringSchedulingIgnoredDuringExecution", [])
    return [term for term in terms if term["weight"] == 100]


def admitted(decider: Decider, manifest, number: int):
    uid = f"{number:08d}-0000-4000-8000-000000000000"
    body = msgspec.json.encode(reviewed(manifest, uid=uid, namespace="ow"))
    answer = json.loads(
        decider.decide(admission_review.decode_review(body).request, NOW, dry_run=True).encode_response(uid)
    )["response"]
    assert answer["allowed"]
    patch = json.loads(base64.b64decode(answer["patch"])) if "patch" in answer else []
    return jsonpatch.apply_patch(manifest, patch)


def test_staleness_is_reported_for_installed_kinds_only(tmp_path):
    with serving() as api:
        api.put(PATHS["AvailableCapacity"], capacity("ac-A", "HDD", 5, node="A"))
        for storage_class in storage_classes():
            api.put(PATHS["StorageClass"], storage_class)
        live = DiskCache(KubernetesClient(kubeconfig=api.kubeconfig(tmp_path)), "c1")
        assert live.staleness() == {path.rpartition("/")[2]: None for path in PATHS.values()}
        live.start()
        try:
            until(lambda: live.synced)
            ages = live.staleness()
            assert set(ages) == {"availablecapacities", "storageclasses", "nodes", "pods"}
            assert all(age is not None and age < 60 and live.list_counts[name] == 1 for name, age in ages.items())
        finally:
            live.close()


def test_pods_of_one_function_get_the_nodes_for_their_own_claims(api):
    _, live = api
    decider = make_decider(live)
    assert preferred(decider, mounting("small"), 1) == [["B", "C"]]
    assert preferred(decider, mounting("large"), 2) == [["C"]]
    assert preferred(decider, mounting("everywhere"), 3) == []
    assert preferred(decider, mounting("small"), 4) == [["B", "C"]]


def test_pods_without_claims_are_not_affected_by_disks(api):
    _, live = api
    decider, off = make_decider(live), make_decider(None)
    token = {"name": "token", "projected": {"sources": []}}
    plain = mounting(spec={"volumes": [token]})
    preferred(decider, mounting("large"), 1)
    assert admitted(decider, plain, 2) == admitted(off, plain, 2)


def test_claims_are_ignored_if_disks_are_disabled(api):
    off = make_decider(None)
    with_claim, without = admitted(off, mounting("large"), 1), admitted(off, mounting(), 1)
    assert with_claim["spec"].get("affinity") == without["spec"].get("affinity")


def test_unknown_claim_adds_no_terms(api):
    assert preferred(make_decider(api[1]), mounting("never-made"), 1) == []


def test_capacity_change_affects_the_next_pod(api):
    server, live = api
    decider = make_decider(live)
    server.put(PATHS["AvailableCapacity"], capacity("ac-C", "HDD", 0, node="C"))
    try:
        until(lambda: preferred(decider, mounting("small"), 1) == [["B"]])
    finally:
        server.put(PATHS["AvailableCapacity"], capacity("ac-C", "HDD", 500, node="C"))
        until(lambda: preferred(decider, mounting("small"), 2) == [["B", "C"]])


def test_ephemeral_volume_of_a_pod_with_a_generated_name(api):
    _, live = api
    template = {"spec": {"storageClassName": "hdd", "resources": {"requests": {"storage": "100Gi"}}}}
    manifest = mounting(spec={"volumes": [{"name": "scratch", "ephemeral": {"volumeClaimTemplate": template}}]})
    del manifest["metadata"]["name"]
    manifest["metadata"]["generateName"] = "hello-"
    assert preferred(make_decider(live), manifest, 1) == [["C"]]


def test_recommendation_includes_the_plan(api):
    _, live = api
    result = make_advisor(live).recommend(RecommendationRequest(mounting("large")))
    assert result.disks is not None
    assert (result.disks["status"], result.disks["plan"]) == ("RESERVED", {"C": {"large": "ac-C"}})
    assert [node_entry.name for node_entry in result.nodes] == ["C"]
    assert "ac-A" not in str(result.disks["plan"]) and set(result.disks["failed"]) == {"A", "B"}
    assert make_advisor(live).recommend(RecommendationRequest(mounting())).disks is None


def test_extender_priorities_include_interference_if_enabled():
    """A batch pod on A slows hello by 80 %, so A's interference score is 1 / 1.8 of B's."""
    slowed = {("guest/hello", "guest/batch"): 0.8}
    world = Scenario([node("A"), node("B")], pods=[running_pod("guest/batch", "A")], slowdowns=slowed)
    advisor = Advisor(FixedState(world), POLICY, deadline=60.0, now=lambda: NOW)
    plans = DiskPlanner(DiskSettings(), ServedCluster("c1"), lambda: empty_snapshot(NOW), None).plan

    def scores(manifest, names, interference=advisor.interference_scores):
        question = ExtenderArgs({**manifest, "kind": "Pod"}, nodenames=names)
        return {priority.host: priority.score for priority in prioritize_nodes(question, plans, interference)}

    result = scores(mounting(), ["A", "B", "new"])
    assert result == {"A": round((10 + 10 / 1.8) / 2), "B": 10, "new": 10}
    assert scores(mounting(), ["A", "B"], None) == {"A": 10, "B": 10}, "off, as it is by default"
    assert scores(pod("guest/never-seen"), ["A", "B"]) == {"A": 10, "B": 10}
