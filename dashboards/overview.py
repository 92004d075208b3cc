"""The overview dashboard: node load, hot spots and the health of the pipeline."""

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import build_dashboard, cluster_variable, node_variable
from dashboards.panels import Query, merge_replicas, stat_panel, table_panel, time_series_panel
from dashboards.recommendations import harm_avoided_panel

_CLUSTER = 'cluster=~"$cluster"'
_NODES = f'{_CLUSTER}, node=~"$node"'
_READY, _UNAVAILABLE = ', state="ready"', ', state!="ready"'
_NODE = ("cluster", "node")
_USED, _ALLOCATABLE = "colocation_node_cpu_used_cores", "colocation_node_cpu_allocatable_cores"
_CPU = merge_replicas(f"{_USED}{{{_NODES}}} / {_ALLOCATABLE}{{{_NODES}}}", *_NODE)
_MEMORY = merge_replicas(
    f"colocation_node_memory_used_bytes{{{_NODES}}} / colocation_node_memory_allocatable_bytes{{{_NODES}}}", *_NODE
)
_RUNNING = merge_replicas(f"colocation_node_running_activations{{{_NODES}}}", *_NODE)
_ATTRIBUTED = merge_replicas(f"colocation_attributed_activations{{{_CLUSTER}}}", "cluster", "method")
_FAILING = merge_replicas(f"colocation_source_failing{{{_CLUSTER}}}", "cluster", "source", "reason")
_SOURCE = "{{cluster}} {{source}}"


def _nodes(matchers: str = "") -> str:
    return merge_replicas(f"colocation_nodes{{{_CLUSTER}{matchers}}}", "cluster", "node_type", "state")


def _source(expr: str) -> str:
    return merge_replicas(f"colocation_source_{expr}", "cluster", "source")


