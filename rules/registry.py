"""The list of all rules. To add a rule, add one line to `RULES`.

Rules are independent, so their order does not change the result. The mandatory ones come first, because the
webhook skips the remaining rules when its deadline passes.
"""

from collections.abc import Callable, Mapping
from typing import Final, Literal

from rules.disks.plugin import disks
from rules.framework.advice import Advice
from rules.framework.request import Request
from rules.hosts.plugin import hosts
from rules.hpa.plugin import hpa
from rules.plugins.hardware import prefer_hardware, require_hardware
from rules.plugins.interference import score_interference
from rules.plugins.latency import score_latency
from rules.plugins.load import score_least_loaded, score_most_free
from rules.plugins.no_history import score_no_history
from rules.plugins.node_affinity import filter_node_affinity
from rules.plugins.pod_affinity import filter_pod_affinity
from rules.plugins.resources import filter_resources
from rules.plugins.schedulable import filter_schedulable
from rules.plugins.service_locality import prefer_service_locality
from rules.plugins.workflow import apply_workflow_groups
from rules.view.policy import Policy
from rules.view.view import View

Rule = Callable[[Request, View, Policy], Advice]

#: A ``fact`` rule mirrors a check of the scheduler, and a ``stated`` rule applies user-specified constraints. A
#: ``learned`` rule uses the model, and is disabled for a workflow of another cluster. A ``load`` rule only adds
#: preferences. With a stale snapshot, only the first two categories run.
RuleCategory = Literal["fact", "stated", "learned", "load"]

RULES: Final[Mapping[str, tuple[RuleCategory, Rule]]] = {
    "usable": ("fact", filter_schedulable),
    "capacity": ("fact", filter_resources),
    "pod_rules": ("fact", filter_pod_affinity),
    "disks": ("fact", disks),
    "own": ("stated", filter_node_affinity),
    "hardware": ("stated", require_hardware),
    "hpa": ("stated", hpa),
    "hosts": ("stated", hosts),
    "workflow": ("stated", apply_workflow_groups),
    "preferred_hardware": ("load", prefer_hardware),
    "service": ("load", prefer_service_locality),
    "interference": ("learned", score_interference),
    "unknown": ("learned", score_no_history),
    "fastest": ("learned", score_latency),
    "least_loaded": ("load", score_least_loaded),
    "most_free": ("load", score_most_free),
}
