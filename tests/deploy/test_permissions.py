"""Check that ``colocate doctor`` tests exactly the permissions that the roles grant."""

from collections.abc import Iterable
from typing import Any

import pytest

from colocation_advisor.doctor import kubernetes_checks
from testbed.programs.renderers import render_option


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


def role_rules(component: str, kind: str = "ClusterRole") -> list[Any]:
    name = "colocation-advisor" if component == "base" else f"colocation-advisor-{component}"
    [role] = [item for item in render_option(component) if (item["kind"], item["metadata"]["name"]) == (kind, name)]
    return list(role["rules"])


ROLES = {
    ("answering", "workloads", "authentication"): role_rules("base"),
    ("trials",): next(item["rules"] for item in render_option("base") if item["kind"] == "Role"),
    ("disks",): role_rules("disks"),
    ("disk reservations",): role_rules("disk-reservations"),
    ("lease of disk reservations",): role_rules("disk-reservations", "Role"),
    ("host pools",): role_rules("host-pools"),
    ("invoker logs",): role_rules("invoker-logs", "Role"),
    ("regions",): role_rules("streams"),
    ("stream jobs",): role_rules("streams", "Role"),
}


@pytest.mark.parametrize("features", ROLES, ids="+".join)
def test_the_doctor_checks_exactly_the_permissions_of_the_role(features: tuple[str, ...]) -> None:
    assert checked_permissions(*features) == granted_permissions(ROLES[features])


def test_every_feature_has_a_role() -> None:
    assert {feature for features in ROLES for feature in features} == set(kubernetes_checks.FEATURE_PERMISSIONS)
