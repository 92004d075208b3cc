"""Memory is given again when, and only when, nobody looks at it."""

import numpy as np

from featurestore.recycling import Recycled


def test_an_array_of_which_a_view_is_left_is_not_given_again():
    room = Recycled(100)
    first = room.empty(60)
    first[:] = 1.0
    view = first[10:30].reshape(4, 5)[1:]
    del first
    room.empty(60)[:] = 2.0
    assert view.tolist() == [[1.0] * 5] * 3


def test_one_that_nobody_looks_at_is_given_again_where_it_is_large_enough():
    room = Recycled(100)
    room.empty(60)[:] = np.arange(60)
    assert room.empty(100)[:60].tolist() == list(range(60))
    assert len(room.empty(101)) == 101
    assert len(room.empty(0)) == 0
