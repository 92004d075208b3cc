"""Collect a directory of traces while a Collector writes and rotates its files."""

import gzip
import os
from datetime import UTC, datetime

import pytest

from colocation_advisor.doctor.check_runner import run_checks
from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from featurestore.store.writes import traces
from jobs.config import Settings
from jobs.history import collect
from jobs.scheduler.schedule import job_names, plan_jobs
from pipeline.importers.traces import batches
from tests.support.functions.traces import request, resource, span

pytestmark = pytest.mark.slow
LINES = [request(resource(), span(number, trace=number)) for number in range(1, 9)]


@pytest.fixture
def directory(tmp_path):
    (tmp_path / "traces").mkdir()
    return tmp_path / "traces"


@pytest.fixture
def settings(tmp_path, directory):
    clusters = [{"name": "c", "traces": {"directory": directory}}]
    return Settings.model_validate({"store": {"path": tmp_path / "history.duckdb"}, "clusters": clusters})


def run(settings):
    [result] = collect.run(settings, now=lambda: datetime.now(UTC))
    return result


def count(settings):
    result = run(settings)
    assert (result.outcome, result.refused) == ("ok", 0)
    return result.rows, result.duplicates


def append(path, text):
    with path.open("a") as file:
        file.write(text)


def test_reads_each_line_once_however_the_files_change(settings, directory):
    current = directory / "traces.json"
    current.write_text(LINES[0][:9])
    assert count(settings) == (0, 0)
    append(current, LINES[0][9:] + LINES[1][:150])
    assert count(settings) == (1, 0)
    append(current, LINES[1][150:])
    assert count(settings) == (1, 0)

    append(current, LINES[2])
    rotated = current.rename(directory / "traces-1.json")
    current.write_text(LINES[3])
    assert count(settings) == (2, 0)

    packed = gzip.compress(rotated.read_bytes())
    (directory / "traces-1.json.gz").write_bytes(packed[:100])
    assert count(settings) == (0, 0)
    (directory / "traces-1.json.gz").write_bytes(packed)
    (directory / "copy.json").write_text(LINES[3])
    rotated.unlink()
    assert count(settings) == (0, 0)

    current.write_text(LINES[4] + LINES[0])  # A restarted Collector truncates its file, and a sender repeats spans.
    (directory / "same-start.json").write_text(LINES[0] + LINES[5] + LINES[6] + LINES[7])
    assert count(settings) == (4, 1)
    store = Store(settings.store.path)
    assert store.read(lambda con: con.execute("SELECT count(*) FROM activations").fetchall()) == [(8,)]
    assert set(store.read(lambda con: traces.read_positions(con, "c"))) == set(map(str, directory.iterdir()))
    [health] = store.read(queries.read_source_health).to_pylist()
    assert (health["source"], health["rows_total"]) == ("traces", 8)


def test_opens_no_unchanged_file(settings, directory, monkeypatch):
    (directory / "traces.json").write_text(LINES[0])
    assert count(settings) == (1, 0)
    monkeypatch.setattr(batches, "open_traces", None)
    assert count(settings) == (0, 0)


def test_continues_after_a_failure_in_the_middle_of_a_file(settings, directory, monkeypatch):
    (directory / "traces.json").write_text("".join(LINES[:3]))
    monkeypatch.setattr(batches, "SPANS_PER_BATCH", 2)
    merge = traces.merge_spans
    with monkeypatch.context() as patch:
        patch.setattr(traces, "merge_spans", lambda *args: merge(*args) if len(args[2]) == 2 else 1 / 0)
        assert run(settings).outcome == "partial"
    assert count(settings) == (1, 0)


def test_reports_a_last_line_once_it_stays_cut_off(settings, directory):
    (directory / "traces.json").write_text(LINES[0] + LINES[1][:150])
    assert count(settings) == (1, 0)
    os.utime(directory / "traces.json", (0, 0))
    result = run(settings)
    assert result.refused == 1
    assert "line 2: the request is cut off" in result.message
    assert count(settings) == (0, 0)


def test_reports_a_foreign_file_until_it_is_removed(settings, directory):
    (directory / "logs.json").write_text('{"resourceLogs":[]}\n')
    (directory / "traces.json").write_text(LINES[0])
    results = [run(settings), run(settings)]
    assert [(each.outcome, each.reason, each.rows) for each in results] == [
        ("partial", "trace_file", 1),
        ("partial", "trace_file", 0),
    ]
    (directory / "logs.json").unlink()
    assert count(settings) == (0, 0)


def test_missing_directory_fails_the_source(settings, directory):
    directory.rmdir()
    result = run(settings)
    assert (result.outcome, result.reason) == ("failed", "directory")


def test_is_scheduled(settings):
    assert job_names(plan_jobs(settings, None)) == ["traces", "learn"]


@pytest.mark.parametrize(
    ("content", "verdicts", "fix"),
    [
        (LINES[0], ["ok", "ok", "ok", "ok"], ""),
        ("", ["warning", "failed"], "file exporter"),
        ('{"resourceMetrics":[]}', ["ok", "failed", "failed"], "remove that file"),
        (request(resource(node=None), span(1)), ["ok", "warning", "ok", "failed"], "clusters.kubernetes"),
    ],
    ids=["good", "empty", "metrics", "no node"],
)
def test_doctor_checks_the_newest_file(settings, directory, content, verdicts, fix):
    (directory / "traces.json").write_text(content)
    results = [each for each in run_checks(settings, datetime.now(UTC)) if each.source in ("traces", "learning")]
    assert [each.verdict for each in results] == verdicts
    assert fix in " ".join(each.fix for each in results[:-1])
