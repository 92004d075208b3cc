"""In generated histories, a namespace and a random range only select from the list, and a page agrees with itself."""

import re
from datetime import timedelta
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

from benchmarks.histories.product import connect
from colocation_advisor.report.problems import outline_problems, read_last_harm
from colocation_advisor.report.selection import build_selection
from diagnosis.findings.ranking import shorten_names
from diagnosis.problems.periods import list_harm_periods
from diagnosis.problems.published import read_loss
from diagnosis.problems.titles import describe_part
from diagnosis.team_access.namespaces import Namespace
from featurestore.store.engine.database import Store
from interference.registry.snapshot_file import load_snapshot
from pipeline.formats import format_duration_change
from pipeline.records import Period
from pipeline.times import format_time
from testbed.sketches.generator import draw_history, play_history

pytestmark = pytest.mark.slow

MINUTE = timedelta(minutes=1)


def describe(finding) -> tuple:
    return finding.cause, finding.severity, finding.state, finding.problem_id, finding.harm


def sum_delay(answer) -> float:
    return sum(share.lost_s for share in answer.breakdown.shares)


def name_fixes(findings) -> dict:
    return {each.id: findings.plan[each.action].title for each in findings.problems if each.action is not None}


def check_cards(findings, loss) -> int:
    """Compare each card that has harm with the rows of its table and with its lane, and count those cards."""
    cards = [card for card in outline_problems(findings, shorten_names(findings)) if card.worst.harm.has_loss]
    lanes = list_harm_periods(findings, [card.problem for card in cards], loss)
    for card in cards:
        rows = [each for each in findings.all_causes if each.id in card.problem.findings]
        bars = lanes[card.problem.id]
        dates = {read_last_harm(each, findings.until) for each in rows} - {None}
        assert bars[-1][1] in dates or max(dates) > findings.until
        if seen := re.search("last seen ([^,;.]+)", card.status, re.IGNORECASE):
            assert seen[1] in {format_time(at, findings.until) for at in dates}
        times = card.worst.worst_times
        if times and times.seconds and not card.worst.is_solved:
            # A title counts whole minutes, and a bar can have an incident's exact times.
            assert times.seconds <= sum((end - start + MINUTE).total_seconds() for start, end in bars)
            assert times.seconds <= (findings.until - findings.since).total_seconds()
        if "→" in card.problem.title and times and times.latency_s:
            latencies = format_duration_change(*times.latency_s)
            assert latencies in card.problem.title and latencies in describe_part(card.worst)
    return len(cards)


def check_parts(answer) -> None:
    parts = [step for step in answer.steps if step.depth == 0]
    assert all(step.usual_s >= 0 and step.actual_s >= 0 for step in answer.steps)
    if parts:
        assert sum(step.usual_s for step in parts) == pytest.approx(answer.usual_latency_s, rel=0.01)
        assert sum(step.actual_s for step in parts) == pytest.approx(answer.mean_latency_s, rel=0.01)


@pytest.mark.extended
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_ranges_and_namespaces_agree_with_the_list(seed: int, tmp_path: Path) -> None:
    sketch = play_history(draw_history(seed))
    with connect(tmp_path, sketch.export()) as product:
        product.collect(sketch.n_steps)
        product.learn(sketch.n_steps)
    snapshot = load_snapshot(next(tmp_path.rglob("*.snapshot")))
    store = Store(next(tmp_path.rglob("*.duckdb")))
    [cluster] = snapshot.clusters

    def select(period: Period | None = None, namespace: str = ""):
        selected = Namespace(snapshot, cluster, namespace, is_strict=False) if namespace else None
        return build_selection(snapshot, cluster, selected, period)

    listed = select().read_findings(with_neighbours=False)
    victims = sorted({each.victim for each in listed.all_causes if each.request_s})
    assert victims
    assert check_cards(listed, read_loss(snapshot, cluster, Period(listed.since, listed.until)))
    for namespace in {name.partition("/")[0] for name in victims}:
        selected = select(namespace=namespace).read_findings(with_neighbours=False)
        by_id = {each.id: describe(each) for each in listed.all_causes}
        own = {each.id for each in listed.all_causes if each.victim.startswith(f"{namespace}/")}
        assert own <= {each.id for each in selected.all_causes}
        assert all(describe(each) == by_id[each.id] for each in selected.all_causes)
        assert {each.title for each in selected.plan} <= {each.title for each in listed.plan}

    cuts = np.random.default_rng(seed).choice((listed.until - listed.since) // MINUTE - 1, 2, replace=False) + 1
    edges = [listed.since, *(listed.since + int(cut) * MINUTE for cut in sorted(cuts)), listed.until]
    ranges = [Period(*each) for each in pairwise(edges)]
    for period in ranges:
        in_range = select(period).read_findings(with_neighbours=False)
        assert {each.id: each.severity for each in in_range.all_causes}.items() <= {
            each.id: each.severity for each in listed.all_causes
        }.items()
        assert name_fixes(in_range) == name_fixes(listed)
        shown = [each for each in in_range.problems if each.is_current]
        assert check_cards(in_range, read_loss(snapshot, cluster, period)) == len(shown)

    n_tables = 0
    for victim in victims:
        whole = select(Period(edges[0], edges[-1])).explain_workload(store, victim)
        parts = [select(period).explain_workload(store, victim) for period in ranges]
        own = [each for each in listed.all_causes if each.victim == victim]
        assert sum_delay(whole) == pytest.approx(sum(each.request_s or 0 for each in own))
        assert sum(map(sum_delay, parts)) == pytest.approx(sum_delay(whole))
        kills = [sum(each.harm.kills or 0 for each in part.all_causes) for part in parts]
        assert sum(kills) == pytest.approx(sum(each.harm.kills or 0 for each in own))
        usual = [each.breakdown.usual_latency_s for each in (whole, *parts) if each.breakdown.usual_latency_s]
        assert max(usual) <= 1.3 * min(usual)
        filtered = select(ranges[1], victim.partition("/")[0]).explain_workload(store, victim)
        assert filtered.breakdown == parts[1].breakdown
        for answer in (each.breakdown for each in (whole, *parts)):
            _, marker, blamed = answer.summary.replace("partly", "mainly").partition("mainly because of ")
            assert not marker or blamed.startswith((answer.shares[0].name, "its calls"))
        bursts = [each for each in listed.incidents if each.involves(victim) and each.last_seen > each.start]
        slow = [select(Period(each.start, each.last_seen)).explain_workload(store, victim) for each in bursts[:2]]
        for answer in (each.breakdown for each in (whole, *parts, *slow)):
            check_parts(answer)
            n_tables += bool(answer.steps)
    assert n_tables
