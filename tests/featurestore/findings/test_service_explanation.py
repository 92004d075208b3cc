"""Explanations of estimates from windows."""

from featurestore.findings.service_explanation import WindowPairFacts, describe_workload, explain_window_pair
from tests.support.snapshots import with_verdict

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
        ("advice", document["windows"]["advice"]),
        ("missing", document["missing"]),
    )}}  # fmt: skip


def test_a_noisy_neighbour_is_explained_with_its_cost_and_a_remedy():
    result = explain()
    assert all(text in result["observations"] for text in ("36 hours", "disk usage", "12.5 %", "15 minutes"))
    assert "different nodes" in result["advice"]
    assert "service mesh" in result["missing"]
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


def test_related_and_harmless_pairs_get_no_advice_to_move():
    related = explain({"status": "related", "slowdown": None, "probability": None})
    assert "same requests" in related["summary"]
    assert related["advice"] == explain({"probability": 0.01})["advice"] == ""


def test_causes_that_are_no_neighbour_come_with_their_own_advice():
    throttled = VICTIM | {"cpu_limit_slowdown": 0.8}
    assert describe_workload(throttled) == "up to +80 % from its own CPU limit: raise or remove the limit"
    assert "raise or remove the limit" in explain({"probability": 0.01}, victim=throttled)["advice"]
    assert "+20 %" in explain(details={"remote_slowdown": 0.2})["advice"]
