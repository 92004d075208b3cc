"""Disk reservations on a real API server: the extender, the controller and the lifecycle of taints."""

import signal
from typing import Any

import pytest

from rules.disks.automatic_taints import PROVISIONAL
from rules.disks.taints import TAINT, encode_taint
from testbed.programs.cluster import MERGE, NODES, PODS
from testbed.programs.waiting import wait_until
from tests.cluster.test_disks_cluster import Disks, disks
from tests.support.real_cluster.disk_cluster import CAPACITIES, CLAIMS, GROUP, RESERVATIONS
from tests.support.requirements.disks import API

__all__ = ["disks"]
pytestmark = [pytest.mark.cluster, pytest.mark.extended]
RESERVING = pytest.mark.parametrize(
    "disks", [{"settings": "reserve = true\ndedicated_namespaces = ['default']"}], indirect=True
)
SEQUENTIAL = pytest.mark.parametrize("disks", [{"settings": "reserve = true\nsequential = true"}], indirect=True)


def spec(env: Disks, pod: str) -> dict[str, Any]:
    """Return the spec of a pod's reservation, or an empty dict if it has none."""
    status, answer = env.cluster.call("GET", f"{RESERVATIONS}/default-{pod}")
    return dict(answer["spec"]) if status == 200 else {}


def wait_for_status(env: Disks, pod: str, status: str) -> dict[str, Any]:
    """Wait until the pod's reservation has this status."""
    wait_until(lambda: spec(env, pod).get("Status") == status, 120)
    return spec(env, pod)


def wait_until_bound(env: Disks, pod: str) -> str:
    """Wait until the pod is bound."""
    wait_until(lambda: bool(env.cluster.node_of(pod)), 120)
    return env.cluster.node_of(pod)


def taint_state(env: Disks, node: str) -> tuple[str, str, str]:
    """Return the taint label, taint text and provisional reservation of a node's capacity."""
    meta = env.cluster.call("GET", f"{CAPACITIES}/ac-d-{node}")[1]["metadata"]
    labels, notes = meta.get("labels") or {}, meta.get("annotations") or {}
    return labels.get(TAINT, ""), notes.get(TAINT, ""), notes.get(PROVISIONAL, "")


def wait_for_taints(env: Disks, expected: dict[str, tuple[str, str, str]]) -> None:
    """Wait until the nodes' capacities have the expected taints."""
    actual: dict[str, tuple[str, str, str]] = {}

    def as_expected() -> bool:
        actual.update({node: taint_state(env, node) for node in expected})
        return actual == expected

    try:
        wait_until(as_expected, 90)
    except AssertionError:
        raise AssertionError(f"taints are {actual}") from None


FREE = ("", "", "")


@RESERVING
def test_a_disk_is_dedicated_reserved_used_and_released(disks: Disks) -> None:
    text = "app=shop:default"
    by_hand = {"apiVersion": API, "kind": "AvailableCapacity",
               "metadata": {"name": f"{disks.cluster.prefix}-manual", "labels": {TAINT: "db-pool"}},
               "spec": {"NodeId": "elsewhere", "Location": "m", "storageClass": "HDDLVG", "Size": 1}}  # fmt: skip
    disks.cluster.create(CAPACITIES, by_hand)
    disks.provisioner.paused = True
    pod = disks.pod("shop", app="shop", DED="true", ATYPES="pod-label-preferred", ALABELS="app=rival:default")
    reservation = wait_for_status(disks, pod, "RESERVED")
    uids = {node: disks.cluster.call("GET", f"{NODES}/{node}")[1]["metadata"]["uid"] for node in disks.nodes}
    assert set(reservation["NodeRequests"]["Reserved"]) == set(uids.values())
    dedicated = {"Type": "DEDICATED_REQUIRED", "AffinityDedicatedRequest": {"Automatic": True}}
    apart = {"Type": "POD_LABEL_PREFERRED", "PodLabelRequest": {"Labels": ["app=rival:default"]}}
    assert reservation["AffinityRules"] == {
        "AffinityRequests": [{"AffinityRequest": [dedicated]}],
        "AntiaffinityRequests": [{"AntiaffinityRequest": [apart]}],
    }, "the patched schema keeps the rules"
    provisional = (encode_taint(text), text, f"default-{pod}")
    wait_for_taints(disks, dict.fromkeys(disks.nodes, provisional))

    disks.provisioner.paused = False
    where = wait_until_bound(disks, pod)
    [other] = set(disks.nodes) - {where}
    wait_for_taints(disks, {where: (encode_taint(text), text, ""), other: FREE})
    stranger = disks.pod("stranger", app="stranger", gib=1)
    assert wait_until_bound(disks, stranger) == other, "nobody else uses the dedicated disk"

    claim = f"{disks.cluster.prefix}-shop"
    volume = disks.cluster.call("GET", f"{CLAIMS}/{claim}")[1]["spec"]["volumeName"]
    for path in (f"{PODS}/{pod}", f"{CLAIMS}/{claim}", f"{GROUP}/namespaces/default/volumes/{volume}"):
        disks.cluster.call("DELETE", f"{path}?gracePeriodSeconds=0")
        disks.cluster.call("PATCH", path, {"metadata": {"finalizers": None}}, MERGE)
    wait_for_taints(disks, {where: FREE, other: FREE})
    manual = disks.cluster.call("GET", f"{CAPACITIES}/{disks.cluster.prefix}-manual")[1]["metadata"]["labels"]
    assert manual == {TAINT: "db-pool"}, "manual taints are kept"


