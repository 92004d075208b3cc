"""Tests of the OpenMetrics export, using a small history with known values."""

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families

from featurestore.registry import models
from featurestore.registry.models import Model
from featurestore.store import queries
from featurestore.store.database import Store
from featurestore.trial_records import GainPoint, Interval, TrialResult
from jobs.cli import main
from jobs.export.openmetrics import export_openmetrics
from pipeline.errors import BadInput
from tests.support.sample_trials import sample_status
from tests.support.snapshots import table

DAY = datetime(2026, 3, 1, tzinfo=UTC)
#: Late on the first day, so that the history goes on into the second.
START = DAY + timedelta(hours=23, minutes=30)
STEP = timedelta(minutes=10)


def minute(number: float) -> datetime:
    return START + timedelta(minutes=number)


def _fill(con: object) -> None:
    execute = con.execute  # type: ignore[attr-defined]
    for number, value in ((0, 1.0), (5, 3.0)):
        execute("INSERT INTO usage VALUES ('c1', 'node', '', 'n1', 'cpu_cores', ?, ?)", [minute(number), value])
    columns = "cluster, node, uid, valid_from, valid_to, node_type, ready, schedulable, cpu_cores, memory_bytes,"
    columns += " gpu_count, gpu_model, disk_type, labels, taints, addresses, conditions, capacity, allocatable"
    for since, until, ready, cores in ((minute(10), minute(35), True, 4.0), (minute(35), None, False, 8.0)):
        execute(
            f"INSERT INTO node_specs ({columns}) VALUES ('c1', 'n1', 'u', ?, ?, 't', ?, true, ?, 1e9, 0, '', '',"
            " '{}', '[]', '{}', '{}', '{}', '{}')",
            [since, until, ready, cores],
        )
    for number, outcome in ((1, "patched"), (11, "patched"), (31, "unchanged")):
        execute(
            "INSERT INTO decisions VALUES (?, ?, 'c1', 'ns', 'p', 'f', 'prefer', 'v', true, ?, ?)",
            [str(number), minute(number), outcome, '{"cause": "stale"}' if outcome == "unchanged" else "{}"],
        )
    for number, followed in ((1, True), (11, False), (31, False)):
        execute(
            "INSERT INTO decision_outcomes"
            " VALUES ('c1', ?, ?, 'u', 'n1', ?, NULL, ?, 5, 80, 100, ?, NULL, NULL, NULL)",
            [str(number), minute(number), minute(number), followed, minute(number)],
        )
    for number, outcome, rows in ((2, "ok", 100), (22, "failed", 0), (42, "ok", 50)):
        reason = "timeout" if outcome == "failed" else ""
        queries.record_run(
            con,  # type: ignore[arg-type]
            queries.JobRun("c1", "usage", minute(number), minute(number), rows, 0, outcome, reason),
        )
    for number, duration_ms in ((5, 1000), (15, 3000)):
        execute(
            "INSERT INTO region_spans VALUES ('c1', 'ns', 'j', 0, 'drain', ?, ?, ?)",
            [number, minute(number) - timedelta(milliseconds=duration_ms), minute(number)],
        )
    # the last is after the first model
    for number, latency in ((-20, 100.0), (-10, 200.0), (-5, 300.0), (25, 900.0)):
        execute(
            'INSERT INTO activation_use (cluster, activation_id, start, "end", function, node, latency_ms)'
            " VALUES ('c1', ?, ?, ?, 'guest/f', 'n1', ?)",
            [str(number), minute(number) - timedelta(seconds=1), minute(number), latency],
        )
    for number, slowdown in ((20, 0.5), (40, 0.75)):
        pair = {"cluster": "c1", "victim": "v", "aggressor": "a", "node_type": "", "status": "observed",
                "slowdown": slowdown, "effective_overlaps": 40.0, "activations": 5}  # fmt: skip
        model = Model(f"m{number}", "c1", minute(number), metrics={"drift": {"v": slowdown}})
        models.save_model(con, model, {"pairs": table("pairs", [pair])})  # type: ignore[arg-type]


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Store:
    filled = Store(tmp_path_factory.mktemp("history") / "s.duckdb")
    filled.write(_fill)
    return filled


