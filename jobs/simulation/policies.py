"""All policies, by hand; a new one is one line here."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from jobs.simulation.advisor_policy import AdvisorPolicy, InformedAdvisorPolicy
from jobs.simulation.baselines import AsRecorded, LeastLoaded, LoadVariation, Oracle, Predecessor
from jobs.simulation.replay import PolicyFactory
from rules.view import policy

#: By name, in the order in which they are shown; each is made from the limits of the rules.
POLICIES: Final[Mapping[str, Callable[[policy.Policy], PolicyFactory]]] = {
    "as-happened": lambda _: AsRecorded,
    "least-loaded": lambda _: LeastLoaded,
    "predecessor": lambda _: Predecessor,
    "load-variation": lambda _: LoadVariation,
    "advised": lambda limits: partial(AdvisorPolicy, policy=limits),
    "informed": lambda limits: partial(InformedAdvisorPolicy, policy=limits),
    "oracle": lambda _: Oracle,
}
#: Those that make sense only where the truth is given.
REQUIRES_TRUTH: Final = ("informed", "oracle")
