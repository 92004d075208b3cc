"""The rows for public measurements of real programs, each beside its simplest method.

The files are listed in tests/inputs/EXTERNAL.md. The slowdowns of the GPU jobs and the durations of the request spans
are real. The nodes, and the timeline of the GPU jobs, are generated from the seed.
"""

import json
from itertools import combinations, permutations
from pathlib import Path
from typing import Final

import numpy as np
import pandas as pd
from scipy import stats
from sklearn.linear_model import Ridge

from benchmarks.accuracy.scoring import MIN_HARMFUL, PAIR, SEEDS, Best, Score, ScorecardRow, Scores
from benchmarks.reporting import MissingRequirement
from colocation_advisor import FunctionInterferenceModel
from featurestore.array_types import Floats, Ints
from testbed.locations import SHARED
from testbed.simulation.spells import Spell, name_function, schedule_spells

_SPAN_NODES: Final = 3
#: The t-test needs this many runs with and without the neighbour, and has this false discovery rate.
_MIN_RUNS: Final = 30
_FALSE_DISCOVERY: Final = 0.1


def _find_file(name: str) -> Path:
    path = SHARED / "data" / name
    if not path.exists():
        raise MissingRequirement(f"needs data/{name} in COLOCATION_SHARED; see tests/inputs/EXTERNAL.md")
    return path


def _read_gpu_slowdowns() -> Floats:
    """Return the slowdown of each job that uses one GPU by each other, or NaN if the two do not fit together."""
    throughputs = json.loads(_find_file("gpu-pairs/simulation_throughputs.json").read_text())["v100"]
    jobs = [job for job in throughputs if job.endswith(", 1)")]
    slowdown = np.full((len(jobs), len(jobs)), np.nan)
    for (victim, own), (aggressor, other) in permutations(enumerate(jobs), 2):
        if min(throughputs[own][other]) > 0:
            slowdown[victim, aggressor] = throughputs[own]["null"] / throughputs[own][other][0] - 1.0
    return slowdown


def _measure_gpu_jobs(seed: int) -> Scores:
    """Half of the pairs meet once. The simple methods are a plain mean, and a ridge regression on both jobs."""
    rng = np.random.default_rng(seed)
    truth = _read_gpu_slowdowns()
    n = len(truth)
    spells = [Spell(node, {job: 0.0}) for job in range(n) for node in range(2)]
    has_met = np.zeros((n, n), bool)
    for first, second in combinations(range(n), 2):
        if np.isfinite(truth[first, second] + truth[second, first]) and rng.random() < 0.5:
            has_met[first, second] = has_met[second, first] = True
            spells.append(Spell(int(rng.integers(2)), {first: truth[first, second], second: truth[second, first]}))
    model = FunctionInterferenceModel().fit(schedule_spells(spells, rng))

    names = np.array([name_function(job) for job in range(n)])
    sensitivity = model.factors_["sensitivity"].reindex(names).fillna(0.0)
    plain_mean = np.nanmean(np.where(has_met, truth, np.nan), axis=1)
    unmet = np.argwhere(~has_met & np.isfinite(truth))
    predicted = np.nan_to_num(model.predict(pd.DataFrame(names[unmet], columns=PAIR)))
    ridge = Ridge(alpha=3).fit(np.eye(n)[np.argwhere(has_met)].reshape(-1, 2 * n), np.log1p(truth[has_met]))
    by_ridge = np.expm1(ridge.predict(np.eye(n)[unmet].reshape(-1, 2 * n)))

    def rank(estimates: Floats) -> float:
        return float(stats.spearmanr(estimates, np.nanmean(truth, axis=1)).statistic)

    def error(estimates: Floats) -> float:
        return float(np.abs((1.0 + estimates) / (1.0 + truth[tuple(unmet.T)]) - 1.0).mean())

    return {
        "rank of sensitivity": Score(rank(sensitivity.to_numpy()), Best.HIGH),
        "naive rank of sensitivity": Score(rank(plain_mean), Best.UNCHECKED),
        "error of unseen pairs": Score(error(predicted), Best.LOW),
        "naive error of unseen pairs": Score(error(by_ridge), Best.UNCHECKED),
    }


def _measure_request_spans(seed: int) -> Scores:
    """Each run gets a random node, so every found pair is false. The simple method is a t-test."""
    spans = pd.read_csv(_find_file("request-spans/boutique.csv.xz"))
    spans["node"] = np.random.default_rng(seed).integers(_SPAN_NODES, size=len(spans))
    activations = pd.DataFrame(
        {
            "activation_id": spans.index.astype(str),
            "parent_id": spans["parent"].astype("Int64").astype("string"),
            "function": spans["function"],
            "node": spans["node"].astype(str),
            **{name: pd.to_datetime(spans[name], unit="us", utc=True) for name in ("start", "end")},
        }
    )
    pairs = FunctionInterferenceModel().fit(activations).pairs_
    return {
        "false findings": Score(float(pairs["verdict"].eq("found").sum()), Best.LOW),
        "naive false findings": Score(_count_significant_pairs(spans), Best.UNCHECKED),
    }


def _count_significant_pairs(spans: pd.DataFrame) -> int:
    """Compare the runs that started next to another request's run of a neighbour with all other runs."""
    request = spans["parent"].fillna(spans.index.to_series()).to_numpy(np.int64)
    while not np.array_equal(request, request[request]):
        request = request[request]
    node = spans["node"].to_numpy()
    log_duration = np.log(np.maximum(spans["end"] - spans["start"], 1))
    p_values = []
    for victim, aggressor in permutations(spans["function"].unique(), 2):
        own, other = ((spans["function"] == name).to_numpy() for name in (victim, aggressor))
        of_own_request = _count_running(spans, request * _SPAN_NODES + node, other)
        has_neighbour = _count_running(spans, node, other) > of_own_request
        near, far = log_duration[own & has_neighbour], log_duration[own & ~has_neighbour]
        if min(len(near), len(far)) >= _MIN_RUNS:
            test = stats.ttest_ind(near - np.log1p(MIN_HARMFUL), far, equal_var=False, alternative="greater")
            p_values.append(test.pvalue)
    return int(np.sum(stats.false_discovery_control(p_values) <= _FALSE_DISCOVERY))


def _count_running(spans: pd.DataFrame, group: Ints, is_counted: np.ndarray) -> Ints:
    """Return how many of the counted spans of the same group were running at the start of each span."""
    origin = spans["start"].min()
    shift = group * (spans["end"].max() - origin + 1) - origin
    start, end = (spans[name].to_numpy() + shift for name in ("start", "end"))
    begun, ended = (np.searchsorted(np.sort(times[is_counted]), start, "right") for times in (start, end))
    return np.asarray(begun - ended)


ROWS: Final = (
    ScorecardRow("functions, public data: GPU jobs", _measure_gpu_jobs, SEEDS),
    ScorecardRow("functions, public data: request spans", _measure_request_spans, SEEDS),
)
