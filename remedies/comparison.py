"""Put the options for some findings into the form in which a report compares them."""

from collections.abc import Sequence

from diagnosis.findings.harm import rank_urgency
from diagnosis.problems.grouping import is_follower
from featurestore.records.actions import DOING_NOTHING, ComparedOption
from featurestore.records.findings import Finding, NoisyNeighbour
from featurestore.records.impact import IMPACT
from remedies.drafts import Option
from remedies.state import PlanState, is_cpu_wait, is_disruptive, lost_seconds, weigh_delay


def compare_options(state: PlanState, findings: Sequence[Finding], options: Sequence[Option]) -> list[ComparedOption]:
    """Describe some options for the findings of one problem. The chosen option comes first."""
    harms = _list_harms(state, findings[0].problem_id)
    return [*(_describe_option(state, option, harms) for option in options), DOING_NOTHING]


def is_worthwhile(state: PlanState, findings: Sequence[Finding], option: Option) -> bool:
    """Return whether an option for some findings prevents kills, or removes enough of their whole problem's harm."""
    if any(map(is_disruptive, option.list_resolved(findings))):
        return True
    harms = _list_harms(state, findings[0].problem_id) or findings
    worst_victim = max(harms, key=lambda each: max(map(rank_urgency, state.list_with_callers(each)))).victim
    of_worst = [each for each in harms if each.victim == worst_victim]
    helps_worst_victim = _measure_share(option, of_worst) >= IMPACT.fix_of_victim
    return _measure_share(option, harms) >= (IMPACT.min_fix if helps_worst_victim else IMPACT.fix_of_problem)


def _list_harms(state: PlanState, problem_id: str) -> list[Finding]:
    """Return the findings of a problem that need an action. A team's share must not reveal the losses of others."""
    members = [each for each in state.findings.all_causes if each.problem_id == problem_id]
    members = [each for each in members if not (state.is_fixed_at_origin(each) or is_follower(each))]
    return [
        each for each in members if each.needs_action and not (each.is_consequence or state.is_foreign(each.victim))
    ]


def _measure_share(option: Option, harms: Sequence[Finding]) -> float:
    removed = sum(option.shares[each.subject] * weigh_delay(each) for each in option.list_resolved(harms))
    return removed / sum(map(weigh_delay, harms))


def _describe_option(state: PlanState, option: Option, harms: Sequence[Finding]) -> ComparedOption:
    """Give an option's gain as a share of all the `harms`. Its range follows from the intervals of the slowdowns."""
    draft = option.draft
    resolved = option.list_resolved(state.unresolved)
    share = None
    gains = []
    incidents = [each for each in resolved if isinstance(each, NoisyNeighbour) and each.slowdown is None]
    if option.is_predicted and harms and all(is_cpu_wait(each) and not is_disruptive(each) for each in incidents):
        share = _measure_share(option, harms)
    if option.is_predicted and not incidents:  # How often an incident would recur is unknown.
        for each in resolved:
            lost_s = lost_seconds(each) + (each.callers_cost_s_per_day or 0.0)
            gains.append((option.shares[each.subject] * lost_s, *_read_interval(each)))
    gain_s = sum(seconds for seconds, _, _ in gains)
    low_s = sum(seconds * low for seconds, low, _ in gains)
    high_s = sum(seconds * high for seconds, _, high in gains)
    return ComparedOption(
        title=option.title,
        gain_share=share,
        gain_s_per_day=gain_s or None,
        gain_range_s_per_day=(low_s, high_s) if low_s < high_s else None,
        nodes=option.nodes,
        reserved_cores=round(draft.reserved_cores, 3),
        restarted_pods=draft.restarted_pods + option.proposed_restarts,
        losers=option.losers,
    )


def _read_interval(finding: Finding) -> tuple[float, float]:
    """Return the ends of a slowdown's interval, as multiples of the estimate."""
    if isinstance(finding, NoisyNeighbour) and finding.slowdown and finding.low is not None and finding.high:
        return max(finding.low / finding.slowdown, 0.0), finding.high / finding.slowdown
    return 1.0, 1.0
