"""The reserving extender and the reservation controller, against a fake API server."""

import dataclasses
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from msgspec import structs

from jobs.disks.inventory_cache import DiskCache
from jobs.disks.reservation_controller import ReservationController
from jobs.disks.scheduler_extender import (
    ExtenderArgs,
    ReservingPlanner,
    filter_nodes,
    prioritize_nodes,
)
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.collectors.disks import PATHS
from pipeline.errors import SourceError
from pipeline.objects import disks as disk_parsing
from rules.disks.automatic_taints import PROVISIONAL
from rules.disks.inventory import build_inventory
from rules.disks.plan import plan_volumes
from rules.disks.taints import TAINT, encode_taint, taint_of
from testbed.fakes.kube_api import KubeApi, serving
from tests.support.requirements.disks import capacity, claim, pod, pod_with_volume, storage_classes

ALLOWED = {"dedicated_namespaces": ("default",)}
CAPACITIES_PATH, RESERVATIONS_PATH = api_paths.CAPACITIES.path(), api_paths.RESERVATIONS.path()
NODES = [{"kind": "Node", "metadata": {"name": f"worker-{i}", "uid": f"n{i}"}} for i in (1, 2)]
_NAMESPACED = ("Volume", "PersistentVolumeClaim", "Pod")


def put(api: KubeApi, *objects):
    for manifest in objects:
        path = PATHS[manifest["kind"]]
        if manifest["kind"] in _NAMESPACED:
            group, _, plural = path.rpartition("/")
            path = f"{group}/namespaces/{manifest['metadata'].get('namespace', 'default')}/{plural}"
        api.put(path, manifest)


def until(condition: Callable[[], bool], seconds: float = 20.0) -> None:
    """Wait for a condition. The timeout only ends failing tests."""
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "timed out"
        time.sleep(0.02)


class Environment:
    """A fake cluster with its disk cache, extender and controller."""

    def __init__(self, api: KubeApi, cache: DiskCache, **options: bool) -> None:
        self.api, self.cache = api, cache
        self.reserving = ReservingPlanner(cache.client, cache.inventory_for)
        self.controller = ReservationController(
            cache.client, lambda: cache.inventory, grace=0.2, **(ALLOWED | options)
        )

    def filter(self, manifest, *names: str):
        args = ExtenderArgs(manifest, nodenames=list(names or ("worker-1", "worker-2")))
        return filter_nodes(args, self.reserving)

    def spec(self, name: str):
        return self.api.get(f"{RESERVATIONS_PATH}/{name}")["spec"]

    def status(self, name: str) -> str:
        status: str = self.spec(name)["Status"]
        return status

    def wait_for_cache(self, condition) -> None:
        until(lambda: self.cache.inventory is not None and condition(self.cache.inventory))

    def wait_for_decision(self, name: str, status: str = "RESERVED") -> None:
        self.wait_for_cache(lambda disks: any(reservation.name == name for reservation in disks.objects.reservations))

        def done() -> bool:
            self.controller.reconcile()
            return self.status(name) == status

        until(done)
        self.wait_for_cache(
            lambda disks: any(e.name == name and e.status == status for e in disks.objects.reservations)
        )


@contextmanager
def environment(tmp_path, *objects, **options: bool) -> Iterator[Environment]:
    with serving() as api:
        put(api, *NODES, *storage_classes(), *objects)
        cache = DiskCache(KubernetesClient(kubeconfig=api.kubeconfig(tmp_path)), "c1")
        cache.start()
        try:
            until(lambda: cache.inventory is not None)
            yield Environment(api, cache, **options)
        finally:
            cache.close()


WAITING = "waiting for reservation default-web-0"
BASE = [capacity("ac-d1", "HDDLVG", 50), capacity("ac-d2", "HDDLVG", 60, node="n2")]


