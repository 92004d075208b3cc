"""Draw plots as inline SVG: a victim's latency against its aggressor's usage, timelines, and the gain of a trial.

Horizontal positions are percentages, so a plot fills any width while its text keeps its size. Colours come from
``findings.css``.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final
from xml.etree.ElementTree import Element

from colocation_advisor.report.incidents import DISRUPTION_VERBS, describe_peak, format_usage, scale_plot
from colocation_advisor.report.render.markup import element
from diagnosis.findings.pair_plots import PairPlot, TimelinePoints
from featurestore.records.breakdown import Breakdown
from featurestore.records.finding_parts import Harm
from featurestore.records.incidents import NO_POD, OTHER_PODS, HarmLine, Incident, IncidentVictim, SharedResource
from featurestore.records.trials import GainPoint
from pipeline.formats import format_duration, format_share, format_two_digits
from pipeline.monitoring.counted_resources import COUNTED_RESOURCES
from pipeline.times import to_local

#: Vertical layout in pixels: (top, height) of the two panels, and the baseline of the time labels.
_SIGNAL_PANEL, _USAGE_PANEL, _TIME_LABELS_Y = (8, 124), (150, 48), 215
#: An incident has its usage in this panel, and below it a labelled row for each of the first victims.
_STACK_PANEL: Final = (26, 150)
_LABEL_HEIGHT: Final = 28
_HARM_HEIGHT: Final = 34
MAX_VICTIM_ROWS: Final = 4
#: The shares of a panel's height that get a grid line.
_TICKS: Final = (0, 0.5, 1)
#: Width of a panel's own coordinate system, which is stretched to the available width.
_WIDTH: Final = 1000
_TIME_STEPS_S: Final = (10, 30, 60, 120, 300, 600, 900, 1800, *(3600 * hours for hours in (1, 2, 3, 6, 12, 24, 48)))
_MAX_TIME_LABELS: Final = 6
_SIGNAL_NAMES: Final = {
    "latency": "Latency",
    "slow_requests": "Slow requests",
    "cpu_pressure": "Wait per CPU second",
    "io_pressure": "I/O wait per CPU second",
}
_USAGE_NAMES: Final = {
    "cpu": "CPU usage",
    "network": "network traffic",
    "disk": "disk traffic",
    "activations": "overlapping activations",
}

Values = Sequence[float | None]
#: Draws the timeline of a plot, given its description.
DrawTimeline = Callable[[PairPlot, str], Element]


def render_plot(
    plot: PairPlot, victim: str, aggressor: str, harm: Harm | None = None, draw_timeline: DrawTimeline | None = None
) -> Element:
    """Return a figure with a legend, the signal by usage, and the timeline. It marks both latencies of the harm."""
    marks = {}
    if harm and harm.latency_s and harm.usual_latency_s and plot.signal == "latency":
        marks = {"usual mean": harm.usual_latency_s, "slowed mean": harm.latency_s}
    signal = _SIGNAL_NAMES[plot.signal]
    usage = _USAGE_NAMES.get(plot.resource, "usage")
    has_elsewhere = any(value is not None for value in plot.timeline.elsewhere)
    legend = element(
        "figcaption",
        "key",
        element("span", "together", f"{signal} next to {aggressor}"),
        element("span", "elsewhere", f"{signal} elsewhere") if has_elsewhere else None,
        element("span", "usage", f"{aggressor}: {usage}") if any(plot.timeline.usage) else None,
    )
    description = f"{signal} of {victim} next to {aggressor} and elsewhere"
    draw_timeline = draw_timeline or _timeline_chart
    views = [("An excerpt over time", draw_timeline(plot, f"{description}, over time"))]
    if plot.levels:
        title = f"Median by the culprit's {usage}; half of the values are in the band"
        views.insert(0, (title, _usage_chart(plot, marks, f"{description}, by the culprit's {usage}")))
    charts = (element("div", "", element("p", "quiet", title), chart) for title, chart in views)
    return element("figure", "plot", element("div", "charts", *charts), legend)


def render_meter(share: float) -> Element:
    """Return a bar that is filled to a share from 0 to 1. It only decorates a number."""
    track = element("rect", "track", width="100%", height="100%", rx=2)
    filled = element("rect", width=f"{min(share, 1.0):.1%}", height="100%", rx=2)
    return element("svg", "meter", track, filled, aria_hidden="true")


def render_incident(incident: Incident, names: Mapping[str, str]) -> Element | None:
    """Draw the node's usage stacked by workload with its capacity, and the victims' harm on the same time axis."""
    plot = incident.plot
    resource = incident.resource
    if plot is None or resource is None:
        return None
    plot = scale_plot(plot, resource)
    series = TimelinePoints(list(plot.times), [], [], [], math.inf)
    roles = {victim.workload: " (victim)" for victim in incident.victims}
    roles |= {suspect.workload: " (suspect)" for suspect in incident.suspects}
    roles |= {culprit.workload: " (culprit)" for culprit in incident.culprits}
    workloads = [name for name in reversed(plot.usage) if name not in (OTHER_PODS, NO_POD)]
    first_colour = 0 if incident.culprits else 1  # The first colour is red.
    styles = {name: f"layer layer-{number}" for number, name in enumerate(workloads, first_colour)}
    styles |= {OTHER_PODS: "layer", NO_POD: "layer unattributed"}
    legend = element("figcaption", "key")
    tops = {}
    totals = [0.0 for _ in plot.times]
    for name, usage in plot.usage.items():
        legend.insert(0, element("span", styles[name], names.get(name, name) + roles.get(name, "")))
        totals = [total + value for total, value in zip(totals, usage, strict=True)]
        tops[styles[name]] = totals

    top, height = _STACK_PANEL
    highest = 1.05 * max(*totals, plot.capacity or 0.0)
    unit = next((unit for unit in (2**30, 2**20) if highest >= unit and resource not in COUNTED_RESOURCES), 1)
    maximum = unit * _axis_maximum([[highest / unit]])
    areas = []
    for style, values in reversed(tops.items()):
        [run] = _runs(series, values, maximum, height)
        areas.append(element("path", style, d=f"M0 {height}L{_points(run)}V{height}Z"))
    title = f"{'Added' if resource is SharedResource.DISK_SPACE else 'Used'} {resource.label} on {incident.node}"
    parts = [element("text", "label", title, x=0, y=top - 10)]
    parts += _frame(
        areas, _STACK_PANEL, maximum, lambda value: format_usage(value, resource).removesuffix("connections")
    )
    if plot.capacity:
        y = round(top + height * (1 - plot.capacity / maximum))
        is_inferred = resource in (SharedResource.DISK, SharedResource.DISK_SPACE)
        parts.append(element("line", "capacity", x1=0, x2="100%", y1=y, y2=y))
        text = f"{'full at' if is_inferred else 'capacity'} {format_usage(plot.capacity, resource)}"
        legend.append(element("span", "capacity", text))
    if peak := describe_peak(plot, resource):
        legend.append(element("strong", "", peak))

    bottom = top + height
    lines = {line.workload: line for line in plot.harm}
    for victim in incident.victims[:MAX_VICTIM_ROWS]:
        box = (bottom + _LABEL_HEIGHT, _HARM_HEIGHT)
        parts += _draw_harm(
            series, victim, lines.get(victim.workload), names.get(victim.workload, victim.workload), box
        )
        bottom = sum(box)
    axis = draw_time_axis(plot.times[0], plot.times[-1], bottom)
    description = f"{title} by workload, and the harm to the victims"
    chart = element("svg", "chart", *axis, *parts, role="img", aria_label=description, height=bottom + 22)
    return element("figure", "plot", legend, element("div", "charts", element("div", "", chart)))


def _draw_harm(
    series: TimelinePoints, victim: IncidentVictim, line: HarmLine | None, name: str, box: tuple[int, int]
) -> Iterator[Element]:
    top, height = box
    yield element("text", "label", f"{name}: {line.measure}" if line else name, x=0, y=top - 7)
    if line:
        formats = {"latency": format_duration, "failed probes": format_two_digits}
        yield from _panel(series, {"latency": line.values}, box, formats.get(line.measure, format_share), (0, 1))
    else:
        yield element("line", "grid", x1=0, x2="100%", y1=top + height, y2=top + height)
    for number, disruption in enumerate(victim.disruptions):
        position = (disruption.at.timestamp() - series.times[0]) / (series.times[-1] - series.times[0])
        x = f"{min(max(position, 0), 1):.2%}"
        yield element("line", "disruption", x1=x, x2=x, y1=top, y2=top + height)
        if not number:
            yield element("text", "disruption", DISRUPTION_VERBS[disruption.harm], x=x, dx=-6, y=top + height - 12)


def render_time_chart(breakdown: Breakdown, names: Mapping[str, str], style: str) -> Element:
    """Draw the time of a request stacked by where it was spent, and shade the range that the breakdown explains."""
    chart = breakdown.chart
    assert chart is not None
    series = TimelinePoints(chart.times, [], [], [], math.inf)
    first = series.times[0]
    last = series.times[-1]
    top, height = _STACK_PANEL
    legend = element("figcaption", "key")
    tops = {}
    totals: list[float | None] = [0.0 for _ in chart.times]
    for number, (name, values) in enumerate(chart.layers.items()):
        if name == breakdown.workload:
            layer, label = "layer", f"{names[name]} itself" if len(chart.layers) > 1 else names[name]
        elif name:
            layer, label = f"layer layer-{number - 1}", f"calls to {names[name]}"
        else:
            layer, label = "layer unattributed", "other calls"
        legend.append(element("span", layer, label))
        totals = [None if each is None else (total or 0.0) + each for total, each in zip(totals, values, strict=True)]
        tops[layer] = totals
    maximum = _axis_maximum([[value] for value in totals])
    areas = []
    for layer, values in reversed(tops.items()):
        outlines = (
            f"M{run[0][0]} {height}L{_points(run)}V{height}Z" for run in _runs(series, values, maximum, height)
        )
        areas.append(element("path", layer, d="".join(outlines)))
    description = "Mean time of a request before and in the range, which is shaded."
    parts = [element("text", "label", description, x=0, y=top - 10)]
    if breakdown.since:
        left = min(max((breakdown.since.timestamp() - first) / (last - first), 0.0), 1.0)
        parts.append(element("rect", "busy", x=f"{left:.1%}", width=f"{1 - left:.1%}", y=top, height=height))
    parts += draw_time_axis(first, last, top + height, top)
    parts += _frame(areas, _STACK_PANEL, maximum, format_duration)
    picture = element("svg", "chart", *parts, role="img", aria_label=description, height=top + height + 22)
    return element("figure", style, legend, element("div", "charts", element("div", "", picture)))


def render_gain_plot(history: Sequence[GainPoint]) -> Element:
    """Return a figure of a trial's gain over time, with its interval as a band, and a line at zero.

    Args:
        history: At least one point, oldest first.
    """
    top = _SIGNAL_PANEL[0]
    height = sum(_USAGE_PANEL) - _SIGNAL_PANEL[0]
    points = [(point.at.timestamp(), point.gain) for point in history]
    if points[0][0] == points[-1][0]:  # A band needs a width.
        points = [(points[-1][0] - 60, points[-1][1]), points[-1]]
    first = points[0][0]
    last = points[-1][0]
    ticks = _gain_ticks(history)

    def to_y(gain: float) -> float:
        return round(height * (ticks[-1] - gain) / (ticks[-1] - ticks[0]), 1)

    def trace(field: str) -> list[tuple[float, float]]:
        return [
            (round(_WIDTH * (at - first) / (last - first), 1), min(height, max(0, to_y(getattr(gain, field)))))
            for at, gain in points
        ]

    axis = []
    for tick in ticks:
        y = round(top + to_y(tick))
        axis.append(element("line", "grid" if tick else "zero", x1=0, x2="100%", y1=y, y2=y))
        axis.append(element("text", "value", f"{100 * tick:+g} %" if tick else "0", x=-6, y=y + 4))
    band = element("path", "band", d=f"M{_points([*trace('high'), *reversed(trace('low'))])}Z")
    line = element("path", "gain", d=f"M{_points(trace('estimate'))}")
    view_box = f"0 0 {_WIDTH} {height}"
    chart = element(
        "svg",
        "chart",
        *draw_time_axis(first, last),
        *axis,
        element(
            "svg", "", band, line, y=top, width="100%", height=height, viewBox=view_box, preserveAspectRatio="none"
        ),
        role="img",
        aria_label="The gain over time with its 95 % interval. A table follows.",
        height=_TIME_LABELS_Y + 5,
    )
    legend = element(
        "figcaption",
        "key",
        element("span", "gain", "Gain (above zero, advised pods are faster)"),
        element("span", "band", "95 % interval, valid whenever you read it"),
    )
    return element("figure", "plot", legend, element("div", "charts", element("div", "", chart)))


def _gain_ticks(history: Sequence[GainPoint]) -> list[float]:
    """Return round values that span zero and the later intervals. The first ones are too wide to show in full."""
    gains = [point.gain for point in history[len(history) // 4 :]]
    low = max(-2.0, min(-0.01, *(gain.low for gain in gains)))
    high = min(1.0, max(0.01, *(gain.high for gain in gains)))
    step = next(step for step in (0.01, 0.02, 0.05, 0.1, 0.2, 0.5) if high - low <= 6 * step)
    return [number * step for number in range(math.floor(low / step), math.ceil(high / step) + 1)]


def _usage_chart(plot: PairPlot, marks: Mapping[str, float], description: str) -> Element:
    top = _SIGNAL_PANEL[0]
    height = sum(_USAGE_PANEL) - _SIGNAL_PANEL[0]
    widest = _axis_maximum([[level.usage for level in plot.levels]])
    drawn = [value for level in plot.levels for value in (*level.together, *level.elsewhere)]
    highest = _axis_maximum([[value] for value in (*drawn, *marks.values())])
    parts = []
    labels = []
    for (label, value), offset in zip(marks.items(), (13, -4), strict=False):
        y = round(top + height * (1 - value / highest))
        parts.append(element("line", "mean", x1=0, x2="100%", y1=y, y2=y))
        labels.append(element("text", "outlined", f"{label} {format_duration(value)}", x="3%", y=y + offset))
    for share in (0, 0.5, 1):
        x = f"{100 * share:g}%"
        y = round(top + height * (1 - share))
        parts += [
            element("line", "grid", x1=0, x2="100%", y1=y, y2=y),
            element("text", "value", _signal_format(plot.signal)(share * highest) if share else "0", x=-6, y=y + 4),
            element(
                "text", "time", _usage_format(plot.resource)(share * widest) if share else "0", x=x, y=_TIME_LABELS_Y
            ),
        ]
    paths = []
    for name in ("elsewhere", "together"):
        levels = [(level.usage, quartiles) for level in plot.levels if (quartiles := getattr(level, name))]
        low, median, high = (
            [
                (round(_WIDTH * usage / widest, 1), round(height * (1 - values[part] / highest), 1))
                for usage, values in levels
            ]
            for part in range(3)
        )
        if levels:
            paths += [
                element("path", f"{name} spread", d=f"M{_points([*high, *reversed(low)])}Z"),
                element("path", name, d=f"M{_points(median)}"),
                element("path", f"{name} dots", d="".join(f"M{_points([point])}h.01" for point in median)),
            ]
    view_box = f"0 0 {_WIDTH} {height}"
    lines = element(
        "svg", "", *paths, y=top, width="100%", height=height, viewBox=view_box, preserveAspectRatio="none"
    )
    return element(
        "svg", "chart", *parts, lines, *labels, role="img", aria_label=description, height=_TIME_LABELS_Y + 5
    )


def _signal_format(signal: str) -> Callable[[float], str]:
    return format_duration if signal != "slow_requests" else lambda share: f"{100 * share:g} %"


def _timeline_chart(plot: PairPlot, description: str) -> Element:
    series = plot.timeline
    first = series.times[0]
    last = series.times[-1]
    signals = {"elsewhere": series.elsewhere, "together": series.together}
    return element(
        "svg",
        "chart",
        *_busy_bands(series),
        *draw_time_axis(first, last),
        *_panel(series, signals, _SIGNAL_PANEL, _signal_format(plot.signal), ticks=(0, 0.5, 1)),
        *_panel(series, {"usage": series.usage}, _USAGE_PANEL, _usage_format(plot.resource), ticks=(0, 1)),
        role="img",
        aria_label=description,
        height=_TIME_LABELS_Y + 5,
    )


def _busy_bands(series: TimelinePoints) -> Iterator[Element]:
    """Shade the times at which the aggressor used over half of its peak, unless that was most of the time."""
    threshold = max((value or 0.0 for value in series.usage), default=0.0) / 2
    busy = [value if (value or 0.0) > threshold else None for value in series.usage]
    if 2 * busy.count(None) < len(busy):
        return
    margin = _WIDTH / len(busy) / 2
    for run in _runs(series, busy, 1.0, 1):
        left, right = (100 * x / _WIDTH for x in (max(0.0, run[0][0] - margin), min(_WIDTH, run[-1][0] + margin)))
        top = _SIGNAL_PANEL[0]
        height = sum(_USAGE_PANEL) - _SIGNAL_PANEL[0]
        yield element("rect", "busy", x=f"{left:.1f}%", width=f"{right - left:.1f}%", y=top, height=height)


def _panel(
    series: TimelinePoints,
    lines: Mapping[str, Values],
    box: tuple[int, int],
    format_value: Callable[[float], str],
    ticks: Sequence[float],
) -> Iterator[Element]:
    _, height = box
    maximum = _axis_maximum(list(lines.values()))
    paths = []
    for name, values in lines.items():
        runs = list(_runs(series, values, maximum, height))
        if name == "usage":
            outlines = (f"M{run[0][0]} {height}L{_points(run)}V{height}" for run in runs)
            paths.append(element("path", name, d="".join(outlines)))
            continue
        paths.append(element("path", name, d="".join(f"M{_points(run)}" for run in runs if len(run) > 1)))
        if dots := "".join(f"M{_points(run)}h.01" for run in runs if len(run) == 1):
            paths.append(element("path", f"{name} dots", d=dots))
    return _frame(paths, box, maximum, format_value, ticks)


def _frame(
    paths: Iterable[Element],
    box: tuple[int, int],
    maximum: float,
    format_value: Callable[[float], str],
    ticks: Sequence[float] = _TICKS,
) -> Iterator[Element]:
    """Yield a panel's axis, and its paths stretched to the chart's width."""
    top, height = box
    for share in ticks:
        y = round(top + height * (1 - share))
        yield element("line", "grid", x1=0, x2="100%", y1=y, y2=y)
        yield element("text", "value", format_value(share * maximum) if share else "0", x=-6, y=y + 4)
    view_box = f"0 0 {_WIDTH} {height}"
    yield element("svg", "", *paths, y=top, width="100%", height=height, viewBox=view_box, preserveAspectRatio="none")


def _runs(series: TimelinePoints, values: Values, maximum: float, height: int) -> Iterator[list[tuple[float, float]]]:
    """Yield the coordinates of each stretch of consecutive values. Values above the axis are drawn at its top."""
    first = series.times[0]
    span = series.times[-1] - series.times[0]
    run: list[tuple[float, float]] = []
    previous = first
    for time, value in zip(series.times, values, strict=True):
        if run and (value is None or time - previous > series.max_gap_s):
            yield run
            run = []
        if value is not None:
            share = min(1.0, max(0.0, value / maximum))
            run.append((round(_WIDTH * (time - first) / span, 1), round(height * (1 - share), 1)))
        previous = time
    if run:
        yield run


def _points(run: Sequence[tuple[float, float]]) -> str:
    return " ".join(f"{x:g} {y:g}" for x, y in run)


def _axis_maximum(lines: Sequence[Values]) -> float:
    """Return a round upper end for an axis. A few extreme values do not flatten the rest."""
    top = 0.0
    for values in lines:
        if present := sorted(value for value in values if value is not None and value > 0):
            top = max(top, min(present[-1], 1.5 * present[math.ceil(0.97 * len(present)) - 1]))
    if not top:
        return 1.0
    power = 10.0 ** math.floor(math.log10(top))
    return next(step * power for step in (1, 1.2, 1.6, 2, 3, 4, 5, 6, 8, 10, 12) if step * power >= top)


def _usage_format(resource: str) -> Callable[[float], str]:
    def format_value(value: float) -> str:
        if resource == "cpu":
            return f"{value:g} {'core' if value == 1 else 'cores'}"
        if resource == "activations":
            return f"{value:g}"
        power = min(3, max(0, math.floor(math.log10(value) / 3)))
        return f"{value / 1000**power:g} {('B', 'kB', 'MB', 'GB')[power]}/s"

    return format_value


def draw_time_axis(
    first: float,
    last: float,
    bottom: int = sum(_USAGE_PANEL),
    top: int = _SIGNAL_PANEL[0],
) -> Iterator[Element]:
    """Yield grid lines and labels between two epoch times. They are in the reader's zone."""
    span = last - first
    days = 86_400 * math.ceil(span / _MAX_TIME_LABELS / 86_400)
    step = next((step for step in _TIME_STEPS_S if span / step <= _MAX_TIME_LABELS), days)
    offset = to_local(datetime.fromtimestamp(last, UTC)).utcoffset() or timedelta(0)
    offset_s = round(offset.total_seconds())
    start = math.ceil((first + offset_s) / step) * step - offset_s
    for number, seconds in enumerate(range(start, math.floor(last) + 1, step)):
        at = to_local(datetime.fromtimestamp(seconds, UTC))
        day = f"{at:%b} {at.day}"
        label = f"{at:%H:%M:%S}" if step < 60 else f"{at:%H:%M}"
        if at.time() == datetime.min.time():
            label = day
        elif number == 0 or step >= 86_400:
            label = f"{day} {label}"
        x = f"{100 * (seconds - first) / span:.2f}%"
        yield element("line", "grid", x1=x, x2=x, y1=top, y2=bottom + 4)
        yield element("text", "time", label, x=x, y=bottom + _TIME_LABELS_Y - sum(_USAGE_PANEL))
