"""Read latency and usage windows from CSV and Parquet files.

Exports from monitoring systems often contain NaN, and negative values after a counter reset. These are treated as
missing, so that a few of them do not prevent an import.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from pipeline.errors import BadInput
from pipeline.importers import sanity_checks, table_conversion
from pipeline.importers.table_reader import RawTable, read_table
from pipeline.schemas import MAX_RATIO, WINDOW_MEASUREMENTS, WINDOWS

_Ints = npt.NDArray[np.int64]

#: Length of windows whose length cannot be derived, because the files have only one time.
_DEFAULT_SECONDS = 60.0
#: Longer windows hide most bursts.
_MAX_USEFUL_SECONDS = 300.0
_MAX_SECONDS = 86_400.0
#: A pod has its own window length only if this many of its windows follow each other at that spacing.
_MIN_SPACINGS = 10

#: The columns that monitoring systems keep as cumulative counters.
_COUNTED = (
    *("requests", "latency_sum_s", "slow_requests", "failed_requests"),
    *("cpu_cores", "network_bytes_per_s", "disk_bytes_per_s"),
)
#: A counter falls only when it is reset, whereas real usage falls about as often as it rises.
_MIN_RISES_PER_FALL = 20
#: Values beyond these limits are possible, but a wrong unit is far more likely.
_MAX_POD_CORES = 256.0
_MIN_PEAK_MEMORY_BYTES = 2.0**18
_MIN_LATENCY_S = 0.0002
_MAX_LATENCY_S = 5.0


@dataclass(frozen=True, slots=True)
class WindowFile:
    """The validated contents of one file of windows.

    Attributes:
        rows: A `WINDOWS` table. `seconds` is null unless the file has that column.
        ignored: Names of unknown columns.
        notes: Warnings about values that were dropped or look wrong.
    """

    rows: pa.Table
    ignored: tuple[str, ...]
    notes: tuple[str, ...]


def read_windows(file: Path) -> WindowFile:
    """Read a file with the columns time, workload, pod and node, and any of the measurements of `WINDOWS`.

    Raises:
        BadInput: For the first invalid row, or if the file has no measurement column.
    """
    raw = read_table(file, WINDOWS, required=("time", "workload", "pod"))
    return validate_windows(table_conversion.add_partition_node(raw))


def validate_windows(raw: RawTable) -> WindowFile:
    """Validate the contents of a file or DataFrame, with the errors of `read_windows`."""
    file = raw.file
    if "node" not in raw.table.column_names:
        raise BadInput(f"{file}: missing column node; the required columns are time, workload, pod, node")
    if not set(WINDOW_MEASUREMENTS) & set(raw.table.column_names):
        raise BadInput(f"{file}: no measurement column; add at least one of {', '.join(WINDOW_MEASUREMENTS)}")
    rows, notes = _drop_invalid_values(raw.convert(_convert))
    notes += _check_measurements(rows)
    notes += _check_counters(rows)
    notes += _check_units(rows)
    notes += sanity_checks.check_time_unit(pc.max(rows["time"].cast(pa.int64())).as_py())
    return WindowFile(rows, table_conversion.unknown_columns(raw, WINDOWS), tuple(f"{file}: {n}" for n in notes))


def combine_windows(files: Sequence[WindowFile]) -> tuple[pa.Table, tuple[str, ...]]:
    """Concatenate the windows of several files and fill in their lengths.

    The window length is the smallest spacing of `time` within a pod. A pod with few windows says little about it,
    because its windows may have gaps between them, so it gets the length that is most common among all pods.

    Returns:
        A `WINDOWS` table, and warnings about the lengths.
    """
    rows = pa.concat_tables([file.rows for file in files])
    if rows.num_rows == 0:
        return rows, ("the files contain no windows",)
    notes = []
    if rows["seconds"].null_count:
        pod = rows["pod"].combine_chunks().dictionary_encode().indices.to_numpy().astype(np.int64)
        lengths_us = _infer_lengths(pod, rows["time"].cast(pa.int64()).to_numpy())
        if lengths_us is None:
            notes.append(
                f"all windows start at the same time, so their length is assumed to be {_DEFAULT_SECONDS:g} s;"
                " add a column seconds to set it"
            )
        inferred = np.full(len(pod), _DEFAULT_SECONDS) if lengths_us is None else lengths_us[pod] / 1e6
        seconds = pc.coalesce(rows["seconds"], pa.array(inferred))
        rows = rows.set_column(WINDOWS.get_field_index("seconds"), "seconds", seconds)
    if (typical := float(np.median(rows["seconds"].to_numpy()))) > _MAX_USEFUL_SECONDS:
        notes.append(f"the windows are {typical:g} s long, which hides short bursts; use one minute or less")
    return rows, tuple(notes)


def _infer_lengths(pod: _Ints, time: _Ints) -> _Ints | None:
    """Return the window length of each pod code in the unit of `time`, or None if all rows have the same time."""
    n_pods = int(pod.max()) + 1
    order = np.lexsort((time, pod))
    pod = pod[order]
    spacing = np.diff(time[order])
    within_pod = (pod[1:] == pod[:-1]) & (spacing > 0)
    pod = pod[1:][within_pod]
    spacing = spacing[within_pod]
    if not len(spacing):
        between_pods = np.diff(np.unique(time))
        return np.full(n_pods, between_pods.min()) if len(between_pods) else None
    smallest = np.full(n_pods, np.iinfo(np.int64).max)
    np.minimum.at(smallest, pod, spacing)
    is_smallest = spacing == smallest[pod]
    lengths, counts = np.unique(spacing[is_smallest], return_counts=True)
    is_established = np.bincount(pod[is_smallest], minlength=n_pods) >= _MIN_SPACINGS
    return np.where(is_established, smallest, np.minimum(smallest, lengths[counts.argmax()]))


def _convert(raw: RawTable) -> pa.Table:
    required = ("time", "workload", "pod", "node")
    defaults = {"node_type": "", "zone": ""}
    columns = table_conversion.convert_columns(raw, WINDOWS, required, defaults, lenient=WINDOW_MEASUREMENTS)
    seconds = np.asarray(columns["seconds"])
    raw.reject_rows("seconds", (seconds <= 0) | (seconds > _MAX_SECONDS), "must be positive and at most a day")
    columns["workload"] = table_conversion.group_workloads(columns["workload"])
    return pa.table(columns).cast(WINDOWS)


def _drop_invalid_values(rows: pa.Table) -> tuple[pa.Table, list[str]]:
    """Replace NaN, infinite and negative measurements with nulls, and return a warning about the last two."""
    values = {name: rows[name].to_numpy() for name in WINDOW_MEASUREMENTS}
    invalid = {name: (column < 0) | np.isinf(column) for name, column in values.items()}
    counts = [f"{count:,} in {name}" for name, mask in invalid.items() if (count := np.count_nonzero(mask))]
    # A counter reset affects both totals, even if only one of them became negative.
    invalid["requests"] = invalid["latency_sum_s"] = invalid["requests"] | invalid["latency_sum_s"]
    invalid["slow_requests"] |= invalid["requests"]
    for name, column in values.items():
        cleaned = pa.array(column, mask=invalid[name] | np.isnan(column))
        rows = rows.set_column(WINDOWS.get_field_index(name), name, cleaned)
    return rows, [f"negative or infinite values are treated as missing: {', '.join(counts)}"] if counts else []


def _check_measurements(rows: pa.Table) -> Iterator[str]:
    has_requests, has_latency = (rows[name].null_count < rows.num_rows for name in ("requests", "latency_sum_s"))
    if has_requests != has_latency:
        missing = "latency_sum_s" if has_requests else "requests"
        yield f"there are no values for {missing}, so the file gives no latency; it needs both totals"
    usage = ("cpu_cores", "network_bytes_per_s", "disk_bytes_per_s")
    if has_requests and has_latency and all(rows[name].null_count == rows.num_rows for name in usage):
        yield "there are no values for cpu_cores, so a neighbour's bursts cannot be seen; add that column"
    ratios = [name for name in WINDOW_MEASUREMENTS if name.endswith(("_ratio", "_pressure"))]
    for name in ratios:
        if (largest := pc.max(rows[name]).as_py() or 0.0) > MAX_RATIO:
            yield f"{name} reaches {largest:g}; it should be a fraction between 0 and 1, not a percentage"


def _check_counters(rows: pa.Table) -> Iterator[str]:
    """Warn of the columns that hardly ever fall from one window of a pod to its next."""
    pod = rows["pod"].combine_chunks().dictionary_encode().indices.to_numpy()
    order = np.lexsort((rows["time"].cast(pa.int64()).to_numpy(), pod))
    within_pod = np.diff(pod[order]) == 0
    cumulative = []
    for name in _COUNTED:
        steps = np.diff(rows[name].to_numpy()[order])[within_pod]
        if np.count_nonzero(steps > 0) >= _MIN_RISES_PER_FALL * (np.count_nonzero(steps < 0) + 1):
            cumulative.append(name)
    if cumulative:
        yield (
            f"the values of {', '.join(cumulative)} almost never fall, like cumulative counters, which hide all"
            " slowdowns; export the value of each window instead, with increase() or rate() in PromQL"
        )


def _check_units(rows: pa.Table) -> Iterator[str]:
    for name in ("cpu_cores", "cpu_request_cores", "cpu_limit_cores"):
        if (largest := pc.max(rows[name]).as_py() or 0.0) > _MAX_POD_CORES:
            yield f"{name} reaches {largest:g}; if these are millicores, divide them by 1000"
    for name in ("memory_bytes", "memory_request_bytes", "memory_limit_bytes"):
        if 0 < (largest := pc.max(rows[name]).as_py() or 0.0) < _MIN_PEAK_MEMORY_BYTES:
            yield f"{name} is at most {largest:g}; if these are MiB or GiB, convert them to bytes"
    requests = rows["requests"].to_numpy()
    latency_sum = rows["latency_sum_s"].to_numpy()
    has_latency = (requests > 0) & (latency_sum > 0)
    if not has_latency.any():
        return
    typical = float(np.median(latency_sum[has_latency] / requests[has_latency]))
    observation = f"latency_sum_s divided by requests gives a typical latency of {typical:.2g} s"
    if typical < _MIN_LATENCY_S:
        yield f"{observation}; if latency_sum_s holds the mean latency, multiply it by requests"
    elif typical > _MAX_LATENCY_S:
        yield f"{observation}; if latency_sum_s is in milliseconds, divide it by 1000"
