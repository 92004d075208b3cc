"""The cards of the problems, with which every report begins, and the words for a finding's state."""

from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import datetime, timedelta
from typing import Final

from colocation_advisor.report import wording
from colocation_advisor.report.blocks import Item, ProblemCard
from diagnosis.findings.acceptance import list_accepted
from diagnosis.problems.periods import find_last_harm
from diagnosis.problems.titles import (
    advise_on_part,
    advise_on_place,
    advise_on_service,
    describe_callers,
    describe_consequences,
    name_cause,
)
from featurestore.records.actions import Action
from featurestore.records.finding_parts import FindingState, Severity
from featurestore.records.findings import (
    ColdStarts,
    Dependency,
    Finding,
    Findings,
    NoisyNeighbour,
    OwnWork,
    Queue,
    Unexplained,
)
from featurestore.records.impact import IMPACT
from featurestore.records.problems import Problem
from featurestore.records.proofs import FixVerdict
from pipeline.formats import (
    Names,
    count_noun,
    format_duration,
    format_share,
    join_names,
    join_workloads,
)
from pipeline.times import format_time

_MAX_CALLERS: Final = 3
_MAX_CRITICAL: Final = 10
_STATES: Final = {
    FindingState.ACTIVE: "Not fixed",
    FindingState.CHANGED: "Changed, but not proven",
    FindingState.PARTLY_FIXED: "Partly fixed",
    FindingState.QUIET: "No harm seen",
    FindingState.FIXED: "Fixed",
    FindingState.APART: "On separate nodes",
    FindingState.NOT_MEASURED: "Not measured",
    FindingState.WITHDRAWN: "Withdrawn",
}


def outline_problems(
    findings: Findings, names: Names, selected: Iterable[Problem] | None = None
) -> list[ProblemCard]:
    """Return a card for each of the `selected` problems, by default the current ones. A fix is named once."""
    if selected is None:
        selected = [problem for problem in findings.problems if problem.is_current]
    by_id = {finding.id: finding for finding in findings.all_causes}
    accepted = list_accepted(findings)
    # An incident stays open for a little longer than its harm, in case that only pauses.
    unfinished = [each for each in findings.incidents if each.end is None or findings.is_past]
    lasting = {each.id for each in unfinished if each.last_seen >= (findings.until or each.last_seen)}
    planned = {problem.id for problem in findings.problems if problem.action is not None}
    cards = []
    first_with_action: dict[int | None, Problem] = {}
    for problem in selected:
        worst, *others = (by_id[name] for name in problem.findings if name not in problem.consequences)
        typical = next((each for each in (worst, *others) if each.state is problem.state), worst)
        last_seen = _choose_last_seen(typical, find_last_harm(findings, problem), findings.until)
        status = _describe_status(typical, findings, last_seen, is_lasting=not lasting.isdisjoint(typical.incidents))
        status += _describe_later_harm(typical, others, findings.until)
        if problem.state is FindingState.PARTLY_FIXED and typical.state is FindingState.ACTIVE:
            fixed = join_workloads(list(dict.fromkeys(each.victim for each in others if each.is_solved)), names, 2)
            victim = join_workloads([typical.victim], names, 1)
            status = f"Partly fixed: only for {fixed}. For {victim}: {status[0].lower()}{status[1:]}"
        if until := accepted.get(worst.subject):
            status += f", accepted until {until}"
        step = None if problem.action is None or problem.is_background else findings.plan[problem.action]
        members = [by_id[name] for name in problem.findings]
        sentences = (describe(problem, members, names) for describe in (describe_callers, describe_consequences))
        consequence = " ".join(filter(None, [problem.details, *sentences]))
        origin = by_id.get(worst.linked_id, worst) if isinstance(worst, Dependency) else worst
        # The answer about one workload lacks the steps that help only the culprit's other victims.
        is_planned = worst.problem_id in planned or bool(findings.breakdown and origin.subject.aggressor)
        remedy = _describe_remedy(origin, step, has_planned_problem=is_planned)
        if problem.is_background and origin.needs_action:
            remedy = Item("Fix", "None is needed for so little harm.")
        if isinstance(origin, Dependency) and problem.is_background and not origin.linked_id:
            remedy = Item("Advice", advise_on_place(names[origin.path[-1]], origin.fact))
        if isinstance(origin, Unexplained) and problem.is_background:
            remedy = Item("Advice", advise_on_service(names[origin.victim], origin.fact))
        if isinstance(origin, Queue | ColdStarts | OwnWork) and problem.is_background:
            remedy = Item("Advice", advise_on_part(origin, names[origin.victim]))
        if worst.is_uncertain and worst.is_consequence and not step:
            remedy = Item("Advice", "Fix the shortage that began and ended with it. The evidence shows that problem.")
        if origin.receipt and not step:
            remedy = Item(remedy.label, remedy.text + _describe_callers_gain(origin, members, names))
        if step and worst.is_consequence:
            remedy = Item(f"{remedy.label} for the possibly related problem", remedy.text)
        first = first_with_action.setdefault(problem.action, problem)
        if step and first is not problem:
            subject = join_workloads(first.culprits or first.victims, names, 1)
            remedy = Item(remedy.label, f"The same as for {subject} above.")
        status += "."
        status += _describe_attempt([worst, *others], names, findings.until)
        fallback = _find_fallback(step, origin, findings.plan) if step else None
        cards.append(ProblemCard(problem, worst, status, consequence, remedy, step, fallback))
    return cards


