"""Check in the windows after an earlier scan whether its findings are fixed.

Only windows in which the cause is active count, so an idle aggressor fixes nothing. `measurements` defines the terms.
A finding is fixed if the latency in those windows has fallen at equal load, and if little of the slowdown remains.
"""

import re
from collections.abc import Callable, Collection
from datetime import datetime
from functools import partial
from typing import Final

import numpy as np
import pandas as pd
import pyarrow as pa
from msgspec.structs import replace

from featurestore.finding_records import Comparison, Outcome, Reference
from featurestore.findings.measurements import EXPOSED, MIN_WINDOWS, QUIET, History, estimate_mean
from featurestore.findings.ranking import format_change
from featurestore.findings.records import (
    Finding,
    Findings,
)

#: Returns whether a scheduling rule keeps a victim and an aggressor apart, or None if that is unknown.
IsKeptApart = Callable[[str, str], bool | None]

#: In a fixed finding, at most the first share of the slowdown remains, and surely less than the second.
_FIXED, _SURELY_FIXED = 1 / 3, 1 / 2
#: In one that is still there, surely more than this share remains.
_STILL_THERE: Final = 1 / 4
#: Without a known rule, the exposure must have ended with at most this probability of a coincidence.
_MAX_CHANCE: Final = 0.01
#: Lower loads than this share of the earlier one cannot be compared with it.
_MIN_LOAD: Final = 0.6


def compare_scans(
    before: Findings, after: Findings, windows: pa.Table, is_kept_apart: IsKeptApart = lambda victim, aggressor: None
) -> Comparison:
    """Give a verdict on each finding of an earlier scan, which must have a period. `windows` are those of `after`."""
    assert before.until is not None
    rename = partial(_find_current_name, set(windows["workload"].unique().to_pylist()))
    earlier = [
        replace(each, **{key: rename(getattr(each, key)) for key in ("victim", "aggressor") if hasattr(each, key)})
        for each in (*before.findings, *before.other_causes)
    ]
    history = History(windows, {name for each in earlier for name in (each.subject.victim, each.subject.aggressor)})
    outcomes = [
        _check_latency(finding, finding.reference, history, before.until, is_kept_apart)
        if getattr(finding, "reference", None) and not getattr(finding, "is_tail_only", False)
        else _check_recurrence(finding, after, before.until)
        for finding in earlier
    ]
    known = {(finding.victim, finding.subject.aggressor) for finding in earlier[: len(before.findings)]}
    new = [
        finding.rank or 0 for finding in after.findings if (finding.victim, finding.subject.aggressor) not in known
    ]
    return Comparison(before.until, outcomes, new)


def _find_current_name(current: Collection[str], workload: str) -> str:
    """Follow a workload whose kind only one of the scans knows. The other one calls it ``controller``."""
    if workload in current:
        return workload
    namesakes = [
        name
        for name in current
        if name.split("/")[::2] == workload.split("/")[::2] and ("/controller/" in name or "/controller/" in workload)
    ]
    # The names of a Deployment's or StatefulSet's pods reveal their kind.
    is_same = len(namesakes) == 1 and not re.search("/(deployment|statefulset)/", f"{workload} {namesakes[0]}")
    return namesakes[0] if is_same else workload


def _identify(finding: Finding) -> dict[str, str]:
    return finding.subject._asdict()


def _conclude(finding: Finding, verdict: str, reason: str, change: tuple[float, float] | None = None) -> Outcome:
    """Build an outcome. `change` is a change of the log latency, and its margin."""
    middle, low, high = (float(np.expm1(change[0] + sign * change[1])) if change else None for sign in (0, -1, 1))
    return Outcome(**_identify(finding), verdict=verdict, reason=reason, change=middle, low=low, high=high)


def _check_recurrence(finding: Finding, after: Findings, since: datetime) -> Outcome:
    """Judge a finding that the mean latency cannot check by whether the new scan reports it too."""
    again = [each for each in (*after.findings, *after.other_causes) if _identify(each) == _identify(finding)]
    is_later = after.since is not None and after.since >= since
    if any(
        is_later or any(start >= since or end > since for start, end in getattr(each, "periods", ()))
        for each in again
    ):
        return _conclude(finding, "still_there", "It was found again after the earlier scan.")
    if finding.cause == "slow_node" and after.nodes and finding.node not in after.nodes:
        return _conclude(finding, "fixed", "The node no longer runs any pod.")
    if again:
        return _conclude(finding, "too_early", "It may stem from the earlier period; exclude that with --since.")
    return _conclude(finding, "too_early", "It was not found again, but its cause may only be absent for now.")


