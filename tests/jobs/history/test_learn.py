"""Training runs from the store to the published snapshot."""

import datetime as dt
import json
from dataclasses import replace

import pyarrow as pa
import pyarrow.compute
import pyarrow.csv
import pytest

from colocation_advisor.cli import main
from colocation_advisor.doctor import check_runner
from colocation_advisor.report.pair_evidence import explain
from featurestore.store.engine.database import Store
from featurestore.store.reads import training_data
from featurestore.store.tables import queries, regions
from featurestore.store.writes.ingest import ingest
from interference.registry import models, snapshot_file
from jobs.config import Settings, StoreSettings
from jobs.history import learn
from jobs.history import model_selection as jobs_models
from pipeline.collectors import regions as collected
from pipeline.errors import BadInput
from pipeline.records import Batch, Period
from pipeline.schemas import TABLES
from rules.plugins.no_history import has_history
from rules.view.view import load_view
from tests.pipeline.collectors.test_regions_collector import STATUS, listing, resource
from tests.support.functions.history import BEGIN, TIME, ingest_history, simulate_history

NOW = BEGIN + dt.timedelta(hours=36)


@pytest.fixture
def settings(tmp_path):
    return Settings(store=StoreSettings(path=tmp_path / "history.duckdb"))


@pytest.fixture
def store(settings):
    return Store(settings.store.path, dt.timedelta(seconds=30))


def pair(snapshot, victim="guest/f0", aggressor="guest/f1"):
    [row] = [
        row
        for row in snapshot["pairs"].to_pylist()
        if (row["victim"], row["aggressor"], row["cluster"]) == (victim, aggressor, "c1")
    ]
    return row


def test_training_publishes_a_snapshot(settings, store):
    simulated = simulate_history(slowdown=0.6)
    ingest_history(store, simulated)
    outcome = learn.run_training(settings, "c1", now=lambda: NOW, store=store)
    assert outcome.message == ""
    assert outcome.attribution["exact"] == simulated.activations.num_rows == outcome.activations
    snapshot = snapshot_file.load_snapshot(settings.store.snapshot)
    assert snapshot.models == {"c1": outcome.model}
    assert snapshot.version == outcome.snapshot
    assert snapshot.attribution["c1"]["exact"] == simulated.activations.num_rows
    actual = pair(snapshot)
    assert actual["status"] == "observed"
    assert actual["low"] <= 0.6 <= actual["high"]
    assert actual["period_start"] >= BEGIN
    [health] = [row for row in snapshot["health"].to_pylist() if row["source"] == "learn"]
    assert health["outcome"] == "ok"
    view = load_view(snapshot, "c1", NOW)
    function = view.functions.index["guest/f0"]
    assert has_history(function, view)
    assert view.functions.activations[function] > 0
    assert view.latency.medians.rows_of(function).stop > view.latency.medians.rows_of(function).start


@pytest.mark.extended
def test_model_records_its_reason_and_window(settings, store):
    ingest_history(store, simulate_history(slowdown=0.6))
    first = learn.run_training(settings, "c1", now=lambda: NOW, store=store)
    later = NOW + dt.timedelta(minutes=15)
    second = learn.run_training(settings, "c1", now=lambda: later, full=True, store=store)
    newest, older = store.read(lambda con: models.list_models(con, "c1"))
    assert (newest.model, older.model) == (second.model, first.model)
    assert (newest.active, older.active) == (True, False)
    assert (newest.reason, older.reason) == ("full fit requested", "first model")
    assert newest.period_end == later
    [[last]] = store.read(lambda con: con.execute('SELECT max("start") FROM activations').fetchall())
    assert newest.period_start == last + dt.timedelta(seconds=1) - settings.learn.period
    assert newest.code_version
    assert newest.metrics["training_rows"] == second.training_rows


@pytest.mark.extended
def test_run_without_new_data_reports_the_existing_model(settings, store):
    ingest_history(store, simulate_history(slowdown=0.6))
    at = NOW + dt.timedelta(days=2)  # all partitions are complete by then
    first = learn.run_training(settings, "c1", now=lambda: at, store=store)
    again = learn.run_training(settings, "c1", now=lambda: at + dt.timedelta(minutes=1), store=store)
    news = "nothing new since model 1 was learned, 2024-05-04 12:00 UTC"
    assert (first.changed, again.changed) == (True, False)
    assert news not in first.message
    assert again.message.startswith(news)
    [stored] = jobs_models.list_model_rows(store, ["c1"])
    for item in (first, again):
        assert (item.model, item.period_start, item.period_end) == (stored["model"], stored["period_start"], at)
    assert stored["period_end"] == at


