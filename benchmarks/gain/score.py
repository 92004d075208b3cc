"""Score the plan and the webhook by the request time that they win back. All latency here is simulated.

Each case takes about three CPU minutes. ``COLOCATION_GAIN_CASES`` names other cases, separated by commas; see
`benchmarks.gain.world`. Develop with the seeds 1 to 5, never with the reported ones. If ``COLOCATION_OUTPUT`` is set,
the trained models are kept there and used again, so empty it after a change to an estimator.
``COLOCATION_GAIN_ARMS`` selects among the arms ``consent``, ``no-consent`` (with the former), ``webhook`` and
``second-model``.
"""

import hashlib
import os
import pickle
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
import pandas as pd

from benchmarks.gain import advisor, webhook
from benchmarks.gain.rivals import RIVALS
from benchmarks.gain.world import DAY, Change, Outcome, Run, World
from benchmarks.reporting import Figure
from featurestore.records.actions import Action, ActionKind

CASES: Final = (
    "kube-hot-1001",
    "kube-mixed-1002",
    "even-hot-1003",
    "even-mixed-1004",
    "stock-hot-1005",
    "stock-mixed-1006",
    "kube-hot-1007-light",
    "even-hot-1008-light",
)
PLACEMENT_CASES: Final = tuple(
    f"{layout}-{'hot' if seed % 2 else 'mixed'}-{seed}{variant}"
    for seed in range(14_301, 14_307)
    for layout in ("kube", "even")
    for variant in ("", "-light")
)


def run(scale: float) -> list[Figure]:
    """Score each case, and summarise them. A `scale` below 1 takes fewer cases."""
    arms = os.environ.get("COLOCATION_GAIN_ARMS", "consent,no-consent,webhook,second-model").split(",")
    figures: list[Figure] = []
    if "consent" in arms:
        figures += summarise(_score_cases(CASES, scale, lambda case: score_case(case, arms)))
    if "webhook" in arms:
        figures += _summarise_placement(_score_cases(PLACEMENT_CASES, scale, _score_placement))
    if "second-model" in arms:
        table = _score_cases(PLACEMENT_CASES, scale, lambda case: _score_placement(f"{case}-other"))
        note = f"best rival: {table[list(RIVALS)].mean().max():.2f}"
        figures.append(replace(_limit("Webhook under the second model, mean", table["gain"].mean(), 0.0), note=note))
    return figures


def _score_cases(default: Sequence[str], scale: float, score: Callable[[str], dict[str, float]]) -> pd.DataFrame:
    cases = os.environ.get("COLOCATION_GAIN_CASES", ",".join(default)).split(",")
    rows = {}
    for case in cases[: max(round(scale * len(cases)), 1)]:
        rows[case] = score(case)
        print(case, {name: round(float(value), 3) for name, value in rows[case].items()}, flush=True)
    return pd.DataFrame(rows).T.astype(float)


def _score_placement(case: str) -> dict[str, float]:
    """Compare the webhook and each rival with the default scheduler."""
    world = World(case)
    nothing = world.measure(Change())
    snapshot = webhook.publish(world, train(case, world.history))
    outcome = world.measure(Change(placer=partial(webhook.Webhook, snapshot)), draws=1)
    scores = {
        "gain": 1 - outcome.lost_h / nothing.lost_h,
        "batch throughput": outcome.batch_work / nothing.batch_work - 1,
        "pile": outcome.pile - nothing.pile,
        "zones": outcome.zones - nothing.zones,
        "more Pending": outcome.pending_share - nothing.pending_share,
    }
    for name, rival in RIVALS.items():
        scores[name] = 1 - world.measure(Change(placer=rival), draws=1).lost_h / nothing.lost_h
    return scores


def _summarise_placement(table: pd.DataFrame) -> Iterator[Figure]:
    means = table.mean()
    yield _limit("Webhook: share of the lost time won back, mean", means["gain"], lowest=0.05)
    yield Figure("The same, worst", table["gain"].min(), "")
    yield _limit("Webhook: change in batch throughput, mean", means["batch throughput"], lowest=-0.02)
    yield _limit("Rise in the share of a service's replicas on its fullest node, mean", means["pile"], highest=0.015)
    yield _limit("Change in the number of a service's zones, mean", means["zones"], lowest=-0.02)
    yield Figure("Webhook: further share of Pending pods, worst", table["more Pending"].max(), "")
    for name in RIVALS:
        yield Figure(f"{name}: share won back, mean", means[name], "", note=f"worst {table[name].min():.2f}")


