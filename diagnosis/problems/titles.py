"""The sentences that say who did what to whom. The table of causes has their patterns."""

import re
from collections.abc import Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from diagnosis.findings.harm import find_main_origin
from diagnosis.harm.impact import has_slow_tail
from diagnosis.incidents.shortage_wording import SHORTAGE_WORDING
from featurestore.records.causes import CAUSES, Cause, Crowd, IncidentCause
from featurestore.records.finding_parts import ContentionKind, Fact, FactKind, Harm, PodConflict, Severity
from featurestore.records.findings import (
    BUSY_CLUSTER,
    Crowding,
    Dependency,
    Finding,
    NodeFinding,
    NoisyNeighbour,
    OvercommittedNode,
    OwnCause,
    OwnWork,
    SlowRollout,
    Unexplained,
)
from featurestore.records.hourly_loss import EVENTS
from featurestore.records.impact import IMPACT
from featurestore.records.incidents import PILED_UP_RUNS, SharedResource
from featurestore.records.problems import Problem
from featurestore.records.verdicts import RESOURCE_NAMES, Reason, Signal
from pipeline.formats import (
    Names,
    capitalize,
    count_noun,
    format_change,
    format_duration,
    format_duration_change,
    format_lost,
    format_share,
    format_two_digits,
    join_names,
    join_workloads,
)
from pipeline.times import format_time
from pipeline.workload_names import FOREIGN_WORKLOAD

#: Seconds of waiting per second of CPU time.
WAIT_UNIT: Final = "s per CPU second"
#: The name under which a team sees a foreign workload.
_ALIAS: Final = re.compile(rf"({FOREIGN_WORKLOAD}) \((\w+)\)", re.IGNORECASE)
#: The next step for a workload that was slow for no known reason, by the kind of its main fact.
_ADVICE: Final = {
    FactKind.EXITS: "Find out why the pods of {} exited.",
    FactKind.CONCURRENCY: "Find out why the runs of {} had to wait.",
    FactKind.COLD_STARTS: "Find out why {} started cold more often.",
    FactKind.ROLLOUT: "Check what the last rollout of {} changed.",
    FactKind.REPLICAS: "Find out why {} had fewer replicas.",
    FactKind.THROTTLING: "Review the CPU limits of {}, including those of its sidecars.",
    FactKind.CPU_LIMIT: "Review the CPU limit of {}, and find what used its CPU.",
    FactKind.MEMORY_LIMIT: "Review the memory limit of {}.",
    FactKind.SLOW_REPLICAS: "Compare the slow replicas of {} and their nodes with the fast ones.",
    FactKind.WAITING: "Find what {} waited for on its node, and compare its requests with its usage.",
    FactKind.NODE_LOAD: "Find what keeps the nodes of {} busy, and compare its requests with its usage.",
    FactKind.REQUEST_RATE: "Find out why {} got more requests.",
    FactKind.CALLS: "Find out why {} made more calls, such as retries.",
    FactKind.CPU_TIME: "Find out why the requests of {} needed more CPU time.",
}
#: The facts that a title mentions, because they suggest the fix. The details of a problem have the figures of any.
_CIRCUMSTANCES: Final = {
    FactKind.ROLLOUT: "after a rollout",
    FactKind.THROTTLING: "while its CPU limit throttled it",
    FactKind.CPU_LIMIT: "near its CPU limit",
    FactKind.MEMORY_LIMIT: "near its memory limit",
}


def advise_on_place(place: str, fact: Fact | None) -> str:
    """Say where to look if time was lost in a workload or a backend for no known reason."""
    if fact:
        return _ADVICE[fact.kind].format(place)
    return (
        f"Look at {place} and the network to it: locks, slow queries, its own backends, or a change at those times."
    )


