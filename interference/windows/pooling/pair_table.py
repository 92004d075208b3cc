"""Build the window model's pair table: the estimate and the verdict of each pair.

This module and `estimator` fill in the columns that are named like the fields of `PairChecks`. The rules in
`interference.verdict_rules` turn them into a verdict.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

import numpy as np
import pandas as pd

from featurestore.array_types import Floats, Ints
from featurestore.records.incidents import Incident
from featurestore.records.verdicts import FOUND_BY_INCIDENTS, PRESSURES, PairStatus, Reason, Signal, Verdict
from interference.verdict_rules import PairChecks, check_incidents, decide, spare_unidentified
from interference.windows.latency.prior import largest_slowdown
from interference.windows.panel.panel import HEAVY_USAGE
from interference.windows.panel.signals import TAIL_SCALE
from interference.windows.pooling.estimator import SIZES, add_load, estimate_pairs
from interference.windows.pooling.latency_evidence import read_resources
from interference.windows.pooling.waiting_evidence import estimate_waiting
from interference.windows.types import RESOURCES, WindowOptions
from interference.windows.waiting.attribution import RESOURCE_OF

#: The verdicts that name an aggressor.
BLAMED = (Verdict.FOUND, Verdict.SUSPECTED)

#: A light user has less than this `Neighbours.usage`.
_LIGHT_USAGE = 0.5
#: A much heavier user has this many times its CPU usage.
_MUCH_HEAVIER = 4.0
#: With shorter bursts, in windows, the slowdown within a burst is larger than the windows show.
_MIN_BURST_WINDOWS = 2.0
#: A neighbour that was busy next to fewer windows of the victim met it only briefly.
_BRIEF_WINDOWS = 10
#: Incidents can decide the fit of a pair if they fill this share of its time together.
_INCIDENT_SHARE = 0.2
#: The columns that only latency has, or only waiting. They are NaN in the rows of the other.
_OF_ONE_SIGNAL = ["baseline_latency_s", "remote_slowdown", "added_wait"]
_SIZE_CHECKS = ("is_steady", "is_noisy", "exceeds_error", "exceeds_usage")
_PAIR_CHECKS = (
    "is_related",
    "has_low_usage",
    "has_shared_cause",
    "is_left_out",
    "is_brief",
    "is_one_of_crowd",
    "is_bystander",
)
_LEVEL_CHECKS = ("has_contrast", "is_from_levels", "levels_agree", "levels_disagree", "has_no_control")
_LOAD_CHECKS = ("load_harms", "adds_heavy_load")
_ESTIMATE_CHECKS = (*_SIZE_CHECKS, *_LEVEL_CHECKS, "needs_exclusion", "excludes_harm")
_LATENCY_CHECKS = (*_ESTIMATE_CHECKS, *_PAIR_CHECKS, "is_everywhere", "is_light_user", *_LOAD_CHECKS)
_WAITING_CHECKS = (
    *_SIZE_CHECKS,
    *_PAIR_CHECKS,
    "is_from_pressure",
    "had_idle_cpus",
    "may_be_pinned",
    "uses_other_resource",
)


def judge_pairs(
    latency: pd.DataFrame,
    waiting: pd.DataFrame,
    calls: Iterable[tuple[str, str]],
    window_s: float,
    options: WindowOptions,
    incidents: Sequence[Incident] = (),
) -> pd.DataFrame:
    """Return one row per pair, with its evidence, its estimate and its verdict.

    The row describes the victim's latency, unless it has none or only its waiting finds the pair.

    Args:
        latency: The result of `pool_latency`, or an empty table.
        waiting: The result of `pool_waiting`, or an empty table.
        calls: Names of workloads that call each other.
        window_s: Length of the windows in seconds.
        options: Hyperparameters.
        incidents: The incidents. Their culprits and suspects get a row even if nothing else was measured.
    """
    related = {frozenset(call) for call in calls if call[0] != call[1]}
    seen = check_incidents(incidents)
    candidates = []
    if len(waiting):
        waiting = _flag_bystanders(waiting, waiting["usage"].to_numpy(), incidents)
        waiting = _judge_waiting(_start_checks(waiting, related), options)
        candidates.append(_apply_rules(waiting, _WAITING_CHECKS, seen))
    if len(latency):
        latency = _flag_bystanders(latency, np.fmax.reduce(read_resources(latency, "usage"), axis=1), incidents)
        latency = _judge_latency(_start_checks(latency, related), window_s, options)
        latency = _defer_to_waiting(latency, waiting)
        candidates.insert(0, _apply_rules(latency, [*_LATENCY_CHECKS, "waits_longer", "adds_untested_load"], seen))
    if named := seen["is_culprit"] | seen["is_suspect"]:
        candidates.append(_apply_rules(_list_unmeasured(named), (), seen))
    if not candidates:
        return pd.DataFrame()
    pairs = pd.concat(candidates).drop_duplicates(["victim", "aggressor"]).sort_index()
    pairs = pairs.reindex(columns=pairs.columns.union(_OF_ONE_SIGNAL))
    pairs["remote_slowdown"] = pairs["remote_slowdown"].where(pairs["remote_slowdown"] > 0)
    pairs = pairs.reset_index(drop=True)
    reasons = spare_unidentified(map(Reason, pairs["reason"]), pairs["victim"], pairs["aggressor"])
    pairs = pairs.assign(reason=reasons, verdict=[reason.verdict for reason in reasons])
    _withhold_estimates(pairs)
    return pairs


def _list_unmeasured(pairs: Collection[tuple[str, str]]) -> pd.DataFrame:
    """Return a row without any evidence from windows for each victim and aggressor."""
    rows = pd.DataFrame(sorted(pairs), pd.MultiIndex.from_tuples(sorted(pairs)), ["victim", "aggressor"])
    rows[[*SIZES, "probability", "burst_windows", "affected_work", "last_met"]] = np.nan
    rows[["is_related", "has_shared_cause", "is_steady"]] = False
    return rows.assign(signal=Signal.INCIDENTS, resource="", shared_windows=1, effective_overlaps=0.0)


def _flag_bystanders(evidence: pd.DataFrame, usage: Floats, incidents: Sequence[Incident]) -> pd.DataFrame:
    """Add ``is_bystander``. On a full node everyone's latency follows everyone's usage, which misleads a fit."""
    attributed = [each for each in incidents if each.is_occurrence and (each.culprits or each.suspects)]
    if not attributed:
        return evidence.assign(is_bystander=False)
    named = {user.workload for each in incidents for user in each.culprits + each.suspects + each.crowd}
    # A fit can assign the harm to a culprit whose usage changed. Only a steady one leaves it to the victims.
    steady = [each for each in attributed if all(user.before is None for user in each.culprits + each.suspects)]
    hurt = {victim.workload for each in steady for victim in each.victims}
    is_minor = evidence["aggressor"].isin(hurt) | (usage < _LIGHT_USAGE)
    was_often_short = evidence["incident_minutes"] > _INCIDENT_SHARE * evidence["shared_minutes"]
    # Or a victim's usage rose with the culprit's, as that of an ingress does, and the fit cannot tell the two apart.
    victims = {victim.workload for each in attributed for victim in each.victims}
    rose_with_culprit = evidence["aggressor"].isin(victims) & evidence["rose_in_incidents"]
    may_mislead = (is_minor & was_often_short) | rose_with_culprit
    return evidence.assign(is_bystander=may_mislead & ~evidence["aggressor"].isin(named))


def _start_checks(evidence: pd.DataFrame, related: set[frozenset[str]]) -> pd.DataFrame:
    """Index the evidence by victim and aggressor, and add the checks that need no estimate."""
    evidence = evidence.set_index(["victim", "aggressor"], drop=False)
    evidence = evidence.rename_axis([None, None])
    evidence["is_related"] = [frozenset(pair) in related for pair in evidence.index]
    evidence["has_low_usage"] = ~evidence["is_used"]
    evidence["is_brief"] = evidence["effective_overlaps"] < _BRIEF_WINDOWS
    return evidence


def _defer_to_waiting(latency: pd.DataFrame, waiting: pd.DataFrame) -> pd.DataFrame:
    """Drop the undecided pairs that the waiting finds or would find on shared CPUs, and clear none that it finds."""
    if waiting.empty:
        return latency.assign(waits_longer=False)
    found = waiting.index[waiting["verdict"] == Verdict.FOUND]
    latency = latency.assign(waits_longer=latency.index.isin(found))
    # A neighbour's CPU usage often rises with its I/O. What the victim waited for tells them apart.
    for column in ("resource", "busy_usage"):
        latency[column] = latency[column].mask(latency["waits_longer"], waiting[column].reindex(latency.index))
    is_decided = latency["verdict"].isin([Verdict.FOUND, Verdict.CLEARED])
    # With the first reason, the latency is unharmed. With the second, the neighbour may react to the waiting too.
    is_decided |= latency["reason"].isin([Reason.ADDS_LOAD, Reason.LIGHT_USER])
    pinned = waiting.index[waiting["reason"] == Reason.EXCLUSIVE_CPUS]
    only_waiting_suspects = latency["verdict"].eq(Verdict.UNKNOWN) & latency.index.isin(pinned)
    waiting_shows_more = latency["waits_longer"] | only_waiting_suspects
    return latency[is_decided | ~waiting_shows_more]


def _judge_waiting(evidence: pd.DataFrame, options: WindowOptions) -> pd.DataFrame:
    """Judge each pair by the kind of waiting that it adds most surely."""
    pairs = pd.concat([evidence, estimate_waiting(evidence, options)], axis=1)
    is_fitted = evidence["is_fitted"]
    heavy_usage = dict(zip(RESOURCES, HEAVY_USAGE.values(), strict=True))
    pairs["resource"] = [RESOURCES[RESOURCE_OF[kind]] for kind in pairs["signal"]]
    pairs["busy_usage"] = pairs["usage"] * pairs["resource"].map(heavy_usage)
    pairs["uses_other_resource"] = ~is_fitted
    n_fitted = is_fitted.groupby([evidence["victim"], evidence["signal"]]).transform("sum")
    pairs["is_left_out"] = ~is_fitted & (n_fitted >= options.max_neighbours)
    pairs = _apply_rules(pairs.assign(is_from_pressure=True, has_shared_cause=False), _WAITING_CHECKS)
    is_found = pairs["verdict"] == Verdict.FOUND
    order = np.lexsort((-pairs["low"], ~is_fitted, ~is_found))
    return pairs.iloc[order].drop_duplicates(["victim", "aggressor"])


def _judge_latency(evidence: pd.DataFrame, window_s: float, options: WindowOptions) -> pd.DataFrame:
    is_tail = evidence["signal"] == Signal.SLOW_REQUESTS
    is_fitted = read_resources(evidence, "usable").sum(axis=1) > 0
    mean_evidence = evidence[~is_tail & is_fitted]
    tail_evidence = evidence[is_tail & is_fitted]

    columns = [*SIZES, *_ESTIMATE_CHECKS, "probability", "resource_index", "reacts"]
    estimates = pd.DataFrame(columns=[*columns, "is_light_user", *_LOAD_CHECKS, "adds_untested_load"], dtype=float)
    if len(mean_evidence):
        estimates = _apply_rules(estimate_pairs(mean_evidence, window_s, options), _ESTIMATE_CHECKS)
        if len(tail_evidence):
            tail = _apply_rules(estimate_pairs(tail_evidence, window_s, options), _ESTIMATE_CHECKS)
            estimates = _add_tail(estimates, tail)
        estimates["is_light_user"] = _find_light_users(estimates, mean_evidence)
        estimates = add_load(estimates, mean_evidence, options)

    pairs = evidence[~is_tail].drop(columns="has_contrast")
    pairs = pd.concat([pairs, estimates.reindex(pairs.index)], axis=1)
    has_remote_effect = pairs["remote_slowdown"] > 0
    pairs["has_shared_cause"] = has_remote_effect & pairs["reacts"].ne(True)
    pairs["is_left_out"] = pairs["probability"].isna() & (pairs["effective_overlaps"] > 0)
    resource = _choose_resource(pairs)
    busy_usage = read_resources(pairs, "usage") * list(HEAVY_USAGE.values())
    pairs["busy_usage"] = np.choose(resource, busy_usage.T)
    pairs["resource"] = np.where(pairs["busy_usage"].notna(), np.take(RESOURCES, resource), "")
    return _apply_rules(pairs, _LATENCY_CHECKS)


def add_details(pairs: pd.DataFrame, workloads: pd.DataFrame) -> pd.DataFrame:
    """Complete the columns of `WINDOW_PAIRS` in the result of `judge_pairs`."""
    pairs = pairs.copy()
    has_estimate = pairs["low"].notna()
    is_blamed = pairs["verdict"].isin(BLAMED)
    pairs["resource"] = pairs["resource"].where(is_blamed & has_estimate, "")
    pairs["at_least"] = has_estimate & (pairs["burst_windows"] < _MIN_BURST_WINDOWS)

    victim_work = pairs["victim"].map(workloads["work"])
    pairs["affected_share"] = pairs["affected_work"] / victim_work
    pairs["baseline_latency_s"] = pairs["baseline_latency_s"].where(pairs["baseline_latency_s"] > 0)
    return pairs


def _choose_resource(pairs: pd.DataFrame) -> Ints:
    """Pick the resource that fits best or, if its usage is too small to be the cause, the most heavily used one."""
    usage = np.nan_to_num(read_resources(pairs, "usage"))
    resource = pairs["resource_index"].fillna(0).to_numpy(np.int64)
    fitted_usage = np.choose(resource, usage.T)
    is_too_small = pairs["slowdown"] > largest_slowdown(fitted_usage[:, None])
    return np.where(is_too_small, usage.argmax(axis=1), resource)


def _apply_rules(
    pairs: pd.DataFrame, checks: Iterable[str], seen: Mapping[str, set[tuple[str, str]]] | None = None
) -> pd.DataFrame:
    """Set `reason`, `verdict` and `status` from columns that are fields of `PairChecks`, and from the incidents."""
    arrays = {name: pairs[name].eq(True).to_numpy() for name in checks}
    for name, members in (seen or {}).items():
        if members:
            arrays[name] = pairs.index.isin(members)
    probability = pairs["probability"].to_numpy(np.float64)
    reasons = decide(PairChecks(probability=probability, **arrays))
    verdicts = [reason.verdict for reason in reasons]
    statuses = [reason.status for reason in reasons]
    return pairs.assign(reason=reasons, verdict=verdicts, status=statuses)


def _add_tail(mean: pd.DataFrame, tail: pd.DataFrame) -> pd.DataFrame:
    """Judge each pair by its mean latency or by its slow requests, whichever shows more harm.

    The sizes always describe the mean.
    """
    # Differences between pods are magnified in the tail, so they say too little about a steady neighbour.
    is_reliable = ~tail["is_steady"] & tail["status"].eq(PairStatus.OBSERVED)
    reliable = tail[is_reliable]
    tail = reliable.reindex(mean.index)
    tail_blames = tail["verdict"].isin(BLAMED)
    tail_finds = tail["verdict"] == Verdict.FOUND
    mean_finds = mean["verdict"] == Verdict.FOUND
    is_more_probable = tail["probability"] > mean["probability"]
    shows_more = is_more_probable.where(tail_finds == mean_finds, tail_finds)
    mean_is_observed = mean["status"] == PairStatus.OBSERVED
    tail_decides = shows_more.where(mean_is_observed, tail_blames)
    tail_decides &= mean["reason"] != Reason.USAGE_TOO_SMALL

    pairs = pd.concat([mean[~tail_decides], reliable.loc[mean.index[tail_decides]]]).reindex(mean.index)
    is_blamed_for_tail = tail_decides & tail_blames
    pairs[SIZES] = mean[SIZES]
    pairs["resource_index"] = mean["resource_index"].mask(is_blamed_for_tail, pairs["resource_index"])
    pairs["reacts"] = mean["reacts"] | is_blamed_for_tail
    pairs["slow_request_increase"] = TAIL_SCALE * tail["slowdown"]
    return pairs


def _find_light_users(estimates: pd.DataFrame, evidence: pd.DataFrame) -> pd.Series[bool]:
    """Flag the light users that act through the CPU, although their victim tolerates a much heavier user of it.

    Timing cannot tell such an aggressor from a log shipper that works harder next to a slow pod.
    """
    cpu = evidence["usage_cpu"]
    harmless_cpu = cpu.where(estimates["verdict"] == Verdict.CLEARED)
    tolerated_cpu = harmless_cpu.groupby(evidence["victim"]).transform("max")
    heaviest_usage = np.fmax.reduce(read_resources(evidence, "usage"), axis=1)
    is_light = pd.Series(heaviest_usage < _LIGHT_USAGE, evidence.index)
    acts_through_cpu = estimates["resource_index"] == RESOURCES.index("cpu")
    return acts_through_cpu & is_light & (_MUCH_HEAVIER * cpu < tolerated_cpu)


def _withhold_estimates(pairs: pd.DataFrame) -> None:
    """Remove, in place, the estimates that do not measure the effect of sharing a node."""
    is_unknown = pairs["status"] == PairStatus.UNKNOWN
    is_meaningless = is_unknown | pairs["is_related"] | pairs["has_shared_cause"]
    pairs.loc[is_meaningless, [*SIZES, "probability", "added_wait"]] = np.nan
    is_culprit = pairs["reason"].isin(FOUND_BY_INCIDENTS)
    pairs.loc[is_culprit, "signal"] = Signal.INCIDENTS
    pairs.loc[pairs["is_related"] | is_culprit, "remote_slowdown"] = np.nan
    is_computed = pairs["signal"].isin(PRESSURES) & pairs["is_steady"].eq(True)
    pairs.loc[is_computed | pairs["reason"].eq(Reason.HEAVY_LOAD), "probability"] = np.nan
    # Without a control group, only the effect on all replicas together is known.
    is_everywhere = pairs["reason"] == Reason.BUSY_EVERYWHERE
    pairs.loc[is_everywhere, "slowdown"] = pairs["remote_slowdown"]
