"""Measure accuracy under the conditions of real OpenWhisk clusters: ``python -m benchmarks real_functions``.

Each history goes through ``colocate import``, ``colocate learn`` and ``colocate interference -o csv``. A pair is
flagged if it is found, and a flag is false if the true slowdown is below 5 %. Recall, bias and coverage refer to
the pairs with a true slowdown of at least 10 % and 30 effective overlaps.

The baseline column is the result that was reported before the model handled these conditions. It was measured with
another simulator of the same cluster.
"""

import contextlib
import io
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pyarrow as pa
from pyarrow import csv

from benchmarks.interference.metrics import Bools, Floats
from benchmarks.reporting import Figure
from benchmarks.simulation.openwhisk import Conditions, History, simulate
from colocation_advisor.cli.main import main
from featurestore.verdicts import Verdict

#: Tuning used the seeds 1 to 9.
SEEDS = (101, 102, 103, 104, 105)

_NO_NODE = Conditions(node_given=False)
_DIFFICULT = Conditions(
    other_pods=True, workflows=True, bimodal=True, final_wait=True, shared_backend=True, step_s=60
)
CONDITIONS: Mapping[str, Conditions] = {
    "node given": Conditions(),
    "no node": _NO_NODE,
    "no node, pods in a fixed order": replace(_NO_NODE, dispatch="fixed"),
    "no node, pods chosen at random": replace(_NO_NODE, dispatch="random"),
    "no node, pods in rotation": replace(_NO_NODE, dispatch="least recent"),
    "no node, inexact records": replace(_NO_NODE, inexact_records=True),
    "no node, no interference": replace(_NO_NODE, dispatch="random", interfering=0.0),
    "no node, invoker logs": replace(_NO_NODE, invoker_logs=True),
    "other pods": Conditions(other_pods=True, step_s=60),
    "workflows": Conditions(workflows=True),
    "workflows without parent_id": Conditions(workflows=True, parent_ids=False),
    "saturation": Conditions(saturation=True, busy=1.5),
    "bimodal": Conditions(bimodal=True),
    "tail only": Conditions(tail_only=True),
    "final wait": Conditions(final_wait=True),
    "no interference": replace(_DIFFICULT, interfering=0.0),
    "large slowdowns": Conditions(large=True),
    "never met": Conditions(dense=True, functions=15, activations=30_000, busy=1.0),
    "all together": replace(_DIFFICULT, saturation=True, busy=0.8, node_given=False, invoker_logs=True),
    "all together, no logs": replace(_DIFFICULT, saturation=True, busy=0.8, node_given=False),
}


@dataclass(frozen=True, slots=True)
class Outcome:
    """A history, and the reported values of its pairs in the shape of `History.slowdown`, NaN where unknown."""

    history: History
    flagged: Bools
    probability: Floats
    slowdown: Floats
    low: Floats
    high: Floats

    @classmethod
    def from_pairs(cls, history: History, pairs: pa.Table) -> "Outcome":
        """Arrange the rows of a pair table as matrices."""
        values = np.full((4, *history.slowdown.shape), np.nan)
        flagged = np.zeros(history.slowdown.shape, bool)
        for row in pairs.to_pylist():
            if (victim := history.names.index(row["victim"])) < len(history.slowdown):
                cells = [row[name] for name in ("probability", "slowdown", "low", "high")]
                values[:, victim, history.names.index(row["aggressor"])] = np.array(cells, float)
                flagged[victim, history.names.index(row["aggressor"])] = row["verdict"] == Verdict.FOUND
        return cls(history, flagged, *values)

    @property
    def findable(self) -> Bools:
        """The pairs that interfere clearly and ran together often enough."""
        return (self.history.slowdown >= 0.1) & (self.history.overlaps >= 30)


def _precision(outcome: Outcome) -> float:
    return float(np.mean(outcome.history.slowdown[outcome.flagged] >= 0.05)) if outcome.flagged.any() else np.nan


