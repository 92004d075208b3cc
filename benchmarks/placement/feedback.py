"""The latency gained by placing activations with learned slowdowns, and the stability of the model under feedback."""

from collections.abc import Sequence

import numpy as np

from benchmarks.interference.methods import predict_row_and_column
from benchmarks.interference.metrics import Floats
from benchmarks.reporting import Figure
from benchmarks.simulation import cluster
from benchmarks.simulation.design_matrices import build_designs, learn_pair_table, naive_ratio
from featurestore.functions.pairs.classify import PairTable
from featurestore.records.verdicts import Verdict

#: A lightly loaded cluster, so that placement has a choice of nodes.
SCENARIO = cluster.ScenarioConfig(activations=20_000, busy=1.2)
#: The typical slowdown of an interfering pair. Uncertain pairs get this value times their probability.
_TYPICAL_SLOWDOWN = 0.25
#: Scenarios in which even the true slowdowns gain less than this are excluded from the worst seed.
_MIN_GAIN = 0.01
_GOAL = 0.85


def expected_slowdowns(table: PairTable, functions: int) -> Floats:
    """Return the slowdowns [F, F] to use for placement.

    Pairs that probably interfere get their estimate. Other pairs get the typical slowdown times their probability.
    """
    p = np.nan_to_num(table.probability)
    expected: Floats = np.where(p >= 0.5, np.nan_to_num(table.slowdown), _TYPICAL_SLOWDOWN * p)
    return expected.reshape(functions, functions)


def measure_tail_latencies(seed: int, loads: int = 3) -> dict[str, float]:
    """Return the 95th percentile of latency for each placement method, averaged over several new loads.

    Latency is the waiting and running time divided by the activation's work. ``least loaded`` ignores interference.
    The other methods share one policy that weighs node speed, load and slowdowns, and differ in the slowdowns they
    assume: none (``nothing``), a baseline from `benchmarks.interference.methods`, the learned ones (``ours``), or the
    true ones (``truth``).
    """
    scenario = cluster.draw_scenario(seed, SCENARIO)
    functions = scenario.setting.functions
    records = cluster.run(scenario)
    learned = learn_pair_table(records, scenario.node_type, functions, scenario.profile)
    ratio = np.stack([naive_ratio(design) for design in build_designs(records, scenario.node_type, functions)])
    assumptions = {
        "nothing": np.zeros((functions, functions)),
        "constant": np.full((functions, functions), _TYPICAL_SLOWDOWN * scenario.setting.interfering),
        "naive": np.maximum(np.nan_to_num(ratio, nan=1.0) - 1.0, 0.0),
        "row+column": _TYPICAL_SLOWDOWN * predict_row_and_column(learned, functions).reshape(functions, functions),
        "ours": expected_slowdowns(learned, functions),
        "truth": scenario.slowdown,
    }
    advised = cluster.with_advised_placement(scenario)
    latencies = {"least loaded": np.mean([_p95(cluster.run(scenario, repeat=load + 1)) for load in range(loads)])}
    for name, slowdowns in assumptions.items():
        latencies[name] = np.mean([_p95(cluster.run(advised, slowdowns, repeat=load + 1)) for load in range(loads)])
    return {name: float(value) for name, value in latencies.items()}


def measure_latency_gain(seeds: Sequence[int]) -> list[Figure]:
    """Return the latency gain from the learned slowdowns as a fraction of the gain from the true ones.

    The main figure averages the relative gains of the scenarios. A ratio of summed latencies is reported too, but one
    saturated cluster can dominate it, because its tail latency is ten times higher and very noisy.
    """
    results = [measure_tail_latencies(seed) for seed in seeds]
    least_loaded, nothing, ours, truth = (
        np.array([result[name] for result in results]) for name in ("least loaded", "nothing", "ours", "truth")
    )
    gain = {name: 1 - np.array([result[name] for result in results]) / least_loaded for name in results[0]}
    has_gain = gain["truth"] >= _MIN_GAIN
    shares = gain["ours"][has_gain] / gain["truth"][has_gain]
    share = float(gain["ours"].mean() / gain["truth"].mean())
    summed = float((least_loaded - ours).sum() / (least_loaded - truth).sum())
    over_uninformed = float((1 - ours / nothing).mean() / (1 - truth / nothing).mean())
    note = (
        f"p95 is {gain['ours'].mean():.1%} lower, or {gain['truth'].mean():.1%} with true slowdowns; worst seed "
        f"{gain['ours'].min():.1%}; {np.sum(~has_gain)} scenarios with a possible gain below {_MIN_GAIN:.0%}"
    )
    rows = {name: float(values.mean() / gain["truth"].mean()) for name, values in gain.items()}
    references = {"aim": 0.90, "worst seed": float(shares.min())}
    references |= {name: rows[name] for name in ("naive", "constant", "row+column", "nothing")}
    return [
        Figure(
            "fraction of the possible gain over least loaded",
            share,
            "",
            rows["naive"],
            goal=f">= {_GOAL}, aim 0.90",
            met=share >= max(_GOAL, rows["naive"]),
            note=note,
            references=references,
        ),
        Figure("the same fraction from summed latencies, which one saturated cluster can dominate", summed, ""),
        Figure(
            "fraction of the possible gain over the same policy without slowdowns",
            over_uninformed,
            "",
            note=f"true slowdowns lower p95 by {float((1 - truth / nothing).mean()):.1%}",
        ),
    ]


def measure_stability(seeds: Sequence[int], rounds: int = 4) -> Figure:
    """Return the fraction of confidently detected pairs that remain detected when placement avoids them.

    Each round places new load with the current estimates, then retrains on the whole history.
    """
    retained, new_overlaps = [], []
    for seed in seeds:
        scenario = cluster.draw_scenario(seed, SCENARIO)
        functions, advised = scenario.setting.functions, cluster.with_advised_placement(scenario)
        history = cluster.run(scenario)
        table = learn_pair_table(history, scenario.node_type, functions, scenario.profile)
        confident = scenario.interferes[table.victim, table.aggressor] & (np.array(table.verdict) == Verdict.FOUND)
        initial_overlaps = table.effective_overlaps
        for number in range(1, rounds + 1):
            before = table.effective_overlaps
            history = cluster.concatenate_records(
                history, cluster.run(advised, expected_slowdowns(table, functions), repeat=number)
            )
            table = learn_pair_table(history, scenario.node_type, functions, scenario.profile)
        retained.append(float((np.nan_to_num(table.probability)[confident] >= 0.5).mean()))
        new_overlaps.append(
            float((table.effective_overlaps - before)[confident].sum() / max(initial_overlaps[confident].sum(), 1e-9))
        )
    value = float(np.mean(retained))
    note = f"worst {min(retained):.2f}; the last round adds {np.mean(new_overlaps):.0%} of their initial overlaps"
    name = f"pairs still detected after {rounds} rounds of advised placement, {len(seeds)} scenarios"
    return Figure(name, value, "", goal=">= 0.95", met=value >= 0.95, note=note)


def _p95(records: cluster.Records) -> float:
    return float(np.quantile((records.end - records.start + records.wait) / records.work, 0.95))
