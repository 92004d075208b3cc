"""The rows for real programs that ran only one to ten times, compared with the simplest rule.

That rule multiplies the victim's share of time on a CPU by the culprit's share of the node. A side is truly high if
the mean of a function's measured slowdowns is 5 % or more. If that mean's interval holds 5 %, either answer is right.
Only pairs with a rare function are scored.
"""

import io
import json
import tempfile
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np
import pandas as pd

from benchmarks.accuracy.inputs import OWN_INPUTS, run_command
from benchmarks.accuracy.scoring import (
    MIN_HARMFUL,
    MIN_RECORDED_TARGET,
    PAIR,
    Best,
    Score,
    ScorecardRow,
    Scores,
    score_share,
)
from colocation_advisor.demo import first_day
from featurestore.records.interference_classes import CLASS_BY_SIDES, SIDES, expand_class

#: A harmful pair is flagged from this estimate on.
_MIN_FLAGGED: Final = 0.15
_ROLES: Final = dict(zip(SIDES, ("aggressor", "victim"), strict=True))


def _measure(directory: Path) -> Scores:
    manifest = json.loads((directory / "manifest.json").read_text())
    truth = pd.read_csv(directory / "truth.csv")
    with tempfile.TemporaryDirectory() as name:
        home = Path(name)
        for kind, file in first_day.IMPORTS.items():
            run_command(home, "import", kind, str(directory / file), "--cluster", "lab")
        run_command(home, "learn")
        pairs, profiles = (
            pd.read_csv(io.StringIO(run_command(home, "sql", f"FROM {view}", "-o", "csv")))
            for view in ("pairs", "profiles")
        )
    profiles = profiles.set_index("workload")
    reported = truth[PAIR].merge(pairs, "left", PAIR)
    cores = profiles["cpu_cores"]
    simple = truth[PAIR].assign(
        slowdown=truth["victim"].map(cores).clip(upper=1) * truth["aggressor"].map(cores) / manifest["cores"]
    )
    means = [simple.groupby(role)["slowdown"].mean() >= MIN_HARMFUL for role in _ROLES.values()]
    simple_classes = pd.Series([CLASS_BY_SIDES[sides] for sides in zip(*means, strict=True)], means[0].index)

    is_rare = truth[PAIR].isin(manifest["rare"]).any(axis=1)
    holds = truth["slowdown"].clip(lower=0).between(reported["low"], reported["high"])
    scores = {"intervals that hold the truth": score_share(holds[is_rare])}
    for prefix, estimates, classes in (
        ("", reported, profiles["interference_class"]),
        ("naive ", simple, simple_classes),
    ):
        high, low = (Best.UNCHECKED, Best.UNCHECKED) if prefix else (Best.HIGH, Best.LOW)
        estimate = estimates["slowdown"].fillna(0.0)
        is_flagged = (estimate >= _MIN_FLAGGED)[is_rare & (truth["slowdown"] >= MIN_RECORDED_TARGET)]
        error = np.abs((1.0 + estimate) / (1.0 + truth["slowdown"]) - 1.0)[is_rare]
        scores[f"{prefix}right classes"] = score_share(_flag_right(truth, classes[manifest["rare"]]), high)
        scores[f"{prefix}harmful pairs flagged"] = score_share(is_flagged, high)
        scores[f"{prefix}error"] = Score(float(error.mean()), low, float(error.sem()))
    return scores


def _flag_right(truth: pd.DataFrame, classes: pd.Series[str]) -> pd.Series[bool]:
    is_right = classes != "unknown"
    for side, role in _ROLES.items():
        groups = truth.assign(square=((truth["high"] - truth["low"]) / 2) ** 2).groupby(role)
        excess = (groups["slowdown"].mean() - MIN_HARMFUL)[classes.index]
        margin = (groups["square"].sum() ** 0.5 / groups.size())[classes.index]
        is_right &= (excess.abs() <= margin) | ((excess > 0) == classes.isin(expand_class(side)))
    return is_right


ROWS: Final = (
    ScorecardRow("functions, recorded: first day, one core", partial(_measure, first_day.DIRECTORY)),
    ScorecardRow("functions, recorded: first day, two cores", partial(_measure, OWN_INPUTS / "first_day_two_cores")),
)
