"""Compare scans of the demo's recording, in which a kill was fixed first and a slowdown later."""

import gzip
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest

from colocation_advisor.demo.fix_story import load_fix_story
from colocation_advisor.demo.service_scan import scan_recording, serve_recording
from colocation_advisor.scanner.analysis import run_scan
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tools.service_recorder.prometheus_data import HISTORY_FILE

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def baseline(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A scan from before the fixes, which saw only incidents."""
    before = scan_recording(load_fix_story().before).findings
    assert [finding.slowdown for finding in before.findings] == [None] * 3
    path = tmp_path_factory.mktemp("baseline") / "before.json"
    path.write_bytes(msgspec.json.encode(before))
    return path


@pytest.mark.extended
def test_proves_a_fix_if_the_baseline_saw_only_incidents(baseline: Path) -> None:
    with serve_recording(load_fix_story().after) as options:
        after = run_scan(replace(options, baseline=baseline)).findings

    assert [outcome.verdict for outcome in after.baseline.outcomes] == ["fixed"] * 3


@pytest.mark.extended
@needs_prometheus
@pytest.mark.prometheus
def test_slowdown_is_still_there_until_its_own_fix(baseline: Path, tmp_path: Path) -> None:
    story = load_fix_story()
    second_fix = datetime.fromtimestamp(int(story.manifest["commands"]["slowdown"][0]["time"]), UTC)
    history = tmp_path / "history.openmetrics"
    history.write_bytes(gzip.decompress((story.after.directory / HISTORY_FILE).read_bytes()))

    with start_prometheus(history) as url, serve_recording(replace(story.before, until=second_fix)) as options:
        between = run_scan(replace(options, url=url, baseline=baseline)).findings

    verdicts = {outcome.victim: outcome.verdict for outcome in between.baseline.outcomes}
    assert verdicts["platform/deployment/query"] == "still_there"
    assert verdicts["platform/deployment/web"] in ("still_there", "too_early")  # One burst may not decide.
