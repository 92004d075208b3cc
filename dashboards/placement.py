"""The placement dashboard: the webhook's decisions, their estimated benefit, and the trials that measure it."""

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import CLUSTER, NO_POD, build_dashboard, cluster_variable, single_value_variable
from dashboards.panels import Query, interval_panel, merge_replicas, table_panel, time_series_panel

_TRIAL = 'cluster=~"$trial_cluster", namespace=~"$trial_namespace"'
_NO_TRIAL = "No trial has been started. Run colocate trial start."
_NO_RESULT = "No trial has a result yet. Run colocate trial status to see why."


def _harm(name: str) -> str:
    series = merge_replicas(f"colocation_estimated_harm_{name}{{{CLUSTER}}}", "cluster", "mode")
    return f"sum by (mode) ({series})"


def _trial(name: str, *labels: str) -> str:
    return merge_replicas(f"colocation_trial_{name}{{{_TRIAL}}}", *labels)


def placement() -> Dashboard:
    """Build the dashboard."""
    decisions = (
        time_series_panel(
            "Decisions by mode and outcome",
            "Decisions per second. In mode observe, no pod is changed.",
            Query(
                "sum by (mode, outcome) (rate(colocation_decisions_total[$__rate_interval]))", "{{mode}} {{outcome}}"
            ),
            unit="suffix:pods/s",
            stacked=True,
            empty=NO_POD,
        ),
        table_panel(
            "Decisions by reason",
            "What limited the decisions since the servers started. The normal reason is none.",
            Query("sum by (outcome, reason) (colocation_decisions_total)", "pods"),
            empty=NO_POD,
        ),
        time_series_panel(
            "Estimated harm avoided",
            "Reduction of the slowdown that pods suffer and cause, compared with an average node. Mode observe shows"
            " what the scheduler achieves alone. This is the model's estimate; only a trial measures the gain.",
            Query(f"{_harm('avoided')} / ({_harm('baseline')} > 0)", "{{mode}}"),
            unit="percentunit",
            width=24,
            empty="No pod with a known interference had been scheduled by the last training run.",
        ),
    )
    labels = ("cluster", "namespace", "design", "state", "verdict", "reason")
    trials = (
        table_panel(
            "Results of trials",
            "Only the verdict `faster` proves a gain. The namespace `_all` is the whole cluster. A halted scope gets"
            " no advice on neighbours until you run `colocate trial reset`.",
            Query(merge_replicas(f"colocation_trial_info{{{CLUSTER}}}", *labels)),
            width=24,
            height=5,
            empty=_NO_TRIAL,
        ),
        interval_panel(
            "Gain of pods with advice over those without",
            "Reduction of the mean latency, with a 95 % interval that is valid whenever you read it. In a trial by"
            " pod, both groups compete for the same nodes. Only one by period shows that the whole cluster gains.",
            _trial("gain_ratio"),
            _trial("gain_low_ratio"),
            _trial("gain_high_ratio"),
            empty=_NO_RESULT,
        ),
        table_panel(
            "Pods and cost with and without advice",
            "In a trial by pod, the larger group uses more nodes, so their numbers cannot be compared.",
            Query(_trial("pods", "arm"), "in the trial"),
            Query(_trial("scored_pods", "arm"), "measured"),
            Query(_trial("pending_pods", "arm"), "stayed Pending"),
            Query(_trial("nodes_used", "arm"), "nodes"),
            Query(_trial("time_to_schedule_seconds", "arm"), "time to schedule"),
            units={"time to schedule": "s"},
            height=10,
            empty=_NO_RESULT,
        ),
    )
    variables = (
        cluster_variable(),
        single_value_variable("trial_cluster", f"label_values(colocation_trial_info{{{CLUSTER}}}, cluster)"),
        single_value_variable(
            "trial_namespace", 'label_values(colocation_trial_info{cluster=~"$trial_cluster"}, namespace)'
        ),
    )
    return build_dashboard(
        "placement",
        "What the webhook decided, and whether that helped.",
        variables,
        ("Decisions", decisions),
        ("Trials", trials),
        page="/ui/placement",
        since="now-7d",
    )
