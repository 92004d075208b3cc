"""Measure how often the classes of functions are right, apart for measured and for predicted ones.

A simulated cluster has 300 functions, of which a few get most activations. 15 % are noisy and use more CPU, and 25 %
are sensitive and use more memory. A noisy function slows down a sensitive one by about 60 %, and no other pair
interferes. That link between usage and class is invented, so the predicted classes show what the classifier can do
if such a link exists. The baseline guesses the most frequent class.
"""

from dataclasses import replace

import numpy as np
import pandas as pd

from benchmarks.interference.methods import name_functions, train_model
from benchmarks.reporting import Figure
from featurestore.arrow_conversion import to_frame
from featurestore.schemas import WINDOW_PAIRS
from interference.profiles.interference_profiles import build_interference_profiles
from testbed.simulation import cluster

SEEDS = tuple(range(780_001, 780_006))
_SETTING = cluster.ScenarioConfig(functions=300, activations=60_000, zipf=1.2, hosts=0, policy=cluster.RANDOM)
_SHARES = {"noisy": 0.15, "sensitive": 0.25, "neutral": 0.6}


def draw_cluster(seed: int) -> tuple[cluster.Scenario, pd.Series[str]]:
    """Return a cluster, and the true class of each function by name."""
    rng = np.random.default_rng(seed)
    n = _SETTING.functions
    classes = rng.choice(list(_SHARES), n, p=list(_SHARES.values()))
    pressure = (classes == "noisy") * rng.lognormal(0, 0.2, n)
    sensitivity = (classes == "sensitive") * rng.lognormal(0, 0.2, n)
    slowdown = 0.6 * np.outer(sensitivity, pressure) * rng.lognormal(0, 0.25, (n, n))
    cores = np.where(classes == "noisy", 1.2, 0.3) * rng.lognormal(0, 0.4, n)
    memory = np.where(classes == "sensitive", 600e6, 200e6) * rng.lognormal(0, 0.4, n)
    usage = np.column_stack([cores, memory, *rng.lognormal(13, 1, (2, n))])
    scenario = cluster.draw_scenario(seed, _SETTING)
    scenario = replace(scenario, slowdown=slowdown, interferes=slowdown > 0, profile=usage)
    return scenario, pd.Series(classes, name_functions(scenario))


def run(scale: float = 1.0) -> list[Figure]:
    """Return the figures of all functions of ``5 * scale`` clusters, but at least one."""
    rows = pd.concat(classify_functions(seed) for seed in SEEDS[: max(1, round(len(SEEDS) * scale))])
    is_right = rows["interference_class"].eq(rows["truth"])
    has_class = rows["interference_class"].ne("unknown")
    figures = [
        Figure("functions with a class", has_class.mean(), ""),
        Figure("activations with a class", np.average(has_class, weights=rows["activations"]), ""),
    ]
    for source in ("measured", "predicted"):
        selected = rows["class_source"].eq(source)
        guess = rows["truth"][selected].eq("neutral").mean()
        note = f"{selected.sum():,} of {len(rows):,} functions"
        figures.append(Figure(f"{source} classes that are right", is_right[selected].mean(), "", guess, note=note))
    is_missed = rows["interference_class"][rows["truth"].ne("neutral")].eq("neutral")
    return [*figures, Figure("noisy or sensitive, but called neutral", is_missed.mean(), "", 1.0)]


def classify_functions(seed: int) -> pd.DataFrame:
    """Return the profile of each function in a cluster, with its ``truth`` and its ``activations``."""
    scenario, truth = draw_cluster(seed)
    records = cluster.run(scenario)
    model = train_model(scenario, records)
    profiles, _ = build_interference_profiles(
        model.tables["pairs"], WINDOW_PAIRS.empty_table(), model.tables["functions"], model.details["fits"]
    )
    rows = to_frame(profiles).set_index("workload").reindex(truth.index)
    return rows.assign(truth=truth, activations=np.bincount(records.function, minlength=len(truth)))