def stored_usage(store):
    return store.read(
        lambda con: queries.query_arrow(con, 'SELECT * FROM activation_usage ORDER BY "start", activation_id')
    )


def set_usage_watermark(store, at):
    store.write(lambda con: queries.advance_watermark(con, "c1", "windows", "", at))


@pytest.mark.extended
def test_resource_usage_is_stored_once(settings, store):
    simulated = simulate_history(hours=4, cold_share=0)
    ingest_history(store, simulated)
    learn.run_training(settings, "c1", now=lambda: NOW, store=store)
    stored = stored_usage(store)
    assert stored.num_rows == simulated.activations.num_rows
    selected = stored.to_pandas()
    # f0's pod uses 0.8 cores while f0 runs in it, f2's sends 50 MB/s; every pod has 100 MB.
    first = selected[selected.function == "guest/f0"]
    assert first.cpu_seconds.to_numpy() == pytest.approx(
        0.8 * (first.end - first.start).dt.total_seconds().to_numpy()
    )
    sender = selected[selected.function == "guest/f2"]
    assert sender.network_bytes.to_numpy() == pytest.approx(
        50e6 * (sender.end - sender.start).dt.total_seconds().to_numpy()
    )
    assert selected.memory_bytes.to_numpy() == pytest.approx(1e8)
    assert set(selected.method) == {"exact"}
    assert selected.disk_bytes.isna().all()
    learn.run_training(settings, "c1", now=lambda: NOW + dt.timedelta(minutes=15), store=store)
    assert stored_usage(store).equals(stored)
    learn.run_training(settings, "c1", now=lambda: NOW + dt.timedelta(minutes=30), store=store, full=True)
    assert stored_usage(store).equals(stored)


@pytest.mark.extended
def test_late_usage_samples_fill_in_missing_values(settings, store):
    simulated = simulate_history(hours=4, cold_share=0)
    late = BEGIN + dt.timedelta(hours=3)
    early = pa.compute.less_equal(simulated.usage["at"], pa.scalar(late, TIME))
    ingest_history(store, replace(simulated, usage=simulated.usage.filter(early)))
    set_usage_watermark(store, late)
    learn.run_training(settings, "c1", now=lambda: NOW, store=store)
    before = stored_usage(store).to_pandas()
    missing = before.cpu_seconds.isna()
    assert (missing == (before.end > late)).all()
    assert missing.any()
    ingest_history(store, simulated)
    set_usage_watermark(store, NOW)
    learn.run_training(settings, "c1", now=lambda: NOW + dt.timedelta(minutes=15), store=store)
    after = stored_usage(store).to_pandas()
    assert not after.cpu_seconds.isna().any()
    assert after[~missing].equals(before[~missing])


@pytest.mark.extended
def test_late_activations_share_usage_with_stored_ones(settings, store):
    simulated = simulate_history(hours=4)
    whole = usage_from_single_run(settings, simulated)
    even = pa.array([i % 2 == 0 for i in range(simulated.activations.num_rows)])
    ingest_history(store, replace(simulated, activations=simulated.activations.filter(even)))
    set_usage_watermark(store, NOW)
    learn.run_training(settings, "c1", now=lambda: NOW, store=store)
    ingest_history(store, simulated)
    learn.run_training(settings, "c1", now=lambda: NOW + dt.timedelta(minutes=5), store=store)
    actual = stored_usage(store)
    assert actual["activation_id"].equals(whole["activation_id"])
    assert actual["cpu_seconds"].to_numpy() == pytest.approx(whole["cpu_seconds"].to_numpy(), nan_ok=True)


def usage_from_single_run(settings, simulated):
    """Return the resource usage of a store that received the whole history at once."""
    path = settings.store.path.with_name("other.duckdb")
    other = Store(path)
    ingest_history(other, simulated)
    learn.run_training(settings, "c1", now=lambda: NOW, store=other)
    return stored_usage(other)


@pytest.mark.slow
def test_sliced_window_read_equals_a_single_read(settings, store):
    ingest_history(store, simulate_history(hours=8))
    span = Period(BEGIN, NOW)
    whole = training_data.read_period(store, "c1", span)
    sliced = training_data.read_period(store, "c1", span, part=700)
    for name in ("activations", "usage"):
        assert whole[name].num_rows > 1000
        assert len(sliced[name]["function" if name == "activations" else "name"].chunks) > 2
        assert sliced[name].to_pylist() == whole[name].to_pylist()
        assert sliced[name].schema.equals(whole[name].schema)


