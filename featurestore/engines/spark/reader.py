"""The tables of an export as Spark reads them, one cluster's.

Activations out of the files of an export, in the workers: Spark brings the bytes of whole files, and opens none.

A file of one node and day is small. Spark takes longer to open one than all of it takes here, and makes rows of its
columns, of which columns have to be made again.
"""

import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from featurestore.engines.spark.worker import pack
from featurestore.schemas import TABLES, partition
from pipeline.errors import BadInput

#: Files of more bytes are left to Spark, which reads a part of one at a time.
LARGEST = 32 * 1024**2

#: The rows of Spark that `activations` takes.
COLUMNS = ("node", "path", "content")


def activations(batches: Iterator[pa.RecordBatch], since: int, until: int, groups: int) -> Iterator[pa.RecordBatch]:
    """Yield the activations of files (`COLUMNS`) that started from *since* to *until* (microseconds) as parcels
    (`work.pack`), by which of so many *groups* their functions belong to (`group`).

    Raises `ValueError`, which names the file, and the column, where one is no Parquet or has values of another kind.
    """
    return pack(_keyed(batches, since, until, groups), "activations")


def group(function: str, groups: int) -> str:
    """Return in SQL which of so many groups a function belongs to."""
    return f"CAST(crc32(CAST({function} AS BINARY)) % {groups} AS INT)"


def _keyed(batches: Iterator[pa.RecordBatch], since: int, until: int, groups: int) -> Iterator[pa.RecordBatch]:
    for batch in batches:
        for node, path, content in zip(*(batch[name] for name in COLUMNS), strict=True):
            rows = _read(path.as_py(), node.as_py(), content.as_buffer())
            start = rows["start"].cast(pa.int64())
            inside = pc.and_(pc.greater_equal(start, since), pc.less(start, until))
            rows = rows if pc.all(inside, skip_nulls=False).as_py() else rows.filter(inside)
            function = rows["function"].combine_chunks().dictionary_encode()
            of = np.array([zlib.crc32(name.encode()) % groups for name in function.dictionary.to_pylist()], np.int32)
            yield from rows.add_column(0, "key", pa.array(of[function.indices.to_numpy()])).to_batches()


def _read(path: str, node: str | None, content: pa.Buffer) -> pa.Table:
    """Return what a file has of the columns of activations, null where it does not have one."""
    schema = TABLES["activations"]
    name = ""
    columns = {}
    try:
        found = pq.ParquetFile(pa.BufferReader(content)).read(use_threads=False)
        known = {"node": pa.repeat(pa.scalar(node, pa.string()), len(found))}
        for name, kind in zip(schema.names, schema.types, strict=True):
            if name in known:
                columns[name] = known[name]
            else:
                columns[name] = found[name].cast(kind) if name in found.column_names else pa.nulls(len(found), kind)
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError, OSError) as error:
        raise ValueError(f"{path}{name and f', column {name}'}: {str(error).splitlines()[0]}") from error
    return pa.table(columns, schema=schema)


_TYPES: Mapping[pa.DataType, str] = {
    pa.string(): "string",
    pa.float64(): "double",
    pa.bool_(): "boolean",
    pa.int32(): "int",
    pa.int64(): "bigint",
    pa.timestamp("us", tz="UTC"): "timestamp",
}


class Export:
    """The export below *place*, a path or URL that the driver and every worker reach, for one *cluster*."""

    def __init__(self, spark: Any, place: str, cluster: str) -> None:
        self._spark, self._place, self._cluster = spark, place.rstrip("/"), cluster
        self._found: dict[str, Any] = {}

    def table(self, name: str, since: str | None = None, until: str | None = None) -> Any:
        """Return a table of the cluster, from day *since* to day *until*; empty where the export has none of it."""
        if name not in self._found:  # thousands of files are listed for that
            self._found[name] = self._listed(name)
        return _between(self._found[name], since, until).select(*TABLES[name].names)

    def files(self, name: str, since: str) -> tuple[Any, Any]:
        """Return the bytes of the files of a table that has days, from day *since* on, as `files.COLUMNS`, and the
        rows of those that are too large for that."""
        self.table(name)
        found = (
            self._spark.read.format("binaryFile").option("basePath", f"{self._place}/{name}").load(self._all(name))
        )
        small = _between(found, since).filter(f"length <= {LARGEST}").select(*COLUMNS)
        large = _between(self._found[name], since).filter(f"_metadata.file_size > {LARGEST}")
        return small, large.select(*TABLES[name].names)

    def _all(self, name: str) -> str:
        """Return the places of all files of a table: Spark lists them at once, and not level by level."""
        days = "/day=*/node=*" if _dated(name) else ""
        return f"{self._place}/{name}/{partition('cluster', self._cluster)}{days}"

    def _listed(self, name: str) -> Any:
        from pyspark.errors import AnalysisException

        kinds = {field.name: _TYPES[field.type] for field in TABLES[name]}
        ddl = ", ".join(f"`{column}` {kind}" for column, kind in kinds.items())
        schema = f"{ddl}, cluster string{', day string' if _dated(name) else ''}"
        try:
            return (
                self._spark.read.schema(schema).option("basePath", f"{self._place}/{name}").parquet(self._all(name))
            )
        except AnalysisException as error:
            if "PATH_NOT_FOUND" not in str(error):
                raise BadInput(f"{self._place}/{name}: {str(error).splitlines()[0]}") from error
            nothing = self._spark.range(0)  # known to be empty when it is planned, so that no task is spent on it
            return nothing.selectExpr(*(f"CAST(NULL AS {kind}) AS `{column}`" for column, kind in kinds.items()))

    def small(self, name: str) -> pa.Table:
        """Return a table that fits into memory, as learning has it."""
        order = [(column, "ascending") for column in TABLES[name].names]
        found: pa.Table = self.table(name).toArrow()
        return found.cast(TABLES[name]).sort_by(order)


def _dated(name: str) -> bool:
    return "node" in TABLES[name].names


def _between(rows: Any, since: str | None, until: str | None = None) -> Any:
    """Return *rows* from day *since* to day *until*, where they have days."""
    if "day" in rows.columns:
        rows = rows if since is None else rows.filter(rows["day"] >= since)
        rows = rows if until is None else rows.filter(rows["day"] <= until)
    return rows
