"""Tell an incident in a few sentences: what ran short, who took it, and who was hurt."""

from collections import Counter
from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Final

from colocation_advisor.report.blocks import Block, IncidentStory, Paragraph, Section
from diagnosis.findings.short_names import omit_kinds
from diagnosis.incidents.history.occurrences import group_repeats
from diagnosis.incidents.shortage_wording import SHORTAGE_WORDING
from featurestore.records.causes import CAUSES, Cause, IncidentCause
from featurestore.records.findings import Findings
from featurestore.records.incidents import (
    PILED_UP_RUNS,
    HarmKind,
    Incident,
    IncidentConsumer,
    IncidentPlot,
    IncidentVictim,
    SharedResource,
)
from pipeline.formats import (
    Names,
    capitalize,
    count_noun,
    format_bytes,
    format_duration,
    format_duration_change,
    format_share,
    format_two_digits,
    join_names,
    join_workloads,
)
from pipeline.monitoring.counted_resources import COUNTED_RESOURCES
from pipeline.times import format_time
from pipeline.workload_names import FOREIGN_WORKLOAD

DISRUPTION_VERBS: Final = {
    HarmKind.OOM_KILL: "killed",
    HarmKind.EVICTION: "evicted",
    HarmKind.RESTART: "restarted",
    HarmKind.UNAVAILABLE: "lost with the node",
}
HARM_NAMES: Final = {
    HarmKind.OOM_KILL: "OOM kill",
    HarmKind.EVICTION: "eviction",
    HarmKind.UNAVAILABLE: "loss of the node",
    HarmKind.ERRORS: "errors",
    HarmKind.RESTART: "restart",
    HarmKind.LATENCY: "slowdown",
    HarmKind.WAITING: "waiting",
}
_EXIT_TITLES: Final = {
    IncidentCause.OWN: "Crashed or hit their own limit",
    IncidentCause.UNKNOWN: "Exited for an unknown reason",
}
_FAILED_PROBES: Final = "Restarted after failed liveness probes"
_MAX_NAMES: Final = 3


def outline_incidents(findings: Findings, names: Names, limit: int, *, is_brief: bool) -> Section:
    """Tell the worst occurrence of the first groups of repeats. Pods' own failures get one line in all."""
    own = [each for each in findings.incidents if each.concerns_one_pod and not findings.workload]
    others = [each for each in findings.incidents if not each.concerns_one_pod or findings.workload]
    groups = group_repeats(others)
    if is_brief:  # Mere suspects must not crowd out the plan.
        limit = min(limit, sum(not group[0].may_be_coincidence for group in groups) + _MAX_NAMES)
    blocks: list[Block] = []
    for group in groups[:limit]:
        worst = group[0]
        sentences = list(tell_incident(worst, names, is_brief=is_brief))
        sentences += explain_figures(worst, findings)
        if len(group) > 1:
            nodes = join_names(sorted({incident.node for incident in group}), _MAX_NAMES)
            repeats = describe_repeats(group, findings.until)
            sentences.insert(0, f"{summarize_incident(worst, names)}, {repeats}, on {nodes}. At this time,")
        blocks.append(IncidentStory(format_time(worst.start, findings.until), " ".join(sentences), worst, names))
    if omitted := len(groups[limit:]):
        count = f"... and {omitted:,} more" if blocks else count_noun(len(others), "incident")
        blocks.append(Paragraph(f"{count}; use --verbose or -o json for details.", is_quiet=True))
    if own := [each for each in own if each.diagnosis is not Cause.REMOVAL]:
        blocks.append(Paragraph(describe_own_failures(own, names), is_quiet=True))
    return Section("Incidents", blocks)


def describe_own_failures(incidents: Sequence[Incident], names: Names) -> str:
    """Count the exits that concern only one pod, separately for those whose cause is known."""
    sentences = []
    for title in (*_EXIT_TITLES.values(), _FAILED_PROBES):
        counts = Counter[str]()
        for victim in (victim for each in incidents if _name_exits(each) == title for victim in each.victims):
            subject = _name_containers(names.get(victim.workload, victim.workload), victim.containers)
            counts[subject] += len(victim.disruptions)
        if counts:
            workloads = join_names([f"{name} ({count:,})" for name, count in counts.most_common()], _MAX_NAMES)
            sentences.append(f"{title}: {workloads}.")
    doubts = [caveat for incident in incidents if incident.resource is None for caveat in incident.caveats]
    return " ".join([*sentences, *doubts[:1]])


