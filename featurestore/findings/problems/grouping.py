"""Group findings into problems.

Most findings name their problem themselves: all pairs of one aggressor and kind of resource belong together. The
others have only their times as evidence, from which `join_findings` decides. `list_problems` then sums up each group
for the reported period, and changes no membership.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, timedelta
from typing import Final

import numpy as np
from msgspec.structs import replace

from featurestore.array_types import Floats
from featurestore.findings.harm import rank_urgency
from featurestore.findings.problems.titles import write_title
from featurestore.findings.ranking import shorten_names
from featurestore.findings.states import SHOWN_FOR
from featurestore.records.causes import CAUSES, Cause, Scope
from featurestore.records.finding_parts import ActionKind
from featurestore.records.findings import (
    Finding,
    Findings,
    NodeFinding,
    NoisyNeighbour,
    ServiceSlowdown,
    UnknownCause,
)
from featurestore.records.incidents import LASTING, HarmKind, Incident
from featurestore.records.problems import Problem
from pipeline.formats import Names

_Periods = Sequence[tuple[datetime, datetime]]

#: Windows are up to this long, so harm can appear to begin this much before its shortage, or to end after it.
_MARGIN: Final = timedelta(minutes=5)
#: Harm happens only during some shortages if they cover this share of its time. The rest allows for noise.
_ONLY: Final = 0.9
#: Two services slow down together if each is slow for this share of the other's slow time.
_TOGETHER: Final = 0.5


def join_findings(findings: Findings, incidents: Iterable[Incident]) -> Findings:
    """Set ``part_of`` and ``is_consequence`` of the findings whose times link them to others."""
    by_id = {incident.id: incident for incident in incidents}
    shortages = defaultdict[str, dict[str, Incident]](dict)
    for finding in sorted(findings.all_causes, key=rank_urgency, reverse=True):
        if finding.cause is not Cause.UNKNOWN and CAUSES[finding.cause].alerts:
            shortages[finding.problem_subject.id].update(
                {name: by_id[name] for name in finding.incidents if name in by_id}
            )

    joined = []
    for finding in findings.other_causes:
        owners = (name for name, own in shortages.items() if _is_consequence(finding, list(own.values())))
        owner = next(owners, "")
        joined.append(replace(finding, part_of=owner, is_consequence=bool(owner)))
    slowdowns = [each for each in joined if isinstance(each, ServiceSlowdown) and not each.is_consequence]
    problem_ids = _group_by_time([each for each in slowdowns if CAUSES[each.cause].scope is Scope.TIME])
    joined = [replace(finding, part_of=problem_ids.get(finding.id, finding.part_of)) for finding in joined]
    return replace(findings, other_causes=joined)


def _is_consequence(finding: Finding, shortages: Sequence[Incident]) -> bool:
    """Return whether harm without a cause on its own node happened only during some shortages that can explain it."""
    if not isinstance(finding, ServiceSlowdown | UnknownCause) or not finding.periods or finding.is_withdrawn:
        return False
    if finding.cause is Cause.OWN_LOAD:
        # A culprit's load is what filled the node, so its own slowdown is the same problem.
        relevant = [
            each for each in shortages if any(culprit.workload == finding.subject.victim for culprit in each.culprits)
        ]
    elif finding.resource:
        relevant = [
            each for each in shortages if (each.node, each.resource) == (finding.subject.node, finding.resource)
        ]
    else:
        # Everything happens during a shortage that lasts all day, so its length must fit that of the harm.
        longest = max(LASTING, 2 * max(end - start for start, end in finding.periods))
        relevant = [each for each in shortages if _has_starved(each) and each.last_seen - each.start <= longest]
    covered = [(each.start - _MARGIN, each.last_seen + _MARGIN) for each in relevant]
    return _measure_coverage(finding.periods, covered) >= _ONLY


def _has_starved(incident: Incident) -> bool:
    return any(victim.harm != [HarmKind.LATENCY] for victim in incident.victims)


def _measure_coverage(periods: _Periods, others: _Periods) -> float:
    """Return the share of the time of some periods that lies within others. An instant counts as one second."""
    if not periods or not others:
        return 0.0
    starts, ends = _to_seconds(periods)
    ends = np.maximum(ends, starts + 1)
    other_starts, other_ends = _to_seconds(sorted(others))
    other_ends = np.maximum.accumulate(other_ends)
    other_starts[1:] = np.maximum(other_starts[1:], other_ends[:-1])  # Overlaps count once.
    shared = np.minimum(ends[:, None], other_ends) - np.maximum(starts[:, None], other_starts)
    return float(shared.clip(min=0).sum() / (ends - starts).sum())


def _to_seconds(periods: _Periods) -> Floats:
    return np.array([(start.timestamp(), end.timestamp()) for start, end in periods]).T


def _group_by_time(slowdowns: Sequence[ServiceSlowdown]) -> dict[str, str]:
    """Return the ID of each finding's problem, which has all services that slow down together."""
    minutes = {each.id: _list_minutes(each.periods) for each in slowdowns}
    groups: list[list[ServiceSlowdown]] = []
    for finding in slowdowns:
        related = [group for group in groups if any(_slow_down_together(finding, other, minutes) for other in group)]
        groups = [group for group in groups if group not in related]
        groups.append([finding, *(other for group in related for other in group)])
    problem_ids: dict[str, str] = {}
    # The oldest group comes first, so that a new one cannot take its ID.
    groups.sort(key=lambda group: min((min(minutes[each.id], default=0), each.victim) for each in group))
    for group in groups:
        suspects = Counter(sorted(each.subject.related for each in group if each.subject.related))
        subject = group[0].problem_subject._replace(related=max(suspects, key=suspects.__getitem__, default=""))
        if subject.id in problem_ids.values():  # Only its victims tell a second unknown backend from the first.
            subject = subject._replace(victim=min(each.victim for each in group))
        problem_ids |= {each.id: subject.id for each in group}
    return problem_ids


