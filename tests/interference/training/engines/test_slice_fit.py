"""Fits of one slice of a small simulated history with known slowdowns, and of histories without usable data."""

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest

from featurestore.co_runner_hashes import hash_function
from interference.training.engines import slice_fit
from interference.training.engines.base import TrainingData, TrainingOptions
from interference.training.engines.output_tables import build_concurrency_table, table_schema
from interference.training.engines.slice_fit import fit_slice, prepare_data
from interference.training.engines.slice_pooling import Declarations, build_model
from jobs.config import LearnSettings
from tests.support.functions.history import BEGIN_US, simulate_history

OPTIONS = TrainingOptions()


def training_data(simulated, **changes):
    result = TrainingData(
        simulated.activations,
        simulated.placements,
        simulated.nodes,
        simulated.usage,
        BEGIN_US,
        BEGIN_US + simulated.hours * 3_600_000_000,
    )
    return replace(result, **changes)


def train(data, options, **declarations):
    return build_model(
        fit_slice(data, options)[0], Declarations(nodes=data.nodes, **declarations), options.estimation
    )


@pytest.fixture(scope="module")
def simulated():
    return simulate_history(slowdown=0.6)


@pytest.fixture(scope="module")
def trained(simulated):
    return train(training_data(simulated), OPTIONS)


def matching_rows(table, **expected):
    return [row for row in table.to_pylist() if all(row[name] == value for name, value in expected.items())]


def test_estimates_the_slowdown_of_the_interfering_pair(trained):
    [pair] = matching_rows(trained.tables["pairs"], victim="guest/f0", aggressor="guest/f1")
    assert pair["status"] == "observed"
    assert pair["probability"] > 0.99
    assert pair["low"] <= 0.6 <= pair["high"]
    assert pair["slowdown"] == pytest.approx(0.6, abs=0.1)
    assert pair["effective_overlaps"] > 100


def test_reports_no_false_positives(trained):
    others = [
        row
        for row in trained.tables["pairs"].to_pylist()
        if (row["victim"], row["aggressor"]) != ("guest/f0", "guest/f1")
    ]
    assert len(others) > 10
    assert [row for row in others if (row["probability"] or 0) > 0.5] == []


def test_attributes_every_activation_to_its_only_pod(simulated, trained):
    assert trained.metrics["attribution"]["exact"] == simulated.activations.num_rows
    assert trained.metrics["attribution"]["skew_max_ms"] == 0


def test_tables_match_the_snapshot_schema(trained):
    for name, table in trained.tables.items():
        assert table.schema.equals(table_schema(name)), name


def test_latency_excludes_initialization_and_is_split_by_node(simulated, trained):
    successes = simulated.activations
    selected = successes.filter(pc.equal(successes["function"], "guest/f3"))
    execution = selected["duration_ms"].to_numpy() - np.nan_to_num(selected["init_ms"].to_numpy(zero_copy_only=False))
    [whole] = matching_rows(trained.tables["latencies"], function="guest/f3", node="")
    assert whole["activations"] == selected.num_rows
    assert whole["p50_ms"] == pytest.approx(np.percentile(execution, 50))
    assert whole["p95_ms"] == pytest.approx(np.percentile(execution, 95))
    by_node = [row for row in matching_rows(trained.tables["latencies"], function="guest/f3") if row["node"]]
    assert sum(row["activations"] for row in by_node) == selected.num_rows


