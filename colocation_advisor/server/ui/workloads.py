"""The list of workloads, the page of one workload, and the evidence on one pair."""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Final
from xml.etree.ElementTree import Element

from litestar.exceptions import NotFoundException

from colocation_advisor.report.incidents import list_own_exits
from colocation_advisor.report.outline import (
    format_costs,
    group_pairs,
    measure_loss,
    outline_breakdown,
    sum_costs,
    sum_waiting,
)
from colocation_advisor.report.pair_wording import describe_checks, describe_evidence
from colocation_advisor.report.render.html import ESTIMATE_HELP, ESTIMATE_TITLE, collapse, render_block, render_costs
from colocation_advisor.report.render.markup import element
from colocation_advisor.report.render.plots import render_time_chart
from colocation_advisor.server.ui.classifier import render_classifier_scores
from colocation_advisor.server.ui.context import Content, Context, Row
from colocation_advisor.server.ui.incidents import list_incidents
from colocation_advisor.server.ui.listing import (
    MISSING,
    SHORT_PAGE,
    Cell,
    TitledTable,
    count_cell,
    is_selected,
    node_cell,
    render_details,
    render_listings,
    time_cell,
    workload_cell,
)
from colocation_advisor.server.ui.parts import (
    bullets,
    link_served_cluster,
    list_findings,
    note,
    panel,
    render_history,
    render_problems,
    render_risks,
    render_workload_usage,
    tiles,
)
from colocation_advisor.server.ui.placement import list_decisions
from colocation_advisor.server.ui.profile_plot import render_profile_plot
from diagnosis.findings.ranking import shorten_names
from diagnosis.findings.service_explanation import describe_workload
from diagnosis.findings.short_names import suggest_workloads
from featurestore.records.findings import Crowding, NoisyNeighbour
from featurestore.records.interference_classes import (
    CLASS_ORDER,
    InterferenceClass,
    count_classes,
    describe_classifier,
    describe_profile,
    expand_class,
    format_pressure,
    format_sensitivity,
    label_class,
    spell_class,
)
from featurestore.records.verdicts import Reason, Verdict
from pipeline.errors import ColocationError
from pipeline.formats import capitalize, format_change, format_cores, format_duration, format_lost
from pipeline.times import format_time

_VERDICT_ORDER: Final = (Verdict.SUSPECTED, Verdict.UNKNOWN, Verdict.CLEARED)


