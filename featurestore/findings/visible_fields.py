"""The fields and columns that a team may see. `featurestore.findings.namespaces` copies no others.

An absolute loss, latency or count of requests reveals a victim's traffic, so only the victim's team sees it.
"""

from typing import Final

#: The fields of any finding. Each kind of record has some of them.
FINDING: Final = (
    "node",
    "resource",
    "signal",
    "reason",
    "severity",
    "incidents",
    "disruptions",
    "periods",
    "slowdown",
    "at_least",
    "low",
    "high",
    "probability",
    "slow_request_increase",
    "affected_share",
    "added_wait",
    "remote_slowdown",
    "measured_hours",
    "state",
    "since",
    "first_seen",
    "last_seen",
    "last_met",
    "needs_action",
    "obstacle",
    "may_alert",
)
#: The further fields of a finding whose victim is in the team.
OWN_LOSS: Final = ("harm", "request_s", "latency_cost_s_per_day", "wait_s", "wait_s_per_day", "baseline_latency_s")
#: The harm to a foreign victim: ratios, and the pods that it lost.
FOREIGN_HARM: Final = (
    "last_seen",
    "slowdown",
    "request_share",
    "latency_share",
    "usual_wait",
    "wait",
    "time_share",
    "kills",
    "evictions",
    "node_losses",
    "restarts",
)
#: The fields of `Findings` that describe only the selected namespace.
REPORT: Final = ("workloads", "assessed", "accepted_annotations", "not_assessed", "latency_metrics")
#: The further fields of an action of the team's own plan.
OWN_ACTION: Final = (
    "title",
    "reason",
    "gain_s_per_day",
    "wait_gain_s_per_day",
    "gain_share",
    "cost",
    "reserved_cores",
    "restarts",
    "changes",
    "try_first",
    "notes",
    "rejected",
)
PAIR_COLUMNS: Final = (
    "cluster",
    "victim",
    "aggressor",
    "node_type",
    "status",
    "slowdown",
    "low",
    "high",
    "probability",
    "period_start",
    "period_end",
    "slowdown_p95",
    "signal",
    "verdict",
    "reason",
)
OWN_PAIR_COLUMNS: Final = (*PAIR_COLUMNS, "effective_overlaps", "activations")
#: The hourly loss of a foreign victim is not visible at all.
OWN_LOSS_COLUMNS: Final = (
    "cluster",
    "hour",
    "source",
    "cause",
    "victim",
    "aggressor",
    "node",
    "resource",
    "last_seen",
    "request_s",
    "wait_s",
    "errors",
    "kills",
    "evictions",
    "node_losses",
    "restarts",
    "requests",
    "latency_s",
    "pod_s",
    "is_measured",
)
POD_COLUMNS: Final = (
    "cluster",
    "namespace",
    "pod",
    "node",
    "function",
    "workload",
    "phase",
    "started",
    "cpu_request_cores",
    "memory_request_bytes",
)
