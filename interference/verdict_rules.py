"""Decide who is to blame: the verdict on each pair, and the findings to which an incident belongs.

The estimators and the incidents supply evidence as `PairChecks`. The first rule in `decide` that applies gives the
pair its `Reason`. `interference.windows.latency.comparisons` defines *changes* and *levels*.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import reduce
from itertools import permutations
from operator import or_
from typing import Final

import numpy as np

from featurestore.array_types import Floats, Mask
from featurestore.records.causes import CAUSES, Cause
from featurestore.records.findings import Subject, identify_node_finding
from featurestore.records.incidents import LASTING, HarmKind, Incident, SharedResource
from featurestore.records.verdicts import THRESHOLDS, Reason, Verdict
from pipeline.function_names import is_unidentified

Flags = Mask | np.bool_


@dataclass(frozen=True, slots=True, kw_only=True)
class PairChecks:
    """What an estimator measured on n pairs. Arrays have shape (n,), and a check that it does not make is false.

    Attributes:
        probability: Posterior probability that the slowdown exceeds the minimum effect, or NaN.
        is_related: The two call each other or belong to one workflow.
        has_shared_cause: The victim is slow whenever the aggressor is busy, on whichever node.
        is_inseparable: The aggressor always ran together with another function.
        is_implausible_speedup: The victim appears much faster next to the aggressor.
        has_few_overlaps: Two functions ran together too rarely for an estimate.
        has_prediction: The victim's sensitivity and the aggressor's pressure are known.
        is_unconfirmed: At equal overlap in the cluster, the victim was not clearly slower on the aggressor's node.
        rests_on_others: The pair's own runs do not make a slowdown likely.
        harms_a_node_type: They clearly show one on some type of node.
        is_sampled: Only a part of the aggressor's runs is known.
        may_be_full: The nodes may have been full, but their capacity could not be fitted.
        is_everywhere: The aggressor ran next to all replicas of the victim at once.
        has_low_usage: The aggressor uses hardly any resource.
        is_left_out: The aggressor was not part of the victim's regression.
        exceeds_usage: The slowdown is larger than the aggressor's usage can cause.
        is_light_user: The aggressor uses little CPU, and the victim tolerates a much heavier user.
        is_steady: The aggressor's usage hardly changes.
        has_contrast: The victim ran on many nodes with the aggressor, and on many without it.
        is_from_levels: The probability comes from the levels, because the changes show nothing.
        levels_agree: The levels clearly show the slowdown that the changes make likely.
        levels_disagree: The levels make a slowdown likely that the changes refute.
        is_noisy: The standard error exceeds `Thresholds.max_error`.
        exceeds_error: The slowdown exceeds its standard error.
        has_wide_interval: The interval reaches beyond `Thresholds.excluded_slowdown`, so the pair is not cleared.
        needs_exclusion: A low probability clears the pair only together with `excludes_harm`.
        excludes_harm: The data meets `Thresholds.excluded_slowdown` and `Thresholds.visible_slowdown`.
        is_from_pressure: The estimate describes the victim's waiting, and not its latency.
        waits_longer: The estimate describes the latency, and the victim's waiting finds the pair.
        load_harms: By the victim's load curve, the aggressor's CPU usage may cause the minimum effect.
        adds_heavy_load: By that curve, it clearly does, as a large pod on busy nodes, and any load hurts the victim.
        adds_untested_load: The same, but the data is too incomplete to test whether any load hurts.
        had_idle_cpus: The victim waited for a CPU while many were idle.
        may_be_pinned: It waited for a CPU, but may have exclusive ones.
        uses_other_resource: The aggressor hardly uses the resource that the victim waits for.
        has_no_control: No replica of the victim ran without the steady aggressor.
        is_brief: The aggressor was busy next to the victim in only a few windows.
        is_one_of_crowd: Its usage rose mainly during incidents of crowding, together with that of many others.
        is_bystander: Much of their time together was in incidents that the aggressor did not cause. It suffered
            from a steady one too, or uses little. Or it suffered from one, and its usage rose mainly during them.
        is_culprit: The aggressor's growth explains an incident of the victim.
        has_returned: It explains another one that began after the first had ended.
        was_brief: Its only incident was a brief shortage of CPU, without kills or errors.
        was_in_crowd: It was one of the workloads that filled the node in an incident of the victim.
        are_equals: The victim was one of them too, and used at least half as much.
        is_suspect: It grew during an incident that has no culprit.
        coincided: The same, but only the time links the harm to the shortage.
        met_unexplained: The two shared a node during an incident that no usage explains.
    """

    probability: Floats
    is_related: Flags = np.False_
    has_shared_cause: Flags = np.False_
    # The function model
    is_inseparable: Flags = np.False_
    is_implausible_speedup: Flags = np.False_
    has_few_overlaps: Flags = np.False_
    has_prediction: Flags = np.False_
    is_unconfirmed: Flags = np.False_
    rests_on_others: Flags = np.False_
    may_be_full: Flags = np.False_
    harms_a_node_type: Flags = np.False_
    is_sampled: Flags = np.False_
    # The window model
    is_everywhere: Flags = np.False_
    has_low_usage: Flags = np.False_
    is_left_out: Flags = np.False_
    exceeds_usage: Flags = np.False_
    is_light_user: Flags = np.False_
    is_steady: Flags = np.False_
    has_contrast: Flags = np.False_
    is_from_levels: Flags = np.False_
    levels_agree: Flags = np.False_
    levels_disagree: Flags = np.False_
    is_noisy: Flags = np.False_
    exceeds_error: Flags = np.False_
    has_wide_interval: Flags = np.False_
    needs_exclusion: Flags = np.False_
    excludes_harm: Flags = np.False_
    is_from_pressure: Flags = np.False_
    waits_longer: Flags = np.False_
    load_harms: Flags = np.False_
    adds_heavy_load: Flags = np.False_
    adds_untested_load: Flags = np.False_
    had_idle_cpus: Flags = np.False_
    may_be_pinned: Flags = np.False_
    uses_other_resource: Flags = np.False_
    has_no_control: Flags = np.False_
    is_brief: Flags = np.False_
    is_one_of_crowd: Flags = np.False_
    # The incidents
    is_bystander: Flags = np.False_
    is_culprit: Flags = np.False_
    has_returned: Flags = np.False_
    was_brief: Flags = np.False_
    was_in_crowd: Flags = np.False_
    are_equals: Flags = np.False_
    is_suspect: Flags = np.False_
    coincided: Flags = np.False_
    met_unexplained: Flags = np.False_


#: The fields of `PairChecks` that `check_incidents` fills in.
INCIDENT_CHECKS: Final = (
    "is_culprit",
    "has_returned",
    "was_brief",
    "was_in_crowd",
    "are_equals",
    "is_suspect",
    "coincided",
    "met_unexplained",
)


def decide(pairs: PairChecks) -> list[Reason]:
    """Return the reason for each pair's verdict.

    Examples:
        >>> reasons = decide(PairChecks(probability=np.array([0.95, 0.6, 0.3, 0.02])))
        >>> [reason.verdict.value for reason in reasons]
        ['found', 'suspected', 'unknown', 'cleared']
    """
    probability = pairs.probability
    is_likely = probability >= THRESHOLDS.likely
    is_unlikely = probability <= THRESHOLDS.unlikely

    adds_waiting = pairs.is_from_pressure & (probability >= THRESHOLDS.found_from_levels)
    is_from_changes = ~pairs.is_from_levels & ~pairs.is_from_pressure
    has_clear_effect = is_from_changes & (probability >= THRESHOLDS.found) & ~pairs.rests_on_others
    is_shown_twice = pairs.levels_agree & (probability >= THRESHOLDS.found_if_levels_agree)
    is_shown_by_nodes = pairs.is_steady & pairs.has_contrast & (probability >= THRESHOLDS.found_from_levels)
    is_convincing = has_clear_effect | is_shown_twice | is_shown_by_nodes

    stands_out = is_likely & pairs.exceeds_error
    is_too_noisy = pairs.is_noisy & ~stands_out
    could_hide_harm = is_unlikely & pairs.needs_exclusion & ~pairs.excludes_harm
    is_undecided = is_too_noisy | could_hide_harm

    doubts = {
        # Something other than interference can explain the data.
        Reason.CALLS: pairs.is_related,
        Reason.INSEPARABLE: pairs.is_inseparable,
        Reason.IMPLAUSIBLE_SPEEDUP: pairs.is_implausible_speedup,
        Reason.BUSY_EVERYWHERE: pairs.has_shared_cause & pairs.is_everywhere & ~pairs.has_low_usage,
        Reason.SHARED_CAUSE: pairs.has_shared_cause,
        # The pair was not measured.
        Reason.PREDICTED: pairs.has_few_overlaps & pairs.has_prediction,
        Reason.TOO_FEW_OVERLAPS: pairs.has_few_overlaps,
        Reason.LOW_USAGE: pairs.has_low_usage,
        Reason.TOO_MANY_NEIGHBOURS: pairs.is_left_out,
        Reason.OTHER_RESOURCE: pairs.uses_other_resource,
        Reason.ONE_OF_CROWD: pairs.is_one_of_crowd,
        # The neighbour may only react to the victim.
        Reason.BYSTANDER: pairs.is_bystander & (is_likely | pairs.adds_heavy_load),
        Reason.USAGE_TOO_SMALL: is_likely & pairs.exceeds_usage,
        Reason.LIGHT_USER: is_convincing & pairs.is_light_user,
        Reason.MAY_BE_FULL: is_convincing & pairs.may_be_full,
        Reason.UNCONFIRMED: is_likely & pairs.is_unconfirmed,
        Reason.IDLE_CPUS: is_likely & pairs.had_idle_cpus,
        Reason.EXCLUSIVE_CPUS: adds_waiting & pairs.may_be_pinned,
    }
    # A share of the load is computed, not observed, so it cannot single out one of the workloads that filled a node.
    slowdowns = {
        Reason.SHARE_OF_WAIT: adds_waiting & pairs.is_steady & ~pairs.are_equals,
        Reason.WAIT_RISES: adds_waiting & ~pairs.is_steady,
        Reason.CLEAR_EFFECT: has_clear_effect,
        Reason.LEVELS_AGREE: is_shown_twice,
        Reason.MANY_NODES: is_shown_by_nodes,
        Reason.HEAVY_LOAD: pairs.adds_heavy_load & ~pairs.are_equals,
    }
    is_doubtful = reduce(or_, doubts.values())
    has_slowdown = reduce(or_, slowdowns.values()) & ~is_doubtful
    is_decided = ~is_doubtful & ~is_undecided
    # One slow pod is often a coincidence, against which the regression has far more data.
    is_refuted = pairs.is_related | (is_decided & is_unlikely & ~pairs.is_from_pressure)
    grew = pairs.is_suspect | (pairs.coincided & ~is_refuted)
    has_better_evidence = has_slowdown | (is_decided & is_likely)
    is_measured = np.isfinite(probability) & ~is_doubtful & ~is_too_noisy
    is_likely_slower = is_likely & ~pairs.is_from_pressure

    rules = {
        # The regression sees neither kills nor errors nor memory, so it can only doubt a brief shortage of CPU.
        Reason.REPEATED_INCIDENTS: pairs.has_returned & ~has_slowdown,
        Reason.BRIEF_INCIDENT: pairs.was_brief & is_measured & ~has_slowdown & ~is_likely_slower,
        Reason.INCIDENT: pairs.is_culprit & ~has_slowdown,
        Reason.INCIDENT_SUSPECT: grew & ~has_better_evidence,
        **doubts,
        **slowdowns,
        Reason.UNTESTED_LOAD: pairs.adds_untested_load & ~is_likely & ~pairs.waits_longer,
        # The data is too weak. Replicas without a steady neighbour may have an aggressor of their own, so they
        # cannot clear it.
        Reason.MODEST_SHARE: pairs.is_steady & pairs.is_from_pressure & is_likely,
        Reason.SMALL_SHARE: pairs.is_steady & pairs.is_from_pressure,
        Reason.NO_CONTROL: pairs.is_steady & pairs.has_no_control,
        Reason.STEADY_USAGE: pairs.is_steady & (is_undecided | is_unlikely),
        Reason.LEVELS_DISAGREE: is_undecided & pairs.levels_disagree,
        Reason.BRIEF_OVERLAP: is_undecided & pairs.is_brief,
        Reason.TOO_LITTLE_EVIDENCE: is_undecided,
        # A slowdown is suspected.
        Reason.LEVELS_ONLY: is_likely & pairs.is_from_levels,
        Reason.LIKELY: is_likely,
        Reason.WAITING_ONLY: pairs.waits_longer,
        Reason.HARMS_A_NODE_TYPE: pairs.harms_a_node_type,
        # No slowdown was seen.
        Reason.ADDS_LOAD: is_unlikely & pairs.load_harms,
        Reason.CPU_PRESSURE_ONLY: is_unlikely & pairs.is_from_pressure,
        Reason.MEMBER_OF_CROWD: is_unlikely & pairs.was_in_crowd,
        Reason.UNEXPLAINED_INCIDENT: is_unlikely & pairs.met_unexplained,
        Reason.NO_EFFECT: is_unlikely & pairs.excludes_harm,
        Reason.SAMPLED: is_unlikely & pairs.is_sampled,
        Reason.UNLIKELY: is_unlikely & ~pairs.has_wide_interval,
        Reason.INCONCLUSIVE: np.True_,
    }
    reasons = list(rules)
    applies = np.broadcast_arrays(*rules.values())
    return [reasons[first] for first in np.argmax(applies, axis=0)]


def share_blame(incident: Incident, victim: str) -> dict[Subject, float]:
    """Return the findings that own what a victim lost in an incident, with shares that add up to 1.

    Culprits share it in proportion to their growth.
    """
    if not incident.is_occurrence:
        return {}
    if incident.concerns_one_pod:
        return {Subject(incident.diagnosis, victim, kind=incident.kind): 1.0}
    if incident.diagnosis is not Cause.NEIGHBOUR:
        resource = incident.resource or ""
        return {identify_node_finding(incident.diagnosis, victim, incident.node, resource, incident.origin): 1.0}
    total = sum(culprit.share for culprit in incident.culprits)
    return {
        Subject(Cause.NEIGHBOUR, victim, culprit.workload, kind=incident.kind): culprit.share / total
        for culprit in incident.culprits
    }


def group_occurrences(incidents: Iterable[Incident]) -> dict[Subject, list[Incident]]:
    """Return the incidents of each finding, in the given order."""
    occurrences = defaultdict(list)
    for incident in incidents:
        subjects = {subject for victim in incident.victims for subject in share_blame(incident, victim.workload)}
        for subject in sorted(subjects):
            occurrences[subject].append(incident)
    return dict(occurrences)


def has_returned(incidents: Sequence[Incident]) -> bool:
    """Return whether one incident began after another had ended."""
    return max(incident.start for incident in incidents) > min(incident.last_seen for incident in incidents)


def is_one_brief_incident(incidents: Sequence[Incident], victim: str) -> bool:
    """Return whether a finding's occurrences are one brief shortage of CPU that only delayed a victim."""
    if has_returned(incidents):
        return False
    harms = {harm for each in incidents for hurt in each.victims if hurt.workload == victim for harm in hurt.harm}
    is_brief = all(
        each.resource is SharedResource.CPU and each.last_seen - each.start < LASTING for each in incidents
    )
    return is_brief and harms <= {HarmKind.LATENCY, HarmKind.WAITING}


