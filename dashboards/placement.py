"""The placement dashboard: the webhook's decisions, their estimated benefit, and the trials that measure it."""

from collections.abc import Sequence

from grafana_foundation_sdk.cog.builder import Builder
from grafana_foundation_sdk.models.dashboard import Dashboard, Panel

from dashboards.layout import build_dashboard, single_value_variable
from dashboards.links import PageLink
from dashboards.panels import (
    BLUE,
    GREEN,
    GREY,
    ORANGE,
    PURPLE,
    RED,
    Line,
    bar_panel,
    chart_panel,
    interval_panel,
    stat_panel,
)
from dashboards.queries import ZERO_IF_SCRAPED, add_text, merge_replicas, select
from dashboards.status import AdvisorStatus
from dashboards.tables import Column, LinkColumn, TextColumn, table_panel

_STATUS = AdvisorStatus()
_OUTCOMES = {"patched": BLUE, "held_out": GREEN, "unchanged": GREY, "skipped": PURPLE}
_VERDICTS = {
    "faster": ("faster", BLUE),
    "slower": ("slower", RED),
    "pending": ("more Pending", RED),
    "none": ("none yet", GREY),
}
_NO_POD = "No new pod is reported."
_NO_RESULT = "No result is reported. See colocate trial status."


def _harm_avoided(mode: str) -> str:
    avoided, baseline = (
        f"sum({merge_replicas(select(f'estimated_harm_{name}', mode), 'mode')})" for name in ("avoided", "baseline")
    )
    return f"{avoided} / ({baseline} > 0)"


def _trials(name: str, *matchers: str) -> str:
    return merge_replicas(select(f"trial_{name}", *matchers), "namespace")


def _chosen_trial(name: str, *labels: str) -> str:
    selector = f'colocation_trial_{name}{{cluster="$trial_cluster", namespace="$trial_namespace"}}'
    return merge_replicas(selector, *labels)


def _build_first_screen() -> Sequence[Builder[Panel]]:
    pods = "sum(colocation_decisions_total)"
    patched = 'sum(colocation_decisions_total{outcome="patched"})'
    faster = _trials("info", 'verdict="faster"')
    trials = merge_replicas(select("trial_info"), "namespace", "state", "verdict", "reason")
    enrolled = merge_replicas(select("trial_pods"), "namespace", "arm")
    by_reason = "sum by (mode, outcome, reason) (colocation_decisions_total)"
    # The normal reason is none, which a name leaves out.
    by_reason = f'label_replace({by_reason}, "limit", " ($1)", "reason", "(.+)")'
    by_reason = f'label_replace({by_reason}, "limit", "", "reason", "none")'
    return (
        _STATUS.build_banner(),
        stat_panel(
            "New pods",
            "Pods that the webhook has seen since the servers started, in the cluster that it serves. Dry runs and"
            " repeated calls for a patched pod do not count.",
            f"{pods} or {ZERO_IF_SCRAPED}",
        ),
        stat_panel(
            "Patched",
            "The share of those pods that the webhook changed. In mode observe, it changes none.",
            f"({patched} or 0 * {pods}) / ({pods} > 0)",
            unit="percentunit",
        ),
        stat_panel(
            "Trials that prove a gain",
            "Trials with the verdict faster. To start one, run `colocate trial start`.",
            f"count({faster}) or {ZERO_IF_SCRAPED}",
        ),
        stat_panel(
            "Halted trials",
            "A halted scope gets no advice on neighbours until you run `colocate trial reset`.",
            _STATUS.confirm_zero(f"sum({_trials('halted')})", select("cluster_info")),
            (GREEN, (1, RED)),
        ),
        table_panel(
            "Trials",
            "The gain is the reduction of the mean latency by the advice, with its 95 % interval. Only the verdict"
            " faster proves it. The namespace `_all` is the whole cluster.",
            add_text(f"{trials} * on (cluster, namespace) group_left () {_trials('halted')}", "namespace"),
            TextColumn("Namespace · cluster"),
            Column("State", 100, "state", states={"halted": ("halted", RED), "running": ("running", BLUE)}),
            Column("Verdict", 130, "verdict", states=_VERDICTS),
            Column("Why there is none", 190, "reason"),
            Column("Pods", 90, expr=f"sum by (cluster, namespace) ({enrolled})"),
            Column("Gain", 80, expr=_trials("gain_ratio"), unit="percentunit"),
            Column("Low", 80, expr=_trials("gain_low_ratio"), unit="percentunit"),
            Column("High", 80, expr=_trials("gain_high_ratio"), unit="percentunit"),
            LinkColumn("trial", 70, [PageLink("placement", {}, keeps_range=False)]),
            height=6,
            empty="No trial is reported. To measure the gain, run colocate trial start.",
        ),
        bar_panel(
            "What the webhook did",
            "Pods since the servers started. The reason in brackets says what limited the advice.",
            by_reason,
            name="${__field.labels.outcome} in mode ${__field.labels.mode}${__field.labels.limit}",
            empty=_NO_POD,
        ),
        chart_panel(
            "New pods per hour",
            "The rate of new pods, by what the webhook did.",
            *(
                Line(
                    f'3600 * sum(rate(colocation_decisions_total{{outcome="{name}"}}[$__rate_interval]))',
                    name,
                    colour,
                )
                for name, colour in _OUTCOMES.items()
            ),
            stacked=True,
            empty=_NO_POD,
        ),
    )


