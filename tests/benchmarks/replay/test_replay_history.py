"""Replay a hand-made history from a real store."""

import csv
import io
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pyarrow as pa
import pytest

from benchmarks.placement.replay.run import replay_history
from colocation_advisor.cli.main import main
from jobs.config.settings import load_settings
from pipeline.records import Period

BEGIN = datetime(2026, 1, 5, tzinfo=UTC)


def activations() -> str:
    """Return an hour of CSV. Each minute, a takes 2 s with b (10 s) and 1 s alone on n0, and c runs on n1."""
    out = io.StringIO()
    writer = csv.writer(out)
    writer.writerow(("activation_id", "function", "start", "end", "node", "node_type"))
    begin = int(BEGIN.timestamp() * 1000)
    runs = (("b", 5, 10, "n0"), ("a", 7, 2, "n0"), ("a", 20, 1, "n0"), ("c", 30, 1, "n1"))
    for minute in range(60):
        for number, (name, at, seconds, node) in enumerate(runs):
            start = begin + (minute * 60 + at) * 1000
            writer.writerow((f"{minute}-{number}", f"guest/{name}", start, start + seconds * 1000, node, "t"))
    return out.getvalue()


@pytest.mark.slow
def test_outcomes_with_true_slowdowns(tmp_path: Path) -> None:
    config, file = tmp_path / "colocate.toml", tmp_path / "runs.csv"
    config.write_text(f"[store]\npath = '{tmp_path / 'db'}'\n")
    file.write_text(activations())
    assert main(["--config", str(config), "import", "activations", str(file), "--cluster", "hand"]) == 0
    truth = pa.table({"victim": ["guest/a"], "aggressor": ["guest/b"], "slowdown": [1.0]})
    half, end = BEGIN + timedelta(minutes=30), BEGIN + timedelta(hours=1)
    outcomes = replay_history(load_settings(config), "hand", Period(BEGIN, half), Period(half, end), truth, range(3))
    # As recorded, one of four activations takes twice as long, so the mean is 5 / 4. When separated, it is 1.
    assert outcomes["as-happened"].mean == pytest.approx(1.25, abs=1e-6)
    assert outcomes["as-happened"].slowed == pytest.approx(0.25)
    for name in ("predecessor", "oracle"):
        assert (outcomes[name].mean, outcomes[name].pending) == (pytest.approx(1.0, abs=1e-6), 0)
    assert {(outcome.pods, outcome.unserved) for outcome in outcomes.values()} == {(3, 0)}
