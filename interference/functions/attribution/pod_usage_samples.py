"""Match usage samples to pod placements, and find the interval that each sample covers.

A sample at time t is the mean over the step that ends at t. The interval starts one step earlier, or at the pod's
previous sample if that is later.
"""

from typing import NamedTuple

import numpy as np
import pyarrow as pa

from featurestore.array_types import OPEN_END, Floats, Ints
from featurestore.arrow_conversion import TIME, to_codes, to_floats, to_micros, unique_strings
from featurestore.numeric.grouping import expand_ranges


class PodSamples(NamedTuple):
    """The usage samples of one metric for many pods, stored pod after pod in flat arrays.

    Attributes:
        offsets: Pod ``p`` has the samples ``offsets[p]:offsets[p + 1]``, in order of time.
        begin: Start of each sample's interval in microseconds.
        end: End of each sample's interval.
        value: Mean over the interval.
    """

    offsets: Ints
    begin: Ints
    end: Ints
    value: Floats


def join_usage_to_pods(placements: pa.Table, usage: pa.Table) -> tuple[Ints, Ints]:
    """Join samples and placements on namespace and pod name, and return the matching (usage, placement) rows."""
    names = unique_strings(placements["pod"])
    namespaces = unique_strings(placements["namespace"])
    if usage.num_rows == 0 or len(names) == 0:
        return np.empty(0, np.int64), np.empty(0, np.int64)
    name = to_codes(usage["name"], names)
    namespace = to_codes(usage["namespace"], namespaces)
    rows = np.flatnonzero((name >= 0) & (namespace >= 0))
    sample_key = namespace[rows].astype(np.int64) * len(names) + name[rows]
    pod_key = to_codes(placements["namespace"], namespaces).astype(np.int64) * len(names)
    pod_key += to_codes(placements["pod"], names)
    order = np.argsort(pod_key, kind="stable")
    first = np.searchsorted(pod_key[order], sample_key)
    matches = np.searchsorted(pod_key[order], sample_key, side="right") - first
    return np.repeat(rows, matches), order[expand_ranges(first, matches)]


def build_pod_samples(placements: pa.Table, usage: pa.Table | None, step: int) -> PodSamples:
    """Arrange usage samples into one time series for each pod in `placements`.

    Args:
        placements: Pod placements. A pod's series includes the step in which it ended.
        usage: Samples with the columns namespace, name, at and value. Values of one pod at the same time are added.
        step: Sampling interval in microseconds.
    """
    n_pods = placements.num_rows
    if usage is None or usage.num_rows == 0 or n_pods == 0:
        return PodSamples(np.zeros(n_pods + 1, np.int64), np.empty(0, np.int64), np.empty(0, np.int64), np.empty(0))
    row, pod = join_usage_to_pods(placements, usage)
    time = to_micros(usage["at"])[row]
    last_sample = np.minimum(to_micros(placements["ended"]), OPEN_END - step) + step
    alive = (time > to_micros(placements["started"].cast(TIME))[pod]) & (time <= last_sample[pod])
    # A step in which a name passed to a new pod mixes the usage of both, so neither gets it.
    alive &= np.bincount(row[alive], minlength=usage.num_rows)[row] == 1
    row = row[alive]
    pod = pod[alive]
    time = time[alive]

    order = np.lexsort((row, time, pod))
    pod = pod[order]
    time = time[order]
    value = to_floats(usage["value"])[row[order]]
    first = np.flatnonzero((np.diff(pod, prepend=-1) != 0) | (np.diff(time, prepend=0) != 0))
    pod = pod[first]
    time = time[first]
    value = np.add.reduceat(value, first) if len(first) else value

    begin = time - step
    has_previous = np.flatnonzero(pod[1:] == pod[:-1]) + 1
    begin[has_previous] = np.maximum(begin[has_previous], time[has_previous - 1])
    return PodSamples(np.searchsorted(pod, np.arange(n_pods + 1)), begin, time, value)
