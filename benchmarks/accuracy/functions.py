"""The rows for the function model: recorded and simulated activations."""

import io
import lzma
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
import pandas as pd
from pyarrow import csv

from benchmarks.accuracy.inputs import OWN_INPUTS, RECORDINGS, run_command
from benchmarks.accuracy.scoring import (
    PAIR,
    SEEDS,
    ScorecardRow,
    Scores,
    label_measured,
    label_simulated,
    score_pairs,
)
from colocation_advisor import FunctionInterferenceModel
from colocation_advisor.demo import recording
from colocation_advisor.demo.replay_environment import replay
from colocation_advisor.demo.run import collect_and_learn
from featurestore.array_types import Floats
from jobs.config import load_settings
from testbed.simulation.independent import cosim, functionsim
from testbed.simulation.openwhisk import Conditions, History, simulate

#: A simulated pair should be found if it has this many effective overlaps.
_MIN_OVERLAPS: Final = 30

_DIFFICULT: Final = Conditions(
    other_pods=True, workflows=True, bimodal=True, final_wait=True, shared_backend=True, step_s=60
)
CONDITIONS: Final[Mapping[str, Conditions]] = {
    "node given": Conditions(),
    "no node": Conditions(node_given=False),
    "other pods": Conditions(other_pods=True, step_s=60),
    "workflows": Conditions(workflows=True),
    "saturation": Conditions(saturation=True, busy=1.5),
    "bimodal": Conditions(bimodal=True),
    "tail only": Conditions(tail_only=True),
    "large slowdowns": Conditions(large=True),
    "no interference": replace(_DIFFICULT, interfering=0.0),
    "all together": replace(_DIFFICULT, saturation=True, busy=0.8, node_given=False, invoker_logs=True),
}


def import_history(history: History, directory: Path) -> None:
    """Write a history to files, and import them into a store in the same directory."""
    for kind in ("activations", "placements", "windows"):
        csv.write_csv(getattr(history, kind), directory / f"{kind}.csv")
        run_command(directory, "import", kind, str(directory / f"{kind}.csv"), "--cluster", "simulated")
    if history.invoker_log:
        (directory / "invoker.log").write_text("\n".join(history.invoker_log) + "\n")
        run_command(directory, "import", "invoker-logs", str(directory / "invoker.log"), "--cluster", "simulated")


def learn_pairs(history: History, directory: Path) -> pd.DataFrame:
    """Import a history, train a model, and return the pair table as the commands print it."""
    import_history(history, directory)
    run_command(directory, "learn")
    return _read_pairs(directory)


def score_history(history: History, pairs: pd.DataFrame) -> Scores:
    """Score the pair table of a simulated history."""
    truth = _label_matrices(history.names, history.slowdown, history.overlaps)
    return score_pairs(pairs, truth, history.windows.to_pandas())


def _read_pairs(directory: Path) -> pd.DataFrame:
    pairs = pd.read_csv(io.StringIO(run_command(directory, "interference", "-o", "csv")))
    return pairs[pairs["node_type"].isna()]


def _label_matrices(names: Sequence[str], slowdown: Floats, overlaps: Floats) -> pd.DataFrame:
    """Build a truth table from matrices of shape (n_victims, len(names))."""
    pairs = pd.MultiIndex.from_product([names[: len(slowdown)], names], names=PAIR).to_frame(index=False)
    return label_simulated(pairs.assign(slowdown=slowdown.ravel(), has_met=overlaps.ravel() >= _MIN_OVERLAPS), names)


def _estimate_usage(activations: pd.DataFrame) -> pd.DataFrame:
    """Without measured usage, the heaviest function is the one that runs longest."""
    function = activations["function"]
    return activations.assign(workload=function, pod=function, cpu_cores=activations["end"] - activations["start"])


