"""Helpers for reading metric values in tests."""

from collections import Counter
from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Any

from prometheus_client.metrics_core import Metric

from colocation_advisor.server.metrics.alerts import AlertSeries
from featurestore.snapshot import Snapshot
from jobs.runtime.request_counters import ServerCounters

SampleKey = tuple[str, frozenset[tuple[str, str]]]
Samples = Mapping[SampleKey, float]


def samples(families: Iterable[Metric]) -> dict[SampleKey, float]:
    """Return the value of every sample by name and labels. Duplicate samples fail the test."""
    values: dict[SampleKey, float] = {}
    for family in families:
        for sample in family.samples:
            sample_key = (sample.name, frozenset(sample.labels.items()))
            assert sample_key not in values, f"duplicate sample {sample_key}"
            values[sample_key] = sample.value
    return values


def key(name: str, **labels: str) -> SampleKey:
    """Return the key of a sample of the metric ``colocation_<name>``."""
    return f"colocation_{name}", frozenset(labels.items())


class InspectableCounters(ServerCounters):
    """Server counters whose values can be read by label value, or by tuple of label values."""

    def reset(self) -> None:
        """Set all counters to zero."""
        super().__init__()

    def _read(self, name: str) -> Counter[Any]:
        counts: Counter[Any] = Counter()
        for family in self.collect():
            for sample in family.samples:
                if sample.name == f"colocation_{name}":
                    labels = tuple(sample.labels.values())
                    counts[labels[0] if len(labels) == 1 else labels] = int(sample.value)
        return counts

    @property
    def decisions(self) -> Counter[tuple[str, str, str]]:
        return self._read("decisions_total")

    @property
    def errors(self) -> Counter[str]:
        return self._read("webhook_errors_total")

    @property
    def rejections(self) -> Counter[str]:
        return self._read("webhook_rejected_total")

    @property
    def skipped_rules(self) -> Counter[tuple[str, str]]:
        return self._read("rules_skipped_total")

    @property
    def refusals(self) -> Counter[tuple[str, str]]:
        return self._read("refusals_total")

    @property
    def dropped(self) -> int:
        return self._read("decisions_dropped_total")[()]

    @property
    def latency_count(self) -> int:
        return self._read("webhook_duration_seconds_count")[()]


def list_alert_labels(snapshot: Snapshot, at: datetime | None = None, limit: int = 100) -> list[dict[str, str]]:
    """Return the labels of the firing and pending alerts, by default when the snapshot was made."""
    alerts, _ = AlertSeries(snapshot, limit).collect(at or snapshot.created)
    return [sample.labels for sample in alerts.samples]