def test_reservation_is_requested_decided_and_returned_to_the_scheduler(tmp_path):
    manifest = pod(claims=["www-1"])
    with environment(tmp_path, *BASE, manifest, claim("www-1", "hddlvg", 10)) as env:
        result = env.filter(manifest)
        assert (result.nodenames, result.failed_nodes, result.error) == (None, {}, WAITING)
        assert env.spec("default-web-0") == {
            "Namespace": "default",
            "Status": "REQUESTED",
            "NodeRequests": {"Requested": ["n1", "n2"]},
            "ReservationRequests": [
                {"CapacityRequest": {"Name": "www-1", "StorageClass": "HDDLVG", "Size": 10 * 2**30}}
            ],
        }
        env.wait_for_decision("default-web-0")
        assert env.spec("default-web-0")["NodeRequests"]["Reserved"] == ["n1", "n2"]
        assert env.filter(manifest).nodenames == ["worker-1", "worker-2"]
        one = env.filter(manifest, "worker-2", "worker-9")
        assert one.nodenames == ["worker-2"]
        assert one.failed_nodes == {
            "worker-9": "No available capacity found on the node worker-9: capacity: no drive of class HDDLVG"
        }


@pytest.mark.slow
def test_rejected_reservation_is_requested_again(tmp_path):
    manifest = pod(claims=["www-1"])
    with environment(tmp_path, *BASE, manifest, claim("www-1", "hddlvg", 100)) as env:
        env.filter(manifest)
        env.wait_for_decision("default-web-0", "REJECTED")
        put(env.api, capacity("ac-d3", "HDD", 200, node="n2"))
        env.wait_for_cache(lambda disks: "n2" in disks.node_names and len(disks.objects.capacities) == 3)
        env.filter(pod(claims=["www-1"], TYPES="pod-bound-preferred"))
        assert env.status("default-web-0") == "REQUESTED", "requested again with the pod's current rules"
        rules = [{"AffinityRequest": [{"Type": "POD_BOUND_PREFERRED"}]}]
        assert env.spec("default-web-0")["AffinityRules"] == {"AffinityRequests": rules}
        env.wait_for_decision("default-web-0")
        assert env.filter(manifest).nodenames == ["worker-2"]


@pytest.mark.slow
def test_node_that_violates_a_preference_scores_lower(tmp_path):
    """On the first node, the volume shares a drive with a pod that it prefers to avoid."""
    manifest = pod(claims=["www-1"], ATYPES="pod-label-preferred", ALABELS="app=else")
    user = pod_with_volume(pod("else-0", labels={"app": "else"}), "d1", gib=1)
    with environment(tmp_path, *BASE, *user, manifest, claim("www-1", "hddlvg", 10)) as env:
        env.filter(manifest)
        env.wait_for_decision("default-web-0")
        args = ExtenderArgs(manifest, nodenames=["worker-1", "worker-2"])
        until(lambda: env.filter(manifest).nodenames == ["worker-1", "worker-2"])
        scores = {priority.host: priority.score for priority in prioritize_nodes(args, env.reserving)}
        assert scores["worker-1"] < scores["worker-2"] == 10


@pytest.mark.slow
def test_failing_reservation_does_not_block_others(tmp_path):
    """The API server rejects every taint, so the second pod, which needs a dedicated drive, stays REQUESTED."""
    first, second, third = pod("a-0", ["a"]), pod("b-0", ["b"], DED="true"), pod("c-0", ["c"])
    claims = [claim("a", "hddlvg", 1), claim("b", "hddlvg", 1), claim("c", "hddlvg", 1)]
    with environment(tmp_path, *BASE, first, second, third, *claims) as env:
        for manifest in (first, second, third):
            env.filter(manifest)
        env.wait_for_cache(lambda disks: len(disks.objects.reservations) == 3)
        api = env.cache.client

        class Refusing:
            def get(self, path):
                return api.get(path)

            def send(self, method, path, body, *more):
                if path.startswith(CAPACITIES_PATH):
                    raise SourceError("kubernetes", "status_422", "refused")
                return api.send(method, path, body, *more)

        controller = ReservationController(Refusing(), lambda: env.cache.inventory, **ALLOWED)
        until(lambda: controller.reconcile() or env.status("default-c-0") == "RESERVED")
        assert env.status("default-b-0") == "REQUESTED"


