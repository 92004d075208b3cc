"""The placement policies that can be simulated. To add one, add a line to `POLICIES`."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from benchmarks.placement.replay.advisor_policy import AdvisorPolicy, InformedAdvisorPolicy
from benchmarks.placement.replay.baselines import AsRecorded, LeastLoaded, LeastUsed, NaiveAntiAffinity, Oracle
from benchmarks.placement.replay.scheduling import PolicyFactory
from rules.view import policy_settings

#: Policies by name, in display order. Each entry takes the settings of the rules.
POLICIES: Final[Mapping[str, Callable[[policy_settings.Policy], PolicyFactory]]] = {
    "as-happened": lambda _: AsRecorded,
    "least-loaded": lambda _: LeastLoaded,
    "predecessor": lambda _: NaiveAntiAffinity,
    "least-used": lambda _: LeastUsed,
    "advised": lambda settings: partial(AdvisorPolicy, policy=settings),
    "informed": lambda settings: partial(InformedAdvisorPolicy, policy=settings),
    "oracle": lambda _: Oracle,
}
