"""The story of an incident, and tables of incidents."""

from collections.abc import Iterable, Sequence
from xml.etree.ElementTree import Element

from colocation_advisor.report.incidents import (
    HARM_NAMES,
    describe_repeats,
    explain_figures,
    name_cause,
    tell_incident,
)
from colocation_advisor.report.render.markup import element
from colocation_advisor.server.ui.charts import render_incident
from colocation_advisor.server.ui.context import Context
from colocation_advisor.server.ui.listing import (
    SHORT_PAGE,
    Cell,
    TitledTable,
    join_cells,
    node_cell,
    time_cell,
    workload_cell,
)
from colocation_advisor.server.ui.parts import note, panel
from diagnosis.findings.short_names import omit_kinds
from diagnosis.incidents.history.occurrences import group_repeats
from featurestore.records.incidents import Incident, rank_harm
from pipeline.formats import capitalize
from pipeline.times import format_time

_HEADERS = ("When", "Node", "Resource", "Culprit or cause", "Victim", "Harm")


def render_story(context: Context, incident: Incident) -> Element:
    """Tell and draw one incident."""
    names = omit_kinds({*incident.workloads, *context.names})
    sentences = [*tell_incident(incident, names), *explain_figures(incident, context.findings)]
    return panel(
        f"The incident of {format_time(incident.start, context.findings.until)}",
        element("p", "", " ".join(sentences)),
        render_incident(context, incident) if incident.plot else note("No chart was kept for this incident."),
    )


def list_incidents(context: Context, title: str, incidents: Iterable[Incident]) -> TitledTable:
    """Return a table with a row for each group of repeats, the latest first."""
    rows = []
    for group in group_repeats(incidents):
        last = max(incident.start for incident in group)
        text = capitalize(describe_repeats(group, context.findings.until))
        when = Cell(text, last.timestamp(), ("problem", {"name": group[0].id}))
        rows.append([when, *_describe_group(context, group)])
    rows.sort(key=lambda row: row[0].value or 0.0, reverse=True)
    return TitledTable(title, _HEADERS, rows, page_size=SHORT_PAGE)


def list_occurrences(context: Context, incidents: Iterable[Incident]) -> TitledTable:
    """Return a table with a row for each incident, the latest first."""
    rows = []
    for incident in sorted(incidents, key=lambda each: each.start, reverse=True):
        start = time_cell(incident.start)._replace(link=("problem", {"name": incident.id}))
        rows.append([start, time_cell(incident.last_seen), *_describe_group(context, [incident])])
    return TitledTable("Occurrences", ("From", "To", *_HEADERS[1:]), rows, page_size=SHORT_PAGE)


def _describe_group(context: Context, group: Sequence[Incident]) -> list[Cell]:
    worst = group[0]
    culprits = [culprit.workload for culprit in worst.culprits]
    victims = [victim for incident in group for victim in incident.victims]
    if not any(map(context.owns, culprits)):
        victims = [victim for victim in victims if context.owns(victim.workload)]
    harms = sorted({harm for victim in victims for harm in victim.harm}, key=rank_harm)
    return [
        join_cells([node_cell(incident.node) for incident in group]),
        Cell(worst.resource.label if worst.resource else "-"),
        join_cells([workload_cell(context, name) for name in culprits] or [Cell(name_cause(worst, context.names))]),
        join_cells([workload_cell(context, victim.workload) for victim in victims]),
        Cell(", ".join(HARM_NAMES[harm] for harm in harms)),
    ]
