"""The interactive charts. The server sends their data and their legends, and ``static/charts.js`` draws them."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Final, Literal
from xml.etree.ElementTree import Element

import msgspec

from colocation_advisor.report import wording
from colocation_advisor.report.incidents import (
    DISRUPTION_VERBS,
    describe_peak,
    describe_shortage,
    format_usage,
    scale_plot,
)
from colocation_advisor.report.render.markup import element
from colocation_advisor.report.render.plots import MAX_VICTIM_ROWS, Values
from colocation_advisor.server.ui.context import Context
from diagnosis.findings.pair_plots import PairPlot
from featurestore.records.incidents import NO_POD, OTHER_PODS, Incident, SharedResource
from featurestore.store.reads.timelines import MAX_REPLICAS, OTHERS, Timeline, Usage
from pipeline.formats import format_cores, format_mebibytes
from pipeline.objects.revisions import Rollout

_MAX_MARKS: Final = 200
_PALETTE: Final = [f"--series-{number}" for number in range(1, 6)]
_SIGNAL_UNITS: Final = {
    "errors": ("%", 0.01),
    "waiting": ("%", 0.01),
    "slow_requests": ("%", 0.01),
    "failed probes": ("", 1),
}
_USAGE_UNITS: Final = {
    "cpu": ("cores", 1),
    **dict.fromkeys(("memory", "disk_space"), ("GiB", 2**30)),
    **dict.fromkeys(("disk", "network"), ("MiB/s", 2**20)),
}


class _Line(msgspec.Struct):
    """A series. Bands are stacked in their order, and a colour is the name of a CSS variable."""

    label: str
    colour: str
    values: Values
    style: Literal["line", "thin", "dashed", "dotted", "band"] = "line"


class _Mark(msgspec.Struct):
    at: float
    label: str
    colour: str = "--bad"


def _choose_colours(names: Iterable[str]) -> dict[str, str]:
    """Give the palette's colours to the first names, and grey to the others."""
    colours = defaultdict(lambda: "--usage", {OTHERS: "--usage", OTHER_PODS: "--usage", NO_POD: "--line"})
    workloads = [name for name in dict.fromkeys(names) if name not in colours]
    colours.update(zip(workloads, _PALETTE, strict=False))
    return colours


def render_trend(context: Context, lost_s: Mapping[int, float]) -> Element:
    """Draw the time lost by hour, whose start is in epoch seconds. Gaps stay empty."""
    times = range(min(lost_s), max(lost_s) + 1, 3600)
    line = _Line("Delay", "--together", [lost_s.get(hour) for hour in times])
    description = "Delay from noisy neighbours in each hour, summed over all requests"
    marks = _list_marks(context, times)
    chart = _draw(description, times, [line], wording.choose_time_unit(max(lost_s.values())), marks)
    caption = element("figcaption", "key quiet", description, *_explain_marks(marks))
    return element("figure", "plot sets-range", chart, caption)


def render_timeline(context: Context, timeline: Timeline, workload: str, *, is_throttled: bool) -> Element:
    """Draw the latency of each replica, if there is any, above the throttling or the neighbours' CPU usage."""
    figure = element("figure", "plot sets-range")
    marks = _list_marks(context, timeline.times, workload=workload) + _mark_rollouts(timeline.rollouts)
    time_range = context.selection.time_range
    if time_range and timeline.times[0] < time_range.since.timestamp() <= timeline.times[-1]:
        marks.append(_Mark(time_range.since.timestamp(), "Start of the range", "--quiet"))
    if any(timeline.latency_s):
        replicas = timeline.replicas if len(timeline.replicas) > 1 else {}
        colours = _choose_colours(replicas)
        lines = [_Line(name, colours[name], values, "thin") for name, values in replicas.items()]
        lines.insert(0, _Line("Mean latency", "--ink", timeline.latency_s))
        legend = element("p", "key", *map(_explain_line, lines))
        if len(replicas) == MAX_REPLICAS:
            legend.append(element("em", "", f"At most {MAX_REPLICAS} replicas are drawn."))
        chart = _draw("Latency by replica", timeline.times, lines, _choose_unit("latency", lines), marks)
        figure.extend([chart, legend])
    if is_throttled:
        line = _Line("Share of CPU periods in which a pod was throttled", "--series-0", timeline.throttled, "band")
        figure.append(_draw(line.label, timeline.times, [line], ("%", 0.01), marks))
        keys = [_explain_line(line)]
    else:
        bands = _list_bands(context, timeline.cpu_cores)
        if bands:
            figure.append(_draw("CPU usage by workload", timeline.times, bands, _USAGE_UNITS["cpu"], marks))
        keys = _link_bands(context, timeline.cpu_cores, bands)
        keys.append(element("em", "quiet", "CPU usage is added up over all nodes that run this workload."))
    figure.append(element("figcaption", "key", *keys, *_explain_marks(marks)))
    return figure


