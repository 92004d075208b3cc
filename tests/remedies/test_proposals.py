"""A restraint proposes a patch if its field is known. A culprit that rereads its files gets more memory."""

import pytest
from msgspec.structs import replace

from featurestore.records.actions import Action, Edit
from featurestore.records.findings import Findings
from featurestore.records.incidents import HarmKind, IncidentConsumer, IncidentPlot, SharedResource
from remedies.model.patches import read_mapping
from remedies.plan import add_plan
from testbed.fakes.plan_clusters import (
    HOG,
    WEB,
    Json,
    build_cluster,
    container,
    edited,
    find_hog,
    policy,
    workload,
)
from testbed.sketches.incident_nodes import GIB
from tests.support.services.assessments import judge_and_plan, list_incident_findings
from tests.support.services.sample_incidents import build_kill

RECREATE = {"type": "Recreate"}
SECRET = {"name": "PASSWORD", "value": "hunter2"}
THREADS = {"name": "GOMAXPROCS", "value": "16"}
#: Its only replica may not restart, so that no change to the victim comes first.
FRAGILE_WEB = edited(workload(WEB, ["n1"]), strategy=RECREATE)


def restrain(findings: Findings, *culprit: list[Json], cores: str = "16") -> Action:
    action = add_plan(findings, build_cluster({"n1": cores}, FRAGILE_WEB, *culprit)).plan[0]
    assert (action.kind, action.changes, action.restarts) == ("restrain", [], [])
    assert "kubectl" not in repr(action.proposals)
    return action


def read_containers(action: Action) -> list[Json]:
    [change] = action.changes or action.proposals
    return read_mapping(change.patch, "spec", "template", "spec")["containers"]


def sized(request: str, limit: str, name: str = "app") -> Json:
    return {"name": name, "resources": {"requests": {"memory": request}, "limits": {"memory": limit}}}


@pytest.mark.parametrize("annotations", [{}, {"meta.helm.sh/release-name": "hog"}])
def test_only_the_variable_for_threads_is_copied(annotations: Json) -> None:
    hog = edited(workload(HOG, ["n1"], container(env=[SECRET, THREADS])), {"annotations": annotations})
    action = restrain(find_hog(), hog)
    assert read_containers(action) == [{"name": "app", "env": [{"name": "GOMAXPROCS", "value": "10"}]}]
    assert "hunter2" not in repr(action)
    assert action.options[0].restarted_pods == 1


@pytest.mark.parametrize(
    "variables",
    [
        [],
        [{"name": "GOMAXPROCS", "value": "$(CORES)"}],
        [{"name": "GOMAXPROCS", "valueFrom": {"configMapKeyRef": {"name": "settings", "key": "threads"}}}],
        [THREADS, THREADS],
    ],
)
def test_no_variable_is_added_or_guessed(variables: list[Json]) -> None:
    assert restrain(find_hog(), workload(HOG, ["n1"], container(env=variables))).proposals == []


@pytest.mark.parametrize(("parallelism", "expected"), [(6, [("6", "5")]), (12, [])])
def test_parallelism_is_patched_only_if_all_pods_shared_the_node(parallelism: int, expected: list[tuple]) -> None:
    name = "batch/cronjob/report"
    job = workload(name, ["n1"] * 6)
    job[0]["spec"]["jobTemplate"]["spec"]["parallelism"] = parallelism
    action = restrain(find_hog(culprit=name, cores=2), job)
    assert action.list_edits() == [Edit(name, "parallelism", *values) for values in expected]


def test_a_cpu_limit_keeps_the_request_and_warns_of_the_downtime() -> None:
    hog = edited(workload(HOG, ["n1"]), strategy=RECREATE)
    action = restrain(find_hog(cores=0.9, others=0.2), hog, cores="1")
    resources = {"requests": {"cpu": "100m"}, "limits": {"cpu": "400m"}}
    assert read_containers(action) == [{"name": "app", "resources": resources}]
    assert action.list_edits() == [Edit(HOG, "CPU limit", "none", "400m")]
    assert any("no running replica" in risk for risk in action.risks)


def test_a_limit_that_would_be_rejected_has_no_patch() -> None:
    hog = edited(workload(HOG, ["n1"]), strategy=RECREATE)
    ratio = policy("LimitRange", "batch", limits=[{"type": "Container", "maxLimitRequestRatio": {"cpu": "2"}}])
    action = restrain(find_hog(cores=0.9, others=0.2), hog, ratio, cores="1")
    assert action.proposals == []
    assert "LimitRange" in action.notes[0]


def test_a_memory_limit_does_not_become_the_request() -> None:
    leak = build_kill(culprits=[IncidentConsumer(HOG, 1.0, GIB, 5 * GIB, 0.0, growth_s=1800)])
    leak = replace(leak, plot=IncidentPlot([], {}, 8 * GIB, []))
    action = restrain(Findings(findings=list(list_incident_findings([leak]))), workload(HOG, ["n1"]))
    resources = {
        "requests": {"memory": "0Mi"},
        "limits": {"memory": "2560Mi"},
    }  # The usual 1 GiB, and 10 min of growth
    assert read_containers(action) == [{"name": "app", "resources": resources}]


def plan_rereading(*culprit: list[Json]) -> Findings:
    """Plan for a culprit that reread its files at a limit of 1 GiB."""
    victim = replace(build_kill().victims[0], harm=[HarmKind.LATENCY], disruptions=[], latency_s=(1, 2))
    consumer = IncidentConsumer(HOG, 1.0, bytes_per_s=1e8, rereading_limit=GIB)
    incident = build_kill(resource=SharedResource.DISK, culprits=[consumer], victims=[victim])
    findings = Findings(findings=list(list_incident_findings([incident])))
    return judge_and_plan(findings, build_cluster({"n1": "4", "n2": "4"}, workload(WEB, ["n1"]), *culprit))


def test_rereading_doubles_the_limit_and_raises_the_request_as_much() -> None:
    [action] = plan_rereading(workload(HOG, ["n1"], container("proxy"), sized("256Mi", "1Gi"))).plan
    assert action.kind == "raise_limit"
    assert action.changes[0].command.endswith("-c app --requests=memory=1280Mi --limits=memory=2Gi")


def test_a_higher_limit_that_needs_downtime_is_left_to_the_owner() -> None:
    advice, fallback = plan_rereading(edited(workload(HOG, ["n1"], sized("256Mi", "1Gi")), strategy=RECREATE)).plan
    assert (advice.kind, advice.changes, fallback.kind) == ("restrain", [], "separate")
    assert read_containers(advice) == [sized("1280Mi", "2Gi")]


def test_a_higher_limit_that_the_quota_forbids_has_no_value() -> None:
    quota = policy("ResourceQuota", "batch", hard={"limits.memory": "2Gi"})
    advice, _ = plan_rereading(workload(HOG, ["n1"], sized("256Mi", "1Gi")), quota).plan
    assert (advice.title, advice.proposals) == ("Ask the owner of batch/hog to raise its memory limit.", [])


def test_a_raised_limit_is_not_doubled_again() -> None:
    planned = plan_rereading(workload(HOG, ["n1"], sized("1280Mi", "2Gi")))
    assert (planned.findings[0].state, planned.plan) == ("changed", [])
