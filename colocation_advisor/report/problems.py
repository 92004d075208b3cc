"""The list of problems with which every report begins, and the words for a finding's harm and state.

A *problem* is all findings of one aggressor, one cause and resource on any number of nodes, or one other cause.
Severity, state and actions are only read here.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Final

from msgspec.structs import replace

from colocation_advisor.report import wording
from colocation_advisor.report.blocks import Item, Problem
from colocation_advisor.report.times import format_time
from colocation_advisor.report.wording import Names
from featurestore.findings.acceptance import list_accepted
from featurestore.findings.harm import rank_urgency
from featurestore.findings.ranking import RESOURCE_NAMES
from featurestore.records.finding_parts import Action, ContentionKind, Harm, Severity
from featurestore.records.findings import (
    Finding,
    Findings,
    FindingState,
    NodeFinding,
    NoisyNeighbour,
    OvercommittedNode,
    OwnMemory,
    SharedCause,
    SlowNode,
    SlowReplica,
    UnknownCause,
    WorkOutsidePods,
)
from featurestore.records.hourly_loss import EVENTS
from featurestore.records.incidents import SharedResource
from featurestore.records.shortage_wording import SHORTAGE_WORDING
from featurestore.records.verdicts import Reason
from pipeline.formats import (
    format_duration,
    format_duration_change,
    format_share,
    format_two_digits,
)
from pipeline.workload_names import FOREIGN_WORKLOAD

_STATES: Final = {
    FindingState.ACTIVE: "Not fixed",
    FindingState.CHANGED: "Changed, and waiting for the load to return",
    FindingState.QUIET: "No harm seen",
    FindingState.FIXED: "Fixed",
    FindingState.APART: "On separate nodes",
    FindingState.NOT_MEASURED: "Not measured",
    FindingState.WITHDRAWN: "Withdrawn",
}


def build_problems(findings: Findings, names: Names, selected: Iterable[Finding] | None = None) -> list[Problem]:
    """Group the `selected` findings, by default the current and withdrawn ones, by their cause, worst first."""
    if selected is None:
        selected = [each for each in findings.all_causes if each.is_current or each.is_withdrawn]
    groups = defaultdict[str, list[Finding]](list)
    for finding in sorted(selected, key=rank_urgency, reverse=True):
        groups[_identify_problem(finding)].append(finding)
    actions: dict[str, Action] = {}
    for action in sorted(findings.plan, key=lambda action: not action.changes):
        for name in action.finding_ids:
            actions.setdefault(name, action)
    accepted = list_accepted(findings)
    # An incident stays open for a little longer than its harm, in case that only pauses.
    unfinished = [each for each in findings.incidents if each.end is None]
    lasting = {each.id for each in unfinished if each.last_seen >= (findings.until or each.last_seen)}
    incident_nodes = {each.id: each.node for each in findings.incidents}
    problems = []
    for worst, *others in groups.values():
        places = sorted({incident_nodes[name] for name in worst.incidents if name in incident_nodes})
        sentence = _tell_problem(worst, others, names, places)
        status = _describe_status(worst, findings.until, is_lasting=not lasting.isdisjoint(worst.incidents))
        status += _describe_later_harm(worst, others, findings.until)
        if until := accepted.get(worst.subject):
            status += f", accepted until {until}"
        step = actions.get(worst.id)
        problems.append(Problem(worst, f"{sentence}.", f"{status}.", _describe_remedy(worst, step), step))
    return problems


def _identify_problem(finding: Finding) -> str:
    if isinstance(finding, OwnMemory):  # If it also gets its neighbours killed, that is the same problem.
        return finding.victim
    if isinstance(finding, SlowNode | OvercommittedNode):  # The model's findings name no resource.
        return f"{finding.cause} {finding.resource or SharedResource.CPU}"
    if isinstance(finding, WorkOutsidePods | UnknownCause):
        return f"{finding.cause} {finding.resource}"
    if finding.is_withdrawn:
        return finding.id
    return finding.subject.aggressor or finding.id


def _tell_problem(worst: Finding, others: Sequence[Finding], names: Names, nodes: Sequence[str]) -> str:
    """Tell the worst finding, whose incidents were on `nodes`.

    That of a node stands for all nodes, with their victims and their counted losses.
    """
    victims = {name for finding in others for name in finding.victims}.difference(worst.victims)
    if not isinstance(worst, NodeFinding):
        more = f"; {wording.count_noun(len(victims), 'more victim')}" if victims else ""
        return _tell_finding(worst, names, nodes) + more
    if not others:
        return _tell_finding(worst, names, ())
    group = [worst, *others]
    counts = {name: sum(getattr(finding.harm, name) or 0.0 for finding in group) for name in EVENTS}
    whole = replace(worst, victims=[*worst.victims, *sorted(victims)], harm=replace(worst.harm, **counts))
    return _tell_finding(whole, names, [finding.subject.node for finding in group])


def _tell_finding(finding: Finding, names: Names, nodes: Sequence[str]) -> str:
    victims = wording.join_workloads(finding.victims, names, 1)
    harm = finding.harm
    effect = describe_effect(finding)
    verb = "harmed" if harm.is_disruptive or finding.disruptions else "slowed down"
    was = "was" if len(finding.victims) == 1 else "were"
    if isinstance(finding, SlowReplica):
        place = wording.join_names(finding.node.split(", "), 2)
        return f"{victims} was slower on {place} than elsewhere{_name_suspects(finding, names)}: {effect}"
    if isinstance(finding, OwnMemory):
        return f"{victims} outgrew its memory request until its node was full: {effect}"
    if isinstance(finding, UnknownCause):
        return f"{victims} {was} {verb} {_describe_unknown(finding, nodes, names)}: {effect}"
    if not isinstance(finding, NoisyNeighbour):
        return f"{victims} {was} {verb} by {name_cause(finding, names, nodes)}: {effect}"
    aggressor = names[finding.aggressor].replace(FOREIGN_WORKLOAD, wording.capitalize(FOREIGN_WORKLOAD))
    if finding.is_withdrawn:
        return f"{aggressor} is no longer believed to have harmed {victims}"
    resource = _name_resource(finding)
    is_own = finding.aggressor == finding.victim
    if resource and (harm.kills or harm.evictions or harm.node_losses or harm.restarts):
        shortage = f"the {resource} of {wording.join_names(nodes, 2)}" if nodes else f"the node's {resource}"
        if is_own:
            return f"The replicas of {victims} together took {shortage}, and a replica was {effect}"
        return f"{aggressor} took {shortage}, and {victims} was {effect}"
    means = f" through {resource}" if resource and _is_resource_confirmed(finding) else ""
    if is_own:
        action = "harmed each other" if verb == "harmed" else "slowed each other down"
        return f"The replicas of {victims} {action}{means}: {effect}"
    if finding.is_solved:  # Its proof follows, and has the figures.
        return f"{aggressor} {verb} {victims}{means}"
    if finding.slowdown is not None and not harm.has_loss:
        verb = "can slow down"
    return f"{aggressor} {verb} {victims}{means}: {effect}"


def _describe_unknown(finding: UnknownCause, nodes: Sequence[str], names: Names) -> str:
    place = wording.join_names(sorted(nodes) or [finding.node], 3)
    text = f"on {place} for an unknown reason"
    if finding.resource:
        text = f"while {place} {SHORTAGE_WORDING[finding.resource].shortage}, and the cause is unknown"
    return text + _name_suspects(finding, names)


def _name_suspects(finding: NodeFinding, names: Names) -> str:
    return f" (suspect: {wording.join_workloads(finding.suspects, names, 2)})" if finding.suspects else ""


def _is_resource_confirmed(finding: NoisyNeighbour) -> bool:
    """Return False if a slowdown follows the aggressor's CPU usage, but the victim was not seen to wait for a CPU."""
    if finding.resource != SharedResource.CPU or finding.contention is None:
        return True
    return finding.contention.kind is ContentionKind.CPU_WAIT


