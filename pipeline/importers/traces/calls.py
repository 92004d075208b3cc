"""Sum up how long each run waited for its calls. Calls that run in parallel count once."""

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

_Integers = npt.NDArray[np.int64]


def add_call_times(entries: pa.Table, calls: pa.Table) -> pa.Table:
    """Add the columns ``call_ms`` and ``calls`` of the table ``activations``. They are null for a run without calls.

    Args:
        entries: `pipeline.importers.traces.runs.Runs.entries`, with the final names of the functions.
        calls: `pipeline.importers.traces.runs.Runs.calls`.
    """
    callee = entries["function"].take(calls["callee"]).combine_chunks()
    host = calls["host"].combine_chunks()
    run, start, end = (calls[name].to_numpy() for name in ("run", "start", "end"))
    names = pc.binary_join_element_wise(callee.fill_null(""), host.fill_null(""), " ")
    name_rank = pc.rank(names, tiebreaker="dense").to_numpy().astype(np.int64)
    _, first, target = np.unique(run * (len(run) + 1) + name_rank, return_index=True, return_inverse=True)
    fields = {
        "callee": callee.take(first),
        "host": host.take(first),
        "calls": pa.array(np.bincount(target), pa.int32()),
        "wait_ms": pa.array(_measure_union(target, start, end, len(first)) / 1000),
    }
    n_targets = np.bincount(run[first], minlength=len(entries))
    offsets = pa.array(np.append(0, np.cumsum(n_targets)), pa.int32())
    targets = pa.StructArray.from_arrays(list(fields.values()), list(fields))
    call_ms = pa.array(_measure_union(run, start, end, len(entries)) / 1000, mask=n_targets == 0)
    lists = pa.ListArray.from_arrays(offsets, targets, mask=pa.array(n_targets == 0))
    return entries.append_column("call_ms", call_ms).append_column("calls", lists)


def _measure_union(group: _Integers, start: _Integers, end: _Integers, n_groups: int) -> npt.NDArray[np.float64]:
    """Return the time that at least one interval of each group covers."""
    groups = np.tile(group, 2)
    times = np.append(start, end)
    order = np.lexsort((times, groups))
    n_open = np.cumsum(np.repeat([1, -1], len(group))[order])[:-1]  # It is 0 between two groups.
    return np.bincount(groups[order][:-1], np.diff(times[order]) * (n_open > 0), n_groups).astype(np.float64)