def advise_on_part(finding: Finding, name: str) -> str:
    """Say what to do about runs that waited to start, about cold starts, or about a workload's own work."""
    if finding.cause is Cause.QUEUE:
        return (
            f"Let more runs of {name} start at once: raise its limit on concurrency or its maximum scale, or on"
            " OpenWhisk the invokers' userMemory."
        )
    if finding.cause is Cause.COLD_STARTS:
        return f"Keep warm pods of {name}, by a minimum scale or a longer idle time, or make its start shorter."
    kind = finding.fact.kind if isinstance(finding, OwnWork) and finding.fact else None
    if kind is FactKind.MEMORY_LIMIT:
        return f"Raise the memory limit of {name}, or restart and profile it: it may be busy collecting garbage."
    if kind is FactKind.ROLLOUT:
        return _ADVICE[kind].format(name)
    return f"Profile {name} at such times, and compare its inputs with the usual ones."


def advise_on_service(service: str, fact: Fact | None) -> str:
    """Say where to look if a service was slow for no known reason, and none of its timed calls has that time."""
    if fact:
        return advise_on_place(service, fact)
    return (
        f"Look inside {service} for locks or pauses, with a profile or a trace; no measured call explains the delay."
    )


def write_title(problem: Problem, findings: Sequence[Finding], names: Names) -> str:
    """Return one sentence without brackets on a problem, given its own findings, the most urgent first."""
    return _ALIAS.sub(r"\1 with the ID \2", _describe_problem(problem, findings, names))


def _describe_problem(problem: Problem, findings: Sequence[Finding], names: Names) -> str:
    worst = findings[0]
    if worst.is_withdrawn:
        victims = join_workloads(problem.victims, names, 1)
        cause_name, qualifier = _split_cause(worst, names)
        if qualifier:
            cause_name += f", {'due to' if isinstance(worst, Dependency) else 'on'} {qualifier},"
        return f"The data no longer shows that {cause_name} harmed {victims}."
    n_others = len(problem.victims) - 1
    more = f"; {count_noun(n_others, 'more victim')}" if n_others else ""
    if problem.cause is Cause.CROWDING:
        return _describe_function_crowd(problem, worst, names)
    if isinstance(worst, Dependency) and worst.origin_cause is Cause.CROWDING:
        return _describe_busy_cluster(problem, worst, names)
    if isinstance(worst, Dependency):
        effect = describe_problem_effect(worst)
        callee = describe_origin(replace(worst, fact=None), names)
        circumstance = "" if worst.origin_cause else _name_circumstance(worst)
        return f"{names[worst.victim]} waited for {callee}{circumstance}: {effect}{more}."
    findings = [finding for finding in findings if not isinstance(finding, Dependency)]
    worst = replace(worst, origin=find_main_origin(findings))
    is_on_single_nodes = all(isinstance(finding, NodeFinding) for finding in findings)
    has_place = is_on_single_nodes or (worst.harm.is_disruptive and problem.nodes)
    if worst.problem_subject == BUSY_CLUSTER and not has_place:
        return _describe_busy_cluster(problem, worst, names)
    if isinstance(worst, NoisyNeighbour):
        return f"{_describe_pair(worst, problem.nodes, names)}{more}."
    counts = {name: sum(getattr(finding.harm, name) or 0.0 for finding in findings) for name in EVENTS}
    whole = replace(worst, harm=replace(worst.harm, **counts))
    # The origin of a dependency was slow for an unknown reason.
    cause = Cause.UNEXPLAINED if problem.cause is Cause.DEPENDENCY else problem.cause
    origin = name_origin(worst) if worst.cause is cause else CAUSES[cause].name
    harmed = list(dict.fromkeys(finding.victim for finding in findings))
    sentence = _fill_sentence(whole, cause, harmed, problem.nodes, origin, names)
    if cause is Cause.UNEXPLAINED and whole.harm.errors and not whole.harm.request_s:
        sentence = f"Requests of {join_workloads(harmed, names, 1)} failed for {origin}"
    elif cause is Cause.UNEXPLAINED and len(harmed) > 1:
        sentence = f"{join_workloads(harmed, names, 1)} were slow together for {origin}"
    sentence += _name_circumstance(worst) + _describe_crowd(worst, names)
    if problem.suspects:
        conjunction = "but" if cause in (Cause.UNKNOWN, Cause.UNEXPLAINED) else "and"
        role = "is a suspect" if len(problem.suspects) == 1 else "are suspects"
        sentence += f", {conjunction} {join_workloads(problem.suspects, names, 2)} {role}"
    n_callers = len(problem.victims) - len(harmed)
    callers = f"; {count_noun(n_callers, 'caller')} waited" if n_callers else ""
    return f"{sentence}: {describe_problem_effect(whole)}{callers}."


