"""The reservation protocol: extender steps, encoded affinity rules, decisions, and the lifecycle of taints."""

import json

import pytest

from pipeline.disk_records import CapacityRequest, Reservation
from rules.disks import automatic_taints
from rules.disks.annotations import parse_affinities
from rules.disks.automatic_taints import TaintChange, dedication_patch, taint_change_patch, taint_changes
from rules.disks.plan import DrivePlan
from rules.disks.reservations import ExtenderStep, decided_spec, encode_affinity_rules, next_step, requested_spec
from rules.disks.taints import TAINT, encode_taint
from tests.support.requirements.disks import (
    ANNOTATIONS,
    capacity,
    inventory_from_objects,
    pod,
    pod_with_volume,
    reservation,
)

NODE_IDS = {"w1": "u1", "w2": "u2"}


def with_status(status, reserved=()):
    return Reservation("default-web-0", "default", status, ("u1", "u2"), tuple(reserved))


@pytest.mark.parametrize(
    ("current", "expected"),
    [
        (None, ExtenderStep("create")),
        (with_status("REQUESTED"), ExtenderStep()),
        (with_status("REJECTED"), ExtenderStep("resend")),
        (
            with_status("RESERVED", ["u2"]),
            ExtenderStep("", ("w2",), {"w1": "No available capacity found on the node w1"}),
        ),
        (with_status("RESERVED", ["u9"]), ExtenderStep("resend")),
        (with_status("CANCELLED"), ExtenderStep(error="unsupported reservation status: CANCELLED")),
    ],
)
def test_extender_step_for_each_status(current, expected):
    assert next_step(current, ["w1", "w2"], NODE_IDS) == expected


def test_affinity_rules_match_the_proposal(csi_baremetal):
    """The annotations of the proposal's first example produce its sample reservation."""
    sample = json.loads((csi_baremetal / "acr_proposed.json").read_text())["spec"]
    affinities = parse_affinities(
        {
            ANNOTATIONS["TYPES"]: "pod-bound-required",
            ANNOTATIONS["ATYPES"]: "pod-label-preferred",
            ANNOTATIONS["ALABELS"]: "app=ecs-cluster-ss:default,app=ecs-cluster-pvg:default",
        },
        "default",
    )
    assert encode_affinity_rules(affinities) == sample["AffinityRules"]
    requests = [CapacityRequest(f"www-{i}-web-0", "HDDLVG", 2**30) for i in (1, 2)]
    spec = requested_spec("default", requests, sample["NodeRequests"]["Requested"], affinities)
    assert spec["Status"] == "REQUESTED" and spec["AffinityRules"] == sample["AffinityRules"]
    node, ac = sample["NodeRequests"]["Reserved"][0], sample["ReservationRequests"][0]["Reservations"][0]
    plan = DrivePlan("RESERVED", plan={"w1": {"www-1-web-0": ac, "www-2-web-0": ac}})
    assert decided_spec(spec, plan, {"w1": node}) == sample


def test_pod_without_rules_encodes_nothing():
    assert encode_affinity_rules(parse_affinities({}, "default")) == {}


def test_dedication_is_written_with_its_tolerations():
    affinities = parse_affinities({ANNOTATIONS["TYPES"]: "dedicated-required", ANNOTATIONS["TOL"]: "pool"}, "default")
    request = {"Type": "DEDICATED_REQUIRED", "AffinityDedicatedRequest": {"Tolerations": ["pool"]}}
    assert encode_affinity_rules(affinities) == {"AffinityRequests": [{"AffinityRequest": [request]}]}


def test_bound_claim_reserves_nothing():
    """Claim b has been bound in the meantime, so the plan covers only a."""
    requests = [{"CapacityRequest": {"Name": name}} for name in "ab"]
    spec = {"NodeRequests": {"Requested": ["u1"]}, "ReservationRequests": [*requests, {}]}
    reserved = decided_spec(spec, DrivePlan("RESERVED", plan={"w1": {"a": "ac-1"}}), NODE_IDS)
    assert reserved["Status"] == "RESERVED"
    assert [request.get("Reservations") for request in reserved["ReservationRequests"]] == [["ac-1"], None, None]


def test_decided_spec_for_each_plan_status():
    request = {"Name": "a", "StorageClass": "HDD", "Size": 1}
    spec = {"NodeRequests": {"Requested": ["u2", "u1"]}, "ReservationRequests": [{"CapacityRequest": request}]}
    rejected = decided_spec(spec, DrivePlan("REJECTED"), NODE_IDS)
    assert rejected["Status"] == "REJECTED" and rejected["NodeRequests"] == {"Requested": ["u2", "u1"]}
    assert rejected["ReservationRequests"] == [{"CapacityRequest": request}]
    assert decided_spec(spec, DrivePlan("REQUEUE"), NODE_IDS) is None
    both = DrivePlan("RESERVED", plan={"w1": {"a": "ac-1"}, "w2": {"a": "ac-2"}})
    reserved = decided_spec(spec, both, NODE_IDS)
    assert reserved["NodeRequests"]["Reserved"] == ["u2", "u1"], "in request order"
    assert reserved["ReservationRequests"][0]["Reservations"] == ["ac-2", "ac-1"]


NGINX = "app=nginx:default"


def tainted(name, by=""):
    """Build a capacity with an automatic taint, provisional for the reservation `by` if that is set."""
    manifest = capacity(name, "SSDLVG", 100)
    change = dedication_patch(NGINX, by)["metadata"]
    manifest["metadata"]["labels"] |= change["labels"]
    manifest["metadata"]["annotations"] |= {key: value for key, value in change["annotations"].items() if value}
    return manifest


def test_dedication_patch_has_a_hashed_label_and_the_full_text():
    metadata = dedication_patch(NGINX, "default-web-0")["metadata"]
    assert metadata["labels"] == {TAINT: encode_taint(NGINX)}
    assert metadata["annotations"] == {TAINT: NGINX, automatic_taints.PROVISIONAL: "default-web-0"}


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
        "used only by another application",
        "a volume whose pod is being replaced",
        "set by hand",
        "manual label with an unrelated annotation",
    ],
)
def test_automatic_taint_lifecycle(state, expected):
    assert list(taint_changes(inventory_from_objects(state))) == expected


def test_taint_change_patches():
    gone = {TAINT: None}
    assert taint_change_patch(TaintChange("x", "drop")) == {
        "metadata": {"labels": gone, "annotations": gone | {automatic_taints.PROVISIONAL: None}}
    }
    assert taint_change_patch(TaintChange("x", "keep")) == {
        "metadata": {"annotations": {automatic_taints.PROVISIONAL: None}}
    }