def _recall(outcome: Outcome) -> float:
    return float(outcome.flagged[outcome.findable].mean())


def _pod_recall(outcome: Outcome) -> float:
    pods = np.s_[:, len(outcome.slowdown) :]
    return float(outcome.flagged[pods][outcome.findable[pods]].mean())


def _coverage(outcome: Outcome) -> float:
    truth = outcome.history.slowdown
    return float(((outcome.low <= truth) & (truth <= outcome.high))[outcome.findable].mean())


def _bias(outcome: Outcome) -> float:
    return float(np.nanmedian(outcome.slowdown[outcome.findable] / outcome.history.slowdown[outcome.findable]) - 1)


def _largest_bias(outcome: Outcome) -> float:
    largest = outcome.history.slowdown.argmax()
    return float(outcome.slowdown.flat[largest] / outcome.history.slowdown.flat[largest] - 1)


def _flags(outcome: Outcome) -> float:
    return float(outcome.flagged.sum())


def _unseen_flags(outcome: Outcome) -> float:
    return float(np.sum(outcome.flagged[outcome.history.overlaps == 0]))


def _unseen_error_ratio(outcome: Outcome) -> float:
    """Return the mean error on the pairs that never met, divided by that of a row-plus-column model.

    That model is fitted by least squares to the true slowdowns of the pairs that met.
    """
    truth, unseen = outcome.history.slowdown, outcome.history.overlaps == 0
    victim, aggressor = np.indices(truth.shape)
    design = np.concatenate([np.eye(len(truth))[victim], np.eye(len(truth))[aggressor]], axis=2)
    additive = np.maximum(design[unseen] @ np.linalg.lstsq(design[~unseen], truth[~unseen])[0], 0.0)
    ours = np.nan_to_num(outcome.slowdown[unseen])
    return float(np.abs(ours - truth[unseen]).mean() / np.abs(additive - truth[unseen]).mean())


METRICS: Mapping[str, Callable[[Outcome], float]] = {
    "precision": _precision,
    "recall": _recall,
    "recall of pod effects": _pod_recall,
    "coverage of 90 % intervals": _coverage,
    "relative bias": _bias,
    "relative bias at 30 times": _largest_bias,
    "pairs flagged": _flags,
    "error relative to row plus column": _unseen_error_ratio,
    "unseen pairs flagged": _unseen_flags,
}


@dataclass(frozen=True, slots=True)
class Row:
    """One figure: its condition and metric, the earlier result, and the required range, if there is one."""

    condition: str
    metric: str
    before: float | None = None
    at_least: float = -np.inf
    at_most: float = np.inf


_COVERAGE = "coverage of 90 % intervals"
ROWS = (
    Row("node given", "precision", 0.99),
    Row("node given", "recall", 0.90),
    Row("node given", _COVERAGE, 0.81, 0.85),
    *(
        row
        for variant in (
            "",
            ", pods in a fixed order",
            ", pods chosen at random",
            ", pods in rotation",
            ", inexact records",
        )
        for row in (
            Row(f"no node{variant}", "recall", None if variant else 0.02, 0.65),
            Row(f"no node{variant}", "precision", None, 0.90),
            Row(f"no node{variant}", "relative bias", None, -0.3, 0.3),
            Row(f"no node{variant}", _COVERAGE),
        )
    ),
    Row("no node, no interference", "pairs flagged"),
    Row("no node, invoker logs", "precision"),
    Row("no node, invoker logs", "recall"),
    Row("no node, invoker logs", _COVERAGE, None, 0.85),
    Row("other pods", "precision", 0.88, 0.93),
    Row("other pods", "recall of pod effects", 0.0, 0.70),
    Row("workflows", "precision", 0.86, 0.95),
    Row("workflows", "recall", 0.60, 0.70),
    Row("workflows without parent_id", "precision", 0.86),
    Row("workflows without parent_id", "recall", 0.60),
    Row("saturation", "precision", 0.25, 0.90),
    Row("saturation", "recall", None, 0.80),
    Row("saturation", _COVERAGE, 0.54, 0.80),
    Row("saturation", "relative bias"),
    Row("bimodal", "recall", 0.19, 0.80),
    Row("bimodal", "precision", None, 0.90),
    Row("tail only", _COVERAGE, 0.03, 0.70),
    Row("tail only", "recall", 0.0),
    Row("tail only", "precision"),
    Row("final wait", "recall", 0.60),
    Row("no interference", "pairs flagged", 2.5, at_most=1.0),
    Row("large slowdowns", "relative bias at 30 times", -0.40, -0.15, 0.15),
    Row("never met", "error relative to row plus column", 1.63, at_most=1.0),
    Row("never met", "unseen pairs flagged", at_most=0.0),
    *(Row(name, metric) for name in ("all together", "all together, no logs") for metric in ("precision", "recall")),
)


