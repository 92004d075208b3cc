"""Tests of the service recorder's schedule and of its measurement of true slowdowns."""

import random
from collections import Counter
from itertools import pairwise

import numpy as np
import pytest

from tools.service_recorder import scenario
from tools.service_recorder.__main__ import measure_pairs
from tools.service_recorder.measurement import measure_slowdown


def test_slowdown_compares_the_means_over_all_requests() -> None:
    busy, idle = np.array([(0.050, 2), (0.040, 1)]), np.array([(0.010, 1), (0.030, 1)])

    slowdown, low, high = measure_slowdown([(busy, idle)])

    assert slowdown == pytest.approx(0.030 / 0.020 - 1)
    assert low < slowdown < high


def test_each_worker_is_measured_on_its_own_nodes() -> None:
    switched = [["", "archiver", "build", "checksum"], ["compactor", "", "backup", "build"]]
    totals = np.ones((4, len(scenario.SERVICES), 2, 2))
    totals[:, :, :, 0] = np.array([[10, 30, 40, 10], [16, 20, 30, 20]]).T[:, None, :]

    slowdowns = {row["aggressor"].rpartition("/")[2]: row["slowdown"] for row in measure_pairs(totals, switched)}

    assert slowdowns == pytest.approx({"archiver": 2, "backup": 0.5, "build": 1, "checksum": 0, "compactor": 0.25})


def test_every_worker_on_a_node_gets_the_same_number_of_slots() -> None:
    slots = scenario.draw_slots(random.Random(1), node=1, count=40)

    assert Counter(slots) == dict.fromkeys(("", "backup", "build", "compactor"), 10)


def test_bursts_lie_in_the_period_and_do_not_overlap() -> None:
    bursts = scenario.draw_bursts(random.Random(1), (1_000, 11_000))

    assert len(bursts) > 20
    assert all(earlier < later for earlier, later in pairwise([1_000, *np.ravel(bursts), 11_000]))
