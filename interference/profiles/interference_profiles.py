"""Summarise the pair table as one interference profile per workload.

A profile has two *sides*: the slowdown that the workload causes, and the slowdown that it suffers. The *score* of a
side is the mean over the other workloads. For a function, the posterior gives the score and the probability that it
is high (`interference.functions.pairs.mean_slowdowns`). Any other workload needs a measured pair.

References:
    Delimitrou and Kozyrakis, Paragon, ASPLOS (2013) 77.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import scipy

from featurestore.array_types import Floats
from featurestore.arrow_conversion import to_frame
from featurestore.records.interference_classes import (
    CLASS_BY_SIDES,
    MIN_SCORE,
    ClassReason,
    ClassSource,
    InterferenceClass,
)
from featurestore.records.verdicts import THRESHOLDS, PairStatus, Reason, Verdict
from featurestore.schemas import INTERFERENCE_PROFILES
from interference.functions.thresholds import MODEL
from interference.profiles.classifier_scores import score_classifier
from interference.profiles.function_profiles import AMOUNTS, RESOURCES
from pipeline.formats import count_noun
from pipeline.function_names import is_unidentified

#: A function's slowdowns are compared with the usage of at least this many neighbours.
_MIN_NEIGHBOURS_FOR_RESOURCE = 5
#: Level of the one-sided test for a resource.
_SIGNIFICANCE = 0.05

_Profile = dict[str, Any]


@dataclass(frozen=True, slots=True)
class _Side:
    """One side of a profile. Without enough evidence, it is neither high nor low.

    `probability` is that of a high side, or None if the workload's own pairs decide it.
    """

    score: float | None = None
    resource: str = ""
    has_found_pair: bool = False
    is_high: bool = False
    is_low: bool = False
    probability: float | None = None

    @property
    def is_known(self) -> bool:
        return self.is_high or self.is_low

    @property
    def is_measured(self) -> bool:
        return self.is_known and self.probability is None


def build_interference_profiles(
    pairs: pa.Table,
    window_pairs: pa.Table,
    functions: pa.Table,
    fits: pa.Table,
    *,
    imported: Mapping[str, str] | None = None,
    earlier: pa.Table | None = None,
    may_be_full: bool = False,
) -> tuple[pa.Table, dict[str, float]]:
    """Profile the functions, and the other workloads that have a measured pair.

    The arguments are the model's tables of the same names. If the nodes `may_be_full`, no factor makes a side high.
    An `imported` class fills the sides that were not measured, in place of a prediction. `earlier` is the result for
    the previous model.

    Returns:
        An `INTERFERENCE_PROFILES` table, and the figures of `score_classifier`.
    """
    usage = to_frame(functions)
    usage = usage[usage["node_type"] == ""].set_index("function")
    estimates = _select_estimates(pairs, window_pairs)
    measured = estimates[estimates["status"] == PairStatus.OBSERVED].dropna(subset="slowdown")
    factors = to_frame(fits).set_index("function")
    factors["is_doubtful"] = factors.index.map(is_unidentified).to_numpy(bool) | may_be_full
    from_activations = measured[measured["signal"].isna()]
    has_found_pair = (
        from_activations["verdict"].eq(Verdict.FOUND).groupby(from_activations["victim"]).transform("any")
    )
    for _, own_pairs in from_activations[has_found_pair].groupby("victim"):
        measured.loc[own_pairs.index, "resource"] = _infer_resources(own_pairs, usage)

    caused, suffered = (_summarize_sides(measured, factors, role) for role in ("aggressor", "victim"))
    obstacles = _find_obstacles(estimates, factors, usage)
    fit_rows = {row["function"]: row for row in fits.to_pylist()}
    previous = {} if earlier is None else {row["workload"]: row for row in earlier.to_pylist()}
    rows = []
    imported = imported or {}
    for name in sorted({*caused, *suffered, *usage.index, *imported}):
        sides = caused.get(name, _Side()), suffered.get(name, _Side())
        fit = fit_rows.get(name, {})
        profile = _combine_sides(*sides, fit)
        if not profile["class_source"] and not any(side.is_measured for side in sides):
            profile["class_reason"] = obstacles.get(name) or fit.get("doubt") or profile["class_reason"]
        if name in imported:
            profile |= _fill_sides(imported[name], sides, profile)
        rows.append({"workload": name, **profile, **_track_version(fit, previous.get(name, {}))})
    labels = [
        {name: side.is_high for name, side in sides.items() if side.is_measured} for sides in (caused, suffered)
    ]
    return pa.Table.from_pylist(rows, INTERFERENCE_PROFILES), score_classifier(usage[list(AMOUNTS)], labels)


def _select_estimates(pairs: pa.Table, window_pairs: pa.Table) -> pd.DataFrame:
    """Return the pairs of two different workloads, with the resource that the window model names."""
    keys = ["victim", "aggressor"]
    rows = to_frame(pairs.select([*keys, "status", "verdict", "reason", "slowdown", "signal"]))
    rows = rows[rows["victim"] != rows["aggressor"]]
    resources = to_frame(window_pairs.select([*keys, "resource"]))
    return rows.merge(resources, how="left", on=keys)


def _find_obstacles(estimates: pd.DataFrame, fits: pd.DataFrame, usage: pd.DataFrame) -> dict[str, str]:
    """Return why more runs of the same kind would not show the sensitivity of some functions."""
    has_run = usage["activations"].reindex(fits.index, fill_value=0) > 0
    is_inseparable = estimates["reason"].isin([Reason.INSEPARABLE, Reason.CALLS]).groupby(estimates["victim"]).all()
    lacks_input = fits["doubt"].isin([ClassReason.NO_USAGE, ClassReason.NO_NODE_SIZE])
    rules = {
        ClassReason.INSEPARABLE: is_inseparable,
        ClassReason.NO_NEIGHBOURS: (fits["reason"].eq("no neighbours") & ~lacks_input) | (has_run & (len(fits) == 1)),
        ClassReason.CONSTANT_DURATION: fits["reason"].eq("constant duration"),
        ClassReason.NO_USABLE_RUNS: fits["runs"].eq(0) & has_run,
    }
    return {name: reason for reason, applies in rules.items() for name in applies.index[applies]}


def _infer_resources(pairs: pd.DataFrame, usage: pd.DataFrame) -> list[str]:
    """Name the resource in each pair of one victim, or "" if the data cannot tell.

    The victim's slowdown must rise with its neighbours' usage of exactly one resource, and the aggressor must use
    more of it than the median neighbour.
    """
    neighbours = usage.reindex(pairs["aggressor"], columns=list(AMOUNTS))
    candidates = []
    for resource, column in zip(RESOURCES, AMOUNTS, strict=True):
        amount = neighbours[column].to_numpy(float)
        if _rises_with(pairs["slowdown"].to_numpy(), amount):
            is_heavy_user = amount > np.nanmedian(amount)
            candidates.append(np.where(is_heavy_user, resource, ""))
    if len(candidates) != 1:
        return [""] * len(pairs)
    return [str(name) for name in candidates[0]]


def _rises_with(slowdown: Floats, amount: Floats) -> bool:
    """Test for a positive slope, with Bonferroni's correction for the number of resources."""
    is_known = np.isfinite(amount)
    if is_known.sum() < _MIN_NEIGHBOURS_FOR_RESOURCE or not np.ptp(amount[is_known]) * np.ptp(slowdown[is_known]):
        return False
    # For a correlation r of unrelated values, (1 + r) / 2 has a beta distribution. scipy.stats is slow to import.
    correlation = np.corrcoef(amount[is_known], slowdown[is_known])[0, 1]
    shape = is_known.sum() / 2 - 1
    return bool(scipy.special.betainc(shape, shape, (1 - correlation) / 2) < _SIGNIFICANCE / len(RESOURCES))


