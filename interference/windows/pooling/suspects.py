"""Select the evidence that is kept after the training period.

It does not fade with time, because a pair that is kept apart yields no new evidence.
"""

import numpy as np
import pandas as pd

from featurestore.records.verdicts import THRESHOLDS
from interference.windows.latency.prior import MIN_EFFECT
from interference.windows.pooling.evidence import NormalEvidence
from interference.windows.pooling.latency_evidence import COMPARISONS, read_comparison
from interference.windows.pooling.slices import SliceEstimates
from interference.windows.pooling.waiting_evidence import read_rise

#: An estimate hints at a slowdown if it is this many standard errors above zero.
_SUSPECT_Z = 3.0


def find_suspects(part: SliceEstimates) -> set[tuple[str, str]]:
    """Return the victims and aggressors for which one slice hints at a slowdown.

    This is no verdict. It selects the evidence that is worth storing, because pooling may turn it into a finding.
    """
    suspects: set[tuple[str, str]] = set()
    if len(part.latency):
        for name in COMPARISONS:
            suspects |= _select_suspects(part.latency, read_comparison(part.latency, name))
        heavy = part.latency[part.latency["load_slowdown"] >= THRESHOLDS.found_from_load]
        suspects.update(zip(heavy["victim"], heavy["aggressor"], strict=True))
    if len(part.waiting):
        suspects |= _select_suspects(part.waiting, read_rise(part.waiting, part.waiting["varies"]))
        # The error of a steady neighbour's share is assumed, so only its size counts.
        large = part.waiting[~part.waiting["varies"] & (part.waiting["stretch_rise"] > 2 * MIN_EFFECT)]
        suspects.update(zip(large["victim"], large["aggressor"], strict=True))
    return suspects


def _select_suspects(evidence: pd.DataFrame, estimates: NormalEvidence) -> set[tuple[str, str]]:
    is_significant = estimates.shift > _SUSPECT_Z * np.sqrt(estimates.information)
    is_large = estimates.shift > MIN_EFFECT * estimates.information
    suspects = evidence[(is_significant & is_large).any(axis=1)]
    return set(zip(suspects["victim"], suspects["aggressor"], strict=True))
