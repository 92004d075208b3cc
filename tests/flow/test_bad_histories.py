"""``import``, ``learn`` and ``interference`` succeed on sparse histories and report no false interference."""

import csv
import io
import math
from datetime import timedelta

import numpy as np
import pytest

from colocation_advisor.cli import main
from featurestore.store import database
from tests.support.strict_warnings import warnings_as_errors

pytestmark = pytest.mark.slow

BEGIN_MS = 1_714_521_600_000
COLUMNS = (
    "activation_id", "function", "start", "end", "node", "duration_ms", "init_ms", "wait_ms", "status_code",
    "parent_id",
)  # fmt: skip


def runs(function, n, *, seed=1, nodes=2, hours=12.0, seconds=0.8):
    """Build `n` activations of one function with lognormal durations, at random times on random nodes."""
    rng = np.random.default_rng([seed, *function.encode()])
    start = BEGIN_MS + np.sort(rng.uniform(0, hours * 3.6e6, n))
    length = 1000 * seconds * rng.lognormal(0, 0.2, n)
    return [
        {
            "activation_id": f"{function}{i}",
            "function": f"guest/{function}",
            "start": int(s),
            "end": int(s + t),
            "node": f"n{k}",
            "duration_ms": int(s + t) - int(s),
            "init_ms": "",
            "wait_ms": 3,
            "status_code": 0,
        }
        for i, (s, t, k) in enumerate(zip(start, length, rng.integers(0, nodes, n), strict=True))
    ]


def busy(*names, n=700, hours=0.5, **more):
    """Build activations of functions that run often enough to overlap all the time."""
    return [row for name in names for row in runs(name, n, hours=hours, **more)]


def changed(rows, **values):
    return [row | values for row in rows]


def with_duration(rows, ms):
    return [row | {"end": row["start"] + ms, "duration_ms": ms} for row in rows]


def always_overlapping():
    """Build a history on one node in which a runs only while b runs."""
    a = busy("a", nodes=1)
    length = 2000 * np.random.default_rng(3).lognormal(1.0, 0.2, len(a))
    b = [
        row | {"activation_id": f"b{i}", "function": "guest/b", "start": row["start"] - 100, "duration_ms": int(ms)}
        for i, (row, ms) in enumerate(zip(a, length, strict=True))
    ]
    return a + [row | {"end": row["start"] + row["duration_ms"]} for row in b]


def identical():
    """Build a history in which b and c always run at the same times, together with a."""
    b = busy("b")
    copies = [row | {"activation_id": f"c{i}", "function": "guest/c"} for i, row in enumerate(b)]
    return busy("a") + b + copies


def mostly_once():
    often = [row for f in range(12) for row in runs(f"f{f:02}", 120, hours=1.0)]
    return often + [row for f in range(108) for row in runs(f"once{f:03}", 1, hours=1.0)]


def cycle():
    """Build a history in which a and b are each other's parent, and every activation of c triggers the next."""
    rows = []
    for name, parent, lag in (("a", "b", 0), ("b", "a", 0), ("c", "c", 1)):
        rows += [row | {"parent_id": f"{parent}{i - lag}"} for i, row in enumerate(busy(name))]
    return rows


#: Each history, and the victims for which it supports no estimate.
HISTORIES = {
    "one function": (busy("a"), set()),
    "two functions that never meet": (busy("a", nodes=1) + changed(busy("b", nodes=1), node="n1"), set()),
    "one node": (busy("a", "b", "c", nodes=1), set()),
    "no run alone": (always_overlapping(), set()),
    "all cold": (changed(busy("a", "b", "c"), init_ms=200), set()),
    "one always fails": (busy("a", "b") + changed(busy("c"), status_code=1), {"c"}),
    "constant duration": (busy("a", "b") + with_duration(busy("c"), 700), {"c"}),
    "0 ms": (busy("a", "b") + with_duration(busy("c"), 0), {"c"}),
    "negative waits": (changed(busy("a", "b"), wait_ms=-5), set()),
    "identical functions": (identical(), set()),
    "most ran once": (mostly_once(), {f"once{f:03}" for f in range(108)}),
    "three activations": (busy("a", "b") + busy("c", n=3), {"c"}),
    "a cycle in a workflow": (cycle(), set()),
    "nothing": ([], set()),
}


