"""The terminal, Markdown and HTML say the same, and the summary leaves out only the details."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from colocation_advisor.report.blocks import Item, ProblemCard
from colocation_advisor.report.outline import outline_edits
from colocation_advisor.report.plan_outline import Detail, outline_action
from colocation_advisor.report.render.html import render_report
from colocation_advisor.report.render.markdown import render_markdown
from colocation_advisor.report.render.terminal import render_details, render_summary
from featurestore.records.actions import Action, Change, Edit
from featurestore.records.baseline import BaselineCheck, SideEffect
from featurestore.records.findings import Findings, Neighbours, NotAssessed
from tests.support.services.sample_findings import UNTIL

ACTION = Action(
    rank=1,
    kind="raise_request",
    title="Raise it.",
    reason="It waits.",
    victims=["web"],
    try_first=Change("web-1", "resize", "kubectl try", undo="kubectl untry"),
    changes=[
        Change("web", "request 1", "kubectl apply", undo="kubectl unapply"),
        Change("api", "request 2", patch={"spec": {"cpu": "```"}}, undo="Roll back.", manager="the Helm release api"),
    ],
    notes=["Mind the quota."],
    rejected=["Too few nodes."],
)
FINDINGS = Findings(
    plan=[ACTION],
    baseline=BaselineCheck(UNTIL, [], [], [SideEffect("batch", "cpu", 2, 1, "It gets half the CPU.")]),
    neighbours=[Neighbours("web", "suspected", "likely", "", ["backup"])],
    not_assessed=[NotAssessed("queue", "no_latency_signal", "")],
)
PHRASES = [
    "half the CPU",
    "Mind the quota.",
    "kubectl try",
    "kubectl untry",
    "kubectl apply",
    "the Helm release api: request 2",
    "spec:\n",
    "Roll back.",
    "kubectl unapply",
    "Too few nodes.",
    "backup",
    "queue",
]


def render_html(findings: Findings, limit: int) -> str:
    return render_report(findings, {}, "").partition("<body")[2]


@pytest.mark.parametrize("render", [render_details, render_markdown, render_html])
def test_each_format_has_everything_in_order(render: Callable[..., str]) -> None:
    text = render(FINDINGS, limit=10)
    assert sorted(PHRASES, key=text.index) == PHRASES
    assert "%" not in text


def test_summary_has_the_changes_their_warnings_and_the_side_effects() -> None:
    text = render_summary(FINDINGS)
    assert [phrase for phrase in PHRASES if phrase in text] == [
        "half the CPU",
        "Mind the quota.",
        "kubectl try",
        "kubectl apply",
        "the Helm release api: request 2",
    ]


def test_patch_cannot_end_its_markdown_fence() -> None:
    assert "````yaml\nspec:\n  cpu: '```'\n````" in render_markdown(FINDINGS, 10)


def test_the_table_has_the_steps_that_a_fix_requires() -> None:
    def raise_request(rank: int, old: str, new: str, *requires: int) -> Action:
        change = Change("web", "", edits=[Edit("web", "CPU request", old, new)])
        return replace(ACTION, rank=rank, requires=list(requires), changes=[change])

    plan = [raise_request(1, "100m", "250m"), replace(ACTION, rank=2), raise_request(3, "250m", "500m", 1)]
    card = ProblemCard(None, None, "", "", Item("Fix", ""), plan[2])
    [table] = outline_edits(plan, [card], {}, 10).blocks
    assert table.rows == [("1", "web", "CPU request", "100m", "250m"), ("3", "web", "CPU request", "250m", "500m")]


@pytest.mark.parametrize("detail", Detail)
def test_an_action_shows_its_risk_or_says_that_it_has_one(detail: Detail) -> None:
    step = outline_action(replace(ACTION, risks=["Rollouts will stall."]), {}, detail, days=1.0)
    assert ("1 risk to read first" if detail is Detail.TITLE else "Rollouts will stall.") in repr(step)