def _name_exits(incident: Incident) -> str:
    return _FAILED_PROBES if incident.victims[0].failed_liveness else _EXIT_TITLES[incident.cause]


def describe_shortage(incident: Incident) -> str:
    """Say what ran short, without a full stop."""
    if incident.cause is IncidentCause.OWN:
        return f"A pod on {incident.node} ended, and no neighbour is to blame"
    if incident.concerns_one_pod and incident.victims[0].failed_liveness:
        return f"A pod on {incident.node} was restarted after failed liveness probes"
    if incident.concerns_one_pod:
        return f"A pod on {incident.node} ended for an unknown reason"
    if incident.resource is None:
        return f"{incident.node} lost pods"
    if incident.resource is SharedResource.MEMORY and incident.cause is IncidentCause.UNKNOWN:
        return f"{incident.node} may have run out of memory"
    return f"{incident.node} {SHORTAGE_WORDING[incident.resource].shortage}"


def summarize_incident(incident: Incident, names: Names) -> str:
    """Name the harm and the cause, by which groups of repeats differ: "OOM kill caused by batch/import"."""
    harm = capitalize(HARM_NAMES[incident.worst_harm])
    if incident.culprits:
        return f"{harm} caused by {join_workloads([each.workload for each in incident.culprits], names, 2)}"
    return f"{harm} ({name_cause(incident, names)})"


def name_cause(incident: Incident, names: Names) -> str:
    """Name the cause of an incident that has no culprit."""
    if incident.cause is not IncidentCause.UNKNOWN:
        return incident.origin or CAUSES[incident.diagnosis].name
    if incident.concerns_one_pod and incident.victims[0].failed_liveness:
        return "failed liveness probes"
    if incident.suspects:
        suspect = incident.suspects[0].workload
        return f"cause unknown; suspect: {names.get(suspect, suspect)}"
    return "cause unknown; may be a coincidence" if incident.may_be_coincidence else "cause unknown"


def tell_incident(incident: Incident, names: Names, *, is_brief: bool = False) -> Iterator[str]:
    """Yield the sentences. A brief story omits the caveats if it has a culprit."""
    if incident.concerns_one_pod:
        yield _describe_own_exit(incident, names)
        yield from () if is_brief else incident.caveats
        return
    resource = incident.resource
    duration_s = (incident.last_seen - incident.start).total_seconds()
    if incident.end is None and duration_s:
        yield f"{describe_shortage(incident)}, and pods suffered for at least {format_duration(duration_s)}."
    elif incident.end is None:
        yield f"{describe_shortage(incident)}, and the data does not show its end."
    elif duration_s:
        yield f"{describe_shortage(incident)}, and pods suffered for {format_duration(duration_s)}."
    else:
        yield f"{describe_shortage(incident)}."
    yield from (f"{_describe_growth(culprit, resource, names)}." for culprit in incident.culprits)
    yield from (_describe_victim(victim, resource, names) for victim in incident.victims[:_MAX_NAMES])
    if others := [names.get(victim.workload, victim.workload) for victim in incident.victims[_MAX_NAMES:]]:
        yield f"Also hurt: {join_names(others, _MAX_NAMES)}."
    if not incident.culprits:
        yield incident.reason
    yield from (f"{_describe_growth(member, resource, names)}." for member in incident.crowd)
    yield from _describe_memory(incident, names, is_brief=is_brief)
    yield from (f"Suspect: {_describe_growth(suspect, resource, names)}." for suspect in incident.suspects)
    if not is_brief or incident.cause is IncidentCause.UNKNOWN:
        yield from incident.caveats
    if resource and not incident.origin and (incident.not_cleared or incident.cause is IncidentCause.NODE):
        yield SHORTAGE_WORDING[resource].next_step


def explain_figures(incident: Incident, findings: Findings) -> Iterator[str]:
    """Yield a sentence on what the story's latencies cover, if the title of a victim's problem has other ones."""
    victims = incident.victims[:_MAX_NAMES]
    in_story = {each.workload: format_duration_change(*each.latency_s) for each in victims if each.latency_s}
    for finding in findings.all_causes:
        latency_s = finding.worst_times and finding.worst_times.latency_s
        is_in_story = finding.victim in in_story and incident.id in finding.incidents
        if is_in_story and latency_s and format_duration_change(*latency_s) != in_story[finding.victim]:
            scope = f"this one incident, for the pods on {incident.node}"
            yield f"These are the latencies of {scope}, so they differ from the problem's."
            return


