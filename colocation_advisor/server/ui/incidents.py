"""The list of incidents, and the page of one incident."""

from collections.abc import Iterable

from litestar.exceptions import NotFoundException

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
from colocation_advisor.server.ui.parts import note, render_acceptances, render_remedies
from featurestore.findings.acceptance import list_incident_subjects
from featurestore.findings.published import read_incidents
from featurestore.findings.ranking import omit_kinds
from featurestore.records.finding_parts import Cause
from featurestore.records.findings import Subject
from featurestore.records.incidents import Incident, IncidentCause
from pipeline.formats import format_minute

_HEADERS = ("Start", "Node", "Resource", "Culprit or cause", "Victim", "Harm")


def render_incidents(context: Context) -> Content:
    """List the incidents, the latest first. Pods' own failures get one line."""
    own = [
        incident for incident in context.incidents if incident.cause is IncidentCause.OWN and not incident.is_removal
    ]
    others = [incident for incident in context.incidents if incident.cause is not IncidentCause.OWN]
    yield element("h1", "", "Incidents")
    yield note("Select a start time to see who took the resource. Without a range, older incidents are listed too.")
    empty = "No node has run short of a resource in a way that hurt a pod. colocate doctor says what can be seen."
    yield from render_listings(context, list_incidents(context, others, empty))
    search = context.query.get("search", "")
    on_node = {incident.id for incident in others if incident.node == search}  # An alert links to its node's.
    if findings := [finding for finding in context.findings.all_causes if on_node.intersection(finding.incidents)]:
        yield render_remedies(context, findings)
    if own:
        yield note(describe_own_failures(own, context.names))


def render_incident_page(context: Context) -> Content:
    """Tell and draw one incident."""
    name = context.require("name")
    incidents = {incident.id: incident for incident in read_incidents(context.snapshot, context.cluster)}
    incident = incidents.get(name)
    if incident is None:
        raise NotFoundException("There is no such incident. Later data can revise one; see the Incidents page.")
    names = omit_kinds({*incident.workloads, *context.names})
    yield element("h1", "", f"{format_minute(incident.start)}: {describe_shortage(incident)}")
    story = element("p", "", " ".join(tell_incident(incident, names)))
    yield element("section", "panel", story, render_incident(context, incident))
    if findings := [finding for finding in context.findings.all_causes if incident.id in finding.incidents]:
        yield render_remedies(context, findings)
    yield render_listing(context, list_incidents(context, [incident]))
    yield from render_acceptances(context, list_incident_subjects(incident))


def list_incidents(context: Context, incidents: Iterable[Incident], empty: str = "") -> Listing:
    """Return a table with a row for each victim and culprit."""
    rows = []
    for incident in sorted(incidents, key=lambda each: each.start, reverse=True):
        start = time_cell(incident.start)._replace(link=("incident", {"name": incident.id}))
        resource = Cell(incident.resource.label if incident.resource else "-")
        harms = {
            victim.workload: ", ".join(victim.harm).replace("oom_kill", "OOM kill") for victim in incident.victims
        }
        for subject in list_incident_subjects(incident) or [Subject(Cause.OWN_LOAD, victim) for victim in harms]:
            if not (context.owns(subject.victim) or context.owns(subject.aggressor)):
                continue
            cause = workload_cell(context, subject.aggressor) if subject.aggressor else Cell(incident.cause)
            harm = harms[subject.victim]
            if until := context.accepted.get(subject):
                harm += f"; accepted until {until}"
            rows.append(
                [start, node_cell(incident.node), resource, cause, workload_cell(context, subject.victim), Cell(harm)]
            )
    return Listing("Incidents by victim", _HEADERS, rows, empty)
