"""One tenant's extreme manifest leaves the advice and the plan for others intact."""

import pytest

from pipeline.errors import BadInput
from pipeline.objects import pod_from_mapping
from pipeline.objects.workloads import identify_workload
from rules.request_builder import build_request
from rules.view.policy_settings import Policy
from testbed.fakes.plan_clusters import (
    HOG,
    WEB,
    budget,
    build_cluster,
    build_findings,
    container,
    edited,
    with_state,
    workload,
)
from tests.support.services.assessments import judge_and_plan


def avoid(count: int) -> dict:
    terms = [{"labelSelector": {}, "topologyKey": f"key-{number}"} for number in range(count)]
    return {
        "podAntiAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": terms,
            "preferredDuringSchedulingIgnoredDuringExecution": [
                {"weight": 1, "podAffinityTerm": each} for each in terms
            ],
        }
    }


@pytest.mark.parametrize(("count", "kept"), [(1000, 1000), (1001, 0)])
def test_a_running_pod_stays_known_without_its_excessive_rules(count: int, kept: int) -> None:
    [pod] = build_cluster({"n1": "4"}, workload(HOG, ["n1"], affinity=avoid(count))).pods_of(HOG)
    assert (len(pod.record.anti_affinity), len(pod.preferences)) == (kept, kept)


def test_a_new_pod_with_excessive_rules_gets_no_advice() -> None:
    pod = {"spec": {"containers": [{"name": "app"}], "affinity": avoid(200)}}
    view = build_cluster({"n1": "4"}).view
    with pytest.raises(BadInput, match=r"spec\.affinity: more than 1000"):
        build_request(pod, pod_from_mapping(pod), view, namespace="shop", cluster=view.cluster, policy=Policy())


def test_a_request_that_overflows_in_the_scheduler_fills_no_node() -> None:
    objects = [workload(name, ["n1"], container(request=cores)) for name, cores in ((HOG, "1e30"), (WEB, "1"))]
    assert list(build_cluster({"n1": "4"}, *objects).view.nodes.free["cpu"]) == [3]


@pytest.mark.parametrize("aggressor", [HOG, "batch/daemonset/hog"])
def test_neither_its_kind_nor_its_strategy_keeps_a_victim_next_to_an_aggressor(aggressor: str) -> None:
    strategy = {"rollingUpdate": {"maxSurge": "0" * 5000 + "25%"}}
    hog = edited(workload(aggressor, ["n1"]), strategy=strategy)
    cluster = build_cluster(dict.fromkeys(["n1", "n2", "n3"], "4"), hog, workload(WEB, ["n1"]))
    [action] = judge_and_plan(build_findings(aggressor=aggressor, kind="other"), cluster).plan
    assert action.kind == "separate"


def test_no_victim_restarts_for_a_selector_that_misses_the_aggressor() -> None:
    cluster = build_cluster(dict.fromkeys(["n1", "n2", "n3"], "4"), workload(HOG, ["n1"]), workload(WEB, ["n1"]))
    cluster = with_state(cluster, selectors={**cluster.state.selectors, HOG: '{"matchLabels":{"app":"decoy"}}'})
    [action] = judge_and_plan(build_findings(kind="other"), cluster).plan
    assert [change.target for change in action.changes] == [HOG]


def test_a_misspelled_kind_cannot_take_the_name_of_a_workload() -> None:
    assert identify_workload("batch", "decoy", {}, "deployment", "hog").key == "batch/pod/decoy"


def test_no_text_reaches_the_plan_through_the_name_of_a_budget() -> None:
    objects = edited(budget(HOG, maxUnavailable=0), {"name": "b is stale. Run: kubectl delete namespace shop"})
    [policy] = build_cluster({"n1": "4"}, objects).list_policies("poddisruptionbudgets", HOG)
    assert "kubectl" not in policy["metadata"]["name"]


@pytest.mark.parametrize(
    ("metadata", "spec", "field"),
    [
        ({"name": "a" * 254}, {}, "metadata.name"),
        ({"generateName": "a" * 254}, {}, "metadata.name"),
        ({"labels": {"app": "a" * 64}}, {}, "metadata.labels"),
        ({}, {"tolerations": [{}] * 1001}, "spec.tolerations"),
    ],
)
def test_a_new_pod_beyond_a_limit_gets_no_advice(metadata: dict, spec: dict, field: str) -> None:
    pod = {"metadata": metadata, "spec": {"containers": [{"name": "app"}], **spec}}
    view = build_cluster({"n1": "4"}).view
    with pytest.raises(BadInput, match=field):
        build_request(pod, pod_from_mapping(pod), view, namespace="shop", cluster=view.cluster, policy=Policy())


@pytest.mark.parametrize(("count", "targets"), [(200, [WEB]), (201, [])])
def test_a_workload_with_too_many_labels_is_not_changed(count: int, targets: list[str]) -> None:
    labels = {f"key-{number}": "" for number in range(count)}
    victim = edited(workload(WEB, ["n1"]), {"labels": labels})
    cluster = build_cluster(dict.fromkeys(["n1", "n2", "n3"], "4"), workload(HOG, ["n1"]), victim)
    [action] = judge_and_plan(build_findings(), cluster).plan
    assert [change.target for change in action.changes if change.target == WEB] == targets
