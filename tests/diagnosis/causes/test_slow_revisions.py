"""Test the detection of slow revisions, and their loss."""

import math

import pandas as pd
import pyarrow.compute as pc
import pytest

from benchmarks.accuracy.rollouts import HARMLESS, simulate_rollout
from diagnosis.causes.rollouts import find_slow_revisions
from diagnosis.place.service_rows import measure_services
from featurestore.records.hourly_loss import DAY, HOUR, to_loss_table
from pipeline.importers.frames import convert_windows
from pipeline.objects.revisions import list_rollouts
from tests.support.services.slow_afternoon import CART, START, build_windows


def test_a_rollback_is_a_rollout_but_a_new_replica_is_not() -> None:
    old, new = "7d9f8c6b54", "5c6b7f9d88"
    lives = [(old, 0, 20), (old, 5, 22), (new, 19, 40), (old, 21, 23), (new, 45, 60), (old, 59, 90)]
    pods = [(f"shop/cart-{revision}-x7k2p", start, end) for revision, start, end in lives]
    assert list_rollouts(pods) == [(19, new, old), (59, old, new)]
    assert list_rollouts([("db-0", 0, 9), ("agent-x7k2p", 10, 20)]) == []


@pytest.mark.parametrize(("length", "rollouts"), [(46, 1), (47, 1), (48, 1), (56, 1), (57, 0), (63, 0)])
def test_rollouts_are_found_while_the_name_of_a_pod_has_a_part_of_the_hash(length: int, rollouts: int) -> None:
    # Kubernetes keeps 58 characters of the prefix, and appends five random ones.
    old, new = (f"{'a' * length}-{revision}-"[:58] for revision in ("7d9f8b6c5d", "5c6b7d8f94"))
    pods = [(f"{old}x2k4p", 0, 100), (f"{old}bcd45", 20, 100), (f"{new}q8w2z", 90, 200)]
    assert len(list_rollouts(pods)) == rollouts


def test_a_rollout_shares_the_delay_with_other_causes_for_one_day() -> None:
    rows = build_windows()
    last = rows[rows["time"] == rows["time"].max()]
    windows, _ = convert_windows(pd.concat([rows, last.assign(time=last["time"] + DAY)], ignore_index=True))
    other = {"hour": START + 5 * HOUR, "source": "windows", "cause": "cpu_limit", "victim": CART, "request_s": 392.0}
    other["minutes"] = bytes(2 * [0] + 58 * [255])
    loss = measure_services(windows, to_loss_table(pd.DataFrame([other])), START, find_slow_revisions(windows))
    loss = loss.filter(pc.field("cause") == "rollout")
    # For 58 minutes, 1,200 requests a minute took 20 ms longer, which makes 1,392 s.
    # The revision doubles the latency. Without the limit, the requests would have taken 2,392 s instead of 2,784 s.
    share = math.log(2) / (math.log(2) + math.log(2784 / 2392))
    assert sum(loss["request_s"].to_pylist()) == pytest.approx(1392 * share)


def test_a_rollout_that_has_been_compared_keeps_its_result_and_gets_a_new_end() -> None:
    rows = build_windows()
    windows, _ = convert_windows(rows)
    [earlier] = find_slow_revisions(convert_windows(rows[rows["time"] < START + 340 * HOUR / 60])[0])
    [revision] = find_slow_revisions(windows, since=earlier.end, earlier=[earlier])
    assert (revision.end - revision.start, revision.added_s) == (58 * HOUR / 60, earlier.added_s)
    assert find_slow_revisions(windows, since=earlier.end) == []


@pytest.mark.parametrize(("factor", "minutes"), [(1.0, 58), (0.5, 38)])
def test_the_next_revision_ends_the_loss_only_if_it_is_fast_again(factor: float, minutes: int) -> None:
    rows = build_windows()
    is_next = rows["time"] >= START + 340 * HOUR / 60
    rows.loc[is_next, "pod"] = rows["pod"].str.replace("5c6b7f9d88", "6d8c9b7f55")
    rows.loc[is_next, "latency_sum_s"] *= factor
    [revision] = find_slow_revisions(convert_windows(rows)[0])
    assert revision.end - revision.start == minutes * HOUR / 60


@pytest.mark.slow
def test_a_slower_caller_is_no_sign_of_a_shared_backend() -> None:
    rows = build_windows()
    caller = rows[rows["node"] == "c"].assign(workload="shop/statefulset/front", pod="front-0")
    windows, _ = convert_windows(pd.concat([rows, caller], ignore_index=True))
    assert find_slow_revisions(windows) == []
    assert len(find_slow_revisions(windows, calls=[("shop/statefulset/front", CART)])) == 1


@pytest.mark.slow
def test_a_service_that_is_slow_for_a_known_reason_acquits_no_rollout() -> None:
    rows = build_windows()
    other = rows[rows["node"] == "c"].assign(workload="docs/statefulset/render", pod="render-0")
    other["throttled_ratio"] = 0.5 * (other["time"] >= START + 5 * HOUR)
    assert len(find_slow_revisions(convert_windows(pd.concat([rows, other], ignore_index=True))[0])) == 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", HARMLESS)
def test_a_harmless_rollout_is_not_blamed(kind: str) -> None:
    assert find_slow_revisions(convert_windows(simulate_rollout(kind, 1))[0]) == []


@pytest.mark.slow
@pytest.mark.parametrize(("added_cores", "n_blamed"), [(0.05, 0), (0.2, 1)])
def test_other_slow_services_acquit_no_rollout_that_spends_its_delay_on_the_cpu(
    added_cores: float, n_blamed: int
) -> None:
    """At ten requests a second, 0.2 cores are the 20 ms that each request takes longer."""
    rows = build_windows()
    other = rows[rows["node"] == "c"].assign(workload="docs/statefulset/render", pod="render-0")
    rows.loc[rows["pod"].str.contains("5c6b7f9d88"), "cpu_cores"] += added_cores
    assert len(find_slow_revisions(convert_windows(pd.concat([rows, other], ignore_index=True))[0])) == n_blamed


@pytest.mark.slow
@pytest.mark.parametrize(("is_warm_up", "n_blamed"), [(True, 0), (False, 1)])
def test_a_falling_latency_is_a_warm_up_only_if_the_cpu_time_falls_too(is_warm_up: bool, n_blamed: int) -> None:
    rows = build_windows()
    is_new = rows["pod"].str.contains("5c6b7f9d88")
    remaining = (START + 6 * HOUR - rows["time"]) / HOUR
    rows.loc[is_new, "latency_sum_s"] *= 0.7 + remaining
    rows.loc[is_new, "cpu_cores"] += 0.4 * (0.2 + remaining if is_warm_up else 1.0)
    assert len(find_slow_revisions(convert_windows(rows)[0])) == n_blamed


@pytest.mark.parametrize(("cores", "added_s"), [(0.02, []), (0.05, []), (0.22, [0.02])])
def test_more_waiting_acquits_a_rollout_unless_it_needs_much_more_cpu(cores: float, added_s: list[float]) -> None:
    """The new revision adds no CPU time, 3 ms or 20 ms to a request of 20 ms."""
    rows = build_windows()
    is_new = rows["pod"].str.contains("5c6b7f9d88")
    rows.loc[rows["workload"] == CART, "cpu_cores"] = 0.02
    rows.loc[is_new, "cpu_cores"] = cores
    rows.loc[is_new, "cpu_pressure"] += 0.2
    assert [each.added_s for each in find_slow_revisions(convert_windows(rows)[0])] == pytest.approx(added_s)