def write_details(findings: Sequence[Finding], names: Names) -> str:
    """Return the sentences that follow a problem's title, or "", given the same findings as `write_title`."""
    worst = findings[0]
    if worst.is_withdrawn:
        return ""
    sentences = []
    if fact := _read_fact(worst):
        place = worst.path[-1] if isinstance(worst, Dependency) else worst.victim
        when = " when it last happened" if len(getattr(worst, "periods", ())) > 1 else ""
        sentences.append(f"What changed in {names[place]}{when}: {fact.text}.")
    if isinstance(worst, Crowding) and worst.source == Crowd.FULL_NODES and worst.full_at:
        sentences.append(f"A node is full at {describe_capacity(worst.full_at)}.")
    conflict = worst.within_pod if isinstance(worst, NoisyNeighbour) else None
    if conflict and worst.worst_times and conflict.latency_s and conflict.latency_s == worst.worst_times.latency_s:
        sentences.append(f"The latencies are those of {conflict.victims[0]}, in all the data that was learned.")
    if remark := explain_severity(worst):
        has_others = any(each.victim != worst.victim for each in findings)
        sentences.append(f"For {names[worst.victim]}, this is {remark}." if has_others else f"This is {remark}.")
    return " ".join(sentences)


def _read_fact(finding: Finding) -> Fact | None:
    """Return the main fact about the place of harm that has no known cause."""
    if isinstance(finding, Dependency) and finding.origin_cause:
        return None
    return finding.fact if isinstance(finding, Dependency | OwnWork | Unexplained) else None


def _name_circumstance(finding: Finding) -> str:
    fact = _read_fact(finding)
    if fact is None or fact.kind not in _CIRCUMSTANCES:
        return ""
    when = ", most recently" if len(getattr(finding, "periods", ())) > 1 else ""
    return f"{when} {_CIRCUMSTANCES[fact.kind]}"


def _describe_crowd(finding: Finding, names: Names) -> str:
    """Return a clause on what an overcommitted node lacked, and on who used most of it, or ""."""
    if not isinstance(finding, OvercommittedNode):
        return ""
    clause = f", which ran short of {_name_resource(finding) or SharedResource.CPU.label}"
    members = [member.workload for member in finding.crowd] or finding.underrequested
    return f"{clause}, used mostly by {join_workloads(members, names, 3)}" if members else clause


def describe_fact(finding: Finding) -> str:
    """Return the main fact about the place of harm without a known cause, in brackets, or ""."""
    if not isinstance(finding, Dependency | OwnWork | Unexplained) or finding.fact is None:
        return ""
    return f" (when it last happened: {finding.fact.text})" if len(finding.periods) > 1 else f" ({finding.fact.text})"


