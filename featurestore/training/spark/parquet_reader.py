"""Read one cluster's tables from a Parquet export with Spark.

Activation files hold one node and day, so they are small and numerous. Spark only delivers their bytes and the Python
workers parse them, which is much faster than Spark's Parquet reader followed by a conversion back to columns.
"""

import zlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from featurestore.schemas import EXPORT_TABLES
from featurestore.training.spark.worker import pack_table
from pipeline.errors import BadInput
from pipeline.hive_partitions import format_partition

#: Larger files are read by Spark, which can split them.
MAX_WHOLE_FILE_BYTES = 32 * 1024**2

#: Input columns of `pack_activation_files`.
FILE_COLUMNS = ("node", "path", "content")


def pack_activation_files(
    batches: Iterator[pa.RecordBatch], since: int, until: int, groups: int
) -> Iterator[pa.RecordBatch]:
    """Parse Parquet files of activations, and yield their rows as serialized batches for Spark to shuffle.

    Each batch is keyed by a hash of the function name, modulo `groups`.

    Only activations that started in [since, until) are included. Times are epoch microseconds.

    Raises:
        ValueError: If a file is not valid Parquet or a column has the wrong type. The message names the file.
    """
    return pack_table(_read_keyed_batches(batches, since, until, groups), "activations")


def function_group_sql(function: str, groups: int) -> str:
    """Return a Spark SQL expression that hashes a function name to one of `groups` buckets.

    It matches the hash that the Python workers use.
    """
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
            group_of = np.array(
                [zlib.crc32(name.encode()) % groups for name in function.dictionary.to_pylist()], np.int32
            )
            yield from rows.add_column(0, "key", pa.array(group_of[function.indices.to_numpy()])).to_batches()


def _read_activation_file(path: str, node: str | None, content: pa.Buffer) -> pa.Table:
    """Parse one file into the activations schema, filling missing columns with nulls."""
    schema = EXPORT_TABLES["activations"]
    name = ""
    columns = {}
    try:
        table = pq.ParquetFile(pa.BufferReader(content)).read(use_threads=False)
        partition_columns = {"node": pa.repeat(pa.scalar(node, pa.string()), len(table))}
        for name, kind in zip(schema.names, schema.types, strict=True):
            if name in partition_columns:
                columns[name] = partition_columns[name]
            else:
                columns[name] = table[name].cast(kind) if name in table.column_names else pa.nulls(len(table), kind)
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
    """Reads one cluster's tables from a path or URL that the driver and all workers can reach."""

    def __init__(self, spark: Any, location: str, cluster: str) -> None:
        self._spark, self.location, self._cluster = spark, location.rstrip("/"), cluster
        self._frames: dict[str, Any] = {}

    def read_table(self, name: str, since: str | None = None, until: str | None = None) -> Any:
        """Return a DataFrame limited to a range of days. It is empty if the export lacks the table."""
        if name not in self._frames:  # opening a table lists thousands of files
            self._frames[name] = self._open_table(name)
        return _filter_days(self._frames[name], since, until).select(*EXPORT_TABLES[name].names)

    def read_files(self, name: str, since: str) -> tuple[Any, Any]:
        """Return the raw bytes of a table's small files and the rows of its large files.

        Both DataFrames start at the day `since`. The first has the columns `FILE_COLUMNS`.
        """
        self.read_table(name)
        all_files = (
            self._spark.read.format("binaryFile")
            .option("basePath", f"{self.location}/{name}")
            .load(self._file_pattern(name))
        )
        small = _filter_days(all_files, since).filter(f"length <= {MAX_WHOLE_FILE_BYTES}").select(*FILE_COLUMNS)
        large = _filter_days(self._frames[name], since).filter(f"_metadata.file_size > {MAX_WHOLE_FILE_BYTES}")
        return small, large.select(*EXPORT_TABLES[name].names)

    def _file_pattern(self, name: str) -> str:
        """Return a glob for a table's directories, so that Spark lists all levels at once."""
        days = "/day=*/node=*" if _is_partitioned_by_day(name) else ""
        return f"{self.location}/{name}/{format_partition('cluster', self._cluster)}{days}"

    def _open_table(self, name: str) -> Any:
        from pyspark.errors import AnalysisException

        kinds = {field.name: _SPARK_TYPES[field.type] for field in EXPORT_TABLES[name]}
        ddl = ", ".join(f"`{column}` {kind}" for column, kind in kinds.items())
        schema = f"{ddl}, cluster string{', day string' if _is_partitioned_by_day(name) else ''}"
        try:
            return (
                self._spark.read.schema(schema)
                .option("basePath", f"{self.location}/{name}")
                .parquet(self._file_pattern(name))
            )
        except AnalysisException as error:
            if "PATH_NOT_FOUND" not in str(error):
                raise BadInput(f"{self.location}/{name}: {str(error).splitlines()[0]}") from error
            empty = self._spark.range(0)  # the planner knows that this is empty and runs no task
            return empty.selectExpr(*(f"CAST(NULL AS {kind}) AS `{column}`" for column, kind in kinds.items()))

    def collect_table(self, name: str) -> pa.Table:
        """Return a small table as a sorted Arrow table on the driver."""
        order = [(column, "ascending") for column in EXPORT_TABLES[name].names]
        table: pa.Table = self.read_table(name).toArrow()
        return table.cast(EXPORT_TABLES[name]).sort_by(order)


def _is_partitioned_by_day(name: str) -> bool:
    return "node" in EXPORT_TABLES[name].names


def _filter_days(rows: Any, since: str | None, until: str | None = None) -> Any:
    """Keep the rows from day `since` to day `until` inclusive, if the table is partitioned by day."""
    if "day" in rows.columns:
        rows = rows if since is None else rows.filter(rows["day"] >= since)
        rows = rows if until is None else rows.filter(rows["day"] <= until)
    return rows
