"""``colocate learn --list`` and ``--use`` list and activate models."""

import csv
import datetime as dt
import io
import json
import sys
from functools import partial

import pyarrow as pa
import pytest

from colocation_advisor.cli import main
from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from featurestore.store.writes.ingest import ingest
from interference.registry import models, snapshot_file
from interference.registry.models import Model
from interference.training.engines.output_tables import table_schema
from pipeline.records import Batch
from pipeline.schemas import TABLES
from tests.support.functions.history import BEGIN, ingest_rows
from tests.support.services.pod_windows import simulate_windows

pytestmark = pytest.mark.slow

NOW = dt.datetime(2024, 5, 1, tzinfo=dt.UTC)

#: A cluster exists only if it has data.
ACTIVATION = pa.Table.from_pylist(
    [
        {
            "activation_id": "1", "function": "a", "version": "", "kind": "", "start": NOW, "end": NOW,
            "status_code": 0, "composite": False, "caused_by": "",
        }
    ],
    schema=TABLES["activations"],
)  # fmt: skip


@pytest.fixture
def home(tmp_path):
    (tmp_path / "colocate.toml").write_text(f'[store]\npath = "{tmp_path}/history.duckdb"\n', encoding="utf-8")
    return tmp_path


@pytest.fixture
def store(home):
    return Store(home / "history.duckdb")


def save_model(store, number, *, cluster="c1", slowdown=0.5):
    """Save a model with one pair, trained in hour `number`."""
    pair = {
        "victim": "a", "aggressor": "b", "node_type": "", "status": "observed", "slowdown": slowdown, "low": 0.1,
        "verdict": "found", "reason": "clear_effect",
        "high": 0.9, "probability": 1.0, "effective_overlaps": 50.0, "activations": 90, "period_start": NOW,
        "period_end": NOW,
    }  # fmt: skip
    created = NOW + dt.timedelta(hours=number)
    metrics = {"activations": 100 * number, "training_rows": 90 * number, "functions": 2, "pairs": {"observed": 1}}
    model = Model(f"m{number}", cluster, created, NOW, created, "1.2", "newer history", True, metrics)
    tables = {"pairs": pa.Table.from_pylist([pair], schema=table_schema("pairs"))}
    store.write(lambda con: models.save_model(con, model, tables))
    ingest(store, cluster, Batch("activations", rows=ACTIVATION), collected=NOW)


def run(home, *arguments):
    return main(["--config", str(home / "colocate.toml"), "learn", *arguments])


def active_model(home):
    snapshot = snapshot_file.load_snapshot(home / "history.snapshot")
    return snapshot.models, [row["slowdown"] for row in snapshot["pairs"].to_pylist()]


def test_list_shows_models_newest_first(home, store, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "110")
    save_model(store, 1)
    save_model(store, 2)
    assert run(home, "--list", "-o", "csv") == 0
    newest, older = csv.DictReader(io.StringIO(capsys.readouterr().out))
    assert (newest["number"], newest["model"], newest["active"]) == ("2", "m2", "yes")
    assert (older["number"], older["model"], older["active"]) == ("1", "m1", "")
    assert (newest["period_end"], newest["code_version"]) == ("2024-05-01T02:00:00Z", "1.2")
    assert (newest["reason"], newest["training_rows"], newest["observed"], newest["unknown"]) == (
        "newer history", "180", "1", "0",
    )  # fmt: skip
    assert list(newest)[-1] == "cluster"
    assert run(home, "--list") == 0
    table = capsys.readouterr().out
    [header] = [line for line in table.splitlines() if "number" in line]
    expected = ["number", "active", "created", "activations", "observed", "reason", "cluster"]
    assert header.split() == expected
    assert "newer history" in table
    assert max(map(len, table.splitlines())) <= 110