def _check_latency(
    finding: Finding, reference: Reference, history: History, since: datetime, is_kept_apart: IsKeptApart
) -> Outcome:
    conclude = partial(_conclude, finding)
    busy_level = reference.busy_level
    aggressor = history.rows(finding.subject.aggressor)
    if len(aggressor) and finding.resource in ("", "cpu"):
        busy_level = float(np.fmin(busy_level, aggressor["cpu_limit_cores"].iloc[-1]))
    changes = [
        time for name in (finding.victim, finding.subject.aggressor) if (time := history.find_last_change(name))
    ]
    rows = history.measure_exposure(finding, busy_level).query("time >= @since")
    rows = rows[rows["time"] > max(changes)] if changes else rows
    load = rows["log_rate"] - np.log(reference.request_rate)
    rows = rows.assign(
        load=load, excess=rows["log_latency"] - np.log(reference.latency_s) - reference.load_slope * load
    )
    active = rows[rows["is_active"] if finding.subject.aggressor else load >= np.log(EXPOSED)]
    exposed = rows[rows["exposure"] >= EXPOSED]
    spared = active[active["time"] > exposed["time"].max()] if len(exposed) else active

    if finding.subject.aggressor:
        is_deliberate = is_kept_apart(finding.victim, finding.subject.aggressor)
        placements = aggressor.loc[aggressor["time"].isin(spared["time"]), "pod"].nunique()
    else:
        old = reference.limit_cores
        is_deliberate = not (rows["cpu_limit_cores"].tail(1) <= old).any() if old else None
        placements = 1
    has_ended = spared["time"].nunique() >= MIN_WINDOWS and (
        (1 - reference.exposed_share) ** placements <= _MAX_CHANCE if is_deliberate is None else is_deliberate
    )
    compared = spared if has_ended else exposed
    if not (level := estimate_mean(compared["excess"], compared["time"])):
        if active["time"].nunique() < MIN_WINDOWS:
            cause = (
                "The aggressor has not been busy" if finding.subject.aggressor else "The load has not been as high"
            )
            return conclude("too_early", f"{cause} for long enough since the earlier scan or the last change.")
        lack = (
            "they have hardly met, but no rule is known to"
            if finding.subject.aggressor
            else "the limit is the same, but"
        )
        rest = "keep them apart" if finding.subject.aggressor else "it was hardly throttled"
        return conclude("too_early", f"Since the earlier scan, {lack} {rest}.")
    change = (level[0], float(np.hypot(level[1], reference.margin)))
    if compared["load"].mean() < np.log(_MIN_LOAD):
        return conclude("too_early", "The victim's load has been too low for a comparison.")
    state = "They still share a node" if finding.subject.aggressor else "It is still throttled"
    if has_ended:
        state = "They run apart" if finding.subject.aggressor else "It is no longer throttled"
        state += " (no rule could be checked)" if is_deliberate is None and finding.subject.aggressor else ""
    verdict, remaining = _judge(finding.slowdown or 0.0, change, None if has_ended else rows, level)
    findings = {
        "fixed": f"the slowdown was {format_change(finding.slowdown)} and is now {format_change(remaining)}",
        "too_early": "the measurements are too few or too noisy to decide",
    }
    return conclude(verdict, f"{state}, and {findings.get(verdict, findings['fixed'])}.", change)


def _judge(
    slowdown: float, change: tuple[float, float], rows: pd.DataFrame | None, level: tuple[float, float]
) -> tuple[str, float]:
    """Return the verdict and the remaining slowdown.

    That follows from the `change` in latency. If the victim is still exposed, it is measured instead as the `level`
    in the exposed `rows` against the quiet ones, which no drift between the two periods can affect.
    """
    by_change = float(np.log1p(slowdown) + change[0])
    remaining = by_change
    margin = change[1]
    if rows is not None:
        quiet = rows[rows["exposure"] <= QUIET]
        if control := estimate_mean(quiet["excess"], quiet["time"]):
            remaining = level[0] - control[0]
            margin = float(np.hypot(level[1], control[1]))
    has_fallen = change[0] + change[1] < 0 and by_change < np.log1p(_SURELY_FIXED * slowdown)
    is_small = remaining < np.log1p(_FIXED * slowdown) and remaining + margin < np.log1p(_SURELY_FIXED * slowdown)
    is_large = remaining - margin > np.log1p(_STILL_THERE * slowdown)
    verdict = "fixed" if has_fallen and is_small else "still_there" if is_large else "too_early"
    return verdict, max(float(np.expm1(remaining)), 0.0)
