"""The features that follow from an activation's own record."""

from typing import Final

import numpy as np
import pyarrow as pa

from featurestore.array_types import OPEN_END, Floats, Ints, Mask
from featurestore.arrow_conversion import to_floats, to_ints

#: An activation without an end counts as running until its timeout, and at most for a day.
MAX_OPEN_MS: Final = 86_400_000


def measure_duration_ms(activations: pa.Table, start: Ints, end: Ints) -> Floats:
    """Return the recorded duration, or else the time from start to end, or NaN. It includes the initialisation."""
    duration = to_floats(activations["duration_ms"])
    missing = np.flatnonzero(~np.isfinite(duration))
    duration[missing] = np.where(end[missing] != OPEN_END, (end[missing] - start[missing]) / 1000, np.nan)
    return duration


def find_cold_starts(activations: pa.Table) -> Mask:
    """Return whether each activation had to initialise its container."""
    return to_floats(activations["init_ms"]) > 0


def close_open_ends(activations: pa.Table, start: Ints, end: Ints, horizon: int = OPEN_END) -> Ints:
    """Return the time until which each activation counts as running. Open ones end at `horizon` at the latest."""
    is_open = end == OPEN_END
    if not is_open.any():
        return np.maximum(start, end)
    timeout_ms = np.minimum(to_ints(activations["timeout_ms"], MAX_OPEN_MS), MAX_OPEN_MS)
    latest_end = np.minimum(horizon, start + 1000 * timeout_ms)
    return np.maximum(start, np.where(is_open, latest_end, end))
