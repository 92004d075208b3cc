"""What the rules of the window model contribute: switch each off in turn, and score the same clusters again.

The clusters are the demo's recording, a simulated day with many confounders, a short simulated recording, and four of
the situations. Guards against faulty input are left out, because these clusters have none. Tests cover those.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple
from unittest import mock

import numpy as np
import pandas as pd
import pyarrow as pa

from benchmarks.reporting import Figure
from benchmarks.simulation.services import SHORT_RECORDING, Scenario, simulate_services
from benchmarks.simulation.situations import simulate_situation
from colocation_advisor.demo import service_scan
from featurestore.records.verdicts import Verdict
from featurestore.windows.analysis import analyze_windows, fit_slice, pool_slices
from featurestore.windows.latency.prior import MIN_EFFECT, default_prior
from featurestore.windows.pooling.slices import SliceEstimates

#: For each rule of the regressions, a name in `featurestore.windows` and the value that switches it off.
FIT_RULES: Mapping[str, tuple[str, object]] = {
    "curvature": ("panel.exposure.CURVATURE", 1.0),
    "skew": ("latency.comparisons.measure_skew", np.zeros_like),
    "a service's own CPU inflation": ("load.cpu_inflation._CORRELATIONS", (2.0, 3.0)),
    "the node's CPU inflation": ("load.cpu_inflation._MIN_NODE_INFLATION", np.inf),
    "the wide placebo": ("latency.design._WIDE_PLACEBO_SD", 0.1),
    "the narrow placebo": ("latency.design._NARROW_PLACEBO_SD", 0.1),
    "outlier weights in the levels": ("latency.comparisons._HUBER_LEVELS", np.inf),
    "extra neighbours in the joint fit": ("latency.regression._MIN_JOINT_NEIGHBOURS", 1),
    "inflation as a sign of a slow node": ("load.node_causes._MIN_INFLATION", np.inf),
    "the crowding covariate": ("load.node_causes._DOMINANT_SHARES", (-2.0, -1.0)),
    "dropping slow periods": ("cluster_fit._without_slow_nodes", lambda panel, signal, slow_nodes: signal),
    "other services as controls": ("latency.shared_slowness._MAX_PEERS", 0),
    "the delay of usage": ("panel.panel._MAX_DELAY_S", 0.0),
}
#: The same for the rules that apply to the results of the regressions.
VERDICT_RULES: Mapping[str, tuple[str, object]] = {
    "the learned prior": (
        "pooling.estimator.fit_prior",
        lambda victim, neighbours, likelihood: default_prior(neighbours),
    ),
    "the sampling correction": ("pooling.estimator._SAMPLING_S", 0.0),
    "the limit for small pods": ("latency.prior._MAX_SLOWDOWN", 1e9),
    "light users": ("pooling.pair_table._LIGHT_USAGE", 0.0),
    "the tail": ("pooling.pair_table._add_tail", lambda mean, tail: mean),
    "the load curve": (
        "pooling.pair_table.add_load",
        lambda pairs, evidence, options: pairs.assign(load_harms=False),
    ),
}
_SITUATIONS = ("slow_nodes", "overcommitted", "log_shipper", "steady")
_FIRST_SEED = 101
_PAIR = ["victim", "aggressor"]


class _Cluster(NamedTuple):
    windows: pa.Table
    slowdowns: "pd.Series[float]"


def run(scale: float = 1.0) -> list[Figure]:
    """Score the model without each rule, and the stability of its sizes. The scale is the number of seeds."""
    recording = service_scan.load_service_recording()
    measured = pd.Series({pair: row["slowdown"] for pair, row in recording.measured.items()})
    recorded = service_scan.scan_recording(recording).windows
    clusters = [_Cluster(recorded, measured)]
    for seed in range(_FIRST_SEED, _FIRST_SEED + max(round(scale), 1)):
        for scenario in (Scenario(duration_s=86_400, window_s=300), SHORT_RECORDING):
            services = simulate_services(replace(scenario, seed=seed))
            clusters.append(_Cluster(services.windows, services.truth.set_index(_PAIR)["slowdown"]))
        for name in _SITUATIONS:
            situation = simulate_situation(name, seed)
            clusters.append(_Cluster(situation.windows, pd.Series(situation.slowdowns)))
    fits = _fit(clusters)
    figures = [_score("all rules", clusters, fits)]
    for rule, (name, value) in {**VERDICT_RULES, **FIT_RULES}.items():
        with mock.patch(f"featurestore.windows.{name}", value):
            changed_fits = _fit(clusters) if rule in FIT_RULES else fits
            figures.append(_score(f"without {rule}", clusters, changed_fits))
    return [*figures, _measure_stability(recorded)]


def _estimate(windows: pa.Table) -> pd.DataFrame:
    pairs: pd.DataFrame = analyze_windows(windows).pairs.to_pandas()
    return pairs.set_index(_PAIR)


def _fit(clusters: Sequence[_Cluster]) -> list[SliceEstimates]:
    return [fit for cluster in clusters if (fit := fit_slice(cluster.windows))]


def _score(name: str, clusters: Sequence[_Cluster], fits: Sequence[SliceEstimates]) -> Figure:
    tables = []
    n_node_causes = 0
    for cluster, fit in zip(clusters, fits, strict=True):
        analysis = pool_slices([fit])
        table = analysis.pairs.to_pandas().set_index(_PAIR)
        tables.append(table.assign(true=cluster.slowdowns))
        n_node_causes += len(analysis.node_causes)
    pairs = pd.concat(tables, ignore_index=True)
    is_true = pairs["true"] >= MIN_EFFECT
    harmful = pairs.loc[is_true, "verdict"]
    harmless = pairs.loc[~is_true, "verdict"]
    found = pairs[is_true & pairs["verdict"].eq(Verdict.FOUND)]
    size_error = (found["slowdown"] / found["true"] - 1).abs()
    scores = {
        "false": harmless.eq(Verdict.FOUND).sum(),
        "false suspects": harmless.eq(Verdict.SUSPECTED).sum(),
        "wrongly cleared": harmful.eq(Verdict.CLEARED).sum(),
        "rightly cleared": harmless.eq(Verdict.CLEARED).sum(),
        "node causes": n_node_causes,
        "size error": size_error.mean(),
        "intervals that hold": found["true"].between(found["low"], found["high"]).mean(),
    }
    return Figure(f"true pairs found, {name}", len(found), "", references=scores)


def _measure_stability(windows: pa.Table) -> Figure:
    pairs = _estimate(windows)
    sizes = pairs.loc[pairs["verdict"] == Verdict.FOUND, "slowdown"]
    rng = np.random.default_rng(_FIRST_SEED)
    changes = []
    for _ in range(20):
        thinned = _estimate(windows.filter(rng.random(len(windows)) >= 0.01))
        changes.append(thinned["slowdown"].reindex(sizes.index) / sizes - 1)
    change = float(pd.concat(changes).abs().quantile(0.95))
    name = "demo: change of a size without 1 % of the rows, 95th percentile"
    return Figure(name, change, "", goal="<= 0.1, aim 0.05", met=change <= 0.1)
