"""Tests of the service recorder's schedule and of its measurement of true slowdowns."""

import random
from collections import Counter
from itertools import pairwise

import numpy as np
import pytest

from tools.service_recorder import scenario
from tools.service_recorder.measurement import measure_slowdown


def test_slowdown_compares_busy_slots_with_idle_slots() -> None:
    slots = [(0.0, ""), (3.0, "backup"), (6.0, "encoder"), (9.0, "backup"), (12.0, "")]
    idle, busy = [(1, 0.010), (13, 0.030)], [(4, 0.020), (5, 0.030), (10, 0.040)]
    other_worker, at_slot_edge = (7, 5.0), (3.1, 5.0)

    slowdown, low, high = measure_slowdown(np.array([*idle, *busy, other_worker, at_slot_edge]), slots, "backup")

    assert slowdown == pytest.approx(0.030 / 0.020 - 1)
    assert low < slowdown < high


def test_every_worker_gets_the_same_number_of_slots() -> None:
    slots = scenario.draw_slots(random.Random(1), (0, 180))

    assert Counter(name for _, name in slots) == {"": 20} | {worker.name: 10 for worker in scenario.BATCH_WORKERS}


def test_bursts_lie_in_the_period_and_do_not_overlap() -> None:
    bursts = scenario.draw_bursts(random.Random(1), (1_000, 4_600))

    assert len(bursts) > 20
    assert all(earlier < later for earlier, later in pairwise([1_000, *np.ravel(bursts), 4_600]))