@pytest.mark.slow
def test_empty_history_is_reported_without_an_error(settings, store):
    outcome = learn.run_training(settings, "nowhere", now=lambda: NOW, store=store)
    assert "no activations" in outcome.message
    assert snapshot_file.load_snapshot(settings.store.snapshot)["pairs"].num_rows == 0


@pytest.mark.extended
def test_reports_activations_without_placements(settings, store):
    simulated = simulate_history(hours=2)
    batch = Batch("activations", rows=pa.Table.from_pylist(simulated.activations.to_pylist(), TABLES["activations"]))
    ingest(store, "c1", batch, collected=NOW)
    outcome = learn.run_training(settings, "c1", now=lambda: NOW, store=store)
    assert "have no known node: collect pod placements" in outcome.message
    assert outcome.attribution["none"] == outcome.activations
    later = NOW + dt.timedelta(minutes=15)
    again = learn.run_training(settings, "c1", now=lambda: later, store=store)
    assert (again.changed, again.model) == (False, outcome.model)
    [finding] = [item for item in check_runner.run_checks(settings, later) if item.check == "attribution"]
    assert (finding.verdict, finding.cluster) == ("warning", "c1")
    assert (
        finding.said
        == f"usable share 0 %: {outcome.activations:,} of {outcome.activations:,} activations have no known node"
    )
    loaded = snapshot_file.load_snapshot(settings.store.snapshot)
    [explanation] = explain(settings, loaded, "guest/f0", "guest/f1", "c1", None)
    assert f"{finding.said}: {finding.fix}" in explanation["missing"]


@pytest.mark.slow
def test_unwritable_snapshot_error_names_the_path(settings, store, tmp_path):
    nowhere = tmp_path / "missing" / "history.duckdb"
    changed_settings = settings.model_copy(update={"store": settings.store.model_copy(update={"path": nowhere})})
    with pytest.raises(BadInput, match="missing"):
        learn.run_training(changed_settings, "c1", now=lambda: NOW, store=store)


@pytest.mark.extended
def test_pinned_model_stays_active(settings, store):
    simulated = simulate_history(hours=4)
    ingest_history(store, simulated)
    first = learn.run_training(settings, "c1", now=lambda: NOW, store=store)
    second = learn.run_training(settings, "c1", now=lambda: NOW + dt.timedelta(minutes=15), full=True, store=store)
    jobs_models.select_model(settings, store, "c1", "1", lambda: NOW)
    third = learn.run_training(settings, "c1", now=lambda: NOW + dt.timedelta(minutes=30), full=True, store=store)
    assert "model 1 is pinned and stays active" in third.message
    assert snapshot_file.load_snapshot(settings.store.snapshot).models == {"c1": first.model}
    [health] = [
        r
        for r in snapshot_file.load_snapshot(settings.store.snapshot)["health"].to_pylist()
        if r["source"] == "learn"
    ]
    assert (health["outcome"], health["reason"]) == ("ok", "pinned")
    saved = store.read(lambda con: models.list_models(con, "c1"))
    assert [(model.model, model.active) for model in saved] == [
        (third.model, False), (second.model, False), (first.model, True),
    ]  # fmt: skip
    jobs_models.select_model(settings, store, "c1", jobs_models.NEWEST, lambda: NOW)
    fourth = learn.run_training(settings, "c1", now=lambda: NOW + dt.timedelta(minutes=45), full=True, store=store)
    assert fourth.message == ""
    assert snapshot_file.load_snapshot(settings.store.snapshot).models == {"c1": fourth.model}


#: A real resource lists only the last ten drains; longer lists make the test faster.
DRAINS_PER_LISTING = 250


