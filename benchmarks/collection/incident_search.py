"""CPU time that the search for incidents adds to a scan of 7 days and about 1,000 pods, on a real VictoriaMetrics.

The cluster is the scorecard's harmless week, whose nodes are short of something many times a day. The baseline is the
same scan without the search. A scale below 1 shortens the period.
"""

import tempfile
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec

from benchmarks.accuracy.messy_week import generate_nodes
from benchmarks.collection.scan import DAYS, compare_times, import_history, time_scan
from benchmarks.reporting import Figure
from tests.support.incident_nodes import START, export_series
from tests.support.prometheus import start_victoria_metrics

_WITHOUT_SEARCH = """
import runpy
from jobs.history.incident_search import IncidentSearch
IncidentSearch.run = lambda self, since, until: set()
runpy.run_module("colocation_advisor.cli", run_name="__main__")
"""


def run(scale: float = 1.0) -> list[Figure]:
    """Scan the period with and without the search, and its last 15 minutes, each with an empty cache."""
    days = max(1, round(scale * DAYS))
    with tempfile.TemporaryDirectory(prefix="scan-") as name, start_victoria_metrics(Path(name, "data")) as url:
        import_history(url, generate_lines(days), settle_s=4 * days)
        return measure(url, Path(name), days)


def generate_lines(days: int) -> Iterator[bytes]:
    """Yield the JSON lines of one node at a time."""
    for timeline in generate_nodes(seed=0, days=days):
        yield msgspec.json.Encoder().encode_lines(
            {
                "metric": {"__name__": name, **labels},
                "values": values.tolist(),
                "timestamps": (1000 * times).astype(int).tolist(),
            }
            for name, labels, times, values in export_series(timeline)
        )


def measure(url: str, home: Path, days: int) -> list[Figure]:
    """Run the scans on a server that holds the history."""
    until = datetime.fromtimestamp(START, UTC) + timedelta(days=days)
    period = ("--days", str(days), "--until", until.isoformat())
    last_minutes = ("--since", (until - timedelta(minutes=15)).isoformat(), "--until", until.isoformat())
    baseline = time_scan(url, home / "baseline", period, program=("-c", _WITHOUT_SEARCH))
    whole = time_scan(url, home / "whole", period)
    recent = time_scan(url, home / "recent", last_minutes)
    accusations = sum(bool(incident["culprits"]) for incident in whole.result["incidents"])
    return [
        compare_times("CPU time of the scan", whole.client_s, baseline.client_s, 1.3),
        compare_times("CPU time of the scan and the server", whole.total_s, baseline.total_s, 1.3),
        compare_times("CPU time of a scan of 15 minutes", recent.client_s, baseline.client_s, 0.2),
        compare_times("CPU time of that scan and the server", recent.total_s, baseline.total_s, 0.2),
        Figure("incidents that accuse a neighbour", accusations, "", goal="<= 5", met=accusations <= 5),
    ]
