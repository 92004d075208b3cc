"""In generated histories, a namespace and a random range only select from what the list says."""

from datetime import timedelta
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

from benchmarks.histories.generator import draw_history, play_history
from benchmarks.histories.product import connect
from colocation_advisor.report.selection import build_selection
from diagnosis.team_access.namespaces import Namespace
from featurestore.store.database import Store
from interference.registry.snapshot_file import load_snapshot
from pipeline.records import Period

pytestmark = pytest.mark.slow

MINUTE = timedelta(minutes=1)


def describe(finding) -> tuple:
    return finding.cause, finding.severity, finding.state, finding.problem_id, finding.harm


def sum_delay(answer) -> float:
    return sum(share.lost_s for share in answer.breakdown.shares)


def name_fixes(findings) -> dict:
    return {each.id: findings.plan[each.action].title for each in findings.problems if each.action is not None}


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