@pytest.mark.slow
def test_co_runner_medians_match_a_direct_calculation(simulated, trained):
    """Brute force: select the f0 activations that only f1 overlapped for at least half of their duration."""
    node_of = {(row["function"], row["started"]): row["node"] for row in simulated.placements.to_pylist()}
    placed = [
        (row["function"], node_of[row["function"], row["start"].replace(minute=0, second=0, microsecond=0)],
         row["start"].timestamp(), row["end"].timestamp(), row)
        for row in simulated.activations.select(["function", "start", "end", "duration_ms", "init_ms"]).to_pylist()
    ]  # fmt: skip
    by_place = {}
    for function, node, start, end, _ in placed:
        by_place.setdefault((function, node), []).append((start, end))
    spans = {place: np.array(matching_rows) for place, matching_rows in by_place.items()}
    times = []
    for function, node, start, end, row in placed:
        if function != "guest/f0":
            continue
        exposure = {}
        for name in (f"guest/f{code}" for code in range(5)):
            intervals = spans.get((name, node), np.empty((0, 2)))
            overlap = np.maximum(np.minimum(intervals[:, 1], end) - np.maximum(intervals[:, 0], start), 0).sum()
            exposure[name] = overlap / (end - start) - (name == "guest/f0")
        if {name for name, share in exposure.items() if share >= 0.5} == {"guest/f1"}:
            times.append(row["duration_ms"] - (row["init_ms"] or 0))
    result = matching_rows(
        trained.tables["co_runner_sets"],
        function="guest/f0",
        node="",
        co_runner_set=_signed(hash_function("guest/f1")),
    )
    assert sum(row["activations"] for row in result) == pytest.approx(len(times), abs=2)
    assert result[0]["p50_ms"] == pytest.approx(np.median(times), rel=0.01)
    [alone] = matching_rows(trained.tables["co_runner_sets"], function="guest/f0", node="", co_runner_set=0)
    assert 1.4 < result[0]["p50_ms"] / alone["p50_ms"] < 1.75


def _signed(number):
    return number - 2**64 if number >= 2**63 else number


def test_profiles_report_usage_per_busy_second(trained):
    for function, cores in (("guest/f0", 0.8), ("guest/f3", 0.1)):
        [row] = matching_rows(trained.tables["functions"], function=function, node_type="")
        assert row["cpu_cores"] == pytest.approx(cores, rel=0.02)
        assert row["memory_bytes"] == pytest.approx(1e8)
        assert row["source"] == "measured"
    [row] = matching_rows(trained.tables["functions"], function="guest/f0", node_type="")
    assert row["dominant"] == "cpu"  # .8 of 4 cores against 1e8 of 8e9 bytes
    [row] = matching_rows(trained.tables["functions"], function="guest/f2", node_type="")
    assert row["dominant"] == "network"  # 50 MB/s of 125 MB/s
    assert row["network_bytes_per_s"] == pytest.approx(50e6, rel=0.02)


def test_profiles_report_usage_per_activation(simulated, trained):
    [row] = matching_rows(trained.tables["functions"], function="guest/f2", node_type="")
    selected = simulated.activations.filter(pc.equal(simulated.activations["function"], "guest/f2"))
    seconds = (
        selected["duration_ms"].to_numpy() - np.nan_to_num(selected["init_ms"].to_numpy(zero_copy_only=False))
    ) / 1000
    assert row["network_bytes_per_run"] == pytest.approx(50e6 * seconds.mean(), rel=0.02)
    assert row["cpu_seconds_per_run"] == pytest.approx(0.1 * seconds.mean(), rel=0.02)
    assert row["memory_bytes_p95"] == pytest.approx(1e8)
    assert row["disk_bytes_per_run"] is None


def test_concurrency_is_the_mean_of_the_last_hour(simulated, trained):
    start = simulated.activations["start"].cast(pa.int64()).to_numpy()
    last = start.max() + 1_000_000
    end = simulated.activations["end"].cast(pa.int64()).to_numpy()
    overlap = np.clip(np.minimum(end, last) - np.maximum(start, last - 3_600_000_000), 0, None)
    name = np.array(simulated.activations["function"].to_pylist())
    for function in ("guest/f0", "guest/f1"):
        result = sum(row["running"] for row in matching_rows(trained.tables["concurrency"], function=function))
        assert result == pytest.approx(overlap[name == function].sum() / 3.6e9)