def _measure_recording(directory: Path) -> Scores:
    recorded = recording.load_recording(directory=directory)
    with tempfile.TemporaryDirectory() as home, replay(recorded, Path(home)) as config:
        collect_and_learn(recorded, load_settings(config))
        pairs = _read_pairs(config.parent)
    activations = pd.DataFrame(recorded.activations)
    functions = {name.rpartition("/")[2]: name for name in recorded.manifest["functions"]}
    activations = activations.assign(function=activations["name"].map(functions), node="")
    truth = label_measured(pd.DataFrame(recorded.measured))
    return score_pairs(pairs, truth, _estimate_usage(activations))


def _measure_two_invokers() -> Scores:
    """The truth has no intervals, and its sizes are rough."""
    recorded = RECORDINGS / "two-invokers"
    with tempfile.TemporaryDirectory() as home:
        directory = Path(home)
        for kind in ("activations", "windows"):
            path = directory / f"{kind}.csv"
            path.write_bytes(lzma.decompress((recorded / f"{kind}.csv.xz").read_bytes()))
            run_command(directory, "import", kind, str(path), "--cluster", "recorded")
        run_command(directory, "learn")
        pairs = _read_pairs(directory)
    measured = pd.read_csv(recorded / "truth.csv")
    truth = label_measured(measured.assign(low=measured["slowdown"]))
    return score_pairs(pairs, truth, _estimate_usage(pd.read_csv(recorded / "activations.csv.xz")))


def _measure_conditions(conditions: Conditions, seed: int) -> Scores:
    history = simulate(seed, conditions)
    with tempfile.TemporaryDirectory() as directory:
        return score_history(history, learn_pairs(history, Path(directory)))


def _measure_functionsim(seed: int, **conditions: bool) -> Scores:
    activations, slowdown, overlaps = functionsim.simulate(seed, 20_000, **conditions)
    pairs = FunctionInterferenceModel().fit(activations).pairs_
    return score_pairs(pairs, _label_matrices(functionsim.NAMES, slowdown, overlaps), _estimate_usage(activations))


def _measure_cosim(seed: int) -> Scores:
    """The simulator does not count overlaps, so every pair is a target, even if it never met."""
    world = cosim.draw_world(seed)
    runs = cosim.simulate(world, 20_000)
    names = [f"guest/f{code}" for code in range(cosim.FUNCTIONS)]
    nodes = runs["node"].astype(int)
    origin = pd.Timestamp("2026-01-05", tz="UTC")
    activations = pd.DataFrame(
        {
            "activation_id": runs.index.astype(str),
            "function": np.take(names, runs["function"].astype(int)),
            "node": nodes.astype(str),
            "node_type": cosim.NODE_TYPES[nodes].astype(str),
            "start": origin + pd.to_timedelta(runs["start"], unit="s"),
            "end": origin + pd.to_timedelta(runs["end"], unit="s"),
            "init_ms": 1000 * runs["init"].where(runs["init"] > 0),
        }
    )
    truth = _label_matrices(names, world.slowdown, np.full_like(world.slowdown, np.inf))
    return score_pairs(FunctionInterferenceModel().fit(activations).pairs_, truth, _estimate_usage(activations))


ROWS: Final = (
    ScorecardRow("functions, recorded: nine programs", partial(_measure_recording, OWN_INPUTS / "nine_functions")),
    ScorecardRow("functions, recorded: OpenWhisk", partial(_measure_recording, recording.DIRECTORY)),
    ScorecardRow("functions, recorded: two invokers", _measure_two_invokers),
    *(
        ScorecardRow(f"functions: {name}", partial(_measure_conditions, conditions), SEEDS)
        for name, conditions in CONDITIONS.items()
    ),
    ScorecardRow("functions: functionsim, workflows", partial(_measure_functionsim, workflows=True), SEEDS),
    ScorecardRow("functions: functionsim, full nodes", partial(_measure_functionsim, full_nodes=True), SEEDS),
    ScorecardRow("functions: cosim", _measure_cosim, SEEDS),
)