def ingest_with_drains(store, simulated, nodes_of_pe="guest/f0", few=3):
    """Ingest a history in which f0's activations are drains of region 0, and return their number.

    The region's only PE runs where f0's pod ran. Region 1 has the same PE but only the first few drains.
    """
    runs = simulated.activations.filter(pa.compute.equal(simulated.activations["function"], nodes_of_pe)).to_pylist()
    spans = [
        {
            "seqId": seq,
            "startedAt": int(run["start"].timestamp() * 1000),
            "milliseconds": round(run["duration_ms"] - (run["init_ms"] or 0.0)),
        }
        for seq, run in enumerate(runs, start=1)
    ]
    selected = [name == nodes_of_pe for name in simulated.placements["function"].to_pylist()]
    labels = json.dumps({"streams.ibm.com/job": "j", "streams.ibm.com/pe": "j-0"})
    placements = simulated.placements.to_pylist()
    for row, is_pe in zip(placements, selected, strict=True):
        if is_pe:
            row.update(function=None, namespace="streams", labels=labels)
    others = pa.compute.invert(pa.compute.equal(simulated.activations["function"], nodes_of_pe))
    ingest_history(
        store,
        replace(
            simulated,
            activations=simulated.activations.filter(others),
            placements=pa.Table.from_pylist(placements, simulated.placements.schema),
        ),
    )
    for first in range(0, len(spans), DRAINS_PER_LISTING):
        at = NOW - dt.timedelta(seconds=len(spans) - first)
        statuses = (
            STATUS | {"recentDrains": spans[first : first + DRAINS_PER_LISTING]},
            STATUS | {"recentDrains": spans[:few]},
        )
        things = [resource(index, status, pesInRegion=[0]) for index, status in enumerate(statuses)]
        ingest(store, "c1", collected.collect(listing(*things), at), collected=at)
    return len(spans)


@pytest.mark.extended
def test_region_that_drains_slower_next_to_a_function_is_its_victim(settings, store, tmp_path, capsys):
    count = ingest_with_drains(store, simulate_history(slowdown=0.6, hours=24))
    learn.run_training(settings, "c1", now=lambda: NOW, store=store)
    snapshot = snapshot_file.load_snapshot(settings.store.snapshot)
    actual = pair(snapshot, victim="regions:streams/j/0")
    assert actual["status"] == "observed"
    assert actual["low"] <= 0.6 <= actual["high"]
    assert actual["activations"] <= count
    for other in ("guest/f2", "guest/f3", "guest/f4"):
        row = pair(snapshot, victim="regions:streams/j/0", aggressor=other)
        assert row["status"] != "observed" or row["probability"] < 0.5
    regions = [name for name in snapshot["functions"]["function"].to_pylist() if name.startswith("regions:")]
    assert regions == []
    assert not any(name.startswith("regions:") for name in snapshot["pairs"]["aggressor"].to_pylist())

    file = tmp_path / "colocate.toml"
    file.write_text(f'[store]\npath = "{settings.store.path}"\n')

    def run_command(*arguments):
        capsys.readouterr()  # discard warnings about long transactions on a busy machine
        assert main(["--config", str(file), "interference", *arguments]) == 0
        return capsys.readouterr().out

    pairs_of_region = json.loads(run_command("regions:streams/j/0", "-o", "json"))
    assert (pairs_of_region[0]["aggressor"], pairs_of_region[0]["slowdown"]) == ("guest/f1", actual["slowdown"])
    assert run_command("regions:streams/j/0", "guest/f1").startswith(
        "Effect of guest/f1 on regions:streams/j/0: found\n"
    )
    [explained] = json.loads(run_command("regions:streams/j/0", "guest/f1", "-o", "json"))
    assert sum(item["runs"] for item in explained["evidence"]["nodes"]) == explained["evidence"]["activations"] > 0
    assert explained["other_direction"] is None
    # The other region's drains were equally slow, but three are too few for an estimate.
    assert json.loads(run_command("regions:streams/j/1", "--status", "observed", "-o", "json")) == []
    assert json.loads(run_command("regions:streams/j/1", "guest/f1", "-o", "json"))[0]["status"] != "observed"
    for arguments, error in (
        (
            ("regions:streams/j/9", "guest/f1"),
            "region 'regions:streams/j/9': no such region (colocate streams regions",
        ),
        (("guest/f1", "regions:streams/j/0"), "'regions:streams/j/0': a consistent region can only be a victim"),
    ):
        assert main(["--config", str(file), "interference", *arguments]) == 2
        assert error in capsys.readouterr().err


@pytest.mark.slow
def test_drain_is_attributed_to_the_node_of_most_of_its_pes(store):
    ingest_with_drains(store, simulate_history(hours=1, an_hour=3), few=0)
    [[node]] = store.read(
        lambda con: con.execute("SELECT node FROM placements WHERE namespace = 'streams'").fetchall()
    )
    actual = store.read(lambda con: regions.read_drains(con, "c1", BEGIN, NOW))
    assert actual["node"].to_pylist() == [node] * 3
    assert set(actual["function"].to_pylist()) == {"regions:streams/j/0"}
    runs = store.read(lambda con: training_data.read_activations(con, "c1", Period(BEGIN, NOW)))
    assert runs.slice(len(runs) - 3).to_pylist() == actual.to_pylist()
