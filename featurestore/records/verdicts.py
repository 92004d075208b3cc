"""The verdicts on a pair of workloads, their reasons, and the thresholds behind them.

`interference.verdict_rules` chooses a pair's reason, which implies its verdict and status. All three are stored in
the pair table. Other code reads them there, and never derives a verdict from a probability.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple

#: The resources through which a neighbour can interfere, as sentences spell them.
RESOURCE_NAMES: Final = {"cpu": "CPU", "network": "network", "disk": "disk"}


class Verdict(StrEnum):
    """Whether the aggressor harms the victim. Unknown does not mean harmless."""

    FOUND = "found"
    SUSPECTED = "suspected"
    CLEARED = "cleared"
    UNKNOWN = "unknown"


class PairStatus(StrEnum):
    """Where a pair's estimate comes from. Unknown and related pairs have none."""

    OBSERVED = "observed"
    PREDICTED = "predicted"
    UNKNOWN = "unknown"
    SHARED_CAUSE = "shared_cause"
    RELATED = "related"


class Signal(StrEnum):
    """What the window model measures on a victim."""

    LATENCY = "latency"
    SLOW_REQUESTS = "slow_requests"
    CPU_PRESSURE = "cpu_pressure"
    IO_PRESSURE = "io_pressure"
    #: Only incidents show the pair, so it has no slowdown.
    INCIDENTS = "incidents"


