"""Accuracy of the window model, through ``colocate import windows``, ``learn`` and ``interference -o csv``.

``python -m benchmarks windows`` uses the repository's simulator. To score another simulator or a recording, run
``python -m benchmarks.interference.windows DIRECTORY...``. Each directory holds ``windows.csv`` (or ``.parquet``) and
``truth.csv``. The latter has the columns `victim`, `aggressor` and `slowdown`, and optionally `shared_minutes`. Pairs
that it does not list are harmless.

A pair is *reported* if its verdict is found, and a report is right if the true slowdown is at least 5 %. A pair has
*to be found* if its slowdown is at least 10 % and it shared a node for an hour, or for half of a shorter history.
"""

import argparse
import io
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa

from benchmarks.interference.window_baselines import BASELINES, estimate_baselines
from benchmarks.reporting import Figure, format_table
from benchmarks.simulation.services import Scenario, simulate_services
from featurestore.verdicts import Verdict

MODEL = "window model"
_FALSE_ALARMS = "False alarms per cluster without interference"
#: The required value and the aim of each figure.
GOALS = {
    "Precision": (0.95, 0.98),
    "F1, victims with several replicas": (0.82, 0.92),
    "F1, victims with one replica": (0.55, 0.75),
    "Recall of slowdowns of 25 % or more": (0.85, 0.95),
    "Top culprit right": (0.85, 0.93),
    "90 % intervals that cover a true pair": (0.80, 0.88),
    _FALSE_ALARMS: (1.0, 0.3),
}
_FIRST_SEED = 101


def run(scale: float = 1.0) -> list[Figure]:
    """Score simulated weeks, five with interference and two without. The scale changes the number of clusters."""
    week = Scenario(duration_s=7 * 86_400)
    scenarios = [week] * max(round(5 * scale), 1) + [replace(week, harmful_share=0.0)] * max(round(2 * scale), 1)
    clusters = []
    for seed, scenario in enumerate(scenarios, _FIRST_SEED):
        with tempfile.TemporaryDirectory() as directory:
            simulate_services(replace(scenario, seed=seed)).save(Path(directory))
            clusters.append(estimate_cluster(Path(directory)))
    return build_figures(clusters)


def estimate_cluster(directory: Path) -> pd.DataFrame:
    """Return one row per method and pair, with its estimate and the columns `true`, `to_find` and `replicas`."""
    path = min(path for name in ("csv", "parquet") if (path := directory / f"windows.{name}").exists())
    windows = pd.read_csv(path) if path.suffix == ".csv" else pd.read_parquet(path)
    if pd.api.types.is_numeric_dtype(windows["time"]):
        windows["time"] = pd.to_datetime(windows["time"], unit="ms")
    windows["time"] = pd.to_datetime(windows["time"], utc=True).dt.as_unit("us")
    times = windows["time"].drop_duplicates().sort_values()
    windows["seconds"] = window_s = times.diff().min().total_seconds()
    replicas = windows.groupby(["workload", "time"], observed=True).size().groupby("workload", observed=True).median()

    truth = pd.read_csv(directory / "truth.csv").rename(columns={"slowdown": "true"})
    enough_minutes = min(60.0, len(times) * window_s / 120)
    truth["to_find"] = (truth["true"] >= 0.1) & (truth.get("shared_minutes", np.inf) >= enough_minutes)
    estimates = pd.concat([_run_commands(path.resolve()), estimate_baselines(pa.Table.from_pandas(windows))])
    keys, tables = ["victim", "aggressor"], []
    for method in (MODEL, *BASELINES):
        table = truth[[*keys, "true", "to_find"]].merge(estimates[estimates["method"] == method], "outer", keys)
        tables.append(table.assign(method=method, true=table["true"].fillna(0.0), to_find=table["to_find"].eq(True)))
    pairs = pd.concat(tables, ignore_index=True)
    return pairs.assign(replicas=pairs["victim"].map(replicas.to_dict()))