def _summarize_sides(measured: pd.DataFrame, fits: pd.DataFrame, role: str) -> dict[str, _Side]:
    factor = "sensitivity" if role == "victim" else "pressure"
    unit = 1.0 if role == "victim" else fits["sensitivity"].astype(float).mean()
    figures = {str(name): row for name, row in fits[fits[factor].notna()].to_dict("index").items()}
    n_partners = fits["pressure" if role == "victim" else "sensitivity"].count() - 1
    # A function's figure already includes the pairs from activations.
    others = measured[measured["signal"].notna() | ~measured[role].isin(figures)]
    totals = others.groupby(role)["slowdown"].sum()
    n_others = Counter(others[role])
    harmful = measured[measured["verdict"] == Verdict.FOUND]
    resources = {name: _find_main_resource(own_pairs) for name, own_pairs in harmful.groupby(role)}
    counts = Counter(zip(measured[role], measured["verdict"], strict=True))
    sides = {}
    for name in {*figures, *n_others}:
        n_found = counts[name, Verdict.FOUND]
        fit = figures.get(name)
        weight, figure = (0, 0.0) if fit is None else (max(n_partners, 1), unit * fit[factor])
        score = (totals.get(name, 0.0) + weight * figure) / (n_others[name] + weight)
        side = _Side(
            max(score, 0.0), resources.get(name, ""), n_found > 0, is_high=score >= MIN_SCORE and n_found > 0
        )
        if fit is None:
            n_verdicts = n_found + counts[name, Verdict.CLEARED]
            is_low = score < MIN_SCORE and n_verdicts >= max(MODEL.found_pairs, n_others[name] / 2)
            sides[name] = replace(side, is_low=is_low)
        # The mean over hundreds of functions dilutes a few harmful pairs.
        elif side.is_high or (score >= MIN_SCORE / 2 and n_found >= MODEL.found_pairs):
            sides[name] = replace(side, is_high=True)
        elif fit["basis"] or fit[f"{factor}_is_measured"]:
            probability = min(fit[f"{factor}_chance"], THRESHOLDS.likely / 2 if fit["is_doubtful"] else 1.0)
            is_high = fit[f"{factor}_is_high"] and not fit["is_doubtful"]
            # Any function looks harmless among a few others, and in a sample of its neighbours' runs.
            can_be_low = score < MIN_SCORE and n_partners >= MODEL.found_pairs and fit["doubt"] != ClassReason.SAMPLED
            side = replace(side, is_high=is_high, is_low=can_be_low and probability <= MODEL.low_side)
            is_measured = side.is_known and fit[f"{factor}_is_measured"]
            sides[name] = side if is_measured else replace(side, probability=probability)
        else:
            sides[name] = side
    return sides


