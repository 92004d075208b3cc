"""The answer to whether a manifest's replicas fit and are safe. Each node has 8 cores and 16 GiB."""

import json
from dataclasses import replace
from datetime import timedelta

import pytest

from colocation_advisor.report.recommendation import format_recommendation
from pipeline.errors import BadInput
from pipeline.records import Taint
from remedies.outlook.release import Release, check_release
from remedies.outlook.turn import Member
from rules.recommend import evaluate
from rules.view.policy_settings import Policy
from rules.view.view import load_view
from testbed.fakes.scenarios import GIB, NOW, Scenario, node, pod
from tests.support.scheduler_oracle import PREFERRED, REQUIRED

WEB = "shop/deployment/web"
HOG = "shop/deployment/hog"
DAEMON = "shop/daemonset/web"
KINDS = ("deployment", "statefulset", "daemonset", "job", "cronjob")
HOST = "kubernetes.io/hostname"
APART = {"podAntiAffinity": {REQUIRED: [{"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": HOST}]}}
KARPENTER = {"karpenter.sh/nodepool": "default"}


def resident(workload, where, *, cpu=0.0, request=0.0, peak=0.0, **columns):
    name = workload.rpartition("/")[2]
    return {
        "namespace": "shop", "pod": f"{name}-{where}", "node": where, "workload": workload, "phase": "Running",
        "labels": json.dumps({"app": name}), "cpu_request_cores": cpu, "memory_request_bytes": request * GIB,
        "memory_peak_bytes": peak and peak * GIB, **columns,
    }  # fmt: skip


def cluster(*pods, nodes=(), **document):
    nodes = list(nodes or map(node, "AB"))
    pods = [*pods, *(resident("shop/daemonset/agent", each.name, cpu=1) for each in nodes)]
    peaks = [pod | {"last_seen": NOW} for pod in pods if pod["memory_peak_bytes"] is not None]
    peaks = [*(resident(f"shop/{kind}/web", "A", last_seen=NOW) for kind in KINDS), *peaks]  # It has a history.
    tables = {"placements": pods, "peaks": peaks, "plans": [{"document": json.dumps(document)}]}
    return Scenario(nodes, tables=tables, selectors={HOG: {"matchLabels": {"app": "hog"}}})


def recommend(scenario, cpu=1, memory=1, *, kind="Deployment", spec=None, is_patched=False, **owner_spec):
    owner = {"apiVersion": "apps/v1", "kind": kind, "name": "web", "uid": "", "controller": True}
    requests = {"cpu": cpu, "memory": f"{memory}Gi"}
    metadata = {"name": "web", "namespace": "shop", "labels": {"app": "web"}, "ownerReferences": [owner]}
    manifest = pod(requests=requests, spec=spec or {}, **metadata)
    policy = Policy(mode="prefer")
    view = load_view(scenario.snapshot(), "c1", NOW)
    evaluation = evaluate(scenario.request(manifest, policy, view), view, policy, decision="d")
    if not kind.endswith("Job"):
        owner_spec["selector"] = {"matchLabels": {"app": "web"}}
    target = {
        "apiVersion": "batch/v1" if kind.endswith("Job") else "apps/v1",
        "kind": kind,
        "metadata": {"name": "web"},
    }
    member = Member(evaluation, target, {"template": manifest, **owner_spec}, is_patched=is_patched)
    return check_release(Release([member]), NOW)[0]


def ask(*arguments, **options):
    return recommend(*arguments, **options).outlook


def problem(severity="warning", state="active"):
    return {"severity": severity, "state": state, "culprits": [HOG], "victims": [WEB]}


@pytest.mark.parametrize(
    ("options", "expected", "words"),
    [
        ({"cpu": 2, "replicas": 6}, ("yes", 6, 6), "All 6"),
        ({"cpu": 2, "replicas": 7}, ("no", 7, 6), "CPU"),
        ({"memory": 17}, ("no", 1, 0), "17 GiB"),
        ({"replicas": 3, "spec": {"affinity": APART}}, ("no", 3, 2), "anti-affinity"),
        ({"spec": {"nodeSelector": {"gpu": "yes"}}}, ("no", 1, 0), "node selector"),
        ({"cpu": 4, "replicas": 2, "spec": {"nodeName": "A"}}, ("no", 2, 1), "required node"),
        ({"replicas": 0}, ("yes", 0, 0), "no pod"),
        ({"cpu": 0, "memory": 0}, ("yes", 1, 1), "fits"),
        ({"kind": "Job", "parallelism": 50, "completions": 3}, ("yes", 3, 3), "All 3"),
        ({"kind": "CronJob", "jobTemplate": {"spec": {"parallelism": 15}}}, ("risky", 15, 14), "CPU"),
        ({"kind": "CronJob", "jobTemplate": {"spec": {"parallelism": 17}}}, ("no", 17, 14), "CPU"),
        ({"kind": "StatefulSet", "volumeClaimTemplates": [{}]}, ("unknown", 1, 1), "volume"),
        ({"kind": "StatefulSet", "volumeClaimTemplates": [{}], "cpu": 9}, ("no", 1, 0), "CPU"),
        ({"cpu": 9, "spec": {"schedulerName": "other"}}, ("unknown", 1, 0), "another scheduler"),
        ({"cpu": 8, "spec": {"priorityClassName": "high"}}, ("unknown", 1, 0), "preempts"),
        ({"cpu": 9, "spec": {"priorityClassName": "high"}}, ("no", 1, 0), "CPU"),
        ({"cpu": 8, "spec": {"priority": 5, "preemptionPolicy": "Never"}}, ("no", 1, 0), "CPU"),
    ],
)
def test_answer_on_two_nodes_with_seven_unrequested_cores_each(options, expected, words):
    outlook = ask(cluster(), **options)
    assert (outlook.answer, outlook.replicas, outlook.placed) == expected
    assert words in outlook.reason


