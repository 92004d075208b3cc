"""Run ``scan``, ``doctor`` and ``demo`` on the demo's recordings. This script needs only the installed product."""

import contextlib
import tempfile
from pathlib import Path

from colocation_advisor.cli import main
from colocation_advisor.demo.fix_story import load_fix_story
from colocation_advisor.demo.recording import load_recording
from colocation_advisor.demo.replay_environment import replay
from colocation_advisor.demo.service_scan import serve_recording


def run_commands() -> None:
    assert main(["demo", "--directory", "demo"]) == 0
    with replay(load_recording(), Path("demo")) as settings:
        # The recording cannot answer questions about the present, so some checks fail.
        assert main(["doctor", "--config", str(settings)]) == 3
    recording = load_fix_story().before
    with serve_recording(recording) as served:
        sources = ["--prometheus", str(served.url), "--kubeconfig", str(served.kubeconfig)]
        period = ["--days", str(served.days), "--until", recording.until.isoformat()]
        outputs = ["--cache-dir", "cache", "--html", "report.html", "--patches", "patches"]
        assert main(["scan", *sources, *period, *outputs]) == 0
    assert "OOM-killed" in Path("report.html").read_text(encoding="utf-8")
    assert list(Path("patches").glob("*.yaml"))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        run_commands()
