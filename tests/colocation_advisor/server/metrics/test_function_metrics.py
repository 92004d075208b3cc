"""Tests for the function profile and latency metrics."""

from datetime import UTC, datetime

from colocation_advisor.server.metrics.model import function_metrics, workload_metrics
from testbed.fakes.snapshots import snapshot
from tests.support.metrics import key, samples

AT = datetime(2026, 3, 1, 12, tzinfo=UTC)
ACTIVATIONS = {"guest/a": 500, "guest/b": 900, "guest/c": 100}
SNAPSHOT = snapshot(
    AT,
    {
        "functions": [
            {"cluster": "c1", "function": name, "node_type": kind, "dominant": "cpu", "cpu": "high", "memory": "low",
             "network": "low", "disk": "low", "source": "measured", "cpu_cores": 0.75, "memory_bytes": None,
             "activations": number}
            for name, number in ACTIVATIONS.items() for kind in ("", "t1")
        ],
        "workload_summaries": [{"cluster": "c1", "workload": "guest/b", "interference_class": "noisy"}],
        "latencies": [
            {"cluster": "c1", "function": name, "node_type": kind, "node": node, "activations": 9,
             "p50_ms": base, "p95_ms": 3 * base}
            for name in ACTIVATIONS
            for kind, node, base in (("t1", "", 40.0), ("t2", "", 80.0), ("t2", "n1", 81.0))
        ],
    },
)  # fmt: skip


def test_only_most_active_functions_are_exported() -> None:
    values = samples(function_metrics(SNAPSHOT, 2))
    shown = {name for (metric, labels) in values for label, name in labels if label == "function"}
    assert shown == {"guest/a", "guest/b"}
    labels_b = {"cluster": "c1", "function": "guest/b"}
    assert values["colocation_function_activations", frozenset(labels_b.items())] == 900
    assert values["colocation_function_cpu_used_cores", frozenset(labels_b.items())] == 0.75
    assert ("colocation_function_memory_used_bytes", frozenset(labels_b.items())) not in values
    classes = labels_b | {
        "dominant": "cpu", "cpu": "high", "memory": "low", "network": "low", "disk": "low", "source": "measured",
        "interference_class": "noisy", "class_source": "", "short_name": "guest/b",
    }  # fmt: skip
    assert values["colocation_function_class_info", frozenset(classes.items())] == 1


def test_latency_is_exported_by_node_type_in_seconds() -> None:
    latency = {
        labels: value
        for (metric, labels), value in samples(function_metrics(SNAPSHOT, 3)).items()
        if metric == "colocation_function_latency_seconds" and ("function", "guest/c") in labels
    }
    by_type_and_percentile = {
        (dict(labels)["node_type"], dict(labels)["percentile"]): value for labels, value in latency.items()
    }
    assert by_type_and_percentile == {
        ("t1", "50"): 0.04,
        ("t1", "95"): 0.12,
        ("t2", "50"): 0.08,
        ("t2", "95"): 0.24,
    }


def test_interference_profile_is_exported_without_its_unknown_score() -> None:
    labels = {"cluster": "c1", "workload": "guest/a"}
    row = labels | {"interference_class": "noisy", "class_source": "measured", "slowdown_caused": 0.3}
    values = samples(workload_metrics(snapshot(AT, {"workload_summaries": [row]}), 1))
    assert values["colocation_workload_slowdown_caused_ratio", frozenset(labels.items())] == 0.3
    assert ("colocation_workload_slowdown_suffered_ratio", frozenset(labels.items())) not in values
    labels |= {"interference_class": "noisy", "source": "measured"}
    assert values["colocation_workload_interference_class", frozenset(labels.items())] == 1


def test_a_rare_sensitive_function_is_exported_before_an_active_neutral_one() -> None:
    profiles = {"guest/rare": ("sensitive", 0.4, 10), "guest/busy": ("neutral", 0.01, 9000)}
    functions = []
    summaries = []
    for name, (own_class, suffered, runs) in profiles.items():
        functions.append({"cluster": "c1", "function": name, "node_type": "", "activations": runs, "p50_ms": 250.0})
        summary = {"interference_class": own_class, "slowdown_suffered": suffered, "cpu_cores": runs / 1000}
        summaries.append({"cluster": "c1", "workload": name, **summary})
    model = snapshot(AT, {"functions": functions, "workload_summaries": summaries})
    values = samples([*function_metrics(model, 1), *workload_metrics(model, 1)])
    assert "guest/busy" not in str(values)
    assert values[key("function_slowdown_suffered_ratio", cluster="c1", function="guest/rare")] == 0.4
    assert values[key("function_duration_median_seconds", cluster="c1", function="guest/rare")] == 0.25


def test_the_counts_of_a_namespace_include_the_workloads_that_are_not_exported() -> None:
    names = ("shop/deployment/web", "shop/thumbnail", "shop/job/import", "ci/job/build")
    rows = [{"cluster": "c1", "workload": name, "interference_class": "noisy", "assessed": True} for name in names]
    values = samples(workload_metrics(snapshot(AT, {"workload_summaries": rows}), 1))
    labels = {"cluster": "c1", "interference_class": "noisy", "checked": "yes"}
    counts = [values[key("namespace_workloads", workload_namespace=name, **labels)] for name in ("shop", "ci")]
    assert counts == [3, 1]


def test_a_short_name_keeps_its_kind_only_if_its_own_cluster_has_two_of_that_name() -> None:
    workloads = [("c1", "shop/deployment/web"), ("c1", "shop/job/web"), ("c2", "shop/statefulset/web")]
    rows = [{"cluster": cluster, "workload": name} for cluster, name in workloads]
    values = samples(workload_metrics(snapshot(AT, {"workload_summaries": rows}), 3))
    names = {dict(labels)["short_name"] for metric, labels in values if metric == "colocation_workload_class_info"}
    assert names == {"shop/deployment/web", "shop/job/web", "shop/web"}