def _list_minutes(periods: _Periods) -> set[int]:
    """Return the minutes since the epoch that some periods touch."""
    bounds = ((math.floor(start.timestamp() / 60), math.ceil(end.timestamp() / 60)) for start, end in periods)
    return {minute for first, stop in bounds for minute in range(first, stop)}


def _slow_down_together(one: ServiceSlowdown, other: ServiceSlowdown, minutes: Mapping[str, set[int]]) -> bool:
    has_same_suspect = one.subject.related == other.subject.related
    if one.victim == other.victim or (has_same_suspect and one.subject.related):
        return True
    if not one.periods or not other.periods:  # The model has found that they follow other services.
        return has_same_suspect
    longest = max(len(minutes[one.id]), len(minutes[other.id]))
    return len(minutes[one.id] & minutes[other.id]) >= _TOGETHER * longest


def add_problems(findings: Findings) -> Findings:
    """Fill in `Findings.problems` for the period that the findings report."""
    return replace(findings, problems=list_problems(findings, findings.all_causes))


def list_problems(findings: Findings, selected: Iterable[Finding]) -> list[Problem]:
    """Return the problems of some of the findings, the most urgent first. They describe only those findings."""
    groups = defaultdict[str, list[Finding]](list)
    for finding in sorted(selected, key=_rank_finding, reverse=True):
        groups[finding.problem_id].append(finding)
    names = shorten_names(findings)
    incidents = {incident.id: incident for incident in findings.incidents}
    problems = [_sum_up(group, incidents, names, findings.until) for group in groups.values()]
    problems.sort(key=lambda problem: (*_rank_state(groups[problem.id][0]), problem.severity.level), reverse=True)
    return link_actions(replace(findings, problems=problems)).problems


def link_actions(findings: Findings) -> Findings:
    """Give each problem its restraint, or else the fix or the advice for its most urgent finding that has one."""
    positions = defaultdict[str, list[int]](list)
    for position, action in enumerate(findings.plan):
        for name in action.finding_ids:
            positions[name].append(position)

    def rank(position: int) -> tuple[bool, bool]:
        action = findings.plan[position]
        return action.kind is ActionKind.RESTRAIN, action.is_fix

    problems = []
    for problem in findings.problems:
        planned = (position for name in problem.findings for position in positions[name])
        problems.append(replace(problem, action=max(planned, key=rank, default=None)))
    return replace(findings, problems=problems)


def _rank_state(finding: Finding) -> tuple[bool, ...]:
    return not finding.is_withdrawn, finding.is_current, not finding.is_solved


def _rank_finding(finding: Finding) -> tuple[float, ...]:
    """Rank the harm of a culprit to others above equally severe harm to itself."""
    harms_others = finding.problem_subject.aggressor not in finding.victims
    return (
        not finding.is_consequence,
        *_rank_state(finding),
        finding.severity.level,
        harms_others,
        *rank_urgency(finding),
    )


def _sum_up(
    group: Sequence[Finding], incidents: Mapping[str, Incident], names: Names, until: datetime | None
) -> Problem:
    """Describe a problem by its findings, the most urgent first."""
    worst = group[0]
    # A selection, such as one namespace, can have nothing but the consequences.
    consequences = [] if worst.is_consequence else [each for each in group if each.is_consequence]
    own = [
        each
        for each in group
        if (each.is_consequence, each.is_withdrawn) == (worst.is_consequence, worst.is_withdrawn)
    ]
    culprits = _unique(each.subject.aggressor for each in own)
    suspects = _unique(name for each in own for name in list_suspects(each))
    was_just_withdrawn = worst.is_withdrawn and not (until and worst.since and until - worst.since > SHOWN_FOR)
    problem = Problem(
        id=worst.problem_id,
        title="",
        cause=Cause.NEIGHBOUR if culprits else worst.cause,
        resource=worst.resource,
        kind=worst.kind,
        nodes=sorted({node for each in own for node in _list_nodes(each, incidents)}),
        culprits=[] if worst.is_withdrawn else culprits,
        suspects=suspects,
        victims=_unique(name for each in own for name in each.victims),
        severity=max((each.severity for each in (worst, *consequences)), key=lambda severity: severity.level),
        state=worst.state,
        needs_action=any(each.needs_action for each in own),
        is_current=worst.is_current or was_just_withdrawn,
        findings=[each.id for each in group],
        consequences=[each.id for each in consequences],
        incidents=_unique(name for each in group for name in each.incidents),
    )
    return replace(problem, title=write_title(problem, own, names))


def list_suspects(finding: Finding) -> list[str]:
    """Return the workloads that may be to blame for a finding without an aggressor."""
    return finding.suspects if isinstance(finding, NodeFinding) else _unique([finding.subject.related])


def _list_nodes(finding: Finding, incidents: Mapping[str, Incident]) -> list[str]:
    if isinstance(finding, NodeFinding):
        return finding.node.split(", ")
    nodes = [incidents[name].node for name in finding.incidents if name in incidents]
    if not nodes and isinstance(finding, NoisyNeighbour) and finding.contention:
        return finding.contention.nodes
    return nodes


def _unique(names: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(filter(None, names)))
