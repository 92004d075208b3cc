"""Every resource has a restraint, and memory is sized from the healthy past. The nodes have 8 GiB."""

from datetime import timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from featurestore.records.actions import Action, Edit
from featurestore.records.finding_parts import Harm
from featurestore.records.findings import Findings, MemoryLimit, NoisyNeighbour, OwnLoad
from featurestore.records.incidents import HarmKind, IncidentConsumer, IncidentPlot, SharedResource
from featurestore.records.proofs import ChangeKind, KnownChange
from remedies.options.restraint_table import RESTRAINTS
from remedies.plan import add_plan
from rules.hpa.resource_quantities import parse_manifest_quantity
from testbed.fakes.plan_clusters import (
    HOG,
    WEB,
    Json,
    build_cluster,
    build_findings,
    container,
    edited,
    find_hog,
    workload,
)
from testbed.sketches.incident_nodes import GIB
from tests.support.services.assessments import list_incident_findings
from tests.support.services.sample_findings import UNTIL
from tests.support.services.sample_incidents import build_kill

MIB = 2**20
NODES = {"n1": "16", "n2": "16", "n3": "16"}


def find(resource: SharedResource, after: float = 5 * GIB, **growth) -> NoisyNeighbour:
    """Return the finding after `HOG` grew from 1 GiB."""
    culprit = IncidentConsumer(HOG, 1.0, GIB, after, 0.0, **growth)
    kill = build_kill(resource=resource, culprits=[culprit], plot=IncidentPlot([], {}, 8 * GIB, []))
    return list_incident_findings([kill])[0]


def plan(findings: Findings, *groups: list[Json], **options) -> list[Action]:
    groups = groups or (workload(WEB, ["n1"]), workload(HOG, ["n1"]))
    return add_plan(findings, build_cluster(NODES, *groups), **options).plan


def limited(mebibytes: int) -> list[Json]:
    resources = {"requests": {"memory": "64Mi"}, "limits": {"memory": f"{mebibytes}Mi"}}
    return workload(WEB, ["n1"], {"name": "app", "resources": resources})


def test_every_resource_that_can_be_blamed_has_a_restraint_with_a_cost() -> None:
    assert all(RESTRAINTS[resource].cost for resource in (*SharedResource, "network"))


@pytest.mark.parametrize("resource", ["disk", "disk_space", "conntrack", "process_ids", "gpu_memory"])
def test_the_first_fix_changes_the_culprit(resource: str) -> None:
    first, *_ = plan(Findings(findings=[find(SharedResource(resource))]))
    assert (first.kind, first.changes) == ("restrain", [])
    assert "batch/hog" in first.title


def test_a_victim_that_has_left_is_not_restarted() -> None:
    hog = workload(HOG, ["n1"], volumes=[{"name": "data", "emptyDir": {}}])
    actions = plan(Findings(findings=[find(SharedResource.DISK_SPACE)]), workload(WEB, ["n2"]), hog)
    assert "emptyDir data" in actions[0].title
    assert Edit(HOG, "ephemeral-storage limit", "none", "2560Mi") in actions[0].list_edits()
    assert not [each for each in actions if each.kind == "separate" and "shop/web" in str(each.restarts)]


def test_a_bandwidth_limit_is_a_proposal_that_names_its_plugin() -> None:
    findings = build_findings(kind="other")
    [pair] = findings.findings
    pair = replace(pair, resource="network", contention=replace(pair.contention, bytes_per_s=1e8))
    restraint, fallback = plan(replace(findings, findings=[pair]))
    assert {edit.new for edit in restraint.list_edits()} == {"400M"}  # Half of 800 Mbit/s
    assert "bandwidth plugin" in repr(restraint)
    assert (restraint.changes, fallback.kind) == ([], "separate")


def test_a_culprit_whose_pods_clump_is_spread() -> None:
    web = edited(workload(WEB, ["n1", "n2", "n3"]), strategy={"type": "Recreate"})
    first, *_ = plan(find_hog(cores=5), web, workload(HOG, ["n1"] * 3))
    assert "spread its pods: 2 on a node, instead of 3" in first.title  # The new pods also avoid the old ones.
    assert "podAntiAffinity" in str(first.proposals[0].patch)


