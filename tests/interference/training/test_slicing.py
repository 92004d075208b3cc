"""Where a history is cut into slices, and how much each fit reads."""

import numpy as np
import pytest

from featurestore.store.reads.training_data import Histogram
from interference.registry.slices import Slice
from interference.training.slicing import cut_slices

HOUR = 3_600_000_000


def histogram(hours, rows):
    start = np.array(hours) * HOUR
    return Histogram(start, np.full(len(start), rows), start + 1)


def cut(history, max_rows=10**9, final=(), now=10**6):
    return [(part.since // HOUR, part.until // HOUR) for part in cut_slices(history, final, now * HOUR, max_rows)]


def test_a_slice_lasts_three_days_or_up_to_fourteen_in_a_quiet_cluster():
    assert cut(histogram(range(5, 165), 100)) == [(5, 77), (77, 149), (149, 165)]
    assert cut(histogram(range(160), 20)) == [(0, 100), (100, 160)]
    assert cut(histogram(range(400), 1)) == [(0, 336), (336, 400)]


def test_the_row_limit_cuts_at_full_hours():
    """A fit also reads the hour before its slice and the start of the next hour."""
    assert cut(histogram(range(7), 100), max_rows=450) == [(0, 3), (3, 5), (5, 7)]
    assert cut(histogram(range(2), 100), max_rows=1) == [(0, 1), (1, 2)]


@pytest.mark.parametrize("max_rows", range(2_500, 4_000, 250))
def test_runs_that_cross_a_cut_do_not_push_a_slice_over_the_limit(max_rows):
    """Such a slice would be halved and sampled like a busy hour."""
    start = np.arange(600) * HOUR // 12
    history = Histogram(start, np.full(len(start), 50), start + HOUR // 4)
    assert max(part.rows for part in cut_slices(history, (), 99 * HOUR, max_rows)) <= max_rows


def test_final_slices_and_the_future_are_left_out():
    final = [Slice(3 * HOUR, 5 * HOUR, 0, 0, 0)]
    assert cut(histogram(range(10), 100), final=final, now=8) == [(0, 3), (5, 8)]


def test_a_fit_reads_30_000_activations_and_the_co_runners_of_its_own():
    history = histogram(range(74), 5_000)
    first, last = cut_slices(history, (), 99 * HOUR, 10**9)
    assert (first.read_since, last.read_since, last.rows) == (-HOUR, 68 * HOUR, 30_000)
    history.last_end[60] = 73 * HOUR
    first, last = cut_slices(history, (), 99 * HOUR, 10**9)
    assert first.read_until > 73 * HOUR and last.read_since == 60 * HOUR