def describe_origin(finding: Dependency, names: Names) -> str:
    """Say where inherited delay began, and why: "shop/db, which lab/solver starved of CPU"."""
    origin = finding.path[-1]
    if finding.origin_cause is None:
        clause = f"which answered slowly{describe_fact(finding)}"
    elif finding.origin_cause is Cause.ROLLOUT:
        clause = "which has been slower since a rollout"
    elif finding.culprit == origin:
        clause = "whose replicas slowed each other down"
    elif finding.culprit and finding.incidents and finding.resource:
        clause = f"which {names[finding.culprit]} starved of {_name_resource(finding)}"
    elif finding.culprit:
        clause = f"which {names[finding.culprit]} slowed down"
    elif finding.origin_cause is Cause.MEMORY_LIMIT:
        clause = "which was killed at its own memory limit"
    elif CAUSES[finding.origin_cause].party is IncidentCause.OWN:
        clause = f"which lost pods because of {CAUSES[finding.origin_cause].name}"
    elif finding.origin_cause is Cause.OWN_WORK:
        clause = f"which needed {CAUSES[Cause.OWN_WORK].name}"
    elif finding.origin_cause is Cause.SLOW_REPLICA:
        clause = "which had a slow replica"
    else:
        clause = f"which was slowed down by {CAUSES[finding.origin_cause].name}"
    return f"{names[origin]}, {clause}"


def describe_path(finding: Dependency, names: Names) -> str:
    """Apply `describe_origin` after the calls that lead there: "shop/front → shop/checkout → shop/db, which …"."""
    return " → ".join([*(names[name] for name in finding.path[:-1]), describe_origin(finding, names)])


def describe_callers(problem: Problem, findings: Sequence[Finding], names: Names) -> str:
    """Give the longest path on which a problem's delay reached a caller, given all its findings, or return ""."""
    inherited = [each for each in findings if isinstance(each, Dependency) and each.id not in problem.consequences]
    felt = [each for each in inherited if each.harm.has_loss and not each.is_background]
    if not felt:
        return ""
    main = max(felt, key=lambda each: each.request_s or 0.0)
    longest = max((each for each in felt if each.path[-1] == main.path[-1]), key=lambda each: len(each.path))
    is_in_title = longest is findings[0] and len(longest.path) == 2
    return "" if is_in_title else f"Calls: {describe_path(longest, names)}."


def _describe_busy_cluster(problem: Problem, worst: Finding, names: Names) -> str:
    sentence = _fill_sentence(worst, Cause.CROWDING, problem.victims, [], CAUSES[Cause.CROWDING].name, names)
    if problem.crowd:
        sentence += f", with most CPU load from {join_workloads(problem.crowd, names, 2)}"
    return f"{sentence}: {describe_problem_effect(worst)}."


def _describe_function_crowd(problem: Problem, worst: Finding, names: Names) -> str:
    if isinstance(worst, Crowding) and worst.source == Crowd.FULL_NODES:
        cause = worst.source
    elif len(problem.crowd) > 2:
        first, second = (names[name] for name in problem.crowd[:2])
        doubt = "probably " if isinstance(worst, Crowding) else ""  # No pair with its members was found.
        cause = f"{len(problem.crowd):,} neighbours together, {doubt}most of all {first} and {second}"
    else:
        cause = f"neighbours, probably {join_workloads(problem.crowd, names, 2)}" if problem.crowd else "neighbours"
    were = "was" if len(problem.victims) == 1 else "were"
    if not (worst.harm.has_loss or worst.is_solved):
        were = "can be"
    victims = join_workloads(problem.victims, names, 1)
    return f"{victims} {were} slowed down by {cause}: {describe_problem_effect(worst)}."


def describe_capacity(full_at: tuple[int, int]) -> str:
    """Format `Crowding.full_at`: "about 8 to 16 runs at once"."""
    return f"about {' to '.join(map(str, dict.fromkeys(full_at)))} runs at once"


def describe_problem_effect(finding: Finding) -> str:
    """Say what a finding's whole problem did to its victim: "41 → 302 ms for 60 min", "OOM-killed 3 times"."""
    harm = finding.harm
    times = finding.worst_times
    if times is None or finding.is_solved or not harm.has_loss:
        return describe_effect(finding)
    usual_s, slowed_s = times.latency_s or (None, None)
    delay = _describe_delay(replace(harm, seconds=times.seconds, usual_latency_s=usual_s, latency_s=slowed_s))
    if harm.is_disruptive:
        is_large = harm.request_s and (finding.impact or 0.0) >= IMPACT.warning
        return ", ".join([*_list_disruptions(harm), *([delay] if is_large else [])])
    return delay


