"""Publish the imported classes of the functions that have not run yet, so that their first pods are placed well."""

from collections.abc import Mapping
from typing import Final

import pyarrow as pa
from duckdb import DuckDBPyConnection

from featurestore.records.interference_classes import ClassSource
from featurestore.snapshot import iter_rows
from featurestore.store.reads.training_data import read_imported_classes

_PROFILE: Final = {"node_type": "", "source": "declared", "activations": 0}
_SUMMARY: Final = {
    "signal": "activations",
    "assessed": False,
    "reason": "too_little_history",
    "requests": 0,
    "class_source": ClassSource.IMPORTED.value,
    "class_basis": ClassSource.IMPORTED.value,
}


def add_unseen_functions(con: DuckDBPyConnection, tables: Mapping[str, pa.Table]) -> dict[str, pa.Table]:
    """Return the snapshot's tables ``functions`` and ``workload_summaries`` with a row for each such function."""
    seen = {
        (row["cluster"], row["workload"]) for row in iter_rows(tables["workload_summaries"], ("cluster", "workload"))
    }
    unseen = [
        {"cluster": cluster, "function": name, "workload": name, "interference_class": interference_class}
        for (cluster,) in con.execute("SELECT cluster FROM models WHERE active ORDER BY 1").fetchall()
        for name, interference_class in sorted(read_imported_classes(con, cluster).items())
        if (cluster, name) not in seen
    ]
    extended = {}
    for name, columns in (("functions", _PROFILE), ("workload_summaries", _SUMMARY)) if unseen else ():
        schema = tables[name].schema
        blank = {field.name: "" for field in schema if pa.types.is_string(field.type)}
        rows = pa.Table.from_pylist([blank | columns | row for row in unseen], schema)
        extended[name] = pa.concat_tables([tables[name], rows]).sort_by("cluster").combine_chunks()
    return extended