def render_usage(
    context: Context,
    usage: Usage,
    resource: SharedResource,
    *,
    node: str = "",
    workload: str = "",
    proposed: Mapping[str, float] | None = None,
) -> Element:
    """Draw the usage of a node or a workload against its request, its capacity or limit, and `proposed` totals."""
    if not usage.layers:
        return element("p", "quiet", f"Its {resource.label} usage was not measured in this range.")
    if node:
        lines = _list_bands(context, usage.layers, OTHER_PODS)
        keys = _link_bands(context, usage.layers, lines)
    else:
        lines = [_Line("Busiest pod", "--series-5", usage.layers[workload], "band")]
        keys = [_explain_line(lines[0])]
    levels = [
        _Line("request", "--ink", usage.request, "dashed"),
        _Line("capacity" if node else "limit", "--bad", usage.ceiling, "dotted"),
    ]
    for setting in ("request", "limit"):
        amount = (proposed or {}).get(f"{resource}_{setting}")
        if amount:
            levels.append(_Line(f"proposed {setting}", "--good", [amount] * len(usage.times)))
    format_amount = format_usage if node else _format_quantity
    for level in levels:
        known = [value for value in level.values if value is not None]
        if any(known):
            lines.append(level)
            label = f"{level.label} {format_amount(known[-1], resource)}"
            if node and level.values is usage.request:  # The last window can lack pods; the page has the total.
                label = "sum of the requests"
            keys.append(_explain_line(level, label))
        elif known and resource is SharedResource.CPU:  # cAdvisor reports the same weight for 0m to 2m.
            keys.append(element("em", "quiet", f"no {level.label} above 2m"))
        else:
            keys.append(element("em", "quiet", f"no {level.label}" if known else f"no {level.label} known"))
    unit = _USAGE_UNITS[resource]
    if resource is SharedResource.MEMORY and not node:
        unit = ("MiB", 2**20)
    marks = _list_marks(context, usage.times, node, workload) + _mark_rollouts(usage.rollouts)
    chart = _draw(f"Used {resource.label} against the request", usage.times, lines, unit, marks)
    return element("figure", "plot sets-range", chart, element("figcaption", "key", *keys, *_explain_marks(marks)))


def _format_quantity(amount: float, resource: SharedResource) -> str:
    """Format cores or bytes as a manifest and the plan do: "250m", "2304Mi"."""
    return format_cores(amount) if resource is SharedResource.CPU else format_mebibytes(amount)


def render_incident(context: Context, incident: Incident) -> Element | None:
    """Draw the node's usage stacked by workload with its capacity, and below it the victims' harm."""
    plot = incident.plot
    resource = incident.resource
    if plot is None or resource is None:
        return None
    plot = scale_plot(plot, resource)
    roles = {victim.workload: " (victim)" for victim in incident.victims}
    roles |= {suspect.workload: " (suspect)" for suspect in incident.suspects}
    roles |= {culprit.workload: " (culprit)" for culprit in incident.culprits}
    lines = _list_bands(context, plot.usage)
    for name, line in zip(plot.usage, lines, strict=True):
        line.label += roles.get(name, "")
        if line.colour == "--series-0" and not incident.culprits:  # That colour accuses.
            line.colour = "--quiet"
    legend = element("p", "key", *map(_explain_line, reversed(lines)))
    if plot.capacity:
        label = "full at" if resource in ("disk", "disk_space") else "capacity"
        lines.append(_Line(label, "--ink", [plot.capacity] * len(plot.times), "dashed"))
        legend.append(element("span", "capacity", f"{label} {format_usage(plot.capacity, resource)}"))
    marks = []
    verbs = set()
    for victim in incident.victims:
        for disruption in victim.disruptions:
            verb = DISRUPTION_VERBS[disruption.harm]
            verbs.add(verb)
            marks.append(_Mark(disruption.at.timestamp(), f"{context.shorten(victim.workload)} was {verb}"))
    if not marks:
        verbs.add("first and last harm")
        marks = [_Mark(incident.start.timestamp(), "First harm"), _Mark(incident.last_seen.timestamp(), "Last harm")]
    legend.extend([element("span", "mark bad", verb) for verb in sorted(verbs)])
    if peak := describe_peak(plot, resource):
        legend.append(element("strong", "", peak))
    title = f"{'Added' if resource == 'disk_space' else 'Used'} {resource.label} on {incident.node}"
    unit = ("%", 0.01) if resource is SharedResource.DISK else _USAGE_UNITS.get(resource, ("", 1))
    chart = _draw(title, plot.times, lines, unit, marks)
    figure = element("figure", "plot", element("p", "lead", title), chart, legend)
    for harm in plot.harm[:MAX_VICTIM_ROWS]:
        title = f"{context.shorten(harm.workload)}: {harm.measure}"
        lines = [_Line(title, "--ink", harm.values)]
        chart = _draw(title, plot.times, lines, _choose_unit(harm.measure, lines), marks, height=120)
        figure.extend([element("p", "lead", title), chart])
    return figure


