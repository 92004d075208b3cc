"""Cost and answers of ``colocate scan`` for 7 days of `changing_cluster`, on a real VictoriaMetrics.

A scale below 1 shortens the period. A larger one multiplies the nodes, services and workers, so ``--scale 5`` has
5,000 pods. The program ``victoria-metrics`` must be installed.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from benchmarks.collection.changing_cluster import DATABASE, LEAK, NIGHTLY, ChangingCluster
from benchmarks.processes import wait_for_peak_memory_mib
from benchmarks.reporting import Figure
from tests.support.incident_nodes import START, RawSeries
from tests.support.prometheus import start_victoria_metrics

DAYS = 7
MAX_MEMORY_MIB = 4096


class TimedScan(NamedTuple):
    """The CPU seconds of a scan and of the server, its memory, and the JSON output."""

    client_s: float
    server_s: float
    peak_mib: float
    result: dict[str, Any]


def run(scale: float = 1.0) -> list[Figure]:
    """Scan with an empty cache, then the last 15 minutes, and then the whole period again."""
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
    return [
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
    planned = {name for action in result["plan"] for name in action["finding_ids"]}
    unplanned = {finding["id"] for finding in result["findings"] if finding["needs_action"]} - planned
    yield Figure("open findings without an action", len(unplanned), "", goal="0", met=not unplanned)
    kills = sum(culprit["workload"] == LEAK for incident in result["incidents"] for culprit in incident["culprits"])
    yield Figure("kills traced to the leak", kills, "", goal=str(days), met=kills == days)


def compare_times(name: str, seconds: float, baseline_s: float, max_ratio: float) -> Figure:
    """Return the figure of a time that may be at most a multiple of its baseline."""
    ratio = seconds / baseline_s
    return Figure(
        name, seconds, "s", baseline=baseline_s, ratio=ratio, goal=f"<= {max_ratio}", met=ratio <= max_ratio
    )


def time_scan(url: str, home: Path, options: Sequence[str]) -> TimedScan:
    """Scan VictoriaMetrics with the cache in `home`."""

    def read_cpu_times() -> tuple[float, float]:
        with urllib.request.urlopen(f"{url}/metrics") as response:
            [line] = (line for line in response if line.startswith(b"process_cpu_seconds_total"))
        return os.times().children_user + os.times().children_system, float(line.split()[1])

    home.mkdir(exist_ok=True)
    command = [sys.executable, "-m", "colocation_advisor.cli", "scan", "--prometheus", url, "-o", "json", *options]
    environment = {**os.environ, "XDG_CACHE_HOME": str(home / "cache"), "KUBECONFIG": str(home / "absent")}
    before = read_cpu_times()
    with (path := home / "result.json").open("wb") as output:
        peak_mib = wait_for_peak_memory_mib(subprocess.Popen(command, stdout=output, env=environment))
    client_s, server_s = np.subtract(read_cpu_times(), before)
    return TimedScan(client_s, server_s, peak_mib, json.loads(path.read_bytes()))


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
