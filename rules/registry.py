"""All rules, by hand; a new rule is one line here.

They are independent: their order does not matter to what they say. Those that an answer needs stand first, for where
time runs out.
"""

from collections.abc import Callable, Mapping
from typing import Final, Literal

from rules.disks.plugin import disks
from rules.framework.advice import Advice
from rules.framework.request import Request
from rules.hosts.plugin import hosts
from rules.hpa.plugin import hpa
from rules.plugins.hardware import hardware, preferred_hardware
from rules.plugins.interference import interference
from rules.plugins.latency import fastest
from rules.plugins.load import least_loaded, most_free
from rules.plugins.no_history import unknown
from rules.plugins.node_affinity import own
from rules.plugins.pod_affinity import pod_rules
from rules.plugins.resources import capacity
from rules.plugins.schedulable import usable
from rules.plugins.service_locality import service
from rules.plugins.workflow import workflow
from rules.view.policy import Policy
from rules.view.view import View

Rule = Callable[[Request, View, Policy], Advice]

#: ``fact``: what the scheduler knows itself. ``stated``: what pod or workflow demand. ``learned``: what rests on
#: records, left out for a workflow of another cluster. Under a snapshot that is too old only the first two count.
Ground = Literal["fact", "stated", "learned", "load"]

RULES: Final[Mapping[str, tuple[Ground, Rule]]] = {
    "usable": ("fact", usable),
    "capacity": ("fact", capacity),
    "pod_rules": ("fact", pod_rules),
    "disks": ("fact", disks),
    "own": ("stated", own),
    "hardware": ("stated", hardware),
    "hpa": ("stated", hpa),
    "hosts": ("stated", hosts),
    "workflow": ("stated", workflow),
    "preferred_hardware": ("load", preferred_hardware),
    "service": ("load", service),
    "interference": ("learned", interference),
    "unknown": ("learned", unknown),
    "fastest": ("learned", fastest),
    "least_loaded": ("load", least_loaded),
    "most_free": ("load", most_free),
}
