"""Decide what a report says, and in which order. `terminal`, `markdown` and `html` only render the outline."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from itertools import takewhile
from typing import Final, Literal

from colocation_advisor.report import wording
from colocation_advisor.report.acceptance import ACCEPT_TITLE, outline_acceptances
from colocation_advisor.report.blocks import (
    Block,
    Item,
    Outline,
    Paragraph,
    ProblemCard,
    RankingTable,
    Section,
    Table,
)
from colocation_advisor.report.incidents import outline_incidents
from colocation_advisor.report.plan_outline import EDITS_TITLE, Detail, outline_action, tabulate_edits
from colocation_advisor.report.problems import describe_result, describe_state, label_problem, outline_problems
from diagnosis.findings.acceptance import list_acceptable, list_annotation_errors
from diagnosis.findings.harm import rank_urgency
from diagnosis.findings.ranking import shorten_names
from diagnosis.problems.titles import describe_effect, describe_part, describe_size, name_cause
from featurestore.records.actions import Action
from featurestore.records.baseline import FindingOutcome
from featurestore.records.breakdown import Breakdown, StepKind, TimeStep
from featurestore.records.causes import CAUSES
from featurestore.records.finding_parts import Account, CpuUsage, FindingState
from featurestore.records.findings import Findings, NodeFinding, NoisyNeighbour, Subject
from featurestore.records.incidents import ResourceKind, SharedResource
from featurestore.records.risks import Risk
from featurestore.records.verdicts import PRESSURES, Signal, Verdict
from pipeline.formats import (
    Names,
    capitalize,
    count_noun,
    format_change,
    format_cores,
    format_duration,
    format_lost,
    format_share,
    join_workloads,
)
from pipeline.objects.workloads import is_batch
from pipeline.times import format_time

SCOPE_TITLE: Final = "What was checked"
MAX_RISKS: Final = 3
#: A cell of the report lists at most this many workloads.
_MAX_NAMES: Final = 30
#: A fix often sets a request and a limit, or the same field of two workloads.
_EDITS_PER_FIX: Final = 2
#: Causes with a smaller share of a service's lost time are left out.
_MIN_SHARE: Final = 0.05
_MAX_SHARES: Final = 4

_COLUMN_HELP: Final = (
    '"If fully busy" estimates how much the victim\'s mean latency rises while the culprit is at its busiest'
    ' (≥ means at least). "Total delay" adds up the extra time of all requests in the period.'
)
_TAIL_HELP: Final = (
    f'"Slow requests" gives their share at quiet times and next to the culprit. {wording.SLOW_REQUESTS_HELP}'
)
_WAIT_HELP: Final = (
    '"waits +1.5 s per CPU second" means that the victim waits 1.5 s longer for each second in which it runs.'
)
_EXCLUDED_HELP: Final = (
    'The victim\'s own neighbours do not cause the time in the columns after "Total", so it is not in the total.'
)
_EXCLUDED_WAITS: Final = {
    "cpu_limit": "#Own limit (at most)",
    "dependency": "#Waiting for callees",
    "own_threads": "#Own threads",
    "memory": "#Memory",
    "unexplained": "#Unexplained",
}


@dataclass(frozen=True)
class Extent:
    """How much the summary shows: numbers of rows and notes, and the detail of each of its three actions."""

    problems: int = 1
    incidents: int = 0
    risks: int = 1
    notes: int = 0
    first_action: Detail = Detail.GAIN_AND_COST
    second_action: Detail | None = None
    third_action: Detail | None = None


def outline_summary(
    findings: Findings, names: Names, problems: Sequence[ProblemCard], extent: Extent, rows: int, report_hint: str
) -> Outline:
    """Outline who is to blame and what to do first.

    `names` and `problems` are the results of `shorten_names` and `outline_problems`, which all extents share.
    `rows` limits the tables, and `report_hint` says how to get the whole report.
    """
    details = (extent.first_action, extent.second_action, extent.third_action)
    plan = _outline_plan(findings, names, details)
    return _assemble(
        describe_result(findings, problems),
        outline_breakdown(findings.breakdown, names),
        _limit_problems(problems, extent.problems),
        outline_edits(findings.plan, problems[: extent.problems], names, rows),
        outline_risks(findings.risks, names, extent.risks, Detail.TITLE),
        _outline_blind_spots(findings),
        _outline_baseline(findings, names, rows),
        plan,
        outline_incidents(findings, names, extent.incidents, is_brief=True),
        outline_scope(findings, names, names_unchecked=not problems, is_brief=True),
        _outline_notes(findings.notes[: extent.notes]),
        _outline_omissions(findings, len(plan.blocks), extent.notes, report_hint),
    )


def outline_report(findings: Findings, pairs: int, rows: int) -> Outline:
    """Outline the whole report, with at most `pairs` noisy neighbours, and `rows` entries in each other table."""
    names = shorten_names(findings)
    appendix = [
        Section(ACCEPT_TITLE, list(outline_acceptances(findings, list_acceptable(findings)[: pairs + rows], names))),
        _outline_account("Delay summed over all requests", findings.lost_time, findings.days, names, rows),
        _outline_account("Waiting summed over all pods", findings.waiting, findings.days, names, rows),
        _outline_usage(findings, names, rows),
        _outline_suspects(findings, names, rows),
        _outline_neighbours(findings, names, rows),
        _outline_not_assessed(findings, names, rows),
        _outline_metrics(findings, names, rows),
        _outline_candidates(findings, names, rows),
    ]
    problems = outline_problems(findings, names)
    return _assemble(
        describe_result(findings, problems),
        outline_breakdown(findings.breakdown, names),
        _limit_problems(problems, max(pairs, rows)),
        outline_edits(findings.plan, problems[: max(pairs, rows)], names, rows),
        outline_risks(findings.risks, names),
        _outline_blind_spots(findings),
        _outline_baseline(findings, names, rows),
        _outline_plan(findings, names, [Detail.EVERYTHING] * len(findings.plan)),
        outline_incidents(findings, names, rows, is_brief=False),
        _outline_findings(findings, names, pairs + rows),
        outline_scope(findings, names, names_unchecked=not problems),
        _outline_evidence(findings, names, pairs),
        *(replace(section, is_collapsed=True) for section in appendix if section),
        _outline_notes([*list_annotation_errors(findings).values(), *findings.notes]),
    )


def _assemble(headline: str, *sections: Section | None) -> Outline:
    filled = [section for section in sections if section and section.blocks]
    return Outline(headline, filled)


def _tabulate(title: str, headers: Sequence[str], rows: Sequence[Sequence[str]], limit: int) -> Section | None:
    """Return a section that consists of a table, or None if there are no rows."""
    if not rows:
        return None
    table = Table(title, headers, rows[:limit], len(rows)).drop_empty_columns()
    return Section(title, [table])


def outline_edits(
    plan: Sequence[Action], problems: Sequence[ProblemCard], names: Names, limit: int, *, shows_plan: bool = True
) -> Section:
    """Tabulate what the steps of some problems set. The table has room for `limit` fixes of the usual size.

    Unless the same page `shows_plan`, a step is named by its problem, and not by its number.
    """
    purposes: dict[int, str] = {}
    for card in problems:
        for step in filter(None, (card.action, card.fallback)):
            role = ", as the fallback" if step is card.fallback else ""
            purpose = "" if shows_plan else label_problem(card, names) + role
            purposes = dict.fromkeys((step.rank, *step.requires), purpose) | purposes
    actions = [action for action in plan if action.rank in purposes]
    tables = tabulate_edits(actions, names, _EDITS_PER_FIX * limit, None if shows_plan else purposes)
    return Section(EDITS_TITLE, list(tables))


def outline_risks(
    risks: Sequence[Risk], names: Names, limit: int = MAX_RISKS, detail: Detail = Detail.CHANGES
) -> Section:
    """Describe the largest risks, each with its fix."""
    blocks: list[Block] = []
    for risk in risks[:limit]:
        blocks.append(Paragraph(risk.text))
        if risk.action:
            blocks.append(Item("Fix", risk.action.title))
        if risk.action and detail > Detail.TITLE:
            blocks += outline_action(risk.action, names, detail, days=1.0).blocks
    if len(risks) > limit:
        blocks.append(Paragraph(f"... and {len(risks) - limit:,} more, which the JSON lists.", is_quiet=True))
    return Section("Risks", blocks)


def _outline_blind_spots(findings: Findings) -> Section | None:
    text = wording.describe_blind_spots(findings)
    return Section("", [Paragraph(text)]) if text else None


def outline_scope(findings: Findings, names: Names, *, names_unchecked: bool, is_brief: bool = False) -> Section:
    """Say what was checked, and what the background is. Optionally name the workloads that could not be checked."""
    blocks = []
    if findings.workloads:
        blocks.append(Paragraph(wording.describe_scope(findings)))
    if findings.inventory and findings.inventory.remarks:
        blocks.append(Paragraph(" ".join(findings.inventory.remarks)))
    if partial_loss := wording.describe_partial_loss(findings, names):
        blocks.append(Paragraph(partial_loss, is_quiet=True))
    if findings.coverage and findings.coverage.services:
        blocks.append(Paragraph(wording.describe_coverage(findings.coverage)))
    if names_unchecked and findings.workloads:
        blocks += map(Paragraph, wording.describe_unchecked(findings, names))
    if background := wording.describe_background(findings, names, is_brief=is_brief):
        blocks.append(Paragraph(background))
    if throttling := wording.describe_throttled_waiting(findings, names):
        blocks.append(Paragraph(throttling))
    return Section(SCOPE_TITLE, blocks)


def _outline_account(title: str, account: Account | None, days: float, names: Names, limit: int) -> Section | None:
    if account is None:
        return None
    excluded = [part for part in _EXCLUDED_WAITS if part in account.cluster.excluded]
    rows = []
    for victim, lost in account.victims.items():
        daily = {"#Neighbours": sum(lost.aggressors.values()), "#Crowding": lost.crowding_s_per_day}
        daily["#Total"] = lost.total_s_per_day
        if account.cluster.unexplained_s_per_day:
            daily["#Not counted: other or no cause"] = lost.unexplained_s_per_day
        daily |= {_EXCLUDED_WAITS[part]: lost.excluded.get(part, 0.0) for part in excluded}
        cells = [format_lost(days * each) if each else "-" for each in daily.values()]
        rows.append((names[victim], *cells))
    if not rows:
        return None
    table = Table(title, ["Victim", *daily], rows[:limit], len(rows)).drop_empty_columns()
    if "#Total" in table.headers[:-1]:
        return Section(title, [table, Paragraph(_EXCLUDED_HELP, is_quiet=True)])
    return Section(title, [table])


def outline_breakdown(breakdown: Breakdown | None, names: Names) -> Section:
    """Show where one workload's time went, what changed there, and the causes. The headline has the summary."""
    if breakdown is None:
        return Section("", [])
    blocks: list[Block] = []
    if breakdown.steps:
        rows = [_format_step(step, names) for step in breakdown.steps]
        blocks.append(Table("Where the time went", ("Time of a request", "#Usual", "#In the range"), rows, len(rows)))
    if breakdown.facts is not None:
        changes = "; ".join(fact.text for fact in breakdown.facts) or "nothing that its metrics show"
        blocks.append(Paragraph(f"What changed in {names[breakdown.place or breakdown.workload]}: {changes}."))
    total_s = sum(breakdown.lost_s.values())
    shares = [each for each in breakdown.shares[:_MAX_SHARES] if each.lost_s > _MIN_SHARE * total_s]
    blocks += [
        Paragraph(f"{format_share(each.lost_s / total_s)} of the delay came from {each.name}.") for each in shares
    ]
    blocks += [Item("Steady cost", sentence) for sentence in breakdown.steady_costs[:_MAX_SHARES]]
    suspects = dict.fromkeys(names[suspect.workload] for suspect in breakdown.suspects)
    blocks += [Item("Suspect", f"{name} was busy at those times. This may be a coincidence.") for name in suspects]
    blocks += [Paragraph(note, is_quiet=True) for note in breakdown.notes]
    return Section("Why the service was slow" if total_s else "", blocks)


