"""Compare two scans of the demo's recording, in which both fixes worked."""

from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from colocation_advisor.demo.fix_story import load_fix_story
from colocation_advisor.demo.service_scan import scan_recording, serve_recording
from colocation_advisor.scanner.analysis import run_scan


@pytest.mark.slow
def test_proves_a_fix_if_the_baseline_saw_only_incidents(tmp_path: Path) -> None:
    story = load_fix_story()
    before = scan_recording(story.before).findings
    assert [finding.slowdown for finding in before.findings] == [None] * 3
    baseline = tmp_path / "before.json"
    baseline.write_bytes(msgspec.json.encode(before))

    with serve_recording(story.after) as options:
        after = run_scan(replace(options, baseline=baseline)).findings

    assert [outcome.verdict for outcome in after.baseline.outcomes] == ["fixed"] * 3
