"""Test attribution against worked cases and a brute-force search."""

import datetime as dt

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from featurestore.arrow_conversion import to_codes
from interference.functions.attribution.joint_assignment import estimate_clock_offset
from interference.functions.attribution.matching import (
    attribute_activations,
    find_most_frequent,
    read_node_draws,
    summarize_attribution,
)

SECOND = 1_000_000
TIME = pa.timestamp("us", tz="UTC")


def timestamp(seconds):
    return None if seconds is None else dt.datetime(2024, 5, 1, tzinfo=dt.UTC) + dt.timedelta(seconds=seconds)


def make_placements(*rows):
    """Build a table from (pod, node, function, start, end) rows."""
    return pa.table(
        {
            "namespace": pa.array(["ns"] * len(rows), pa.string()),
            "pod": pa.array([row[0] for row in rows], pa.string()),
            "node": pa.array([row[1] for row in rows], pa.string()),
            "function": pa.array([row[2] for row in rows], pa.string()),
            "function_from": pa.array([timestamp(row[3]) for row in rows], TIME),
            "started": pa.array([timestamp(row[3]) for row in rows], TIME),
            "ended": pa.array([timestamp(row[4]) for row in rows], TIME),
        }
    )


def make_activations(*rows, composite=False, node=None, pod=None):
    """Build a table from (function, start, end) rows."""
    return pa.table(
        {
            "function": pa.array([row[0] for row in rows], pa.string()),
            "start": pa.array([timestamp(row[1]) for row in rows], TIME),
            "end": pa.array([timestamp(row[2]) for row in rows], TIME),
            "composite": pa.array([composite] * len(rows)),
            "node": pa.array([node] * len(rows), pa.string()),
            "pod": pa.array([pod] * len(rows), pa.string()),
        }
    )


def make_cpu_samples(*rows):
    """Build a table from (pod, time, cores) rows."""
    return pa.table(
        {
            "namespace": pa.array(["ns"] * len(rows), pa.string()),
            "name": pa.array([row[0] for row in rows], pa.string()),
            "at": pa.array([timestamp(row[1]) for row in rows], TIME),
            "value": pa.array([row[2] for row in rows], pa.float64()),
        }
    )


def attribute_one(activations, placements, usage=None, skew=SECOND):
    table = attribute_activations(activations, placements, usage, skew_us=skew, step_us=10 * SECOND)
    [row] = table.to_pylist()
    return row


def test_one_pod_is_exact():  # A1
    row = attribute_one(make_activations(("f", 10, 20)), make_placements(("p", "n1", "f", 0, 100)))
    assert row == {"node": "n1", "pod": "p", "method": "exact", "skew_us": 0}


def test_cold_start_needs_the_label_only_after_initialisation():
    placements = make_placements(
        ("p", "n1", "f", 14, 100), ("q", "n2", "f", 14, 100)
    )  # labelled at 14, when initialised
    started = pa.array([timestamp(0), timestamp(13)], TIME)  # q started during the activation
    placements = placements.set_column(placements.column_names.index("started"), "started", started)
    cold = make_activations(("f", 10, 20), ("f", 11, 20)).append_column("init_ms", pa.array([4000.0, None]))
    rows = attribute_activations(cold, placements, skew_us=SECOND).to_pylist()
    assert [(row["method"], row["pod"], row["skew_us"]) for row in rows] == [("exact", "p", 0), ("none", None, None)]


def test_long_cold_start_is_attributed_among_warm_starts():
    placements = make_placements(("p", "n1", "f", 0, 30), ("q", "n2", "f", 50, 100))
    started = pa.array([timestamp(0), timestamp(0)], TIME)
    placements = placements.set_column(placements.column_names.index("started"), "started", started)
    mixed = make_activations(("f", 20, 28), ("f", 10, 60)).append_column("init_ms", pa.array([0.0, 45000.0]))
    rows = attribute_activations(mixed, placements, skew_us=SECOND).to_pylist()
    assert [(row["method"], row["pod"]) for row in rows] == [("exact", "p"), ("exact", "q")]


def test_two_pods_on_one_node_give_only_the_node():  # A2
    row = attribute_one(
        make_activations(("f", 10, 20)), make_placements(("p", "n1", "f", 0, 100), ("q", "n1", "f", 0, None))
    )
    assert (row["method"], row["node"], row["pod"]) == ("node", "n1", None)


