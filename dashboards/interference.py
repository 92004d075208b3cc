"""The interference dashboard: slowdowns, their evidence and the calibration of the model."""

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import build_dashboard, cluster_variable, function_variable, namespace_variable
from dashboards.panels import Query, heat_map_panel, merge_replicas, stat_panel, table_panel, time_series_panel

_CLUSTER = 'cluster=~"$cluster"'
_VICTIMS = f'{_CLUSTER}, victim=~"($namespace)(/.*)?", victim=~"$function"'
_OBSERVED, _PREDICTED = ', status="observed"', ', status="predicted"'
_FOUND = ', verdict="found"'
_DRIFT = merge_replicas(f'abs(colocation_function_drift{{{_CLUSTER}, function=~"$function"}})', "cluster", "function")
_PAIR = "{{victim}} slowed by {{aggressor}}"


def _pair_gauge(name: str, matchers: str = "") -> str:
    return merge_replicas(
        f"colocation_pair_{name}{{{_VICTIMS}{matchers}}}", "cluster", "victim", "aggressor", "status", "verdict"
    )


def _pairs(matchers: str = "") -> str:
    return merge_replicas(f"colocation_pairs{{{_CLUSTER}{matchers}}}", "cluster", "status")


def _calibration(name: str) -> str:
    return merge_replicas(
        f'colocation_model_{name}_ratio{{{_CLUSTER}, status="predicted"}}', "cluster", "status", "bin"
    )


def interference() -> Dashboard:
    """Build the dashboard."""
    pairs = (
        stat_panel(
            "Observed pairs",
            "Pairs that ran together often enough for an estimate.",
            Query(f"sum({_pairs(_OBSERVED)}) or vector(0)"),
        ),
        stat_panel(
            "Predicted pairs",
            "Pairs that were estimated from similar functions.",
            Query(f"sum({_pairs(_PREDICTED)}) or vector(0)"),
        ),
        stat_panel(
            "Strongest slowdown",
            "Largest slowdown among the selected pairs.",
            Query(f"max({_pair_gauge('slowdown_ratio')})"),
            unit="percentunit",
        ),
        stat_panel(
            "Interfering pairs",
            "Exported pairs whose verdict is found.",
            Query(f"count({_pair_gauge('slowdown_ratio', _FOUND)}) or vector(0)"),
        ),
        stat_panel(
            "Largest drift",
            "Largest drift of a function, in standard deviations.",
            Query(f"max(abs(colocation_function_drift{{{_CLUSTER}}}))"),
        ),
        stat_panel(
            "Models held back",
            "Models that are newer than the active model.",
            Query(
                f"sum({merge_replicas(f'colocation_model_held_back{{{_CLUSTER}}}', 'cluster', 'reason')})"
                " or vector(0)"
            ),
        ),
        heat_map_panel(
            "Victim by aggressor",
            "Slowdown of the victim (row) while the aggressor (column) runs on its node.",
            Query(f"max by (victim, aggressor) (colocation_pair_slowdown_ratio{{{_VICTIMS}}})"),
            row="victim",
            column="aggressor",
            unit="percentunit",
        ),
        table_panel(
            "Strongest pairs",
            "Slowdown with its 90 % interval, probability and amount of evidence.",
            Query(_pair_gauge("slowdown_ratio"), "slowdown"),
            Query(_pair_gauge("slowdown_low_ratio"), "low"),
            Query(_pair_gauge("slowdown_high_ratio"), "high"),
            Query(_pair_gauge("interference_probability_ratio"), "probability"),
            Query(_pair_gauge("effective_overlaps"), "overlaps"),
            units=dict.fromkeys(("slowdown", "low", "high", "probability"), "percentunit"),
            width=24,
        ),
    )
    over_time = (
        time_series_panel(
            "Slowdown over time",
            "The ten strongest pairs.",
            Query(f"topk(10, {_pair_gauge('slowdown_ratio')})", _PAIR),
            unit="percentunit",
        ),
        time_series_panel(
            "Evidence",
            "Effective overlaps; top ten pairs.",
            Query(f"topk(10, {_pair_gauge('effective_overlaps')})", _PAIR),
        ),
        time_series_panel(
            "Pairs by status",
            "Observed pairs replace predicted and unknown ones as data arrives.",
            Query(f"sum by (status) ({_pairs()})", "{{status}}"),
            stacked=True,
        ),
        time_series_panel(
            "Drift",
            "Deviation of recent durations from the model; top ten. Above 4 the function is refitted.",
            Query(f"topk(10, {_DRIFT})", "{{function}}"),
        ),
    )
    calibration = (
        time_series_panel(
            "Observed and predicted slowdown",
            "Mean slowdown of the exported pairs, by status.",
            Query(f"avg by (status) ({_pair_gauge('slowdown_ratio')})", "{{status}}"),
            unit="percentunit",
        ),
        time_series_panel(
            "Calibration error",
            "Mean difference between the stated probability and the observed frequency.",
            Query(
                merge_replicas(f"colocation_model_calibration_error_ratio{{{_CLUSTER}}}", "cluster", "status"),
                "{{cluster}} {{status}}",
            ),
            unit="percentunit",
        ),
        table_panel(
            "Calibration of predictions",
            "Predicted probability and observed frequency of interference, by probability bin.",
            Query(_calibration("stated_probability"), "stated"),
            Query(_calibration("found"), "found"),
            units={"stated": "percentunit", "found": "percentunit"},
        ),
    )
    victims = ("colocation_pair_slowdown_ratio", "victim")
    return build_dashboard(
        "interference",
        "interference",
        "Which workloads slow down which, the evidence for it, and how well the model is calibrated.",
        (cluster_variable(), namespace_variable(*victims), function_variable(*victims)),
        ("Pairs", pairs),
        ("Over time", over_time),
        ("Calibration", calibration),
    )