def _find_main_resource(found: pd.DataFrame) -> str:
    """Return the resource behind more than half of the summed slowdown, or ""."""
    for resource, pairs in found.groupby("resource"):
        if pairs["slowdown"].sum() > found["slowdown"].sum() / 2:
            return str(resource)
    return ""


def _combine_sides(caused: _Side, suffered: _Side, fit: Mapping[str, Any]) -> _Profile:
    sides = caused, suffered
    profile: _Profile = {
        "interference_class": InterferenceClass.UNKNOWN,
        "slowdown_caused": caused.score,
        "slowdown_suffered": suffered.score,
        "caused_through": caused.resource,
        "suffered_through": suffered.resource,
        "class_source": None,
        "class_reason": _choose_reason(caused, suffered),
        "noisy_probability": caused.probability,
        "sensitive_probability": suffered.probability,
    }
    if not (caused.is_low and suffered.is_low) and not caused.is_high and not suffered.is_high:
        return profile
    noisy, sensitive = (side.is_high or (side.probability or 0.0) >= THRESHOLDS.likely for side in sides)
    deciding = [side for side, is_high in zip(sides, (noisy, sensitive), strict=True) if is_high] or sides
    profile["interference_class"] = CLASS_BY_SIDES[noisy, sensitive]
    if all(side.is_measured for side in deciding):
        runs = f" in {count_noun(fit['runs'], 'run')}" if fit.get("runs") else ""
        return profile | {"class_source": ClassSource.MEASURED, "class_basis": f"measured{runs}"}
    if noisy and sensitive:
        profile["class_reason"] = ""
    return profile | {"class_source": ClassSource.PREDICTED, "class_basis": f"predicted from {fit['basis']}"}


def _choose_reason(caused: _Side, suffered: _Side) -> str:
    if not caused.is_known and not suffered.is_known:
        return ClassReason.INCONCLUSIVE
    if not caused.is_known:
        return ClassReason.MAY_BE_NOISY
    if not suffered.is_known:
        return ClassReason.MAY_BE_SENSITIVE
    if any(side.is_low and side.has_found_pair for side in (caused, suffered)):
        return ClassReason.SINGLE_PAIRS
    return ""


def _fill_sides(imported: str, sides: Sequence[_Side], profile: _Profile) -> _Profile:
    """Return the changes to a profile if an imported class decides its unmeasured sides.

    An import that a measurement contradicts can only make the other side high, and never clears it.
    """
    [claims] = [key for key, name in CLASS_BY_SIDES.items() if name == imported]
    noisy, sensitive = (
        side.is_high if side.is_measured else claim for side, claim in zip(sides, claims, strict=True)
    )
    adds_harm = any(claim and not side.is_measured for side, claim in zip(sides, claims, strict=True))
    name = CLASS_BY_SIDES[noisy, sensitive]
    is_confirmed = profile["class_source"] == ClassSource.MEASURED and profile["interference_class"] == name
    if is_confirmed or not (adds_harm or (noisy, sensitive) == claims):
        return {}
    measured = [side if side.is_measured else _Side() for side in sides]
    is_partial = any(side.is_known for side in measured)
    return {
        "interference_class": name,
        "class_source": ClassSource.IMPORTED,
        "class_basis": f"imported from a file, and {'measured only in part' if is_partial else 'not measured yet'}",
        "class_reason": _choose_reason(*measured) if is_partial else "",  # It names the side that was not measured.
        "noisy_probability": None,
        "sensitive_probability": None,
    }


def _track_version(fit: Mapping[str, Any], previous: Mapping[str, Any]) -> _Profile:
    """Return a function's version, and the class that its previous version had last."""
    version = fit.get("last_version") or None
    is_new = version and previous.get("version") and previous["version"] != version
    earlier_class = previous["interference_class"] if is_new else previous.get("earlier_class")
    return {
        "version": version,
        "earlier_class": None if earlier_class == InterferenceClass.UNKNOWN else earlier_class,
    }