def label_problem(card: ProblemCard, names: Names) -> str:
    """Name a problem in a few words: "batch/export → shop/web and 2 more"."""
    return f"{name_cause(card.worst, names)} → {join_workloads(card.problem.victims, names, 1)}"


def count_leading(cards: Sequence[ProblemCard], minimum: int) -> int:
    """Return how many cards the first screen shows: the `minimum`, or more if that would hide a critical problem."""
    positions = [number for number, card in enumerate(cards[:_MAX_CRITICAL], 1) if card.label == Severity.CRITICAL]
    return max([minimum, *positions])


def read_last_harm(finding: Finding, until: datetime | None) -> datetime | None:
    """Return when a finding last did harm, for its card and its rows, given the end of the reported period.

    The record of loss dates the harm in that period. The result is None if the finding is active only by an estimate.
    """
    if until and finding.last_seen and finding.last_seen > until + timedelta(minutes=1):
        return finding.last_seen if finding.harm.has_loss or finding.incidents else None
    if recorded := finding.harm.last_seen:
        return min(recorded, until or recorded)
    is_undated = isinstance(finding, NoisyNeighbour) or not finding.harm.has_loss
    is_assumed = finding.state is FindingState.ACTIVE and is_undated and not finding.incidents
    return None if is_assumed else finding.last_seen


def _choose_last_seen(worst: Finding, of_problem: datetime | None, until: datetime | None) -> datetime | None:
    """Return the end of a problem's harm, unless that of its `worst` finding is after the period, or long before."""
    own = read_last_harm(worst, until)
    if own is None or of_problem is None:
        return own or of_problem
    return max(own, of_problem) if of_problem - own < IMPACT.alert_duration else own


def _describe_status(finding: Finding, findings: Findings, last_seen: datetime | None, *, is_lasting: bool) -> str:
    until = findings.until
    text = _STATES[finding.state]
    if finding.state is FindingState.APART and finding.needs_action:  # The next pod can undo that.
        text = "Not fixed, but on separate nodes"
    if finding.state is not FindingState.ACTIVE:
        return f"{text} since {format_time(finding.since, until)}" if finding.since else text
    if is_lasting:
        text = "Was going on at the end" if findings.is_past else "Still going on"
    elif findings.is_past or (finding.obstacle and not finding.needs_action):
        return f"Last seen {format_time(last_seen, until)}" if last_seen else "Estimated from the history"
    elif finding.since and finding.first_seen and finding.since > finding.first_seen:
        text = "Back again"
    if last_seen:
        text += f", last seen {format_time(last_seen, until)}"
    return text


def _describe_attempt(members: Sequence[Finding], names: Names, until: datetime | None) -> str:
    """Return further sentences on what the last change was expected to do and has done, or ""."""
    # A fix has its own sentences, and a failed change is worth a mention only if somebody meant it as a fix.
    proofs = {
        each.victim: proof
        for each in reversed(members)
        if (proof := each.proof)
        and (proof.promise or (proof.verdict is not FixVerdict.FIXED and proof.change.is_deliberate))
    }
    if not proofs:
        return ""
    victims = [each.victim for each in members if each.victim in proofs]
    victim = max(victims, key=lambda name: (bool(proofs[name].reliefs), proofs[name].promise is not None))
    proof = proofs[victim]
    text = ""
    if promise := proof.promise:
        advice = promise.title.removesuffix(".")
        scope = f" with the fix for {names.get(victim, victim)}" if victim != members[0].victim else ""
        text += f' Promised{scope}: {format_share(promise.gain_share)} less harm, for "{advice}".'
    for relief in proof.reliefs[:1]:
        gain = f"{format_share(min(1 - relief.remaining, 1.0))} less" if relief.remaining < 1 else "no less"
        workload = names.get(relief.before.workload, relief.before.workload)
        text += (
            f" Measured since the change at {format_time(proof.change.at, until)}: {gain} delay;"
            f" {workload} {relief.describe_after()} under the same load."
        )
    return text


def _describe_later_harm(worst: Finding, others: Sequence[Finding], until: datetime | None) -> str:
    own = read_last_harm(worst, until)
    if own is None or worst.state is not FindingState.ACTIVE:
        return ""
    latest = max([own, *filter(None, (read_last_harm(each, until) for each in others))])
    is_later = latest - own >= IMPACT.alert_duration
    return f"; other harm from this cause was seen at {format_time(latest, until)}" if is_later else ""


def _find_fallback(action: Action, worst: Finding, plan: Sequence[Action]) -> Action | None:
    """Return the first step that changes something for a problem's worst finding, if its action is only advice."""
    if action.changes:
        return None
    return next((step for step in plan if step.changes and worst.id in step.finding_ids), None)


