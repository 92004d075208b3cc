"""How often the window model is right in the situations of `benchmarks.simulation.situations`."""

from datetime import UTC, datetime

import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from benchmarks.reporting import Figure
from benchmarks.simulation.situations import SITUATIONS, START_S, WINDOW_S, Situation, simulate_situation
from featurestore.verdicts import Verdict
from featurestore.windows.analysis import analyze_windows
from featurestore.windows.breakdown import Question

_FIRST_SEED = 101


def run(scale: float = 1.0) -> list[Figure]:
    """Score five clusters in each situation. The scale changes their number."""
    seeds = range(_FIRST_SEED, _FIRST_SEED + max(round(5 * scale), 1))
    counts = {
        name: pd.DataFrame(_count(simulate_situation(name, seed)) for seed in seeds).mean() for name in SITUATIONS
    }
    figures = []

    def add(name: str, value: float, *, at_least: float | None = None, at_most: float | None = None) -> None:
        goal = f">= {at_least}" if at_least else f"<= {at_most}" if at_most else ""
        met = bool(value >= (at_least or 0) and value <= (at_most or value)) if goal else None
        figures.append(Figure(name, float(value), "", goal=goal, met=met))

    for name, each in counts.items():
        add(f"{name}: false pairs per cluster", each["false"], at_most=3 if name == "overcommitted" else 1)
        add(f"{name}: share of true pairs cleared", each["cleared"] / each["true"], at_most=0.02)
        if each["nodes"]:
            add(f"{name}: precision of nodes", each["right_nodes"] / each["reported_nodes"], at_least=0.9)
            add(f"{name}: recall of nodes", each["right_nodes"] / each["nodes"], at_least=0.9)
        elif each["targets"]:
            add(f"{name}: found", each["found"] / each["targets"], at_least={"tail": 0.8}.get(name))
            add(f"{name}: found or suspected", each["named"] / each["targets"], at_least={"steady": 0.7}.get(name))
    add("steady: false suspects per cluster", counts["steady"]["false_suspects"], at_most=2)
    add("incident: the culprit is the first suspect", counts["incident"]["first_suspect"], at_least=0.8)
    return figures


def _count(truth: Situation) -> dict[str, float]:
    analysis = analyze_windows(truth.windows)
    verdict = analysis.pairs.to_pandas().set_index(["victim", "aggressor"])["verdict"]
    is_true, is_target = (
        verdict.index.isin(list(pairs)) if pairs else False for pairs in (truth.slowdowns, truth.targets)
    )
    causes = analysis.node_causes.to_pandas().query("cause != 'slow_replica'")
    causes = causes[~causes["node"].isin(truth.borderline_nodes)]
    return {
        "true": len(truth.slowdowns),
        "targets": len(truth.targets),
        "found": (is_target & (verdict == Verdict.FOUND)).sum(),
        "named": (is_target & verdict.isin([Verdict.FOUND, Verdict.SUSPECTED])).sum(),
        "cleared": (is_true & (verdict == Verdict.CLEARED)).sum(),
        "false": (~is_true & (verdict == Verdict.FOUND)).sum(),
        "false_suspects": (~is_true & (verdict == Verdict.SUSPECTED)).sum(),
        "nodes": len(truth.nodes),
        "reported_nodes": len(causes),
        "right_nodes": causes["node"].map(truth.nodes).eq(causes["cause"]).sum(),
        "first_suspect": truth.incident != (0, 0) and _names_culprit(truth),
    }


def _names_culprit(truth: Situation) -> bool:
    """Ask why the victim was slow during the incident, with the six hours before it as the reference."""
    [(victim, culprit)] = truth.targets
    first, last = truth.incident
    start, since, until = (
        datetime.fromtimestamp(START_S + WINDOW_S * at, UTC) for at in (first - 72, first, last + 1)
    )
    windows = truth.windows.filter((pc.field("time") >= pa.scalar(start)) & (pc.field("time") < pa.scalar(until)))
    breakdown = analyze_windows(windows, question=Question(victim, since)).breakdown
    return breakdown is not None and [suspect.workload for suspect in breakdown.suspects[:1]] == [culprit]