def train(case: str, history: Run) -> advisor.Model:
    """Train on the last day of a run, unless the model for the same case and change has been saved."""
    directory = os.environ.get("COLOCATION_OUTPUT")
    if not directory:
        return advisor.train(history)
    digest = hashlib.sha256(repr((history.end, history.change)).encode()).hexdigest()[:8]
    path = Path(directory, f"{case}-{digest}.pickle")
    if not path.exists():
        path.write_bytes(pickle.dumps(advisor.train(history)))
    model: advisor.Model = pickle.loads(path.read_bytes())
    return model


def score_case(case: str, arms: Collection[str]) -> dict[str, float]:
    """Run some arms. In ``consent``, all batch work and queue workers accept the plan, which is then made again."""
    world = World(case)
    model = train(case, world.history)
    nothing = world.measure(Change())
    scores: dict[str, float] = {}
    if "consent" in arms:
        change, scores = _score_plan(world, model, nothing, has_consent=True)
        later = world.play(change, end=2 * DAY + 60)
        second, _ = advisor.make_plan(later, train(case, later), has_consent=True)
        actions = [each for each in second.plan if each.changes and each.options]
        scores["second plan's nodes"] = sum(each.options[0].nodes for each in actions)
    if "no-consent" in arms:
        _, figures = _score_plan(world, model, nothing, has_consent=False)
        scores |= {f"no consent: {name}": value for name, value in figures.items()}
    return scores


def _score_plan(
    world: World, model: advisor.Model, nothing: Outcome, *, has_consent: bool
) -> tuple[Change, dict[str, float]]:
    """Compare a plan with doing nothing, and with plain nodes that have the same net new CPUs."""
    findings, cpu_s = advisor.make_plan(world.history, model, has_consent=has_consent)
    change = advisor.translate(world, findings.plan)
    net_cores = sum(change.nodes) - world.cores[change.removed].sum()
    net_nodes = net_cores / np.median(world.cores)
    plain = nothing
    if count := int(np.ceil(net_nodes)):
        plain = world.measure(Change(nodes=[net_cores / count] * count))
    outcome = plain if change == Change(nodes=change.nodes) else world.measure(change)
    return change, _compare(outcome, nothing, findings.plan) | {
        "over plain nodes": outcome.lost_h / plain.lost_h,
        "pool nodes": len(change.pool),
        "net new nodes": float(net_nodes),
        "CPU seconds": cpu_s,
        "unfinished": any(action.kind is ActionKind.PLAN_AGAIN for action in findings.plan),
    }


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
    usual = table[~table.index.str.endswith("light")]

    def of_both(name: str) -> pd.Series[float]:
        return pd.Series([*table[name], *table.get(f"no consent: {name}", ())], dtype=float)

    yield _limit("Loss over that with as many plain nodes, mean", usual["over plain nodes"].mean(), highest=0.75)
    yield _limit("The same, worst", table["over plain nodes"].max(), highest=1.1)
    yield Figure("Share of the lost time won back, mean", usual["gain"].mean(), "")
    yield Figure("Net new nodes, mean", usual["net new nodes"].mean(), "")
    without_growth = usual["gain"][usual["net new nodes"] == 0]
    yield Figure("Share won back by the plans without net growth, mean (aim: 0.25)", without_growth.mean(), "")
    yield _limit("Second plans that ask for more nodes", (table["second plan's nodes"] > 0).sum(), highest=1)
    yield _limit("Predicted over true gain, median", table["predicted over true"].median(), 0.5, 1.5)
    yield Figure("Share of the plans whose true gain is in the stated range", table["in range"].mean(), "")
    yield _limit("Change in batch throughput, mean", usual["batch throughput"].mean(), lowest=-0.25)
    yield Figure("Change in the queue workers' throughput, mean", usual["queue throughput"].mean(), "")
    if "no consent: gain" in table:
        worst = table["no consent: over plain nodes"].max()
        yield _limit("Without consent: loss over that with as many plain nodes, worst", worst, highest=1.1)
        yield Figure("Without consent: share won back, mean (aim: 0.25)", usual["no consent: gain"].mean(), "")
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
