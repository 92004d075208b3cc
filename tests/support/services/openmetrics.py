"""Synthetic metric histories in the OpenMetrics format, for loading into a real Prometheus."""

import re
from collections.abc import Callable, Iterable
from pathlib import Path


class MetricHistory:
    """Series sampled at a fixed interval in [since, until]. Each is a function of the seconds since `since`."""

    def __init__(self, since: int, until: int, every: int = 30) -> None:
        self.since, self.until, self.every = since, until, every
        self._families: dict[str, list[str]] = {}

    def add(self, name: str, value: Callable[[float], float | None], **labels: str) -> None:
        """Add a series. Times for which `value` returns None have no sample."""
        self.add_raw(name, value, _format_labels(labels))

    def add_samples(self, name: str, samples: Iterable[tuple[int, float]], **labels: str) -> None:
        """Add a series from pairs of the seconds since `since` and a value."""
        series = f"{name}{{{_format_labels(labels)}}}"
        lines = self._families.setdefault(name, [])
        lines += (f"{series} {_number(value)} {self.since + at}" for at, value in samples)

    def add_raw(self, name: str, value: Callable[[float], float | None], inner: str) -> None:
        """Add a series whose labels are already formatted, without the braces."""
        lines = self._families.setdefault(name, [])
        for time in range(self.since, self.until + 1, self.every):
            sample = value(time - self.since)
            if sample is not None:
                lines.append(f"{name}{{{inner}}} {_number(sample)} {time}")

    def add_page(self, text: str, value: Callable[[str, float], Callable[[float], float | None]]) -> None:
        """Add every series of a scrape. `value` maps a name and a scraped value to a function of time."""
        for line in text.splitlines():
            match = re.fullmatch(r"(\w+)(?:\{(.*)\})? (\S+)", line)
            if match:
                self.add_raw(match[1], value(match[1], float(match[3])), match[2] or "")

    def write(self, path: Path) -> Path:
        """Write the file and return its path."""
        lines: list[str] = []
        for name, samples in self._families.items():
            counter = name.endswith("_total")
            lines.append(f"# TYPE {name.removesuffix('_total')} {'counter' if counter else 'gauge'}")
            lines += samples
        path.write_text("\n".join([*lines, "# EOF", ""]), encoding="utf-8")
        return path


def _format_labels(labels: dict[str, str]) -> str:
    return ",".join(f'{label}="{text}"' for label, text in labels.items())


def _number(value: float) -> str:
    text = repr(float(value))
    return {"nan": "NaN", "inf": "+Inf", "-inf": "-Inf"}.get(text, text)


def linear_counter(rate: float, start: float = 1000.0) -> Callable[[float], float]:
    """Return a counter that increases by `rate` per second."""
    return lambda seconds: start + rate * seconds