def test_capacity_is_not_reserved_twice(tmp_path):
    """Two pods each need a whole drive and there is only one, so the second is rejected."""
    first, second = pod("a-0", ["a"]), pod("b-0", ["b"])
    claims = [claim("a", "ssd", 1), claim("b", "ssd", 1)]
    with environment(tmp_path, capacity("ac-s1", "SSD", 10), first, second, *claims) as env:
        env.filter(first)
        env.filter(second)
        env.wait_for_decision("default-a-0")
        env.wait_for_decision("default-b-0", "REJECTED")


@pytest.mark.slow
def test_a_pod_waits_while_another_holds_the_same_class(tmp_path):
    first, second = pod("a-0", ["a"]), pod("b-0", ["b"])
    with environment(
        tmp_path, *BASE, first, second, claim("a", "hddlvg", 1), claim("b", "hddlvg", 1), sequential=True
    ) as env:
        env.filter(first)
        env.wait_for_decision("default-a-0")
        env.filter(second)
        env.wait_for_cache(lambda disks: len(disks.objects.reservations) == 2)
        now, read_times = [0.0], []
        env.controller = ReservationController(
            env.cache.client, lambda: env.cache.inventory, sequential=True, clock=lambda: now[0]
        )
        for tick in range(300):  # a quarter of a second each
            now[0] = tick / 4
            before = len(env.api.log)
            env.controller.reconcile()
            read_times += [now[0]] * (("GET", f"{RESERVATIONS_PATH}/default-b-0") in env.api.log[before:])
        assert read_times[:32] == [1.5 * n for n in range(31)] + [45.0 + 12.0]
        assert env.status("default-b-0") == "REQUESTED"


def test_a_dedicated_disk_is_tainted_before_it_is_reserved_and_released_afterwards(tmp_path):
    manifest = pod(claims=["www-1"], labels={"app": "nginx"}, DED="true")
    state = [capacity("ac-s1", "SSD", 400), capacity("ac-s2", "SSD", 400, node="n2")]
    with environment(tmp_path, *state, manifest, claim("www-1", "ssdlvg", 1)) as env:
        env.filter(manifest)
        env.wait_for_decision("default-web-0")
        writes = [path for method, path in env.api.log if method in ("PATCH", "PUT")]
        assert writes == [
            f"{CAPACITIES_PATH}/ac-s1",
            f"{CAPACITIES_PATH}/ac-s2",
            f"{RESERVATIONS_PATH}/default-web-0",
        ]
        for name in ("ac-s1", "ac-s2"):
            meta = env.api.get(f"{CAPACITIES_PATH}/{name}")["metadata"]
            assert meta["labels"][TAINT] == encode_taint("app=nginx:default")
            assert meta["annotations"] == {TAINT: "app=nginx:default", PROVISIONAL: "default-web-0"}
        # The pod got its volume on s1, and the driver deleted the reservation.
        put(env.api, *pod_with_volume(manifest, "s1", name="made"))
        env.api.delete(f"{RESERVATIONS_PATH}/default-web-0")
        env.wait_for_cache(lambda disks: not disks.objects.reservations and "s1" in disks.users)

        def tended() -> bool:
            env.controller.reconcile()
            one, two = (env.api.get(f"{CAPACITIES_PATH}/{name}")["metadata"] for name in ("ac-s1", "ac-s2"))
            return PROVISIONAL not in one["annotations"] and TAINT not in two["labels"]

        until(tended)
        assert env.api.get(f"{CAPACITIES_PATH}/ac-s1")["metadata"]["annotations"] == {TAINT: "app=nginx:default"}
        assert env.api.get(f"{CAPACITIES_PATH}/ac-s2")["metadata"]["annotations"] == {}


@pytest.mark.slow
def test_extender_waits_for_a_new_claim(tmp_path):
    """The inventory is rebuilt every half second, but a request sees a claim as soon as the watch does."""
    manifest = pod(claims=["www-1"])
    with environment(tmp_path, *BASE, manifest) as env:
        patient = ReservingPlanner(env.cache.client, lambda disk_pod: env.cache.inventory_for(disk_pod, timeout=60))
        put(env.api, claim("www-1", "hddlvg", 1))
        filter_nodes(ExtenderArgs(manifest, nodenames=["worker-1", "worker-2"]), patient)
        assert env.status("default-web-0") == "REQUESTED"
        gone = env.filter(pod("x-0", ["never-created"]))
        assert (gone.nodenames, gone.error) == (None, "waiting for claim default/never-created")


