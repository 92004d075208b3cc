"""Score the plan and the webhook by the request time that they win back. All latency here is simulated.

Each case takes about three CPU minutes. ``COLOCATION_GAIN_CASES`` names other cases, separated by commas; see
`benchmarks.gain.world`. Develop with the seeds 1 to 5, never with those of `CASES`. If ``COLOCATION_OUTPUT`` is set,
the trained models are kept there and used again, so empty it after a change to an estimator.
"""

import os
import pickle
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import numpy as np
import pandas as pd

from benchmarks.gain import advisor
from benchmarks.gain.world import Change, Outcome, World
from benchmarks.reporting import Figure
from featurestore.records.finding_parts import Action, ActionKind

CASES: Final = (
    "kube-hot-401",
    "kube-mixed-402",
    "even-hot-403",
    "even-mixed-404",
    "stock-hot-405",
    "stock-mixed-406",
    "kube-hot-407-light",
)


def run(scale: float) -> list[Figure]:
    """Score each case, and summarise them. A `scale` below 1 takes fewer cases."""
    cases = os.environ.get("COLOCATION_GAIN_CASES", ",".join(CASES)).split(",")
    rows = {}
    for case in cases[: max(round(scale * len(cases)), 1)]:
        rows[case] = score_case(*prepare(case))
        print(case, {name: round(float(value), 3) for name, value in rows[case].items()}, flush=True)
    return list(summarise(pd.DataFrame(rows).T))


def prepare(case: str) -> tuple[World, advisor.Model]:
    """Simulate the first day of a case, and train on it."""
    directory = os.environ.get("COLOCATION_OUTPUT")
    path = Path(directory, f"{case}.pickle") if directory else None
    if path and path.exists():
        world, model = pickle.loads(path.read_bytes())
        return world, model
    world = World(case)
    model = advisor.train(world)
    if path:
        path.write_bytes(pickle.dumps((world, model)))
    return world, model


def score_case(world: World, model: advisor.Model) -> dict[str, float]:
    """Apply the whole plan with and without the consent of all batch work and queue workers, and the webhook."""
    nothing = world.measure(Change(), draws=4)
    with_plain_nodes: dict[tuple[float, ...], Outcome] = {(): nothing}
    scores: dict[str, float] = {}
    for prefix, has_consent in (("", True), ("no consent: ", False)):
        findings, cpu_s = advisor.make_plan(world, model, has_consent=has_consent)
        change = advisor.translate(world, findings.plan)
        nodes = tuple(change.nodes)
        if nodes not in with_plain_nodes:
            with_plain_nodes[nodes] = world.measure(Change(nodes=change.nodes))
        outcome = with_plain_nodes[nodes] if change == Change(nodes=change.nodes) else world.measure(change)
        figures = _compare(outcome, nothing, findings.plan) | {
            "over plain nodes": outcome.lost_h / with_plain_nodes[nodes].lost_h,
            "new nodes": len(nodes),
            "CPU seconds": cpu_s,
            "unfinished": any(action.kind is ActionKind.PLAN_AGAIN for action in findings.plan),
        }
        if has_consent:
            if nodes:
                outcome = world.measure(advisor.translate(world, findings.plan, adds_nodes=False))
            figures["gain without new nodes"] = 1 - outcome.lost_h / nothing.lost_h
        scores |= {prefix + name: value for name, value in figures.items()}
    webhook = world.measure(Change(webhook=advisor.Webhook(world, model.snapshot)), draws=2)
    return scores | {"webhook's gain": 1 - webhook.lost_h / nothing.lost_h}


def _compare(outcome: Outcome, nothing: Outcome, plan: Sequence[Action]) -> dict[str, float]:
    """The product can predict a gain only for the services that report their latency."""
    true_s = 3600 * (nothing.measured_lost_h - outcome.measured_lost_h)
    actions = [action for action in plan if action.changes and action.gain_s_per_day]
    ranges = [action.options[0].gain_range_s_per_day or (action.options[0].gain_s_per_day,) * 2 for action in actions]
    low_s, high_s = np.reshape(np.array(ranges, float), (-1, 2)).sum(axis=0)
    return {
        "gain": 1 - outcome.lost_h / nothing.lost_h,
        "predicted over true": sum(action.gain_s_per_day or 0.0 for action in actions) / true_s if true_s else np.nan,
        "in range": low_s <= true_s <= high_s,
        "batch throughput": outcome.batch_work / nothing.batch_work - 1,
        "queue throughput": outcome.queue_work / nothing.queue_work - 1,
        "more Pending": outcome.pending_share - nothing.pending_share,
        "worst service": (outcome.by_service / nothing.by_service).max() - 1,
        "restarts": outcome.restarts,
    }


def summarise(table: pd.DataFrame) -> Iterator[Figure]:
    """Yield the figures of a table of `score_case`. Means leave out the light cases, where a pool gains little."""
    table = table.astype(float)
    usual = table[~table.index.str.endswith("light")]

    def of_both(name: str) -> "pd.Series[float]":
        return pd.Series([*table[name], *table[f"no consent: {name}"]], dtype=float)

    yield _limit("Loss over that with as many plain nodes, mean", usual["over plain nodes"].mean(), highest=0.75)
    yield _limit("The same, worst", table["over plain nodes"].max(), highest=1.1)
    yield Figure("Share of the lost time won back, mean", usual["gain"].mean(), "")
    yield Figure("New nodes, mean", usual["new nodes"].mean(), "")
    yield _limit("Share won back without a new node, mean", usual["gain without new nodes"].mean(), lowest=0.25)
    yield _limit("Predicted over true gain, median", table["predicted over true"].median(), 0.5, 1.5)
    yield Figure("Share of the plans whose true gain is in the stated range", of_both("in range").mean(), "")
    yield _limit("Change in batch throughput, mean", usual["batch throughput"].mean(), lowest=-0.25)
    yield Figure("Change in the queue workers' throughput, mean", usual["queue throughput"].mean(), "")
    worst = table["no consent: over plain nodes"].max()
    yield _limit("Without consent: loss over that with as many plain nodes, worst", worst, highest=1.1)
    yield _limit("Without consent: share won back, mean", usual["no consent: gain"].mean(), lowest=0.25)
    yield _limit("The webhook's gain, mean", table["webhook's gain"].mean(), lowest=-0.03)
    yield _limit("The same, worst", table["webhook's gain"].min(), lowest=-0.15)
    yield _limit("Further share of Pending pods, worst", of_both("more Pending").max(), highest=0.02)
    yield _limit("Rise in a service's latency, worst", of_both("worst service").max(), highest=0.15)
    yield _limit("Plans that ran out of rollouts", of_both("unfinished").sum(), highest=0)
    yield Figure("Restarted pods, most", of_both("restarts").max(), "")
    yield Figure("CPU time of a plan, most", of_both("CPU seconds").max(), "s")


def _limit(name: str, value: float, lowest: float = -np.inf, highest: float = np.inf) -> Figure:
    bounds = [
        f"{words} {bound:g}" for words, bound in (("at least", lowest), ("at most", highest)) if np.isfinite(bound)
    ]
    return Figure(name, value, "", goal=", ".join(bounds), met=bool(lowest <= value <= highest))