@pytest.fixture
def colocate(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(
        database, "MAX_LOCK_TIME", timedelta(hours=1)
    )  # Avoid warnings about long locks on a busy machine.
    config = tmp_path / "colocate.toml"
    config.write_text(f'[store]\npath = "{tmp_path}/h.duckdb"\n', encoding="utf-8")

    def run_command(*arguments):
        with warnings_as_errors():
            code = main(["--config", str(config), *arguments])
        captured = capsys.readouterr()
        assert "Traceback" not in captured.err
        assert all(line.startswith("colocate: ") for line in captured.err.splitlines()), captured.err
        return code, captured.out, captured.err

    return run_command


def write_csv(tmp_path, rows):
    file = tmp_path / "history.csv"
    with file.open("w", encoding="utf-8") as out:
        writer = csv.DictWriter(out, COLUMNS)
        writer.writeheader()
        writer.writerows(rows)
    return str(file)


@pytest.mark.parametrize("name", HISTORIES)
def test_no_unsupported_estimate_is_reported(colocate, tmp_path, name):
    rows, without_estimate = HISTORIES[name]
    assert colocate("import", "activations", write_csv(tmp_path, rows), "--cluster", "c1")[0] == 0
    code, _, error = colocate("learn", "--cluster", "c1") if rows else colocate("learn")
    assert code == (0 if rows else 2), error
    if not rows:
        assert "nothing to learn from" in error
        return
    code, text, _ = colocate("interference", "-o", "csv")
    assert code == 0
    for row in csv.DictReader(io.StringIO(text)):
        pair = (row["victim"], row["aggressor"])
        assert row["status"] in ("observed", "predicted", "unknown", "shared_cause", "related")
        assert (row["status"] in ("unknown", "related")) == (row["slowdown"] == ""), pair
        for number in ("slowdown", "low", "high", "probability"):
            assert row[number] == "" or math.isfinite(float(row[number]))
        # Nothing interferes in any of these histories.
        assert row["slowdown"] == "" or float(row["low"]) <= 0.05, pair
        assert row["slowdown"] == "" or float(row["probability"]) < 0.9, pair
        if row["victim"].removeprefix("guest/") in without_estimate:
            assert row["status"] in ("unknown", "predicted"), pair
    profiles = list(csv.DictReader(io.StringIO(colocate("workloads", "-o", "csv")[1])))
    assert {profile["workload"] for profile in profiles} == {row["function"] for row in rows}
    for profile in profiles:
        outcome = (profile["interference_class"], bool(profile["class_reason"]))
        assert outcome in (("neutral", False), ("unknown", True))


@pytest.mark.parametrize("value", ["nan", "inf"])
def test_training_works_after_invalid_profiles_are_rejected(colocate, tmp_path, value):
    colocate("import", "activations", write_csv(tmp_path, busy("a", "b", n=300)), "--cluster", "c1")
    profiles = tmp_path / "profiles.csv"
    profiles.write_text(f"function,node_type,cpu_cores\nguest/a,,{value}\nguest/b,,0.5\n", encoding="utf-8")
    code, _, error = colocate("import", "profiles", str(profiles), "--cluster", "c1")
    assert (code, error.count("\n")) == (2, 1)
    assert "cpu_cores" in error
    assert colocate("learn", "--cluster", "c1")[0] == 0
    code, text, _ = colocate("workloads", "--functions", "--wide", "-o", "csv")
    assert code == 0
    rows = list(csv.DictReader(io.StringIO(text)))
    assert [row["function"] for row in rows] == ["guest/a", "guest/b"]
    assert [row["cpu_cores"] for row in rows] == ["", ""]  # Nothing from the rejected file was imported.
