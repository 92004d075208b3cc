"""Tables that can be searched, filtered by namespace, sorted and paged. All of that state is in the page's URL.

The parameters ``search`` and ``namespace`` apply to all tables of a page, and ``sort`` and ``offset`` to the one that
``table`` names.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, NamedTuple
from xml.etree.ElementTree import Element

from colocation_advisor.report.blocks import list_filled_columns
from colocation_advisor.report.render.html import build_table
from colocation_advisor.report.render.markup import element
from colocation_advisor.report.render.plots import render_meter
from colocation_advisor.server.ui.context import Content, Context
from jobs.runtime.filter_validation import parse_count
from pipeline.formats import join_names
from pipeline.times import to_local

PAGE_SIZE: Final = 50
SHORT_PAGE: Final = 10


class Cell(NamedTuple):
    """A cell of a table.

    Attributes:
        text: What it shows.
        value: The number by which it is sorted, if not by its text.
        link: The page to which it links, and that page's parameters.
        namespace: The namespace that it belongs to. A row is in the namespaces of all its cells.
        tone: ``good``, ``fair``, ``bad`` or "".
        share: The filled part of a small bar, from 0 to 1.
        keywords: Further text that a search finds.
    """

    text: str
    value: float | None = None
    link: tuple[str, Mapping[str, str]] | None = None
    namespace: str = ""
    tone: str = ""
    share: float | None = None
    keywords: str = ""


Cells = Sequence[Cell]
MISSING: Final = Cell("-")


@dataclass(frozen=True)
class TitledTable:
    """A table with its title. Headers that start with "#" are numeric, and `empty` is shown if there are no rows."""

    title: str
    headers: Sequence[str]
    rows: Sequence[Cells]
    empty: str = ""
    page_size: int = PAGE_SIZE


def workload_cell(context: Context, workload: str | None) -> Cell:
    """Link to a workload."""
    if not workload:
        return MISSING
    return Cell(context.shorten(workload), link=("workload", {"name": workload}))


def node_cell(node: str | None) -> Cell:
    """Link to a node."""
    return Cell(node, link=("node", {"name": node})) if node else MISSING


def join_cells(cells: Sequence[Cell]) -> Cell:
    """Keep the link of a single name. Of several, show the first, and let the search find all."""
    texts = list(dict.fromkeys(cell.text for cell in cells))
    return cells[0] if len(texts) == 1 else Cell(join_names(texts, 2), keywords=" ".join(texts))


def count_cell(count: int | None) -> Cell:
    """Show a whole number."""
    return MISSING if count is None else Cell(f"{count:,}", count)


def time_cell(at: datetime | None) -> Cell:
    """Show a time in the reader's zone."""
    if at is None:
        return MISSING
    return Cell(f"{to_local(at):%Y-%m-%d %H:%M}", at.timestamp())


def render_select(name: str, options: Mapping[str, str], selected: str) -> Element:
    """Render a labelled choice for the parameter `name`, given the text of each value."""
    select = element("select", id=name, name=name)
    for value, text in options.items():
        option = element("option", "", text, value=value)
        if value == selected:
            option.set("selected", "")
        select.append(option)
    return element("label", "", name.capitalize(), select)


def render_filters(context: Context) -> Element:
    """Render the search field."""
    search = element("input", id="search", name="search", type="search", value=context.query.get("search", ""))
    form = element("form", "filters", element("label", "", "Search", search), role="search")
    form.append(element("button", "", "Search", id="apply"))
    return form


def render_listings(context: Context, *listings: TitledTable) -> Content:
    """Render the filters, and each table that has rows or a text for their absence."""
    if any(listing.rows for listing in listings):
        yield render_filters(context)
    yield from render_details(context, *listings)


def render_details(context: Context, *listings: TitledTable) -> Content:
    """Like `render_listings`, without the search field, for a page about one object."""
    for listing in listings:
        if listing.rows or listing.empty:
            yield render_listing(context, listing)