def explain_severity(finding: Finding) -> str:
    """Return a clause on what set the severity of a delay if its size did not, or on its share of requests, or ""."""
    harm = finding.harm
    if finding.worst_times is None or finding.is_solved or not harm.has_loss or harm.is_disruptive:
        return ""
    remark = finding.worst_times.remark
    shares = finding.slow_request_shares if isinstance(finding, NoisyNeighbour) else None
    is_small = (finding.impact or 0.0) < IMPACT.warning and not remark
    is_raised = finding.severity is Severity.WARNING and (is_small or not harm.request_s)
    if is_raised and shares and has_slow_tail(finding):
        return f"a warning, because slow requests rose: {format_share_change(*shares)}"
    return remark


def name_origin(finding: Finding) -> str:
    """Return the most exact name of a cause that is no workload."""
    if isinstance(finding, SlowRollout) and finding.revisions:
        last_harm = finding.harm.last_seen or finding.revisions[-1].end
        if starts := [each.start for each in finding.revisions if each.start < last_harm]:
            return f"the rollout at {format_time(starts[-1])}"
    return finding.origin or CAUSES[finding.cause].name


def describe_consequences(problem: Problem, findings: Sequence[Finding], names: Names) -> str:
    """Say what else happened only while a problem's cause was active, given all its findings, or return ""."""
    consequences = [each for each in findings if each.id in problem.consequences and not each.is_background]
    pairs = [each for each in findings if isinstance(each, NoisyNeighbour) and each.incidents and not each.is_solved]
    elsewhere = {pair.victim for pair in pairs if (pair.remote_slowdown or 0.0) >= IMPACT.own_cause}
    slowed = {each.victim for each in consequences if not each.incidents} - elsewhere
    hurt = {each.victim for each in consequences if each.incidents}.difference(problem.victims)
    groups = {"suffered": hurt, "slowed down on all nodes": slowed, "also slowed down on other nodes": elsewhere}
    callers = {each.victim for each in findings if isinstance(each, Dependency) and not each.is_consequence}
    clauses = []
    for verb, group in groups.items():
        if victims := sorted(group.difference(problem.culprits, callers)):
            clauses.append(f"{join_workloads(victims, names, 3)} {verb}")
    return f"Possible consequence: at the same times, {', and '.join(clauses)}." if clauses else ""


def _fill_sentence(
    finding: Finding, cause: Cause, victims: Sequence[str], nodes: Sequence[str], origin: str, names: Names
) -> str:
    place = join_names(nodes, 3)
    wording = SHORTAGE_WORDING.get(finding.resource)
    return CAUSES[cause].sentence.format(
        victims=join_workloads(victims, names, 1),
        were="was" if len(victims) == 1 else "were",
        harmed=_choose_verb(finding),
        cause=origin,
        origin=f", where {finding.origin}," if finding.origin else "",
        nodes=place,
        resource=_name_resource(finding),
        circumstances=f"while {place} {wording.shortage}" if wording else f"on {place}",
    )


def _is_disruptive(finding: Finding) -> bool:
    return finding.harm.is_disruptive if finding.harm.has_loss else finding.disruptions > 0


def _choose_verb(finding: Finding) -> str:
    if _is_disruptive(finding):
        return "harmed"
    is_only_estimated = finding.slowdown is not None and not (finding.harm.has_loss or finding.is_solved)
    return "can slow down" if is_only_estimated and finding.subject.aggressor else "slowed down"


