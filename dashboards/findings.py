"""The findings dashboard: who slows whom, what it costs, and the evidence."""

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import CLUSTER, NO_MODEL, build_dashboard, cluster_variable, namespace_variable
from dashboards.panels import Query, heat_map_panel, merge_replicas, stat_panel, table_panel, time_series_panel

_WITHOUT_WAITING = 'unless on (cluster, victim, aggressor) colocation_pair_signal_info{signal=~".+_pressure"}'
_NO_NEIGHBOUR = "No open finding involves a noisy neighbour here. The workloads dashboard shows what was checked."
_NO_COST = "No open noisy neighbour has a known cost, which needs a latency metric."
_NO_PAIR = "No workload with a latency metric has shared a node for long enough."


def _select(metric: str, *matchers: str, label_suffix: str = "") -> str:
    """Select the series whose victim or aggressor is in one of the chosen namespaces."""
    common = ", ".join((CLUSTER, *matchers))
    sides = [f'{role}{label_suffix}=~"($namespace)(/.*)?"' for role in ("victim", "aggressor")]
    selectors = [f"colocation_{metric}{{{common}, {side}}}" for side in sides]
    return f"({' or '.join(selectors)})"


def _neighbours(name: str) -> str:
    return merge_replicas(_select(f"finding_{name}", 'cause="neighbour"'), "cluster", "victim", "aggressor")


def _other_causes(name: str) -> str:
    return merge_replicas(_select(f"finding_{name}", 'cause!="neighbour"'), "cluster", "victim", "cause", "node")


def _pairs(name: str) -> str:
    series = _select(f"pair_{name}", 'node_type=""')
    return merge_replicas(f"{series} {_WITHOUT_WAITING}", "cluster", "victim", "aggressor", "verdict")


def _time_lost_by(role: str) -> str:
    selector = _select(f"{role}_time_lost_seconds", label_suffix="_namespace")
    series = merge_replicas(selector, "cluster", role, "victim_namespace")
    return f"sum by (cluster, {role}) ({series})"


def _total(metric: str, measure: str) -> str:
    series = merge_replicas(f"colocation_{metric}{{{CLUSTER}}}", "cluster")
    return f'label_replace(sum({series}), "measure", "{measure}", "", "")'


