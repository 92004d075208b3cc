"""A page of OpenMetrics with timestamps, gathered series by series.

The format is that of https://prometheus.io/docs/specs/om/open_metrics_spec/: the samples of a family stand together,
those of a series in the order of their times, and the page ends in ``# EOF``. Lines are made when they are written: a
day of thousands of nodes is tens of millions of them.

The part of the history that one file holds.
"""

from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import repeat
from pathlib import Path
from typing import Any, Protocol, TypeVar

from duckdb import DuckDBPyConnection
from prometheus_client.metrics_core import Metric

_METRIC_TYPES = {"gauge", "counter", "info"}

#: Values of a series at as many times.
_Segment = tuple[Iterable[float], Sequence[float]]
_Series = dict[str, list[_Segment]]


class OpenMetricsWriter:
    """Gathers samples; times are epoch seconds and come in order for each series."""

    def __init__(self) -> None:
        self._families: dict[str, tuple[str, _Series]] = {}
        self.samples = 0

    def add(self, families: Iterable[Metric], times: Sequence[float]) -> None:
        """Add every sample of *families* at each of *times*."""
        for family in families:
            series = self._family_series(family)
            for sample in family.samples:
                self._extend(series, sample.name, sample.labels, (repeat(sample.value), times))

    def add_series(
        self, family: Metric, labels: Sequence[str], times: Sequence[float], values: Sequence[float]
    ) -> None:
        """Add one series of the gauge *family*: the values of its labels, and its own at *times*."""
        names: Sequence[str] = getattr(family, "_labelnames", ())
        run = array("d", values), array("d", times)
        self._extend(self._family_series(family), family.name, dict(zip(names, labels, strict=True)), run)

    def write(self, path: Path) -> None:
        """Write the page aside and rename it to *path*."""
        aside = path.with_name(f".{path.name}")
        try:
            with aside.open("w", encoding="utf-8") as file:
                for _, (head, series) in sorted(self._families.items()):
                    file.write(head)
                    for key, runs in series.items():
                        file.writelines(_format_lines(key, runs))
                file.write("# EOF\n")
            aside.replace(path)
        finally:
            aside.unlink(missing_ok=True)

    def _family_series(self, family: Metric) -> _Series:
        assert family.type in _METRIC_TYPES, family.type
        if family.name not in self._families:
            head = f"# HELP {family.name} {_escape(family.documentation)}\n# TYPE {family.name} {family.type}\n"
            self._families[family.name] = head, {}
        return self._families[family.name][1]

    def _extend(self, series: _Series, name: str, labels: Mapping[str, str], run: _Segment) -> None:
        inner = ",".join(f'{label}="{_escape(value)}"' for label, value in labels.items())
        series.setdefault(f"{name}{{{inner}}}" if inner else name, []).append(run)
        self.samples += len(run[1])


def _format_lines(key: str, runs: Iterable[_Segment]) -> Iterator[str]:
    for values, times in runs:
        for value, time in zip(values, times, strict=False):  # a value that stays is repeated without end
            yield f"{key} {float(value)!r} {time:.3f}\n"


def _escape(text: str) -> str:
    return text.replace("\\", "\\\\").replace("\n", "\\n").replace('"', '\\"')


@dataclass(frozen=True, slots=True)
class ExportSpan:
    """[since, until) in epoch seconds, and the *steps* in it at which what lasts is written."""

    since: float
    until: float
    steps: Sequence[float]

    def step_indices(self, since: float, until: float) -> range:
        """Return the numbers of the steps in [since, until)."""
        return range(bisect_left(self.steps, since), bisect_left(self.steps, until))

    def steps_between(self, since: float, until: float) -> Sequence[float]:
        """Return the steps in [since, until)."""
        found = self.step_indices(since, until)
        return self.steps[found.start : found.stop]

    def replay(
        self, rows: Sequence[tuple[Any, ...]], happen: Callable[..., None], add: Callable[[float], None]
    ) -> None:
        """Let *rows*, which begin with their time, *happen* in order, and *add* each step after those up to it.

        The time of a row is the first argument of *happen*. Rows after the last step happen at the end.
        """
        left = deque(rows)
        for step in self.steps:
            while left and left[0][0] <= step:
                happen(*left.popleft())
            add(step)
        for row in left:
            happen(*row)


F = TypeVar("F")


class SeriesExporter(Protocol[F]):
    """One kind of series: `read` copies what it needs of a span while the store is open, `add` makes series of it.

    Asked for the spans of a history in order, so that it may count.
    """

    def read(self, con: DuckDBPyConnection, span: ExportSpan) -> F: ...

    def add(self, found: F, span: ExportSpan, page: OpenMetricsWriter) -> None: ...
