"""Check that ``colocate doctor`` tests exactly the permissions that the roles grant."""

from collections.abc import Iterable
from typing import Any

import pytest

from deploy import rbac
from jobs.doctor import kubernetes_checks


def granted_permissions(rules: Iterable[Any]) -> set[tuple[str, str, str]]:
    return {
        (group, resource, verb)
        for rule in rules
        for group in rule["apiGroups"]
        for resource in rule["resources"]
        for verb in rule["verbs"]
    }


def checked_permissions(*features: str) -> set[tuple[str, str, str]]:
    return {
        (permission.group, permission.resource, verb)
        for feature in features
        for permission in kubernetes_checks.FEATURE_PERMISSIONS[feature].permissions
        for verb in permission.verbs
    }


ROLES = {
    ("answering",): rbac.CORE,
    ("disks",): rbac.DISKS,
    ("disk reservations",): rbac.DISK_RESERVATIONS,
    ("lease of disk reservations",): rbac.LEASES,
    ("host pools",): rbac.NODE_CHANGES,
    ("regions",): rbac.REGIONS,
    ("region operators",): rbac.OPERATORS,
}


@pytest.mark.parametrize("features", ROLES, ids="+".join)
def test_the_doctor_checks_exactly_the_permissions_of_the_role(features: tuple[str, ...]) -> None:
    assert checked_permissions(*features) == granted_permissions(ROLES[features])


def test_every_feature_has_a_role() -> None:
    assert {feature for features in ROLES for feature in features} == set(kubernetes_checks.FEATURE_PERMISSIONS)
