"""The answer to why a workload was slow: the parts of its time, and the shares of their causes."""

from datetime import datetime
from enum import StrEnum

import msgspec

from featurestore.records.finding_parts import Fact, Suspect


class StepKind(StrEnum):
    """A part of the time of a request."""

    WAITING_TO_START = "waiting_to_start"
    COLD_START = "cold_start"
    #: CPU time.
    OWN_WORK = "own_work"
    #: Waiting for a CPU, a disk or memory.
    WAITING = "waiting"
    #: The rest of a workload's time, which no other part has measured.
    ITSELF = "itself"
    CALLS = "calls"
    #: Calls beyond the usual number, at their usual duration.
    MORE_CALLS = "more_calls"
    #: The part of a call that the callee's timer does not cover, such as the network or a queue in front of it.
    NOT_MEASURED = "not_measured"


class TimeStep(msgspec.Struct, frozen=True):
    """One row of the table of where the time went. The steps of a workload add up to the calls that lead to it.

    Attributes:
        kind: What the time was spent on.
        workload: The workload or backend that spent it, or that was called.
        depth: The number of calls between the workload in question and the one whose time this step divides.
        usual_s: The usual time for each request of the workload in question.
        actual_s: The same in the range.
    """

    kind: StepKind
    workload: str
    depth: int
    usual_s: float
    actual_s: float


class CauseShare(msgspec.Struct, frozen=True):
    """A cause as a phrase, and its part of a range's delay in request seconds."""

    name: str
    lost_s: float


class TimeChart(msgspec.Struct, frozen=True):
    """The time of a request before and in a range.

    Attributes:
        times: The start of each point, in epoch seconds.
        layers: The mean seconds that the workload spent in itself, and in the calls to each of its main callees.
            Further callees are summed under "". None is a missing value.
    """

    times: list[float]
    layers: dict[str, list[float | None]]


class Breakdown(msgspec.Struct, frozen=True, kw_only=True):
    """The answer about one service in a range: its harm, where the time went, what changed there, and the causes.

    Attributes:
        workload: The service.
        summary: Its kills and failed requests, how slow it was, and the main cause, in one sentence.
        since: Start of the first window that was used or, without any, of the range.
        until: End of the last one.
        mean_latency_s: Its mean latency in that time, with the wait and the cold starts, or None if not measured.
        usual_latency_s: Its usual latency. See `diagnosis.harm.usual_level`.
        steps: Where the time went, if it was slower than usual. Those of depth 0 add up to the two latencies.
        chart: The same over time, if the latency was measured.
        place: The deepest workload or backend in which most of the added time was spent, if there is one.
        facts: What changed there. None if the place has no measurements, as an external backend.
        main_cause: The key of `lost_s` for the largest of the `shares`, or None if nothing notable was lost. A steady
            cost is a part of the usual latency, so it does not count in a range that was slower than that.
        lost_s: The request seconds that were lost, divided among ``neighbours``, ``slow_node``,
            ``slow_replica``, ``overcommitted_node``, ``cpu_limit``, ``outside_pods``, ``rollout``, ``dependency``,
            ``own_load``, ``own_work``, ``queue``, ``cold_starts`` and ``unexplained``.
        shares: The same time by single causes, the largest first.
        steady_costs: Sentences on the causes that slow it or the place down at other times too.
        suspects: Those of the problems that harmed it, the most urgent problem first.
        notes: Sentences on what limits the answer.
    """

    workload: str
    summary: str = ""
    since: datetime | None
    until: datetime | None = None
    mean_latency_s: float | None
    usual_latency_s: float | None
    steps: list[TimeStep] = []
    chart: TimeChart | None = None
    place: str | None = None
    facts: list[Fact] | None = None
    main_cause: str | None = None
    lost_s: dict[str, float]
    shares: list[CauseShare] = []
    steady_costs: list[str] = []
    suspects: list[Suspect]
    notes: list[str] = []
