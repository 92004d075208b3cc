"""The fields and columns that a team may see. `diagnosis.team_access.namespaces` copies no others.

An absolute loss, latency or count of requests reveals a victim's traffic, so only the victim's team sees it. The same
holds for waiting and for the shares of its requests or time, from which an aggressor can calculate them.
"""

from typing import Final

from featurestore.records.hourly_loss import AFFECTED

#: The fields of any finding. Each kind of record has some of them.
FINDING: Final = (
    "node",
    "resource",
    "signal",
    "reason",
    "impact",
    "severity",
    "is_background",
    "is_uncertain",
    "stays_listed",
    "is_in_crowd",
    "is_of_function",
    "source",
    "full_at",
    "incidents",
    "disruptions",
    "periods",
    "steal",
    "slowdown",
    "at_least",
    "low",
    "high",
    "probability",
    "slow_request_increase",
    "state",
    "since",
    "first_seen",
    "last_seen",
    "needs_action",
    "obstacle",
    "may_alert",
    "has_consent",
)
#: The further fields of a finding whose victim is in the team. `foreign_callees` has cut the path of a dependency.
OWN_LOSS: Final = (
    "harm",
    "worst_times",
    "usage",
    "limit",
    "containers",
    "grew_steadily",
    "serves_requests",
    "revisions",
    "path",
    "origin_id",
    "address",
    "linked_id",
    "origin_cause",
    "fact",
    "replicas",
    "request_s",
    "latency_cost_s_per_day",
    "wait_s",
    "wait_s_per_day",
    "baseline_latency_s",
    "slow_request_shares",
    "affected_share",
    "added_wait",
    "remote_slowdown",
    "measured_hours",
    "last_met",
    "within_pod",
)
#: The harm to a foreign victim: its slowdown, and the pods that it lost.
FOREIGN_HARM: Final = ("last_seen", "slowdown", "kills", "evictions", "node_losses", "restarts")
#: The fields of `Findings` that describe only the selected namespace.
REPORT: Final = ("workloads", "assessed", "accepted_annotations", "not_assessed", "latency_metrics")
#: The other fields of the inventory name foreign namespaces and clusters.
INVENTORY: Final = ("setup", "blind_spots", "missing")
#: The further fields of an action of the team's own plan.
OWN_ACTION: Final = (
    "kind",
    "title",
    "reason",
    "gain_s_per_day",
    "wait_gain_s_per_day",
    "gain_share",
    "gain_note",
    "cost",
    "reserved_cores",
    "restarts",
    "changes",
    "proposals",
    "try_first",
    "mechanism",
    "options",
    "risks",
    "notes",
    "rejected",
)
#: The levels, the dominant resource and the mean slowdowns are left out, because they rest on other teams' usage.
_PROFILE_COLUMNS: Final = ("cluster", "cpu_cores", "memory_bytes", "network_bytes_per_s", "disk_bytes_per_s")
WORKLOAD_COLUMNS: Final = (
    *_PROFILE_COLUMNS,
    "workload",
    "signal",
    "latency_source",
    "assessed",
    "reason",
    "replicas",
    "requests",
    "mean_latency_s",
    "window_s",
    "cpu_limit_slowdown",
    "own_load_slowdown",
    "interference_class",
    "class_source",
    "class_reason",
    "class_basis",
    "version",
    "earlier_class",
    "noisy_probability",
    "sensitive_probability",
)
FUNCTION_COLUMNS: Final = (
    *_PROFILE_COLUMNS,
    "function",
    "node_type",
    "source",
    "cpu_seconds_per_run",
    "memory_bytes_p95",
    "network_bytes_per_run",
    "disk_bytes_per_run",
    "activations",
    "p50_ms",
    "p95_ms",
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
    "running_s",
    *AFFECTED,
    "origin",
    "minutes",
    "hours",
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