@pytest.mark.parametrize("has_levelled_off", [False, True])
def test_growth_that_levels_off_is_no_leak(has_levelled_off: bool) -> None:
    finding = find(SharedResource.MEMORY, growth_s=7200, has_levelled_off=has_levelled_off)
    assert ("leak" in plan(Findings(findings=[finding]))[0].title) != has_levelled_off


@pytest.mark.parametrize(("minutes_before", "limit"), [(5, "1Gi"), (300, "576Mi")])
def test_a_limit_that_was_just_lowered_is_restored(minutes_before: int, limit: str) -> None:
    at = UNTIL - timedelta(minutes=minutes_before)
    lowering = KnownChange(kind=ChangeKind.SETTINGS, target=WEB, at=at, values={"memory_limit": (GIB, 384 * MIB)})
    finding = MemoryLimit(victim=WEB, resource="memory", disruptions=2, limit=384 * MIB, since=UNTIL)
    [action] = plan(Findings(other_causes=[finding], changes=[lowering]), limited(384))
    assert Edit(WEB, "memory limit", "384Mi", limit) in action.list_edits()
    assert ("lowered" in action.title) == (limit == "1Gi")


def list_advised_memory(actions: list[Action], name: str) -> list[float]:
    edits = [edit for action in actions for edit in action.list_edits()]
    return [
        parse_manifest_quantity("memory", edit.new, "")
        for edit in edits
        if edit.workload == name and "memory" in edit.field
    ]


@settings(max_examples=40, deadline=None, derandomize=True)
@given(st.integers(128, 2000), st.integers(64, 2500))
def test_a_killed_container_gets_at_least_its_healthy_peak(limit: int, healthy: int) -> None:
    finding = MemoryLimit(
        victim=WEB, resource="memory", disruptions=2, limit=limit * MIB, healthy_memory=healthy * MIB
    )
    amounts = list_advised_memory(plan(Findings(other_causes=[finding]), limited(limit)), WEB)
    assert min(amounts) >= healthy * MIB


@settings(max_examples=40, deadline=None, derandomize=True)
@given(st.integers(500, 7000), st.integers(2000, 7000), st.integers(60, 86_400))
def test_a_culprit_gets_at_least_its_healthy_peak(healthy: int, peak: int, growth_s: int) -> None:
    finding = replace(find(SharedResource.MEMORY, peak * MIB, growth_s=growth_s), healthy_memory=healthy * MIB)
    actions = plan(Findings(findings=[finding]), memory_peaks={HOG: max(healthy, peak) * MIB})
    # A request of 0 only keeps Kubernetes from copying the limit.
    assert all(amount >= healthy * MIB for amount in list_advised_memory(actions, HOG) if amount)


@pytest.mark.parametrize(("minutes_later", "expected"), [(0, ["5", "6"]), (60, [])])
def test_a_service_that_was_restarted_while_slow_gets_a_patient_probe(minutes_later: int, expected: list) -> None:
    kill = build_kill(0, resource=None, culprits=[])
    restarted = replace(kill.victims[0], harm=[HarmKind.RESTART], failed_liveness=True)
    start = UNTIL + timedelta(minutes=minutes_later - 5)
    slow = OwnLoad(victim=WEB, periods=[(start, start + timedelta(minutes=10))], harm=Harm(request_s=100))
    findings = Findings(other_causes=[slow], incidents=[replace(kill, victims=[restarted])])
    actions = plan(findings, workload(WEB, ["n1", "n2"], container(livenessProbe={"tcpSocket": {"port": 80}})))
    assert [edit.new for each in actions if each.kind == "relax_probe" for edit in each.list_edits()] == expected


def test_the_plan_counts_the_desired_replicas_during_a_rollout() -> None:
    finding = MemoryLimit(victim=WEB, resource="memory", disruptions=2, limit=GIB)
    controller, pod = limited(1024)
    surge = pod | {"metadata": pod["metadata"] | {"name": "web-1"}}
    costs = [
        plan(Findings(other_causes=[finding]), edited(objects, replicas=1))[0].cost
        for objects in ([controller, pod], [controller, pod, surge])
    ]
    assert costs[0] == costs[1]
    assert "960Mi" in costs[0]