TWO_NODES = make_placements(("p1", "n1", "f", 0, None), ("p2", "n2", "f", 0, None))


@pytest.mark.slow
def test_cpu_usage_decides_between_two_nodes():  # A3
    row = attribute_one(
        make_activations(("f", 10, 20)), TWO_NODES, make_cpu_samples(("p1", 20, 0.0), ("p2", 20, 0.8))
    )
    assert (row["method"], row["node"], row["pod"]) == ("inferred", "n2", "p2")


def test_equal_cpu_is_ambiguous_and_counted():  # A3
    table = attribute_activations(
        make_activations(("f", 10, 20)), TWO_NODES, make_cpu_samples(("p1", 20, 0.4), ("p2", 20, 0.4)), skew_us=SECOND
    )
    [row] = table.to_pylist()
    assert 8 <= row.pop("node_draws").count("n1") <= 24
    assert row == {"node": None, "pod": None, "method": "ambiguous", "skew_us": None}
    assert summarize_attribution(table)["ambiguous"] == 1


@pytest.mark.parametrize(
    "usage",
    [
        None,
        make_cpu_samples(("p2", 20, 0.8)),  # the other pod has no samples
        make_cpu_samples(("p1", 20, 0.0), ("p2", 15, 0.8)),  # the samples end before the run does
        make_cpu_samples(("p1", 20, 0.0), ("p2", 20, 0.005)),  # noise
    ],
    ids=["no series", "one pod only", "half the run", "noise"],
)
def test_inconclusive_cpu_usage_is_ambiguous(usage):
    assert attribute_one(make_activations(("f", 10, 20)), TWO_NODES, usage)["method"] == "ambiguous"


def test_busy_pod_cannot_serve_another_activation():
    """The long activation began before the second pod existed, so the short one inside it needs the second pod."""
    placements = make_placements(("p1", "n1", "f", 0, None), ("p2", "n2", "f", 15, None))
    table = attribute_activations(make_activations(("f", 10, 40), ("f", 20, 25)), placements, skew_us=SECOND)
    assert [(row["method"], row["pod"]) for row in table.to_pylist()] == [("exact", "p1"), ("inferred", "p2")]


def test_pod_with_a_concurrency_limit_can_serve_several_activations():
    placements = make_placements(("p1", "n1", "f", 0, None), ("p2", "n2", "f", 15, None))
    activations = make_activations(("f", 10, 40), ("f", 20, 25)).append_column("concurrency", pa.array([8, 8]))
    table = attribute_activations(activations, placements, skew_us=SECOND)
    assert find_most_frequent(build_draws(table))[0].tolist() == [0, 0]


def test_cpu_times_must_add_up():
    """Pod p1 worked for 6 s and p2 for 3 s of the same step, which fits only one assignment."""
    activations = make_activations(("f", 10, 16), ("f", 16.5, 19.5))
    usage = make_cpu_samples(("p1", 20, 0.6), ("p2", 20, 0.3))
    table = attribute_activations(activations, TWO_NODES, usage, skew_us=SECOND, step_us=10 * SECOND)
    assert find_most_frequent(build_draws(table))[0].tolist() == [0, 1]


def test_cold_start_belongs_to_a_pod_whose_start_was_rounded_up():
    placements = make_placements(("old", "n1", "f", 0, None), ("new", "n2", "f", 21, None))
    activations = make_activations(("f", 1, 5), ("f", 20.6, 25)).append_column("init_ms", pa.array([200.0, 200.0]))
    assert attribute_activations(activations, placements, skew_us=SECOND)["pod"].to_pylist() == ["old", "new"]


@pytest.mark.parametrize("lag", [0, 10])
def test_cpu_samples_may_be_stamped_one_step_late(lag):
    """Each step has one activation of a different length. It runs on p2 in every third step."""
    lengths = [2, 7, 3, 8, 1, 6, 2, 9, 4, 1, 8, 3]
    activations = make_activations(*(("f", 10 * i, 10 * i + length) for i, length in enumerate(lengths)))
    pods = ["p1", "p1", "p2"] * 4
    samples = [
        (pod, 10 * i + 10 + lag, lengths[i] / 10 * (pod == pods[i])) for i in range(12) for pod in ("p1", "p2")
    ]
    table = attribute_activations(
        activations, TWO_NODES, make_cpu_samples(*samples), skew_us=SECOND, step_us=10 * SECOND
    )
    assert find_most_frequent(build_draws(table))[0].tolist() == [0, 0, 1] * 4