def _name_resource(finding: Finding) -> str:
    if finding.resource in set(SharedResource):
        return SharedResource(finding.resource).label
    return RESOURCE_NAMES.get(finding.resource, "")


def name_cause(finding: Finding, names: Names, nodes: Sequence[str] = ()) -> str:
    """Name a finding's aggressor or other cause, with all `nodes` that have it."""
    if isinstance(finding, NoisyNeighbour):
        return names[finding.aggressor]
    cause = wording.CAUSES[finding.cause]
    if isinstance(finding, SharedCause):
        return f"{cause} (with {names[finding.related]})"
    if isinstance(finding, SlowNode) and finding.steal:
        cause = f"CPU steal of {format_share(finding.steal)}"
    if isinstance(finding, WorkOutsidePods):
        cause += f" that took the {_name_resource(finding)}"
    if isinstance(finding, NodeFinding):
        return f"{cause} ({wording.join_names(sorted(nodes) or finding.node.split(', '), 3)})"
    return cause


def read_last_harm(finding: Finding) -> datetime | None:
    """Return when a finding last did harm, or None if it is active only by a model's estimate."""
    is_assumed = finding.state is FindingState.ACTIVE and not (finding.harm.has_loss or finding.incidents)
    return None if is_assumed else finding.last_seen


def _describe_status(finding: Finding, until: datetime | None, *, is_lasting: bool) -> str:
    text = _STATES[finding.state]
    if finding.state is not FindingState.ACTIVE:
        return f"{text} since {format_time(finding.since, until)}" if finding.since else text
    if is_lasting:
        text = "Still going on"
    elif finding.since and finding.first_seen and finding.since > finding.first_seen:
        text = "Back again"
    if last_seen := read_last_harm(finding):
        text += f", last seen {format_time(last_seen, until)}"
    return text