@pytest.mark.slow
def test_non_leader_writes_nothing(tmp_path):
    manifest = pod(claims=["www-1"])
    with environment(tmp_path, *BASE, manifest, claim("www-1", "hddlvg", 1)) as env:
        env.filter(manifest)
        env.wait_for_cache(lambda disks: disks.objects.reservations)
        ReservationController(env.cache.client, lambda: env.cache.inventory, is_leader=lambda: False).reconcile()
        assert env.status("default-web-0") == "REQUESTED"


def test_annotation_errors_make_no_reservation(tmp_path):
    manifest = pod(claims=["www-1"], TYPES="pod-bond")
    with environment(tmp_path, *BASE, manifest, claim("www-1", "hddlvg", 1)) as env:
        assert "pod-bond" in env.filter(manifest).error
        assert env.api.all(RESERVATIONS_PATH) == {}


def test_create_conflict_makes_the_pod_wait(tmp_path):
    """If another process created the reservation first, this one waits for it too."""
    manifest = pod(claims=["www-1"])
    with environment(tmp_path, *BASE, manifest, claim("www-1", "hddlvg", 1)) as env:
        env.api.fault = lambda method, path: 409 if method == "POST" else None
        result = env.filter(manifest)
        assert (result.nodenames, result.error) == (None, WAITING)


@pytest.mark.parametrize("status", ["CANCELLED", "SOMETHING"])
def test_unsupported_status_is_an_error(tmp_path, status):
    manifest = pod(claims=["www-1"])
    unsupported = {
        "kind": "AvailableCapacityReservation",
        "metadata": {"name": "default-web-0"},
        "spec": {"Status": status},
    }
    with environment(tmp_path, *BASE, manifest, claim("www-1", "hddlvg", 1), unsupported) as env:
        assert env.filter(manifest).error == f"unsupported reservation status: {status}"


DEDICATED = pod(claims=["www-1"], labels={"app": "nginx"}, DED="true")


@pytest.mark.slow
def test_new_controller_resumes_after_a_crash_between_taint_and_reservation(tmp_path):
    """The taint exists and the reservation is still REQUESTED. The new controller reuses the taint."""
    state = [capacity("ac-s1", "SSD", 400), capacity("ac-s2", "SSD", 400)]
    with environment(tmp_path, *state, DEDICATED, claim("www-1", "ssdlvg", 1)) as env:
        env.filter(DEDICATED)
        env.wait_for_cache(lambda disks: disks.objects.reservations)
        env.api.fault = lambda method, path: 500 if method == "PUT" else None

        def tainted() -> bool:
            env.controller.reconcile()
            return any(method == "PATCH" for method, _ in env.api.log)

        until(tainted)
        env.api.fault = lambda method, path: None
        env.wait_for_cache(lambda disks: any(taint_of(record) for record in disks.objects.capacities))
        env.controller = ReservationController(env.cache.client, lambda: env.cache.inventory, grace=0.2, **ALLOWED)
        env.wait_for_decision("default-web-0")
        patched = [path for method, path in env.api.log if method == "PATCH"]
        assert patched == [f"{CAPACITIES_PATH}/ac-s1"], "the existing taint is reused"
        meta = env.api.get(f"{CAPACITIES_PATH}/ac-s1")["metadata"]
        assert meta["annotations"] == {TAINT: "app=nginx:default", PROVISIONAL: "default-web-0"}
        assert env.spec("default-web-0")["ReservationRequests"][0]["Reservations"] == ["ac-s1"]


class Lagging:
    """An inventory that hides taints, as if the capacity watch were lagging."""

    def __init__(self, cache: DiskCache) -> None:
        self.cache, self.shows_taints = cache, False

    def __call__(self):
        inventory = self.cache.inventory
        if inventory is None or self.shows_taints:
            return inventory
        bare = [structs.replace(record, labels={}, annotations={}) for record in inventory.objects.capacities]
        return build_inventory(dataclasses.replace(inventory.objects, capacities=tuple(bare)))


