"""The commands report "unknown" for histories that support no conclusion.

They never print a library warning, an arithmetic error or a confident estimate.
"""

import csv
import io
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from colocation_advisor.cli import main
from tests.support.strict_warnings import warnings_as_errors

BEGIN_MS = 1_767_225_600_000
DAY_MS = 86_400_000

Row = dict[str, Any]


def _history(functions: int = 4, runs: int = 400, nodes: int = 3, seed: int = 4) -> list[Row]:
    """Build activations at random times on random nodes, without any interference."""
    rng = np.random.default_rng(seed)
    span = runs * functions * 600 // nodes  # Each activation overlaps with about 1.5 others.
    rows = []
    for number in range(runs * functions):
        start, node = BEGIN_MS + int(rng.integers(0, span)), int(rng.integers(0, nodes))
        rows.append(
            {
                "activation_id": f"a{number}",
                "function": f"ns/f{number % functions}",
                "start": start,
                "end": start + int(1000 * np.exp(rng.normal(0, 0.2))),
                "init_ms": "",
                "wait_ms": "",
                "status_code": 0,
                "node": f"node-{node}",
                "node_type": ("small", "big")[node % 2],
            }
        )
    return rows


def _run_in_2099() -> Row:
    return _history(functions=1, runs=1)[0] | {
        "activation_id": "z",
        "start": 4_070_908_800_000,
        "end": 4_070_908_801_000,
    }


def _change(rows: Sequence[Row], function: str, **changes: Any) -> list[Row]:
    """Apply changes to the rows of one function."""
    return [row | changes if row["function"] == function else row for row in rows]


def _with_duration(rows: Sequence[Row], milliseconds: int, function: str = "") -> list[Row]:
    return [
        row | {"end": row["start"] + milliseconds} if not function or row["function"] == function else row
        for row in rows
    ]


@dataclass(frozen=True)
class Case:
    """A history and the expected output.

    `unknown` selects the pairs that must be unknown, `warning` is part of the warning from ``learn``, and `missing`
    is part of the explanation for victim f0 and aggressor f1.
    """

    rows: Callable[[], list[Row]]
    unknown: Callable[[str, str], bool] = lambda victim, aggressor: True
    warning: str = ""
    missing: str = ""


def _victim(name: str) -> Callable[[str, str], bool]:
    return lambda victim, aggressor: victim == name


def _no_pair(victim: str, aggressor: str) -> bool:
    return False


def _identical() -> list[Row]:
    """Build a history in which f1 and f2 always run at the same times on the same nodes."""
    rows = []
    for row in _history():
        if row["function"] == "ns/f1":
            rows += [row, row | {"function": "ns/f2", "activation_id": f"{row['activation_id']}-2"}]
        elif row["function"] != "ns/f2":
            rows.append(row)
    return rows


def _inside() -> list[Row]:
    """Build a history in which every activation of f0 lies within one of f1."""
    rng, rows = np.random.default_rng(5), []
    for number, (inner, outer) in enumerate(
        zip(rng.integers(300, 360, 600), rng.integers(900, 1100, 600), strict=True)
    ):
        for name, start, duration in (("f1", 0, outer), ("f0", 200, inner)):
            begin = BEGIN_MS + 2000 * number + start
            rows.append(_history(functions=1, runs=1)[0] | {
                "activation_id": f"{name}-{number}", "function": f"ns/{name}", "start": begin,
                "end": begin + int(duration), "node": f"node-{number % 2}", "node_type": "small",
            })  # fmt: skip
    return rows


def _rare() -> list[Row]:
    rows = _history(functions=20, runs=30, nodes=10)
    span = max(row["start"] for row in rows) - BEGIN_MS
    rng = np.random.default_rng(9)
    for number in range(280):
        start = BEGIN_MS + int(rng.integers(0, span))
        rows.append(rows[0] | {"activation_id": f"r{number}", "function": f"ns/rare{number:03d}", "start": start,
                               "end": start + 1000, "node": f"node-{number % 10}"})  # fmt: skip
    return rows


def _is_rare(victim: str, aggressor: str) -> bool:
    return "rare" in victim or "rare" in aggressor


_CONSTANT = "constant duration), so every pair is unknown"

CASES: Mapping[str, Case] = {
    "one function": Case(lambda: _history(functions=1), _no_pair, warning="only one function"),
    "one node": Case(lambda: _history(nodes=1), _no_pair, missing="the cluster has one node"),
    # Such a run counts as a stall, and not as a co-runner of every run of f0.
    "one run of f1 lasts a day": Case(
        lambda: [
            *_change(_history(), "ns/f0", node="node-0", node_type="small"),
            {
                "activation_id": "long",
                "function": "ns/f1",
                "start": BEGIN_MS,
                "end": BEGIN_MS + DAY_MS - 1,
                "init_ms": "",
                "wait_ms": "",
                "status_code": 0,
                "node": "node-0",
                "node_type": "small",
            },
        ],
        _no_pair,
    ),
    "f0 always within f1": Case(_inside, _victim("ns/f0"), missing="never ran without ns/f1"),
    "all cold": Case(lambda: [row | {"init_ms": 300, "end": row["end"] + 300} for row in _history()], _no_pair),
    "f0 always fails": Case(
        lambda: _change(_history(), "ns/f0", status_code=1), _victim("ns/f0"), missing="0 usable activations"
    ),
    "all fail": Case(lambda: [row | {"status_code": 2} for row in _history()], warning="no successful activation"),
    "f0 takes always as long": Case(
        lambda: _with_duration(_history(), 1000, "ns/f0"), _victim("ns/f0"), missing="constant duration"
    ),
    "f0 takes 0 ms": Case(
        lambda: _with_duration(_history(), 0, "ns/f0"), _victim("ns/f0"), missing="constant duration"
    ),
    "all take 0 ms": Case(lambda: _with_duration(_history(), 0), warning=_CONSTANT),
    "negative waits": Case(lambda: [row | {"wait_ms": -40} for row in _history()], _no_pair),
    "identical pairs": Case(_identical, _no_pair),
    "300 functions, 280 ran once": Case(_rare, _no_pair),
    "a clock decades ahead": Case(lambda: [*_history(), _run_in_2099()], _no_pair),
    "a run": Case(lambda: _history(functions=1, runs=1), warning="only one function"),
}


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.chdir(tmp_path)
    with warnings_as_errors():
        yield tmp_path


