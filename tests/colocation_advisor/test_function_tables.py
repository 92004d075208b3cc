"""The commands and pages that list many functions with their classes, and the health of their training."""

import csv
import io
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import httpx
import pytest

from colocation_advisor.cli import main
from colocation_advisor.server.api.sources import read_sources
from colocation_advisor.server.metrics.model import training_metrics
from interference.registry.snapshot_file import write_snapshot
from jobs.config import Settings
from jobs.runtime.status_files import STATUS_FILE, ScheduledJobStatus, SupervisorStatus, write_status
from testbed.fakes.snapshots import snapshot, table
from tests.support.service import FakeBackend, serve_app

NOW = datetime.now(UTC)
CLASSES = {
    "a": ("unknown", ""),
    "b": ("neutral", "measured"),
    "c": ("sensitive", "measured"),
    "d": ("noisy", "predicted"),
    "e": ("noisy", "measured"),
}
PAIR = {"cluster": "c1", "victim": "c", "node_type": ""}
TRAINING = {"cluster": "c1", "source": "learn", "last_attempt": NOW, "outcome": "partial", "reason": "out_of_time"}
SNAPSHOT = replace(
    snapshot(
        NOW,
        {
            "workload_summaries": [
                {"cluster": "c1", "workload": name, "interference_class": kind, "class_source": source}
                | {"signal": "activations", "assessed": True, "reason": ""}
                for name, (kind, source) in CLASSES.items()
            ],
            "pairs": [
                PAIR | {"aggressor": "d", "status": "predicted", "slowdown": 0.9},
                PAIR | {"aggressor": "b", "status": "observed", "slowdown": 0.0},
                PAIR | {"aggressor": "e", "status": "observed", "slowdown": 0.5},
            ],
            "health": [TRAINING],
        },
        clusters=("c1",),
    ),
    learning={
        "c1": {
            "activations": {"fitted_until": (NOW - timedelta(days=12)).timestamp()},
            "classifier": {"noisy/accuracy": 0.95, "noisy/examples": 40, "noisy/has_skill": 1}
            | {f"noisy/predicted_{name}": 0 for name in ("both", "sensitive")}
            | {"noisy/predicted_noisy": 7, "noisy/predicted_neutral": 1, "noisy/recall": 0.875},
        }
    },
)


@pytest.fixture
def colocate(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("COLOCATE_STORE__PATH", str(tmp_path / "store.duckdb"))
    write_snapshot(SNAPSHOT, tmp_path / "store.snapshot")

    def run(*arguments: str) -> str:
        assert main(list(arguments)) == 0
        return capsys.readouterr().out

    return run


@pytest.fixture(scope="module")
def pages() -> Iterator[httpx.Client]:
    with serve_app(FakeBackend(SNAPSHOT).app()) as url, httpx.Client(base_url=f"{url}/v1/pages") as client:
        yield client


def read_column(text: str, column: str) -> list[str]:
    return [row[column] for row in csv.DictReader(io.StringIO(text))]


def test_workloads_begins_with_the_counts_and_marks_predictions(colocate):
    lines = colocate("workloads").splitlines()
    assert lines[0] == "Classes: noisy 2 (1 predicted), sensitive 1, neutral 1, unknown 1"
    assert [line.split()[0] for line in lines[5:10]] == list("decba")
    assert "noisy (predicted)" in lines[5] and "predicted" not in lines[6]


def test_workloads_filters_by_class(colocate):
    assert read_column(colocate("workloads", "--class", "noisy", "-o", "csv"), "workload") == ["d", "e"]


def test_the_metrics_have_the_confusion_matrix_and_no_undefined_ratio():
    values = {family.name: [each.value for each in family.samples] for family in training_metrics(SNAPSHOT, 1)}
    assert values["colocation_classifier_functions"] == [0, 7, 0, 1]
    assert values["colocation_classifier_recall_ratio"] == [0.875]
    assert values["colocation_classifier_precision_ratio"] == []


def test_observed_pairs_come_first(colocate):
    assert read_column(colocate("interference", "-o", "csv"), "aggressor") == ["e", "b", "d"]


@pytest.mark.slow
def test_the_page_of_workloads_counts_and_filters_the_classes(pages):
    html = pages.get("workloads", params={"class": "noisy"}).text
    assert "2 (1 predicted)" in html and "95 % for noisy (tested on 40 functions)" in html
    assert "Confusion matrix" in html and "88 %" in html
    assert [name for name in CLASSES if f"name={name}" in html] == ["d", "e"]


@pytest.mark.slow
def test_the_health_page_says_how_far_the_training_is_behind(pages):
    """The age is in whole days, so the time between the import of this module and the test does not show."""
    html = pages.get("health").text
    assert "12 d behind" in html and "schedule.job_limit" in html


@pytest.mark.parametrize(("seconds", "expected"), [(599, {}), (601, {"c1": pytest.approx(12 * 86_400, rel=0.02)})])
def test_a_training_that_was_killed_at_its_limit_is_behind(tmp_path, seconds, expected):
    health = table("health", [TRAINING | {"outcome": "ok", "reason": ""}])
    current = replace(SNAPSHOT, tables={**SNAPSHOT.tables, "health": health})
    write_status(SupervisorStatus(jobs={"learn": ScheduledJobStatus(last_seconds=seconds)}), tmp_path / STATUS_FILE)
    assert read_sources(lambda: current, Settings(), tmp_path).training_behind_s == expected