def _format_step(step: TimeStep, names: Names) -> tuple[str, ...]:
    name = names[step.workload] if step.workload else "other callees"
    labels = {
        StepKind.WAITING_TO_START: "waiting to start",
        StepKind.COLD_START: "cold start",
        StepKind.OWN_WORK: "its own work",
        StepKind.WAITING: "waiting for a CPU, a disk or memory",
        StepKind.ITSELF: f"not measured within {name}",
        StepKind.CALLS: f"calls to {name}",
        StepKind.MORE_CALLS: f"more calls to {name} than usual",
        StepKind.NOT_MEASURED: "not measured by the callee",
    }
    times = (format_duration(seconds) if seconds else "-" for seconds in (step.usual_s, step.actual_s))
    return "· " * step.depth + labels[step.kind], *times


def _outline_baseline(findings: Findings, names: Names, limit: int) -> Section | None:
    comparison = findings.baseline
    if comparison is None:
        return None
    title = wording.describe_comparison(comparison)
    new = [finding for finding in findings.findings if finding.rank in comparison.new_findings]
    rows = [_format_outcome(outcome, names, findings.until) for outcome in comparison.outcomes]
    # The verdicts come first, but must not push all new findings out of the table.
    position = limit - min(len(new), limit // 2)
    rows[position:position] = [_format_new_finding(finding, names) for finding in new]
    blocks: list[Block] = []
    if rows:
        blocks.append(Table(title, ("Outcome", "Finding", "Result"), rows[:limit], len(rows)))
    else:
        blocks.append(Paragraph("The earlier scan had no findings."))
    for effect in comparison.side_effects:
        workload = names.get(effect.workload, effect.workload)
        blocks.append(Item("Side effect", f"{workload}: {effect.description}"))
    return Section(title, blocks)


def _format_new_finding(finding: NoisyNeighbour, names: Names) -> tuple[str, ...]:
    return "new", _name_subject(finding.subject, names), describe_effect(finding)


def _format_outcome(outcome: FindingOutcome, names: Names, until: datetime | None) -> tuple[str, ...]:
    result = outcome.reason
    if outcome.change is not None:
        interval = f"{format_change(outcome.low)} to {format_change(outcome.high)}"
        measure = "Waiting" if outcome.signal in PRESSURES else "Latency"
        result = f"{measure} {format_change(outcome.change)} (90 % interval {interval}). {result}"
    if receipt := outcome.receipt:
        result = (
            result.removesuffix(outcome.reason) + f"Changed {format_time(receipt.at, until)}. {receipt.description}"
        )
    return wording.OUTCOMES[outcome.verdict], _name_subject(outcome, names), result


def _limit_problems(problems: Sequence[ProblemCard], limit: int) -> Section:
    blocks: list[Block] = list(problems[:limit])
    if omitted := len(problems[limit:]):
        blocks.append(Paragraph(f"... and {omitted:,} more; use --limit or -o json to see them.", is_quiet=True))
    return Section("", blocks)


def _outline_findings(findings: Findings, names: Names, limit: int) -> Section | None:
    rows = []
    for finding in sorted(findings.all_causes, key=rank_urgency, reverse=True):
        cause = name_cause(finding, names)
        if isinstance(finding, NodeFinding):
            cause = f"{CAUSES[finding.cause].name}: {wording.describe_other_cause(finding, names)}"
        state = (
            "Active." if finding.state is FindingState.ACTIVE and not finding.obstacle else describe_state(finding)
        )
        rows.append((cause, names[finding.victim], describe_part(finding), state))
    return _tabulate("All findings", ("Cause", "Victim", "Harm", "State"), rows, limit)


def _name_subject(finding: Subject | FindingOutcome, names: Names) -> str:
    place = f"{names[finding.victim]} on {finding.node}" if finding.node else names[finding.victim]
    if finding.aggressor:
        kind = "" if finding.kind is ResourceKind.COMPUTE else f" ({SharedResource(finding.kind).label})"
        neighbour = "its other replicas" if finding.aggressor == finding.victim else names[finding.aggressor]
        return f"{place} next to {neighbour}{kind}"
    return f"{place} ({CAUSES[finding.cause].name})"


def group_pairs(
    role: Literal["victim", "aggressor"], findings: Iterable[NoisyNeighbour]
) -> defaultdict[str, list[NoisyNeighbour]]:
    """Return the findings of each victim or of each aggressor."""
    groups = defaultdict(list)
    for finding in findings:
        groups[getattr(finding, role)].append(finding)
    return groups


def measure_loss(group: Sequence[NoisyNeighbour]) -> float:
    """Return the request seconds that some findings cost or, if most rest on pressure, their waiting."""
    if _is_mainly_waiting(group):
        return sum_waiting(group)
    return sum_costs(group)


def format_costs(group: Sequence[NoisyNeighbour]) -> str:
    """Format `measure_loss` with its unit."""
    if _is_mainly_waiting(group):
        return wording.format_waiting(sum_waiting(group))
    return format_lost(sum_costs(group))


def _is_mainly_waiting(group: Sequence[NoisyNeighbour]) -> bool:
    from_pressure = [finding for finding in group if finding.signal != Signal.LATENCY and not finding.request_s]
    return sum_waiting(from_pressure) >= sum_costs(group)


def sum_waiting(group: Iterable[NoisyNeighbour]) -> float:
    """Return the pod seconds for which some findings make their victims wait."""
    return sum(finding.wait_s or 0.0 for finding in group)


def sum_costs(group: Iterable[NoisyNeighbour]) -> float:
    """Return the request seconds that some findings cost in the period."""
    return sum(finding.request_s or 0.0 for finding in group)


def _outline_plan(findings: Findings, names: Names, details: Sequence[Detail | None]) -> Section:
    # A step can require an earlier one, so none is skipped.
    shown = zip(findings.plan, takewhile(bool, details), strict=False)
    steps = [outline_action(action, names, detail, findings.days) for action, detail in shown if detail]
    as_of = f", as of {format_time(findings.plan_as_of)}" if findings.plan_as_of else ""
    return Section(f"What to do{as_of}", steps)


def _outline_evidence(findings: Findings, names: Names, limit: int) -> Section | None:
    shown = findings.slowdowns[:limit]
    if not shown:
        return None
    has_tail = any(finding.slow_request_shares for finding in shown)
    cells = [dict(_format_pair(finding, names, has_tail)) for finding in shown]
    headers = list(cells[0])
    rows = [list(row.values()) for row in cells]
    ranking = RankingTable("Pairs by their harm", headers, rows, len(findings.slowdowns), findings=shown)
    blocks: list[Block] = [Paragraph(_COLUMN_HELP, is_quiet=True)]
    if has_tail:
        blocks.append(Paragraph(_TAIL_HELP, is_quiet=True))
    if any(finding.added_wait for finding in shown):
        blocks.append(Paragraph(_WAIT_HELP, is_quiet=True))
    if costs := wording.describe_accounts(findings):
        blocks.insert(0, Paragraph(costs))
    return Section("Evidence", [*blocks, ranking])


def _format_pair(finding: NoisyNeighbour, names: Names, has_tail: bool) -> Iterator[tuple[str, str]]:
    yield "#No.", str(finding.rank)
    yield "Victim", names[finding.victim]
    yield "Culprit", names[finding.aggressor]
    yield "#If fully busy", describe_size(finding)
    yield "#90 % interval", wording.format_interval(finding)
    if has_tail:
        yield "#Slow requests", wording.format_slow_requests(finding)
    yield "#Total delay", wording.format_cost(finding)


def _outline_usage(findings: Findings, names: Names, limit: int) -> Section | None:
    rows = []
    for usage in sorted(findings.cpu_usage, key=_measure_excess, reverse=True):
        used = map(format_cores, (usage.mean_cores, usage.busy_cores))
        cpu_limit = format_cores(usage.limit_cores) if usage.limit_cores else "-"
        rows.append((names[usage.workload], f"{usage.pods:,}", *used, _format_request(usage), cpu_limit))
    headers = ("Workload", "#Pods", "#Mean CPU", "#CPU in its bursts", "#Request", "#Limit")
    return _tabulate("CPU usage of one pod", headers, rows, limit)


def _measure_excess(usage: CpuUsage) -> float:
    return usage.busy_cores - (usage.request_cores or 0.0)


def _format_request(usage: CpuUsage) -> str:
    if usage.request_cores is None:
        return "unknown"
    if usage.request_cores == 0:
        return "none"
    return format_cores(usage.request_cores)


def _outline_suspects(findings: Findings, names: Names, limit: int) -> Section | None:
    rows = []
    for group in findings.neighbours:
        if group.verdict == Verdict.SUSPECTED:
            suspects = join_workloads(group.workloads, names, _MAX_NAMES)
            rows.append((names[group.victim], suspects, group.explanation))
    return _tabulate("Suspected neighbours", ("Victim", "Suspects", "Why"), rows, limit)


def _outline_neighbours(findings: Findings, names: Names, limit: int) -> Section | None:
    """Count the remaining verdicts, and list those of the first `limit` victims."""
    groups = [group for group in findings.neighbours if group.verdict != Verdict.SUSPECTED]
    if not groups:
        return None
    victims = sorted({group.victim for group in groups})[:limit]
    counts: Counter[tuple[str, str, str]] = Counter()
    rows = []
    for group in groups:
        reason = group.reason.replace("_", " ")
        counts[group.verdict, reason, group.explanation] += len(group.workloads)
        if group.victim in victims:
            workloads = join_workloads(group.workloads, names, _MAX_NAMES)
            rows.append((names[group.victim], f"{group.verdict} ({reason})", workloads))
    blocks: list[Block] = []
    for (verdict, reason, explanation), count in sorted(counts.items()):
        blocks.append(Item(verdict.capitalize(), f"{count_noun(count, 'pair')} ({reason}): {explanation}."))
    headers = ("Victim", "Verdict", "Neighbours")
    blocks.append(Table("Verdicts by victim", headers, rows, len(groups), is_collapsed=True))
    return Section("Other neighbours", blocks)


def _outline_not_assessed(findings: Findings, names: Names, limit: int) -> Section | None:
    by_reason = defaultdict(list)
    for entry in findings.not_assessed:
        by_reason[capitalize(entry.explanation)].append(entry.workload)
    rows = list(_count_workloads(by_reason, names, limit))
    return _tabulate("Not checked for slowdowns", ("Reason", "#Count", "Workloads"), rows, len(rows))


def _outline_metrics(findings: Findings, names: Names, limit: int) -> Section | None:
    by_metric = defaultdict(list)
    for workload, metric in findings.latency_metrics.items():
        by_metric[metric].append(workload)
    rows = list(_count_workloads(by_metric, names, limit))
    return _tabulate("Latency metrics used", ("Metric", "#Count", "Workloads"), rows, limit)


def _count_workloads(groups: dict[str, list[str]], names: Names, limit: int) -> Iterator[tuple[str, str, str]]:
    """Yield the label, size and first members of each group. Groups of services come first, then the largest."""
    for label, group in sorted(groups.items(), key=lambda item: (is_batch(item[1][0]), -len(item[1]))):
        yield label, f"{len(group):,}", join_workloads(group, names, limit)


def _outline_candidates(findings: Findings, names: Names, limit: int) -> Section | None:
    entries = [entry for entry in findings.not_assessed if entry.candidates]
    rows = [(names[entry.workload], ", ".join(entry.candidates)) for entry in entries]
    return _tabulate("Candidates for --latency-metric", ("Workload", "Timers"), rows, limit)


def _outline_notes(notes: Sequence[str]) -> Section:
    return Section("Missing data and limitations", [Item("", note) for note in notes])


def _outline_omissions(findings: Findings, shown_actions: int, shown_notes: int, report_hint: str) -> Section | None:
    """Say what the summary leaves out, and how to see it."""
    if not findings.workloads and len(findings.notes) <= shown_notes:
        return None
    counts = {
        "more action": len(findings.plan) - shown_actions,
        "suspected pair": findings.count_pairs(Verdict.SUSPECTED),
        "further limitation": len(findings.notes) - shown_notes,
    }
    parts = ["the evidence"]
    if any(action.changes for action in findings.plan):
        parts.append("each change with its undo")
    if findings.acceptances:
        parts.append("how to accept a finding")
    parts += [count_noun(count, noun) for noun, count in counts.items() if count > 0]
    text = f"{report_hint} for the whole report: {', '.join(parts)}."
    return Section("", [Paragraph(text, is_quiet=True)])
