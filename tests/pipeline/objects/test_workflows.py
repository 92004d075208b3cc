"""Tests of parsing workflows in the indented and the flat form."""

import json
from typing import Any

import pytest
import yaml

from pipeline.errors import BadInput
from pipeline.objects import parse_workflow, workflow_from_mapping
from pipeline.records import Workflow, WorkflowAction

MIB = 2.0**20

INDENTED = """
apiVersion: wp5.physics-faas.eu/v1alpha1
kind: Workflow
metadata:
  name: pair
  namespace: shop
  annotations:
    id: "77aa"
    version: "1"
    cluster: cluster1
spec:
  execution: NativeSequence
  listOfActions:
    - id: a1
    - id: b2
  native: true
  platform: openWhisk
  actions:
    - name: first
      description: "the first"
      id: a1
      version: 1.0.0
      runtime: nodejs
      code: |
        function main(m) {
          return m;
        }
      annotations:
        optimizationGoal: Performance
        importance: "High"
      resources:
        limits:
          memory: 128
        requests:
          cpu: 1
          memory: 128
      extraResources:
        gpu: true
        diskType: ssd
      performanceProfile:
        cpu: medium
        memory: Low
        networkTransmitted: low
    - name: second
      id: b2
      resources:
        limits:
          memory: 256
"""

FIRST = WorkflowAction(
    name="first",
    id="a1",
    version="1.0.0",
    runtime="nodejs",
    optimization_goal="performance",
    importance="high",
    cpu_request=1.0,
    memory_request=128 * MIB,
    memory_limit=128 * MIB,
    extra_resources={"gpu": True, "diskType": "ssd"},
    performance_profile={"cpu": "medium", "memory": "low", "networkTransmitted": "low"},
)


def facts(parsed: Workflow) -> tuple[object, ...]:
    return parsed.namespace, parsed.name, parsed.id, parsed.cluster, parsed.execution, parsed.native, parsed.platform


def test_parses_indented_form() -> None:
    parsed = workflow_from_mapping(yaml.safe_load(INDENTED))
    assert facts(parsed) == ("shop", "pair", "77aa", "cluster1", "NativeSequence", True, "openWhisk")
    assert parsed.order == ("a1", "b2")
    first, second = parsed.actions
    assert {name: getattr(first, name) for name in FIRST.__struct_fields__ if name != "annotations"} == {
        name: getattr(FIRST, name) for name in FIRST.__struct_fields__ if name != "annotations"
    }
    assert second == WorkflowAction(name="second", id="b2", memory_limit=256 * MIB)


def test_flat_form_does_not_depend_on_key_order() -> None:
    from_api = {
        "metadata": {"name": "pair", "namespace": "shop"},
        "spec": {
            "actions": [
                {
                    "annotations": None, "cpu": "medium", "diskType": "ssd", "extraResources": None, "gpu": True,
                    "importance": "High", "limits": {"memory": 128}, "memory": "Low", "name": "first", "id": "a1",
                    "networkTransmitted": "low", "optimizationGoal": "Performance", "performanceProfile": None,
                    "requests": {"cpu": 1, "memory": 128}, "resources": None, "runtime": "nodejs", "version": "1.0.0",
                }
            ]
        },
    }  # fmt: skip
    assert parse_workflow(json.dumps(from_api).encode()).actions[0] == FIRST


def test_flat_amount_applies_to_requests_and_limits() -> None:
    document = {
        "name": "w",
        "metadata": None,
        "actions": [{"name": "a", "limits": None, "requests": None, "memory": 64}],
    }
    [action] = workflow_from_mapping(document).actions
    assert (action.memory_request, action.memory_limit, action.cpu_request) == (64 * MIB, 64 * MIB, None)


@pytest.mark.parametrize(
    ("memory", "amount"), [(128, 128 * MIB), ("128", 128 * MIB), ("128Mi", 128 * MIB), ("1G", 1e9), (0.5, MIB / 2)]
)
def test_bare_memory_is_in_megabytes(memory: object, amount: float) -> None:
    document = {
        "metadata": {"name": "w"},
        "spec": {"actions": [{"name": "a", "resources": {"limits": {"memory": memory}}}]},
    }
    assert workflow_from_mapping(document).actions[0].memory_limit == amount


