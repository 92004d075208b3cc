"""Checks every scenario of the plan for names that a team must not see."""

import re
from dataclasses import replace

import pytest
from msgspec import structs

from remedies import plan
from remedies.state import PlanState

make_plan = plan._make_plan


def check_team_plan(state: PlanState, owned: set[str]) -> None:
    """Plan for a team that owns only some workloads, whatever their namespaces. All count as services."""
    workloads = {*state.short_names, *state.cluster.state.pods, *state.cluster.state.controllers}
    findings = structs.replace(state.findings, latency_metrics=dict.fromkeys(workloads, "seconds"))
    of_team = replace(state, findings=findings, function_teams=dict.fromkeys(owned, "the team"), short_names={})
    of_team = plan._limit_rollouts(replace(of_team, load=None), plan.MAX_ROLLOUTS)
    text = repr(make_plan(plan._restrict_to_team(of_team, "the team")).actions)
    named = set(re.findall(r"[\w-]+/[a-z]+/[\w-]+", text))
    assert not (named & workloads) - owned, text


@pytest.fixture(autouse=True)
def check_team_plans(monkeypatch: pytest.MonkeyPatch) -> None:
    def make_checked_plan(state: PlanState, *arguments, **options):
        if state.unresolved and not state.team and not state.charts:
            worst = state.unresolved[0]
            victim = {worst.victim}
            check_team_plan(state, victim)
            if worst.subject.aggressor:
                check_team_plan(state, victim | {worst.subject.aggressor})
        return make_plan(state, *arguments, **options)

    monkeypatch.setattr(plan, "_make_plan", make_checked_plan)
