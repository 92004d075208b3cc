"""A tenant can neither use, block nor identify the volumes of another namespace."""

import pytest

from tests.support.requirements.disks import capacity, claim, plan_for, pod, pod_with_volume, reservation

DRIVE = capacity("ac-d1", "HDDLVG", 100)
CLAIM = claim("data", "hddlvg", 1, namespace="shop")


def shop_pod(**annotations):
    return pod(claims=["data"], namespace="shop", **annotations)


@pytest.mark.parametrize(("taint", "status"), [("app=secret:shop", "RESERVED"), ("app=secret:bank", "REJECTED")])
def test_dedicated_drive_can_be_tolerated_only_in_its_namespace(taint, status):
    plan = plan_for(shop_pod(TOL=taint), [capacity("ac-d1", "HDDLVG", 100, taint=taint), CLAIM])
    assert plan.status == status
    assert "secret" not in repr(plan)


def test_avoided_pod_is_not_named():
    other = pod_with_volume(pod("secret-0", namespace="bank"), "d1")
    plan = plan_for(shop_pod(ATYPES="pod-label-required", ALABELS="app:bank"), [DRIVE, CLAIM, *other])
    assert plan.status == "REJECTED"
    assert "secret" not in repr(plan)


def test_awaited_reservation_is_not_named():
    other = reservation("default-secret-0", "HDDLVG", 1, ["ac-d1"])
    plan = plan_for(shop_pod(), [DRIVE, CLAIM, other], sequential=True)
    assert plan.status == "REQUEUE"
    assert "secret" not in repr(plan)


@pytest.mark.parametrize(("namespace", "status"), [("shop", "REJECTED"), ("evil", "RESERVED")])
def test_symmetric_rule_applies_only_in_its_namespace(namespace, status):
    other = pod("other", namespace=namespace, ATYPES="pod-label-required", ALABELS="app:shop")
    assert plan_for(shop_pod(), [DRIVE, CLAIM, *pod_with_volume(other, "d1")], symmetric=True).status == status


def test_claim_on_a_foreign_volume_does_not_hide_its_user():
    user = pod_with_volume(pod("db", namespace="shop"), "d1")
    forged = claim("forged", "hddlvg", 1, namespace="evil", volume="pvc-shop-data-db")
    objects = [DRIVE, CLAIM, *user, forged, pod("forger", ["forged"], namespace="evil")]
    assert plan_for(shop_pod(ATYPES="pod-label-required", ALABELS="app"), objects).status == "REJECTED"
