"""What is said about a finding agrees with what the webhook does to the pods."""

from datetime import timedelta

import msgspec
import pytest
from msgspec.structs import replace

from colocation_advisor.doctor.webhook_checks import check_findings
from featurestore.records.findings import CpuLimit, NoisyNeighbour
from featurestore.records.incidents import HarmKind, IncidentConsumer, IncidentVictim
from jobs.config import Settings
from jobs.config.client_factories import build_policy
from rules.view.policy_settings import Policy
from rules.webhook_status import check_webhook
from testbed.fakes.scenarios import NOW, Scenario, node, replica, running_replica
from tests.support.services.sample_incidents import build_kill

WEB, HOG, ETL = "shop/deployment/web", "shop/deployment/hog", "data/deployment/etl"
SELECTORS = {name: {"matchLabels": {"app": name[-3:]}} for name in (WEB, HOG, ETL)}


def cluster(*aggressors, selectors=SELECTORS):
    return Scenario(
        [node("n0"), node("n1")], slowdowns={(WEB, name): 0.8 for name in aggressors}, selectors=selectors
    )


def check(scenario, aggressor, policy):
    finding = NoisyNeighbour(rank=1, victim=WEB, aggressor=aggressor, slowdown=0.8)
    return check_webhook([finding], scenario.snapshot(), "c1", policy, NOW)[finding.subject.id]


@pytest.mark.parametrize(
    ("aggressor", "changes", "setting"),
    [
        (HOG, {}, ""),
        (HOG, {"mode": "observe"}, "advice.mode"),
        (HOG, {"namespaces": {"shop": "observe"}}, "advice.namespaces"),
        (HOG, {"excluded_namespaces": ("shop",)}, "advice.excluded_namespaces"),
        (HOG, {"stale_after": timedelta(minutes=1)}, "advice.stale_after"),
        (ETL, {}, "advice.across_namespaces"),
        (ETL, {"across_namespaces": frozenset({"data"})}, ""),
        (ETL, {"across_namespaces": frozenset({"*"})}, ""),
    ],
)
def test_the_status_agrees_with_the_patches(aggressor, changes, setting):
    scenario = cluster(aggressor)
    fields = {"mode": "prefer", **changes}
    status = check(scenario, aggressor, Policy(**fields))
    patches = [scenario.advise(replica(name), **fields).patch for name in (WEB, aggressor)]
    assert status.acts == ("podAntiAffinity" in str(patches))
    assert (status.acts, status.setting) == (not setting, setting)


KILL = build_kill(culprits=[IncidentConsumer(HOG, 1.0)])
DELAYED = IncidentVictim(workload=WEB, harm=[HarmKind.WAITING])


def busy_cluster(resource="cpu", curve_of=WEB, incident=None, **pair):
    tables = {
        "window_pairs": [{"victim": WEB, "aggressor": HOG, "resource": resource}],
        "workload_assessments": [{"workload": curve_of, "load_curve": [0.5, 0.3], "cpu_inflation": 0.4}],
    }
    if incident:
        tables["incidents"] = [{"document": msgspec.json.encode(incident).decode()}]
        pair |= {"verdict": "found", "reason": "repeated_incidents"}
    slowdowns = {(WEB, HOG): {"slowdown": 0.8, "signal": "latency", **pair}}
    return Scenario([node("n0"), node("n1")], slowdowns=slowdowns, selectors=SELECTORS, tables=tables)


@pytest.mark.parametrize(
    ("scenario", "acts"),
    [
        (busy_cluster(), False),
        (busy_cluster(curve_of=ETL, signal="cpu_pressure"), False),
        (busy_cluster(resource="disk"), True),
        (busy_cluster(curve_of=ETL), True),
        (busy_cluster(incident=KILL), True),
        (busy_cluster(incident=replace(KILL, resource="cpu", victims=[DELAYED])), False),
    ],
    ids=[
        "latency",
        "waiting",
        "disk",
        "no curve",
        "kills",
        "shortages of CPU",
    ],
)
def test_harm_that_follows_the_load_gets_no_anti_affinity(scenario, acts):
    status = check(scenario, HOG, Policy(mode="prefer"))
    results = [scenario.advise(replica(name), mode="prefer") for name in (WEB, HOG)]
    assert ["podAntiAffinity" in str(result.patch) for result in results] == [acts, acts]
    assert status.acts == acts
    for explanation in (status.explanation, str(results[0].reasons)):
        assert ("follows the load" in explanation) != acts


def test_a_withheld_term_leaves_the_declared_affinity():
    term = {"labelSelector": SELECTORS[HOG], "topologyKey": "kubernetes.io/hostname"}
    declared = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}
    scenario = busy_cluster()
    scenario.pods.append(running_replica(HOG, "n1"))
    result = scenario.advise(replica(WEB, {"affinity": declared}), mode="prefer")
    assert "affinity" not in str(result.patch).lower()
    assert [each.name for each in result.nodes] == ["n0"]


def test_all_obstacles_are_named_at_once():
    policy = build_policy(Settings(serve={"cluster": "other"}), "c1")
    explanation = check(cluster(ETL), ETL, policy).explanation
    assert all(name in explanation for name in ("serve.cluster", "advice.mode", "advice.across_namespaces"))


def test_no_setting_is_named_if_none_would_help():
    scenario = cluster(HOG, selectors={})
    [of_limit] = check_webhook([CpuLimit(victim=WEB, slowdown=1)], scenario.snapshot(), "c1", Policy(), NOW).values()
    for status in (of_limit, check(scenario, HOG, Policy())):
        assert (status.acts, status.setting) == (False, "")


def test_doctor_names_each_finding():
    checks = check_findings(Settings(advice={"mode": "prefer"}), cluster(HOG, ETL).snapshot(), "c1", NOW)
    acts, idle = sorted(checks, key=lambda each: each.verdict)
    assert (acts.verdict, acts.said) == ("ok", f"acts on 1 of 2: {HOG} slows {WEB}")
    assert ETL in idle.said and "add shop to advice.across_namespaces" in idle.fix
