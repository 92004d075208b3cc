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

from featurestore.engines.spark.worker import pack_table
from featurestore.schemas import EXPORT_TABLES
from pipeline.errors import BadInput
from pipeline.partitions import format_partition

#: Files of more bytes are left to Spark, which reads a part of one at a time.
MAX_WHOLE_FILE_BYTES = 32 * 1024**2

#: The rows of Spark that `activations` takes.
FILE_COLUMNS = ("node", "path", "content")


def pack_activation_files(
    batches: Iterator[pa.RecordBatch], since: int, until: int, groups: int
) -> Iterator[pa.RecordBatch]:
    """Yield the activations of files (`COLUMNS`) that started from *since* to *until* (microseconds) as parcels
    (`work.pack`), by which of so many *groups* their functions belong to (`group`).

    Raises `ValueError`, which names the file, and the column, where one is no Parquet or has values of another kind.
    """
    return pack_table(_read_keyed_batches(batches, since, until, groups), "activations")


def function_group_sql(function: str, groups: int) -> str:
    """Return in SQL which of so many groups a function belongs to."""
    return f"CAST(crc32(CAST({function} AS BINARY)) % {groups} AS INT)"


def _read_keyed_batches(
    batches: Iterator[pa.RecordBatch], since: int, until: int, groups: int
) -> Iterator[pa.RecordBatch]:
    for batch in batches:
        for node, path, content in zip(*(batch[name] for name in FILE_COLUMNS), strict=True):
            rows = _read_activation_file(path.as_py(), node.as_py(), content.as_buffer())
            start = rows["start"].cast(pa.int64())
            inside = pc.and_(pc.greater_equal(start, since), pc.less(start, until))
            rows = rows if pc.all(inside, skip_nulls=False).as_py() else rows.filter(inside)
            function = rows["function"].combine_chunks().dictionary_encode()
            of = np.array([zlib.crc32(name.encode()) % groups for name in function.dictionary.to_pylist()], np.int32)
            yield from rows.add_column(0, "key", pa.array(of[function.indices.to_numpy()])).to_batches()


def _read_activation_file(path: str, node: str | None, content: pa.Buffer) -> pa.Table:
    """Return what a file has of the columns of activations, null where it does not have one."""
    schema = EXPORT_TABLES["activations"]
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


_SPARK_TYPES: Mapping[pa.DataType, str] = {
    pa.string(): "string",
    pa.float64(): "double",
    pa.bool_(): "boolean",
    pa.int32(): "int",
    pa.int64(): "bigint",
    pa.timestamp("us", tz="UTC"): "timestamp",
}


class ExportReader:
    """The export below *place*, a path or URL that the driver and every worker reach, for one *cluster*."""

    def __init__(self, spark: Any, place: str, cluster: str) -> None:
        self._spark, self._location, self._cluster = spark, place.rstrip("/"), cluster
        self._frames: dict[str, Any] = {}

    def read_table(self, name: str, since: str | None = None, until: str | None = None) -> Any:
        """Return a table of the cluster, from day *since* to day *until*; empty where the export has none of it."""
        if name not in self._frames:  # thousands of files are listed for that
            self._frames[name] = self._open_table(name)
        return _filter_days(self._frames[name], since, until).select(*EXPORT_TABLES[name].names)

    def read_files(self, name: str, since: str) -> tuple[Any, Any]:
        """Return the bytes of the files of a table that has days, from day *since* on, as `files.COLUMNS`, and the
        rows of those that are too large for that."""
        self.read_table(name)
        found = (
            self._spark.read.format("binaryFile")
            .option("basePath", f"{self._location}/{name}")
            .load(self._file_pattern(name))
        )
        small = _filter_days(found, since).filter(f"length <= {MAX_WHOLE_FILE_BYTES}").select(*FILE_COLUMNS)
        large = _filter_days(self._frames[name], since).filter(f"_metadata.file_size > {MAX_WHOLE_FILE_BYTES}")
        return small, large.select(*EXPORT_TABLES[name].names)

    def _file_pattern(self, name: str) -> str:
        """Return the places of all files of a table: Spark lists them at once, and not level by level."""
        days = "/day=*/node=*" if _is_partitioned_by_day(name) else ""
        return f"{self._location}/{name}/{format_partition('cluster', self._cluster)}{days}"

    def _open_table(self, name: str) -> Any:
        from pyspark.errors import AnalysisException

        kinds = {field.name: _SPARK_TYPES[field.type] for field in EXPORT_TABLES[name]}
        ddl = ", ".join(f"`{column}` {kind}" for column, kind in kinds.items())
        schema = f"{ddl}, cluster string{', day string' if _is_partitioned_by_day(name) else ''}"
        try:
            return (
                self._spark.read.schema(schema)
                .option("basePath", f"{self._location}/{name}")
                .parquet(self._file_pattern(name))
            )
        except AnalysisException as error:
            if "PATH_NOT_FOUND" not in str(error):
                raise BadInput(f"{self._location}/{name}: {str(error).splitlines()[0]}") from error
            nothing = self._spark.range(0)  # known to be empty when it is planned, so that no task is spent on it
            return nothing.selectExpr(*(f"CAST(NULL AS {kind}) AS `{column}`" for column, kind in kinds.items()))

    def collect_table(self, name: str) -> pa.Table:
        """Return a table that fits into memory, as learning has it."""
        order = [(column, "ascending") for column in EXPORT_TABLES[name].names]
        found: pa.Table = self.read_table(name).toArrow()
        return found.cast(EXPORT_TABLES[name]).sort_by(order)


def _is_partitioned_by_day(name: str) -> bool:
    return "node" in EXPORT_TABLES[name].names


def _filter_days(rows: Any, since: str | None, until: str | None = None) -> Any:
    """Return *rows* from day *since* to day *until*, where they have days."""
    if "day" in rows.columns:
        rows = rows if since is None else rows.filter(rows["day"] >= since)
        rows = rows if until is None else rows.filter(rows["day"] <= until)
    return rows
