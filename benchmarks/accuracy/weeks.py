"""The row for four simulated weeks: does an installation say what is true today?"""

import json
import tempfile
from collections.abc import Iterator
from functools import cache
from itertools import pairwise, starmap
from pathlib import Path
from typing import Any, Final

import pandas as pd

from benchmarks.accuracy.inputs import run_command
from benchmarks.accuracy.scoring import Best, Score, ScorecardRow, Scores, score_count, score_share
from featurestore.arrow_conversion import to_frame
from interference.windows.analysis import fit_slice, pool_slices
from interference.windows.pooling.slices import SliceEstimates
from pipeline.importers.frames import convert_windows
from testbed.simulation.weeks import END, FIX, OUTAGE, STORIES, THIRD_BURST, simulate_weeks

#: A warning needs a collection and a fit, so an hour of data is what two hours leave.
_WARNING_DUE: Final = THIRD_BURST + 1
#: The hours at which the model is trained. They include the ends of the outage and of a weekend.
_CHECKS: Final = (OUTAGE[1] + 2, FIX + 30, _WARNING_DUE, END)
_UNCHANGED: Final = ("weekdays", "nightly", "cache", "login")
#: The windows show a change only in the first of these, so the others become quiet.
_ENDED: Final = ("raised", "tuned", "moved", "relapse")
_NEW: Final = ("relapse", "arrived", "released")
_TRUTH_COLUMNS: Final = ["story", "hour", "lost_s"]


def follow_installation(windows: pd.DataFrame, hours: tuple[float, ...] = _CHECKS) -> pd.DataFrame:
    """Import and learn up to each of the `hours`, and return what was reported on each story then."""
    reports: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory() as name:
        home = Path(name)
        for since, until in zip((0, *hours), hours, strict=False):
            part = windows[windows["hour"].between(since, until, "left")]
            part.drop(columns=_TRUTH_COLUMNS).to_parquet(home / "part.parquet", index=False)
            run_command(home, "import", "windows", str(home / "part.parquet"), "--cluster", "weeks")
            run_command(home, "learn")
            last_day = windows[windows["hour"].between(int(until) - 24, until, "left")]
            truth = last_day.groupby("story")["lost_s"].sum()
            reports += [report | {"hour": until} for report in _read_reports(home, truth)]
    return pd.DataFrame(reports)


def _read_reports(home: Path, truth: pd.Series[float]) -> Iterator[dict[str, Any]]:
    document = json.loads(run_command(home, "findings", "-o", "json"))
    alerts = [each["aggressor"] for each in document["alerts"] if each["ends_at"] is None]
    accounts = (document["lost_time"] or {}).get("victims", {})
    for story, true_s in truth.items():
        victim = f"{story}/deployment/web"
        report = {"story": story, "true_s": true_s, "request_s": 0.0, **accounts.get(victim, {})}
        for record in document["findings"]:
            if record["victim"] == victim and record["aggressor"].endswith("worker"):
                report |= record
        alerting = [name.rpartition("/")[2] for name in alerts if name.startswith(f"{story}/")]
        is_planned = any(report.get("rank") in action["findings"] for action in document["plan"])
        yield report | {"alerts": "worker" in alerting, "decoy_alerts": "decoy" in alerting, "is_planned": is_planned}


def _measure_installation(seed: int) -> Scores:
    reports = follow_installation(simulate_weeks(seed))
    story = reports["story"]
    is_strong = story.map(lambda name: STORIES[name].slowdown >= 0.5)
    cost = (reports["request_s"] / reports["true_s"])[is_strong & (reports["true_s"] > 0)]
    is_fixed = reports["state"].isin(["fixed", "apart"])
    is_over = is_fixed | (reports["state"].eq("quiet") & story.ne("raised"))
    is_warning = reports["severity"].isin(["warning", "critical"]) & reports["state"].eq("active")
    crowding = reports["crowding_s_per_day"].sum() / reports["total_s_per_day"].sum()
    return {
        "last day's cost over the truth": Score(cost.median(), Best.ONE, 0.02),
        "costs within 30 %": score_share(cost.between(0.7, 1.3)),
        "warnings within 2 hours": score_share(is_warning[story.isin(_NEW) & reports["hour"].eq(_WARNING_DUE)]),
        "fixes seen within 30 hours": score_share(is_over[story.isin(_ENDED) & reports["hour"].eq(FIX + 30)]),
        "false fixes": score_count(is_fixed[story.isin(_UNCHANGED) | (reports["hour"] <= FIX)]),
        "alerts for harmless pairs": score_count(reports["decoy_alerts"]),
        "share given to crowding": Score(crowding, Best.LOW, 0.01),
    }


def _measure_weekdays(seed: int) -> Scores:
    """Analyse seven days in slices, ending on each day of the week, and compare that with one fit."""
    windows = simulate_weeks(seed).query("story == 'weekdays'")

    @cache
    def fit(first_day: int, end_day: int) -> SliceEstimates | None:
        rows = windows[windows["hour"].between(24 * first_day, 24 * end_day, "left")]
        return fit_slice(convert_windows(rows.drop(columns=_TRUTH_COLUMNS))[0])

    def estimate(*days: int) -> pd.DataFrame:
        slices = filter(None, starmap(fit, pairwise(days)))
        return to_frame(pool_slices(list(slices)).pairs).query("aggressor == 'weekdays/deployment/worker'")

    pairs = []
    for first in range(15, 22):
        sliced = estimate(*range(first, first + 7, 2), first + 7)
        pairs.append(sliced.assign(ratio=sliced["slowdown"] / estimate(first, first + 7)["slowdown"]))
    weeks = pd.concat(pairs)
    return {
        "weeks found": score_share(weeks["verdict"].eq("found")),
        "largest difference from one fit": Score((weeks["ratio"] - 1).abs().max(), Best.LOW, 0.01),
    }


_SEEDS: Final = (9101, 9102, 9103, 9104, 9105)

ROWS: Final = (
    ScorecardRow("four weeks: installation", _measure_installation, _SEEDS),
    ScorecardRow("four weeks: any seven days", _measure_weekdays, _SEEDS),
)
