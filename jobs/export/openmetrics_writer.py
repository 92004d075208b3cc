"""A writer for timestamped OpenMetrics files, and the interface of the exporters that supply its samples.

The format (https://prometheus.io/docs/specs/om/open_metrics_spec/) requires the samples of a family to be contiguous
and those of a series to be in time order. Lines are formatted only during writing, because one day of a large cluster
has tens of millions.
"""

from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from io import TextIOWrapper
from itertools import repeat
from pathlib import Path
from typing import Any, Protocol, TypeVar

from duckdb import DuckDBPyConnection
from prometheus_client.metrics_core import Metric

from pipeline.file_io import atomic_write

_METRIC_TYPES = {"gauge", "counter", "info"}

#: Consecutive values of one series and their timestamps.
_Segment = tuple[Iterable[float], Sequence[float]]
_Series = dict[str, list[_Segment]]


class OpenMetricsWriter:
    """Accumulates the samples of one file. Times are epoch seconds, added in order for each series."""

    def __init__(self) -> None:
        self._families: dict[str, tuple[str, _Series]] = {}
        self.samples = 0

    def add(self, families: Iterable[Metric], times: Sequence[float]) -> None:
        """Add the current values of Prometheus metric families to the export, repeated at each of the timestamps."""
        for family in families:
            series = self._family_series(family)
            for sample in family.samples:
                self._extend(series, sample.name, sample.labels, (repeat(sample.value), times))

    def add_series(
        self, family: Metric, labels: Sequence[str], times: Sequence[float], values: Sequence[float]
    ) -> None:
        """Add one series of a gauge family, with its label values and one value per time."""
        names: Sequence[str] = getattr(family, "_labelnames", ())
        segment = array("d", values), array("d", times)
        self._extend(self._family_series(family), family.name, dict(zip(names, labels, strict=True)), segment)

    def write(self, path: Path) -> None:
        """Write the accumulated samples to a file atomically."""
        with atomic_write(path) as binary, TextIOWrapper(binary, encoding="utf-8") as file:
            for _, (header, series) in sorted(self._families.items()):
                file.write(header)
                for key, segments in series.items():
                    file.writelines(_format_lines(key, segments))
            file.write("# EOF\n")

    def _family_series(self, family: Metric) -> _Series:
        assert family.type in _METRIC_TYPES, family.type
        if family.name not in self._families:
            head = f"# HELP {family.name} {_escape(family.documentation)}\n# TYPE {family.name} {family.type}\n"
            self._families[family.name] = head, {}
        return self._families[family.name][1]

    def _extend(self, series: _Series, name: str, labels: Mapping[str, str], segment: _Segment) -> None:
        inner = ",".join(f'{label}="{_escape(value)}"' for label, value in labels.items())
        series.setdefault(f"{name}{{{inner}}}" if inner else name, []).append(segment)
        self.samples += len(segment[1])


def _format_lines(key: str, segments: Iterable[_Segment]) -> Iterator[str]:
    for values, times in segments:
        for value, time in zip(values, times, strict=False):  # a constant value is an infinite iterator
            yield f"{key} {float(value)!r} {time:.3f}\n"


def _escape(text: str) -> str:
    return text.replace("\\", "\\\\").replace("\n", "\\n").replace('"', '\\"')


@dataclass(frozen=True, slots=True)
class ExportSpan:
    """The time range [since, until) of one exported file, and the sample times in it (`steps`), in epoch seconds."""

    since: float
    until: float
    steps: Sequence[float]

    def step_indices(self, since: float, until: float) -> range:
        """Return the indices of the sample times that lie in [since, until)."""
        return range(bisect_left(self.steps, since), bisect_left(self.steps, until))

    def steps_between(self, since: float, until: float) -> Sequence[float]:
        """Return the sample times, in epoch seconds, that lie in [since, until)."""
        indices = self.step_indices(since, until)
        return self.steps[indices.start : indices.stop]

    def replay(
        self, rows: Sequence[tuple[Any, ...]], apply: Callable[..., None], add: Callable[[float], None]
    ) -> None:
        """Reconstruct past metric values by replaying events in time order, pausing at each sample time (step).

        Args:
            rows: Events sorted by their first element, the time.
            apply: Called with the elements of each event, including events after the last step.
            add: Called with each step, after all events up to that step have been applied.
        """
        pending = deque(rows)
        for step in self.steps:
            while pending and pending[0][0] <= step:
                apply(*pending.popleft())
            add(step)
        for row in pending:
            apply(*row)


F = TypeVar("F")


class SeriesExporter(Protocol[F]):
    """Exports one group of metrics. It receives the days in order, so it can keep running totals."""

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> F:
        """Read the stored data that this exporter needs for one time range, while the database is open."""
        ...

    def add(self, data: F, span: ExportSpan, writer: OpenMetricsWriter) -> None:
        """Convert the result of `read` to samples and add them to the writer."""
        ...
