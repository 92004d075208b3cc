"""Assemble panels and template variables into a dashboard."""

from collections.abc import Iterable, Sequence
from typing import Final

from grafana_foundation_sdk.builders import dashboard as builders
from grafana_foundation_sdk.cog.builder import Builder
from grafana_foundation_sdk.models.dashboard import (
    Dashboard,
    DashboardLinkType,
    Panel,
    VariableModel,
    VariableOption,
    VariableRefresh,
    VariableSort,
)

from dashboards.panels import DATA_SOURCE, select_job

#: Selects the clusters of `cluster_variable`.
CLUSTER: Final = 'cluster=~"$cluster"'
NO_MODEL: Final = "There is no model yet. Run colocate doctor."
NO_POD: Final = "The webhook has seen no new pod."

#: The chart replaces this address of the web UI.
_UI: Final = "http://localhost:8080"
_TAG: Final = "colocation"
_ALL: Final = ".*"

Section = tuple[str, Sequence[Builder[Panel]]]


def build_dashboard(
    name: str,
    description: str,
    variables: Iterable[Builder[VariableModel]],
    *sections: Section,
    page: str,
    since: str = "now-6h",
) -> Dashboard:
    """Build a dashboard from sections, each a row title with its panels.

    `page` is the path of the same subject in the web UI, and `since` starts the default time range.
    """
    builder = (
        builders.Dashboard(f"Co-location: {name}").uid(f"colocation-{name}").description(description).tags([_TAG])
    )
    builder.readonly().refresh("1m").time(since, "now").timezone("browser")
    builder.link(
        builders.DashboardLink("Co-location")
        .type(DashboardLinkType.DASHBOARDS)
        .tags([_TAG])
        .include_vars(True)
        .keep_time(True)
    )
    builder.link(
        builders.DashboardLink("Web UI").type(DashboardLinkType.LINK).url("${ui:raw}" + page).target_blank(True)
    )
    builder.with_variable(builders.DatasourceVariable("datasource").label("data source").type("prometheus"))
    for variable in variables:
        builder.with_variable(variable)
    address = builders.TextBoxVariable("ui").label("web UI").default_value(_UI)
    builder.with_variable(address.current(VariableOption(text=_UI, value=_UI)))
    for title, panels in sections:
        builder.with_row(builders.Row(title))
        for panel in panels:
            builder.with_panel(panel)
    dashboard = builder.build()
    for number, item in enumerate(dashboard.panels or (), 1):
        item.id_val = number
    return dashboard


def query_variable(name: str, query: str, regex: str = "") -> Builder[VariableModel]:
    """Create a multi-value variable from a ``label_values(METRIC, LABEL)`` query; the default is All."""
    variable = builders.QueryVariable(name).query(select_job(query)).datasource(DATA_SOURCE)
    variable.multi(True).include_all(True)
    variable.all_value(_ALL).refresh(VariableRefresh.ON_TIME_RANGE_CHANGED).sort(VariableSort.ALPHABETICAL_ASC)
    variable.current(VariableOption(selected=True, text=["All"], value=["$__all"]))
    return variable.regex(regex) if regex else variable


def single_value_variable(name: str, query: str) -> Builder[VariableModel]:
    """Create a variable that selects exactly one result of a ``label_values(METRIC, LABEL)`` query."""
    variable = builders.QueryVariable(name).query(select_job(query)).datasource(DATA_SOURCE)
    return variable.refresh(VariableRefresh.ON_TIME_RANGE_CHANGED).sort(VariableSort.ALPHABETICAL_ASC)


def cluster_variable() -> Builder[VariableModel]:
    """Create the variable that selects clusters."""
    return query_variable("cluster", "label_values(colocation_cluster_info, cluster)")


def namespace_variable(metric: str, label: str) -> Builder[VariableModel]:
    """Create the variable that selects namespaces, the first segment of the names in a metric's label."""
    query = f'label_values({metric}{{cluster=~"$cluster"}}, {label})'
    return query_variable("namespace", query, regex="/^([^/]+)/")