def has_too_few_exits(incidents: Sequence[Incident]) -> bool:
    """Return whether the occurrences of a subject may be an accident, such as one kill at a pod's own limit."""
    exits = sum(len(victim.disruptions) for incident in incidents for victim in incident.victims)
    return exits < CAUSES[incidents[0].diagnosis].min_exits


def check_incidents(incidents: Sequence[Incident]) -> dict[str, set[tuple[str, str]]]:
    """Return the victims and aggressors for which each of `INCIDENT_CHECKS` holds."""
    checks: dict[str, set[tuple[str, str]]] = {name: set() for name in INCIDENT_CHECKS}
    serious = set()
    for subject, occurrences in group_occurrences(incidents).items():
        if not subject.aggressor:
            continue
        pair = (subject.victim, subject.aggressor)
        checks["is_culprit"].add(pair)
        if has_returned(occurrences):
            checks["has_returned"].add(pair)
        if not is_one_brief_incident(occurrences, subject.victim):
            serious.add(pair)
    checks["was_brief"] = checks["is_culprit"] - serious
    for incident in incidents:
        for member, other in permutations(incident.crowd, 2):
            if 2 * (member.after or 0.0) >= (other.after or 0.0):
                checks["are_equals"].add((member.workload, other.workload))
        suspicion = "coincided" if incident.may_be_coincidence else "is_suspect"
        for victim in incident.victims:
            checks[suspicion].update((victim.workload, suspect.workload) for suspect in incident.suspects)
            checks["was_in_crowd"].update((victim.workload, member.workload) for member in incident.crowd)
            checks["met_unexplained"].update((victim.workload, name) for name in incident.not_cleared)
    return checks


def spare_unidentified(reasons: Iterable[Reason], victims: Iterable[str], aggressors: Iterable[str]) -> list[Reason]:
    """Limit the pairs that involve action pods of unknown functions to a suspicion, because they name nobody."""
    spared = []
    for reason, *pair in zip(reasons, victims, aggressors, strict=True):
        accuses = reason.verdict in (Verdict.FOUND, Verdict.SUSPECTED)
        spared.append(Reason.UNIDENTIFIED_PODS if accuses and any(map(is_unidentified, pair)) else reason)
    return spared