@pytest.mark.parametrize("replicas", [-1, "3", 1.5, True, 10**30])
def test_invalid_number_of_replicas_is_bad_input(replicas):
    with pytest.raises(BadInput, match=r"spec\.replicas"):
        ask(cluster(), replicas=replicas)


def test_replicas_beyond_the_played_ones_are_counted():
    scenario = cluster(nodes=[node(f"n{number}") for number in range(100)])
    assert ask(scenario, replicas=10_000).placed == 700
    assert ask(scenario, replicas=651).placed == 651


def test_daemon_set_needs_room_on_each_node_that_it_tolerates():
    nodes = [node("A"), node("B", schedulable=False), node("C", taints=[Taint("gpu", "NoSchedule")])]
    outlook = ask(cluster(resident(HOG, "A", cpu=7), nodes=nodes), kind="DaemonSet")
    assert (outlook.answer, outlook.replicas, outlook.placed) == ("no", 2, 1)


def test_running_workload_replaces_its_pods_if_its_rollout_can_start():
    scenario = cluster(resident(WEB, "A", cpu=6), resident(WEB, "B", cpu=6))
    assert ask(scenario, 7, replicas=2, strategy={"type": "Recreate"}).answer == "yes"
    rolling = ask(scenario, 7, replicas=2)
    assert (rolling.answer, rolling.placed) == ("risky", 2)


def test_manifest_without_replicas_keeps_the_number_that_runs():
    scenario = cluster(*(resident(WEB, name, pod=f"web-{number}") for number, name in enumerate("AAB")))
    outlook = ask(scenario, 4)
    assert (outlook.answer, outlook.replicas, outlook.placed) == ("no", 3, 2)
    assert ask(scenario, 4, replicas=1).answer == "yes"


def test_null_surge_means_the_default():
    assert ask(cluster(resident(WEB, "A")), strategy={"rollingUpdate": {"maxSurge": None}}).answer == "yes"


def test_surge_of_a_daemon_set_needs_room_on_each_node():
    scenario = cluster(resident(DAEMON, "A", cpu=1), resident(DAEMON, "B", cpu=1), resident(HOG, "B", cpu=5))
    surge = {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}
    assert [ask(scenario, cpu, kind="DaemonSet", updateStrategy=surge).answer for cpu in (1, 2)] == ["yes", "risky"]


@pytest.mark.parametrize(("where", "answer"), [("A", "risky"), ("B", "yes")])
def test_daemon_set_needs_the_peak_of_its_pod_on_the_same_node(where, answer):
    scenario = cluster(resident(DAEMON, "A", peak=6), resident(DAEMON, "B", peak=1), resident(HOG, where, peak=12))
    assert ask(scenario, kind="DaemonSet").answer == answer


def test_no_term_is_proposed_for_a_pod_that_its_volume_may_tie_to_the_node():
    scenario = cluster(resident("shop/statefulset/web", "A"), resident(HOG, "A", peak=12))
    outlook = ask(scenario, memory=7, kind="StatefulSet", volumeClaimTemplates=[{}])
    assert (outlook.answer, len(outlook.risks), outlook.affinity) == ("risky", 1, None)


def test_ordinary_pod_may_preempt_a_placeholder():
    assert ask(cluster(resident(HOG, "A", cpu=7, priority=-10)), 7, replicas=2).answer == "unknown"


@pytest.mark.parametrize(
    ("options", "answer", "new_nodes"),
    [
        ({"cpu": 2, "replicas": 14}, "unknown", 3),  # Next to its DaemonSet, a node takes three of the other eight.
        ({"replicas": 6, "spec": {"affinity": APART}}, "unknown", 4),
        ({"cpu": 8}, "no", 0),
        ({"replicas": 8, "spec": {"nodeSelector": {HOST: "A"}}}, "no", 0),
    ],
)
def test_autoscaler_adds_nodes_only_if_they_help(options, answer, new_nodes):
    outlook = ask(cluster(nodes=[node(name, KARPENTER) for name in "AB"]), **options)
    assert (outlook.answer, outlook.new_nodes) == (answer, new_nodes)


