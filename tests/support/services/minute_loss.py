"""Hand-written rows of the hourly loss that say in which minutes they were lost. Minutes count from `UNTIL`."""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any, Self

import pyarrow as pa

from featurestore.records.findings import Finding
from featurestore.records.hourly_loss import HOURLY_LOSS
from tests.support.services.sample_findings import UNTIL


class MinuteLoss:
    """Victims that serve `requests` in each of some `minutes`, at a latency of `usual_s`, and use `cores`."""

    def __init__(
        self, minutes: range = range(-180, 0), requests: float = 600, usual_s: float = 0.1, cores: float = 1.0
    ) -> None:
        self._cores = cores
        self._minutes = minutes
        self._requests = requests
        self._usual_s = usual_s
        self._rows: list[dict[str, Any]] = []
        self._untimed: set[str] = set()

    def slow_down(self, finding: Finding, minutes: range, factor: float, share: float = 1.0) -> Self:
        """Let a `share` of the victim's requests take `factor` times as long."""
        requests = share * self._requests
        usual_s = requests * self._usual_s
        amounts = {"affected_requests": requests, "usual_latency_s": usual_s, "affected_latency_s": factor * usual_s}
        return self._add(finding, minutes, request_s=(factor - 1) * usual_s, **amounts)

    def starve(self, finding: Finding, minutes: range, wait_per_cpu_s: float, *, has_latency: bool = False) -> Self:
        """Let the victim wait. If it `has_latency`, that does not change."""
        if not has_latency:
            self._untimed.add(finding.victim)
        return self._add(finding, minutes, wait_s=60 * wait_per_cpu_s * self._cores, affected_pod_s=60)

    def build(self) -> pa.Table:
        """Return the rows, with the traffic of their victims."""
        amounts = {
            "requests": self._requests,
            "usual_latency_s": self._requests * self._usual_s,
            "running_s": 60 * self._cores,
        }
        traffic = []
        for victim in {row["victim"] for row in self._rows}:
            names = {"cause": "traffic", "victim": victim, "last_seen": None}
            if victim in self._untimed:
                names |= {"requests": 0.0, "usual_latency_s": 0.0}
            traffic += [row | names for row in _split_by_hour(self._minutes, amounts)]
        return pa.Table.from_pylist(self._rows + traffic, HOURLY_LOSS)

    def _add(self, finding: Finding, minutes: range, **amounts: float) -> Self:
        names = dict(zip(("cause", "victim", "aggressor", "node"), finding.subject, strict=False))
        self._rows += [row | names | {"resource": finding.resource} for row in _split_by_hour(minutes, amounts)]
        return self


def _split_by_hour(minutes: range, amounts: dict[str, float]) -> Iterator[dict[str, Any]]:
    for hour in sorted({minute // 60 for minute in minutes}):
        own = [minute for minute in minutes if minute // 60 == hour]
        yield {
            "hour": UNTIL + timedelta(hours=hour),
            "last_seen": UNTIL + timedelta(minutes=own[-1] + 1),
            "minutes": bytes(255 * (60 * hour + offset in own) for offset in range(60)),
            **{name: amount * len(own) for name, amount in amounts.items()},
        }