def test_concurrency_table_has_mean_pod_counts(simulated):
    """In the last hour, f1's pod existed for 15 minutes and f0's pod served f0 for 12 minutes."""
    last = BEGIN_US + simulated.hours * 3_600_000_000
    time = pa.timestamp("us", tz="UTC")

    def placement(function, started, since, ended):
        row = simulated.placements.filter(pc.equal(simulated.placements["function"], function))[-1:]
        for name, at in (("started", started), ("function_from", since), ("ended", ended)):
            value = pa.array([None if at is None else last - at * 60_000_000], pa.int64()).cast(time)
            index = row.schema.get_field_index(name)
            row = row.set_column(index, row.schema.field(index), value.cast(row.schema.field(index).type))
        return row

    placements = pa.concat_tables([placement("guest/f0", 40, 22, 10), placement("guest/f1", 15, None, None)])
    result = matching_rows(
        build_concurrency_table(prepare_data(training_data(simulated), OPTIONS).activations, last, placements)
    )
    pods = {row["function"]: row["pods"] for row in result if row["pods"] is not None}
    assert pods == pytest.approx({"guest/f0": 12 / 60, "guest/f1": 15 / 60})


@pytest.mark.slow
def test_failed_activations_are_co_runners_but_not_training_rows(simulated):
    """If all of f1's activations fail, f1 is not a victim but still slows down f0."""
    failed = pc.equal(simulated.activations["function"], "guest/f1")
    status = pc.if_else(failed, pa.scalar(1, pa.int32()), pa.scalar(0, pa.int32()))
    position = simulated.activations.schema.get_field_index("status_code")
    result = train(
        training_data(simulated, activations=simulated.activations.set_column(position, "status_code", status)),
        OPTIONS,
    )
    [pair] = matching_rows(result.tables["pairs"], victim="guest/f0", aggressor="guest/f1")
    assert pair["low"] <= 0.6 <= pair["high"]
    assert matching_rows(result.tables["pairs"], victim="guest/f1") == []
    assert matching_rows(result.tables["latencies"], function="guest/f1") == []


@pytest.mark.slow
def test_composite_activations_are_ignored(simulated, trained):
    whole = simulated.activations.slice(0, 1)
    for name, value in (("activation_id", "ff"), ("function", "guest/all")):
        whole = whole.set_column(whole.schema.get_field_index(name), name, pa.array([value]))
    whole = whole.set_column(whole.schema.get_field_index("composite"), "composite", pa.array([True]))
    end = whole.schema.get_field_index("end")
    whole = whole.set_column(end, "end", simulated.activations["end"].slice(simulated.activations.num_rows - 1))
    result = train(training_data(simulated, activations=pa.concat_tables([simulated.activations, whole])), OPTIONS)
    assert result.tables["pairs"].equals(trained.tables["pairs"])
    assert matching_rows(result.tables["functions"], function="guest/all") == []
    assert result.metrics["composites"] == 1


@pytest.mark.slow
def test_result_does_not_depend_on_row_order(simulated, trained):
    shuffled = simulated.activations.take(
        pa.array(np.random.default_rng(3).permutation(simulated.activations.num_rows))
    )
    result = train(training_data(simulated, activations=shuffled), OPTIONS)
    assert result.tables["pairs"].equals(trained.tables["pairs"])
    assert result.tables["latencies"].equals(trained.tables["latencies"])


@pytest.mark.slow
def test_worker_processes_give_the_same_result_as_threads(simulated, trained, monkeypatch):
    monkeypatch.setattr(slice_fit, "_MIN_ACTIVATIONS_FOR_PROCESSES", 0)
    result = train(training_data(simulated), replace(OPTIONS, threads=2))
    assert result.tables["pairs"].num_rows > 0
    assert result.tables["pairs"].equals(trained.tables["pairs"])


def test_a_full_slice_is_fitted_in_worker_processes():
    assert LearnSettings().activations / 2 >= slice_fit._MIN_ACTIVATIONS_FOR_PROCESSES


def test_empty_window_gives_empty_tables(simulated):
    result = train(
        training_data(
            simulated,
            activations=simulated.activations[:0],
            placements=simulated.placements[:0],
            usage=simulated.usage[:0],
        ),
        OPTIONS,
    )
    assert {name: table.num_rows for name, table in result.tables.items()} == {
        "pairs": 0,
        "functions": 0,
        "latencies": 0,
        "concurrency": 0,
        "co_runner_sets": 0,
    }