@pytest.mark.parametrize("disks", [{"settings": "reserve = true"}], indirect=True)
def test_a_namespace_that_is_not_allowed_cannot_dedicate_a_disk(disks: Disks) -> None:
    pod = disks.pod("shop", app="shop", DED="true")
    wait_until(lambda: spec(disks, pod).get("Status") in ("REJECTED", "RESERVED"), 120)
    assert [taint_state(disks, node) for node in disks.nodes] == [FREE, FREE]


@RESERVING
def test_rejected_pod_is_scheduled_once_a_disk_is_large_enough(disks: Disks) -> None:
    _, large = disks.nodes
    pod = disks.pod("huge", gib=500)
    seen: set[str] = set()

    def rejected() -> bool:
        seen.add(spec(disks, pod).get("Status", ""))
        return "REJECTED" in seen

    wait_until(rejected, 120)
    assert disks.cluster.node_of(pod) == ""
    grown = {"spec": {"Size": 600 * 2**30}}
    assert disks.cluster.call("PATCH", f"{CAPACITIES}/ac-d-{large}", grown, MERGE)[0] == 200
    assert wait_until_bound(disks, pod) == large


@SEQUENTIAL
def test_sequential_mode_reserves_one_pod_at_a_time(disks: Disks) -> None:
    disks.provisioner.paused = True
    first, second = disks.pod("first"), disks.pod("second")
    statuses: dict[str, str] = {}

    def one_holds() -> bool:
        statuses.update({pod: spec(disks, pod).get("Status", "") for pod in (first, second)})
        return sorted(statuses.values()) == ["REQUESTED", "RESERVED"]

    wait_until(one_holds, 120)
    for _ in range(20):
        assert one_holds(), "the second pod waits while the first has a reservation"
    disks.provisioner.paused = False
    assert {wait_until_bound(disks, first), wait_until_bound(disks, second)} <= set(disks.nodes)


@RESERVING
def test_reservations_resume_after_the_service_is_killed(disks: Disks) -> None:
    text = "app=shop:default"
    disks.provisioner.paused = True
    pod = disks.pod("shop", app="shop", DED="true")
    wait_until(lambda: bool(spec(disks, pod)), 120)
    disks.kill(signal.SIGKILL)
    assert spec(disks, pod)["Status"] in ("REQUESTED", "RESERVED")
    disks.process = disks.start()
    wait_for_status(disks, pod, "RESERVED")
    provisional = (encode_taint(text), text, f"default-{pod}")
    wait_for_taints(disks, dict.fromkeys(disks.nodes, provisional))
    disks.kill(signal.SIGKILL)
    disks.provisioner.paused = False
    disks.process = disks.start()
    where = wait_until_bound(disks, pod)
    [other] = set(disks.nodes) - {where}
    wait_for_taints(disks, {where: (encode_taint(text), text, ""), other: FREE})
