"""Let new evidence on a pair replace old evidence that it contradicts.

Evidence does not fade with time, because a pair that is kept apart yields no new evidence. Nor does a new version of
a workload discount it: most versions behave like the last one, and one that does not soon contradicts the old slices.
"""

import numpy as np
import pandas as pd

from featurestore.services.slices import KEY, read_resources
from featurestore.services.types import CURVATURE

#: The new evidence on a pair is that of its last slices that together last this long, so that one quiet day or
#: weekend night does not clear an aggressor. A slice counts if the neighbour was busy in it.
_RECENT_S = 47 * 3600
#: A neighbour was busy in a slice if its activity reached this share of that in its busiest slice.
_BUSY = 0.3
#: Two estimates contradict each other if they differ by this many standard errors, and by this factor.
_MIN_Z, _MIN_FACTOR = 4.0, 3.0


def drop_outdated(rows: pd.DataFrame) -> pd.DataFrame:
    """Keep each pair's recent rows of the evidence tables, and the older ones up to the first contradiction."""
    rows = rows.sort_values("last_met", ascending=False, kind="stable", ignore_index=True)
    pair = rows.groupby(KEY).ngroup()
    level = pd.DataFrame(np.nan_to_num(read_resources(rows, "usage"), nan=1.0) ** CURVATURE)
    information = read_resources(rows, "changes_information") * level**2
    shift = read_resources(rows, "changes_shift") * level

    is_busy = (level > _BUSY * level.groupby(pair).transform("max")).any(axis=1)
    duration = rows["observed_s"] * is_busy
    is_recent = duration.groupby(pair).cumsum() - duration < _RECENT_S
    new_information, new_shift = (
        values.mul(is_recent, axis=0).groupby(pair).transform("sum") for values in (information, shift)
    )
    new, old = new_shift / new_information, shift / information
    is_clear = (new - old).abs() > _MIN_Z * np.sqrt(1 / information + 1 / new_information)
    is_large = np.maximum(new, old) > _MIN_FACTOR * np.minimum(new, old)
    is_contradicted = (is_clear & is_large).any(axis=1) & ~is_recent
    return rows[~is_contradicted.groupby(pair).cummax()]
