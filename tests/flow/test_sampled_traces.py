"""Learn from traces that hold only a part of the runs."""

import random
from datetime import timedelta

import pytest

from featurestore.store.reads.sampling import read_samples
from pipeline.records import Period
from tests.support.functions.traced_cluster import TracedCluster
from tests.support.functions.traces import CULPRIT, START, VICTIM, Run, describe_function, simulate_runs

pytestmark = pytest.mark.slow
#: The thresholds for keeping a quarter and all of the traces.
QUARTER, ALL = {"traceState": "vendor=1,ot=rv:1a;th:c"}, {"traceState": "ot=th:0"}
ERROR = {"status": {"code": 2}}


def is_slow(run):
    return run.end_ms - run.start_ms > 200


def is_fourth(run):
    return run.number % 4 == 0


def has_failed(run):
    return run.number % 10 == 1


#: Four runs a second for 20 minutes. Every fifth takes 400 ms instead of 100 ms.
STEADY = [Run(n, VICTIM, "node-1", 250 * n, 250 * n + (100 if n % 5 else 400)) for n in range(1, 4801)]
COUNTERS = "time,workload,pod,node,requests,latency_sum_s,failed_requests\n" + "".join(
    f"2026-01-05T09:{minute:02}:00Z,shop/deployment/thumbnail,p,node-1,{{0}},{{1}},{{2}}\n" for minute in range(20)
)


@pytest.mark.extended_cases
@pytest.mark.parametrize(
    ("keep", "fields", "counted", "expected"),
    [
        (bool, lambda run: ALL, (240, 38.4, 0), None),
        (bool, lambda run: ALL, None, None),
        (bool, lambda run: {}, (240, 38.4, 0), None),
        (bool, lambda run: {}, None, (1, False)),
        (lambda run: run.number % 16, lambda run: {"traceState": "ot=th:1"}, None, (15 / 16, False)),
        (lambda run: run.number % 40 == 1, lambda run: {}, (6 + 24, 0.62, 0), (1, False)),
        (is_fourth, lambda run: QUARTER, None, (0.25, False)),
        (is_fourth, lambda run: {"traceState": "ot=p:2"}, (240, 38.4, 0), (0.25, False)),
        (is_fourth, lambda run: {}, (240, 38.4, 0), (0.25, False)),
        (lambda run: is_slow(run) or is_fourth(run), lambda run: ALL if is_slow(run) else QUARTER, None, (0.4, True)),
        (
            lambda run: has_failed(run) or is_fourth(run),
            lambda run: ALL | ERROR if has_failed(run) else QUARTER,
            None,
            (0.35 / 1.1, True),
        ),
        (is_slow, lambda run: {}, (240, 38.4, 0), (0.2, True)),
        (
            lambda run: has_failed(run) or is_fourth(run),
            lambda run: ERROR if has_failed(run) else {},
            (216, 36, 24),
            (60 / 216, True),
        ),
        (bool, lambda run: {"attributes": {"tailsampling.policy": "slow"}}, None, (1, True)),
    ],
    ids=[
        *("complete", "marked in full", "counted in full", "no proof", "nearly all"),
        *("counted probes", "threshold", "power of two", "counters", "marked by duration"),
        *("marked by error", "counted by duration", "counted by error", "tail sampler"),
    ],
)
def test_finds_the_share_of_the_runs_and_distortions(tmp_path, keep, fields, counted, expected):
    cluster = TracedCluster(tmp_path)
    cluster.import_runs(filter(keep, STEADY), fields=fields)
    if counted:
        cluster.import_text("windows", COUNTERS.format(*counted))
    samples = cluster.store.read(lambda con: read_samples(con, "c", Period(START, START + timedelta(hours=1))))
    if expected is None:
        assert samples == {}
    else:
        assert samples[VICTIM] == (pytest.approx(expected[0], rel=0.02), expected[1])


@pytest.mark.extended
def test_sample_clears_nobody_and_its_loss_is_scaled(tmp_path):
    runs = simulate_runs(minutes=240)
    rng = random.Random(2)
    cluster = TracedCluster(tmp_path)
    cluster.import_runs([run for run in runs if rng.random() < 0.25], fields=lambda run: QUARTER)
    assert "about 25 % of their runs" in cluster.run("learn")
    assert cluster.query("SELECT victim, aggressor FROM pairs WHERE verdict IN ('found', 'cleared')") == [
        (VICTIM, CULPRIT)
    ]
    assert cluster.query("SELECT workload FROM profiles WHERE interference_class = 'neutral'") == []
    # Alone, a run takes 1.003 s on average.
    true_loss_s = sum((run.end_ms - run.start_ms) / 1000 - 1.003 for run in runs if run.function == VICTIM)
    [(loss_s,)] = cluster.query("SELECT sum(request_s) FROM hourly_loss WHERE cause = 'neighbour'")
    # The sample shows a sixteenth of the overlaps. Hidden runs also slow the reference, so the estimate stays low.
    assert true_loss_s / 3 < loss_s < true_loss_s
    assert any("only about 25 %" in note for note in cluster.read_findings()["notes"])


@pytest.mark.extended
def test_unmarked_traces_clear_nobody_until_they_are_declared_complete(tmp_path):
    cluster = TracedCluster(tmp_path, is_complete=False)
    cluster.import_runs(simulate_runs(minutes=40))
    verdicts = "SELECT DISTINCT verdict FROM pairs WHERE verdict IN ('found', 'cleared')"
    assert "set traces.complete = true" in cluster.run("learn")
    assert cluster.query(verdicts) == [("found",)]
    assert "traces.complete" not in TracedCluster(tmp_path).run("learn")
    assert cluster.query(verdicts) == [("cleared",), ("found",)]


@pytest.mark.extended
def test_distorted_function_is_neither_victim_nor_culprit(tmp_path):
    def describe(function, node):
        return describe_function(function, node) | ({"tailsampling.policy": "slow"} if function == CULPRIT else {})

    cluster = TracedCluster(tmp_path)
    cluster.import_runs(simulate_runs(minutes=10), describe)
    assert "1 function were left out" in cluster.run("learn")
    assert cluster.query(f"SELECT victim FROM pairs WHERE '{CULPRIT}' IN (victim, aggressor)") == []
