"""Find the inputs of the scorecard, and pass them to the product."""

import contextlib
import io
import json
import lzma
import os
import re
import tempfile
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Final
from unittest import mock

import numpy as np

from benchmarks.reporting import require_programs
from colocation_advisor import Result, scan
from colocation_advisor.cli import main
from testbed.locations import REPOSITORY
from testbed.programs import prometheus
from testbed.sketches.incident_nodes import RawSeries

OWN_INPUTS: Final = REPOSITORY / "tests" / "inputs"
RECORDINGS: Final = REPOSITORY / "benchmarks" / "recordings"


def drop_kind(workload: str) -> str:
    """Return ``namespace/name``, which is how the truth of a recording names a workload."""
    return re.sub("/.*/", "/", workload)


def read_series(path: Path) -> Iterator[RawSeries]:
    """Yield the series of a recording. Each of its lines is ``[labels, steps_ms, values]``."""
    with lzma.open(path, "rt") as lines:
        for labels, steps_ms, values in map(json.loads, lines):
            name = labels.pop("__name__")
            yield name, labels, np.cumsum(steps_ms) / 1000, np.array(values.split(), float)


def read_recording(path: Path, since: int, until: int) -> list[str]:
    """Convert a period of a recording to OpenMetrics samples."""
    return format_period(read_series(path), since, until)


def format_period(series: Iterable[RawSeries], since: int, until: int) -> list[str]:
    """Convert a period of some series to OpenMetrics samples."""
    samples = []
    for name, labels, times, values in series:
        selector = ",".join(f"{key}={json.dumps(value)}" for key, value in labels.items())
        for at, value in zip(times.tolist(), values.tolist(), strict=True):
            if since <= at <= until:
                samples.append(f"{name}{{{selector}}} {value} {at:.3f}")
    return samples


def scan_samples(samples: list[str], since: int, until: int, kubeconfig: Path | None = None) -> Result:
    """Load OpenMetrics samples into Prometheus and scan a period."""
    require_programs("prometheus", "promtool")
    with (
        tempfile.TemporaryDirectory() as home,
        mock.patch.dict(os.environ, KUBECONFIG=str(kubeconfig or f"{home}/missing")),
    ):
        history = Path(home, "history")
        history.write_text("\n".join([*samples, "# EOF", ""]))
        with prometheus.start_prometheus(history) as url:
            days = (until - since) / 86_400
            return scan(url, days=days, until=datetime.fromtimestamp(until, UTC), cache_directory=f"{home}/cache")


def run_command(directory: Path, *arguments: str) -> str:
    """Run a ``colocate`` command with the settings and the store in a directory, and return its output."""
    config = directory / "colocate.toml"
    if not config.exists():
        config.write_text(f'[store]\npath = "{directory / "store.duckdb"}"\n')
    output = io.BytesIO()
    with contextlib.redirect_stdout(io.TextIOWrapper(output, write_through=True)):
        if code := main(["--config", str(config), *arguments]):
            raise RuntimeError(f"colocate {' '.join(arguments)} failed with exit code {code}")
        return output.getvalue().decode()