def findings() -> Dashboard:
    """Build the dashboard."""
    request_time = _total("time_lost_seconds", "request time")
    waiting = _total("waiting_seconds", "waiting")
    aggressors = merge_replicas(f"colocation_noisy_workloads{{{CLUSTER}}}", "cluster")
    last_seen = _neighbours("last_seen_timestamp_seconds")
    problems = _select("problem_victims", label_suffix="_namespace")
    labels = ("cluster", "severity", "state", "cause", "aggressor", "resource", "problem")
    problems = f"sum by ({', '.join(labels)}) ({merge_replicas(problems, *labels, 'victim_namespace')})"
    summary = (
        stat_panel(
            "Time lost in the last day, in all namespaces",
            "What noisy neighbours added to the latency of all requests and to the waiting of all pods.",
            Query(f"{request_time} or {waiting}", "{{measure}}"),
            unit="s",
            width=8,
            empty="No loss of time could be measured. Run colocate doctor.",
        ),
        stat_panel(
            "Noisy neighbours, in all namespaces",
            "Workloads that harmed a neighbour in the last day, or whose open finding has an unknown loss.",
            Query(f"sum({aggressors})"),
            width=8,
            empty="No workload has been checked yet. Run colocate doctor.",
        ),
        stat_panel(
            "Largest slowdown by a fully busy neighbour",
            "Rise in a victim's latency next to one busy pod or running activation.",
            Query(f"max({_neighbours('slowdown_ratio')})"),
            unit="percentunit",
            width=8,
            empty="No open finding rests on latency here.",
        ),
        table_panel(
            "Problems",
            "Each cause that is open or did harm in the last day, with the number of its victims.",
            Query(problems, "victims"),
            width=24,
            empty="No problem is open here, and none did harm in the last day.",
        ),
        table_panel(
            "Who slows whom",
            "The noisy neighbours of the last day. A name leads to its evidence and its fix.",
            Query(_neighbours("time_lost_seconds"), "lost in the last day"),
            Query(_neighbours("slowdown_ratio"), "slowdown if fully busy"),
            Query(f"1000 * {last_seen}", "last seen"),
            units={
                "lost in the last day": "s",
                "slowdown if fully busy": "percentunit",
                "last seen": "dateTimeFromNow",
            },
            width=24,
            empty=_NO_NEIGHBOUR,
        ),
        time_series_panel(
            "Time lost in the last day, by culprit",
            "The ten most costly culprits.",
            Query(f"topk(10, {_time_lost_by('aggressor')})", "{{cluster}} {{aggressor}}"),
            unit="s",
            stacked=True,
            empty=_NO_COST,
        ),
        table_panel(
            "Time lost in the last day, by victim",
            "What each workload loses to all of its culprits.",
            Query(_time_lost_by("victim"), "lost in the last day"),
            units={"lost in the last day": "s"},
            empty="No workload of these namespaces has a measured loss of request time.",
        ),
        table_panel(
            "Who makes whom wait",
            "The noisy neighbours of the workloads that report pressure. Waiting is not latency.",
            Query(_neighbours("waiting_seconds"), "waited in the last day"),
            Query(_neighbours("added_wait_ratio"), "waiting relative to CPU time"),
            units={"waited in the last day": "s", "waiting relative to CPU time": "percentunit"},
            width=24,
            empty="No open finding rests on pressure.",
        ),
        table_panel(
            "Other causes",
            "Slowdowns from a node, or from a workload's own limit, load or backend.",
            Query(_other_causes("slowdown_ratio"), "slowdown"),
            units={"slowdown": "percentunit"},
            width=24,
            empty="No slowdown with another cause than a neighbour is open.",
        ),
    )
    confirmed_pairs = _select("pair_slowdown_ratio", 'verdict="found"')
    by_status = merge_replicas(f"colocation_pairs{{{CLUSTER}}}", "cluster", "status")
    evidence = (
        heat_map_panel(
            "Victim by culprit",
            "Slowdown of the victim (row) while the culprit (column) runs on its node, for the verdict found.",
            Query(f"max by (victim, aggressor) ({confirmed_pairs} {_WITHOUT_WAITING})"),
            row="victim",
            column="aggressor",
            unit="percentunit",
            empty="No rise in latency next to another workload was found.",
        ),
        table_panel(
            "Strongest pairs",
            "Slowdown with its 90 % interval, and the amount of evidence.",
            Query(_pairs("slowdown_ratio"), "slowdown"),
            Query(_pairs("slowdown_low_ratio"), "low"),
            Query(_pairs("slowdown_high_ratio"), "high"),
            Query(f"round({_pairs('effective_overlaps')})", "independent observations"),
            units=dict.fromkeys(("slowdown", "low", "high"), "percentunit"),
            width=24,
            empty=_NO_PAIR,
        ),
        time_series_panel(
            "Slowdown over time",
            "The estimates of the ten strongest pairs.",
            Query(f"topk(10, {_pairs('slowdown_ratio')})", "{{cluster}} {{victim}} next to {{aggressor}}"),
            unit="percentunit",
            empty=_NO_PAIR,
        ),
        time_series_panel(
            "Pairs by status",
            "Observed pairs replace predicted and unknown ones as data arrives.",
            Query(f"sum by (status) ({by_status})", "{{status}}"),
            stacked=True,
            empty=NO_MODEL,
        ),
    )
    return build_dashboard(
        "findings",
        "Which workloads slow down which, what that costs, and the evidence.",
        (cluster_variable(), namespace_variable("colocation_finding_first_seen_timestamp_seconds", "victim")),
        ("Cost", summary),
        ("Evidence", evidence),
        page="/",
        since="now-7d",
    )
