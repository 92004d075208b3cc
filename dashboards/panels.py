"""Panel builders with the defaults that all dashboards share.

Queries are PromQL with Grafana variables. Every panel uses the data source that the dashboard's variable selects.
A panel's `empty` is the text that it shows instead of "No data".
"""

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple, Protocol, Self, TypeVar

from grafana_foundation_sdk.builders import common as common_builders
from grafana_foundation_sdk.builders import dashboard as builders
from grafana_foundation_sdk.builders import prometheus, stat, statetimeline, table, timeseries
from grafana_foundation_sdk.cog.builder import Builder
from grafana_foundation_sdk.models import common
from grafana_foundation_sdk.models.dashboard import (
    DashboardRegexMapOptions,
    DataSourceRef,
    DataTransformerConfig,
    DynamicConfigValue,
    FieldColorModeId,
    Panel,
    RegexMap,
    Threshold,
    ThresholdsMode,
    ValueMap,
    ValueMappingResult,
)
from grafana_foundation_sdk.models.prometheus import PromQueryFormat

#: The data source that a dashboard's variable chooses.
DATA_SOURCE = DataSourceRef(type_val="prometheus", uid="${datasource}")
#: Any pod can expose the advisor's metrics. The chart replaces this matcher with the advisor's job, as in the alerts.
ADVISOR_JOB = 'job=~".*"'

#: Table columns to hide: the query time and the labels that Prometheus adds.
_HIDDEN = ("Time", "__name__", "instance", "job")
#: The page of the web UI to which each column links.
_PAGES = {
    "victim": "workload",
    "aggressor": "workload",
    "workload": "workload",
    "function": "workload",
    "node": "node",
}
#: The headings of the labels whose names are not plain words.
_HEADINGS = {
    "aggressor": "culprit",
    "arm": "group",
    "dominant": "main resource",
    "interference_class": "class",
    "node_type": "node type",
    "signal": "measurement",
    "stream_job": "stream job",
}
#: The labels whose values are codes, such as ``slow_replica``.
_CODES = ("arm", "cause", "design", "harm", "method", "outcome", "reason", "resource", "signal", "state", "verdict")
#: The codes that need more than spaces instead of underscores.
_WORDS = {
    "cpu": "CPU",
    "cpu_limit": "CPU limit",
    "cpu_pressure": "CPU pressure",
    "io_pressure": "I/O pressure",
    "oom_kill": "killed for lack of memory",
    "held-out": "without advice",
    "advised": "with advice",
    "holdout": "by pod",
    "switchback": "by period",
}
#: A metric's name and its matchers.
_METRIC = re.compile(r"(colocation_\w+)(?:\{(.*?)\})?")
_SELECTOR = re.compile(r"(colocation_\w+(?:\{.*?\})?)(\[.*?\])?")


class Query(NamedTuple):
    """A PromQL expression and its legend, which is also its column name in a table."""

    expr: str
    legend: str = ""


def merge_replicas(expr: str, *by: str) -> str:
    """Wrap an expression so that identical series from several replicas count once."""
    return f"max by ({', '.join(by)}) ({expr})"


def select_job(expr: str) -> str:
    """Add `ADVISOR_JOB` to the selector of each metric in an expression."""

    def add_matcher(match: re.Match[str]) -> str:
        name, matchers = match.groups()
        if matchers:
            return f"{name}{{{ADVISOR_JOB}, {matchers}}}"
        return f"{name}{{{ADVISOR_JOB}}}"

    return _METRIC.sub(add_matcher, expr)


class _PanelBuilder(Protocol):
    def title(self, title: str) -> Self: ...
    def description(self, description: str) -> Self: ...
    def datasource(self, datasource: DataSourceRef) -> Self: ...
    def no_value(self, no_value: str) -> Self: ...
    def span(self, w: int) -> Self: ...
    def height(self, h: int) -> Self: ...


_P = TypeVar("_P", bound=_PanelBuilder)


def stat_panel(
    title: str, description: str, query: Query, *, empty: str, unit: str = "short", width: int = 4
) -> Builder[Panel]:
    """Create a panel that shows the current value of each series, with its legend if it has one."""
    panel = _configure(stat.Panel(), title, description, empty, width, 4).unit(unit)
    panel.color_mode(common.BigValueColorMode.NONE).graph_mode(common.BigValueGraphMode.NONE)
    if query.legend:
        panel.text_mode(common.BigValueTextMode.VALUE_AND_NAME)
    return panel.with_target(_target(query, 0).instant())


