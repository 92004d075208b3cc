"""List what functions lost to many neighbours together and to full nodes, and join small culprits to their crowd."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Final

import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from diagnosis.harm.loss_rows import list_periods
from featurestore.arrow_conversion import to_frame
from featurestore.records.causes import Cause, Crowd
from featurestore.records.findings import Crowding
from featurestore.records.impact import IMPACT
from featurestore.records.verdicts import Verdict

#: A crowd has at least this many members. A culprit with a larger share of its victim's loss is no member.
_MIN_MEMBERS: Final = 3
#: The members that are listed add up to this share of the crowd's estimated delay.
_LISTED_SHARE: Final = 0.9

_IS_OF_FUNCTION: Final = pc.field("source") == "activations"


def list_crowds(loss: pa.Table, pairs: pd.DataFrame, capacity: Mapping[str, float]) -> Iterator[Crowding]:
    """Yield a finding for each function and `Crowd` in rows of `HOURLY_LOSS`.

    `pairs` has the columns of `WINDOW_ESTIMATES`, and `capacity` the number of activations that fill each node type.
    """
    periods = list_periods(loss.filter(_IS_OF_FUNCTION), [Cause.CROWDING])
    members = _list_members(pairs) if periods else {}
    # The capacity under "" is only a prior if all nodes have a type.
    sizes = [size for node_type, size in capacity.items() if node_type] or list(capacity.values())
    for subject, times in periods.items():
        is_full = subject.source == Crowd.FULL_NODES
        yield Crowding(
            victim=subject.victim,
            source=subject.source,
            origin=subject.source,
            periods=times,
            members=[] if is_full else members.get(subject.victim, []),
            full_at=(round(min(sizes)), round(max(sizes))) if is_full and sizes else None,
        )


def _list_members(pairs: pd.DataFrame) -> dict[str, list[str]]:
    """Return each function's neighbours that are neither found nor cleared, by their estimated delay."""
    is_open = pairs["verdict"].isin([Verdict.UNKNOWN, Verdict.SUSPECTED]) & pairs["victim"].ne(pairs["aggressor"])
    rows = pairs[is_open & pairs["signal"].isna()]
    typical = rows.groupby("victim", observed=True)["slowdown"].transform("mean").fillna(1.0)
    rows = rows.assign(delay=rows["slowdown"].fillna(typical) * rows["effective_overlaps"]).sort_values(
        "delay", ascending=False
    )
    delays = rows.groupby("victim", observed=True)["delay"]
    is_listed = delays.cumsum() - rows["delay"] < _LISTED_SHARE * delays.transform("sum")
    members = defaultdict(list)
    for victim, aggressor in rows.loc[is_listed, ["victim", "aggressor"]].itertuples(index=False):
        members[victim].append(aggressor)
    return members


def find_small_culprits(loss: pa.Table) -> set[tuple[str, str]]:
    """Return the victims and aggressors whose loss is a small part of what many neighbours cost a function.

    A culprit that would raise an alert by itself keeps its own problem.
    """
    is_from_neighbours = (pc.field("aggressor") != "") | (pc.field("origin") == Crowd.NEIGHBOURS.value)
    columns = ["victim", "aggressor", "request_s", "latency_s", "requests"]
    rows = to_frame(loss.filter(_IS_OF_FUNCTION & is_from_neighbours).select(columns))
    if rows.empty:
        return set()
    would_alert = rows["request_s"] >= IMPACT.alert * (rows["latency_s"] - rows["request_s"])
    rows["would_alert"] = would_alert & (rows["requests"] >= IMPACT.min_requests)
    parts = rows.groupby(["victim", "aggressor"], observed=True)[["request_s", "would_alert"]].sum().reset_index()
    total_s = parts.groupby("victim", observed=True)["request_s"].transform("sum")
    is_crowd = parts["aggressor"].eq("")
    is_small = ~is_crowd & parts["would_alert"].eq(0) & (parts["request_s"] <= total_s / _MIN_MEMBERS)
    weight = is_small + _MIN_MEMBERS * (is_crowd & (parts["request_s"] > 0))
    has_crowd = weight.groupby(parts["victim"], observed=True).transform("sum") >= _MIN_MEMBERS
    return set(parts.loc[is_small & has_crowd, ["victim", "aggressor"]].itertuples(index=False, name=None))
