"""The list of all placement rules. To add a rule, add an entry to `RULES`.

Rules are independent, so their order does not change the result. The mandatory ones come first, because the
webhook skips the remaining rules when its deadline passes.
"""

from collections.abc import Callable, Mapping
from typing import Final, Literal, NamedTuple

from rules.disks.plugin import filter_disks
from rules.framework.advice import Advice
from rules.framework.request import Request
from rules.hosts.plugin import apply_host_constraints
from rules.hpa.plugin import filter_hardware_intents
from rules.plugins.added_time import score_added_time
from rules.plugins.interference import avoid_interference
from rules.plugins.latency import score_latency
from rules.plugins.least_loaded import score_least_loaded, score_most_free
from rules.plugins.no_history import score_no_history
from rules.plugins.node_selector_filter import filter_node_affinity
from rules.plugins.open_findings import score_open_findings
from rules.plugins.pod_affinity_filter import filter_pod_affinity
from rules.plugins.resource_fit import filter_resources
from rules.plugins.schedulable import filter_schedulable
from rules.plugins.service_locality import prefer_service_locality
from rules.plugins.workflow_affinity import apply_workflow_groups
from rules.plugins.workflow_hardware import prefer_hardware, require_hardware
from rules.view.policy_settings import Policy
from rules.view.view import View

Rule = Callable[[Request, View, Policy], Advice]

#: Decides when a rule runs. With a stale snapshot, only the first two categories do.
RuleCategory = Literal[
    "scheduler_check",  # Mirrors a check that is made when the pod is scheduled.
    "user_specified",  # Applies constraints that a user declared.
    "learned",  # Uses the model. It is disabled for a workflow of another cluster.
    "preference",  # Only adds preferences, and does not use the model.
]


class RegisteredRule(NamedTuple):
    """A placement rule's category, and the function that computes its advice for a pod."""

    category: RuleCategory
    function: Rule


#: All rules by name. The names appear in recommendations, so they must not change.
RULES: Final[Mapping[str, RegisteredRule]] = {
    # The node is Ready, is not cordoned, and has only tolerated taints.
    "usable": RegisteredRule("scheduler_check", filter_schedulable),
    # The node has enough free resources for the pod's requests.
    "capacity": RegisteredRule("scheduler_check", filter_resources),
    # Required pod affinity, anti-affinity and topology spread hold on the node.
    "pod_rules": RegisteredRule("scheduler_check", filter_pod_affinity),
    # The node's drives can hold the pod's csi-baremetal volumes.
    "disks": RegisteredRule("scheduler_check", filter_disks),
    # The node matches the pod's own nodeSelector and required node affinity.
    "own": RegisteredRule("user_specified", filter_node_affinity),
    # The node has the hardware that the pod's workflow requires.
    "hardware": RegisteredRule("user_specified", require_hardware),
    # The node meets the pod's hardware intents (Hardware Platform Awareness).
    "hpa": RegisteredRule("user_specified", filter_hardware_intents),
    # The node meets the host constraints of the pod's stream job.
    "hosts": RegisteredRule("user_specified", apply_host_constraints),
    # The functions of a workflow run together or apart, as its annotations specify.
    "workflow": RegisteredRule("user_specified", apply_workflow_groups),
    # Prefer nodes with the workflow's optional hardware.
    "preferred_hardware": RegisteredRule("preference", prefer_hardware),
    # Prefer nodes near the Services that the function uses.
    "service": RegisteredRule("preference", prefer_service_locality),
    # Avoid functions that slow the pod or are slowed by it.
    "interference": RegisteredRule("learned", avoid_interference),
    # Prefer the nodes on which the pod adds the least time, to itself and to its neighbours.
    "added_time": RegisteredRule("learned", score_added_time),
    # Prefer empty nodes for a function that has no history, so that it can be measured.
    "unknown": RegisteredRule("learned", score_no_history),
    # Rank the nodes with a risk last, and break ties in favour of nodes without an open finding.
    "findings": RegisteredRule("preference", score_open_findings),
    # Prefer the nodes on which the function's estimated duration is shortest.
    "fastest": RegisteredRule("learned", score_latency),
    # Break ties by measured CPU and memory utilisation.
    "least_loaded": RegisteredRule("preference", score_least_loaded),
    # Break the remaining ties by unrequested CPU and memory.
    "most_free": RegisteredRule("preference", score_most_free),
}
