"""The recorder's session plan and the layout of sessions in a recording."""

from collections import Counter
from itertools import combinations, pairwise

import pytest

from tools.recorder import layout, plan
from tools.recorder.functions import FUNCTIONS

NAMES = list(FUNCTIONS)


@pytest.mark.parametrize("count", [2, 3, 6, 9])
def test_each_pair_meets_once_and_each_function_runs_once_per_round(count: int) -> None:
    rounds = plan.tournament(NAMES[:count])
    counts = Counter(frozenset(members) for tables in rounds for members in tables if len(members) == 2)
    assert counts == {frozenset(pair): 1 for pair in combinations(NAMES[:count], 2)}
    for tables in rounds:
        seated = [name for members in tables for name in members]
        assert sorted(seated) == sorted(NAMES[:count])


def test_triples_cover_each_pair_once() -> None:
    rounds = plan.triples(NAMES)
    counts = Counter(frozenset(pair) for tables in rounds for members in tables for pair in combinations(members, 2))
    assert counts == {frozenset(pair): 1 for pair in combinations(NAMES, 2)}
    assert all(sorted(name for members in tables for name in members) == sorted(NAMES) for tables in rounds)
    assert plan.triples(NAMES[:8]) == []


def test_pair_session_has_two_blocks_alone_and_three_together() -> None:
    session = plan.Session("pair-0-a+b", "pair", 0, 0, (NAMES[0], NAMES[1]))
    first, second = (set(part.blocks) for part in plan.draw_schedules(session, seed=1))
    assert len(first & second) == 3
    assert len(first - second) == len(second - first) == 2
    blocks = sorted(first | second)
    assert all(start + length <= later for (start, length), (later, _) in pairwise(blocks))
    assert plan.draw_schedules(session, seed=1) == plan.draw_schedules(session, seed=1)


def _session(round_: int, table: int, spawned: int) -> dict[str, object]:
    members = (NAMES[2 * table], NAMES[2 * table + 1])
    containers = [{"function": name, "spawned": spawned + 1000 * at} for at, name in enumerate(members)]
    return {"round": round_, "table": table, "members": members, "containers": containers}


def test_sessions_of_a_round_use_separate_nodes_and_start_before_a_scrape() -> None:
    sessions = [
        _session(round_, table, 77_000_000 * (3 * round_ + table)) for round_ in (0, 1) for table in (0, 1, 2)
    ]
    placed = layout.place(sessions)
    for round_ in (0, 1):
        in_round = [item for item in placed if item.session["round"] == round_]
        assert sorted(item.node for item in in_round) == [0, 1, 2]
        for item in in_round:
            began = item.session["containers"][0]["spawned"] + item.shift
            slot = layout.ANCHOR + round_ * layout.SLOT
            assert slot <= began < slot + layout.SCRAPE
            assert (
                began + layout.BEFORE_SCRAPE - layout.ANCHOR - layout.scrape_offset(item.node)
            ) % layout.SCRAPE == 0
    assert [item.until for item in placed] == [layout.ANCHOR + layout.SLOT] * 3 + [None] * 3
    assert layout.end_time(placed) == layout.ANCHOR + 2 * layout.SLOT