@pytest.mark.slow
def test_next_reservation_waits_until_taints_are_cached(tmp_path):
    other = pod("cache-0", ["scratch"], labels={"app": "cache"})
    claims = [claim("www-1", "ssdlvg", 1), claim("scratch", "ssdlvg", 1)]
    with environment(tmp_path, capacity("ac-s1", "SSD", 400), DEDICATED, other, *claims) as env:
        lagging = Lagging(env.cache)
        # With a stopped clock, the wait for the cache cannot time out on a busy machine.
        env.controller = ReservationController(env.cache.client, lagging, clock=lambda: 0.0, **ALLOWED)
        env.filter(DEDICATED)
        env.wait_for_decision("default-web-0")
        env.filter(other)
        env.wait_for_cache(lambda disks: len(disks.objects.reservations) == 2)
        for _ in range(5):
            env.controller.reconcile()
        assert env.status("default-cache-0") == "REQUESTED"
        lagging.shows_taints = True
        env.wait_for_decision("default-cache-0", "REJECTED")


@pytest.mark.slow
def test_taint_survives_if_the_volume_appears_after_the_reservation_ends(tmp_path):
    with environment(tmp_path, capacity("ac-s1", "SSD", 400), DEDICATED, claim("www-1", "ssdlvg", 1)) as env:
        env.controller = ReservationController(env.cache.client, lambda: env.cache.inventory, grace=60.0, **ALLOWED)
        env.filter(DEDICATED)
        env.wait_for_decision("default-web-0")
        env.api.delete(f"{RESERVATIONS_PATH}/default-web-0")
        env.wait_for_cache(lambda disks: not disks.objects.reservations)
        env.controller.reconcile()
        put(env.api, *pod_with_volume(pod("web-0", labels={"app": "nginx"}), "s1", name="made"))
        env.wait_for_cache(lambda disks: "s1" in disks.users)

        def is_permanent() -> bool:
            env.controller.reconcile()
            return PROVISIONAL not in env.api.get(f"{CAPACITIES_PATH}/ac-s1")["metadata"]["annotations"]

        until(is_permanent)
        assert env.api.get(f"{CAPACITIES_PATH}/ac-s1")["metadata"]["annotations"] == {TAINT: "app=nginx:default"}


@pytest.mark.slow
def test_manual_taints_are_never_changed(tmp_path):
    manual = capacity("ac-m", "SSD", 400, manual="db-pool")
    with environment(tmp_path, manual, capacity("ac-s1", "SSD", 400), DEDICATED, claim("www-1", "ssdlvg", 1)) as env:
        env.filter(DEDICATED)
        env.wait_for_decision("default-web-0")
        env.api.delete(f"{RESERVATIONS_PATH}/default-web-0")

        def released() -> bool:
            env.controller.reconcile()
            return TAINT not in env.api.get(f"{CAPACITIES_PATH}/ac-s1")["metadata"]["labels"]

        until(released)
        assert env.api.get(f"{CAPACITIES_PATH}/ac-m")["metadata"]["labels"] == {TAINT: "db-pool"}
        assert f"{CAPACITIES_PATH}/ac-m" not in [path for method, path in env.api.log if method != "GET"]


@pytest.mark.slow
def test_concurrent_requests_create_one_reservation(tmp_path):
    manifest = pod(claims=["www-1"])
    with environment(tmp_path, *BASE, manifest, claim("www-1", "hddlvg", 10)) as env, ThreadPoolExecutor(8) as pool:
        result = list(pool.map(lambda _: env.filter(manifest), range(16)))
        assert all((outcome.nodenames, outcome.error) == (None, WAITING) for outcome in result)
        assert len(env.api.all(RESERVATIONS_PATH)) == 1
        env.wait_for_decision("default-web-0")
        result = list(pool.map(lambda _: env.filter(manifest), range(16)))
        assert all(outcome.nodenames == ["worker-1", "worker-2"] for outcome in result)


