"""Cost and answers of ``colocate scan`` for 7 days of `changing_cluster`, on a real VictoriaMetrics.

A scale below 1 shortens the period. A larger one multiplies the nodes, services and workers, so ``--scale 5`` has
5,000 pods. The program ``victoria-metrics`` must be installed.
"""

import json
import math
import os
import pty
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from benchmarks.collection.changing_cluster import DATABASE, LEAK, NIGHTLY, ChangingCluster
from benchmarks.processes import wait_for_peak_memory_mib
from benchmarks.reporting import Figure, require_programs
from testbed.programs.prometheus import start_victoria_metrics
from testbed.sketches.incident_nodes import START, RawSeries

DAYS = 7
MAX_MEMORY_MIB = 4096
_QUERY_COUNTERS = 'vm_http_requests_total{path="/api/v1/'


class TimedScan(NamedTuple):
    """The CPU seconds of a scan and of the server, its memory, and the JSON output.

    `preview_s` is the wall time until the preliminary problems appeared, or until the end if there were none.
    """

    client_s: float
    server_s: float
    peak_mib: float
    result: dict[str, Any]
    queries: float
    wall_s: float
    preview_s: float


def run(scale: float = 1.0) -> list[Figure]:
    """Scan with an empty cache, then the last 15 minutes, and then the whole period again."""
    require_programs("victoria-metrics")
    days = max(1, round(min(scale, 1) * DAYS))
    cluster = ChangingCluster(days, size=max(1, round(scale)))
    with tempfile.TemporaryDirectory(prefix="scan-") as name, start_victoria_metrics(Path(name, "data")) as url:
        import_history(url, cluster.generate_series(), settle_s=3 * days)
        return measure(url, Path(name), cluster, days)


def measure(url: str, home: Path, cluster: ChangingCluster, days: int) -> list[Figure]:
    """Run the scans on a server that holds the history."""
    until = datetime.fromtimestamp(START, UTC) + timedelta(days=days)
    end = ("--until", until.isoformat())
    report = home / "report.html"
    first = time_scan(url, home, ("--days", str(days), *end, "--html", str(report)))
    recent = time_scan(url, home, ("--since", (until - timedelta(minutes=15)).isoformat(), *end))
    again = time_scan(url, home, ("--days", str(days), *end))
    report_mb = report.stat().st_size / 1e6
    preview = compare_times(
        "wall time until the preview, against the whole scan", first.preview_s, first.wall_s, 0.25
    )
    return [
        *([preview] if days == DAYS else []),
        Figure("queries of the first scan, per day", first.queries / days, ""),
        compare_times("CPU time of the first scan, against the server's", first.client_s, first.server_s, 3),
        Figure("CPU time for 15 minutes, against the server's", recent.client_s, "s", baseline=recent.server_s),
        compare_times("CPU time of the repeated scan, against the first", again.client_s, first.client_s, 0.25),
        Figure("peak memory", first.peak_mib, "MiB", goal="<= 4 GiB", met=first.peak_mib <= MAX_MEMORY_MIB),
        Figure("size of the report", report_mb, "MB", goal="<= 2", met=report_mb <= 2),
        *check_answers(first.result, cluster, days),
    ]


def check_answers(result: dict[str, Any], cluster: ChangingCluster, days: int) -> Iterator[Figure]:
    """Compare a scan's JSON with what happened in the cluster."""
    found = {(finding["victim"], finding["aggressor"]) for finding in result["findings"]}
    expected = cluster.list_slowed_pairs(min_hours=1)
    nightly = {pair for pair in expected if NIGHTLY in pair}
    for name, wanted in (("harmful pairs that met for an hour", expected), ("victims of the nightly job", nightly)):
        count = len(found & wanted)
        yield Figure(f"{name}: found", count, "", goal=f"95 % of {len(wanted)}", met=count >= 0.95 * len(wanted))
    false = found - cluster.list_slowed_pairs() - {(DATABASE, LEAK)}
    yield Figure("false findings", len(false), "", goal="0", met=not false)
    unplanned = [each for each in result["problems"] if each["needs_action"] and each["action"] is None]
    yield Figure("open problems without an action", len(unplanned), "", goal="0", met=not unplanned)
    kills = sum(culprit["workload"] == LEAK for incident in result["incidents"] for culprit in incident["culprits"])
    yield Figure("kills traced to the leak", kills, "", goal=str(days), met=kills == days)


def compare_times(name: str, seconds: float, baseline_s: float, max_ratio: float) -> Figure:
    """Return the figure of a time that may be at most a multiple of its baseline."""
    ratio = seconds / baseline_s
    return Figure(
        name, seconds, "s", baseline=baseline_s, ratio=ratio, goal=f"<= {max_ratio}", met=ratio <= max_ratio
    )


def time_scan(url: str, home: Path, options: Sequence[str]) -> TimedScan:
    """Scan VictoriaMetrics in a terminal, with the cache in `home`."""

    def read_counters() -> tuple[float, float, float]:
        with urllib.request.urlopen(f"{url}/metrics") as response:
            samples = dict(line.decode().rsplit(" ", 1) for line in response)
        queries = sum(float(count) for name, count in samples.items() if name.startswith(_QUERY_COUNTERS))
        client_s = os.times().children_user + os.times().children_system
        return client_s, float(samples["process_cpu_seconds_total"]), queries

    home.mkdir(exist_ok=True)
    command = [sys.executable, "-m", "colocation_advisor.cli", "scan", "--prometheus", url, "-o", "json", *options]
    environment = {**os.environ, "XDG_CACHE_HOME": str(home / "cache"), "KUBECONFIG": str(home / "absent")}
    before = read_counters()
    screen, terminal = pty.openpty()
    started = time.monotonic()
    with (path := home / "result.json").open("wb") as output, ThreadPoolExecutor(1) as thread:
        process = subprocess.Popen(command, stdout=output, stderr=terminal, env=environment)
        os.close(terminal)
        watcher = thread.submit(_watch_terminal, screen)
        try:
            peak_mib = wait_for_peak_memory_mib(process)
        except subprocess.CalledProcessError as error:
            error.add_note(watcher.result()[1])
            raise
        wall_s = time.monotonic() - started
    preview_s = min(watcher.result()[0] - started, wall_s)
    client_s, server_s, queries = np.subtract(read_counters(), before)
    return TimedScan(client_s, server_s, peak_mib, json.loads(path.read_bytes()), queries, wall_s, preview_s)


def _watch_terminal(screen: int) -> tuple[float, str]:
    """Return the monotonic time at which the preview appeared, or infinity, and the last line."""
    preview_at = math.inf
    line = ""
    with os.fdopen(screen, errors="replace") as lines, suppress(OSError):  # Linux reports the end as an error.
        for line in lines:
            if "Preliminary problems" in line:
                preview_at = time.monotonic()
    return preview_at, line


def import_history(url: str, batches: Iterable[Iterable[RawSeries]], settle_s: float) -> None:
    """Import series, and merge the files now, so that this does not count as the CPU time of queries."""
    for series in batches:
        lines = msgspec.json.Encoder().encode_lines(
            {
                "metric": {"__name__": name, **labels},
                "values": values.tolist(),
                "timestamps": (1000 * times).astype(int).tolist(),
            }
            for name, labels, times, values in series
        )
        urllib.request.urlopen(f"{url}/api/v1/import", lines).close()
    for action in ("force_flush", "force_merge"):
        urllib.request.urlopen(f"{url}/internal/{action}").close()
        time.sleep(settle_s)
