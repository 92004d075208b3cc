"""Draw when the first problems did harm, with one lane for each. The report and the web UI share this."""

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from typing import Final
from xml.etree.ElementTree import Element

import pyarrow as pa

from colocation_advisor.report.blocks import ProblemCard
from colocation_advisor.report.problems import label_problem
from colocation_advisor.report.render.markup import element
from colocation_advisor.report.render.plots import draw_time_axis
from diagnosis.harm.course import Span
from diagnosis.problems.periods import list_harm_periods
from featurestore.records.findings import Findings
from featurestore.records.problems import Problem
from pipeline.formats import Names
from pipeline.times import format_period, format_time

TIMELINE_TITLE: Final = "When it happened"
_BARS_HELP: Final = "The bars show harm to any victim. A title counts only the worst times of the worst victim."
_MAX_LANES: Final = 10
_LANE_HEIGHT: Final = 24
_BAR_HEIGHT: Final = 14
#: The smallest share of the width that a bar takes, so that a single kill can be seen and selected.
_MIN_WIDTH: Final = 0.008

#: Returns the URL of a problem, or of one of its times of harm.
Locate = Callable[[Problem, Span | None], str]


def render_problem_timeline(
    findings: Findings, cards: Sequence[ProblemCard], loss: pa.Table, names: Names, locate: Locate
) -> Iterator[Element]:
    """Draw the first problems on the period of the findings, unless no time of their harm is known."""
    cards = cards[:_MAX_LANES]
    spans = list_harm_periods(findings, [card.problem for card in cards], loss)
    if findings.since is None or findings.until is None or not any(spans.values()):
        return
    whole = (findings.since, findings.until)
    lanes = element("div", "lanes")
    for card in cards:
        label = label_problem(card, names)
        link = element("a", "", label, href=locate(card.problem, None), title=card.problem.title)
        bars = [_draw_bar(span, whole, locate(card.problem, span)) for span in spans[card.problem.id]]
        grid = [part for part in _draw_axis(whole, _LANE_HEIGHT) if part.tag == "line"]
        lane = element("svg", f"chart is-{card.label}", *grid, *bars, height=_LANE_HEIGHT, aria_hidden="true")
        lanes.extend([link, lane])
    lanes.append(element("svg", "chart", *_draw_axis(whole, 0), height=_LANE_HEIGHT, aria_hidden="true"))
    labels = dict.fromkeys(card.label for card in cards)
    legend = element("p", "key", *(element("span", f"layer is-{label}", label) for label in labels))
    legend.append(element("em", "quiet", format_period(*whole)))
    explanation = element("p", "quiet", _BARS_HELP)
    yield element("section", "panel timeline", element("h2", "", TIMELINE_TITLE), lanes, legend, explanation)


def _draw_axis(whole: Span, height: int) -> list[Element]:
    since, until = whole
    return list(draw_time_axis(since.timestamp(), until.timestamp(), bottom=height, top=0))


def _draw_bar(span: Span, whole: Span, url: str) -> Element:
    """The lane's label has a link for the keyboard and for screen readers."""

    def measure(at: datetime) -> float:
        return (at - whole[0]) / (whole[1] - whole[0])

    start, end = span
    width = max(measure(end) - measure(start), _MIN_WIDTH)
    left = min(measure(start), 1 - width)
    title = element("title", "", format_period(start, end) if start < end else format_time(start))
    top = (_LANE_HEIGHT - _BAR_HEIGHT) // 2
    bar = element("rect", "layer", title, x=f"{left:.2%}", width=f"{width:.2%}", y=top, height=_BAR_HEIGHT, rx=2)
    return element("a", "", bar, href=url, tabindex=-1)
