"""Training on latency and usage windows, alone and together with activations."""

import csv
import datetime as dt
import io
import json

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from colocation_advisor.cli import main
from colocation_advisor.server.metrics.exposition import render_families, snapshot_families
from diagnosis.place.stored_claims import read_claims
from diagnosis.problems.published import read_findings
from featurestore.schemas import WINDOW_PAIRS
from featurestore.store.engine.database import Store
from featurestore.store.reads import window_queries
from featurestore.store.tables import collected_windows
from interference.registry.snapshot_file import load_snapshot
from interference.training import slicing, window_slices
from interference.training.engines.base import TrainingResult
from interference.training.engines.output_tables import table_schema
from interference.training.window_training import WindowResult, combine_results
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from tests.support.functions import history
from tests.support.functions.history import BEGIN, ingest_rows
from tests.support.functions.stores import minutes, select
from tests.support.services.pod_windows import CART, IDLE, REPORT, SLOWDOWN, simulate_windows

HOUR = dt.timedelta(hours=1)


@pytest.fixture
def settings(tmp_path):
    return Settings(store=StoreSettings(path=tmp_path / "history.duckdb"))


@pytest.fixture
def store(settings):
    return Store(settings.store.path)


def train(settings, at):
    return learn.run_training(settings, "c1", now=lambda: at)


def published_pairs(settings):
    rows = load_snapshot(settings.store.snapshot)["pairs"].to_pylist()
    return {(row["victim"], row["aggressor"]): row for row in rows}