def run(scale: float = 1.0) -> list[Figure]:
    """Return the figures as means over ``5 * scale`` seeds."""
    values: dict[Row, list[float]] = {row: [] for row in ROWS}
    for name, conditions in CONDITIONS.items():
        rows = [row for row in ROWS if row.condition == name]
        for seed in SEEDS[: max(1, round(len(SEEDS) * scale))]:
            print(f"{name}: seed {seed}", file=sys.stderr, flush=True)
            history = simulate(seed, conditions)
            with tempfile.TemporaryDirectory() as directory:
                outcome = Outcome.from_pairs(history, learn_pairs(history, Path(directory)))
            for row in rows:
                values[row].append(METRICS[row.metric](outcome))
    return [_summarize(row, by_seed) for row, by_seed in values.items()]


def _summarize(row: Row, by_seed: Sequence[float]) -> Figure:
    mean = float(np.nanmean(by_seed))
    bounds = ((">=", row.at_least), ("<=", row.at_most))
    goal = ", ".join(f"{sign} {bound:g}" for sign, bound in bounds if np.isfinite(bound))
    return Figure(
        f"{row.condition}: {row.metric}",
        mean,
        "",
        row.before,
        goal=goal,
        met=row.at_least <= mean <= row.at_most if goal else None,
        note=f"{len(by_seed)} seeds, {np.nanmin(by_seed):.2f} to {np.nanmax(by_seed):.2f}",
    )


def import_history(history: History, directory: Path) -> None:
    """Write a history to files, and import them into a store in the same directory."""
    (directory / "colocate.toml").write_text(f'[store]\npath = "{directory / "store.duckdb"}"\n')
    for kind in ("activations", "placements", "windows"):
        csv.write_csv(getattr(history, kind), directory / f"{kind}.csv")
        run_command(directory, "import", kind, str(directory / f"{kind}.csv"), "--cluster", "simulated")
    if history.invoker_log:
        (directory / "invoker.log").write_text("\n".join(history.invoker_log) + "\n")
        run_command(directory, "import", "invoker-logs", str(directory / "invoker.log"), "--cluster", "simulated")


def learn_pairs(history: History, directory: Path) -> pa.Table:
    """Import a history, train a model, and return the pair table as the commands print it."""
    import_history(history, directory)
    run_command(directory, "learn")
    return csv.read_csv(io.BytesIO(run_command(directory, "interference", "-o", "csv").encode()))


def run_command(directory: Path, *arguments: str) -> str:
    """Run a ``colocate`` command on the store in a directory, and return its output."""
    with contextlib.redirect_stdout(io.TextIOWrapper(buffer := io.BytesIO(), write_through=True)) as stream:
        if code := main(["--config", str(directory / "colocate.toml"), *arguments]):
            raise RuntimeError(f"colocate {' '.join(arguments)} failed with exit code {code}")
        stream.flush()
        return buffer.getvalue().decode()