@pytest.fixture(scope="module")
def files(store: Store, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("exported")
    history = tuple(GainPoint(minute(at), 50, Interval(0.1, low, 0.4)) for at, low in ((5, -0.2), (25, 0.05)))
    trials = [sample_status(TrialResult(at=minute(45), history=history)), sample_status(None, namespace="new")]
    written = export_openmetrics(store, directory, max_series=10, step=STEP, trials=trials)
    assert [exported.path.name for exported in written] == ["2026-03-01.openmetrics", "2026-03-02.openmetrics"]
    return directory


def _series_values(files: Path, name: str, **labels: str) -> Mapping[float, float]:
    """Return the values of the matching series, keyed by minutes since START."""
    values: dict[float, float] = {}
    for path in sorted(files.iterdir()):
        for family in text_string_to_metric_families(path.read_text()):
            for sample in family.samples:
                if sample.name == f"colocation_{name}" and labels.items() <= sample.labels.items():
                    at = (float(sample.timestamp) - START.timestamp()) / 60
                    assert at not in values
                    values[at] = sample.value
    return values


def test_usage_is_exported_at_sample_times(files: Path) -> None:
    assert _series_values(files, "node_cpu_used_cores", node="n1") == {0: 1.0, 5: 3.0}


def test_node_capacity_follows_specifications(files: Path) -> None:
    course = _series_values(files, "node_cpu_allocatable_cores", node="n1")
    assert course == {0: 4.0, 10: 4.0, 20: 4.0, 30: 4.0, 40: 8.0, 50: 8.0}
    assert _series_values(files, "nodes", state="ready") == dict.fromkeys((0, 10, 20, 30), 1.0)
    assert _series_values(files, "nodes", state="not_ready") == dict.fromkeys((40, 50), 1.0)


def test_model_is_exported_until_next_model(files: Path) -> None:
    assert _series_values(files, "pair_slowdown_ratio") == {20: 0.5, 30: 0.5, 40: 0.75, 50: 0.75}
    assert _series_values(files, "function_drift") == {20: 0.5, 30: 0.5, 40: 0.75, 50: 0.75}
    assert _series_values(files, "model_info", model="m20") == {20: 1, 30: 1}


def test_trial_gain_is_exported_as_it_was_known(files: Path) -> None:
    assert _series_values(files, "trial_gain_low_ratio") == {10: -0.2, 20: -0.2, 30: 0.05, 40: 0.05}


def test_hourly_latencies_before_first_model(files: Path) -> None:
    """For 100, 200 and 300 ms, the median is 200 and the interpolated 95th percentile is 290."""
    labels = {"function": "guest/f", "node_type": "t"}
    median = _series_values(files, "function_latency_seconds", quantile="0.5", **labels)
    assert median == dict.fromkeys((-30, -20, -10, 0, 10), 0.2)
    assert set(_series_values(files, "function_latency_seconds", quantile="0.95", **labels).values()) == {0.29}


def test_decision_counts_accumulate_across_days(files: Path) -> None:
    patched = _series_values(files, "decisions_total", outcome="patched", reason="none")
    assert patched == {10: 1, 20: 2, 30: 2, 40: 2, 50: 2}
    assert _series_values(files, "decisions_total", outcome="unchanged", reason="stale") == {40: 1, 50: 1}


def test_outcomes_are_summarized_hourly(files: Path) -> None:
    """The decision made at 00:01 is not counted until 01:00."""
    for followed in ("yes", "no"):
        assert _series_values(files, "decided_pods", followed=followed) == {30: 1, 40: 1, 50: 1}
        assert _series_values(files, "decided_latency_ratio", followed=followed) == {30: 0.8, 40: 0.8, 50: 0.8}


def test_source_health_follows_job_runs(files: Path) -> None:
    assert _series_values(files, "source_rows_total") == {10: 100, 20: 100, 30: 100, 40: 100, 50: 150}
    assert _series_values(files, "source_errors_total") == {10: 0, 20: 0, 30: 1, 40: 1, 50: 1}
    assert _series_values(files, "source_failing", reason="timeout") == {30: 1, 40: 1}
    success = _series_values(files, "source_last_success_timestamp_seconds")
    assert success == {at: minute(2 if at < 50 else 42).timestamp() for at in (10, 20, 30, 40, 50)}


def test_drain_time_is_running_mean(files: Path) -> None:
    course = _series_values(files, "region_average_drain_time_milliseconds")
    assert course == {10: 1000, 20: 2000, 30: 2000, 40: 2000, 50: 2000}
    assert _series_values(files, "region_last_completed_drain_seq_id")[10] == 5


def test_partial_export_includes_earlier_counts(store: Store, tmp_path: Path) -> None:
    second = DAY + timedelta(days=1)
    [written] = export_openmetrics(
        store, tmp_path, max_series=10, step=STEP, since=second, until=second + timedelta(minutes=5)
    )
    assert written.path.name == "2026-03-02.openmetrics"
    assert _series_values(tmp_path, "decisions_total", outcome="patched") == {30: 2}


@pytest.mark.parametrize(("since", "until"), [(400, None), (None, -400)])
def test_empty_range_processes_no_days(store: Store, tmp_path: Path, since: int | None, until: int | None) -> None:
    days: list[int] = []
    begin, end = (None if entry is None else DAY + timedelta(days=entry) for entry in (since, until))
    options = {"max_series": 10, "step": STEP, "since": begin, "until": end}
    assert export_openmetrics(store, tmp_path, **options, progress=lambda done, of: days.append(of)) == []  # type: ignore[arg-type]
    assert set(days) == {0}


@pytest.mark.parametrize(
    ("since", "until", "message"),
    [
        ("2026-03-02", "2026-03-01T23:00:00Z", "--since: 2026-03-02 is later than --until 2026-03-01T23:00:00Z"),
        ("2026-03-01T12:00:00Z", "2026-03-01T11:00:00Z", "is later than --until 2026-03-01T11:00:00Z"),
        (
            "2026-03-01T12:00:00",
            "2026-03-02",
            "--since: '2026-03-01T12:00:00' is not an RFC 3339 time with a time zone",
        ),
    ],
)
@pytest.mark.slow
def test_rejects_invalid_time_range(
    store: Store,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    since: str,
    until: str,
    message: str,
) -> None:
    monkeypatch.setenv("COLOCATE_STORE__PATH", str(store.path))
    into = tmp_path / "out"
    assert main(["export", "openmetrics", str(into), "--since", since, "--until", until]) == 2
    assert message in capsys.readouterr().err
    assert not into.exists()
    assert main(["export", "openmetrics", str(into), "--since", "2026-03-01", "--until", "2026-03-02"]) == 0
    assert [entry.name for entry in into.glob("*.openmetrics")] == ["2026-03-01.openmetrics"]


@pytest.mark.slow
def test_skips_days_without_data(tmp_path: Path) -> None:
    """A sample in the year 1 precedes the others by about 739,000 days, but only three days have data."""
    store = Store(tmp_path / "s.duckdb")
    store.write(_fill)
    first = datetime(1, 1, 1, 6, tzinfo=UTC)
    store.write(
        lambda con: con.execute("INSERT INTO usage VALUES ('c1', 'node', '', 'n1', 'cpu_cores', ?, 1)", [first])
    )
    days: list[int] = []
    written = export_openmetrics(
        store, tmp_path / "out", max_series=10, step=STEP, progress=lambda done, of: days.append(of)
    )
    assert set(days) == {3}
    assert [entry.path.name for entry in written][-2:] == ["2026-03-01.openmetrics", "2026-03-02.openmetrics"]
    later = export_openmetrics(store, tmp_path / "later", max_series=10, step=STEP, since=DAY)
    assert [entry.samples for entry in later] == [entry.samples for entry in written][-2:]


@pytest.mark.slow
def test_exports_last_day_of_year_9999(tmp_path: Path) -> None:
    store = Store(tmp_path / "s.duckdb")
    store.write(_fill)
    last = datetime(9999, 12, 31, 23, 59, 58, tzinfo=UTC)
    store.write(
        lambda con: con.execute("INSERT INTO usage VALUES ('c1', 'node', '', 'n1', 'cpu_cores', ?, 1)", [last])
    )
    written = export_openmetrics(store, tmp_path / "out", max_series=10, step=timedelta(hours=1))
    assert written[-1].path.name == "9999-12-31.openmetrics"


@pytest.mark.parametrize("until", [[], ["--until", "9999-12-31"]])
@pytest.mark.slow
def test_command_exports_no_future_samples(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, until: list[str]) -> None:
    """Samples from a wrong clock, one minute ahead and in the year 9999, must not extend the export."""
    store, now = Store(tmp_path / "s.duckdb"), datetime.now(UTC)

    def fill(con: object) -> None:
        _fill(con)
        timestamps = (now - timedelta(hours=1), now + timedelta(minutes=1), datetime(9999, 12, 31, tzinfo=UTC))
        for at in timestamps:
            con.execute("INSERT INTO usage VALUES ('c1', 'node', '', 'n1', 'cpu_cores', ?, 1)", [at])  # type: ignore[attr-defined]

    store.write(fill)
    monkeypatch.setenv("COLOCATE_STORE__PATH", str(store.path))
    assert main(["export", "openmetrics", str(tmp_path / "out"), *until]) == 0
    after = datetime.now(UTC).timestamp()
    texts = [path.read_text() for path in sorted((tmp_path / "out").glob("*.openmetrics"))]
    times = [
        float(sample.timestamp)
        for text in texts
        for family in text_string_to_metric_families(text)
        for sample in family.samples
    ]
    assert (now - timedelta(hours=1)).timestamp() <= max(times) <= after


def test_reports_missing_history_and_invalid_directory(
    store: Store, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLOCATE_STORE__PATH", str(tmp_path / "none.duckdb"))
    assert main(["export", "openmetrics", str(tmp_path / "out")]) == 2
    assert "no history yet; run colocate collect or colocate import first" in capsys.readouterr().err
    for kind in ("openmetrics", "parquet"):
        assert main(["export", kind, ""]) == 2
        assert "DIR" in capsys.readouterr().err
    (tmp_path / "file").write_text("")
    with pytest.raises(BadInput, match="file"):
        export_openmetrics(store, tmp_path / "file", max_series=1, step=STEP)


@pytest.mark.slow
def test_rejects_concurrent_export(store: Store, tmp_path: Path) -> None:
    def again(_: object) -> None:
        with pytest.raises(BadInput, match="another export is writing to this directory"):
            export_openmetrics(store, tmp_path, max_series=1, step=STEP)

    assert export_openmetrics(store, tmp_path, max_series=1, step=STEP, on_file=again)


@pytest.mark.slow
def test_failed_rename_leaves_no_temporary_file(store: Store, tmp_path: Path) -> None:
    (tmp_path / ".2026-02-01.openmetrics").write_text("half of one that was killed")
    (tmp_path / "2026-03-02.openmetrics").mkdir()
    with pytest.raises(BadInput, match=r"2026-03-02\.openmetrics: Is a directory"):
        export_openmetrics(store, tmp_path, max_series=1, step=STEP)
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["2026-03-01.openmetrics", "2026-03-02.openmetrics"]