def render_workloads(context: Context) -> Content:
    """List the profiles, beginning with the noisy and sensitive workloads that lose or cost the most time."""
    suffered = group_pairs("victim", context.findings.supported)
    caused = group_pairs("aggressor", context.findings.supported)
    crowded_s = Counter[str]()
    for crowd in (each for each in context.findings.other_causes if isinstance(each, Crowding)):
        crowded_s.update({crowd.victim: crowd.request_s or 0.0})
    of_problems = {name for problem in context.findings.problems for name in problem.victims}
    roles = {"culprit": set(caused), "victim": {*suffered, *of_problems}}
    largest_s = max([*map(measure_loss, [*suffered.values(), *caused.values()]), *crowded_s.values()], default=0.0)
    profiles = {row["workload"]: row for row in context.rows("workload_summaries")}
    has_classes = any(row["interference_class"] != InterferenceClass.UNKNOWN for row in profiles.values())
    has_figures = any(row[name] is not None for row in profiles.values() for name in ("sensitivity", "pressure"))
    headers = []
    rows = []

    def rank(name: str) -> tuple[bool, float, int]:
        own_class = profiles[name]["interference_class"] or InterferenceClass.UNKNOWN
        is_ordinary = own_class in (InterferenceClass.NEUTRAL, InterferenceClass.UNKNOWN)
        return (
            is_ordinary,
            -measure_loss(suffered[name] + caused[name]) - crowded_s[name],
            CLASS_ORDER.index(own_class),
        )

    selected_class = context.query.get("class")
    operations = {row["workload"]: row for row in context.rows("operations")}
    listed: list[tuple[str, Cell, Row]] = []
    for name in sorted(profiles, key=rank):
        if not selected_class or profiles[name]["interference_class"] in expand_class(selected_class):
            functions = context.subjects.list_functions(name)
            cell = workload_cell(context, name)._replace(keywords=" ".join(functions))
            listed.append((name, cell, profiles[name]))
            below = filter(operations.__contains__, context.subjects.list_operations(name))
            listed += [("", cell._replace(text=f"↳ {each}", keywords=cell.text), operations[each]) for each in below]
    for name, cell, profile in listed:  # An operation has no name here, because the delays are its workload's.
        cells = {
            "Workload": cell,
            "Found as": Cell(" and ".join(role for role, names in roles.items() if name in names) or "-"),
            "Class": Cell(label_class(profile)),
            "#Sensitivity": _figure_cell(profile["sensitivity"], format_sensitivity),
            "#Pressure": _figure_cell(profile["pressure"], format_pressure),
            "#Delay from neighbours": _loss_cell(suffered[name], largest_s),
            "#Delay from crowding": _delay_cell(crowded_s[name], largest_s),
            "#Delay caused": _loss_cell(caused[name], largest_s),
            "Main resource": Cell(profile["dominant"] or "-"),
            "#CPU": _cores_cell(profile["cpu_cores"]),
            "#Memory": _memory_cell(profile["memory_bytes"]),
            "Checked": Cell("yes" if profile["assessed"] else (profile["reason"] or "no").replace("_", " ")),
        }
        if context.selection.is_restricted:  # Its snapshot lacks this column.
            del cells["Main resource"]
        if not any(crowded_s.values()):
            del cells["#Delay from crowding"]
        if not has_classes:
            del cells["Class"]
        if not has_figures:
            del cells["#Sensitivity"], cells["#Pressure"]
        headers = list(cells)
        rows.append(list(cells.values()))
    yield element("h1", "", "Workloads")
    if has_classes:
        yield from _render_classes(context, list(profiles.values()))
    shown = [profile for name, cell, profile in listed if name and is_selected([cell], context.query)]
    yield from render_profile_plot(shown, context.shorten)
    yield note(
        "A noisy workload slows its neighbours down by 5 % or more on average. A sensitive workload is slowed down"
        " that much by its neighbours. If a class is unknown, the workload's page says what is missing."
    )
    legend = (
        "Delays add up the extra time of all requests. They leave out waiting for callees, and causes within a"
        " workload."
    )
    if any(row[name] is not None for row in profiles.values() for name in ("cpu_cores", "memory_bytes")):
        legend += (
            " CPU and memory are what a busy pod uses (its 90th percentile), or what one run of a function uses."
        )
    yield note(legend)
    if profiles and not has_classes:
        yield from link_served_cluster(context, "No workload here has a class yet. See also the cluster ")
    empty = "No workload has this class." if profiles else "Profiles appear after the first training."
    yield from render_listings(context, TitledTable("Profiles", headers, rows, empty))


def _render_classes(context: Context, profiles: Sequence[Row]) -> Content:
    """Show the size of each class, links that filter by class, and the accuracy of the predictions."""
    counts = count_classes(profiles)
    yield tiles({capitalize(spell_class(name)): count for name, count in counts.items()})
    state = {name: context.query.get(name) for name in ("search", "table", "sort")}
    links: list[Element | str] = ["Show: "]
    selected = context.query.get("class")
    for name in (each for each in CLASS_ORDER if not counts.keys().isdisjoint(expand_class(each))):
        if name == selected:
            links += [element("strong", "", " or ".join(sorted(expand_class(name), reverse=True))), ", "]
        else:
            links += [context.link(name, "workloads", **state, **{"class": name}), ", "]
    yield element(
        "p", "", *links, context.link("all", "workloads", **state) if selected else element("strong", "", "all")
    )
    figures = context.snapshot.learning.get(context.cluster, {}).get("classifier", {})
    if figures and not context.selection.is_restricted:
        yield note(describe_classifier(figures))
        yield from render_classifier_scores(figures)


