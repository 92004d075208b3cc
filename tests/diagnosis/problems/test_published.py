"""A snapshot gives the findings of its model, with the plan that was saved for it."""

from datetime import timedelta
from typing import Any

import pytest
from msgspec.structs import replace

from diagnosis.findings.ranking import shorten_names
from diagnosis.findings.short_names import omit_kinds
from diagnosis.problems.published import NO_PLAN_NOTE, encode_plan, list_functions, read_findings, read_plots
from featurestore.records.actions import Action
from featurestore.records.baseline import BaselineCheck, FindingOutcome
from featurestore.records.breakdown import Breakdown
from featurestore.records.causes import Cause
from featurestore.records.findings import Findings, Neighbours, NoisyNeighbour, NotAssessed, Unexplained
from pipeline.formats import format_change, format_cores
from testbed.fakes.snapshots import snapshot
from tests.support.services.sample_findings import (
    BACKUP,
    CART,
    ENCODE,
    UNTIL,
    WEB,
    assessment,
    build_snapshot,
    hour_row,
    pair,
)


def read(**tables: list[dict[str, Any]]) -> Findings:
    return read_findings(
        snapshot(UNTIL, {name: [{"cluster": "c1", **row} for row in rows] for name, rows in tables.items()}), "c1"
    )


def test_plan_is_saved_without_the_neighbours_and_read_with_them() -> None:
    pairs = [pair(WEB, ENCODE, 0.3, 0.95), pair(WEB, CART, 0.0, 0.01, activations=1), pair(WEB, BACKUP, 0.0, 0.01)]
    unplanned = read(pairs=pairs, plans=[{"document": '{"plan": "of another version"}'}])
    assert unplanned.notes[0] == NO_PLAN_NOTE
    assert (unplanned.since, unplanned.until) == (UNTIL - timedelta(days=1), UNTIL)
    assert (unplanned.neighbours[0].workloads, unplanned.count_pairs("cleared")) == ([BACKUP, CART], 2)
    planned = replace(unplanned, notes=[], plan=[Action(kind="separate", title="", reason="", victims=[WEB])])
    assert BACKUP not in encode_plan(planned)
    assert read(pairs=pairs, plans=[{"document": encode_plan(planned)}]) == planned


def test_pairs_without_a_cost_are_ranked_by_slowdown_and_name() -> None:
    pairs = [
        pair("b", "x", 0.2, 1),
        pair("a", "z", 0.2, 1, remote_slowdown=0.04),
        pair("a", "y", 0.2, 1),
        pair("c", "x", 0.3, 1, remote_slowdown=0.05),
    ]
    findings = read(pairs=pairs, window_pairs=pairs).findings
    assert [(each.victim + each.aggressor, each.remote_slowdown) for each in findings] == [
        ("cx", 0.05),
        ("ay", None),
        ("az", None),
        ("bx", None),
    ]
    assert not findings[0].at_least


def test_causes_of_nodes_get_their_own_records_by_cost() -> None:
    common = {
        "node": "n1",
        "victims": [WEB],
        "slowdown": 0.2,
        "periods": [[UNTIL.timestamp() - 60, UNTIL.timestamp()]],
    }
    costs = {"slow_node": 0.5, "slow_replica": 3, "overcommitted_node": 2}
    rows = [common | {"cause": cause} for cause in costs]
    loss = [
        hour_row(WEB, "", cause=cause, node="n1", request_s=cost, is_measured=None) for cause, cost in costs.items()
    ]
    causes = read(hourly_loss=loss, node_causes=rows).other_causes
    assert [each.subject[:4] for each in causes] == [
        ("slow_replica", WEB, "", "n1"),
        ("overcommitted_node", WEB, "", "n1"),
        ("slow_node", WEB, "", "n1"),
    ]
    assert causes[0].periods == [(UNTIL - timedelta(minutes=1), UNTIL)]


def test_function_that_ran_is_assessed_and_services_are_listed_first() -> None:
    findings = read(
        workload_assessments=[assessment(name, "new_reason") for name in (BACKUP, WEB, "a/f")],
        functions=[{"function": "a/f", "activations": 1}, {"function": "a/idle", "activations": 0}],
        workload_summaries=[
            {"workload": WEB, "latency_source": "http"},
            {"workload": CART, "signal": "latency"},
            {"workload": BACKUP},
        ],
    )
    assert findings.not_assessed == [NotAssessed(name, "new_reason", "new reason") for name in (WEB, BACKUP)]
    assert (findings.assessed, findings.notes) == (1, [])
    assert findings.latency_metrics == {WEB: "http", CART: "imported"}


def test_functions_and_plots_are_read() -> None:
    tables = {
        "pairs": [pair("a/old", ENCODE, 0.3, 1, signal=None), pair(WEB, ENCODE, 0.3, 1)],
        "functions": [{"cluster": "c1", "function": "a/f"}],
    }
    assert list_functions(snapshot(UNTIL, tables), "c1") == {"a/old", "a/f"}
    assert read_plots(build_snapshot(), "c1")[WEB, ENCODE].resource == "cpu"


def test_every_mentioned_workload_has_a_short_name() -> None:
    outcome = FindingOutcome(
        id="", kind="compute", cause=Cause.NEIGHBOUR, victim="a", aggressor="b", node="", verdict="fixed", reason=""
    )
    findings = Findings(
        baseline=BaselineCheck(UNTIL, [outcome], []),
        other_causes=[Unexplained(victim="c")],
        neighbours=[Neighbours("e", "cleared", "no_effect", "", ["f"])],
        breakdown=Breakdown(workload="g", since=None, mean_latency_s=1, usual_latency_s=1, lost_s={}, suspects=[]),
        latency_metrics={"h": ""},
    )
    assert set(shorten_names(findings)) >= set("abcefgh")
    assert omit_kinds({"a/package/f", WEB}) == {"a/package/f": "a/package/f", WEB: "shop/web"}


@pytest.mark.parametrize(
    ("slowdown", "tail", "expected"), [(0.04, 0.5, True), (0.05, 0.5, False), (0.04, None, False)]
)
def test_tail_only_means_more_slow_requests_at_the_same_mean(
    slowdown: float, tail: float | None, expected: bool
) -> None:
    finding = NoisyNeighbour(rank=1, victim="a", aggressor="b", slowdown=slowdown, slow_request_increase=tail)
    assert (finding.is_tail_only, finding.subject[:4]) == (expected, ("neighbour", "a", "b", ""))


def test_number_formats() -> None:
    assert [format_change(value) for value in (0.784, -0.5, None)] == ["+78 %", "-50 %", "-"]
    assert [format_cores(value) for value in (0.25, 1.5, 2)] == ["250m", "1500m", "2"]