def test_function_with_very_many_pods_is_assigned_by_busy_time():
    """The 25 pods on n1 used three times as much CPU each as the 75 on n2, so both nodes are equally likely."""
    placements = make_placements(*((f"p{i}", "n1" if i < 25 else "n2", "f", 0, None) for i in range(100)))
    usage = make_cpu_samples(*((f"p{i}", 20, 0.03 if i < 25 else 0.01) for i in range(100)))
    activations = make_activations(*(("f", 10, 15),) * 3)
    table = attribute_activations(activations, placements, usage, skew_us=SECOND, step_us=10 * SECOND)
    assert build_draws(table).mean() == pytest.approx(0.5, abs=0.05)


@pytest.mark.parametrize("offset", [0, 30, -30])
def test_cold_starts_reveal_a_clock_offset(offset):
    cold_starts = np.array([100, 130, 400, 910, 1500]) * SECOND
    pod_starts = np.append(cold_starts[1:], 700 * SECOND) + offset * SECOND
    assert estimate_clock_offset(cold_starts, pod_starts) == offset * SECOND


def build_draws(table):
    nodes = pa.array(["n1", "n2"])
    draws = read_node_draws(table, nodes)
    return to_codes(table["node"], nodes)[:, None] if draws is None else draws


def test_cpu_usage_can_identify_the_node_but_not_the_pod():
    placements = make_placements(("p1", "n1", "f", 0, None), ("p2", "n2", "f", 0, None), ("p3", "n2", "f", 0, None))
    row = attribute_one(
        make_activations(("f", 10, 20)),
        placements,
        make_cpu_samples(("p1", 20, 0.0), ("p2", 20, 0.8), ("p3", 20, 0.7)),
    )
    assert (row["method"], row["node"], row["pod"]) == ("inferred", "n2", None)


def test_skew_within_the_tolerance_is_accepted_and_reported():  # A5
    table = attribute_activations(
        make_activations(("f", 9.7, 12)), make_placements(("p", "n1", "f", 10.0, 100)), skew_us=SECOND
    )
    assert table.to_pylist()[0] == {"node": "n1", "pod": "p", "method": "exact", "skew_us": 300_000}
    assert summarize_attribution(table)["skew_max_ms"] == 300
    assert summarize_attribution(table)["skew_median_ms"] == 300


def test_skew_beyond_the_tolerance_is_rejected():
    assert (
        attribute_one(make_activations(("f", 8.9, 12)), make_placements(("p", "n1", "f", 10.0, 100)))["method"]
        == "none"
    )


def test_pod_without_skew_is_preferred():
    row = attribute_one(
        make_activations(("f", 9.7, 9.9)), make_placements(("old", "n1", "f", 0, 10), ("new", "n2", "f", 10, 100))
    )
    assert (row["method"], row["pod"], row["skew_us"]) == ("exact", "old", 0)


def test_pod_must_match_the_function_and_cover_the_activation():
    placements = make_placements(("p", "n1", "f", 0, 15), ("q", "n2", "g", 0, 100))
    assert attribute_one(make_activations(("f", 10, 20)), placements)["method"] == "none"


def test_composites_are_not_placed_and_not_counted():  # E6
    table = attribute_activations(
        make_activations(("f", 10, 20), composite=True), make_placements(("p", "n1", "f", 0, 100)), skew_us=SECOND
    )
    assert table.to_pylist()[0] == {"node": None, "pod": None, "method": None, "skew_us": None}
    assert sum(summarize_attribution(table).values()) == 0


def test_open_activation_is_attributed_by_its_start():
    assert (
        attribute_one(make_activations(("f", 10, None)), make_placements(("p", "n1", "f", 0, 100)))["method"]
        == "exact"
    )


