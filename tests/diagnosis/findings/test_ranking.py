"""Findings are ranked by cost, lead to a fitting plan, and never claim more than the model knows."""

from dataclasses import replace
from datetime import timedelta

import pytest

from diagnosis.findings.ranking import NO_CALLS_NOTE, build_findings, shorten_names
from diagnosis.problems.published import rank_model, read_evidence
from featurestore.records.findings import OwnLoad
from remedies.plan import add_plan
from testbed.fakes.snapshots import snapshot
from tests.support.services.minute_loss import MinuteLoss
from tests.support.services.sample_findings import (
    BACKUP,
    CACHE,
    CART,
    ENCODE,
    LOGS,
    UNTIL,
    WEB,
    assessment,
    build_snapshot,
    pair,
)

FINDINGS = rank_model(build_snapshot(), "c1")


def test_neighbours_are_ranked_by_cost_with_cpu_pressure_last() -> None:
    assert [(each.rank, each.victim, each.aggressor) for each in FINDINGS.findings] == [
        (1, WEB, ENCODE),
        (2, CART, BACKUP),
        (3, CACHE, LOGS),
    ]
    actions = [action for action in add_plan(FINDINGS).plan if action.findings]
    actions.sort(key=lambda action: action.findings)
    assert [(each.kind, each.findings) for each in actions] == [
        ("separate", [1]),
        ("separate", [2]),
        ("reduce_usage", [3]),
    ]
    assert ["other nodes" in str(each.notes) for each in actions] == [False, True, False]
    assert ["weaker evidence" in str(each.notes) for each in actions] == [False, False, True]


def test_other_causes_blame_no_neighbour() -> None:
    assert [(each.victim, each.cause) for each in FINDINGS.other_causes] == [(CART, "cpu_limit")]


@pytest.mark.parametrize(
    ("metric", "is_finding"),
    [
        ("prometheus_http_request_duration_seconds", False),
        ("vm_request_duration_seconds", False),
        ("http_request_duration_seconds", True),
    ],
)
def test_the_load_of_a_metrics_server_is_no_finding(metric: str, is_finding: bool) -> None:
    loss = MinuteLoss().slow_down(OwnLoad(victim=WEB), range(-60, 0), 3).build()
    evidence = replace(read_evidence(build_snapshot(), "c1"), latency_metrics={WEB: metric}, loss=loss)
    causes = [(each.victim, each.cause) for each in build_findings(evidence).other_causes]
    assert ((WEB, "own_load") in causes) is is_finding


def test_only_latency_evidence_clears_a_neighbour() -> None:
    verdicts = {(each.victim, *each.workloads): (each.verdict, each.reason) for each in FINDINGS.neighbours}
    assert verdicts == {
        (WEB, LOGS): ("cleared", "no_effect"),
        (WEB, BACKUP): ("suspected", "likely"),
        (WEB, CACHE): ("unknown", "steady_usage"),
        (WEB, CART): ("unknown", "calls"),
        (CART, ENCODE): ("unknown", "inconclusive"),
        (CART, CACHE): ("unknown", "shared_cause"),
        (CACHE, ENCODE): ("unknown", "cpu_pressure_only"),
    }
    assert (FINDINGS.workloads, FINDINGS.assessed) == (6, 3)
    assert {each.workload for each in FINDINGS.not_assessed} == {ENCODE, BACKUP, LOGS}


def test_missing_mesh_metrics_and_a_single_node_are_stated() -> None:
    tables = {"pairs": [pair(WEB, ENCODE, 0.3, 0.95)], "workload_assessments": [assessment(WEB)]}
    findings = rank_model(snapshot(UNTIL, tables | {"nodes": [{"cluster": "c1", "node": "only"}]}), "c1")
    assert (findings.notes, add_plan(findings).plan[0].kind) == ([NO_CALLS_NOTE], "reduce_usage")
    assert FINDINGS.notes == []


def test_affected_share_of_a_function_refers_to_all_slices() -> None:
    row = pair("a/f", "a/g", 0.5, 0.99, signal=None, effective_overlaps=700.0, activations=1000)
    profile = {"cluster": "c1", "function": "a/f", "node_type": "", "activations": 2000, "p50_ms": 260.0}
    tables = {"pairs": [row], "functions": [profile], "baselines": [profile | {"baseline_ms": 200.0, "runs": 4000}]}
    findings = rank_model(snapshot(UNTIL, tables), "c1")
    [finding] = findings.findings
    assert finding.affected_share == 0.25
    assert findings.notes == []


def test_separated_functions_remain_a_finding_with_its_age() -> None:
    met = UNTIL - timedelta(days=60)
    common = {"signal": None, "effective_overlaps": 700.0, "activations": 1000}
    rows = [
        pair("a/f", "a/g", 0.5, 0.99, **common) | {"period_start": met - timedelta(days=2), "period_end": met},
        pair("a/f", "a/h", 0.0, 0.01, **common),
    ]
    profile = {"cluster": "c1", "function": "a/f", "node_type": "", "activations": 4000, "p50_ms": 260.0}
    findings = rank_model(snapshot(UNTIL, {"pairs": rows, "functions": [profile]}), "c1")
    [finding] = findings.findings
    assert (finding.last_met, finding.latency_cost_s_per_day, finding.affected_share) == (met, None, None)
    assert (finding.state, finding.since, add_plan(findings).plan) == ("quiet", met, [])


def test_other_clusters_are_ignored() -> None:
    findings = rank_model(build_snapshot(), "c2")
    assert (findings.workloads, findings.findings, findings.neighbours, findings.since) == (0, [], [], None)


def test_names_keep_their_kind_if_they_would_be_ambiguous() -> None:
    names = shorten_names(rank_model(build_snapshot(encode="shop/job/web"), "c1"))
    assert (names[WEB], names["shop/job/web"], names[CART]) == (WEB, "shop/job/web", "shop/cart")
