"""Find the files of an earlier Parquet export, and prove that the export wrote them."""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.parquet

from jobs.history.export_targets import DATA_FILE, PARTITION, ExportTarget
from pipeline.errors import BadInput

#: The key in a file's metadata that marks it as ours. Its value names the history from which the rows came.
MARK: Final = "colocation_advisor_history"

#: Files of schema versions up to 36 have no mark. They are recognised by their names and their first columns.
_UNMARKED_COLUMNS: Final[Mapping[str, str]] = {
    "activations": "activation_id function version start end duration_ms init_ms status_code memory_mb timeout_ms"
    " composite pod node_type concurrency logged",
    "placements": "uid namespace pod function function_from started ended last_seen phase",
    "nodes": "uid valid_from valid_to node_type ready schedulable",
    "declared": "function node_type cpu_cores memory_bytes network_bytes_per_s disk_bytes_per_s seen",
    "workflows": "namespace workflow seen document",
    "windows": "time seconds workload pod node_type zone requests latency_sum_s slow_requests cpu_cores",
    "usage": "namespace name metric at value",
    "workloads": "workload namespace kind name selector latency_source at",
    "calls": "time seconds caller callee address calls duration_s",
    "activation_features": "time activation_id function node pod duration_ms init_ms wait_ms status_code cpu_seconds",
    "activation_overlaps": "time activation_id function node neighbour overlap",
    "node_usage": "time node cpu_cores memory_bytes network_receive_bytes_per_s network_transmit_bytes_per_s",
    "profile_history": "time workload is_function dominant cpu memory network disk",
    "region_history": "time namespace stream_job region kind seq_id start duration_ms",
}


class Footer(NamedTuple):
    """The columns of an exported file, and the value of its `MARK`, which is empty if the history is unknown."""

    schema: pa.Schema
    history: str


def list_partitions(target: ExportTarget, directory: str) -> dict[str, list[str]]:
    """Return the sorted data files of each exported partition below a directory, such as a table's.

    Raises:
        BadInput: If a partition has another Parquet file, whose rows a reader would take for the table's.
    """
    partitions: dict[str, list[str]] = {}
    for file in sorted(target.list_files(directory)):
        if match := re.fullmatch(rf"({PARTITION})/((?:node=[^/]*/)?[^/.][^/]*\.parquet)", file):
            if not re.fullmatch(DATA_FILE, match[2]):
                raise _reject(target, file)
            partitions.setdefault(match[1], []).append(file)
    return partitions


def read_footer(target: ExportTarget, file: str) -> Footer:
    """Read the end of a data file. Raises `BadInput` if it is damaged, or if another program wrote it."""
    try:
        schema = pa.parquet.read_schema(f"{target.root}/{file}", filesystem=target.files)
    except pa.ArrowInvalid:
        raise BadInput(f"{target.name}/{file}: is damaged; restore it, or move it away") from None
    history = (schema.metadata or {}).get(MARK.encode())
    if history is not None:
        return Footer(schema, history.decode(errors="replace"))
    first_columns = _UNMARKED_COLUMNS.get(file.partition("/")[0], "").split()
    if not first_columns or schema.names[: len(first_columns)] != first_columns:
        raise _reject(target, file)
    return Footer(schema, "")


def _reject(target: ExportTarget, file: str) -> BadInput:
    return BadInput(f"{target.name}/{file}: was not written by this export; move it away, or use another directory")