def render_listing(context: Context, listing: TitledTable) -> Element:
    """Render the rows that the URL selects, without the columns that are empty in the whole listing."""
    section = element("section", "", element("h2", "", listing.title))
    rows = [row for row in listing.rows if is_selected(row, context.query)]
    if not rows:
        section.append(element("p", "quiet", "No row matches the filters." if listing.rows else listing.empty))
        return section
    columns = list_filled_columns(listing.headers, [[cell.text for cell in row] for row in listing.rows])
    headers = [listing.headers[column] for column in columns]
    rows = [[row[column] for column in columns] for row in rows]
    state = context.query if context.query.get("table") == listing.title else {}
    order = state.get("sort", "")
    rows = _sort(rows, headers, order)
    offset = min(parse_count(state, "offset", 0), len(rows) - 1)
    shown = rows[offset : offset + listing.page_size]
    cells = [[_render_cell(context, cell) for cell in row] for row in shown]
    table = build_table(listing.title, headers, cells)
    for header in table.findall(".//th"):
        _make_sortable(context, listing, header, order)
    section.append(table)
    if len(shown) < len(rows):
        pager = element("p", "pager", f"{offset + 1:,} to {offset + len(shown):,} of {len(rows):,}")
        if offset:
            pager.append(_link_state(context, listing, "Previous", order, max(offset - listing.page_size, 0)))
        if offset + len(shown) < len(rows):
            pager.append(_link_state(context, listing, "Next", order, offset + len(shown)))
        section.append(pager)
    return section


def is_selected(row: Cells, query: Mapping[str, str]) -> bool:
    """Return whether a row matches the namespace and the search of a request."""
    namespace = query.get("namespace")
    namespaces = {cell.namespace for cell in row if cell.namespace}
    if namespace and namespaces and namespace not in namespaces:
        return False
    search = query.get("search", "").strip().casefold()
    texts = [f"{cell.text} {cell.keywords}" for cell in row]
    texts += [cell.link[1].get("name", "") for cell in row if cell.link]
    return any(search in text.casefold() for text in texts)


def _sort(rows: list[Cells], headers: Sequence[str], order: str) -> list[Cells]:
    """Sort by the header in `order`, descending after a minus sign. Missing values come last either way."""
    names = [header.removeprefix("#") for header in headers]
    if order.removeprefix("-") not in names:
        return rows
    column = names.index(order.removeprefix("-"))
    has_values = any(row[column].value is not None for row in rows)

    def key(row: Cells) -> Any:
        return row[column].value if has_values else split_numbers(row[column].text)

    present = [row for row in rows if key(row) is not None]
    missing = [row for row in rows if key(row) is None]
    return sorted(present, key=key, reverse=order.startswith("-")) + missing


def split_numbers(text: str) -> list[str]:
    """Return a key by which numbers in a text sort by their value: node-2 before node-10."""
    return [f"{len(part):09d}{part}" if part.isdigit() else part for part in re.split(r"(\d+)", text)]


def _make_sortable(context: Context, listing: TitledTable, header: Element, order: str) -> None:
    name = header.text or ""
    descends_next = f"#{name}" in listing.headers
    if order.removeprefix("-") == name:
        descends_next = order == name
        header.set("aria-sort", "ascending" if descends_next else "descending")
    header.text = None
    header.append(_link_state(context, listing, name, f"-{name}" if descends_next else name, 0))


def _link_state(context: Context, listing: TitledTable, text: str, order: str, offset: int) -> Element:
    parameters = {**context.query, "table": listing.title, "sort": order, "offset": offset}
    identifier = f"{listing.title} {text}".replace(" ", "-")
    return element("a", "in-place", text, href=context.url(context.page, **parameters), id=identifier)


def _render_cell(context: Context, cell: Cell) -> Element:
    if cell.link:
        page, parameters = cell.link
        return context.link(cell.text, page, **parameters)
    meter = None if cell.share is None else render_meter(cell.share)
    return element("span", cell.tone, cell.text, meter)
