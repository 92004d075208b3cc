"""A model that is worse on the hold-out is saved and reported, but not promoted."""

import datetime as dt
import json

import numpy as np
import pyarrow as pa
import pytest

from featurestore.holdout_split import HOLDOUT_BLOCK_US, hash_nodes, is_holdout
from featurestore.registry import models, snapshot_file
from featurestore.store import queries
from featurestore.store.database import Store
from featurestore.store.ingest import ingest
from jobs.cli import main
from jobs.config import Settings, StoreSettings
from pipeline.records import Batch
from pipeline.schemas import TABLES
from tests.support.checkpoints import recomputation_error
from tests.support.history import BEGIN_US, simulate_history

HOURS = 48


def with_nodes(simulated, nodes, prefix, renamed=None):
    """Return a history's activations with their nodes filled in and renamed to `nodes`."""
    where = {(row["function"], row["started"]): row["node"] for row in simulated.placements.to_pylist()}
    rows = []
    for row in simulated.activations.to_pylist():
        at = row["start"].replace(minute=0, second=0, microsecond=0)
        node = nodes[int(where[row["function"], at].removeprefix("n"))]
        function = (renamed or {}).get(row["function"], row["function"])
        rows.append(row | {"activation_id": prefix + row["activation_id"], "node": node, "function": function})
    return pa.Table.from_pylist(rows, schema=TABLES["activations"])


def pick_node_names(count, hours, most_held_out):
    """Return node names with as few, or as many, hold-out hours as possible."""
    at = BEGIN_US + np.arange(hours + 1) * HOLDOUT_BLOCK_US
    candidates = [f"x{number}" for number in range(300)]
    held_out = {name: is_holdout(np.repeat(hash_nodes([name]), len(at)), at).sum() for name in candidates}
    return sorted(candidates, key=lambda name: held_out[name], reverse=most_held_out)[:count]


@pytest.fixture(scope="module")
def good():
    return with_nodes(
        simulate_history(slowdown=0.8, functions=3, hours=HOURS, an_hour=60), pick_node_names(3, HOURS, True), "a"
    )


@pytest.fixture(scope="module")
def foreign():
    """Data from a different cluster, in which f2 slows down f0 and f1 does not. None of it is held out."""
    other = simulate_history(slowdown=2.0, functions=3, hours=10, an_hour=350, nodes=2, seed=2)
    exchanged = {"guest/f1": "guest/f2", "guest/f2": "guest/f1"}
    return with_nodes(other, pick_node_names(2, 10, False), "b", exchanged)


@pytest.fixture
def home(tmp_path):
    (tmp_path / "colocate.toml").write_text(
        f'[store]\npath = "{tmp_path}/history.duckdb"\nsnapshot = "{tmp_path}/snapshot"\n', encoding="utf-8"
    )
    return tmp_path


def put(home, rows):
    collected = dt.datetime.now(dt.UTC)  # retention counts from the import, not from the activation
    ingest(Store(home / "history.duckdb"), "c1", Batch("activations", rows=rows), collected=collected,
           overlap=dt.timedelta(0))  # fmt: skip


def learn(home, capsys, *more):
    code = main(["--config", str(home / "colocate.toml"), "learn", "--cluster", "c1", "-o", "json", *more])
    printed = capsys.readouterr()
    return code, json.loads(printed.out)[0], printed.err


def read(home, work):
    return Store(home / "history.duckdb").read(work)


@pytest.mark.slow
def test_worse_model_is_saved_but_not_promoted(home, good, foreign, capsys):
    put(home, good)
    code, first, _ = learn(home, capsys)
    assert code == 0
    place = StoreSettings(path=home / "history.duckdb", snapshot=home / "snapshot")
    difference = recomputation_error(Settings(store=place), Store(place.path))
    assert difference <= 1e-9, "verification should exclude the hold-out too"
    put(home, foreign)
    code, second, error = learn(home, capsys)
    assert code == 3
    [printed] = [line for line in error.splitlines() if line.startswith("colocate:")]  # ignore log lines
    assert "the new model was saved but not promoted" in printed
    assert second["held_back"] == "worse"
    snapshot = snapshot_file.load_snapshot(home / "snapshot")
    assert snapshot.models == {"c1": first["model"]}
    [health] = [row for row in snapshot["health"].to_pylist() if row["source"] == "learn"]
    assert (health["outcome"], health["reason"]) == ("partial", "worse")
    [message] = read(
        home, lambda con: queries.query_arrow(con, "SELECT message FROM runs WHERE outcome = 'partial'")
    )[0]
    assert "worse than model 1" in message.as_py()
    newest, before = read(home, lambda con: models.list_models(con, "c1"))
    assert (newest.promoted, before.promoted) == (False, True)
    record = newest.metrics["holdout"]
    assert record["verdict"] == "worse"
    assert record["against"] == 1
    assert record["candidate"] < record["before"]
    assert record["constant"] < record["before"]

    # A user can promote the model anyway, and the next run succeeds.
    assert main(["--config", str(home / "colocate.toml"), "learn", "--use", "newest", "--cluster", "c1"]) == 0
    capsys.readouterr()
    assert snapshot_file.load_snapshot(home / "snapshot").models == {"c1": second["model"]}
    assert learn(home, capsys)[0] == 0