def _describe_pair(pair: NoisyNeighbour, nodes: Sequence[str], names: Names) -> str:
    victim = names[pair.victim]
    aggressor = names[pair.aggressor].replace(FOREIGN_WORKLOAD, capitalize(FOREIGN_WORKLOAD))
    if pair.worst and pair.worst.culprit.runs >= PILED_UP_RUNS:
        aggressor += f", with {pair.worst.culprit.runs} runs at once,"
    harm = pair.harm
    effect = describe_problem_effect(pair)
    resource = _name_resource(pair)
    is_own = pair.aggressor == pair.victim
    if resource and (harm.kills or harm.evictions or harm.node_losses or harm.restarts):
        shortage = f"the {resource} of {join_names(nodes, 2)}" if nodes else f"the node's {resource}"
        if is_own:
            return f"The replicas of {victim} together took {shortage}, and a replica was {effect}"
        return f"{aggressor} took {shortage}, and {victim} was {effect}"
    means = f" through {resource}" if resource and _is_resource_confirmed(pair) else ""
    if pair.origin:
        means += f" by {pair.origin}"
    if pair.within_pod:
        return f"{describe_pod_conflict(pair.within_pod, victim)}: {effect}"
    if is_own:
        action = "harmed each other" if _is_disruptive(pair) else "slowed each other down"
        return f"The replicas of {victim} {action}{means}: {effect}"
    sentence = _fill_sentence(pair, pair.cause, [pair.victim], nodes, aggressor, names) + means
    # The proof of a solved problem follows its title, and has the figures.
    return sentence if pair.is_solved else f"{sentence}: {effect}"


def describe_pod_conflict(conflict: PodConflict, workload: str) -> str:
    """Say which functions harm each other within the pods of a workload."""
    if not conflict.victims:
        return f"Concurrent runs of {workload} slowed each other down within one pod"
    victims = " and ".join(conflict.victims) if len(conflict.victims) == 2 else join_names(conflict.victims, 2)
    return f"{conflict.culprit} slowed down {victims} within the pods of {workload}"


def name_own_cause(finding: Finding) -> str:
    """Name the cause of the harm that a workload does to itself."""
    conflict = finding.within_pod if isinstance(finding, NoisyNeighbour) else None
    if conflict is None:
        return "its other replicas"
    return f"{conflict.culprit} in its own pods" if conflict.victims else "concurrent runs in its own pods"


def name_cause(finding: Finding, names: Names) -> str:
    """Name a finding's aggressor, or its other cause with its node or its related workload."""
    cause, qualifier = _split_cause(finding, names)
    return f"{cause} ({qualifier})" if qualifier else cause


def _split_cause(finding: Finding, names: Names) -> tuple[str, str]:
    """Return the name of a cause, and its node, the cause behind its calls, or ""."""
    subject = finding.subject
    if subject.aggressor:
        return names[subject.aggressor], ""
    if isinstance(finding, Dependency):
        calls = f"calls to {' → '.join(names[name] for name in finding.path[1:])}"
        if finding.culprit:
            return calls, names[finding.culprit]
        return calls, CAUSES[finding.origin_cause].name if finding.origin_cause else ""
    if isinstance(finding, Crowding) and finding.source:
        return finding.source, ""
    return CAUSES[finding.cause].name, subject.node


def _is_resource_confirmed(finding: NoisyNeighbour) -> bool:
    """Return False if a slowdown follows the aggressor's CPU usage, but the victim was not seen to wait for a CPU."""
    if finding.resource != SharedResource.CPU or finding.contention is None:
        return True
    return finding.contention.kind is ContentionKind.CPU_WAIT


def _name_resource(finding: Finding) -> str:
    if finding.resource in set(SharedResource):
        return SharedResource(finding.resource).label
    return RESOURCE_NAMES.get(finding.resource, "")


def describe_effect(finding: Finding) -> str:
    """Say what a cause did in the period or, if that is not known, what it can do."""
    harm = finding.harm
    relief = finding.proof.find_relief(finding.victim) if finding.proof else None
    if finding.is_solved and relief and relief.before.signal is Signal.LATENCY and not harm.is_disruptive:
        if not harm.latency_s:  # Only the receipt has the figures.
            return "slow before the fix, but not in this period"
        return f"{_describe_delay(harm)} before the fix"
    if finding.slowdown is None and not harm.has_loss:
        return "no incident in this period"
    if not isinstance(finding, NoisyNeighbour):
        is_measured = harm.is_disruptive or harm.slowdown or finding.slowdown is None
        return describe_harm(harm) if is_measured else describe_size(finding)
    basis = "; inferred from its share of the load" if finding.reason == Reason.HEAVY_LOAD else ""
    if not harm.has_loss or finding.is_tail_only:
        return f"{format_harm(finding)}, estimated for a fully busy neighbour{basis}"
    return describe_harm(harm) + basis


