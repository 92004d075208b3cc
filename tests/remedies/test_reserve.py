"""The plan after a kill or an eviction, on nodes with 8 GiB."""

import pytest
from msgspec.structs import replace

from diagnosis.findings import ranking
from featurestore.records.actions import Action
from featurestore.records.causes import IncidentCause
from featurestore.records.findings import Findings, OwnMemory
from featurestore.records.incidents import HarmKind, Incident, IncidentConsumer, IncidentPlot, SharedResource
from remedies.plan import add_plan
from rules.framework.advice import Json
from testbed.fakes.plan_clusters import HOG, WEB, build_cluster, build_findings, workload
from testbed.sketches.incident_nodes import GIB
from tests.support.services.assessments import complete_findings, judge_and_plan, list_incident_findings
from tests.support.services.sample_incidents import build_kill

KILL = build_kill()
OTHER = "db/deployment/big"
PEAKS = {WEB: 3 * GIB, HOG: 5 * GIB, OTHER: 6 * GIB}


def sized(name: str, node: str, **memory: str) -> list[Json]:
    resources = {field: {"memory": amount} for field, amount in memory.items()}
    return workload(name, [node], {"name": "app", "resources": resources})


def plan(incident: Incident, *groups: list[Json]) -> list[Action]:
    findings = Findings(findings=list(list_incident_findings([incident])))
    cluster = build_cluster({"n1": "4", "n2": "4"}, *groups) if groups else None
    return judge_and_plan(findings, cluster, memory_peaks=PEAKS).plan


def list_settings(action: Action) -> list[str]:
    return [change.command.partition("set resources ")[2] for change in action.changes]


def test_both_sides_request_their_peaks_and_nobody_gets_a_limit() -> None:
    [action] = plan(KILL, sized(WEB, "n1"), sized(HOG, "n1", requests="1Gi"))
    assert list_settings(action) == [
        "deployment/web -c app --requests=memory=3584Mi",  # 3.3 GiB, rounded up
        "deployment/hog -c app --requests=memory=5632Mi",
    ]
    assert action.changes[1].undo.endswith("--requests=memory=1Gi")
    assert action.cost.startswith("Reserves 8Gi")
    assert (action.gain_share, action.findings) == (None, [1])
    assert "The owner of batch/hog could also set a memory limit" in action.notes[-1]


@pytest.mark.parametrize(("peak_gib", "expected"), [(2.5, "3584Mi"), (3.3, "3840Mi")])
def test_the_service_repeats_a_request_while_it_covers_the_peak(peak_gib: float, expected: str) -> None:
    """With a margin of 10 %, a peak of 2.5 GiB would need only 3Gi."""
    kill = build_kill(victims=[replace(KILL.victims[0], usage=2 * GIB)])
    findings = Findings(findings=list(list_incident_findings([kill])))
    cluster = build_cluster({"n1": "4", "n2": "4"}, sized(WEB, "n1"), sized(HOG, "n1", requests="1Gi"))
    first = add_plan(findings, cluster, memory_peaks=PEAKS, for_teams=True)
    second = add_plan(
        findings, cluster, memory_peaks=PEAKS | {WEB: peak_gib * GIB}, for_teams=True, chosen_fixes=first.chosen_fixes
    )
    assert list_settings(second.plan[0])[0].endswith(f"memory={expected}")


@pytest.mark.parametrize(("second", "state"), [("1Gi", "active"), ("3584Mi", "changed")])
def test_a_crowd_needs_no_action_once_all_request_what_they_used(second: str, state: str) -> None:
    crowd = [IncidentConsumer(name, 0.5, GIB, 3 * GIB, GIB) for name in (HOG, OTHER)]
    incident = build_kill(cause=IncidentCause.CROWDING, culprits=[], crowd=crowd)
    groups = (sized(WEB, "n1"), sized(HOG, "n1", requests="3584Mi"), sized(OTHER, "n2", requests=second))
    findings = ranking.build_findings(ranking.Evidence(incidents=[incident]))
    findings = judge_and_plan(findings, build_cluster({"n1": "4", "n2": "4"}, *groups))
    assert [each.state for each in findings.other_causes] == [state]
    assert any(OTHER in str(action.changes) for action in findings.plan) == (state == "active")


def test_a_request_stays_within_the_limit_and_a_sufficient_one_is_kept() -> None:
    [action] = plan(KILL, sized(WEB, "n1", requests="1Gi", limits="3200Mi"), sized(HOG, "n1", requests="5Gi"))
    assert list_settings(action) == ["deployment/web -c app --requests=memory=3200Mi"]


