"""Test the sentences that explain a pair."""

import datetime as dt

import pytest

from diagnosis.findings.function_explanation import PairFacts, describe_missing_data, explain_pair
from pipeline.formats import format_percent
from testbed.fakes.snapshots import with_verdict

BEGIN = dt.datetime(2024, 5, 1, tzinfo=dt.UTC)
PAIR = {
    "victim": "a",
    "aggressor": "b",
    "node_type": "",
    "status": "observed",
    "slowdown": 0.4,
    "low": 0.3,
    "high": 0.5,
    "probability": 0.99,
    "verdict": "found",
    "reason": "clear_effect",
    "effective_overlaps": 40.0,
    "activations": 90,
    "period_start": BEGIN,
    "period_end": BEGIN + dt.timedelta(days=4),
    "cluster": "c",
}
UNKNOWN = (
    PAIR
    | {"status": "unknown", "verdict": "unknown", "reason": "inseparable"}
    | dict.fromkeys(("slowdown", "low", "high", "probability"))
)


def node_row(node, kind, days=3.0):
    return {"node": node, "node_type": kind, "from": BEGIN, "to": BEGIN + dt.timedelta(days=days), "runs": 45}


OVERLAPS = (node_row("n1", "t1"), node_row("n2", "t2"))


def missing_data(pair=PAIR, **facts):
    arguments = {
        "overlaps_by_node": OVERLAPS,
        "nodes": 2,
        "node_types": ("t1", "t2"),
        "baseline_ms": {"t1": 9.0, "t2": 9.5},
    } | facts
    return list(describe_missing_data(PairFacts(pair, {}, 30.0, 0.05, 20, **arguments)))


def test_halving_a_wide_interval_takes_four_times_the_data():
    wide = PAIR | {
        "slowdown": 2.0,
        "low": 0.5,
        "high": 5.0,
    }  # On the log scale the width is 1.39 = 3.29 x 0.421, so the systematic error of 0.016 is negligible.
    [sentence] = missing_data(wide)
    assert sentence == "about 121 more runs side by side would halve the interval (12 days at the current rate)"


def test_systematic_error_limits_how_far_an_interval_narrows():
    # log(1.5 / 1.3) / 3.29 = .0435; .0435^2 - .016^2 = .001636, to become .0435^2 / 4 - .016^2 = .000217: 7.5 times
    assert missing_data() == [
        "about 262 more runs side by side would halve the interval (26 days at the current rate)"
    ]
    # log(1.44 / 1.36) / 3.29 = 0.0174, which is barely above the systematic error
    assert missing_data(PAIR | {"low": 0.36, "high": 0.44}) == [
        "more data cannot halve the interval: partial overlaps and clock skew leave an error of ± 2.7 %"
    ]


def test_too_few_overlaps_report_how_many_are_needed():
    few = UNKNOWN | {"effective_overlaps": 24.0}
    assert missing_data(few) == [
        "about 6 more runs side by side are needed for a direct estimate (24 hours at the current rate)"
    ]
    soon = UNKNOWN | {"effective_overlaps": 29.0, "period_end": BEGIN + dt.timedelta(hours=29)}
    assert missing_data(soon) == [  # one an hour
        "about 1 more runs side by side are needed for a direct estimate (60 minutes at the current rate)"
    ]
    never = UNKNOWN | {"effective_overlaps": 0.0}
    assert missing_data(never, overlaps_by_node=()) == [
        "about 30 more runs side by side are needed for a direct estimate"
    ]


@pytest.mark.parametrize(
    ("facts", "sentence"),
    [
        ({"fit": {"reason": "too few activations", "runs": 7}}, "a has 7 usable activations; 13 more are needed"),
        ({"fit": {"reason": "constant duration", "runs": 50}}, "nothing can be measured for a: constant duration"),
        ({"fit": {"reason": "", "runs": 90}}, "a never ran without b, so the estimate relies on"),
        ({"nodes": 1}, "the cluster has one node"),
        ({"fit": {"reason": "", "runs": 50}, "baseline_ms": {"t1": 9.0}}, "a never ran on node type t2"),
        ({"overlaps_by_node": OVERLAPS[:1]}, "the two never ran together on node type t2"),
        ({"overlaps_by_node": OVERLAPS[:1]}, "all overlaps were on one node, n1"),
        (
            {"overlaps_by_node": (node_row("n1", "t1", 0.5), node_row("n2", "t2", 0.9))},
            "all overlaps were within one day",
        ),
        ({"has_details": False}, "the store has no details for this model"),
    ],
)
def test_each_kind_of_missing_data_is_reported(facts, sentence):
    assert [line for line in missing_data(**facts) if line.startswith(sentence)]
    assert not [line for line in missing_data() if line.startswith(sentence)]