def _describe_remedy(finding: Finding, action: Action | None, *, has_planned_problem: bool) -> Item:
    if action and action.changes:
        earlier = f" It follows step {join_names(list(map(str, action.requires)), 3)}." if action.requires else ""
        return Item("Fix", action.title + earlier)
    if action:
        return Item("Advice", action.title)
    if finding.receipt:
        return Item("Proof", finding.receipt.description)
    if finding.state is FindingState.CHANGED and finding.proof:
        return Item("Change", f"{finding.proof.describe_changes()} {finding.proof.reason}".strip())
    if finding.needs_action and has_planned_problem:
        return Item("Fix", "None yet. The plan helps other victims of this cause first.")
    if finding.needs_action and finding.severity is Severity.INFO:
        return Item("Fix", "No change is worth its cost for so little harm.")
    if finding.needs_action:
        return Item("Fix", "No fix was found.")
    return Item("Fix", f"None is needed now. {finding.obstacle}".strip())


def _describe_callers_gain(origin: Finding, members: Sequence[Finding], names: Names) -> str:
    """Return a further sentence for the proof of a fix, with the latency of the worst callers, or ""."""
    reliefs = origin.proof.reliefs if origin.proof else []
    slowed_s = {each.victim: each.harm.latency_s for each in reversed(members) if isinstance(each, Dependency)}
    callers = {each.before.workload: each for each in reliefs if each.before.workload != origin.victim}
    changes = [f"{names.get(name, name)} {relief.describe(slowed_s.get(name))}" for name, relief in callers.items()]
    return f" Of its callers, {join_names(changes, _MAX_CALLERS)}." if changes else ""


def describe_result(findings: Findings, problems: Sequence[ProblemCard]) -> str:
    """Summarise the problems in one sentence, without claiming more than was checked."""
    breakdown = findings.breakdown
    if breakdown is None:
        return _count_problems(findings, problems)
    if breakdown.main_cause is None and findings.incidents:  # Waiting need not show in the latency.
        return f"{breakdown.summary} {_count_problems(findings, problems)}"
    return breakdown.summary


def _harmed_only_at_other_times(findings: Findings, members: Sequence[Finding]) -> bool:
    """Return whether a problem has no measured harm in the reported period, but is known from outside it."""
    if not (findings.since and findings.until) or any(each.harm.has_loss for each in members):
        return False
    times = [time for each in members for time in (each.first_seen, each.last_seen) if time]
    return any(not findings.since <= time <= findings.until for time in times)


def _count_problems(findings: Findings, problems: Sequence[ProblemCard]) -> str:
    if findings.gaps == [(findings.since, findings.until)]:
        return "There is no data in this range."
    if problems:
        counts = Counter(problem.label for problem in problems)
        parts = ", ".join(
            count_noun(count, label) if label == Severity.WARNING else f"{count:,} {label}"
            for label, count in counts.items()
        )
        length = format_duration(86_400 * findings.days)
        by_id = {finding.id: finding for finding in findings.all_causes}
        groups = ([by_id[name] for name in card.problem.findings] for card in problems)
        harmless = sum(_harmed_only_at_other_times(findings, members) for members in groups)
        if harmless:
            harmful = f"{len(problems) - harmless:,} of them" if harmless < len(problems) else "none"
            total = count_noun(len(problems), "known problem")
            return f"{total}: {parts}. In this period of {length}, {harmful} did measurable harm."
        return f"{count_noun(len(problems), 'problem')} in {length}: {parts}."
    if findings.inventory and findings.inventory.awaiting_trust:
        return "The result is incomplete, because exporters in the namespace default were ignored."
    if any(finding.harm.has_loss for finding in findings.background):
        length = format_duration(86_400 * findings.days)
        return f"No problem in {length}. The harm that was found is too brief or too small to list."
    if count := sum(not incident.concerns_one_pod for incident in findings.incidents):
        return f"{count_noun(count, 'incident')} occurred, but no neighbour can be named as the culprit."
    if findings.findings:
        return "No known noisy neighbour did harm in this period."
    if findings.workload and findings.incidents and not findings.assessed:
        latest = max(findings.incidents, key=lambda incident: incident.last_seen)
        return f"No neighbour is known to have harmed {findings.workload}. {latest.reason}"
    return wording.describe_empty_result(findings)


def describe_state(finding: Finding) -> str:
    """Say what is true of a finding now, with the receipt of its fix."""
    text = finding.state.label.capitalize()
    if finding.since:
        text += f" since {format_time(finding.since)}"
    if finding.receipt:
        return f"{text}. {finding.receipt.description}"
    if finding.state in (FindingState.CHANGED, FindingState.PARTLY_FIXED) and finding.change:
        return f"{text}. {finding.change.description}"
    if finding.obstacle:
        return f"{text}. {finding.obstacle}"
    if finding.state is FindingState.NOT_MEASURED:
        return f"{text}. The victim's metrics are missing, or it never ran without the busy culprit."
    return f"{text}."