def interval_panel(
    title: str, description: str, estimate: str, low: str, high: str, *, empty: str, width: int = 12
) -> Builder[Panel]:
    """Create a line chart of a ratio, with its interval as a band and a line at zero, from three expressions."""
    panel = _configure(timeseries.Panel(), title, description, empty, width, 10).unit("percentunit")
    panel.legend(common_builders.VizLegendOptions().show_legend(True).placement(common.LegendPlacement.BOTTOM))
    panel.tooltip(common_builders.VizTooltipOptions().mode(common.TooltipDisplayMode.MULTI))
    panel.color_scheme(builders.FieldColor().mode(FieldColorModeId.FIXED).fixed_color("blue"))
    panel.line_width(0).fill_opacity(0).show_points(common.VisibilityMode.NEVER).axis_soft_min(0).axis_soft_max(0)
    panel.thresholds(_thresholds(Threshold(color="transparent"), Threshold(value=0, color="text")))
    panel.thresholds_style(common_builders.GraphThresholdsStyleConfig().mode(common.GraphThresholdsStyleMode.LINE))
    band = [DynamicConfigValue("custom.fillBelowTo", "lower bound"), DynamicConfigValue("custom.fillOpacity", 25)]
    panel.override_by_name("upper bound", band)
    panel.override_by_name("estimate", [DynamicConfigValue("custom.lineWidth", 2)])
    for index, query in enumerate(
        (Query(estimate, "estimate"), Query(high, "upper bound"), Query(low, "lower bound"))
    ):
        panel.with_target(_chart_target(query, index))
    return panel


def time_series_panel(
    title: str,
    description: str,
    *queries: Query,
    empty: str,
    unit: str = "short",
    width: int = 12,
    stacked: bool = False,
) -> Builder[Panel]:
    """Create a line chart; set `stacked` if the series add up to a total."""
    panel = _configure(timeseries.Panel(), title, description, empty, width, 8).unit(unit)
    panel.legend(common_builders.VizLegendOptions().show_legend(True).placement(common.LegendPlacement.BOTTOM))
    panel.fill_opacity(20 if stacked else 0).show_points(common.VisibilityMode.AUTO).line_width(1)
    if stacked:
        panel.stacking(common_builders.StackingConfig().mode(common.StackingMode.NORMAL))
    for index, query in enumerate(queries):
        panel.with_target(_chart_target(query, index))
    return panel


def table_panel(
    title: str,
    description: str,
    *queries: Query,
    empty: str,
    units: Mapping[str, str] | None = None,
    width: int = 12,
    height: int = 8,
) -> Builder[Panel]:
    """Create a table with one row per label set and one column per query; `units` is keyed by column.

    The first query's column sorts the rows, largest first. A query without a legend adds only its labels. The labels
    appear in the order of each query's first ``by`` clause.
    """
    panel = _configure(table.Panel(), title, description, empty, width, height)
    for index, query in enumerate(queries):
        panel.with_target(_target(query, index, as_table=True))
    names = {
        "Value" if len(queries) == 1 else f"Value #{_letter(index)}": query.legend
        for index, query in enumerate(queries)
    }
    panel.with_transformation(DataTransformerConfig("merge", options={}))
    unnamed = [key for key, name in names.items() if not name]
    hidden = dict.fromkeys((*_HIDDEN, *unnamed), True)
    labels = list(dict.fromkeys(label for query in queries for label in _list_labels(query)))
    headings = {label: _HEADINGS.get(label, "") for label in labels} | names
    organized = {
        "excludeByName": hidden,
        "indexByName": {column: index for index, column in enumerate(headings)},
        "renameByName": {column: heading for column, heading in headings.items() if heading},
    }
    panel.with_transformation(DataTransformerConfig("organize", options=organized))
    for column, unit in (units or {}).items():
        properties = [DynamicConfigValue("unit", unit)]
        if unit == "percentunit":
            properties.append(DynamicConfigValue("decimals", 1))
        panel.override_by_name(column, properties)
    _spell_out_codes(panel, labels)
    order = common_builders.TableSortByFieldState().display_name(queries[0].legend or "cluster")
    panel.sort_by([order.desc(bool(queries[0].legend))])
    _keep_cells_empty(panel)
    _link_names(panel, labels)
    return panel


def _list_labels(query: Query) -> list[str]:
    clause: str = re.findall(r" by \((.*?)\)", query.expr)[0]
    return clause.split(", ")