def render_excerpt(plot: PairPlot, description: str) -> Element:
    """Draw the timeline that was saved with a finding."""
    series = plot.timeline
    gaps = [before + 1 for before, after in pairwise(series.times) if after - before > series.max_gap_s]
    times = sorted(series.times + gaps)

    def align(values: Values) -> Values:
        return list(map(dict(zip(series.times, values, strict=True)).get, times))

    lines = [
        _Line("Elsewhere", "--elsewhere", align(series.elsewhere)),
        _Line("Next to it", "--together", align(series.together)),
    ]
    charts = element("div", "excerpt", _draw(description, times, lines, _choose_unit(plot.signal, lines), height=150))
    if any(series.usage):
        usage = _Line("The culprit's usage", "--usage", align(series.usage), "band")
        charts.append(_draw(usage.label, times, [usage], _USAGE_UNITS.get(plot.resource, ("", 1)), height=120))
    return charts


def _choose_unit(signal: str, lines: Sequence[_Line]) -> tuple[str, float]:
    largest = max(value or 0.0 for line in lines for value in line.values)
    return _SIGNAL_UNITS.get(signal) or wording.choose_time_unit(largest)


def _list_bands(context: Context, usage: Mapping[str, Values], rest: str = "") -> list[_Line]:
    """Return a band for each workload. The worst aggressor and its victim have the colours of the map."""
    if not rest:
        rest = "other namespaces and remaining pods" if context.selection.is_restricted else OTHER_PODS
    labels = context.names | {OTHERS: rest, OTHER_PODS: rest}
    worst = next((pair for pair in context.findings.findings if pair.aggressor in usage), None)
    if worst:
        colours = _choose_colours([worst.victim, *sorted(usage.keys() - {worst.aggressor})])
        colours[worst.aggressor] = "--series-0"
    else:
        colours = _choose_colours(sorted(usage))
    return [_Line(labels.get(name, name), colours[name], values, "band") for name, values in usage.items()]


def _link_bands(context: Context, names: Iterable[str], bands: Sequence[_Line]) -> list[Element]:
    links = [context.link_workload(name) if name in context.names else None for name in names]
    return list(map(_explain_line, bands, links, strict=False))


def _list_marks(context: Context, times: Sequence[float], node: str = "", workload: str = "") -> list[_Mark]:
    """Return the incidents and fixes of a node, of a workload, or of all. The last time starts a step."""
    marks = []
    for incident in context.incidents:
        is_involved = incident.involves(workload) if workload else not incident.concerns_one_pod
        if is_involved and node in ("", incident.node):
            marks.append(_Mark(incident.start.timestamp(), describe_shortage(incident)))
    unsolved = {each.id for each in context.findings.problems if not each.state.is_proven or each.needs_action}
    for finding in context.findings.all_causes:
        subject = finding.subject
        # A fix for only some victims is marked in their own charts.
        is_solved = finding.is_solved and (finding.problem_id not in unsolved or workload == subject.victim)
        is_involved = node in ("", subject.node) and workload in ("", subject.victim, subject.aggressor)
        if finding.receipt and is_solved and is_involved:
            label = f"Fix for {context.shorten(subject.victim) or subject.node}. {finding.receipt.description}"
            marks.append(_Mark(finding.receipt.at.timestamp(), label, "--good"))
    end = 2 * times[-1] - times[-2]
    return [mark for mark in marks if times[0] <= mark.at <= end]


def _mark_rollouts(rollouts: Iterable[Rollout]) -> list[_Mark]:
    return [_Mark(each.start_s, f"Rollout of revision {each.revision}", "--fair") for each in rollouts]


def _explain_marks(marks: Sequence[_Mark]) -> list[Element]:
    colours = {mark.colour for mark in marks}
    labels = {"bad": "incident", "good": "fixed from here", "fair": "rollout", "quiet": "start of the range"}
    return [element("span", f"mark {tone}", label) for tone, label in labels.items() if f"--{tone}" in colours]


def _explain_line(line: _Line, label: Element | str | None = None) -> Element:
    return element("span", f"layer as-{line.style}", line.label if label is None else label, data_colour=line.colour)


def _draw(
    description: str,
    times: Sequence[float],
    lines: Sequence[_Line],
    unit: tuple[str, float],
    marks: Sequence[_Mark] = (),
    height: int = 180,
) -> Element:
    symbol, size = unit
    scaled = []
    for line in lines:
        values = [None if value is None else float(f"{value / size:.4g}") for value in line.values]
        scaled.append(msgspec.structs.replace(line, values=values))
    chart = {"times": list(times), "lines": scaled, "unit": symbol, "marks": marks[-_MAX_MARKS:], "height": height}
    return element("div", data_chart=msgspec.json.encode(chart).decode(), role="img", aria_label=description)