@pytest.mark.slow
def test_stale_cache_does_not_reset_a_decided_reservation(tmp_path):
    """The cache shows REJECTED while the server has RESERVED. The extender reads before it writes."""
    manifest = pod(claims=["www-1"])
    with environment(tmp_path, *BASE, manifest, claim("www-1", "hddlvg", 100)) as env:
        env.filter(manifest)
        env.wait_for_decision("default-web-0", "REJECTED")
        before = env.cache.inventory
        behind = ReservingPlanner(env.cache.client, lambda pod: before)
        current = env.api.get(f"{RESERVATIONS_PATH}/default-web-0")
        put(
            env.api,
            {**current, "kind": "AvailableCapacityReservation", "spec": {**current["spec"], "Status": "RESERVED"}},
        )
        result = filter_nodes(ExtenderArgs(manifest, nodenames=["worker-1"]), behind)
        assert (result.nodenames, result.error, env.status("default-web-0")) == (None, WAITING, "RESERVED")


@pytest.mark.slow
def test_pods_with_colliding_reservation_names_do_not_share_it(tmp_path):
    """Pod a-0 in `default` and pod 0 in `default-a` have the same reservation name."""
    first, second = pod("a-0", ["www-1"]), pod("0", ["www-1"], namespace="default-a")
    claims = [claim("www-1", "ssd", 1), claim("www-1", "ssd", 1, namespace="default-a")]
    with environment(tmp_path, capacity("ac-s1", "SSD", 10), first, second, *claims) as env:
        env.filter(first)
        env.wait_for_decision("default-a-0")
        assert "belongs to another namespace" in env.filter(second).error
        assert env.spec("default-a-0")["Namespace"] == "default"
        assert plan_volumes(disk_parsing.parse_disk_object(second), env.cache.inventory).status == "REJECTED"


@pytest.mark.slow
@pytest.mark.parametrize("deleted", ["pods/web-0", "persistentvolumeclaims/www-1"])
def test_space_is_released_when_the_pod_or_its_claim_is_deleted(tmp_path, deleted):
    manifest = pod(claims=["www-1"])
    with environment(tmp_path, *BASE, manifest, claim("www-1", "hddlvg", 10)) as env:
        env.filter(manifest)
        env.wait_for_decision("default-web-0")
        assert env.cache.inventory.bookings
        env.api.delete(f"/api/v1/namespaces/default/{deleted}")
        env.wait_for_decision("default-web-0", "REJECTED")
        assert not env.cache.inventory.bookings


@pytest.mark.slow
def test_namespaces_take_turns(tmp_path):
    pods = [pod(f"flood-{number}", ["huge"]) for number in range(5)]
    pods.append(pod("db", ["data"], namespace="shop"))
    claims = [claim("huge", "hddlvg", 500), claim("data", "hddlvg", 1, namespace="shop")]
    with environment(tmp_path, *BASE, *pods, *claims) as env:
        for manifest in pods:
            env.filter(manifest)
        env.wait_for_cache(lambda disks: len(disks.objects.reservations) == len(pods))
        env.wait_for_decision("shop-db")
        assert [env.status(f"default-flood-{number}") for number in range(5)].count("REJECTED") == 1


@pytest.mark.slow
def test_pods_that_share_a_claim_reserve_its_space_once(tmp_path):
    first, second, foreign = pod("a", ["data"]), pod("b", ["data"]), pod("c", ["data"], namespace="shop")
    claims = [claim("data", "hddlvg", 10, namespace=namespace) for namespace in ("default", "shop")]
    with environment(tmp_path, *BASE, first, second, foreign, *claims) as env:
        env.filter(first)
        env.wait_for_decision("default-a")
        env.filter(second)
        env.wait_for_decision("default-b", "REJECTED")
        env.filter(foreign)
        env.wait_for_decision("shop-c")

        env.api.delete("/api/v1/namespaces/default/pods/a")
        env.wait_for_decision("default-a", "REJECTED")
        env.filter(second)
        env.wait_for_decision("default-b")