@pytest.mark.slow
def test_the_period_ends_with_the_newest_window_and_respects_the_row_limit(store):
    windows = simulate_windows(hours=4)
    ingest_rows(store, "windows", windows, BEGIN)

    def choose(now, hours, max_rows=None):
        period = store.read(lambda con: window_queries.choose_period(con, "c1", now, hours * HOUR, max_rows))
        return period and ((period.since - BEGIN) / HOUR, (period.until - BEGIN) / HOUR)

    next_year = BEGIN + dt.timedelta(days=365)
    assert choose(next_year, 24) == (0, 4)
    assert choose(next_year, 1.5) == (2.5, 4)
    assert choose(next_year, 24, max_rows=len(windows) * 5 // 8) == (0, 4)
    assert choose(BEGIN + 2 * HOUR, 24) == (0, 2)
    assert choose(BEGIN - HOUR, 24) is None
    ingest_rows(store, "windows", simulate_windows(hours=26, day=4 / 24), BEGIN)
    assert choose(next_year, 48, max_rows=27 * 60 * 7) == (3, 30)
    assert choose(next_year, 48, max_rows=1) == (6, 30)


@pytest.mark.extended
def test_a_large_history_keeps_last_nights_contention_and_says_what_it_omits(settings, store, monkeypatch):
    monkeypatch.setattr("jobs.assessment.MAX_WINDOWS", 100)
    windows = simulate_windows(hours=30)
    is_night = (pc.field("time") >= BEGIN + 7 * HOUR) & (pc.field("time") < BEGIN + 10 * HOUR)
    calm = simulate_windows(hours=30, slowdown=0).filter(~is_night & (pc.field("workload") != REPORT))
    ingest_rows(store, "windows", pa.concat_tables([windows.filter(is_night), calm]), BEGIN)
    train(settings, BEGIN + 30 * HOUR)
    findings = read_findings(load_snapshot(settings.store.snapshot), "c1")
    [finding] = findings.findings
    assert (finding.aggressor, finding.contention.nodes) == (REPORT, ["n0"])
    assert findings.plan[0].finding_ids == [finding.id]
    assert any(f"{BEGIN + 6 * HOUR:%Y-%m-%d %H:%M}" in note for note in findings.notes)


def test_an_estimate_from_activations_wins_unless_it_is_unknown():
    def pairs(signal, **statuses):
        rows = [{"victim": "v", "aggressor": name, "status": s, "signal": signal} for name, s in statuses.items()]
        return pa.Table.from_pylist(rows, table_schema("pairs"))

    from_activations = pairs(None, a="observed", b="unknown", c="unknown", d="predicted")
    from_windows = pairs("latency", a="observed", b="observed", c="unknown", e="related")
    details = pa.Table.from_pylist([{"victim": "v", "aggressor": name} for name in "abce"], WINDOW_PAIRS)
    result = combine_results(
        TrainingResult({"pairs": from_activations}, {}),
        WindowResult({"pairs": from_windows, "window_pairs": details}, {}),
    )
    signals = sorted((row["aggressor"], row["signal"] or "") for row in result.tables["pairs"].to_pylist())
    assert signals == [("a", ""), ("b", "latency"), ("c", ""), ("d", ""), ("e", "latency")]
    assert result.details["window_pairs"]["aggressor"].to_pylist() == ["b", "e"]
    assert result.metrics["pairs"] == {"observed": 2, "unknown": 1, "predicted": 1, "related": 1}


@pytest.mark.slow
def test_a_sliding_period_fits_only_its_new_day(store):
    def plan(until):
        return store.read(
            lambda con: window_slices.plan_slices(
                con, "c1", until, read_claims, sliding=True, by_day=True, day_start=day_start
            )
        )

    def count_rows(store, cluster, parts, read_claims):
        return [sizes.append(part.rows) for part in parts]

    since, windows, sizes = BEGIN + 7 * HOUR, simulate_windows(hours=80), []
    day_start = dt.timedelta(seconds=since.timestamp() % 86_400)
    for start, end in ((since, since + 48 * HOUR), (since + 24 * HOUR, since + 72 * HOUR)):
        ingest_rows(store, "windows", windows, end)
        store.write(lambda con, period=(start, end): collected_windows.keep_only_period(con, "c1", *period))
        window_slices.fit_slices(store, "c1", plan(end), count_rows, read_claims, lambda done, total: None)

    assert sizes == [len(windows) * 24 // 80] * 3


@pytest.mark.extended
def test_late_data_and_a_crash_give_the_result_of_a_fresh_fit(settings, store, tmp_path, monkeypatch):
    days = [simulate_windows(hours=8, seed=day, day=day) for day in (0, 2, 4)]
    is_late, at = pc.field("time") < BEGIN + HOUR, BEGIN + 120 * HOUR
    ingest_rows(store, "windows", pa.concat_tables(days).filter(~is_late), at)

    def crash(done, total):
        if done == 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        learn.run_training(settings, "c1", now=lambda: at, progress=crash)
    train(settings, at)
    ingest_rows(store, "windows", days[0].filter(is_late), at)
    train(settings, at + HOUR)
    assert not train(settings, at + 2 * HOUR).changed
    assert select(store, "SELECT reason FROM models") == [("windows: fitted 1 of 3 slices",)] * 2

    (tmp_path / "fresh").mkdir()
    fresh = Settings(store=StoreSettings(path=tmp_path / "fresh" / "history.duckdb"))
    ingest_rows(Store(fresh.store.path), "windows", pa.concat_tables(days), at)
    train(fresh, at)
    assert published_pairs(settings) == published_pairs(fresh)
    assert published_pairs(fresh)[CART, REPORT]["slowdown"] == pytest.approx(SLOWDOWN, rel=0.2)


@pytest.mark.extended
def test_fits_on_activations_and_fits_on_windows_keep_each_other(settings, store):
    simulated = history.simulate_history(hours=14)
    history.ingest_placements(store, simulated)
    first = BEGIN + 12 * HOUR
    second = BEGIN + 14 * HOUR  # The fit of a smaller addition would be postponed.
    ingest_rows(store, "activations", history.activations_ended_between(simulated, 0, 12), first)
    train(settings, first)
    functions_only = published_pairs(settings)

    ingest_rows(store, "windows", simulate_windows(hours=6), first)
    assert train(settings, first + minutes(0.001)).changed
    both = published_pairs(settings)
    for key, row in functions_only.items():  # The pods in the windows are now co-runners of the functions.
        assert (both[key]["signal"], both[key]["slowdown"]) == (None, pytest.approx(row["slowdown"], abs=0.015))
    assert both[CART, REPORT]["probability"] > 0.9

    ingest_rows(store, "activations", history.activations_ended_between(simulated, 12, 14), second)
    report = train(settings, second)
    updated = published_pairs(settings)
    [(reason,)] = select(store, f"SELECT reason FROM models WHERE model = '{report.model}'")
    assert reason.startswith("new data")
    assert updated["guest/f0", "guest/f1"]["activations"] > both["guest/f0", "guest/f1"]["activations"]
    assert {key: row for key, row in updated.items() if row["signal"]} == {
        key: row for key, row in both.items() if row["signal"]
    }
    assert select(store, "SELECT DISTINCT count(*) FROM workload_assessments GROUP BY model") == [(3,)]


def add_day_and_train(settings, store, day, **options):
    """Add six hours of windows on a later day, train, and return the pair of the noisy neighbour."""
    at = BEGIN + dt.timedelta(days=day, hours=6)
    ingest_rows(store, "windows", simulate_windows(hours=6, seed=day, day=day, **options), at)
    train(settings, at)
    return published_pairs(settings)[CART, REPORT]


@pytest.mark.extended
def test_a_pair_is_remembered_after_sixty_days_apart(settings, store):
    together = add_day_and_train(settings, store, 0)
    assert together["probability"] > 0.9
    add_day_and_train(settings, store, 2)
    store.write(lambda con: con.execute("DELETE FROM windows"))  # as retention does
    apart = add_day_and_train(settings, store, 60, report_node=9)
    assert (apart["probability"] > 0.9, apart["slowdown"]) == (True, pytest.approx(SLOWDOWN, rel=0.2))
    [finding] = read_findings(load_snapshot(settings.store.snapshot), "c1").findings
    assert (finding.last_met, finding.latency_cost_s_per_day) == (BEGIN + 54 * HOUR, 0)
    # Each run of a CronJob is placed again, so this is no change, and six hours are too few to call it quiet.
    assert select(store, "SELECT state FROM findings") == [("not_measured",)]
    assert finding.is_background and not finding.needs_action  # Nobody has felt it in the last week.


@pytest.mark.extended
def test_an_aggressor_that_has_become_harmless_is_quiet_but_not_cleared(settings, store):
    change = BEGIN + 54 * HOUR
    hours = 54 + 72
    harmful, harmless = (simulate_windows(hours=hours, slowdown=slowdown) for slowdown in (SLOWDOWN, 0.0))
    windows = [harmful.filter(pc.field("time") < change), harmless.filter(pc.field("time") >= change)]
    ingest_rows(store, "windows", pa.concat_tables(windows), BEGIN + hours * HOUR)
    train(settings, BEGIN + hours * HOUR)
    assert published_pairs(settings)[CART, REPORT]["verdict"] == "found"
    [record] = read_findings(load_snapshot(settings.store.snapshot), "c1").all_causes
    assert (record.state, record.since) == ("quiet", record.last_seen)
    assert change - 2 * HOUR < record.last_seen <= change


@pytest.mark.extended
def test_commands_find_the_noisy_neighbour_in_old_imported_windows(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    simulate_windows(hours=12).drop_columns("seconds").to_pandas().to_parquet("windows.parquet")

    def run(*arguments):
        assert main(list(arguments)) == 0
        return capsys.readouterr()

    run("import", "windows", "windows.parquet", "--cluster", "shop")
    learned = run("learn", "-o", "json")
    [report] = json.loads(learned.out)
    assert (report["windows"], report["workloads"], report["assessed"], learned.err) == (12 * 60 * 7, 3, 1, "")
    assert not json.loads(run("learn", "-o", "json").out)[0]["changed"]

    [pair] = csv.DictReader(io.StringIO(run("interference", "--min-probability", "0.9", "-o", "csv").out))
    assert (pair["victim"], pair["aggressor"], pair["signal"]) == (CART, REPORT, "latency")
    assert float(pair["slowdown"]) == pytest.approx(SLOWDOWN, abs=0.05)

    [explanation] = json.loads(run("interference", CART, REPORT, "-o", "json").out)
    assert (explanation["windows"]["resource"], explanation["windows"]["shared_minutes"]) == ("cpu", 720)
    assert "Keep shop/cart off the nodes of batch/report" in run("interference", CART, REPORT).out
    short = ["/".join(name.split("/")[::2]) for name in (CART, REPORT)]
    assert run("interference", *short).out == run("interference", CART, REPORT).out
    table = run("interference", short[0]).out
    assert f" {short[1]} " in table
    assert max(map(len, table.splitlines())) <= 100
    assert "colocate import nodes" in " ".join(run("nodes").out.split())
    assert f"{short[1]} was not checked" in run("interference", REPORT, CART).out

    workloads = {row["workload"]: row for row in json.loads(run("workloads", "-o", "json").out)}
    assert {name: (row["assessed"], row["reason"]) for name, row in workloads.items()} == {
        CART: (True, ""),
        REPORT: (False, "no_latency_signal"),
        IDLE: (False, "no_latency_signal"),
    }
    assert (workloads[REPORT]["dominant"], workloads[REPORT]["cpu"], workloads[REPORT]["cpu_cores"]) == (
        "cpu",
        "high",
        3,
    )

    metrics = render_families(snapshot_families(load_snapshot(Settings().store.snapshot), 10)).decode()
    assert f'colocation_workload_cpu_used_cores{{cluster="shop",workload="{REPORT}"}} 3.0' in metrics
    assert 'colocation_workloads{cluster="shop",reason="no_latency_signal",signal=""} 2.0' in metrics
    assert f'colocation_pair_slowdown_ratio{{aggressor="{REPORT}"' in metrics


@pytest.mark.extended
def test_new_code_refits_stored_windows_and_keeps_expired_findings(settings, store, monkeypatch):
    at = BEGIN + 72 * HOUR
    without_aggressor = simulate_windows(hours=8, seed=2, day=2).filter(pc.field("workload") != REPORT)
    ingest_rows(store, "windows", pa.concat_tables([simulate_windows(hours=8), without_aggressor]), at)
    train(settings, at)
    store.write(lambda con: con.execute('DELETE FROM windows WHERE "time" < ?', [BEGIN + 24 * HOUR]))
    monkeypatch.setattr(window_slices, "digest_code", lambda: "new code")

    train(settings, at + HOUR)

    assert select(store, "SELECT reason FROM models ORDER BY created")[-1] == ("windows: fitted 1 of 2 slices",)
    assert published_pairs(settings)[CART, REPORT]["slowdown"] == pytest.approx(SLOWDOWN, rel=0.2)
    assert len(list(store.slice_directory.glob("*.slice"))) == 2


@pytest.mark.extended
def test_new_code_refits_stored_activations_and_keeps_expired_findings(settings, store, monkeypatch):
    simulated = history.simulate_history(hours=12)
    at = BEGIN + 12 * HOUR
    history.ingest_placements(store, simulated)
    ingest_rows(store, "activations", history.activations_ended_between(simulated, 0, 12), at)
    train(settings, at)
    learned = published_pairs(settings)["guest/f0", "guest/f1"]["slowdown"]

    monkeypatch.setattr(slicing, "digest_code", lambda: "new code")
    train(settings, at + minutes(1))
    assert select(store, "SELECT reason FROM models ORDER BY created")[-1][0].endswith("fitted 1 of 1 slices")

    store.write(lambda con: con.execute("DELETE FROM activations"))
    monkeypatch.setattr(slicing, "digest_code", lambda: "newer code")
    assert train(settings, at + minutes(2)).changed
    assert select(store, "SELECT arg_max(active, created) FROM models") == [(True,)]
    assert published_pairs(settings)["guest/f0", "guest/f1"]["slowdown"] == pytest.approx(learned)


@pytest.mark.extended
def test_a_damaged_slice_of_windows_is_fitted_again(settings, store):
    at = BEGIN + 72 * HOUR
    ingest_rows(store, "windows", simulate_windows(hours=8), at)
    train(settings, at)
    [file] = store.slice_directory.glob("*.slice")
    content = file.read_bytes()
    file.write_bytes(content[:-1])
    ingest_rows(store, "windows", simulate_windows(hours=8, day=2), at)
    train(settings, at + HOUR)
    assert file.read_bytes() == content