@pytest.mark.slow
def test_holdout_does_not_influence_the_fit(home, good, capsys):
    """Multiplying the hold-out durations by seven leaves the pair table unchanged."""
    put(home, good)
    _, outcome, _ = learn(home, capsys)
    end = np.array([at.timestamp() for at in good["end"].to_pylist()]) * 1e6
    held_out = is_holdout(hash_nodes(good["node"].to_pylist()), end.astype(np.int64))
    assert outcome["evidence"] == good.num_rows - held_out.sum()
    assert 0.05 < held_out.mean() < 0.25
    original_pairs = snapshot_file.load_snapshot(home / "snapshot")["pairs"]

    other = home / "other"
    other.mkdir()
    (other / "colocate.toml").write_text(
        f'[store]\npath = "{other}/history.duckdb"\nsnapshot = "{other}/snapshot"\n', encoding="utf-8"
    )
    duration = good["duration_ms"].to_numpy() * np.where(held_out, 7.0, 1.0)
    place = good.schema.get_field_index("duration_ms")
    put(other, good.set_column(place, "duration_ms", pa.array(duration)))
    learn(other, capsys)
    columns = ["victim", "aggressor", "status", "slowdown", "low", "high"]
    assert (
        snapshot_file.load_snapshot(other / "snapshot")["pairs"]
        .select(columns)
        .equals(original_pairs.select(columns))
    )


def test_short_history_has_no_holdout(home, capsys):
    put(home, with_nodes(simulate_history(hours=3, functions=3), ["n0", "n1", "n2"], "a"))
    learn(home, capsys)
    learn(home, capsys, "--full")
    newest, _ = read(home, lambda con: models.list_models(con, "c1"))
    assert newest.metrics["evidence"] == newest.metrics["placed"]
    assert newest.metrics["holdout"]["verdict"] == "none"
    assert newest.metrics["holdout"]["why"] == "the history is too short for a hold-out"
    assert newest.promoted


@pytest.mark.slow
def test_model_without_pairs_does_not_replace_one_with_pairs(tmp_path, capsys):
    store, config = Store(tmp_path / "h.duckdb"), tmp_path / "colocate.toml"
    config.write_text(f'[store]\npath = "{store.path}"\nsnapshot = "{tmp_path}/s"\n', encoding="utf-8")
    history = tmp_path / "history.csv"
    rows = [
        f"a{n},guest/f{n % 2},{BEGIN_US // 1000 + 300 * n},{BEGIN_US // 1000 + 300 * n + 500 + n % 7},n1"
        for n in range(400)
    ]
    history.write_text("\n".join(["activation_id,function,start,end,node", *rows, ""]), encoding="utf-8")

    def run(*arguments):
        return main(["--config", str(config), *arguments]), capsys.readouterr()

    run("import", "activations", str(history), "--cluster", "c")
    (tmp_path / "profiles.csv").write_text("function,cpu_cores\nguest/f0,0.5\n", encoding="utf-8")
    run("import", "profiles", str(tmp_path / "profiles.csv"), "--cluster", "c")
    assert run("learn")[0] == 0
    before = json.loads(run("interference", "-o", "json")[1].out)
    store.write(lambda con: con.execute("DELETE FROM activations"))

    code, output = run("learn", "--full", "--cluster", "c")

    assert code == 3, output.err
    assert "no pairs" in output.err
    assert before
    assert json.loads(run("interference", "-o", "json")[1].out) == before