def render_workload(context: Context) -> Content:
    """Show who slows a workload and whom it slows, with its usage and its placement."""
    if context.query.get("name") == "":  # Grafana also links the empty cell of an incident without a culprit.
        yield from render_workloads(context)
        return
    name = context.require_workload("name")
    pods = context.rows("placements", function=name) or context.rows("placements", workload=name)
    decisions = [] if context.selection.is_restricted else [list_decisions(context, SHORT_PAGE, function=name)]
    if name not in context.names and not pods and not any(listing.rows for listing in decisions):
        advice = "Look for it under Workloads." if "/" in name else capitalize(suggest_workloads(name, context.names))
        raise NotFoundException(
            f"There is no such workload in cluster {context.cluster}. It may have been deleted, or it has"
            f" not been collected yet. {advice}"
        )
    yield element("h1", "", context.shorten(name))
    if (function := context.subjects.to_function(name)) not in (name, context.shorten(name)):
        yield note(f"Its runs are recorded as the function {function}.")
    as_victim, answer = _explain_range(context, name)
    suffered = [pair for pair in as_victim.findings.findings if pair.victim == name]
    history = render_history(context, name, [pair.aggressor for pair in suffered])
    yield from answer
    if as_victim.explained:
        yield history
    caused = [pair for pair in context.findings.findings if pair.aggressor == name]
    involved = [pair for pair in as_victim.findings.findings if name in (pair.victim, pair.aggressor)]
    other_causes = [finding for finding in as_victim.findings.other_causes if name == finding.victim]
    if not pods and context.table("placements").num_rows:
        yield element("p", "warning", "No pod of this workload is running. This page shows what was learned earlier.")
    yield from (element("p", "", line) for line in list_own_exits(context.incidents, name, context.names))
    if as_victim.explained:  # As in ``colocate findings --workload``, the small rest is only in the table.
        yield render_problems(as_victim)
    else:
        yield render_problems(context, [finding for finding in (*involved, *other_causes) if finding.is_current])
    if as_victim.findings.plan and (as_of := as_victim.findings.plan_as_of):
        yield note(f"The fixes are for the cluster as it was at {format_time(as_of)}.")
    if as_victim.explained and (to_others := [pair for pair in caused if pair.is_current and pair.victim != name]):
        yield note("It also harmed other workloads.")
        yield render_problems(context, to_others)
    yield from render_risks(context, [risk for risk in context.findings.risks if risk.workload == name])
    yield element("div", "columns", *render_workload_usage(context, name, explain_absence=False))
    if not as_victim.explained:
        yield history
    yield from _render_profile(context, name, suffered, caused)
    if not as_victim.explained:  # An answer has its own shares, which include the calls.
        yield element("div", "columns", *render_costs(context.findings, context.link_workload, name))
    incidents = [each for each in context.incidents if each.involves(name)]
    yield from render_details(
        context,
        _list_functions(context, name),
        _list_function_pairs(context, name),
        list_findings(context, "Who harms it", [*suffered, *other_causes]),
        list_findings(context, "Whom it harms", caused),
        list_incidents(context, "The incidents of this workload", incidents),
        _list_other_neighbours(context, name),
        _list_pods(pods),
        *decisions,
    )


def _explain_range(context: Context, name: str) -> tuple[Context, list[Element]]:
    """Return the context with only what harmed a workload in the chosen range, and the answer to show."""
    if not context.owns(name):
        may_ask = context.selection.time_range and not context.selection.is_restricted
        return context, [note("To see why it was slow in this range, clear the namespace above.")] if may_ask else []
    if context.selection.time_range is None:
        return context, [note("To see why it was slow at some time, choose a range above.")]
    try:
        context = context.explain_workload(name)
    except ColocationError:
        return context, [note("The stored latency cannot be read, so the table of calls and the facts are missing.")]
    breakdown = context.findings.breakdown
    assert breakdown is not None
    names = shorten_names(context.findings) | dict(context.names)
    details = list(map(render_block, outline_breakdown(breakdown, names).blocks))
    if breakdown.chart and breakdown.steps and len(breakdown.chart.layers) > 1:
        # Otherwise the page's chart of the latency shows the same.
        details.insert(1, render_time_chart(breakdown, names, "plot"))
    return context, [element("section", "panel", element("p", "lead", breakdown.summary), *details, id="why")]