@pytest.mark.slow
def test_nobody_is_sent_to_a_node_that_is_full_of_unrequested_memory() -> None:
    [action] = plan(KILL, sized(WEB, "n1"), sized(HOG, "n1"), sized(OTHER, "n2"))
    assert [change.target for change in action.changes] == [WEB]  # It only gets what it uses on its own node.
    assert any("single incident" in reason for reason in action.rejected)


def test_raised_requests_that_fit_need_no_action() -> None:
    assert plan(KILL, sized(WEB, "n2", requests="3Gi"), sized(HOG, "n1", requests="5Gi")) == []


def test_a_leak_is_left_to_its_owner() -> None:
    leak = build_kill(culprits=[replace(KILL.culprits[0], growth_s=1800)])
    action, protection = plan(leak, sized(WEB, "n1"), sized(HOG, "n1"))
    assert (action.kind, action.changes) == ("restrain", [])
    assert list_settings(protection) == ["deployment/web -c app --requests=memory=3584Mi"]


def test_harm_through_memory_gets_a_memory_fix_without_a_kill() -> None:
    victim = replace(KILL.victims[0], harm=[HarmKind.LATENCY], disruptions=[], latency_s=(1, 2))
    [action] = plan(build_kill(victims=[victim]), sized(WEB, "n1"), sized(HOG, "n1"))
    assert action.title == "Request memory: 3584Mi for shop/web and 5632Mi for batch/hog."


def test_requests_that_fit_on_one_node_protect_no_cache() -> None:
    victim = replace(KILL.victims[0], harm=[HarmKind.LATENCY], disruptions=[], latency_s=(1, 2), lost_cache=True)
    incident = build_kill(victims=[replace(victim, usage=GIB)])
    findings = Findings(findings=list(list_incident_findings([incident])))
    cluster = build_cluster({"n1": "4"}, sized(WEB, "n1"), sized(HOG, "n1"))
    [action] = add_plan(findings, cluster).plan
    assert not action.changes
    assert "page cache" in action.notes[0]


@pytest.mark.parametrize(("request_", "limit", "life"), [("1Gi", "2Gi", "60 min"), ("4Gi", "4Gi", "3 h")])
def test_the_limit_for_a_leak_follows_the_healthy_usage_and_the_request(request_: str, limit: str, life: str) -> None:
    """The pod grew from 1 GiB to 5 GiB in four hours."""
    culprit = replace(KILL.culprits[0], growth_s=4 * 3600)
    leak = build_kill(culprits=[culprit], plot=IncidentPlot([], {}, 8 * GIB, []))
    action, _ = plan(leak, sized(WEB, "n1"), sized(HOG, "n1", requests=request_))
    assert action.title.endswith(f"memory limit of {limit}. It would then restart about every {life}.")
    assert "killed instead of its neighbours" in action.cost


def test_storage_requests_include_logs_and_have_no_command_without_the_api() -> None:
    pairs = list_incident_findings([build_kill(resource=SharedResource.DISK_SPACE)])
    restraint, action = add_plan(Findings(findings=list(pairs), nodes=["n1"])).plan
    assert "persistent volume" in restraint.title  # The files keep piling up, whatever is requested.
    assert action.title == "Request ephemeral-storage: 3584Mi for shop/web and 6Gi for batch/hog."
    assert list_settings(action) == ["", ""]


def test_without_manifests_a_victim_of_two_culprits_is_raised_once() -> None:
    second = replace(KILL, culprits=[replace(KILL.culprits[0], workload=OTHER)])
    actions = add_plan(Findings(findings=list(list_incident_findings([KILL, second]))), None).plan
    assert sorted(change.target for action in actions for change in action.changes) == [HOG, OTHER, WEB]


def test_without_the_api_no_request_exceeds_the_node_of_the_incident() -> None:
    restraint, action, protection = plan(build_kill(plot=IncidentPlot([], {}, 5.25 * GIB, [])))
    assert restraint.kind == "restrain"
    assert protection.title == "Request memory: 3584Mi for shop/web."
    assert action.kind == "separate"
    assert "would need 5632Mi, and the largest known node has 5376Mi" in action.rejected[0]


