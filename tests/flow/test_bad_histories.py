"""``import``, ``learn`` and ``interference`` succeed on sparse histories and report no false interference."""

import csv
import io
import math

import numpy as np
import pytest

from colocation_advisor.cli import main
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


def cycle():
    """Build a history in which a and b are each other's parent, and every activation of c triggers the next."""
    rows = []
    for name, parent, lag in (("a", "b", 0), ("b", "a", 0), ("c", "c", 1)):
        rows += [row | {"parent_id": f"{parent}{i - lag}"} for i, row in enumerate(busy(name))]
    return rows


#: Each history, and the victims for which it supports no estimate. ``test_degenerate_histories.py`` has more.
HISTORIES = {
    "two functions that never meet": (busy("a", nodes=1) + changed(busy("b", nodes=1), node="n1"), set()),
    "three activations": (busy("a", "b") + busy("c", n=3), {"c"}),
    "a cycle in a workflow": (cycle(), set()),
    "nothing": ([], set()),
}


@pytest.fixture
def colocate(tmp_path, capsys):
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


@pytest.mark.extended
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
        assert row["probability"] == "" or float(row["probability"]) < 0.9, pair
        if row["victim"].removeprefix("guest/") in without_estimate:
            assert row["status"] in ("unknown", "predicted"), pair
    profiles = list(csv.DictReader(io.StringIO(colocate("workloads", "-o", "csv")[1])))
    assert {profile["workload"] for profile in profiles} == {row["function"] for row in rows}
    for profile in profiles:
        outcome = (profile["interference_class"], bool(profile["class_reason"]))
        assert outcome in (("neutral", False), ("unknown", True))


def test_training_works_after_invalid_profiles_are_rejected(colocate, tmp_path):
    colocate("import", "activations", write_csv(tmp_path, busy("a", "b", n=300)), "--cluster", "c1")
    profiles = tmp_path / "profiles.csv"
    profiles.write_text("function,node_type,cpu_cores\nguest/a,,inf\nguest/b,,0.5\n", encoding="utf-8")
    code, _, error = colocate("import", "profiles", str(profiles), "--cluster", "c1")
    assert (code, error.count("\n")) == (2, 1)
    assert "cpu_cores" in error
    assert colocate("learn", "--cluster", "c1")[0] == 0
    code, text, _ = colocate("workloads", "--functions", "--wide", "-o", "csv")
    assert code == 0
    rows = list(csv.DictReader(io.StringIO(text)))
    assert [row["function"] for row in rows] == ["guest/a", "guest/b"]
    assert [row["cpu_cores"] for row in rows] == ["", ""]  # Nothing from the rejected file was imported.