def _build_gain() -> Sequence[Builder[Panel]]:
    groups = {"advised": ("with advice", BLUE), "held-out": ("without advice", GREY)}
    return (
        chart_panel(
            "Estimated harm avoided",
            "Reduction of the slowdown that pods suffer and cause, compared with an average node. Mode observe shows"
            " what the scheduler achieves alone. This is the model's estimate; only a trial measures the gain.",
            Line(_harm_avoided('mode!="observe"'), "with advice"),
            Line(_harm_avoided('mode="observe"'), "in mode observe", ORANGE),
            unit="percentunit",
            empty="No estimate is reported. It follows a training run.",
        ),
        interval_panel(
            "Measured gain in the selected trial",
            "Reduction of the mean latency, with a 95 % interval that is valid whenever you read it. In a trial by"
            " pod, both groups compete for the same nodes. Only one by period shows that the whole cluster gains.",
            _chosen_trial("gain_ratio"),
            _chosen_trial("gain_low_ratio"),
            _chosen_trial("gain_high_ratio"),
            empty=_NO_RESULT,
        ),
        table_panel(
            "Pods and cost in the selected trial",
            "In a trial by pod, the larger group uses more nodes, so their numbers cannot be compared.",
            add_text(_chosen_trial("pods", "arm", "namespace"), "namespace"),
            TextColumn("Namespace · cluster"),
            Column("Group", 140, "arm", states=groups),
            Column("Pods", 90, expr=_chosen_trial("pods", "arm")),
            Column("Measured", 100, expr=_chosen_trial("scored_pods", "arm")),
            Column("Stayed Pending", 140, expr=_chosen_trial("pending_pods", "arm")),
            Column("Nodes", 90, expr=f"round({_chosen_trial('nodes_used', 'arm')}, 0.1)"),
            Column("Time to schedule", 150, expr=_chosen_trial("time_to_schedule_seconds", "arm"), unit="s"),
            height=6,
            empty=_NO_RESULT,
        ),
    )


def placement() -> Dashboard:
    """Build the dashboard."""
    variables = (
        single_value_variable("trial_cluster", f"label_values({select('trial_info')}, cluster)"),
        single_value_variable(
            "trial_namespace", 'label_values(colocation_trial_info{cluster="$trial_cluster"}, namespace)'
        ),
    )
    return build_dashboard(
        "placement",
        "What does the webhook do, and does its advice help?",
        variables,
        _build_first_screen(),
        ("Gain", _build_gain()),
        page="/ui/placement",
        since="now-7d",
    )