def overview() -> Dashboard:
    """Build the dashboard."""
    nodes = (
        stat_panel("Ready nodes", "Nodes that are ready and schedulable.", Query(f"sum({_nodes(_READY)})")),
        stat_panel(
            "Unavailable nodes",
            "Nodes that are not ready or are cordoned.",
            Query(f"sum({_nodes(_UNAVAILABLE)}) or vector(0)"),
        ),
        stat_panel(
            "Hot nodes",
            "Nodes that use more than 80 % of their allocatable CPU or memory.",
            Query(f"count({_CPU} > 0.8 or {_MEMORY} > 0.8) or vector(0)"),
        ),
        stat_panel(
            "CPU utilisation",
            "Used CPU of the selected nodes as a fraction of allocatable CPU.",
            Query(
                f"sum({merge_replicas(f'{_USED}{{{_NODES}}}', *_NODE)})"
                f" / sum({merge_replicas(f'{_ALLOCATABLE}{{{_NODES}}}', *_NODE)})"
            ),
            unit="percentunit",
        ),
        stat_panel(
            "Failing sources",
            "Sources whose last collection failed or was partial.",
            Query(f"sum({_FAILING}) or vector(0)"),
        ),
        stat_panel(
            "Snapshot age",
            "Age of the snapshot that recommendations are based on.",
            Query("max(colocation_snapshot_age_seconds)"),
            unit="s",
        ),
        time_series_panel(
            "CPU by node", "The ten most loaded nodes.", Query(f"topk(10, {_CPU})", "{{node}}"), unit="percentunit"
        ),
        time_series_panel(
            "Memory by node",
            "The ten nodes with the highest memory utilisation.",
            Query(f"topk(10, {_MEMORY})", "{{node}}"),
            unit="percentunit",
        ),
        table_panel(
            "Hot spots",
            "The ten most loaded nodes and their concurrent activations.",
            Query(f"topk(10, {_CPU})", "CPU"),
            Query(f"{_MEMORY} and topk(10, {_CPU})", "memory"),
            Query(f"{_RUNNING} and topk(10, {_CPU})", "running"),
            units={"CPU": "percentunit", "memory": "percentunit"},
        ),
        time_series_panel(
            "Concurrent activations",
            "Mean number of running activations; top ten nodes.",
            Query(f"topk(10, {_RUNNING})", "{{node}}"),
        ),
        time_series_panel(
            "Nodes by type and state",
            "Nodes of one type have the same hardware.",
            Query(f"sum by (node_type, state) ({_nodes()})", "{{node_type}} {{state}}"),
            stacked=True,
        ),
        table_panel(
            "Active models",
            "The active model of each cluster.",
            Query(merge_replicas(f"colocation_model_info{{{_CLUSTER}}}", "cluster", "model"), ""),
        ),
    )
    pipeline = (
        time_series_panel(
            "Time since last success",
            "Time since each source was last collected successfully.",
            Query(f"time() - {_source(f'last_success_timestamp_seconds{{{_CLUSTER}}}')}", _SOURCE),
            unit="s",
        ),
        time_series_panel(
            "Lag",
            "Age of the newest data from each source.",
            Query(_source(f"lag_seconds{{{_CLUSTER}}}"), _SOURCE),
            unit="s",
        ),
        time_series_panel(
            "Collected rows",
            "Rows per second, by source.",
            Query(
                merge_replicas(
                    f"rate(colocation_source_rows_total{{{_CLUSTER}}}[$__rate_interval])", "cluster", "source"
                ),
                _SOURCE,
            ),
        ),
        time_series_panel(
            "Failed or partial collections",
            "Collections per hour, by source.",
            Query(
                merge_replicas(f"increase(colocation_source_errors_total{{{_CLUSTER}}}[1h])", "cluster", "source"),
                _SOURCE,
            ),
        ),
        table_panel(
            "Failing now",
            "Sources whose last collection failed or was partial, with the reason.",
            Query(_FAILING, "failing"),
        ),
        time_series_panel(
            "Rejected objects",
            "Malformed objects in the last collection of each source.",
            Query(_source(f"refused{{{_CLUSTER}}}"), _SOURCE),
        ),
        time_series_panel(
            "Attribution methods",
            "Activations by attribution method. Ambiguous ones count on each node by its probability.",
            Query(f"sum by (method) ({_ATTRIBUTED})", "{{method}}"),
            stacked=True,
        ),
        time_series_panel(
            "Watch staleness",
            "Time since each watch was last known to be current.",
            Query(
                merge_replicas(f"colocation_watch_staleness_seconds{{{_CLUSTER}}}", "cluster", "resource", "use"),
                "{{cluster}} {{resource}} {{use}}",
            ),
            unit="s",
        ),
        time_series_panel(
            "Scheduled jobs",
            "Job runs per hour, by outcome.",
            Query(
                merge_replicas("increase(colocation_job_runs_total[1h])", "task", "outcome"), "{{task}} {{outcome}}"
            ),
        ),
        time_series_panel(
            "Job duration",
            "Duration of the last run.",
            Query(merge_replicas("colocation_job_last_duration_seconds", "task"), "{{task}}"),
            unit="s",
        ),
        time_series_panel(
            "Decision log",
            "Stored decisions and failed writes, per hour.",
            Query("max(increase(colocation_decisions_flushed_total[1h]))", "written"),
            Query("max(increase(colocation_decisions_flush_errors_total[1h]))", "failed writes"),
        ),
        time_series_panel(
            "Restarts",
            "Worker restarts and failed snapshot loads, per hour.",
            Query("max(increase(colocation_serving_restarts_total[1h]))", "restarts"),
            Query("sum(increase(colocation_snapshot_load_failures_total[1h]))", "snapshots"),
        ),
    )
    return build_dashboard(
        "overview",
        "cluster overview",
        "Node load, hot spots, the harm that was avoided, and the health of collection and training.",
        (cluster_variable(), node_variable()),
        ("Nodes", nodes),
        ("Placement", (harm_avoided_panel(width=24),)),
        ("Pipeline", pipeline),
    )
