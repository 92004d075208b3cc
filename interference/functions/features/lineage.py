"""Use the recorded parents of activations to separate the effects of a workflow from interference.

A *request* consists of all activations that ``parent_id`` connects. They share an input, so the overlaps among them
are no evidence of interference. Overlaps between different requests are evidence, even within one workflow.

A caller neither suffers nor causes interference while it waits for its callee. Its *work periods* are the remaining
parts of its duration. Every other activation has one work period.

The scorecard's case "workflows" needs this module. Without it, more harmful pairs are missed, and some are cleared.
"""

from dataclasses import dataclass, replace

import numpy as np
import pandas as pd
import pyarrow as pa
import scipy
from scipy import sparse

from featurestore.array_types import Floats, Ids, Ints
from featurestore.arrow_conversion import to_codes, to_mask, unique_strings
from interference.functions.features.activation_arrays import Activations
from interference.functions.features.concurrency import MIN_DURATION_US

#: A function waits for another if at least this share of those children end before their parent does.
_MIN_AWAITED_SHARE = 0.95


@dataclass(frozen=True, slots=True)
class Lineage:
    """The requests and work periods of n activations. Times are in microseconds.

    Attributes:
        request: Request code of each activation, shape (n,).
        shift: Added to each activation's times, it puts the requests one after another. Only the overlaps within
            a request then remain.
        owner: The activation of each work period. The first n periods are the last of each activation, in order.
        start: Start of each work period.
        end: End of each work period.
    """

    request: Ids
    shift: Ints
    owner: Ints
    start: Ints
    end: Ints

    def split(self, activations: Activations) -> Activations:
        """Return one row per work period. Only a period that is a whole activation can be a training row."""
        periods = activations.take(self.owner)
        is_whole = (self.start == periods.start) & (self.end == periods.end)
        return replace(periods, start=self.start, end=self.end, is_training_row=periods.is_training_row & is_whole)

    def work_time(self) -> Floats:
        """Return the total length of each activation's work periods, shape (n,)."""
        return np.bincount(self.owner, self.end - self.start).astype(np.float64)

    def linked_functions(self, function: Ids) -> set[tuple[int, int]]:
        """Return the pairs of function codes that occur in one request, in both orders."""
        counts = sparse.csr_array((np.ones(len(function)), (self.request, function)))
        with_itself = sparse.diags_array(counts.sum(axis=0))
        first, second = (counts.T @ counts - with_itself).nonzero()
        return set(zip(first.tolist(), second.tolist(), strict=True))

    def mean_of_relatives(self, function: Ids, values: Floats) -> Floats:
        """Average `values` over the activations of other functions in the same request. NaN means unknown."""
        series = pd.Series(values)
        in_request = series.groupby(self.request)
        of_function = series.groupby([self.request, function])
        total = in_request.transform("sum") - of_function.transform("sum")
        count = in_request.transform("count") - of_function.transform("count")
        return np.asarray(total / count.where(count > 0))


def build_lineage(records: pa.Table, activations: Activations) -> Lineage | None:
    """Find the requests and work periods, or return None if no two activations are connected.

    `records` are those from which `activations` were built, including sequences and triggers. Parents may be
    missing or form a cycle.
    """
    if "parent_id" not in records.column_names or records["parent_id"].null_count == len(records):
        return None
    has_pod = ~to_mask(records["composite"])
    components = _find_requests(records)[has_pod]
    codes, positions = np.unique(components, return_inverse=True)
    if len(codes) == len(positions):
        return None
    request = positions.astype(np.int32)
    waits = _find_waits(activations, _find_parents(records))

    # A work period lies before each wait that begins after all earlier waits of its caller have ended.
    caller = waits["parent"].to_numpy()
    resumed = waits.groupby("parent")["end"].cummax()
    since = resumed.groupby(caller).shift(fill_value=activations.start.min()).to_numpy()
    since = np.maximum(since, activations.start[caller])
    until = waits["start"].to_numpy()
    is_work = since < until
    last_start = activations.start.copy()
    np.maximum.at(last_start, caller, waits["end"].to_numpy())
    return Lineage(
        request=request,
        shift=_separate_requests(request, activations),
        owner=np.append(np.arange(len(activations)), caller[is_work]),
        start=np.append(last_start, since[is_work]),
        end=np.append(activations.end, until[is_work]),
    )


def _find_requests(records: pa.Table) -> Ids:
    ids = unique_strings(records["activation_id"], records["parent_id"])
    own = to_codes(records["activation_id"], ids)
    parent = to_codes(records["parent_id"], ids)
    parent = np.where(parent >= 0, parent, own)
    links = sparse.csr_array((np.ones(len(own)), (own, parent)), (len(ids), len(ids)))
    component: Ids = scipy.sparse.csgraph.connected_components(links, directed=False)[1]
    return component[own]


def _find_parents(records: pa.Table) -> Ints:
    """Return the position of each activation's parent, or -1. The caller of a sequence is the parent of its steps."""
    is_composite = to_mask(records["composite"])
    parent = to_codes(records["parent_id"], records["activation_id"].combine_chunks())
    is_step = (parent >= 0) & is_composite[parent]
    parent = np.where(is_step, parent[parent], parent)
    has_parent = (parent >= 0) & ~is_composite[parent]
    has_parent &= parent != np.arange(len(parent))  # Some tracers record a root as its own parent.
    position = np.cumsum(~is_composite) - 1
    return np.where(has_parent, position[parent], -1)[~is_composite]


def _find_waits(activations: Activations, parent: Ints) -> pd.DataFrame:
    """Return the parent, start and end of the children that were waited for, in order of start time."""
    child = np.flatnonzero(parent >= 0)
    parent = parent[child]
    calls = pd.DataFrame({"parent": parent, "start": activations.start[child], "end": activations.end[child]})
    ends_first = calls["end"] <= activations.end[parent]
    by_functions = ends_first.groupby([activations.function[parent], activations.function[child]])
    is_synchronous = by_functions.transform("mean") >= _MIN_AWAITED_SHARE
    calls["end"] = np.minimum(calls["end"], activations.end[parent])
    return calls[is_synchronous & (calls["start"] < calls["end"])]


def _separate_requests(request: Ids, activations: Activations) -> Ints:
    since = pd.Series(activations.start).groupby(request).min().to_numpy()
    until = pd.Series(activations.end).groupby(request).max().to_numpy()
    new_until = np.cumsum(until - since + MIN_DURATION_US)
    shift: Ints = new_until - until
    return shift[request]