def describe_part(finding: Finding) -> str:
    """Say what a finding did. A delay has the figures of its problem's title, and the finding's share of it."""
    times = finding.worst_times
    harm = finding.harm
    if not (times and times.latency_s and times.share and harm.latency_s) or finding.is_solved:
        return describe_effect(finding)
    usual_s, slowed_s = times.latency_s
    whole = replace(harm, seconds=times.seconds, usual_latency_s=usual_s, latency_s=slowed_s)
    effect = describe_effect(replace(finding, harm=whole))
    if times.share == 1 or not _differ(usual_s, slowed_s):
        return effect
    return f"{effect}; this cause has {format_share(times.share)} of that delay"


def describe_harm(harm: Harm) -> str:
    """Say what a victim lost: "OOM-killed 3 times", "8 → 28 ms for 12 min"."""
    return ", ".join(filter(None, [*_list_disruptions(harm), _describe_delay(harm)])) or "disrupted"


def _list_disruptions(harm: Harm) -> Iterator[str]:
    counts = {
        "OOM-killed": harm.kills,
        "evicted": harm.evictions,
        "lost with its node": harm.node_losses,
        "restarted": harm.restarts,
    }
    for verb, count in counts.items():
        if count:
            yield f"{verb} once" if count < 1.5 else f"{verb} {count:,.0f} times"
    if harm.errors:
        yield count_noun(max(round(harm.errors), 1), "error")


def _describe_delay(harm: Harm) -> str:
    duration = f" for {format_duration(harm.seconds)}" if harm.seconds else ""
    # Two latencies that round to the same figure say less than the total.
    if harm.latency_s and harm.usual_latency_s and _differ(harm.usual_latency_s, harm.latency_s):
        share = f" for {format_share(harm.request_share)} of requests" if harm.request_share else ""
        return format_duration_change(harm.usual_latency_s, harm.latency_s) + (duration or share)
    if harm.wait:
        return f"waits {format_share_change(harm.usual_wait or 0.0, harm.wait)} of the time{duration}"
    if harm.request_s:
        return f"{format_lost(harm.request_s)} of delay over all requests"
    if harm.wait_s:
        return f"waited for {format_lost(harm.wait_s)}"
    return f"{format_share(harm.slowdown)} slower" if harm.slowdown else ""


def format_share_change(usual: float, actual: float) -> str:
    """Format the change of a small share: "2.1 → 14 %"."""
    return " → ".join(format_two_digits(round(100 * share, 1)) for share in (usual, actual)) + " %"


def _differ(usual_s: float, slow_s: float) -> bool:
    return format_duration(usual_s) != format_duration(slow_s)


def describe_size(finding: Finding) -> str:
    """Format a slowdown, with a qualifier if it is a bound. A workload's own causes refer to its worst periods."""
    if isinstance(finding, NoisyNeighbour) and finding.added_wait:
        return f"waits +{format_two_digits(finding.added_wait)} {WAIT_UNIT}"
    change = format_change(finding.harm.slowdown if finding.slowdown is None else finding.slowdown)
    if isinstance(finding, OwnCause):
        return f"up to {change}"
    if isinstance(finding, NoisyNeighbour) and finding.at_least:
        return f"≥ {change}"
    return change


def format_harm(finding: NoisyNeighbour) -> str:
    """Format the slowdown, or the rise in slow requests if the mean latency hardly changes."""
    if finding.is_tail_only:
        return f"{format_change(finding.slow_request_increase)} slow requests"
    return describe_size(finding)