@pytest.mark.slow
def test_a_kill_among_strangers_does_not_block_another_fix() -> None:
    cart, noisy = "store/deployment/cart", "store/deployment/noisy"
    findings = build_findings([cart], noisy, "other")
    findings = findings.with_causes([*findings.findings, *list_incident_findings([KILL])])
    groups = sized(WEB, "n1"), sized(HOG, "n1"), sized(cart, "n2"), sized(noisy, "n2")
    cluster = build_cluster({"n1": "4", "n2": "4"}, *groups)
    planned = add_plan(findings, cluster, memory_peaks=PEAKS | {cart: GIB, noisy: GIB}, for_teams=True)
    assert [action.kind for action in planned.team_plans["store"]] == ["separate"]


def test_a_pod_requests_only_its_part_of_what_the_replicas_used() -> None:
    culprit = replace(KILL.culprits[0], after=15 * GIB, pods=3)
    [action] = plan(build_kill(culprits=[culprit]))
    assert "5632Mi for batch/hog" in action.title


def test_an_unknown_request_gets_a_lower_bound_and_no_command() -> None:
    [action] = plan(build_kill(victims=[replace(KILL.victims[0], request=None)]))
    assert action.title == "Request memory: at least 3584Mi for shop/web and 5632Mi for batch/hog."
    assert action.cost.startswith("Reserves up to 9Gi")
    assert [change.command for change in action.changes] == ["", ""]


@pytest.mark.slow
@pytest.mark.parametrize(("usable", "kind"), [(None, "correct_requests"), (6 * GIB, "separate")])
def test_requests_that_fit_only_on_paper_are_not_proposed(usable: float | None, kind: str) -> None:
    victim = replace(KILL.victims[0], usage=GIB)
    culprit = replace(KILL.culprits[0], request=5 * GIB)
    kill = build_kill(
        culprits=[culprit], victims=[victim], usable_memory=usable, plot=IncidentPlot([], {}, 8 * GIB, [])
    )
    cluster = build_cluster({"n1": "4", "n2": "4"}, sized(WEB, "n1"), sized(HOG, "n1", requests="5Gi"))
    action = judge_and_plan(Findings(findings=list_incident_findings([kill])), cluster).plan[0]
    assert action.kind == kind
    assert any("2Gi" in note and "systemReserved" in note for note in action.notes) == bool(usable)


def test_a_team_protects_its_pod_and_learns_that_another_may_die() -> None:
    [action] = add_plan(Findings(findings=list_incident_findings([KILL])), for_teams=True).team_plans["shop"]
    assert action.title == "Request memory: 3584Mi for shop/web."
    assert "loses another pod" in action.risks[0]


@pytest.mark.parametrize(
    ("growth_s", "settings"), [(60, ["deployment/web -c app --requests=memory=3584Mi"]), (1800, [])]
)
def test_a_pod_that_outgrew_its_node_gets_a_higher_request_unless_it_leaks(
    growth_s: int, settings: list[str]
) -> None:
    usage = IncidentConsumer(WEB, 1.0, after=3 * GIB, request=GIB, growth_s=growth_s)
    findings = Findings(other_causes=[OwnMemory(victim=WEB, usage=usage, resource="memory", disruptions=1)])

    def make_plan(request: str) -> list[Action]:
        return judge_and_plan(findings, build_cluster({"n1": "4"}, sized(WEB, "n1", requests=request))).plan

    [action] = make_plan("1Gi")
    assert list_settings(action) == settings
    assert make_plan("3584Mi") == []


@pytest.mark.parametrize(("request_now", "targets"), [("1Gi", [WEB]), ("3584Mi", [])])
def test_a_victim_is_protected_even_if_its_culprit_is_gone(request_now: str, targets: list[str]) -> None:
    state = build_cluster({"n1": "4"}, sized(WEB, "n1", requests=request_now)).state
    evidence = ranking.Evidence(incidents=[KILL])
    findings = complete_findings(ranking.build_findings(evidence), read_state=lambda: state, evidence=evidence)
    assert "deleted" in findings.findings[0].obstacle
    assert findings.findings[0].needs_action == bool(targets)
    assert [change.target for action in findings.plan for change in action.changes] == targets


def test_memory_outside_processes_points_to_the_volume() -> None:
    hog = sized(HOG, "n1")
    for manifest in hog:
        spec = manifest["spec"].get("template", manifest)["spec"]
        spec["volumes"] = [{"name": "scratch", "emptyDir": {"medium": "Memory", "sizeLimit": "6Gi"}}]
    action, *_ = plan(build_kill(culprits=[replace(KILL.culprits[0], process_memory=2**24)]), sized(WEB, "n1"), hog)
    assert any("scratch" in note and "sizeLimit of 6Gi" in note for note in action.notes)
