"""Reservations: the extender's states, the rules as they are written, what a plan settles, and the life of taints."""

import json

import pytest

from pipeline.disk_records import CapacityRequest, Reservation
from rules.disks import dedication
from rules.disks.annotations import parse_affinities
from rules.disks.dedication import TaintChange, dedication_patch, taint_change_patch, taint_changes
from rules.disks.plan import Plan
from rules.disks.reservations import ExtenderStep, decided_spec, encode_affinity_rules, next_step, requested_spec
from rules.disks.taints import TAINT, encode_taint
from tests.support.disks import ANNOTATIONS, capacity, inventory_from_objects, pod, pod_with_volume, reservation

KNOWN_AS = {"w1": "u1", "w2": "u2"}


def held(status, reserved=()):
    return Reservation("default-web-0", "default", status, ("u1", "u2"), tuple(reserved))


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        (None, ExtenderStep("create")),
        (held("REQUESTED"), ExtenderStep()),
        (held("REJECTED"), ExtenderStep("resend")),
        (
            held("RESERVED", ["u2"]),
            ExtenderStep("", ("w2",), {"w1": "No available capacity found on the node w1"}),
        ),
        (held("RESERVED", ["u9"]), ExtenderStep("resend")),
        (held("CANCELLED"), ExtenderStep(error="unsupported reservation status: CANCELLED")),
    ],
)
def test_the_states_of_the_extender(given, expected):
    assert next_step(given, ["w1", "w2"], KNOWN_AS) == expected


def test_the_rules_are_written_as_the_proposal_writes_them(csi_baremetal):
    """The sample of the proposed form is what the first example's annotations come to."""
    sample = json.loads((csi_baremetal / "acr_proposed.json").read_text())["spec"]
    asked = parse_affinities(
        {
            ANNOTATIONS["TYPES"]: "pod-bound-required",
            ANNOTATIONS["ATYPES"]: "pod-label-preferred",
            ANNOTATIONS["ALABELS"]: "app=ecs-cluster-ss:default,app=ecs-cluster-pvg:default",
        },
        "default",
    )
    assert encode_affinity_rules(asked) == sample["AffinityRules"]
    requests = [CapacityRequest(f"www-{i}-web-0", "HDDLVG", 2**30) for i in (1, 2)]
    spec = requested_spec("default", requests, sample["NodeRequests"]["Requested"], asked)
    assert spec["Status"] == "REQUESTED" and spec["AffinityRules"] == sample["AffinityRules"]
    node, ac = sample["NodeRequests"]["Reserved"][0], sample["ReservationRequests"][0]["Reservations"][0]
    plan = Plan("RESERVED", plan={"w1": {"www-1-web-0": ac, "www-2-web-0": ac}})
    assert decided_spec(spec, plan, {"w1": node}) == sample


def test_rules_that_nobody_asks_for_are_not_written():
    assert encode_affinity_rules(parse_affinities({}, "default")) == {}


def test_dedication_is_written_with_its_tolerations():
    asked = parse_affinities({ANNOTATIONS["TYPES"]: "dedicated-required", ANNOTATIONS["TOL"]: "pool"}, "default")
    request = {"Type": "DEDICATED_REQUIRED", "AffinityDedicatedRequest": {"Tolerations": ["pool"]}}
    assert encode_affinity_rules(asked) == {"AffinityRequests": [{"AffinityRequest": [request]}]}


def test_a_request_that_the_pod_no_longer_has_holds_nothing():
    """The claim b was bound meanwhile: the plan has a alone."""
    requests = [{"CapacityRequest": {"Name": name}} for name in "ab"]
    spec = {"NodeRequests": {"Requested": ["u1"]}, "ReservationRequests": [*requests, {}]}
    reserved = decided_spec(spec, Plan("RESERVED", plan={"w1": {"a": "ac-1"}}), KNOWN_AS)
    assert reserved["Status"] == "RESERVED"
    assert [each.get("Reservations") for each in reserved["ReservationRequests"]] == [["ac-1"], None, None]


