"""The terminal summary is complete, fits 100 columns and stays short."""

from featurestore.findings.ranking import read_findings
from featurestore.findings.records import Findings, Neighbours
from jobs.report.terminal import render_summary
from rules.remedies.plan import add_plan
from tests.support.sample_findings import UNTIL, assessment, build_snapshot, pair
from tests.support.snapshots import snapshot


def test_row_shows_slowdown_interval_latency_and_cost() -> None:
    lines = [" ".join(line.split()) for line in render_summary(read_findings(build_snapshot(), "c1")).splitlines()]
    assert "1 shop/web batch/encode +30 % 24 to 38 % 20 → 26 ms 2.1 h/day" in lines
    assert "3 shop/cache ops/logs +90 % 72 to 112 % - CPU pressure" in lines


def test_large_cluster_with_long_names_stays_short_and_narrow() -> None:
    names = [f"a-namespace-with-a-long-name/deployment/a-service-with-a-long-name-{number}" for number in range(300)]
    pairs = [
        pair(victim, other, 0.5, row % 100 / 99) for row, victim in enumerate(names[:150]) for other in names[-20:]
    ]
    assessments = [
        assessment(name, "no_latency_signal" if row >= 150 else "", own_load_slowdown=0.2)
        for row, name in enumerate(names)
    ]
    model = snapshot(UNTIL, {"pairs": pairs, "window_pairs": pairs, "workload_assessments": assessments})
    text = render_summary(add_plan(read_findings(model, "c1")))
    assert max(map(len, text.splitlines())) <= 100
    assert len(text.splitlines()) <= 110
    assert "and 190 more" in text


def test_names_cannot_control_the_terminal() -> None:
    text = render_summary(add_plan(read_findings(build_snapshot(web="\x1b[2J[bold]x\n"), "c1")))
    assert "\x1b" not in text
    assert "\\x1b[2J[bold]x\\n" in text


def test_headline_does_not_count_idle_neighbours_as_undecided() -> None:
    groups = [Neighbours("web", "unknown", reason, "", [reason]) for reason in ("low_usage", "inconclusive")]
    assert "decide 1 pair." in " ".join(render_summary(Findings(workloads=3, assessed=1, neighbours=groups)).split())


def test_nothing_assessed_is_not_reported_as_healthy() -> None:
    assert "not known" in render_summary(Findings(workloads=3))
    assert "No victim" in render_summary(Findings(workloads=3, assessed=1))