def _spell_out_codes(panel: table.Panel, labels: Sequence[str]) -> None:
    words = ValueMap({code: ValueMappingResult(text=text) for code, text in _WORDS.items()})
    spaces = RegexMap(DashboardRegexMapOptions("/_/g", ValueMappingResult(text=" ")))
    if columns := [_HEADINGS.get(label, label) for label in labels if label in _CODES]:
        panel.override_by_regexp(f"({'|'.join(columns)})", [DynamicConfigValue("mappings", [words, spaces])])


def _keep_cells_empty(panel: table.Panel) -> None:
    """Grafana would also put the text for an empty panel into each cell without a value."""
    panel.override_by_regexp(".*", [DynamicConfigValue("noValue", "-")])


def _link_names(panel: table.Panel, labels: Sequence[str]) -> None:
    parameters = "cluster=${__data.fields.cluster:percentencode}&name=${__value.raw:percentencode}"
    for column, page in _PAGES.items():
        if column in labels:
            link = {"title": f"Open this {page}", "url": f"${{ui:raw}}/ui/{page}?{parameters}", "targetBlank": True}
            panel.override_by_name(_HEADINGS.get(column, column), [DynamicConfigValue("links", [link])])


def heat_map_panel(
    title: str, description: str, query: Query, *, empty: str, row: str, column: str, unit: str, width: int = 24
) -> Builder[Panel]:
    """Create a heat map of the latest values, with the labels `row` and `column` as its axes."""
    panel = _configure(table.Panel(), title, description, empty, width, 12).unit(unit)
    panel.with_target(_target(query, 0, as_table=True))
    grouped = {"columnField": column, "rowField": row, "valueField": "Value", "emptyValue": "null"}
    panel.with_transformation(DataTransformerConfig("groupingToMatrix", options=grouped))
    panel.color_scheme(builders.FieldColor().mode(FieldColorModeId.CONTINUOUS_YL_RD)).min(0)
    coloured = DynamicConfigValue("custom.cellOptions", {"type": "color-background", "mode": "gradient"})
    panel.override_by_field_type("number", [coloured])
    panel.sort_by([common_builders.TableSortByFieldState().display_name(f"{row}\\{column}")])
    _keep_cells_empty(panel)
    return panel


def state_timeline_panel(
    title: str, description: str, query: Query, names: Sequence[tuple[str, str]], *, empty: str, width: int = 24
) -> Builder[Panel]:
    """Create a state timeline; `names` gives the label and colour of the values 0, 1, 2 and so on."""
    panel = _configure(statetimeline.Panel(), title, description, empty, width, 9).merge_values(True)
    labels = {
        str(index): ValueMappingResult(text=label, color=colour, index=index)
        for index, (label, colour) in enumerate(names)
    }
    panel.mappings([ValueMap(labels)]).show_value(common.VisibilityMode.AUTO)
    return panel.with_target(_chart_target(query, 0))


def _configure(panel: _P, title: str, description: str, empty: str, width: int, height: int) -> _P:
    panel.title(title).description(description).no_value(empty)
    return panel.datasource(DATA_SOURCE).span(width).height(height)


def _thresholds(*steps: Threshold) -> builders.ThresholdsConfig:
    return builders.ThresholdsConfig().mode(ThresholdsMode.ABSOLUTE).steps(list(steps))


def _target(query: Query, index: int, *, as_table: bool = False) -> prometheus.Dataquery:
    target = prometheus.Dataquery().expr(select_job(query.expr)).ref_id(_letter(index)).datasource(DATA_SOURCE)
    if as_table:
        return target.instant().format(PromQueryFormat.TABLE)
    return target.range().legend_format(query.legend or "__auto")


def _chart_target(query: Query, index: int) -> prometheus.Dataquery:
    """Create a chart's query, which looks one step ahead if it has no point.

    Grafana ends a range at a multiple of the step, so new data would otherwise be called missing for up to a step.
    """

    def look_ahead(match: re.Match[str]) -> str:
        selector, window = match.groups()
        if window:
            return f"{selector}{window} offset -$__interval"
        return f"last_over_time({selector}[$__interval] offset -$__interval)"

    ahead = _SELECTOR.sub(look_ahead, query.expr)
    return _target(Query(f"({query.expr}) or on () ({ahead})", query.legend), index)


def _letter(index: int) -> str:
    return chr(ord("A") + index)
