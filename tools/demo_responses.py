"""Record the responses of a real Prometheus to all of the demo's queries: ``python -m tools.demo_responses``."""

import gzip
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from colocation_advisor.demo import recording, service_scan
from colocation_advisor.demo.fix_story import load_fix_story
from testbed.locations import REPOSITORY
from testbed.programs.prometheus import start_prometheus
from tools.recorder.assemble import write_json
from tools.recorder.prometheus_responses import record_responses, write_responses
from tools.service_recorder.prometheus_data import HISTORY_FILE, forward_to


def main() -> None:
    """Write the responses into the directory of each recording."""
    story = load_fix_story()
    _record_scans(story.before, story.after)
    _record_scans(service_scan.load_service_recording())
    _record_scans(service_scan.load_call_recording())
    for directory in (recording.DIRECTORY, REPOSITORY / "tests/inputs/nine_functions"):
        functions = recording.load_recording(directory=directory, with_responses=False)
        with _serve_history(directory) as url:
            write_responses(directory / recording.RESPONSES_FILE, record_responses(functions, url))


def _record_scans(*parts: service_scan.ServiceRecording) -> None:
    directory = parts[0].directory
    responses: dict[str, str] = {}
    with _serve_history(directory) as url:
        for part in parts:
            service_scan.scan_recording(part, forward_to(url, responses))
    write_json(directory / service_scan.RESPONSES_FILE, dict(sorted(responses.items())))


@contextmanager
def _serve_history(directory: Path) -> Iterator[str]:
    with tempfile.TemporaryDirectory() as temporary:
        history = Path(temporary, "history.openmetrics")
        history.write_bytes(gzip.decompress((directory / HISTORY_FILE).read_bytes()))
        with start_prometheus(history) as url:
            yield url


if __name__ == "__main__":
    main()