def _describe_later_harm(worst: Finding, others: Sequence[Finding], until: datetime | None) -> str:
    own = read_last_harm(worst)
    if own is None or worst.state is not FindingState.ACTIVE:
        return ""
    latest = format_time(max([own, *filter(None, map(read_last_harm, others))]), until)
    return "" if latest == format_time(own, until) else f"; other harm from this cause was seen at {latest}"


def _describe_remedy(finding: Finding, action: Action | None) -> Item:
    if action:
        return Item("Fix" if action.changes else "Advice", action.title)
    if finding.receipt:
        return Item("Proof", finding.receipt.description)
    if finding.state is FindingState.CHANGED and finding.change:
        return Item("Change", finding.change.description)
    if finding.needs_action:
        return Item("Fix", "No fix was found.")
    return Item("Fix", f"None is needed now. {finding.obstacle}".strip())


def describe_result(findings: Findings, problems: Sequence[Problem]) -> str:
    """Summarise the problems in one sentence, without claiming more than was checked."""
    if findings.gaps == [(findings.since, findings.until)]:
        return "There is no data in this range."
    if problems:
        counts = Counter(problem.label for problem in problems)
        parts = ", ".join(
            wording.count_noun(count, label) if label == Severity.WARNING else f"{count:,} {label}"
            for label, count in counts.items()
        )
        return (
            f"{wording.count_noun(len(problems), 'problem')} in {format_duration(86_400 * findings.days)}: {parts}."
        )
    if count := sum(not incident.concerns_one_pod for incident in findings.incidents):
        return f"{wording.count_noun(count, 'incident')} occurred, but no neighbour can be named as the culprit."
    if findings.findings:
        return "No known noisy neighbour did harm in this period."
    if findings.workload and findings.incidents and not findings.assessed:
        latest = max(findings.incidents, key=lambda incident: incident.last_seen)
        return f"No neighbour is known to have harmed {findings.workload}. {latest.reason}"
    return wording.describe_empty_result(findings)


def describe_effect(finding: Finding) -> str:
    """Say what a cause did in the period or, if that is not known, what it can do.

    A solved slowdown quotes its receipt, because the period's mean can include the time after the fix.
    """
    harm = finding.harm
    receipt = finding.receipt
    if finding.is_solved and receipt and receipt.before.latency_s and not harm.is_disruptive:
        return f"{format_duration(receipt.before.latency_s)} of latency before the fix"
    if finding.slowdown is None and not harm.has_loss:
        return "no incident in this period"
    if not isinstance(finding, NoisyNeighbour):
        is_measured = harm.is_disruptive or harm.slowdown or finding.slowdown is None
        return describe_harm(harm) if is_measured else wording.describe_size(finding)
    basis = "; inferred from its share of the load" if finding.reason == Reason.HEAVY_LOAD else ""
    if not harm.has_loss or finding.is_tail_only:
        return f"{wording.format_harm(finding)}, estimated for a fully busy neighbour{basis}"
    return describe_harm(harm) + basis


def describe_harm(harm: Harm) -> str:
    """Say what a victim lost: "OOM-killed 3 times", "8 → 28 ms for 13 % of requests"."""
    parts = []
    counts = {
        "OOM-killed": harm.kills,
        "evicted": harm.evictions,
        "lost with its node": harm.node_losses,
        "restarted": harm.restarts,
    }
    for verb, count in counts.items():
        if count:
            parts.append(f"{verb} once" if count < 1.5 else f"{verb} {count:,.0f} times")
    if harm.errors:
        parts.append(wording.count_noun(max(round(harm.errors), 1), "error"))
    if harm.latency_s and harm.usual_latency_s:
        change = format_duration_change(harm.usual_latency_s, harm.latency_s)
        if harm.request_share is not None:
            change += f" for {format_share(harm.request_share)} of requests"
        parts.append(change)
    elif harm.wait:
        change = " → ".join(format_two_digits(round(100 * share, 1)) for share in (harm.usual_wait or 0.0, harm.wait))
        parts.append(f"waits {change} % of the time")
    elif harm.request_s:
        parts.append(f"{wording.format_lost(harm.request_s)} of delay over all requests")
    elif harm.wait_s:
        parts.append(f"waited for {wording.format_lost(harm.wait_s)}")
    elif harm.slowdown:
        parts.append(f"{format_share(harm.slowdown)} slower")
    return ", ".join(parts) or "disrupted"


def describe_state(finding: Finding) -> str:
    """Say what is true of a finding now, with the receipt of its fix."""
    text = finding.state.label.capitalize()
    if finding.since:
        text += f" since {format_time(finding.since)}"
    if finding.receipt:
        return f"{text}. {finding.receipt.description}"
    if finding.state is FindingState.CHANGED and finding.change:
        return f"{text}. {finding.change.description}"
    if finding.obstacle:
        return f"{text}. {finding.obstacle}"
    if finding.state is FindingState.NOT_MEASURED:
        return f"{text}. The victim's metrics are missing, or it never ran without the busy aggressor."
    return f"{text}."