def _describe_own_exit(incident: Incident, names: Names) -> str:
    victim = incident.victims[0]
    subject = _name_containers(names.get(victim.workload, victim.workload), victim.containers)
    parts = []
    for harm, count in Counter(each.harm for each in victim.disruptions).items():
        verb = "exited" if harm is HarmKind.RESTART else f"was {DISRUPTION_VERBS[harm]}"  # Jobs are not restarted.
        parts.append(verb if count == 1 else f"{verb} {count:,} times")
    return f"{subject} {' and '.join(parts)} on {incident.node}. {incident.reason}"


def list_own_exits(incidents: Sequence[Incident], workload: str, names: Names) -> list[str]:
    """Say in a line each why a workload's pods last ended without a sign of a neighbour's fault, the latest first."""
    own = [each for each in incidents if each.concerns_one_pod and each.involves(workload)]
    latest = sorted((group[0] for group in group_repeats(own)), key=lambda each: each.last_seen, reverse=True)
    return [f"{format_time(each.last_seen)}: {_describe_own_exit(each, names)}" for each in latest[:_MAX_NAMES]]


def _describe_memory(incident: Incident, names: Names, *, is_brief: bool) -> Iterator[str]:
    for culprit in incident.culprits:
        name = names.get(culprit.workload, culprit.workload)
        if culprit.process_memory:
            held = format_bytes(culprit.process_memory)
            yield f"The processes of {name} held only {held}; the rest was files or shared memory."
        if culprit.container:
            yield f"The growth of {name} was in its container {culprit.container}."
        if culprit.was_rising and not is_brief:
            yield f"{name} grew until a pod died. If you move only the victim, another pod may die next."
    described = {each.workload for each in incident.culprits + incident.suspects + incident.crowd}
    others = [each for each in incident.above_request if each.workload not in described]
    if others:
        excesses = [f"{names.get(each.workload, each.workload)} by {format_bytes(each.excess)}" for each in others]
        yield f"Also above their memory requests: {join_names(excesses, _MAX_NAMES)}."
    if incident.is_provisional:
        yield "The next samples may show that the container only reached its own memory limit."


def _name_containers(workload: str, containers: Sequence[str]) -> str:
    return f"{workload}'s container {join_names(list(containers), _MAX_NAMES)}" if containers else workload


def format_usage(amount: float, resource: SharedResource | None) -> str:
    """Format the usage of a resource with its unit. For a busy disk, it is a share of the load that saturates it."""
    if resource is SharedResource.DISK:
        return format_share(amount)
    if resource is SharedResource.CPU:
        return "1 core" if amount == 1 else f"{format_two_digits(round(amount, 2))} cores"
    if resource and resource in COUNTED_RESOURCES:
        return f"{amount:,.0f} {COUNTED_RESOURCES[resource].unit}"
    return format_bytes(amount)


def scale_plot(plot: IncidentPlot, resource: SharedResource) -> IncidentPlot:
    """Convert a plot to the unit of `format_usage`. A disk's load mixes bytes and operations, so it has no unit."""
    if resource is not SharedResource.DISK:
        return plot
    full = plot.capacity or max(map(sum, zip(*plot.usage.values(), strict=True)), default=0.0) or 1.0
    usage = {name: [value / full for value in values] for name, values in plot.usage.items()}
    return IncidentPlot(plot.times, usage, plot.capacity and 1.0, plot.harm)


def describe_peak(plot: IncidentPlot, resource: SharedResource) -> str:
    """Return the legend's entry for the peak of memory, or "" for another resource."""
    peak = plot.find_peak()
    if resource is not SharedResource.MEMORY or peak is None:
        return ""
    return f"Highest sample of all pods: {format_bytes(plot.sum_pods(peak))}"


