"""The list of incidents, and the page of one incident."""

from collections.abc import Iterable, Sequence
from xml.etree.ElementTree import Element

from litestar.exceptions import NotFoundException

from colocation_advisor.report.incidents import (
    HARM_NAMES,
    describe_own_failures,
    describe_repeats,
    describe_shortage,
    name_cause,
    tell_incident,
)
from colocation_advisor.report.markup import element
from colocation_advisor.report.times import format_time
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
from colocation_advisor.server.ui.parts import note, panel, render_acceptances, render_remedies
from featurestore.findings.acceptance import identify_acceptance
from featurestore.findings.published import read_incidents
from featurestore.findings.ranking import omit_kinds
from featurestore.incidents.occurrences import group_repeats
from featurestore.records.causes import Cause
from featurestore.records.incidents import Incident, rank_harm
from pipeline.formats import capitalize, join_names

_HEADERS = ("When", "Node", "Resource", "Culprit or cause", "Victim", "Harm")


def render_incidents(context: Context) -> Content:
    """List the incidents, the latest first. Pods' own failures get one line."""
    own = [
        incident
        for incident in context.incidents
        if incident.concerns_one_pod and incident.diagnosis is not Cause.REMOVAL
    ]
    others = [incident for incident in context.incidents if not incident.concerns_one_pod]
    yield element("h1", "", "Incidents")
    yield note(
        "An incident is one time at which a node ran short of a resource and pods suffered. Incidents with the same"
        " cause share a row. Select a row to see each of them."
    )
    empty = "No incident was found. Run colocate doctor to check whether any metrics are missing."
    yield from render_listings(context, list_incidents(context, others, empty))
    if own:
        yield note(describe_own_failures(own, context.names))


def render_incident_page(context: Context) -> Content:
    """Tell and draw one incident."""
    name = context.require("name")
    incidents = {incident.id: incident for incident in read_incidents(context.snapshot, context.cluster)}
    incident = incidents.get(name)
    if incident is None:
        raise NotFoundException("There is no such incident any more. The Incidents page lists the current ones.")
    yield element("h1", "", describe_shortage(incident))
    yield render_story(context, incident)
    in_range = {each.id: each for each in [*context.incidents, incident]}
    repeats = next(group for group in group_repeats(in_range.values()) if incident in group)
    yield render_listing(context, _list_occurrences(context, repeats))
    if findings := [finding for finding in context.findings.all_causes if incident.id in finding.incidents]:
        yield render_remedies(context, findings)
    yield from render_acceptances(
        context,
        [
            identify_acceptance(each, victim)
            for each in context.findings.all_causes
            if incident.id in each.incidents
            for victim in each.victims
        ],
    )


def render_story(context: Context, incident: Incident) -> Element:
    """Tell and draw one incident."""
    names = omit_kinds({*incident.workloads, *context.names})
    story = element("p", "", " ".join(tell_incident(incident, names)))
    return panel(
        f"The incident of {format_time(incident.start, context.findings.until)}",
        story,
        render_incident(context, incident) if incident.plot else note("No chart was kept for this incident."),
    )


def list_incidents(
    context: Context, incidents: Iterable[Incident], empty: str = "", title: str = "What happened"
) -> Listing:
    """Return a table with a row for each group of repeats, the latest first."""
    rows = []
    for group in group_repeats(incidents):
        last = max(incident.start for incident in group)
        text = capitalize(describe_repeats(group, context.findings.until))
        when = Cell(text, last.timestamp(), ("incident", {"name": group[0].id}))
        rows.append([when, *_describe_group(context, group)])
    rows.sort(key=lambda row: row[0].value or 0.0, reverse=True)
    return Listing(title, _HEADERS, rows, empty)


def _list_occurrences(context: Context, incidents: Iterable[Incident]) -> Listing:
    rows = []
    for incident in sorted(incidents, key=lambda each: each.start, reverse=True):
        start = time_cell(incident.start)._replace(link=("incident", {"name": incident.id}))
        rows.append([start, time_cell(incident.last_seen), *_describe_group(context, [incident])])
    return Listing("Incidents with the same cause", ("From", "To", *_HEADERS[1:]), rows, page_size=10)


def _describe_group(context: Context, group: Sequence[Incident]) -> list[Cell]:
    worst = group[0]
    culprits = [culprit.workload for culprit in worst.culprits]
    victims = [victim for incident in group for victim in incident.victims]
    if not any(map(context.owns, culprits)):
        victims = [victim for victim in victims if context.owns(victim.workload)]
    harms = sorted({harm for victim in victims for harm in victim.harm}, key=rank_harm)
    return [
        _join_cells([node_cell(incident.node) for incident in group]),
        Cell(worst.resource.label if worst.resource else "-"),
        _join_cells([workload_cell(context, name) for name in culprits] or [Cell(name_cause(worst, context.names))]),
        _join_cells([workload_cell(context, victim.workload) for victim in victims]),
        Cell(", ".join(HARM_NAMES[harm] for harm in harms)),
    ]


def _join_cells(cells: Sequence[Cell]) -> Cell:
    """Keep the link of a single name. Of several, show the first, and let the search find all."""
    texts = list(dict.fromkeys(cell.text for cell in cells))
    return cells[0] if len(texts) == 1 else Cell(join_names(texts, 2), keywords=" ".join(texts))
