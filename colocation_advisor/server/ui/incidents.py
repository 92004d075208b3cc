"""The list of incidents, and the page of one incident."""

from collections.abc import Iterable

from litestar.exceptions import NotFoundException
from msgspec.structs import replace

from colocation_advisor.report.incidents import describe_own_failures, describe_shortage, tell_incident
from colocation_advisor.report.markup import element
from colocation_advisor.server.ui.charts import render_incident
from colocation_advisor.server.ui.context import Content, Context
from colocation_advisor.server.ui.listing import (
    Cell,
    Listing,
    node_cell,
    render_listing,
    render_listings,
    time_cell,
    workload_cell,
)
from colocation_advisor.server.ui.parts import note, render_acceptances, render_plan
from featurestore.findings.acceptance import Topic, list_incident_topics
from featurestore.findings.namespaces import list_subjects, make_alias
from featurestore.findings.published import read_incidents
from featurestore.findings.ranking import omit_kinds
from featurestore.records.incidents import Incident, IncidentCause, classify_resource
from pipeline.formats import format_minute

_HEADERS = ("Start", "Node", "Resource", "Culprit or cause", "Victim", "Harm")
_NO_ACTION = (
    "The plan has no action for this incident. It covers a culprit from the next training on, until it is remedied,"
    " gone or calm for three days. It deals with the worst shortage of a pair first."
)


def render_incidents(context: Context) -> Content:
    """List the incidents, the latest first. Pods' own failures get one line."""
    own = [incident for incident in context.incidents if incident.cause is IncidentCause.OWN]
    others = [incident for incident in context.incidents if incident.cause is not IncidentCause.OWN]
    yield element("h1", "", "Incidents")
    yield note("Select a start time to see who took the resource. Without a range, older incidents are listed too.")
    empty = "No node has run short of a resource in a way that hurt a pod. colocate doctor says what can be seen."
    yield from render_listings(context, list_incidents(context, others, empty))
    if own:
        yield note(describe_own_failures(own, context.names))


def render_incident_page(context: Context) -> Content:
    """Tell and draw one incident."""
    name = context.require("name")
    incidents = {incident.id: incident for incident in read_incidents(context.snapshot, context.cluster)}
    if not context.selection.is_restricted:  # In a team's link, the ID can derive from an alias.
        for original in list(incidents.values()):
            alias = make_alias(context.snapshot, original.victims[0].workload)
            incidents[replace(original, victims=[replace(original.victims[0], workload=alias)]).id] = original
    incident = incidents.get(name)
    if incident is None:
        raise NotFoundException("There is no such incident. Later data can revise one; see the Incidents page.")
    names = omit_kinds({*incident.workloads, *context.names})
    yield element("h1", "", f"{format_minute(incident.start)}: {describe_shortage(incident)}")
    story = element("p", "", " ".join(tell_incident(incident, names)))
    yield element("section", "panel", story, render_incident(context, incident))
    if incident.culprits:
        pair_ids = {subject.id for subject in list_subjects(incident)}
        resource = classify_resource(incident.resource)
        plan = [action for action in context.findings.plan if pair_ids.intersection(action.finding_ids)]
        plan = [action for action in plan if resource in map(classify_resource, action.resources)]
        yield render_plan(context, plan, _NO_ACTION)
    yield render_listing(context, list_incidents(context, [incident]))
    yield from render_acceptances(context, list_incident_topics(incident))


def list_incidents(context: Context, incidents: Iterable[Incident], empty: str = "") -> Listing:
    """Return a table with a row for each victim and culprit."""
    rows = []
    for incident in sorted(incidents, key=lambda each: each.start, reverse=True):
        start = time_cell(incident.start)._replace(link=("incident", {"name": incident.id}))
        resource = Cell(incident.resource.label if incident.resource else "-")
        harms = {
            victim.workload: ", ".join(victim.harm).replace("oom_kill", "OOM kill") for victim in incident.victims
        }
        for topic in list_incident_topics(incident) or [Topic(victim, "", IncidentCause.OWN) for victim in harms]:
            if not (context.owns(topic.victim) or context.owns(topic.aggressor)):
                continue
            cause = workload_cell(context, topic.aggressor) if topic.aggressor else Cell(incident.cause)
            harm = harms[topic.victim]
            if until := context.accepted.get(topic):
                harm += f"; accepted until {until}"
            rows.append(
                [start, node_cell(incident.node), resource, cause, workload_cell(context, topic.victim), Cell(harm)]
            )
    return Listing("Incidents by victim", _HEADERS, rows, empty)