@pytest.mark.slow
@pytest.mark.parametrize(
    "replacement", [claim("data", "ssdlvg", 10), claim("data", "hddlvg", 1), pod(claims=["another"])]
)
def test_space_is_released_when_the_pod_or_its_claim_is_replaced(tmp_path, replacement):
    manifest = pod(claims=["data"])
    with environment(tmp_path, *BASE, manifest, claim("data", "hddlvg", 10)) as env:
        env.filter(manifest)
        env.wait_for_decision("default-web-0")
        put(env.api, replacement)
        env.wait_for_decision("default-web-0", "REJECTED")


@pytest.mark.slow
def test_a_deleted_pod_frees_the_name_of_its_reservation(tmp_path):
    deleted, waiting = pod("a-0", ["data"]), pod("0", ["data"], namespace="default-a")
    claims = [claim("data", "hddlvg", 1, namespace=namespace) for namespace in ("default", "default-a")]
    with environment(tmp_path, *BASE, waiting, *claims) as env:
        env.filter(deleted)
        env.wait_for_decision("default-a-0", "REJECTED")
        env.filter(waiting)
        env.wait_for_decision("default-a-0")
        assert env.filter(waiting).nodenames == ["worker-1", "worker-2"]


@pytest.mark.slow
@pytest.mark.parametrize("is_granted", [False, True])
def test_new_requests_do_not_delay_the_end_of_a_deleted_pods_reservation(tmp_path, is_granted):
    flood, holder = pod("flood", ["huge"]), pod("holder", ["data"])
    claims = [claim("huge", "hddlvg", 500), claim("data", "hddlvg", 1)]
    with environment(tmp_path, *BASE, flood, holder, *claims) as env:
        env.filter(flood)
        env.wait_for_decision("default-flood", "REJECTED")
        env.filter(holder)
        if is_granted:
            env.wait_for_decision("default-holder")
        env.filter(flood)
        env.api.delete("/api/v1/namespaces/default/pods/holder")
        env.wait_for_cache(lambda disks: len(disks.pods) == 1 and disks.objects.reservations[0].status == "REQUESTED")
        ReservationController(env.cache.client, lambda: env.cache.inventory).reconcile()
        assert (env.status("default-holder"), env.status("default-flood")) == ("REJECTED", "REQUESTED")


@pytest.mark.slow
def test_a_larger_claim_of_the_same_name_cannot_use_a_reservation(tmp_path):
    manifest = pod(claims=["data"])
    with environment(tmp_path, *BASE, manifest, claim("data", "hddlvg", 1)) as env:
        env.filter(manifest)
        env.wait_for_decision("default-web-0")
        put(env.api, claim("data", "hddlvg", 90))
        env.wait_for_cache(lambda disks: disks.claims["default", "data"].size == 90 * 2**30)
        assert env.filter(manifest).error == WAITING
        env.wait_for_decision("default-web-0", "REJECTED")


@pytest.mark.slow
def test_withdrawals_wait_for_their_namespaces_turn(tmp_path):
    holder, foreign = pod("holder", ["data"]), pod("db", ["data"], namespace="shop")
    claims = [claim("data", "hddlvg", 1, namespace=namespace) for namespace in ("default", "shop")]
    with environment(tmp_path, *BASE, holder, foreign, *claims) as env:
        env.filter(holder)
        env.wait_for_decision("default-holder")
        env.api.delete("/api/v1/namespaces/default/pods/holder")
        env.wait_for_cache(lambda disks: len(disks.pods) == 1)
        env.filter(foreign)
        env.wait_for_decision("shop-db")
        assert env.status("default-holder") == "RESERVED"


@pytest.mark.slow
def test_a_further_claim_needs_a_new_reservation(tmp_path):
    manifest = pod(claims=["data"])
    with environment(tmp_path, *BASE, manifest, claim("data", "hddlvg", 1), claim("more", "hddlvg", 55)) as env:
        env.filter(manifest)
        env.wait_for_decision("default-web-0")
        successor = pod(claims=["data", "more"])
        put(env.api, successor)
        env.wait_for_cache(lambda disks: "more" in disks.pods["default", "web-0"].claims)
        assert env.filter(successor).error == WAITING
        env.wait_for_decision("default-web-0")
        assert env.filter(successor).nodenames == ["worker-2"]
