"""Accuracy of each function's dominant resource, as it follows from measured usage."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray
from scipy import special
from sklearn.metrics import f1_score

from benchmarks.interference.metrics import Floats
from benchmarks.reporting import Figure
from interference.profiles import function_profiles
from testbed.simulation import cluster

_CLASSES = np.array([*function_profiles.RESOURCES, "mixed"])
#: The "informed" method samples this many functions from the simulator, and tries these weights for "mixed".
_PRIOR_SAMPLES = 40_000
_MIXED_WEIGHTS = (0.5, 1.0, 1.5, 2.0, 3.0, 5.0)


def measure_accuracy(scenarios: Sequence[cluster.Scenario]) -> Figure:
    """Return the macro-F1 of the dominant resource.

    The simulator gives each measured share a persistent error of 15 %. There are three reference methods. ``naive``
    picks the largest share and never "mixed". ``constant`` picks the majority class. ``informed`` knows the
    distributions of demands and errors, and picks the most likely class with the best weight for "mixed" in
    hindsight, so it is close to an upper bound.
    """
    truth = [_classify(scenario.demand) for scenario in scenarios]
    measured_labels = [_classify(scenario.profile) for scenario in scenarios]
    rows = {"naive": [_CLASSES[scenario.profile.argmax(axis=1)] for scenario in scenarios]}
    rows["constant"] = [np.full(len(labels), _majority_class(labels)) for labels in truth]
    probabilities = _class_probabilities(scenarios)
    informed = [
        [_most_likely_class(probability, weight) for probability in probabilities] for weight in _MIXED_WEIGHTS
    ]
    rows["informed"] = max(informed, key=lambda names: float(np.mean(_macro_f1(truth, names))))
    measured = _macro_f1(truth, measured_labels)
    references = {"aim": 0.95, "worst seed": min(measured)}
    references |= {name: float(np.mean(_macro_f1(truth, names))) for name, names in rows.items()}
    value, naive = float(np.mean(measured)), references["naive"]
    wrong = np.concatenate(truth) != np.concatenate(measured_labels)
    mixed = (np.concatenate(truth) == "mixed") != (np.concatenate(measured_labels) == "mixed")
    note = f"{wrong.sum()} of {len(wrong)} functions misclassified, {mixed.sum()} of them to or from mixed"
    name = "macro-F1 of the dominant class"
    return Figure(name, value, "", naive, goal=">= 0.95", met=value >= 0.95, note=note, references=references)


def _classify(shares: Floats) -> NDArray[np.str_]:
    return np.array([function_profiles.find_dominant_resource(row) for row in shares])


def _majority_class(names: NDArray[np.str_]) -> str:
    present, counts = np.unique(names, return_counts=True)
    return str(present[np.argmax(counts)])


def _macro_f1(truth: Sequence[NDArray[np.str_]], names: Sequence[NDArray[np.str_]]) -> list[float]:
    return [
        float(f1_score(expected, predicted, average="macro", zero_division=0))
        for expected, predicted in zip(truth, names, strict=True)
    ]


def _class_probabilities(scenarios: Sequence[cluster.Scenario]) -> list[Floats]:
    """Return, for each scenario, the class probabilities [F, 5] conditional on the measured shares."""
    first = cluster.draw_scenario(1, cluster.ScenarioConfig(functions=400, nodes=8)).demand
    others = [
        cluster.draw_scenario(seed, cluster.ScenarioConfig(functions=400)).demand
        for seed in range(2, _PRIOR_SAMPLES // 400 + 1)
    ]
    demand = np.concatenate([first, *others])
    labels = _classify(demand)
    probabilities = []
    for scenario in scenarios:
        log_error = np.log(scenario.profile)[:, None] - np.log(demand + cluster.PROFILE_LEAST)
        probability = special.softmax(-0.5 * np.square(log_error / cluster.PROFILE_ERROR).sum(axis=2), axis=1)
        probabilities.append(np.stack([probability[:, labels == name].sum(axis=1) for name in _CLASSES], axis=1))
    return probabilities


def _most_likely_class(probability: Floats, weight: float) -> NDArray[np.str_]:
    labels: NDArray[np.str_] = _CLASSES[np.argmax(probability * np.where(_CLASSES == "mixed", weight, 1.0), axis=1)]
    return labels