def test_middling_probability_is_undecided():
    assert any("undecided" in line for line in missing_data(PAIR | {"reason": "likely", "low": 0.01}))


def test_implausible_speedup_is_explained():
    [sentence] = missing_data(UNKNOWN | {"reason": "implausible_speedup"}, fit={"reason": "", "runs": 200})
    assert sentence.startswith("a appears much faster when co-located with b, which interference cannot cause: ")


@pytest.mark.parametrize(
    ("pair", "estimate", "expected"),
    [
        (PAIR, 0.4, True),
        (PAIR, -0.02, True),  # not significantly negative
        (PAIR, -0.21, None),
        (UNKNOWN, -0.6, None),
        (PAIR | {"effective_overlaps": 29.0}, 0.4, None),
    ],
)
def test_significance_is_reported_only_for_directly_estimated_slowdowns(pair, estimate, expected):
    evidence = {"estimate": estimate, "error": 0.1, "discovered": True}
    assert (
        explain_pair(PairFacts(pair, {}, 30.0, 0.05, 20, evidence=evidence))["estimate"]["beyond_chance"] is expected
    )


@pytest.mark.parametrize(("runs", "expected"), [(90, 90), (120, 120), (89, None)])
def test_inconsistent_activation_count_is_omitted(runs, expected):
    # 90 activations overlapped. The total can be lower, because it discounts older versions.
    facts = {"fit": {"reason": "", "runs": runs}}
    assert explain_pair(PairFacts(PAIR, {}, 30.0, 0.05, 20, **facts))["evidence"]["runs"] == expected
    assert any("never ran without" in line for line in missing_data(**facts)) is (expected == 90)


def test_inseparable_aggressor_needs_overlaps_without_others():
    fit = {"reason": "", "runs": 200}
    assert missing_data(UNKNOWN, fit=fit) == [
        "a overlapped with b only when other functions also ran;"
        " overlaps with b alone are needed to separate their effects"
    ]


@pytest.mark.parametrize(
    ("reason", "expected"),
    [
        ("clear_effect", "b slows down a:"),
        ("likely", "b is suspected"),
        ("unlikely", "b is cleared"),
        ("predicted", "it is not known"),
    ],
)
def test_summary_states_the_stored_verdict_whatever_the_probability(reason, expected):
    pair = with_verdict(PAIR | {"reason": reason})
    assert explain_pair(PairFacts(pair, {}, 30.0, 0.05, 20))["summary"].startswith(expected)


def test_significant_and_insignificant_placebo():
    def placebo(effect):
        evidence = {"placebo": effect, "placebo_error": 0.01}
        return explain_pair(PairFacts(PAIR, {}, 30.0, 0.05, 20, evidence=evidence))["placebo"]["meaning"]

    assert placebo(0.03) == (
        "with one more activation of b on other nodes, the duration of a changes by +3 % ± 1.6 %:"
        " this suggests a shared cause"
    )
    assert placebo(0.005).endswith("no sign of a shared cause")
    assert explain_pair(PairFacts(PAIR, {}, 30.0, 0.05, 20))["placebo"] is None


@pytest.mark.parametrize(("share", "text"), [(0.05, "5 %"), (0.1234, "12.3 %"), (-0.0001, "0 %"), (12.5, "1250 %")])
def test_percent_format(share, text):
    assert format_percent(share) == text


def test_slowdowns_are_shown_as_signed_percentages():
    pair = PAIR | {"slowdown": 5.706, "low": 0.254, "high": 6.2}
    meaning = explain_pair(PairFacts(pair, {}, 30.0, 0.05, 20))["meaning"]
    assert "is +571 % while" in meaning
    assert "interval +25.4 % to +620 %" in meaning