#: The signals that measure waiting and not latency, and what a pod waits for.
PRESSURES: Final[Mapping[str, str]] = {Signal.CPU_PRESSURE: "a CPU", Signal.IO_PRESSURE: "I/O"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Thresholds:
    """The limits that the rules apply. A probability is that of a slowdown above the minimum effect.

    Attributes:
        found: A pair is found from this probability on.
        found_if_levels_agree: The same if a second comparison agrees. It shares the data of the first, so it only
            halves the required odds, from 9 : 1 to 9 : 2.
        found_from_levels: The probability from which levels count without, or against, the changes in usage.
        found_from_load: The slowdown from which the load curve finds a pair. It allows for errors in its shape.
        likely: A pair is suspected from this probability on.
        unlikely: A pair can be cleared up to this probability.
        excluded_slowdown: A pair is cleared only if this slowdown is excluded with 95 % confidence: by the interval
            of a function's pair, and by the own data of a service's. The prior alone, which says that most
            neighbours are harmless, must clear nobody.
        visible_slowdown: In addition, this slowdown must exceed two standard errors of the levels.
        max_error: With a larger standard error, a pair is unknown unless it is found or stands out from that error.
    """

    found: float = 0.9
    found_if_levels_agree: float = 9 / 11
    found_from_levels: float = 0.99
    found_from_load: float = 0.08
    likely: float = 0.5
    unlikely: float = 0.1
    excluded_slowdown: float = 0.1
    visible_slowdown: float = 0.25
    max_error: float = 0.2


THRESHOLDS: Final = Thresholds()


class Reason(StrEnum):
    """The name of the rule that decided a pair's verdict."""

    CALLS = "calls"
    INSEPARABLE = "inseparable"
    IMPLAUSIBLE_SPEEDUP = "implausible_speedup"
    BUSY_EVERYWHERE = "busy_everywhere"
    SHARED_CAUSE = "shared_cause"
    PREDICTED = "predicted"
    TOO_FEW_OVERLAPS = "too_few_overlaps"
    LOW_USAGE = "low_usage"
    TOO_MANY_NEIGHBOURS = "too_many_neighbours"
    ONE_OF_CROWD = "one_of_crowd"
    BYSTANDER = "bystander"
    USAGE_TOO_SMALL = "usage_too_small"
    LIGHT_USER = "light_user"
    UNCONFIRMED = "unconfirmed"
    MAY_BE_FULL = "may_be_full"
    HARMS_A_NODE_TYPE = "harms_a_node_type"
    SAMPLED = "sampled"
    UNIDENTIFIED_PODS = "unidentified_pods"
    CLEAR_EFFECT = "clear_effect"
    LEVELS_AGREE = "levels_agree"
    MANY_NODES = "many_nodes"
    HEAVY_LOAD = "heavy_load"
    UNTESTED_LOAD = "untested_load"
    WAIT_RISES = "wait_rises"
    SHARE_OF_WAIT = "share_of_wait"
    WAITING_ONLY = "waiting_only"
    ADDS_LOAD = "adds_load"
    OTHER_RESOURCE = "other_resource"
    IDLE_CPUS = "idle_cpus"
    EXCLUSIVE_CPUS = "exclusive_cpus"
    MODEST_SHARE = "modest_share"
    SMALL_SHARE = "small_share"
    NO_CONTROL = "no_control"
    BRIEF_OVERLAP = "brief_overlap"
    STEADY_USAGE = "steady_usage"
    LEVELS_DISAGREE = "levels_disagree"
    TOO_LITTLE_EVIDENCE = "too_little_evidence"
    LEVELS_ONLY = "levels_only"
    LIKELY = "likely"
    CPU_PRESSURE_ONLY = "cpu_pressure_only"
    NO_EFFECT = "no_effect"
    UNLIKELY = "unlikely"
    INCONCLUSIVE = "inconclusive"
    REPEATED_INCIDENTS = "repeated_incidents"
    INCIDENT = "incident"
    BRIEF_INCIDENT = "brief_incident"
    INCIDENT_SUSPECT = "incident_suspect"
    MEMBER_OF_CROWD = "member_of_crowd"
    UNEXPLAINED_INCIDENT = "unexplained_incident"

    @property
    def verdict(self) -> Verdict:
        """The verdict on a pair with this reason."""
        return _MEANINGS[self].verdict

    @property
    def status(self) -> PairStatus:
        """The status of a pair with this reason."""
        return _MEANINGS[self].status

    @property
    def explanation(self) -> str:
        """A clause for the user that says what the data showed."""
        return _MEANINGS[self].explanation


#: The reasons for which a pair is found without an estimate.
FOUND_BY_INCIDENTS: Final = (Reason.INCIDENT, Reason.REPEATED_INCIDENTS)


class _Meaning(NamedTuple):
    verdict: Verdict
    explanation: str
    status: PairStatus = PairStatus.OBSERVED


def _no_estimate(explanation: str) -> _Meaning:
    return _Meaning(Verdict.UNKNOWN, explanation, PairStatus.UNKNOWN)


_MEANINGS: Final = {
    Reason.CLEAR_EFFECT: _Meaning(
        Verdict.FOUND, "after adjusting for load, the victim is slower when the neighbour is busy"
    ),
    Reason.LEVELS_AGREE: _Meaning(
        Verdict.FOUND, "the victim is slower on the neighbour's nodes, and slower still when it gets busy"
    ),
    Reason.MANY_NODES: _Meaning(
        Verdict.FOUND, "replicas on many nodes with the neighbour are slower than those on many nodes without it"
    ),
    Reason.HEAVY_LOAD: _Meaning(
        Verdict.FOUND,
        "the victim is slower whenever its node is busy, and this neighbour adds much of that load",
    ),
    Reason.UNTESTED_LOAD: _no_estimate(
        "the neighbour adds much load, but testing its harm needs the CPU requests, the node sizes, and three"
        " replicated services that slow down under load"
    ),
    Reason.WAIT_RISES: _Meaning(Verdict.FOUND, "the victim clearly waits longer when the neighbour is busy"),
    Reason.SHARE_OF_WAIT: _Meaning(
        Verdict.FOUND,
        "the victim waits for a CPU, and this neighbour always uses much of it; move one pod to confirm the effect",
    ),
    Reason.MODEST_SHARE: _Meaning(
        Verdict.SUSPECTED, "this neighbour is always busy, but accounts for only a small part of the victim's waiting"
    ),
    Reason.EXCLUSIVE_CPUS: _Meaning(
        Verdict.SUSPECTED,
        "the victim waits for a CPU, but may have exclusive ones; check the kubelet's cpuManagerPolicy",
    ),
    Reason.IDLE_CPUS: _no_estimate(
        "the victim waits while many CPUs are idle, so only bursts shorter than a window could be the cause"
    ),
    Reason.SMALL_SHARE: _no_estimate(
        "the neighbour's usage hardly changes, and explains little or none of the victim's waiting"
    ),
    Reason.OTHER_RESOURCE: _no_estimate(
        "only the victim's waiting is measured, and the neighbour hardly uses what it waits for"
    ),
    Reason.NO_CONTROL: _no_estimate(
        "the neighbour's usage hardly changes, and no replica of the victim ran without it"
    ),
    Reason.BRIEF_OVERLAP: _no_estimate("the neighbour was busy next to the victim too briefly"),
    Reason.WAITING_ONLY: _Meaning(
        Verdict.SUSPECTED, "the victim waits longer next to the neighbour, but its latency metric does not show it"
    ),
    Reason.ADDS_LOAD: _Meaning(
        Verdict.UNKNOWN,
        "the pair shows no effect by itself, but the victim may slow down under the load that it adds",
    ),
    Reason.BUSY_EVERYWHERE: _Meaning(
        Verdict.SUSPECTED, "the neighbour is busy next to all replicas at once, so a shared cause would look the same"
    ),
    Reason.LIGHT_USER: _Meaning(
        Verdict.SUSPECTED,
        "a much busier neighbour does no harm, so this one may only get busy when the victim is slow",
    ),
    Reason.UNCONFIRMED: _Meaning(
        Verdict.SUSPECTED, "the victim is not clearly slower on the neighbour's node than elsewhere while it runs"
    ),
    Reason.HARMS_A_NODE_TYPE: _Meaning(
        Verdict.SUSPECTED,
        "the victim is slower next to the neighbour on one type of node, but not on its average node",
    ),
    Reason.MAY_BE_FULL: _Meaning(
        Verdict.SUSPECTED,
        "the nodes may be full, which would slow the victim next to any neighbour; check their CPU usage",
    ),
    Reason.UNIDENTIFIED_PODS: _Meaning(
        Verdict.SUSPECTED,
        "the function of these action pods is unknown; set openwhisk.invoker_namespace to read it from the logs",
    ),
    Reason.LEVELS_ONLY: _Meaning(
        Verdict.SUSPECTED, "the victim is slower next to the neighbour, but no change in its usage confirms the cause"
    ),
    Reason.LIKELY: _Meaning(
        Verdict.SUSPECTED, "a slowdown is more likely than not, but the evidence could be a coincidence"
    ),
    Reason.NO_EFFECT: _Meaning(
        Verdict.CLEARED,
        f"a rise in mean latency above {100 * THRESHOLDS.excluded_slowdown:g} % is ruled out with 95 % confidence"
        " for one of its pods; many together can still cost time",
    ),
    Reason.UNLIKELY: _Meaning(Verdict.CLEARED, f"the probability of interference is at most {THRESHOLDS.unlikely}"),
    Reason.SAMPLED: _Meaning(
        Verdict.UNKNOWN, "the neighbour's traces may lack runs, so it may also have run when it seemed idle"
    ),
    Reason.INCONCLUSIVE: _Meaning(Verdict.UNKNOWN, "the data neither shows nor rules out a slowdown"),
    Reason.CPU_PRESSURE_ONLY: _Meaning(
        Verdict.UNKNOWN, "the victim's pressure shows no effect, but other harm would only show in latency"
    ),
    Reason.CALLS: _Meaning(
        Verdict.UNKNOWN,
        "the two work on the same requests, so their latency and usage are linked wherever they run",
        PairStatus.RELATED,
    ),
    Reason.SHARED_CAUSE: _Meaning(
        Verdict.UNKNOWN, "the victim is also slow while the neighbour is busy on other nodes", PairStatus.SHARED_CAUSE
    ),
    Reason.PREDICTED: _Meaning(
        Verdict.UNKNOWN,
        "the two overlapped too little to be judged alone, so the estimate comes mainly from their other runs and any"
        " known usage",
        PairStatus.PREDICTED,
    ),
    Reason.REPEATED_INCIDENTS: _Meaning(Verdict.FOUND, "the neighbour caused several incidents", PairStatus.UNKNOWN),
    Reason.INCIDENT: _Meaning(Verdict.FOUND, "the neighbour caused an incident", PairStatus.UNKNOWN),
    Reason.INCIDENT_SUSPECT: _Meaning(
        Verdict.SUSPECTED, "the neighbour's usage grew during an incident of the victim", PairStatus.UNKNOWN
    ),
    Reason.BRIEF_INCIDENT: _Meaning(
        Verdict.SUSPECTED,
        "the neighbour caused one brief shortage of CPU, but the whole period shows no clear slowdown",
        PairStatus.UNKNOWN,
    ),
    Reason.MEMBER_OF_CROWD: _no_estimate("the neighbour was one of many pods that filled the victim's node together"),
    Reason.UNEXPLAINED_INCIDENT: _no_estimate("the two shared a node during an incident that no usage explains"),
    Reason.INSEPARABLE: _no_estimate(
        "the neighbour only ran together with others, so their effects cannot be separated"
    ),
    Reason.IMPLAUSIBLE_SPEEDUP: _no_estimate(
        "the victim appears much faster next to it, which interference cannot cause"
    ),
    Reason.TOO_FEW_OVERLAPS: _no_estimate("the two were measured together too briefly, or never"),
    Reason.LOW_USAGE: _no_estimate("the neighbour uses hardly any CPU, network or disk"),
    Reason.TOO_MANY_NEIGHBOURS: _no_estimate(
        "the workload had so many neighbours that only the busiest and the most suspicious ones were estimated"
    ),
    Reason.ONE_OF_CROWD: _no_estimate("the neighbour was busy mainly while many pods filled the node together"),
    Reason.BYSTANDER: _no_estimate("for much of their time together, their node had a shortage that others caused"),
    Reason.USAGE_TOO_SMALL: _no_estimate(
        "its usage follows the victim's latency, but as measured it is too small to be the cause"
    ),
    Reason.STEADY_USAGE: _no_estimate(
        "the neighbour's usage hardly changes, and replicas with and without it do not differ clearly"
    ),
    Reason.LEVELS_DISAGREE: _no_estimate(
        "the victim is slower next to it, but does not react when its usage changes"
    ),
    Reason.TOO_LITTLE_EVIDENCE: _no_estimate(
        "the victim's latency varies too much, or has too many possible causes, to judge this neighbour"
    ),
}
