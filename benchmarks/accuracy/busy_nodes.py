"""The rows for large, busy nodes, and for very large slowdowns."""

from functools import partial
from typing import Final

import numpy as np
import pandas as pd

from benchmarks.accuracy.scoring import (
    PAIR,
    SEEDS,
    Best,
    Score,
    ScorecardRow,
    Scores,
    label_simulated,
    read_accusations,
    score_pairs,
    score_share,
)
from benchmarks.accuracy.services import MIN_SHARED_MINUTES, score_simulation
from colocation_advisor import Result, analyze
from testbed.simulation import extremes
from testbed.simulation.independent import clustersim

_HOT_SEEDS: Final = (9104, 9105, 9106)
_simulate = partial(clustersim.simulate, nodes=10, days=1, step=300)


def _measure_busy(heat: float, seed: int) -> Scores:
    simulation = _simulate(seed, isolated=False, heat=heat)
    result = analyze(simulation.windows)
    measured = simulation.services.query("measured")
    scores = _score_victims(result, simulation.pairs, simulation.services)
    with_latency = _score_victims(result, simulation.pairs, measured)
    scores |= {f"{name} with latency": with_latency[name] for name in ("precision", "recall")}
    return scores | _score_account(result, simulation.pairs, measured)


def _score_victims(result: Result, pairs: pd.DataFrame, victims: pd.DataFrame) -> Scores:
    """The simulator has no truth for batch work as a victim, or for the replicas of one service."""
    pairs = pairs.assign(has_met=pairs["shared_minutes"] >= MIN_SHARED_MINUTES)
    truth = label_simulated(pairs, sorted(result.windows["workload"].unique()))
    truth = truth[truth["victim"].isin(victims.index) & (truth["victim"] != truth["aggressor"])]
    return score_pairs(result.verdicts, truth, result.windows, read_accusations(result.to_dict()))


def _read_charges(result: Result) -> pd.DataFrame:
    accounts = (result.to_dict()["lost_time"] or {}).get("victims", {})
    rows = [(victim, *item) for victim, account in accounts.items() for item in account["aggressors"].items()]
    return pd.DataFrame(rows, columns=[*PAIR, "charged_s"]).astype({"charged_s": float})


def _score_account(result: Result, pairs: pd.DataFrame, victims: pd.DataFrame) -> Scores:
    """The true losses of the pairs overlap, so they are scaled to each victim's true total."""
    pairs = pairs.merge(_read_charges(result), "outer", PAIR).fillna(0.0)
    pairs = pairs[pairs["victim"].isin(victims.index) & (pairs["victim"] != pairs["aggressor"])]
    share = pairs["lost_s"] / pairs.groupby("victim")["lost_s"].transform("sum")
    due_s = share * pairs["victim"].map(victims["lost_s"])
    right_s = pairs["charged_s"].clip(upper=due_s).sum()
    totals = pairs.groupby("aggressor")[["charged_s", "lost_s"]].sum()
    costliest = totals["lost_s"].nlargest(3).index.to_series()
    named = totals.query("charged_s > 0")["charged_s"].nlargest(3)
    heaviest = result.windows.groupby("workload", observed=True)["cpu_cores"].sum().nlargest(3)
    return {
        "costliest three named": score_share(costliest.isin(named.index)),
        "costliest three named by CPU usage": score_share(costliest.isin(heaviest.index), Best.UNCHECKED),
        "time charged rightly": Score(right_s / due_s.sum(), Best.HIGH),
        "time charged wrongly": Score((pairs["charged_s"].sum() - right_s) / due_s.sum(), Best.LOW),
    }


def _measure_isolated(slow_share: float, seed: int) -> Scores:
    """No pod affects another, but each host is 10 to 60 % slower in a share of its hours."""
    windows, pairs, services = _simulate(seed, isolated=True)
    rng = np.random.default_rng(seed)
    period = windows.groupby([windows["node"], windows["time"] // 3_600_000], observed=True).ngroup()
    slowdown = rng.uniform(0.1, 0.6, period.nunique())
    slowdown *= rng.random(len(slowdown)) < slow_share
    for column in ("latency_sum_s", "cpu_cores"):
        windows[column] *= 1 + slowdown[period]
    result = analyze(windows)
    charged = _read_charges(result)["charged_s"].sum() / services.query("measured")["total_s"].sum()
    return score_simulation(result, pairs) | {"% of request time charged": Score(100 * charged, Best.LOW)}


def _measure_saturation(seed: int) -> Scores:
    factors = pd.Series(extremes.SATURATED)
    truth = pd.DataFrame({"victim": factors.index, "aggressor": extremes.HOG, "slowdown": factors - 1})
    return score_simulation(analyze(extremes.simulate_saturation(seed)), truth.assign(shared_minutes=120))


def _measure_brief_throttling(seed: int) -> Scores:
    scores = {}
    for label, minutes in (("78 minutes", 78), ("two days", 2880)):
        causes = analyze(extremes.simulate_brief_throttling(seed, minutes)).other_causes
        scores[f"limits of 10 found in {label}"] = Score(causes["cause"].eq("cpu_limit").sum(), Best.HIGH)
    return scores


ROWS: Final = (
    ScorecardRow("busy nodes: clustersim, mixed", partial(_measure_busy, 1.0), SEEDS),
    ScorecardRow("busy nodes: clustersim, hot", partial(_measure_busy, 1.3), _HOT_SEEDS),
    ScorecardRow("busy nodes: clustersim, isolated", partial(_measure_isolated, 0.0), SEEDS),
    ScorecardRow("busy nodes: clustersim, slow hosts", partial(_measure_isolated, 1 / 6), SEEDS),
    ScorecardRow("extremes: saturated queue", _measure_saturation, SEEDS),
    ScorecardRow("extremes: brief throttling", _measure_brief_throttling, SEEDS),
)