def _describe_growth(consumer: IncidentConsumer, resource: SharedResource | None, names: Names) -> str:
    name = names.get(consumer.workload, consumer.workload)
    if name.startswith(FOREIGN_WORKLOAD):
        return f"{name.capitalize()} used more"
    if consumer.after is None and consumer.is_new:
        return f"{name} had a pod being created"
    if consumer.after is None:
        return f"{name} {SHORTAGE_WORDING[resource or SharedResource.MEMORY].hint}"
    if resource is SharedResource.DISK:
        load = "load" if consumer.before is None else "extra load"
        text = f"{name} caused {format_share(consumer.share)} of the {load} on the disk"
        return f"{text}, reading and writing {format_bytes(consumer.bytes_per_s)}/s" if consumer.bytes_per_s else text
    after = format_usage(consumer.after, resource)
    if consumer.runs >= PILED_UP_RUNS:
        return f"{name} had {consumer.runs} runs at once, which used {after} together"
    if consumer.before is None:
        text = f"{name} used {after}"
    elif resource is SharedResource.DISK_SPACE:
        text = f"{name} wrote {after}"
    else:
        before = format_usage(consumer.before, resource).removesuffix(f" {after.split()[-1]}")
        text = f"{name} grew from {before} to {after}"
    if resource is SharedResource.CPU:
        text += " on average"
    if consumer.growth_s:
        text += f" in {format_duration(consumer.growth_s)}"
    if consumer.request is None:
        return text
    if not consumer.request:
        return f"{text}, without a request"
    relation = "within" if consumer.after <= consumer.request else "above"
    if resource is SharedResource.MEMORY and consumer.after >= 2 * consumer.request:
        relation = f"{format_two_digits(consumer.after / consumer.request)} times"
    return f"{text}, {relation} its request of {format_usage(consumer.request, resource)}"


def _describe_victim(victim: IncidentVictim, resource: SharedResource | None, names: Names) -> str:
    parts = []
    if victim.lost_cache:
        parts.append("lost its page cache")
    if victim.error_share:
        usual, during = map(format_share, victim.error_share)
        parts.append(f"failed {during} of its requests" + (f" instead of {usual}" if victim.error_share[0] else ""))
    elif victim.failed_probes:
        parts.append(f"failed {count_noun(victim.failed_probes, 'probe')}")
    if victim.latency_s:
        parts.append(f"slowed down ({format_duration_change(*victim.latency_s)})")
    elif victim.wait_share and not victim.error_share:
        parts.append(f"waited {format_share(victim.wait_share[1])} of the time")
    for harm, verb in DISRUPTION_VERBS.items():
        if count := victim.count(harm):
            parts.append(
                f"was {verb}" if count == 1 or harm is HarmKind.UNAVAILABLE else f"was {verb} {count:,} times"
            )
    subject = names.get(victim.workload, victim.workload)
    subject = subject.replace(FOREIGN_WORKLOAD, FOREIGN_WORKLOAD.capitalize())
    subject = _name_containers(subject, victim.containers)
    if victim.request == 0 and (victim.disruptions or resource is SharedResource.CPU):
        subject += f", which has no {resource.label} request," if resource else ", which has no request,"
    return f"{subject} {' and '.join(parts) or 'was hurt'}."


def preview_incidents(incidents: Sequence[Incident]) -> list[str]:
    """Tell the newest incidents, other than pods' own failures, while a scan is still running."""
    latest = [max(group, key=lambda each: each.last_seen) for group in group_repeats(incidents)]
    latest = [each for each in latest if not each.concerns_one_pod]
    latest.sort(key=lambda each: each.last_seen, reverse=True)
    names = omit_kinds({name for incident in latest for name in incident.workloads})
    lines = []
    for incident in latest[:_MAX_NAMES]:
        story = " ".join(tell_incident(incident, names, is_brief=True))
        lines.append(f"{format_time(incident.start)}  {story}")
    return ["Newest incidents; the full report follows.", *lines, ""] if lines else []


def describe_repeats(group: Sequence[Incident], until: datetime | None) -> str:
    """Say when some incidents began: "50 times in 24 h, last at 04:49 UTC"."""
    last = format_time(max(incident.start for incident in group), until)
    if len(group) == 1:
        [incident] = group
        seconds = (incident.last_seen - incident.start).total_seconds()
        return f"for {format_duration(seconds)} from {last}" if seconds else f"once, at {last}"
    span = max(incident.last_seen for incident in group) - min(incident.start for incident in group)
    return f"{len(group):,} times in {format_duration(span.total_seconds())}, last at {last}"