def _run(capsys: pytest.CaptureFixture[str], *arguments: str, code: int = 0) -> tuple[str, str]:
    exit_code = main(list(arguments))
    out, err = capsys.readouterr()
    assert exit_code == code, err
    assert not re.search(r"Traceback|Warning|singular|invalid value|\bnan\b|\binf\b", out + err), out + err
    return out, err


def _write_csv(rows: Sequence[Row], file: Path) -> str:
    names = list(_history(functions=1, runs=1)[0])
    with file.open("w", encoding="utf-8", newline="") as text:
        writer = csv.DictWriter(text, names)
        writer.writeheader()
        writer.writerows(rows)
    return str(file)


def _read_csv(capsys: pytest.CaptureFixture[str], *command: str) -> list[dict[str, str]]:
    return list(csv.DictReader(io.StringIO(_run(capsys, *command, "-o", "csv")[0])))


@pytest.mark.extended
@pytest.mark.parametrize("name", CASES)
def test_unsupported_estimates_are_unknown(name: str, home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    case, rows = CASES[name], CASES[name].rows()
    _run(capsys, "import", "activations", _write_csv(rows, home / "runs.csv"), "--cluster", "c")
    _, err = _run(capsys, "learn")
    # A busy machine may add progress lines.
    warning = [line for line in err.splitlines() if line.startswith("colocate:")]
    assert case.warning in " ".join(warning)
    assert len(warning) <= 1, err
    functions = _read_csv(capsys, "workloads", "--functions")
    assert {row["function"] for row in functions} == {row["function"] for row in rows}
    for pair in _read_csv(capsys, "interference"):
        if case.unknown(pair["victim"], pair["aggressor"]):
            assert (pair["status"], pair["slowdown"], pair["probability"]) == ("unknown", "", ""), pair
        else:
            # Nothing interferes in these histories.
            assert not pair["probability"] or float(pair["probability"]) < 0.9, pair
        if _is_rare(pair["victim"], pair["aggressor"]):
            assert (pair["status"], pair["verdict"]) in (("predicted", "unknown"), ("unknown", "unknown")), pair
    if len(functions) > 1:
        [explanation] = json.loads(_run(capsys, "interference", "ns/f0", "ns/f1", "-o", "json")[0])
        assert case.missing in " ".join(explanation["missing"]), explanation["missing"]
        if case.unknown("ns/f0", "ns/f1"):
            assert (explanation["status"], explanation["slowdown"], explanation["probability"]) == (
                "unknown",
                None,
                None,
            )
            assert explanation["missing"]


@pytest.mark.slow
def test_empty_window_is_reported(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (home / "profiles.csv").write_text("function,cpu_cores\nns/f0,1\nns/f1,\n", encoding="utf-8")
    _run(capsys, "import", "profiles", "profiles.csv", "--cluster", "c")
    _, err = _run(capsys, "learn")
    assert err == "colocate: c: no activations or windows to learn from; collect or import some first\n"
    assert _read_csv(capsys, "interference") == []


@pytest.mark.slow
def test_activations_in_year_1_are_outside_the_window(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The window of these activations would start before the earliest representable date."""
    rows = [row | {"start": -62_135_596_800_000, "end": -62_135_596_799_000} for row in _history(runs=2)]
    _run(capsys, "import", "activations", _write_csv(rows, home / "runs.csv"), "--cluster", "c")
    _, err = _run(capsys, "learn")
    assert err == "colocate: c: no activations or windows to learn from; collect or import some first\n"
    assert _read_csv(capsys, "interference") == []


@pytest.mark.extended
def test_ancient_activation_does_not_force_retraining(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    old = _history(functions=1, runs=1)[0] | {"start": -62_135_596_800_000, "end": -62_135_596_799_000}
    rows = [*_history(runs=2), old | {"activation_id": "old"}]
    _run(capsys, "import", "activations", _write_csv(rows, home / "runs.csv"), "--cluster", "c")
    _run(capsys, "learn")
    _, err = _run(capsys, "learn")
    assert "c: nothing new since model 1 was learned" in err


@pytest.mark.parametrize("value", ["inf", "-1", "1e999"])
def test_invalid_profile_value_names_its_line(value: str, home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (home / "profiles.csv").write_text(f"function,cpu_cores\nns/f0,{value}\n", encoding="utf-8")
    assert main(["import", "profiles", "profiles.csv", "--cluster", "c"]) == 2
    out, err = capsys.readouterr()
    [warning] = [line for line in err.splitlines() if line.startswith("colocate:")]
    assert out == ""
    assert warning.startswith(f"colocate: profiles.csv, line 2: cpu_cores '{value}'")
    assert not (home / "colocation.duckdb").exists()