def test_a_rejection_holds_nothing_and_a_wait_settles_nothing():
    request = {"Name": "a", "StorageClass": "HDD", "Size": 1}
    spec = {"NodeRequests": {"Requested": ["u2", "u1"]}, "ReservationRequests": [{"CapacityRequest": request}]}
    rejected = decided_spec(spec, Plan("REJECTED"), KNOWN_AS)
    assert rejected["Status"] == "REJECTED" and rejected["NodeRequests"] == {"Requested": ["u2", "u1"]}
    assert rejected["ReservationRequests"] == [{"CapacityRequest": request}]
    assert decided_spec(spec, Plan("REQUEUE"), KNOWN_AS) is None
    both = Plan("RESERVED", plan={"w1": {"a": "ac-1"}, "w2": {"a": "ac-2"}})
    reserved = decided_spec(spec, both, KNOWN_AS)
    assert reserved["NodeRequests"]["Reserved"] == ["u2", "u1"], "in the order in which they were asked for"
    assert reserved["ReservationRequests"][0]["Reservations"] == ["ac-2", "ac-1"]


NGINX = "app=nginx:default"


def tainted(name, by=""):
    """A capacity as `dedication.patch` leaves it."""
    thing = capacity(name, "SSDLVG", 100)
    change = dedication_patch(NGINX, by)["metadata"]
    thing["metadata"]["labels"] |= change["labels"]
    thing["metadata"]["annotations"] |= {key: value for key, value in change["annotations"].items() if value}
    return thing


def test_a_patch_has_a_legal_label_and_the_full_text_beside_it():
    metadata = dedication_patch(NGINX, "default-web-0")["metadata"]
    assert metadata["labels"] == {TAINT: encode_taint(NGINX)}
    assert metadata["annotations"] == {TAINT: NGINX, dedication.PROVISIONAL: "default-web-0"}


def owner():
    return pod_with_volume(pod("web-0", labels={"app": "nginx"}), "s1")


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        ([tainted("ac-s1", "default-web-0"), reservation("default-web-0", "SSDLVG", 1, ["ac-s1"])], []),
        ([tainted("ac-s1", "default-web-0")], [TaintChange("ac-s1", "drop")]),
        (
            [tainted("ac-s1", "default-web-0"), reservation("default-web-0", "SSDLVG", 1, [], status="REJECTED")],
            [TaintChange("ac-s1", "drop")],
        ),
        ([tainted("ac-s1", "default-web-0"), *owner()], [TaintChange("ac-s1", "keep")]),
        ([tainted("ac-s1"), *owner()], []),
        ([tainted("ac-s1")], [TaintChange("ac-s1", "drop")]),
        ([tainted("ac-s1"), *pod_with_volume(pod("x-0", labels={"app": "x"}), "s1")], [TaintChange("ac-s1", "drop")]),
        ([tainted("ac-s1"), owner()[2]], []),
        ([capacity("ac-s1", "SSD", 1, manual="db-pool")], []),
        ([capacity("ac-s1", "SSD", 1, manual="db-pool", taint=NGINX)], []),
    ],
    ids=[
        "held by its reservation",
        "reservation gone, nothing there",
        "reservation rejected",
        "reservation gone, volume there",
        "volume there",
        "last volume gone",
        "others alone on it",
        "a volume whose pod is being replaced",
        "set by hand",
        "a label set by hand beside a text",
    ],
)
def test_the_life_of_an_automatic_taint(state, expected):
    assert list(taint_changes(inventory_from_objects(state))) == expected


def test_what_is_undone():
    gone = {TAINT: None}
    assert taint_change_patch(TaintChange("x", "drop")) == {
        "metadata": {"labels": gone, "annotations": gone | {dedication.PROVISIONAL: None}}
    }
    assert taint_change_patch(TaintChange("x", "keep")) == {
        "metadata": {"annotations": {dedication.PROVISIONAL: None}}
    }