def test_single_function_has_latency_and_only_self_interference(simulated):
    alone = simulated.activations.filter(pc.equal(simulated.activations["function"], "guest/f3"))
    result = train(training_data(simulated, activations=alone), OPTIONS)
    assert {row["aggressor"] for row in result.tables["pairs"].to_pylist()} <= {"guest/f3"}
    assert len(matching_rows(result.tables["latencies"], function="guest/f3", node="")) == 1


def test_no_training_rows_without_placements(simulated):
    result = train(training_data(simulated, placements=simulated.placements[:0]), OPTIONS)
    assert result.metrics["attribution"]["none"] == simulated.activations.num_rows
    assert result.tables["pairs"].num_rows == 0
    assert result.metrics["training_rows"] == 0


@pytest.mark.slow
@pytest.mark.parametrize("defect", ["failed", "cold", "constant", "zero"])
def test_degenerate_histories_give_unknown_pairs(simulated, defect):
    table = simulated.activations
    n = table.num_rows
    changes = {
        "failed": {"status_code": pa.array(np.full(n, 2, np.int32))},
        "cold": {"init_ms": pa.array(np.full(n, 1.0))},
        "constant": {"duration_ms": pa.array(np.full(n, 1000.0)), "init_ms": pa.nulls(n, pa.float64())},
        "zero": {"duration_ms": pa.array(np.zeros(n)), "init_ms": pa.nulls(n, pa.float64()), "end": table["start"]},
    }
    for name, column in changes[defect].items():
        table = table.set_column(table.schema.get_field_index(name), name, column)
    with np.errstate(all="raise", under="ignore"):
        result = train(training_data(simulated, activations=table), OPTIONS)
    if defect != "cold":
        assert [row for row in result.tables["pairs"].to_pylist() if row["status"] == "observed"] == []


def test_progress_counts_the_victims(simulated):
    calls = []
    few = simulated.activations[:500]
    fit_slice(training_data(simulated, activations=few), OPTIONS, lambda done, of: calls.append((done, of)))
    functions = len(set(few["function"].to_pylist()))
    assert calls == [(k + 1, functions) for k in range(functions)]


@pytest.mark.slow
def test_declarations_apply_until_a_profile_is_measured(simulated):
    import msgspec

    from pipeline.records import Workflow, WorkflowAction

    document = msgspec.json.encode(
        Workflow("wf", "w", actions=(WorkflowAction("f4", performance_profile={"cpu": "high", "memory": "low"}),))
    ).decode()
    declared = pa.table(
        {
            "function": ["guest/f3", "guest/new"],
            "node_type": ["", ""],
            "cpu_cores": [3.0, 2.0],
            "memory_bytes": [1e9, None],
            "network_bytes_per_s": pa.array([None, None], pa.float64()),
            "disk_bytes_per_s": pa.array([None, None], pa.float64()),
            "interference_class": [None, "noisy"],
        }
    )
    workflows = pa.table({"namespace": ["wf"], "document": [document]})
    only_f3 = simulated.usage.filter(pc.match_substring_regex(simulated.usage["name"], r"-3$"))
    result = train(training_data(simulated, usage=only_f3), OPTIONS, declared=declared, workflows=workflows).tables[
        "functions"
    ]
    [measured] = matching_rows(result, function="guest/f3", node_type="")
    assert (measured["source"], measured["cpu_cores"]) == ("measured", pytest.approx(0.1, rel=0.02))
    [new] = matching_rows(result, function="guest/new", node_type="")
    assert (new["source"], new["cpu_cores"], new["activations"]) == ("declared", 2.0, 0)
    [from_workflow] = matching_rows(result, function="guest/f4", node_type="")
    assert (from_workflow["source"], from_workflow["dominant"], from_workflow["cpu"], from_workflow["memory"]) == (
        "declared",
        "cpu",
        "high",
        "low",
    )