def test_recorded_node_or_pod_gives_the_method_given():
    row = attribute_one(make_activations(("f", 10, 20), node="n9"), make_placements(("p", "n1", "f", 0, 100)))
    assert (row["method"], row["node"], row["pod"]) == ("given", "n9", None)
    row = attribute_one(make_activations(("h", 10, 20), pod="p"), make_placements(("p", "n1", "f", 0, 100)))
    assert (row["method"], row["node"], row["pod"]) == ("given", "n1", "p")
    row = attribute_one(make_activations(("h", 10, 20), pod="stranger"), make_placements(("p", "n1", "f", 0, 100)))
    assert (row["method"], row["node"], row["pod"]) == ("none", None, "stranger")


def test_no_placements_at_all():
    assert attribute_one(make_activations(("f", 10, 20)), make_placements())["method"] == "none"


def brute_force(run, placements, skew):
    function, start, end = run
    fits = []
    for pod, node, pod_function, since, until in placements:
        if pod_function == function:
            gap = max(0, since - start, 0 if until is None else end - until)
            fits.append((gap, pod, node))
    strict = [fit for fit in fits if fit[0] == 0] or [fit for fit in fits if fit[0] <= skew]
    nodes = {node for _, _, node in strict}
    if not strict:
        return "none", None, None
    if len(strict) == 1:
        return "exact", strict[0][2], strict[0][1]
    return ("node", nodes.pop(), None) if len(nodes) == 1 else ("ambiguous", None, None)


LIFETIMES = st.tuples(
    st.sampled_from(["n1", "n2"]), st.sampled_from("fg"), st.integers(0, 30), st.one_of(st.none(), st.integers(0, 20))
)
ACTIVATIONS = st.tuples(st.sampled_from("fgh"), st.integers(0, 40), st.integers(0, 10))


@pytest.mark.slow
@settings(max_examples=80, deadline=None)
@given(
    lifetimes=st.lists(LIFETIMES, max_size=12), intervals=st.lists(ACTIVATIONS, max_size=20), skew=st.integers(0, 3)
)
def test_matches_brute_force(lifetimes, intervals, skew):
    placements = [
        (f"p{i}", node, pod_function, since, None if life is None else since + life)
        for i, (node, pod_function, since, life) in enumerate(lifetimes)
    ]
    records = [(function, start, start + length) for function, start, length in intervals]
    table = attribute_activations(make_activations(*records), make_placements(*placements), skew_us=skew * SECOND)
    rows = [(row["method"], row["node"], row["pod"]) for row in table.to_pylist()]
    for row, run in zip(rows, records, strict=True):
        expected = brute_force(run, placements, skew)
        # The function's other activations can rule out nodes.
        assert row == expected or (row[0], expected[0]) == ("inferred", "ambiguous")


@pytest.mark.slow
def test_chunks_and_threads_do_not_change_the_result(monkeypatch):
    records = [("fgh"[i % 3], i * 7 % 40, i * 7 % 40 + i % 5) for i in range(50)]
    placements = make_placements(
        *((f"p{i}", f"n{i % 3}", "fg"[i % 2], i * 5 % 30, i * 5 % 30 + 12) for i in range(9))
    )
    usage = make_cpu_samples(*((f"p{i}", at, (i + at) % 7 / 7) for i in range(9) for at in range(10, 60, 10)))
    named = (
        make_activations(("f", 1, 2), ("g", 3, 4), node="n1"),
        make_activations(("f", 12, 15), pod="p2"),
        make_activations(("f", 6, 9), composite=True),
    )
    activations = pa.concat_tables([make_activations(*records), *named])
    whole = attribute_activations(activations, placements, usage, skew_us=SECOND, step_us=10 * SECOND)
    monkeypatch.setattr("interference.functions.attribution.matching.CHUNK_ROWS", 4)
    for threads in (1, 3):
        parts = attribute_activations(
            activations, placements, usage, skew_us=SECOND, step_us=10 * SECOND, threads=threads
        )
        assert parts.to_pylist() == whole.to_pylist()
    methods = whole["method"].to_pylist()
    assert [methods.count(method) for method in ("exact", "given", None)] == [
        summarize_attribution(whole)["exact"],
        3,
        1,
    ]
    assert whole["node"].to_pylist()[-4:] == ["n1", "n1", "n2", None]
