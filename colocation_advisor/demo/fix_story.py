"""The recording of a kill and a slowdown, the commands that fixed them, and what was measured without the advisor."""

import gzip
import json
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import pandas as pd

from colocation_advisor.demo.service_scan import ServiceRecording, load_service_recording

DIRECTORY: Final = Path(__file__).parent / "fix_recording"
BURSTS_NOTE: Final = (
    "The two scans differ in the latency before the fix, because the first saw only one burst of batch/archiver."
)
#: The recorder left this much quiet time before each burst.
_PAUSE_S: Final = 35


@dataclass(frozen=True, slots=True)
class FixStory:
    """The recording up to its first command (`before`) and up to its end (`after`), and its manifest."""

    before: ServiceRecording
    after: ServiceRecording
    manifest: dict[str, Any]

    @property
    def commands(self) -> list[str]:
        """The commands that were applied."""
        return [entry["command"] for entries in self.manifest["commands"].values() for entry in entries]

    def count_restarts(self, namespace: str) -> int:
        """Count the restarts of a namespace's pods at the end. The fix had replaced those pods."""
        pods = [item for item in self.after.objects if item["kind"] == "Pod"]
        statuses = [pod["status"] for pod in pods if pod["metadata"]["namespace"] == namespace]
        return sum(container["restartCount"] for status in statuses for container in status["containerStatuses"])

    def measure_remaining_slowdowns(self) -> dict[str, float]:
        """Compare the client's latency for each service in the bursts after the fix with that in their pauses."""
        requests = pd.read_csv(DIRECTORY / "requests.csv.gz")
        fixed_at = self.manifest["commands"]["slowdown"][-1]["time"]
        bursts = [(start, end) for start, end in self.manifest["bursts"]["archiver"] if start > fixed_at]
        pauses = [(start - _PAUSE_S, start) for start, _ in bursts]

        def average(periods: list[tuple[float, float]]) -> pd.Series[float]:
            inside = pd.concat(requests[requests["time"].between(start + 1, end - 1)] for start, end in periods)
            return inside.groupby("service")["latency"].mean()

        return {str(service): ratio - 1 for service, ratio in (average(bursts) / average(pauses)).items()}


def load_fix_story() -> FixStory:
    """Load the recording that ``python -m benchmarks alert_to_fix`` wrote."""
    whole = load_service_recording(DIRECTORY)
    manifest = json.loads((DIRECTORY / "manifest.json").read_bytes())
    first_command = datetime.fromtimestamp(int(manifest["commands"]["kill"][0]["time"]), UTC)
    objects = json.loads(gzip.decompress((DIRECTORY / "objects-kill-before.json.gz").read_bytes()))
    return FixStory(replace(whole, until=first_command, objects=objects), whole, manifest)
