"""The verdict rules."""

import numpy as np
import pytest

from featurestore.records.verdicts import Reason
from interference.verdict_rules import PairChecks, decide, spare_unidentified

CASES = [
    (0.9, "", "found clear_effect"),
    (0.9, "is_noisy is_everywhere has_prediction waits_longer load_harms", "found clear_effect"),
    (0.99, "is_from_pressure", "found wait_rises"),
    (0.99, "is_from_pressure is_steady", "found share_of_wait"),
    (0.98, "is_from_pressure", "suspected likely"),
    (0.0, "excludes_harm waits_longer", "suspected waiting_only"),
    (0.0, "excludes_harm load_harms", "unknown adds_load"),
    (0.98, "is_from_pressure is_steady may_be_pinned", "suspected modest_share"),
    (0.4, "is_from_pressure is_steady had_idle_cpus", "unknown small_share"),
    (0.5, "is_from_pressure had_idle_cpus", "unknown idle_cpus"),
    (0.99, "is_from_pressure may_be_pinned", "suspected exclusive_cpus"),
    (np.nan, "uses_other_resource", "unknown other_resource"),
    (0.1, "is_steady has_no_control", "unknown no_control"),
    (0.3, "is_noisy is_brief has_no_control", "unknown brief_overlap"),
    (1.0, "is_bystander", "unknown bystander"),
    (1.0, "is_one_of_crowd", "unknown one_of_crowd"),
    (0.0, "is_one_of_crowd excludes_harm", "unknown one_of_crowd"),
    (0.0, "excludes_harm load_harms adds_heavy_load", "found heavy_load"),
    (0.0, "excludes_harm load_harms adds_heavy_load are_equals", "unknown adds_load"),
    (0.0, "adds_heavy_load is_one_of_crowd", "unknown one_of_crowd"),
    (0.0, "excludes_harm load_harms adds_untested_load", "unknown untested_load"),
    (0.899, "", "suspected likely"),
    (0.5, "is_light_user", "suspected likely"),
    (0.499, "exceeds_usage is_from_levels needs_exclusion is_steady levels_disagree", "unknown inconclusive"),
    (0.101, "excludes_harm is_from_pressure", "unknown inconclusive"),
    (0.1, "", "cleared unlikely"),
    (0.1, "needs_exclusion excludes_harm", "cleared no_effect"),
    (0.0, "needs_exclusion", "unknown too_little_evidence"),
    (0.0, "needs_exclusion levels_disagree", "unknown levels_disagree"),
    (0.0, "excludes_harm is_from_pressure", "unknown cpu_pressure_only"),
    (0.0, "excludes_harm is_steady", "unknown steady_usage"),
    (0.82, "levels_agree", "found levels_agree"),
    (0.81, "levels_agree", "suspected likely"),
    (0.99, "is_from_levels is_steady has_contrast", "found many_nodes"),
    (0.98, "is_from_levels is_steady has_contrast", "suspected levels_only"),
    (1.0, "is_from_levels is_steady", "suspected levels_only"),
    (1.0, "is_from_levels has_contrast", "suspected levels_only"),
    (0.7, "is_noisy", "unknown too_little_evidence"),
    (0.7, "is_noisy is_steady", "unknown steady_usage"),
    (0.7, "is_noisy exceeds_error", "suspected likely"),
    (0.3, "is_noisy exceeds_error", "unknown too_little_evidence"),
    (1.0, "is_light_user", "suspected light_user"),
    (1.0, "may_be_full", "suspected may_be_full"),
    (1.0, "is_unconfirmed", "suspected unconfirmed"),
    (0.02, "may_be_full", "cleared unlikely"),
    (1.0, "rests_on_others", "suspected likely"),
    (0.02, "harms_a_node_type", "suspected harms_a_node_type"),
    (0.02, "is_sampled", "unknown sampled"),
    (0.85, "is_light_user levels_agree", "suspected light_user"),
    (1.0, "is_light_user exceeds_usage", "unknown usage_too_small"),
    (1.0, "is_related has_shared_cause", "unknown calls"),
    (0.0, "has_shared_cause is_everywhere", "suspected busy_everywhere"),
    (np.nan, "has_shared_cause is_everywhere has_low_usage", "unknown shared_cause"),
    (1.0, "has_few_overlaps has_prediction", "unknown predicted"),
    (1.0, "has_few_overlaps has_prediction is_inseparable", "unknown inseparable"),
    (0.0, "has_few_overlaps", "unknown too_few_overlaps"),
    (0.0, "is_implausible_speedup", "unknown implausible_speedup"),
    (np.nan, "is_left_out has_low_usage", "unknown low_usage"),
    (np.nan, "is_left_out", "unknown too_many_neighbours"),
]


@pytest.mark.parametrize(("probability", "flags", "expected"), CASES)
def test_the_first_rule_that_applies_decides(probability, flags, expected):
    [reason] = decide(PairChecks(probability=np.array([probability]), **dict.fromkeys(flags.split(), np.True_)))
    assert f"{reason.verdict} {reason}" == expected


def test_each_reason_has_a_case():
    # test_incidents_revise_a_verdict has the cases for these.
    of_incidents = {
        Reason.REPEATED_INCIDENTS,
        Reason.INCIDENT,
        Reason.BRIEF_INCIDENT,
        Reason.INCIDENT_SUSPECT,
        Reason.MEMBER_OF_CROWD,
        Reason.UNEXPLAINED_INCIDENT,
    }
    of_inputs = {Reason.UNIDENTIFIED_PODS}
    assert {expected.split()[1] for _, _, expected in CASES} == set(Reason) - of_incidents - of_inputs


def test_action_pods_of_unknown_function_are_at_most_suspected():
    reasons = [Reason.CLEAR_EFFECT, Reason.NO_EFFECT, Reason.CLEAR_EFFECT]
    unknown = "openwhisk/pods/(unidentified-actions)"
    spared = spare_unidentified(reasons, ["a/f"] * 3, [unknown, unknown, "a/g"])
    assert [reason.verdict for reason in spared] == ["suspected", "cleared", "found"]