def _run_commands(windows: Path) -> pd.DataFrame:
    """Import the windows into an empty store, learn, and return the pair table."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("COLOCATE_")}
    environment["PYTHONPATH"] = str(Path(__file__).parents[2])
    with tempfile.TemporaryDirectory() as directory:
        for arguments in (["import", "windows", str(windows)], ["learn"], ["interference", "-o", "csv"]):
            command = [sys.executable, "-m", "colocation_advisor.cli", *arguments, "--cluster", "benchmark"]
            output = subprocess.check_output(command, cwd=directory, env=environment, text=True)
    columns = ["victim", "aggressor", "slowdown", "low", "high", "verdict"]
    return pd.read_csv(io.StringIO(output), usecols=columns).assign(method=MODEL)


def build_figures(clusters: Sequence[pd.DataFrame]) -> list[Figure]:
    """Pool the results of `estimate_cluster`. Figures that these clusters cannot show are left out."""
    pairs = pd.concat([cluster.assign(cluster=number) for number, cluster in enumerate(clusters)], ignore_index=True)
    scores = {method: score_pairs(pairs[pairs["method"] == method]) for method in (MODEL, *BASELINES)}
    figures = []
    for name, (required, aim) in GOALS.items():
        value, is_limit = scores[MODEL][name], name == _FALSE_ALARMS
        if np.isfinite(value):
            references = {method: scores[method][name] for method in BASELINES if np.isfinite(scores[method][name])}
            goal = f"{'<=' if is_limit else '>='} {required}, aim {aim}"
            met = bool(value <= required if is_limit else value >= required)
            figures.append(Figure(name, value, "", goal=goal, met=met, references=references))
    return figures


def score_pairs(pairs: pd.DataFrame) -> dict[str, float]:
    """Compute the figures in `GOALS` from one method's pairs. A figure without any cases is NaN."""
    pairs = pairs.assign(reported=pairs["verdict"] == Verdict.FOUND, real=pairs["true"] >= 0.05)
    has_interference = pairs.groupby("cluster")["real"].transform("any")
    false_alarms = pairs[~has_interference].groupby("cluster")["reported"].sum().mean()
    pairs = pairs[has_interference]
    targets = pairs[pairs["to_find"]]

    def f1(selected: pd.DataFrame) -> float:
        precision = selected["real"][selected["reported"]].mean()
        recall = selected["reported"][selected["to_find"]].mean()
        return 0.0 if recall == 0 else float(2 * precision * recall / (precision + recall))

    # The top culprit has the largest estimate. It is right if it has 80 % of the victim's largest true slowdown.
    victims = ["cluster", "victim"]
    largest = targets.groupby(victims)["true"].max()
    top = pairs.dropna(subset="slowdown").sort_values("slowdown").groupby(victims)["true"].last()
    intervals = targets.dropna(subset="low")
    values = (
        pairs["real"][pairs["reported"]].mean(),
        f1(pairs[pairs["replicas"] > 1]),
        f1(pairs[pairs["replicas"] <= 1]),
        targets["reported"][targets["true"] >= 0.25].mean(),
        (top.reindex(largest.index) >= 0.8 * largest).mean(),
        intervals["true"].between(intervals["low"], intervals["high"]).mean(),
        false_alarms,
    )
    return {name: float(value) for name, value in zip(GOALS, values, strict=True)}


def main(arguments: Sequence[str] | None = None) -> int:
    """Print the figures of the given directories, and return 1 if one misses its required value."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.interference.windows", description=__doc__)
    parser.add_argument("directories", nargs="+", type=Path, metavar="DIRECTORY", help="one directory per cluster")
    directories = parser.parse_args(arguments).directories
    for directory in directories:
        has_windows = any((directory / f"windows.{name}").exists() for name in ("csv", "parquet"))
        if not has_windows or not (directory / "truth.csv").exists():
            parser.error(f"{directory} must contain truth.csv, and windows.csv or windows.parquet")
    figures = build_figures([estimate_cluster(directory) for directory in directories])
    print(format_table(figures))
    return int(any(figure.met is False for figure in figures))


if __name__ == "__main__":
    sys.exit(main())
