"""The answer to why one service was slow, as the window model computes it and the reports show it."""

from datetime import datetime

import msgspec


class Suspect(msgspec.Struct, frozen=True):
    """A neighbour that was busier while the service was slow.

    Attributes:
        workload: Its name.
        node: The shared node on which its usage rose most.
        usage_rise: That rise, as a multiple of one busy pod's usage.
        lost_s: The request seconds that its estimated slowdown explains, or 0 if it has only coincided.
        probability: Probability that it slows the service down, from all of the data. None if that is unknown.
    """

    workload: str
    node: str
    usage_rise: float
    lost_s: float
    probability: float | None


class Breakdown(msgspec.Struct, frozen=True, kw_only=True):
    """The time that one service lost, by cause.

    Attributes:
        workload: The service.
        since: Start of the period in question, or None for the whole history.
        mean_latency_s: Its mean latency in that period.
        usual_latency_s: Its mean latency before the period, or else in the fastest quarter of the history.
        lost_s: Request seconds lost to ``neighbours``, ``slow_node``, ``overcommitted_node``, ``cpu_limit``,
            ``own_load`` and ``shared_backend``, and the ``unexplained`` rest.
        suspects: The most likely culprits first.
    """

    workload: str
    since: datetime | None
    mean_latency_s: float
    usual_latency_s: float
    lost_s: dict[str, float]
    suspects: list[Suspect]
