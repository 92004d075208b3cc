"""Record the responses of a real Prometheus to all of the demo's scans."""

import gzip
import tempfile
from pathlib import Path

from colocation_advisor.demo import service_scan
from colocation_advisor.demo.fix_story import load_fix_story
from tests.support.prometheus import start_prometheus
from tools.recorder.assemble import write_json
from tools.service_recorder.prometheus_data import HISTORY_FILE, forward_to


def record_responses(*parts: service_scan.ServiceRecording) -> None:
    """Scan some parts of one recording, and write the responses into its directory."""
    directory = parts[0].directory
    responses: dict[str, str] = {}
    with tempfile.TemporaryDirectory() as temporary:
        history = Path(temporary, "history.openmetrics")
        history.write_bytes(gzip.decompress((directory / HISTORY_FILE).read_bytes()))
        with start_prometheus(history) as url:
            for part in parts:
                service_scan.scan_recording(part, forward_to(url, responses))
    write_json(directory / service_scan.RESPONSES_FILE, dict(sorted(responses.items())))


if __name__ == "__main__":
    story = load_fix_story()
    record_responses(story.before, story.after)
    record_responses(service_scan.load_service_recording())
