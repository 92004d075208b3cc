"""Keep what was learned about a pair after the two have been separated, and drop it once it no longer holds.

The tables have the columns of `featurestore.schemas.WINDOW_ESTIMATES`.
"""

import pandas as pd

from featurestore.schemas import OBSERVED, UNKNOWN
from featurestore.services.types import CLEARED, FOUND

_PAIR = ["victim", "aggressor"]


def remember_findings(pairs: pd.DataFrame, previous: pd.DataFrame) -> pd.DataFrame:
    """Add the findings of an earlier fit on which a new one has no verdict. They no longer cost any time."""
    is_decided = ~pairs["status"].isin([OBSERVED, UNKNOWN]) | (pairs["probability"] >= FOUND) | _is_cleared(pairs)
    kept = previous[select_findings(previous) & ~_is_among(previous, pairs[is_decided])]
    kept = kept.assign(latency_cost_s_per_day=float("nan"), affected_share=float("nan"))
    return pd.concat([pairs[~_is_among(pairs, kept)], kept], ignore_index=True)


def prefer_recent(pairs: pd.DataFrame, recent: pd.DataFrame) -> pd.DataFrame:
    """Replace the estimates that a fit on the most recent windows clears, if its interval lies below theirs."""
    cleared = recent[_is_cleared(recent)]
    earlier_low = cleared[_PAIR].merge(pairs, "left", _PAIR)["low"].to_numpy()
    cleared = cleared[cleared["high"] < earlier_low]
    return pd.concat([pairs[~_is_among(pairs, cleared)], cleared], ignore_index=True)


def select_findings(pairs: pd.DataFrame) -> "pd.Series[bool]":
    """Flag the pairs that interfere."""
    return pairs["status"].eq(OBSERVED) & (pairs["probability"] >= FOUND)


def _is_cleared(pairs: pd.DataFrame) -> "pd.Series[bool]":
    return pairs["probability"] <= CLEARED


def _is_among(pairs: pd.DataFrame, others: pd.DataFrame) -> "pd.Series[bool]":
    return pd.Series(
        pd.MultiIndex.from_frame(pairs[_PAIR]).isin(pd.MultiIndex.from_frame(others[_PAIR])), pairs.index
    )
