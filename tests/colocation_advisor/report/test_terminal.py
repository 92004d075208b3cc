"""The terminal summary is complete, fits 100 columns and stays short."""

import sys

import pytest
from msgspec.structs import replace
from rich.text import Text

from colocation_advisor.report.blocks import Outline, Section, Table
from colocation_advisor.report.render.terminal import render_details, render_outline, render_summary
from diagnosis.problems.grouping import add_problems
from diagnosis.problems.published import read_findings
from featurestore.records.actions import Action, Change
from featurestore.records.finding_parts import Account, Harm, LostTime
from featurestore.records.findings import Findings, Neighbours, NoisyNeighbour, OwnLoad
from tests.support.services.sample_findings import build_snapshot


def test_row_shows_slowdown_interval_latency_and_cost() -> None:
    lines = [" ".join(line.split()) for line in render_details(read_findings(build_snapshot(), "c1")).splitlines()]
    assert "1 shop/web batch/encode +30 % 24 to 38 % 2.1 h" in lines
    text = " ".join(lines)
    assert "batch/encode slowed down shop/web through CPU: 20 → 26 ms for 34 % of requests." in text
    assert "ops/logs slowed down shop/cache through CPU: waits 10 → 30 % of the time." in text
    assert "3 shop/cache ops/logs waits +1.8 s per CPU second 1.4 to 2.2 s 24 h waiting" in lines


@pytest.mark.slow
@pytest.mark.parametrize("columns", [80, 100])
def test_summary_of_1000_workloads_fits_50_lines_with_whole_actions(
    columns: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", str(columns))
    names = [f"a-long-namespace/deployment/a-service-with-a-long-name-{number}" for number in range(1000)]
    commands = [f"kubectl patch {name} {'--flag value ' * 9}--last" for name in names[:14]]
    changes = [Change("target", "summary", command) for command in commands]
    first = Action(rank=1, kind="separate", title="Do it. " * 20, reason="", victims=[], changes=changes[:2])
    findings = Findings(
        workloads=1000,
        findings=[
            NoisyNeighbour(rank=rank, victim=name, aggressor=names[rank % 40], slowdown=0.5)
            for rank, name in enumerate(names[:200], 1)
        ],
        other_causes=[OwnLoad(victim=name, slowdown=0.2) for name in names[:30]],
        neighbours=[Neighbours(names[0], "suspected", "likely", "", names)],
        plan=[first, *(replace(first, rank=rank, changes=changes[2:]) for rank in range(2, 11))],
        notes=["Something is missing. " * 12] * 6,
    )
    lines = Text.from_ansi(render_summary(add_problems(findings))).plain.splitlines()
    assert len(lines) <= 47
    assert [line for line in lines if "kubectl" in line or len(line) > columns] == [
        f"   $ {command}" for command in commands[:2]
    ]
    later_steps = sum(line.startswith(("2. Do it.", "3. Do it.")) for line in lines)
    assert later_steps == 2
    assert f"{9 - later_steps} more actions, 1,000 suspected pairs" in " ".join(map(str.strip, lines))


def test_names_cannot_control_the_terminal() -> None:
    text = render_details(read_findings(build_snapshot(web="\x1b[2J[bold]x\n"), "c1"))
    assert "\x1b" not in text
    assert "\\x1b[2J[bold]x\\n" in text


def test_headline_does_not_count_idle_neighbours_as_undecided() -> None:
    groups = [Neighbours("web", "unknown", reason, "", [reason]) for reason in ("low_usage", "inconclusive")]
    assert "decide 1 pair." in " ".join(render_summary(Findings(workloads=3, assessed=1, neighbours=groups)).split())


def test_nothing_assessed_is_not_reported_as_healthy() -> None:
    assert "not known" in render_summary(Findings(workloads=3))
    assert "No victim" in render_summary(Findings(workloads=3, assessed=1))


@pytest.mark.parametrize(("limit", "rows"), [(None, 15), (3, 3)])
def test_whole_report_lists_every_pair_unless_limited(limit: int | None, rows: int) -> None:
    pairs = [NoisyNeighbour(rank=rank, victim=f"web-{rank}", aggressor="hog", slowdown=0.2) for rank in range(1, 16)]
    _, evidence = render_details(Findings(findings=pairs), limit).split("Evidence")
    assert evidence.count("hog") == rows


def test_summary_names_a_workload_that_mainly_waits_for_its_own_limit() -> None:
    throttled = LostTime(60.0, {}, 60.0, 0.0, {"cpu_limit": 10_800.0})
    crowded = LostTime(9000.0, {}, 9000.0, 0.0, {"cpu_limit": 3600.0})
    waiting = Account(crowded, {"worker": throttled, "web": crowded})
    assert "worker for up to 3 h" in render_summary(Findings(waiting=waiting))


def test_the_account_shows_what_a_caller_inherited_and_no_empty_column() -> None:
    victims = {
        "db": LostTime(30.0, {"hog": 30.0}, 0.0, 0.0),
        "web": LostTime(0.0, {}, 0.0, 0.0, {"dependency": 45.0}),
    }
    account = Account(LostTime(30.0, {"hog": 30.0}, 0.0, 0.0, {"dependency": 45.0}), victims)
    text = " ".join(render_details(Findings(lost_time=account)).split())
    assert "Victim Neighbours Total Waiting for callees db 30 s 30 s - web - - 45 s" in text


def test_a_busy_cluster_has_one_row_for_each_aggressor() -> None:
    pairs = [("a", "hog"), ("b", "hog"), ("c", "hog"), ("d", "job")]
    harms = [NoisyNeighbour(victim=victim, aggressor=name, harm=Harm(kills=1)) for victim, name in pairs]
    text = render_summary(add_problems(Findings(findings=harms)), limit=1)
    assert "hog harmed a: OOM-killed once; 2 more victims." in text
    assert "... and 1 more" in text


@pytest.mark.parametrize("length", [30, 45, 70])
def test_a_table_splits_no_name(length: int) -> None:
    names = [letter * length for letter in "ab"]
    rows = [[*names, "a sentence that has to be wrapped at its spaces", "12 s"]]
    table = Table("Pairs", ("Victim", "Aggressor", "Harm", "#Total delay"), rows, total=1)
    text = render_outline(Outline("Headline", [Section("", [table])]))
    assert {*names, "sentence", "spaces", "12"} <= set(text.split())
    assert max(map(len, text.splitlines())) <= 100
