"""The plan after a kill or an eviction, on nodes with 8 GiB."""

from msgspec.structs import replace

from featurestore.records.finding_parts import Action
from featurestore.records.findings import Findings
from featurestore.records.incidents import HarmKind, Incident, SharedResource
from rules.framework.advice import Json
from rules.remedies.plan import add_plan
from tests.support.assessments import judge_and_plan, list_incident_findings
from tests.support.incident_nodes import GIB
from tests.support.plan_clusters import HOG, WEB, build_cluster, workload
from tests.support.sample_incidents import build_kill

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
    assert "owner decides" in action.notes[-1]


def test_a_request_stays_within_the_limit_and_a_sufficient_one_is_kept() -> None:
    [action] = plan(KILL, sized(WEB, "n1", requests="1Gi", limits="3200Mi"), sized(HOG, "n1", requests="5Gi"))
    assert list_settings(action) == ["deployment/web -c app --requests=memory=3200Mi"]


def test_nobody_is_sent_to_a_node_that_is_full_of_unrequested_memory() -> None:
    [action] = plan(KILL, sized(WEB, "n1"), sized(HOG, "n1"), sized(OTHER, "n2"))
    assert action.kind == "reduce_usage"
    assert "single incident" in action.rejected[-1]


def test_raised_requests_that_fit_need_no_action() -> None:
    assert plan(KILL, sized(WEB, "n2", requests="3Gi"), sized(HOG, "n1", requests="5Gi")) == []


def test_a_leak_is_left_to_its_owner() -> None:
    leak = build_kill(culprits=[replace(KILL.culprits[0], growth_s=1800)])
    [action] = plan(leak, sized(WEB, "n1"), sized(HOG, "n1"))
    assert (action.kind, action.changes) == ("reduce_usage", [])


def test_lost_cache_needs_separation() -> None:
    victim = replace(KILL.victims[0], harm=[HarmKind.LATENCY], disruptions=[], latency_s=(1, 2))
    [action] = plan(build_kill(victims=[victim]), sized(WEB, "n1"), sized(HOG, "n1"))
    assert action.kind == "separate"


def test_storage_requests_include_logs_and_have_no_command_without_the_api() -> None:
    pairs = list_incident_findings([build_kill(resource=SharedResource.DISK_SPACE)])
    [action] = add_plan(Findings(findings=list(pairs), nodes=["n1"])).plan
    assert action.title == "Request ephemeral-storage: 3584Mi for shop/web and 6Gi for batch/hog."
    assert list_settings(action) == ["", ""]


def test_without_manifests_a_victim_of_two_culprits_is_raised_once() -> None:
    second = replace(KILL, culprits=[replace(KILL.culprits[0], workload=OTHER)])
    actions = add_plan(Findings(findings=list(list_incident_findings([KILL, second]))), None).plan
    assert sorted(change.target for action in actions for change in action.changes) == [HOG, OTHER, WEB]