@pytest.mark.parametrize("which", ["1", "m1"])
def test_use_selects_model_by_number_or_name(home, store, capsys, which):
    save_model(store, 1, slowdown=0.25)
    save_model(store, 2, slowdown=0.75)
    assert run(home, "--use", which) == 0
    assert "model 1 (m1) of cluster c1 is now active" in capsys.readouterr().out
    assert active_model(home) == ({"c1": "m1"}, [0.25])
    assert run(home, "--list", "-o", "json") == 0
    assert [row["active"] for row in json.loads(capsys.readouterr().out)] == ["", "pinned"]


def test_use_newest_clears_the_selection(home, store, capsys):
    for number in (1, 2, 3):
        save_model(store, number, slowdown=number / 10)
    assert run(home, "--use", "1") == 0
    assert run(home, "--use", "newest", "-o", "json") == 0
    output = capsys.readouterr().out
    assert json.loads(output[output.index("{") :])["model"] == "m3"
    assert active_model(home) == ({"c1": "m3"}, [0.3])
    assert not any(model.pinned for model in store.read(lambda con: models.list_models(con, "c1")))


def test_model_numbers_are_not_reused(store):
    for number in range(1, 9):
        save_model(store, number)
    assert [model.number for model in store.read(lambda con: models.list_models(con, "c1"))] == [8, 7, 6, 5, 4]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--use", "9"], "model '9': not found in cluster c1; available models: 2, 1"),
        (["--use", "m9"], "model 'm9': not found in cluster c1"),
        (["--use", "1", "--list"], "--use: use only one of"),
        (["--full", "--list"], "--list: use only one of"),
        (["--master", "local[*]"], "--master: requires --engine spark"),
        (["--engine", "spark", "--list"], "--list: cannot be combined with --engine spark"),
        (["--list", "--cluster", "c9"], "cluster 'c9': neither configured nor imported"),
    ],
)
def test_invalid_options_print_one_line(home, store, capsys, arguments, message):
    save_model(store, 1)
    save_model(store, 2)
    assert run(home, *arguments) == 2
    error = capsys.readouterr().err
    assert message in error
    assert error.count("\n") == 1
    assert not (home / "history.snapshot").exists()


def test_without_spark_the_model_stays_and_the_health_names_the_reason(home, store, capsys, monkeypatch):
    save_model(store, 1)
    active = store.read(lambda con: models.get_active_model(con, "c1"))
    ingest_rows(store, "windows", simulate_windows(hours=1), BEGIN)
    monkeypatch.setitem(sys.modules, "pyspark", None)
    monkeypatch.setenv("COLOCATE_LEARN__SPARK_MASTER", "spark://head:7077")
    cleanups = []
    monkeypatch.setattr("jobs.history.housekeeping.apply_retention", lambda *arguments: cleanups.append(arguments))
    assert run(home) == 2
    assert "spark://head:7077: pyspark is not installed" in capsys.readouterr().err.splitlines()[-1]
    [health] = [row for row in store.read(queries.read_source_health).to_pylist() if row["source"] == "learn"]
    assert (health["outcome"], health["reason"]) == ("failed", "spark_not_installed")
    assert store.read(lambda con: models.get_active_model(con, "c1")) == active
    assert len(cleanups) == 1


def test_use_requires_cluster_if_there_are_several(home, store, capsys):
    save_model(store, 1)
    save_model(store, 1, cluster="c2")
    assert run(home, "--use", "1") == 2
    assert "--use: select a cluster with --cluster; available clusters: c1, c2" in capsys.readouterr().err
    assert run(home, "--use", "1", "--cluster", "c2") == 0
    first, second = (store.read(partial(models.list_models, cluster=name))[0] for name in ("c1", "c2"))
    assert (first.pinned, second.pinned) == (False, True)


def test_missing_model_is_reported(home, store, capsys):
    save_model(store, 1)
    store.write(lambda con: con.execute("DELETE FROM models"))
    assert run(home, "--use", "newest") == 2
    assert "cluster c1 has no model yet" in capsys.readouterr().err
    assert run(home, "--list") == 0
    assert "models: none" in capsys.readouterr().out