def render_pair(context: Context) -> Content:
    """Explain the verdict on one victim and one aggressor."""
    victim = context.require_workload("victim")
    aggressor = context.require_workload("aggressor")
    pairs = [pair for pair in context.findings.findings if pair.victim == victim and pair.aggressor == aggressor]
    # A culprit is a finding before the next model knows it.
    has_no_estimate = bool(pairs) and all(pair.slowdown is None for pair in pairs)
    explanations: Sequence[Row] = ()
    if not (context.selection.is_restricted or has_no_estimate):
        # An operation has an estimate of its own.
        first, second = (context.query[role] for role in ("victim", "aggressor"))
        first = first if first in context.subjects.operations else victim
        second = second if second in context.subjects.operations else aggressor
        explanations = context.backend.explain(context.backend.get_snapshot(), first, second, context.cluster, None)
    elif not {victim, aggressor} <= context.names.keys():
        raise NotFoundException("There is no such pair in this namespace. A workload's page lists its neighbours.")
    yield element("h1", "", "Effect of ", context.link_workload(aggressor), " on ", context.link_workload(victim))
    yield render_problems(context, pairs)
    reasons = [pair.reason for pair in pairs if not pair.is_withdrawn]
    if has_no_estimate and reasons:
        yield panel("Verdict: found", note(f"{capitalize(Reason(reasons[0]).explanation)}."))
    elif context.selection.is_restricted:
        for row in context.rows("pairs", victim=victim, aggressor=aggressor, node_type=""):
            yield panel(f"Verdict: {row['verdict']}", note(f"{capitalize(Reason(row['reason']).explanation)}."))
    for explanation in explanations:
        node_type = f" on node type {explanation['node_type']}" if explanation["node_type"] else ""
        label = "Before the fix" if pairs and all(pair.is_solved for pair in pairs) else "Result"
        result = element("p", "", f"{label}: {context.shorten_text(explanation['summary'])}.")
        details = element("div", "", *_render_explanation(context, explanation))
        if pairs:  # What was measured is above, and can differ.
            details.insert(0, note(ESTIMATE_HELP))
            details = collapse(ESTIMATE_TITLE, details)
        yield panel(f"Verdict{node_type}: {explanation['verdict']}", result, details)


def _render_explanation(context: Context, explanation: Row) -> Content:
    yield element("p", "", f"{capitalize(explanation['meaning'])}.")
    sections = {
        "Evidence": list(describe_evidence(explanation)),
        "Checks": list(describe_checks(explanation)),
        "To improve the estimate": explanation["missing"],
    }
    for title, sentences in sections.items():
        if sentences:
            yield element("h3", "", title)
            yield bullets(map(context.shorten_text, sentences))


def _render_profile(
    context: Context, name: str, suffered: Sequence[NoisyNeighbour], caused: Sequence[NoisyNeighbour]
) -> Content:
    figures = {
        "Delay from named neighbours": format_costs(suffered),
        "Total delay caused": _format_total(sum_costs(caused)),
        "Waiting caused, over all pods": _format_total(sum_waiting(caused)),
    }
    for profile in context.rows("workload_summaries", workload=name):
        if checked := describe_workload(profile):
            yield note(f"{capitalize(checked)}.")
        estimate = element("div", "", note(f"{capitalize(describe_profile(profile))}."), note(ESTIMATE_HELP))
        label = label_class({**profile, "interference_class": spell_class(profile["interference_class"])})
        yield collapse(f"Class: {label}", estimate)
        figures["Main resource"] = profile["dominant"] or "-"
        cpu_label = "CPU of an activation" if profile["signal"] == "activations" else "CPU, 90th percentile"
        figures[cpu_label] = _cores_cell(profile["cpu_cores"]).text
        figures["Memory" if profile["signal"] == "activations" else "Memory, 90th percentile"] = _memory_cell(
            profile["memory_bytes"]
        ).text
        figures["Network usage"] = profile["network"] or "-"
        figures["Disk usage"] = profile["disk"] or "-"
    yield tiles({label: value for label, value in figures.items() if value != "-"})