def test_missing_data_turns_only_a_yes_into_unknown():
    without_usage = cluster(resident(HOG, "A", peak=None))
    never_assessed = replace(cluster(), tables={**cluster().tables, "plans": []})
    for scenario in (without_usage, never_assessed, replace(cluster(), age=timedelta(hours=2))):
        assert [ask(scenario, cpu).answer for cpu in (7, 8)] == ["unknown", "no"]
    assert ask(Scenario([])).answer == "unknown"


def test_used_memory_is_a_risk_on_a_nearly_tied_node_and_the_term_removes_it():
    scenario = cluster(resident(HOG, "B", request=0.25, peak=10))
    assert ask(scenario, memory=6).answer == "yes"
    result = recommend(scenario, memory=7)
    [risk] = result.outlook.risks
    assert (result.outlook.answer, risk.kind, risk.workload, risk.nodes) == ("risky", "memory", HOG, ["B"])
    assert [bool(each.risks) for each in result.nodes] == [False, True]
    [term] = result.outlook.affinity["podAntiAffinity"][PREFERRED]
    assert term["podAffinityTerm"]["labelSelector"] == {"matchLabels": {"app": "hog"}}
    assert ask(scenario, memory=7, spec={"affinity": result.outlook.affinity}).answer == "yes"


def test_no_term_puts_both_replicas_on_one_node():
    outlook = ask(cluster(resident(HOG, "B", peak=10)), memory=7, replicas=2)
    assert (outlook.answer, outlook.affinity) == ("risky", None)


def test_replicas_need_the_peak_of_the_pod_that_they_replace():
    scenario = cluster(resident(WEB, "A", request=1, peak=10))
    assert ask(scenario, replicas=2).answer == "yes"
    assert [risk.workload for risk in ask(scenario, replicas=3).risks] == [WEB]


@pytest.mark.parametrize(
    ("fields", "cpu", "answer"),
    [({}, 0, "risky"), ({}, 5, "yes"), ({"severity": "info"}, 0, "yes"), ({"state": "fixed"}, 0, "yes")],
)
def test_culprit_counts_if_its_problem_is_open_and_its_node_may_be_chosen(fields, cpu, answer):
    assert ask(cluster(resident(HOG, "B", cpu=cpu), problems=[problem(**fields)])).answer == answer


def test_only_an_enabled_webhook_protects_the_pod():
    scenario = replace(cluster(resident(HOG, "B"), problems=[problem()]), slowdowns={(WEB, HOG): 0.5})
    assert [ask(scenario, is_patched=enabled).answer for enabled in (False, True)] == ["risky", "yes"]


def classified(own, other, where="AB", **fields):
    """Return a cluster in which web, which has never run, and the function hog have a class and its source."""
    summaries = {
        name: dict(zip(("interference_class", "class_source"), words.split(), strict=True))
        for name, words in ((WEB, own), (HOG, other))
    }
    scenario = cluster(*(resident(HOG, name) for name in where))
    peaks = [row for row in scenario.tables["peaks"] if row["workload"] != WEB]
    subjects = [{"function": "", "workload": name, "is_current": True} for name in summaries]
    return replace(
        scenario, summaries=summaries, tables={**scenario.tables, "peaks": peaks, "subjects": subjects}, **fields
    )


@pytest.mark.parametrize(
    ("own", "other", "answer", "is_safe"),
    [
        ("sensitive imported", "noisy measured", "risky", False),
        ("noisy imported", "both imported", "risky", False),
        ("sensitive predicted", "noisy measured", "unknown", None),
        ("sensitive imported", "noisy predicted", "unknown", None),
        ("sensitive imported", "sensitive measured", "yes", True),
    ],
)
def test_a_class_counts_as_a_risk_unless_it_is_only_predicted(own, other, answer, is_safe):
    outlook = ask(classified(own, other))
    assert (outlook.answer, outlook.is_safe, outlook.fits) == (answer, is_safe, True)
    assert (HOG in outlook.reason) == (answer != "yes")
    assert f"Its class is {own.replace(' ', ', ')}." in outlook.notes


def test_a_cleared_pair_is_no_risk_and_a_free_node_gives_a_fix():
    cleared = {(WEB, HOG): {"slowdown": 0.0, "probability": 0.0, "verdict": "cleared"}}
    assert ask(classified("sensitive measured", "noisy measured", slowdowns=cleared)).answer == "yes"
    scenario = classified("sensitive imported", "noisy measured", where="A")
    result = recommend(scenario)
    assert [(each.name, each.risks) for each in result.nodes] == [("B", ()), ("A", (HOG,))]
    assert ask(scenario, spec={"affinity": result.outlook.affinity}).answer == "yes"


def test_ranking_shows_the_unused_capacity_and_hides_equal_scores():
    scenario = cluster(resident(HOG, "A", peak=16), nodes=map(node, "ABCDEFGH"), problems=[problem()])
    text = format_recommendation(recommend(replace(scenario, load={"B": 0.25})))
    assert "Score" not in format_recommendation(recommend(cluster()))
    assert "Unrequested Unused Risks B 0.0 7 CPU, 16 GiB 6 CPU, 16 GiB" in " ".join(text.split())
