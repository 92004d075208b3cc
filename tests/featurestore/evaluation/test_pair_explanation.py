"""What is missing to know more of a pair, sentence by sentence."""

import datetime as dt

import pytest

from featurestore.evaluation.explain import PairFacts, describe_missing_data, explain_pair, format_percent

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
    "effective_overlaps": 40.0,
    "activations": 90,
    "window_start": BEGIN,
    "window_end": BEGIN + dt.timedelta(days=4),
    "cluster": "c",
}
UNKNOWN = PAIR | {"status": "unknown"} | dict.fromkeys(("slowdown", "low", "high", "probability"))


def place(node, kind, days=3.0):
    return {"node": node, "node_type": kind, "from": BEGIN, "to": BEGIN + dt.timedelta(days=days), "runs": 45}


SEEN = (place("n1", "t1"), place("n2", "t2"))


def said(pair=PAIR, **facts):
    given = {
        "overlaps_by_node": SEEN,
        "nodes": 2,
        "node_types": ("t1", "t2"),
        "base_ms": {"t1": 9.0, "t2": 9.5},
    } | facts
    return list(describe_missing_data(PairFacts(pair, {}, 30.0, 0.05, **given)))


def test_halving_an_interval_takes_four_times_the_evidence_where_nothing_but_chance_is_in_it():
    wide = PAIR | {
        "slowdown": 2.0,
        "low": 0.5,
        "high": 5.0,
    }  # in logs 1.39 = 3.29 x .421; the floor of .016 is next to none
    [found] = said(wide)
    assert found == "about 121 more effective overlaps would halve the interval (12 days at the current rate)"


def test_what_more_overlaps_cannot_narrow_counts_against_them():
    # log(1.5 / 1.3) / 3.29 = .0435; .0435^2 - .016^2 = .001636, to become .0435^2 / 4 - .016^2 = .000217: 7.5 times
    assert said() == ["about 262 more effective overlaps would halve the interval (26 days at the current rate)"]
    # log(1.44 / 1.36) / 3.29 = .0174 is .016 but for a little
    assert said(PAIR | {"low": 0.36, "high": 0.44}) == [
        "more data cannot halve the interval: partial overlaps and clock skew leave an error of ± 2.7 %"
    ]


def test_too_few_overlaps_say_how_many_more_decide():
    few = UNKNOWN | {"effective_overlaps": 24.0}
    assert said(few) == [
        "about 6 more effective overlaps are needed for a direct estimate (24 hours at the current rate)"
    ]
    soon = UNKNOWN | {"effective_overlaps": 29.0, "window_end": BEGIN + dt.timedelta(hours=29)}
    assert said(soon) == [  # one an hour
        "about 1 more effective overlaps are needed for a direct estimate (60 minutes at the current rate)"
    ]
    never = UNKNOWN | {"effective_overlaps": 0.0}
    assert said(never, overlaps_by_node=()) == ["about 30 more effective overlaps are needed for a direct estimate"]


@pytest.mark.parametrize(
    ("facts", "sentence"),
    [
        ({"fit": {"reason": "too few activations", "runs": 7}}, "a has 7 usable activations; 13 more are needed"),
        ({"fit": {"reason": "constant duration", "runs": 50}}, "nothing can be estimated for a: constant duration"),
        ({"comparison": {"alone": 0}}, "a never ran alone on a node"),
        ({"fit": {"reason": "", "runs": 90}}, "a never ran without b, so the estimate relies on"),
        ({"nodes": 1}, "the cluster has one node"),
        ({"fit": {"reason": "", "runs": 50}, "base_ms": {"t1": 9.0}}, "a never ran on node type t2"),
        ({"overlaps_by_node": SEEN[:1]}, "the two never ran together on node type t2"),
        ({"overlaps_by_node": SEEN[:1]}, "all overlaps were on one node, n1"),
        ({"overlaps_by_node": (place("n1", "t1", 0.5), place("n2", "t2", 0.9))}, "all overlaps were within one day"),
        ({"has_details": False}, "the store has no details for this model"),
    ],
)
def test_each_gap_is_said(facts, sentence):
    assert [each for each in said(**facts) if each.startswith(sentence)]
    assert not [each for each in said() if each.startswith(sentence)]