def _list_functions(context: Context, workload: str) -> TitledTable:
    names = context.subjects.list_operations(workload)
    medians = {row["function"]: row["p50_ms"] for row in context.rows("functions", node_type="")} if names else {}
    rows = [
        [
            Cell(row["workload"]),
            Cell(label_class(row)),
            _figure_cell(row["sensitivity"], format_sensitivity),
            _figure_cell(row["pressure"], format_pressure),
            count_cell(round(row["requests"] or 0)),
            _figure_cell(medians.get(row["workload"]), lambda ms: format_duration(ms / 1000)),
        ]
        for row in context.rows("operations")
        if row["workload"] in names
    ]
    headers = ("Function", "Class", "#Sensitivity", "#Pressure", "#Runs", "#Median")
    return TitledTable("Functions", headers, rows, page_size=SHORT_PAGE)


def _list_function_pairs(context: Context, workload: str) -> TitledTable:
    names = set(context.subjects.list_operations(workload))
    rows = []
    for pair in context.rows("operation_pairs", verdict=Verdict.FOUND, node_type="") if names else ():
        sides = {role: pair[role] for role in ("victim", "aggressor")}
        if not names.isdisjoint(sides.values()):
            link = {role: _name_in_link(context, name, workload) for role, name in sides.items()}
            slowdown = Cell(format_change(pair["slowdown"]), pair["slowdown"], link=("pair", link))
            rows.append([*(Cell(context.shorten(name)) for name in sides.values()), slowdown])
    headers = ("Victim", "Culprit", "#Slowdown")
    return TitledTable("Slowdowns of and by its functions", headers, rows, page_size=SHORT_PAGE)


def _name_in_link(context: Context, name: str, workload: str) -> str:
    """Replace an ambiguous function by one of its workloads, which is `workload` if possible."""
    if len(context.subjects.list_matches(name, context.names)) <= 1:
        return name
    owners = context.subjects.list_owners(name)
    return workload if workload in owners else owners[0]


def _list_other_neighbours(context: Context, victim: str) -> TitledTable:
    pairs = context.rows("pairs", victim=victim, node_type="")
    accused = {finding.aggressor for finding in context.findings.findings if finding.victim == victim}
    pairs = [pair for pair in pairs if pair["aggressor"] not in accused]
    pairs = [pair for pair in pairs if pair["activations"] and pair["verdict"] in _VERDICT_ORDER]
    rows = []
    for pair in sorted(pairs, key=lambda pair: _VERDICT_ORDER.index(pair["verdict"])):
        verdict = Cell(pair["verdict"], link=("pair", {"victim": victim, "aggressor": pair["aggressor"]}))
        rows.append([workload_cell(context, pair["aggressor"]), verdict, Cell(Reason(pair["reason"]).explanation)])
    return TitledTable("Other neighbours", ("Neighbour", "Verdict", "Why"), rows, page_size=SHORT_PAGE)


def _list_pods(pods: Sequence[Row]) -> TitledTable:
    rows = [
        [Cell(pod["pod"]), node_cell(pod["node"]), _cores_cell(pod["cpu_request_cores"]), time_cell(pod["started"])]
        for pod in pods
    ]
    return TitledTable("Pods", ("Pod", "Node", "#CPU request", "#Started"), rows, page_size=SHORT_PAGE)


def _format_total(lost_s: float) -> str:
    return format_lost(lost_s) if lost_s else "-"


def _loss_cell(pairs: Sequence[NoisyNeighbour], largest_s: float) -> Cell:
    lost_s = measure_loss(pairs)
    return Cell(format_costs(pairs), lost_s, share=lost_s / largest_s) if lost_s else MISSING


def _delay_cell(lost_s: float, largest_s: float) -> Cell:
    return Cell(format_lost(lost_s), lost_s, share=lost_s / largest_s) if lost_s else MISSING


def _figure_cell(value: float | None, format_value: Callable[[float], str]) -> Cell:
    return MISSING if value is None else Cell(format_value(value), value)


def _cores_cell(cores: float | None) -> Cell:
    return MISSING if cores is None else Cell(format_cores(cores), cores)


def _memory_cell(size: float | None) -> Cell:
    return MISSING if size is None else Cell(f"{size / 2**20:,.0f} MiB", size)
