"""Save a recording's series from Prometheus, and forward the requests of a scan to it."""

import argparse
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import httpx

from colocation_advisor.demo import service_scan
from colocation_advisor.demo.fake_servers import JsonHandler
from colocation_advisor.demo.service_scan import ServiceRecording
from pipeline.monitoring.promql import quote_string
from tools.recorder.assemble import write_lines
from tools.service_recorder.scenario import BATCH_NAMESPACE, SERVICE_NAMESPACE

HISTORY_FILE = "history.openmetrics.gz"

_METRICS = (
    ".*_(sum|count|bucket)",
    "container_spec_cpu_(shares|quota|period)",
    "container_cpu_(usage_seconds|cfs_periods|cfs_throttled_periods)_total",
    "container_memory_working_set_bytes",
    "container_(network_receive|network_transmit|fs_reads|fs_writes)_bytes_total",
    "container_pressure_cpu_waiting_seconds_total",
)
_OF_PODS = f'{{__name__=~"{"|".join(_METRICS)}",namespace=~"{SERVICE_NAMESPACE}|{BATCH_NAMESPACE}"}}'
_SELECTORS = (_OF_PODS, "up", "machine_cpu_cores", "node_cpu_seconds_total")
#: Samples are saved for this many seconds before and after the period, so that its ends can be interpolated.
_MARGIN_S = 60


def export_history(
    recording: ServiceRecording, prometheus: str, selectors: Sequence[str] = _SELECTORS
) -> Iterator[str]:
    """Yield the raw samples of the recorded pods and nodes as lines of OpenMetrics."""
    seconds = round((recording.until - recording.since).total_seconds()) + 2 * _MARGIN_S

    def read(selector: str) -> Any:
        query = {"query": f"{selector}[{seconds}s]", "time": str(recording.until.timestamp() + _MARGIN_S)}
        response = httpx.post(f"{prometheus}/api/v1/query", data=query, timeout=60, trust_env=False)
        return response.raise_for_status().json()["data"]["result"]

    lines_by_metric: defaultdict[str, list[str]] = defaultdict(list)
    for series in (series for selector in selectors for series in read(selector)):
        name = series["metric"].pop("__name__")
        if "image" in series["metric"]:
            series["metric"]["image"] = series["metric"]["image"].rpartition("/")[2]
        labels = ",".join(f"{key}={quote_string(value)}" for key, value in sorted(series["metric"].items()))
        lines_by_metric[name] += [f"{name}{{{labels}}} {value} {at}\n" for at, value in series["values"]]
    for name in sorted(lines_by_metric):
        yield from lines_by_metric[name]
    yield "# EOF\n"


def forward_to(prometheus: str, responses: dict[str, str]) -> JsonHandler:
    """Create a handler that forwards requests to Prometheus, and adds each response to `responses`."""

    def forward(path: str, parameters: Mapping[str, str]) -> tuple[int, bytes]:
        response = httpx.get(f"{prometheus}{path}", params=dict(parameters), timeout=60, trust_env=False)
        if response.is_success:
            responses[service_scan.request_key(path, parameters)] = response.text
        return response.status_code, response.content

    return forward


def main(arguments: list[str] | None = None) -> None:
    """Write the history into the recording's directory."""
    parser = argparse.ArgumentParser(prog="python -m tools.service_recorder.prometheus_data", description=__doc__)
    parser.add_argument("--prometheus", required=True, help="URL of a Prometheus that holds the recorded series")
    parser.add_argument("--recording", type=Path, default=service_scan.DIRECTORY, help="directory of the recording")
    options = parser.parse_args(arguments)
    recording = service_scan.load_service_recording(options.recording)
    write_lines(options.recording / HISTORY_FILE, export_history(recording, options.prometheus))


if __name__ == "__main__":
    main()
