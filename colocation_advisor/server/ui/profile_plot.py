"""The plot of the functions' sensitivity against their pressure, for the page Workloads."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple
from xml.etree.ElementTree import Element

from colocation_advisor.report.render.markup import element
from colocation_advisor.server.ui.context import Content, Row
from colocation_advisor.server.ui.parts import note, panel
from featurestore.records.interference_classes import (
    CLASS_BY_SIDES,
    CLASS_ORDER,
    MIN_SCORE,
    format_pressure,
    format_sensitivity,
    label_class,
)

#: The height of the plotted area in pixels. Its width is that of the page, so horizontal positions are percentages.
_HEIGHT: Final = 340
#: An axis reaches this multiple of the largest value, and at least the second multiple of the threshold.
_HEADROOM: Final = 1.2
_MIN_THRESHOLDS: Final = 3.0
#: Ticks are at least this share of an axis apart.
_TICK_GAP: Final = 0.12
_MAX_LABELS: Final = 10
#: A function gets no label if another label is within these shares of the width and the height.
_LABEL_GAPS: Final = (0.3, 0.05)
_HELP: Final = (
    "Sensitivity is how much longer a function takes next to an average neighbour. Pressure is how much it slows its"
    " neighbours, as a multiple of the average. A dot's colour is its class, which also depends on how certain its"
    " figures are. Both axes stretch the small values."
)


class _Axis(NamedTuple):
    """A square-root scale from zero, with the value at which the class changes."""

    maximum: float
    threshold: float

    def locate(self, value: float) -> float:
        """Return the position of a value as a share of the axis."""
        return math.sqrt(value / self.maximum)

    def list_ticks(self) -> Iterator[float]:
        """Yield round values from the largest down, with room for their labels."""
        previous = math.inf
        exponents = range(math.ceil(math.log10(self.maximum)), -4, -1)
        for value in (digit * 10.0**exponent for exponent in exponents for digit in (5, 2, 1)):
            if value <= self.maximum and _TICK_GAP <= self.locate(value) <= previous - _TICK_GAP:
                previous = self.locate(value)
                yield value
        yield 0.0


def render_profile_plot(profiles: Sequence[Row], shorten: Callable[[str], str]) -> Content:
    """Plot the functions that have both figures, if any do. The four classes are the quadrants."""
    plotted = [row for row in profiles if None not in (row["sensitivity"], row["pressure"])]
    # The slowdown that a pressure of 1 causes. The mean sensitivity would give it too, but not within one namespace.
    units = [
        row["slowdown_caused"] / row["pressure"] for row in plotted if row["slowdown_caused"] and row["pressure"]
    ]
    if not units:
        return
    across = _choose_axis([row["pressure"] for row in plotted], MIN_SCORE / median(units))
    upwards = _choose_axis([row["sensitivity"] for row in plotted], MIN_SCORE)
    places = {
        row["workload"]: (across.locate(row["pressure"]), upwards.locate(row["sensitivity"])) for row in plotted
    }
    chart = element(
        "svg",
        "chart",
        *_draw_axes(across, upwards),
        *(_draw_dot(row, places[row["workload"]], radius=5 if len(plotted) < 100 else 3) for row in plotted),
        *_draw_labels(places, shorten),
        role="img",
        aria_label="The sensitivity of each function against its pressure. The table below has the figures.",
        height=_HEIGHT + 44,
    )
    classes = {row["interference_class"] for row in plotted}
    key = element("figcaption", "key", *(element("span", name, name) for name in CLASS_ORDER if name in classes))
    figure = element("figure", "plot profiles", key, element("div", "charts", element("div", "", chart)))
    yield panel("Sensitivity and pressure of the functions", figure, note(_HELP))


def _choose_axis(values: Sequence[float], threshold: float) -> _Axis:
    return _Axis(max(_HEADROOM * max(values), _MIN_THRESHOLDS * threshold), threshold)


def _to_x(share: float) -> str:
    return f"{100 * share:.2f}%"


def _to_y(share: float) -> float:
    return round(_HEIGHT * (1.0 - share), 1)


def _draw_axes(across: _Axis, upwards: _Axis) -> Iterator[Element]:
    for tick in upwards.list_ticks():
        y = _to_y(upwards.locate(tick))
        yield element("line", "grid", x1=0, x2="100%", y1=y, y2=y)
        yield element("text", "value", f"{100 * tick:g} %", x=-6, y=y + 4)
    for tick in across.list_ticks():
        x = _to_x(across.locate(tick))
        yield element("line", "grid", x1=x, x2=x, y1=0, y2=_HEIGHT)
        yield element("text", "", f"{tick:g}", x=x, y=_HEIGHT + 18, text_anchor="middle")
    yield element("text", "", "Pressure", x="50%", y=_HEIGHT + 38, text_anchor="middle")
    yield element("text", "", "Sensitivity", x=-_HEIGHT / 2, y=-52, text_anchor="middle", transform="rotate(-90)")

    x = _to_x(across.locate(across.threshold))
    y = _to_y(upwards.locate(upwards.threshold))
    yield element("line", "threshold", x1=x, x2=x, y1=0, y2=_HEIGHT)
    yield element("line", "threshold", x1=0, x2="100%", y1=y, y2=y)
    for (is_noisy, is_sensitive), name in CLASS_BY_SIDES.items():
        anchor, offset = ("start", 6) if is_noisy else ("end", -6)
        yield element(
            "text", "quadrant", name, x=x, dx=offset, y=14 if is_sensitive else _HEIGHT - 5, text_anchor=anchor
        )


def _draw_dot(profile: Row, place: tuple[float, float], radius: int) -> Element:
    figures = (
        f"sensitivity {format_sensitivity(profile['sensitivity'])}, pressure {format_pressure(profile['pressure'])}"
    )
    title = element("title", "", f"{profile['workload']}: {label_class(profile)}, {figures}")
    return element("circle", profile["interference_class"], title, cx=_to_x(place[0]), cy=_to_y(place[1]), r=radius)


def _draw_labels(places: Mapping[str, tuple[float, float]], shorten: Callable[[str], str]) -> Iterator[Element]:
    """Name the functions that are farthest from the origin, as far as their labels do not collide."""
    labelled: list[tuple[float, float]] = []
    for name in sorted(places, key=lambda name: -math.hypot(*places[name]))[:_MAX_LABELS]:
        x, y = places[name]
        for height in (
            y,
            y - _LABEL_GAPS[1] / 2,
            y + _LABEL_GAPS[1] / 2,
        ):  # Level with the dot, below it or above it.
            if all(abs(x - at[0]) > _LABEL_GAPS[0] or abs(height - at[1]) > _LABEL_GAPS[1] for at in labelled):
                labelled.append((x, height))
                anchor, offset = ("end", -8) if x > 0.5 else ("start", 8)
                position = {"x": _to_x(x), "dx": offset, "y": _to_y(height) + 4}
                yield element("text", "name", shorten(name), text_anchor=anchor, **position)
                break
