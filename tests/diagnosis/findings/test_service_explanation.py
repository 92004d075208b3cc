"""Explanations of estimates from windows."""

import pytest

from diagnosis.findings.service_explanation import WindowPairFacts, describe_workload, explain_window_pair
from testbed.fakes.snapshots import with_verdict

PAIR = {"victim": "cart", "aggressor": "report", "status": "observed", "signal": "latency", "slowdown": 0.4,
        "low": 0.3, "high": 0.5, "probability": 0.99, "effective_overlaps": 50.0, "activations": 2160}  # fmt: skip
DETAILS = {"shared_minutes": 2160.0, "resource": "disk", "affected_share": 0.125, "latency_cost_s_per_day": 900.0}
VICTIM = {"assessed": True, "reason": "", "signal": "latency", "replicas": 3, "window_s": 60.0}


def explain(pair=(), details=(), victim=(), **others):
    facts = WindowPairFacts(
        with_verdict(PAIR | dict(pair)), {}, None, DETAILS | dict(details), VICTIM | dict(victim), **others
    )
    document = explain_window_pair(facts)
    return {**document, **{name: " | ".join(texts) for name, texts in (
        ("observations", document["windows"]["observations"]),
        ("missing", document["missing"]),
    )}}  # fmt: skip


def test_a_noisy_neighbour_is_explained():
    result = explain()
    assert all(text in result["observations"] for text in ("36 h", "disk usage"))
    assert "call each other" in result["missing"]
    assert explain(knows_calls=True)["missing"] == ""


def test_cpu_pressure_is_labelled_as_weaker_evidence():
    assert "weaker evidence" in explain({"signal": "cpu_pressure"})["meaning"]
    assert "weaker evidence" not in explain()["meaning"]


def test_only_latency_clears_and_only_what_was_excluded():
    assert "above 10 % is ruled out" in explain({"probability": 0.01})["summary"]
    assert explain({"probability": 0.01, "signal": "cpu_pressure"})["summary"].startswith("it is not known")


def test_a_suspect_without_a_control_group_has_a_size_but_no_interval():
    result = explain({"reason": "busy_everywhere", "low": None, "high": None, "probability": None})
    assert "+40 %" in result["meaning"]
    assert "suspected" in result["summary"]


def test_related_pairs_and_shared_causes_get_no_size():
    assert (
        "not counted as interference"
        in explain({"status": "related", "slowdown": None, "probability": None})["meaning"]
    )
    assert "share a cause" in explain({"reason": "shared_cause"})["meaning"]
    assert "no estimate" in explain({"reason": "low_usage", "slowdown": None})["meaning"]


def test_estimate_has_its_interval_and_says_what_the_probability_means():
    meaning = explain()["meaning"]
    assert all(text in meaning for text in ("mean latency of cart changes by +40 %", "+30 % to +50 %", "5 % is 0.99"))
    assert "slow requests" in explain(details={"slow_request_increase": 1.0})["meaning"]
    assert explain(details={"victim": "cart"})["windows"].keys() == {*DETAILS, "observations"}


@pytest.mark.parametrize(
    ("key", "phrase", "with_it", "without_it"),
    [
        ("observations", "windows of 60 s", {}, {"victim": {"window_s": None}}),
        (
            "observations",
            "1,200 requests with a mean latency of 4.2 ms",
            {"victim": {"requests": 1200, "mean_latency_s": 0.0042}},
            {"victim": {"requests": 1200}},
        ),
        ("observations", "2 d", {"details": {"shared_minutes": 2880}}, {"details": {"shared_minutes": 2879}}),
        ("observations", "90th percentile", {}, {"pair": {"reason": "busy_everywhere", "probability": None}}),
        ("observations", "served as the comparison", {"victim": {"replicas": 2}}, {"victim": {"replicas": 1}}),
        ("observations", "disk usage", {}, {"pair": {"probability": 0.6}}),
        ("observations", "also slow down", {"details": {"remote_slowdown": 0.05}}, {}),
        ("observations", "CPU limit (+80 %)", {"victim": {"cpu_limit_slowdown": 0.8}}, {}),
        ("missing", "not checked", {"victim": {"assessed": False, "reason": "x"}}, {"victim": {"reason": "x"}}),
        (
            "missing",
            "own replicas",
            {"pair": {"aggressor": "cart", "activations": 0}},
            {"pair": {"aggressor": "cart"}},
        ),
        ("missing", "did not share", {"pair": {"activations": 0}}, {}),
        ("missing", "more time together", {"pair": {"probability": 0.6}}, {}),
        (
            "missing",
            "export a request latency",
            {"pair": {"signal": "cpu_pressure"}, "victim": {"signal": "cpu_pressure"}},
            {},
        ),
        (
            "missing",
            "one replica",
            {"victim": {"replicas": 1}},
            {"victim": {"replicas": 1}, "pair": {"reason": "busy_everywhere", "probability": None}},
        ),
        ("missing", "call each other", {}, {"pair": {"aggressor": "cart"}}),
    ],
)
def test_sentence_appears_only_if_it_is_true(key, phrase, with_it, without_it):
    assert phrase in explain(**with_it)[key]
    assert phrase not in explain(**without_it)[key]


def test_workload_is_described_by_its_own_causes_or_why_it_was_skipped():
    assert describe_workload(VICTIM | {"cpu_limit_slowdown": 0.8}) == "up to +80 % from its own CPU limit"
    assert describe_workload(VICTIM | {"signal": "cpu_pressure"}) == "weaker evidence"
    assert describe_workload(VICTIM | {"assessed": False, "reason": "new"}) == "not checked as a victim: new"
