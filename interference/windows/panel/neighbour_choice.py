"""Choose the neighbours that enter a victim's regressions, if it has met more than they can hold.

A nightly job uses little in a day, however much harm it does. So each neighbour beyond the heaviest is first tested
by itself, on sparse matrices, which takes time only for the windows that the two have shared.
"""

from collections.abc import Sequence

import numpy as np
from scipy import sparse

from featurestore.array_types import Floats, Ints
from interference.windows.least_squares import MIN_NOISE_SD, divide
from interference.windows.panel.panel import Panel
from interference.windows.panel.signals import SignalRows

#: Changes are taken over these numbers of windows. The longer lag reveals smooth activity.
LAGS = (1, 6)
#: A neighbour passes the test if the response rises with its activity by this many standard errors.
_MIN_Z = 3.0


def find_largest(values: Floats, limit: int) -> Ints:
    """Return the positions of at most `limit` of the largest positive values, ascending."""
    largest = np.argsort(-values, kind="stable")[:limit]
    return np.sort(largest[values[largest] > 0])


def choose_neighbours(
    panel: Panel, signals: Sequence[SignalRows], activity: sparse.csc_array, weight: Floats, limit: int
) -> Ints:
    """Return the positions of the `limit` heaviest neighbours and of up to as many that pass the test, ascending.

    Args:
        panel: The windows.
        signals: The victim's responses. The n rows of the first include those of the others.
        activity: The activity of each neighbour next to those rows, shape (n, N).
        weight: How much each neighbour has used there, shape (N,).
        limit: See `WindowOptions.max_neighbours`.
    """
    heaviest = find_largest(weight, limit)
    others = np.setdiff1d(np.flatnonzero(weight > 0), heaviest, assume_unique=True)
    if not len(others):
        return heaviest
    by_row = activity[:, others].tocsr()
    z_score = np.zeros(len(others))
    for signal in signals:
        nearby = by_row[np.searchsorted(signals[0].rows, signal.rows)]
        for lag in LAGS:
            z_score = np.maximum(z_score, _test_changes(panel, signal, nearby, lag))
    return np.union1d(heaviest, others[find_largest(z_score - _MIN_Z, limit)])


def _test_changes(panel: Panel, signal: SignalRows, activity: sparse.csr_array, lag: int) -> Floats:
    """Regress the changes of each pod's response on those of each activity, and return the z-scores, shape (N,)."""
    pod = panel.pod[signal.rows]
    earlier = np.flatnonzero(pod[lag:] == pod[:-lag])
    later = earlier + lag
    if not len(later):
        return np.zeros(activity.shape[1])
    change = signal.response[later] - signal.response[earlier]
    # The mean change of the other replicas is the control.
    window = panel.window[signal.rows[later]]
    n_others = np.bincount(window)[window] - 1
    change -= (np.bincount(window, change)[window] - change) / np.maximum(n_others, 1)
    sd = max(1.25 * np.abs(change).mean(), MIN_NOISE_SD)  # The factor holds for a normal distribution.
    steps = activity[later] - activity[earlier]
    squares = np.bincount(steps.indices, steps.data**2, steps.shape[1])
    return divide(change @ steps, sd * np.sqrt(squares))