def test_neither_less_nor_more_is_undecided():
    assert any("undecided" in each for each in said(PAIR | {"probability": 0.5, "low": 0.01}))


def test_an_estimate_that_no_neighbour_brings_about_is_not_told_as_one_that_others_hide():
    [sentence] = said(UNKNOWN, fit={"reason": "", "runs": 200}, evidence={"estimate": -0.34, "error": 0.013})
    assert sentence.startswith("a appears much faster when co-located with b, which interference cannot cause: ")


@pytest.mark.parametrize(
    ("pair", "estimate", "judged"),
    [
        (PAIR, 0.4, True),
        (PAIR, -0.02, True),  # a little below nothing is chance
        (PAIR, -0.21, None),
        (UNKNOWN, -0.6, None),
        (PAIR | {"effective_overlaps": 29.0}, 0.4, None),
    ],
)
def test_chance_is_judged_of_slowdowns_that_their_own_evidence_decides(pair, estimate, judged):
    known = {"estimate": estimate, "error": 0.1, "discovered": True}
    assert explain_pair(PairFacts(pair, {}, 30.0, 0.05, evidence=known))["estimate"]["beyond_chance"] is judged


@pytest.mark.parametrize(("runs", "alone", "told"), [(90, 0, 90), (120, 30, 120), (89, None, None), (119, 30, None)])
def test_a_number_of_runs_that_the_others_contradict_is_none_and_concludes_nothing(runs, alone, told):
    # 90 met it; of a function with several versions the older runs count less than they are
    facts = {"fit": {"reason": "", "runs": runs}, "comparison": {"alone": alone}}
    assert explain_pair(PairFacts(PAIR, {}, 30.0, 0.05, **facts))["evidence"]["runs"] == told
    assert any("never ran without" in each for each in said(**facts)) is (told == 90)


def test_enough_overlaps_that_nothing_tells_apart_ask_for_runs_alone():
    fit = {"reason": "", "runs": 200}
    assert said(UNKNOWN, fit=fit) == [
        "a overlapped with b only when other functions also ran;"
        " overlaps with b alone are needed to separate their effects"
    ]


@pytest.mark.parametrize(
    ("status", "probability", "told"),
    [
        ("observed", 0.9, "b slows down a by more than 5 %"),
        ("observed", 0.1, "b does not slow down a by more than 5 %"),
        ("observed", 0.5, "it is undecided whether b slows down a by more than 5 %"),
        ("predicted", 0.95, "b probably slows down a by more than 5 %"),
        ("predicted", 0.02, "b probably does not slow down a by more than 5 %"),
        ("shared_cause", 0.0, "b is not the cause of the slowdown of a"),
        ("unknown", None, "it is not known whether b slows down a"),
    ],
)
def test_the_verdict_says_what_a_status_does_not(status, probability, told):
    pair = PAIR | {"status": status, "probability": probability}
    if status == "unknown":
        pair = UNKNOWN
    assert explain_pair(PairFacts(pair, {}, 30.0, 0.05))["verdict"] == told


def test_a_placebo_that_shows_something_and_one_that_does_not():
    def placebo(effect):
        evidence = {"placebo": effect, "placebo_error": 0.01}
        return explain_pair(PairFacts(PAIR, {}, 30.0, 0.05, evidence=evidence))["placebo"]["meaning"]

    assert placebo(0.03) == (
        "with one more activation of b on other nodes, the duration of a changes by +3 % ± 1.6 %:"
        " this suggests a shared cause"
    )
    assert placebo(0.005).endswith("no sign of a shared cause")
    assert explain_pair(PairFacts(PAIR, {}, 30.0, 0.05))["placebo"] is None


@pytest.mark.parametrize(("share", "text"), [(0.05, "5 %"), (0.1234, "12.3 %"), (-0.0001, "0 %"), (12.5, "1250 %")])
def test_shares_are_written_as_people_read_them(share, text):
    assert format_percent(share) == text


def test_slowdowns_are_shown_as_signed_percentages():
    pair = PAIR | {"slowdown": 5.706, "low": 0.254, "high": 6.2}
    meaning = explain_pair(PairFacts(pair, {}, 30.0, 0.05))["meaning"]
    assert "is +571 % while" in meaning
    assert "interval +25.4 % to +620 %" in meaning
