"""Let new evidence on a pair replace old evidence that it contradicts.

Evidence does not fade with time, because a pair that is kept apart yields no new evidence. Nor does a new version of
a workload discount it: most versions behave like the last one, and one that does not soon contradicts the old slices.
"""

import numpy as np
import pandas as pd

from featurestore.array_types import Floats
from featurestore.windows.latency.prior import MIN_EFFECT
from featurestore.windows.pooling.evidence import KEY, NormalEvidence
from featurestore.windows.pooling.latency_evidence import COMPARISONS, read_comparison, read_resources
from featurestore.windows.pooling.slices import SliceEstimates
from featurestore.windows.pooling.waiting_evidence import read_rise
from featurestore.windows.types import CURVATURE

#: Only slices that ended this long before the neighbour was last busy next to the victim can be outdated.
_RECENT_S = 23 * 3600
#: A neighbour was busy in a slice if its activity reached this share of that in its busiest slice.
_BUSY = 0.3
#: Two estimates contradict each other only if they differ by this many standard errors.
_MIN_Z = 4.0
#: One must also exceed the other by this factor.
_MIN_FACTOR = 3.0
#: An estimate hints at a slowdown if it is this many standard errors above zero.
_SUSPECT_Z = 3.0


def drop_outdated_latency(rows: pd.DataFrame) -> pd.DataFrame:
    """Drop a pair's evidence on latency before the latest time at which its slowdown clearly changed."""
    rows = rows.sort_values("last_met", ascending=False, kind="stable", ignore_index=True)
    usage = np.nan_to_num(read_resources(rows, "usage"), nan=1.0)
    return _drop_outdated(rows, usage, read_comparison(rows, "changes"))


def drop_outdated_waiting(rows: pd.DataFrame) -> pd.DataFrame:
    """Drop a pair's evidence on waiting before the latest time at which its regression clearly changed."""
    rows = rows.sort_values("last_met", ascending=False, kind="stable", ignore_index=True)
    return _drop_outdated(rows, rows[["usage"]].to_numpy(np.float64), read_rise(rows, rows["varies"]))


def _drop_outdated(rows: pd.DataFrame, usage: Floats, estimates: NormalEvidence) -> pd.DataFrame:
    pair = rows.groupby(KEY).ngroup()
    level = pd.DataFrame(usage**CURVATURE)

    def sum_both_sides(values: pd.DataFrame) -> tuple[pd.DataFrame, pd.DataFrame]:
        newer = values.groupby(pair).cumsum() - values
        return newer, values.groupby(pair).transform("sum") - newer

    new_information, old_information = sum_both_sides(level**2 * estimates.information + 1e-6)
    new_shift, old_shift = sum_both_sides(level * estimates.shift)
    new = new_shift / new_information
    old = old_shift / old_information
    variance = 1 / old_information + 1 / new_information
    is_clear = (new - old) ** 2 > _MIN_Z**2 * variance
    has_risen = new > _MIN_FACTOR * old.clip(lower=0)
    has_fallen = old > _MIN_FACTOR * new.clip(lower=0)
    is_contradicted = (is_clear & (has_risen | has_fallen)).any(axis=1)

    highest_level = level.groupby(pair).transform("max")
    is_busy = (level > _BUSY * highest_level).any(axis=1)
    last_busy = rows["last_met"].where(is_busy).groupby(pair).transform("max")
    is_old = rows["last_met"] < last_busy - _RECENT_S
    is_outdated = (is_contradicted & is_old).groupby(pair).cummax()
    return rows[~is_outdated]


def find_suspects(part: SliceEstimates) -> set[tuple[str, str]]:
    """Return the victims and aggressors for which one slice hints at a slowdown.

    This is no verdict. It selects the evidence that is worth storing, because pooling may turn it into a finding.
    """
    suspects: set[tuple[str, str]] = set()
    if len(part.latency):
        for name in COMPARISONS:
            suspects |= _select_suspects(part.latency, read_comparison(part.latency, name))
    if len(part.waiting):
        suspects |= _select_suspects(part.waiting, read_rise(part.waiting, part.waiting["is_fitted"]))
    return suspects


def _select_suspects(evidence: pd.DataFrame, estimates: NormalEvidence) -> set[tuple[str, str]]:
    is_significant = estimates.shift > _SUSPECT_Z * np.sqrt(estimates.information)
    is_large = estimates.shift > MIN_EFFECT * estimates.information
    suspects = evidence[(is_significant & is_large).any(axis=1)]
    return set(zip(suspects["victim"], suspects["aggressor"], strict=True))
