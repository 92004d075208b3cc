"""The trial dashboard: whether advised pods are faster than held-out pods, and at what cost."""

from functools import partial

from grafana_foundation_sdk.models.dashboard import Dashboard

from dashboards.layout import build_dashboard, single_value_variable
from dashboards.panels import (
    Query,
    alarm_panel,
    interval_panel,
    merge_replicas,
    stat_panel,
    table_panel,
    text_panel,
    time_series_panel,
)

_SCOPE = 'cluster=~"$cluster", namespace=~"$namespace"'
_COMPARISON = """\
A trial compares **advised pods against held-out pods**, which get no learned advice. The gain is how much lower the \
latency of advised pods is. Only the verdict `faster` proves a gain.

In a **hold-out**, both arms compete for the same nodes, so the gain does not show that the cluster as a whole is \
faster. Only a **switchback**, which compares whole periods, can show that. The namespace `_all` is the whole cluster.
"""


_current_value = partial(stat_panel, current=True)


def _gauge(name: str, *labels: str) -> str:
    return merge_replicas(f"colocation_trial_{name}{{{_SCOPE}}}", *labels)


def _interval(name: str) -> tuple[str, str, str]:
    return _gauge(f"{name}_ratio"), _gauge(f"{name}_low_ratio"), _gauge(f"{name}_high_ratio")


def _by_arm(name: str) -> Query:
    return Query(_gauge(name, "arm"), "{{arm}}")


def _reset_commands() -> str:
    """Return a query for the halted trials, with the command that resets each one as the label ``reset``."""
    halted = merge_replicas("colocation_trial_halted", "cluster", "namespace") + " == 1"
    scope = f'label_join({halted}, "reset", " --namespace ", "cluster", "namespace")'
    command = '"colocate trial reset --cluster ${1}"'
    return f'max by (reset) (label_replace({scope}, "reset", {command}, "reset", "(.*?)(?: --namespace _all)?"))'


def trial() -> Dashboard:
    """Build the dashboard."""
    all_trials = (
        alarm_panel(
            "Halted by the guardrail",
            "Scopes in which advised pods were slower or stayed Pending more often. They get no learned advice.",
            Query(f"sum({merge_replicas('colocation_trial_halted', 'cluster', 'namespace')})"),
        ),
        table_panel(
            "To reset a halted scope, run",
            "Read the evidence with `colocate trial status` first. A reset lets the configured mode apply again.",
            Query(_reset_commands(), "halted"),
            width=9,
            height=5,
        ),
        text_panel("What is compared", _COMPARISON, width=11),
        table_panel(
            "Verdicts",
            "The verdict describes the advised pods. If it is `none`, the reason says why there is no verdict yet.",
            Query(
                merge_replicas(
                    "colocation_trial_info", "cluster", "namespace", "design", "state", "verdict", "reason"
                ),
                "trials",
            ),
            width=24,
            height=5,
        ),
    )
    gain = (
        _current_value(
            "Gain",
            "An estimate, which is proven only if the verdict is `faster`.",
            Query(_gauge("gain_ratio")),
            unit="percentunit",
        ),
        _current_value(
            "Lower bound",
            "Lower end of the gain's 95 % interval.",
            Query(_gauge("gain_low_ratio")),
            unit="percentunit",
        ),
        _current_value(
            "Upper bound",
            "Upper end of the gain's 95 % interval.",
            Query(_gauge("gain_high_ratio")),
            unit="percentunit",
        ),
        _current_value(
            "Time to a verdict",
            "At the current rate of new pods. Empty if there is a verdict, or if the time cannot be estimated.",
            Query(_gauge("time_to_verdict_seconds")),
            unit="s",
        ),
        _current_value(
            "Held-out share",
            "Probability that the next pod or period is held out.",
            Query(_gauge("holdout_ratio")),
            unit="percentunit",
        ),
        _current_value(
            "Age of the result",
            "A running trial is analysed after each collection.",
            Query(f"time() - {_gauge('analysis_timestamp_seconds')}"),
            unit="s",
        ),
        interval_panel(
            "Gain of advised pods against held-out pods",
            "Reduction of the mean latency, with a 95 % interval that is valid whenever you read it.",
            *_interval("gain"),
            width=16,
        ),
        interval_panel(
            "Gain in p95", "The same for the 95th percentile, where the data has it.", *_interval("p95_gain"), width=8
        ),
    )
    pods = (
        time_series_panel("Pods enrolled", "Pods in each arm.", _by_arm("pods"), width=8),
        time_series_panel(
            "Pods measured", "Enrolled pods whose latency has been measured.", _by_arm("scored_pods"), width=8
        ),
        time_series_panel(
            "Pods not measured",
            "Enrolled pods without a latency measurement, by cause.",
            Query(_gauge("unscored_pods", "cause"), "{{cause}}"),
            width=8,
        ),
    )
    cost = (
        time_series_panel(
            "Nodes used (in a hold-out, the larger arm uses more)",
            "In a hold-out, the nodes that ran a pod of the arm, so the arms cannot be compared. In a switchback, the"
            " mean number of nodes in use during the arm's periods.",
            _by_arm("nodes_used"),
        ),
        time_series_panel(
            "Time to schedule",
            "Median time from admission to the start on a node.",
            _by_arm("time_to_schedule_seconds"),
            unit="s",
        ),
        time_series_panel(
            "Stayed Pending",
            "Share of the arm's pods that did not start on a node in time.",
            Query(f"{_gauge('pending_pods', 'arm')} / ({_gauge('pods', 'arm')} > 0)", "{{arm}}"),
            unit="percentunit",
        ),
        interval_panel(
            "Pending, advised minus held-out share",
            "Above zero, advised pods stay Pending more often. The guardrail's own test may react earlier.",
            *_interval("pending_excess"),
        ),
    )
    variables = (
        single_value_variable("cluster", "label_values(colocation_trial_info, cluster)"),
        single_value_variable("namespace", 'label_values(colocation_trial_info{cluster=~"$cluster"}, namespace)'),
    )
    return build_dashboard(
        "trial",
        "trial",
        "Whether advised pods are faster than held-out pods, how sure that is, and what the advice costs.",
        variables,
        ("All trials", all_trials),
        ("Gain in the selected trial", gain),
        ("Pods", pods),
        ("Cost", cost),
        since="now-7d",
    )