def test_relations_and_services_are_kept() -> None:
    action = {
        "name": "a",
        "annotations": {"together": ["b"], "apart": "c", "usesService": "redis, db"},
        "preferredResources": {"diskType": "nvme"},
    }
    [parsed] = workflow_from_mapping({"metadata": {"name": "w"}, "spec": {"actions": [action]}}).actions
    assert parsed.annotations == {"together": ["b"], "apart": "c", "usesService": "redis, db"}
    assert parsed.uses_service == ("redis", "db")
    assert parsed.preferred_resources == {"diskType": "nvme"}


def test_preferred_resources_can_be_nested_in_extra_resources() -> None:
    extra = {"gpu": True, "preferredResources": {"diskType": "ssd", "dms": "keydb"}}
    action = {"name": "a", "extraResources": extra, "preferredResources": {"diskType": "nvme"}}
    [parsed] = workflow_from_mapping({"metadata": {"name": "w"}, "spec": {"actions": [action]}}).actions
    assert parsed.extra_resources == {"gpu": True}
    assert parsed.preferred_resources == {"diskType": "nvme", "dms": "keydb"}


def test_alternative_spellings_are_not_extra_resources() -> None:
    action = {
        "name": "a",
        "annotations": None,
        "optimization-goal": "Performance",
        "Importance": "High",
        "example.com/uses_service": "db",
        "anti-affinity": "b",
        "extraResources": None,
        "gpu": True,
        "performanceProfile": None,
        "memory": "low",
    }
    [parsed] = workflow_from_mapping({"metadata": {"name": "w"}, "spec": {"actions": [action]}}).actions
    assert (parsed.optimization_goal, parsed.importance, parsed.uses_service) == ("performance", "high", ("db",))
    assert parsed.annotations == {"anti-affinity": "b"}
    assert parsed.extra_resources == {"gpu": True}
    assert parsed.performance_profile == {"memory": "low"}


@pytest.mark.parametrize(
    ("siblings", "children", "importance"),
    [
        ({"importance": "low"}, {"Importance": "high"}, "high"),
        ({}, {"importance": None, "Importance": "high"}, "high"),
        ({"importance": "low"}, {"importance": None}, "low"),
        ({}, {"IMPORTANCE": "low", "importance": "high"}, "high"),
        ({}, {"importance": None}, ""),
    ],
)
def test_nested_value_overrides_sibling(siblings: dict[str, Any], children: dict[str, Any], importance: str) -> None:
    action = {"name": "a", **siblings, "annotations": children}
    [parsed] = workflow_from_mapping({"metadata": {"name": "w"}, "spec": {"actions": [action]}}).actions
    assert parsed.importance == importance


def test_siblings_of_non_empty_heading_are_ignored() -> None:
    action = {
        "name": "a",
        "extraResources": {"gpu": True},
        "performanceProfile": {"cpu": "high"},
        "limitsNote": "x",
        "disk": "low",
    }
    [parsed] = workflow_from_mapping({"metadata": {"name": "w"}, "spec": {"actions": [action]}}).actions
    assert parsed.extra_resources == {"gpu": True}
    assert parsed.performance_profile == {"cpu": "high"}


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"name": None}, "name"),
        ({"resources": {"limits": {"memory": "16g"}}}, "limits.memory"),
        ({"resources": {"limits": 5}}, "limits"),
        ({"performanceProfile": {"cpu": "enormous"}}, "performanceProfile.cpu"),
        ({"extraResources": {"gpu": {"model": "x"}}}, "extraResources.gpu"),
        ({"usesService": 3}, "usesService"),
        ({"annotations": []}, "annotations"),
    ],
)
def test_error_names_workflow_and_field(change: dict[str, Any], field: str) -> None:
    document = {"metadata": {"name": "pair"}, "spec": {"actions": [{"name": "a", **change}]}}
    with pytest.raises(BadInput, match=f"workflow pair: .*{field}") as caught:
        workflow_from_mapping(document)
    assert "\n" not in str(caught.value)
