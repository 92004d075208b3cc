"""Read the tables of one slice from a Parquet export, as `training_data.read_period` reads them from the store."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import dataset, fs

from featurestore.arrow_conversion import encode_strings
from featurestore.registry.slices import Slice, read_range
from featurestore.schemas import EXPORT_TABLES, OTHER_PODS, OTHER_PODS_MARGIN
from featurestore.training.engines.base import TrainingData
from pipeline.errors import BadInput
from pipeline.hive_partitions import format_partition
from pipeline.records import Period

_BY_NODE = dataset.partitioning(pa.schema([("node", pa.string())]), flavor="hive")


class ExportReader:
    """Reads one cluster's tables from a path, or from a URL that PyArrow supports."""

    def __init__(self, location: str, cluster: str) -> None:
        self._location = location.rstrip("/") if "://" in location else str(Path(location).absolute())
        self._cluster = cluster

    def has_table(self, name: str) -> bool:
        """Return whether the export has the cluster's part of a table. Raises `BadInput` if it cannot be read."""
        with self._open(name) as (file_system, directory):
            return bool(file_system.get_file_info(fs.FileSelector(directory, allow_not_found=True)))

    def require_activations(self) -> None:
        """Raise `BadInput` unless the export can be read and has activations of the cluster."""
        if not self.has_table("activations"):
            problem = f"no activations of cluster {self._cluster!r}; run colocate export parquet"
            raise BadInput(f"{self._location}: {problem}")

    def read_slice(self, part: Slice) -> TrainingData:
        """Read the data that the fit of a slice needs.

        Raises:
            BadInput: If a file is not valid Parquet, or a column has the wrong type.
        """
        span = read_range(part)

        def ends_later(column: str) -> pc.Expression:
            return pc.field(column).is_null() | (pc.field(column) > span.since)

        placements = self._read("placements")
        pods = placements.filter(pc.field("function").is_valid())
        qualified = pc.binary_join_element_wise(pods["namespace"], pods["pod"], "/")
        function_pods = pc.if_else(pc.equal(pods["namespace"], ""), pods["pod"], qualified)
        windows = self._read(
            "windows", "time", Period(span.since - OTHER_PODS_MARGIN, span.until + OTHER_PODS_MARGIN)
        )
        placements = placements.filter((pc.field("started") < span.until) & ends_later("ended"))
        usage = _sort(self._read("usage", "at", span).drop_columns("node"), "at", "namespace", "name", "metric")
        return TrainingData(
            activations=encode_strings(self._read("activations", "start", span)),
            placements=_sort(placements, "started", "uid"),
            nodes=_sort(self._read("nodes").filter(ends_later("valid_to")), "node", "valid_from"),
            usage=encode_strings(usage),
            since=part.since,
            until=part.until,
            other_pods=windows.filter(pc.invert(pc.is_in(windows["pod"], function_pods))).select(OTHER_PODS.names),
        )

    def read_windows(self, part: Slice) -> pa.Table:
        """Read the windows of a slice, with the errors of `read_slice`."""
        return self._read("windows", "time", read_range(part))

    def _read(self, name: str, time: str = "", span: Period | None = None) -> pa.Table:
        """Read a whole table, or its rows whose column `time` lies in `span`."""
        with self._open(name) as (file_system, directory):
            days = file_system.get_file_info(fs.FileSelector(directory, allow_not_found=True))
            inside = None
            if span is not None:
                first, last = (format_partition("day", at.date().isoformat()) for at in (span.since, span.until))
                days = [day for day in days if first <= day.base_name <= last]
                inside = (pc.field(time) >= span.since) & (pc.field(time) < span.until)
            selectors = [fs.FileSelector(day.path, recursive=True) for day in days if not day.is_file]
            paths = [file.path for each in selectors for file in file_system.get_file_info(each)]
            files = dataset.dataset(
                [path for path in paths if path.endswith(".parquet")],
                EXPORT_TABLES[name],
                filesystem=file_system,
                partitioning=_BY_NODE,
                partition_base_dir=directory,
            )
            return files.to_table(filter=inside)

    @contextmanager
    def _open(self, name: str) -> Iterator[tuple[fs.FileSystem, str]]:
        """Yield the file system and the directory of the cluster's part of a table, and translate errors."""
        try:
            file_system, root = fs.FileSystem.from_uri(self._location)
            yield file_system, f"{root}/{name}/{format_partition('cluster', self._cluster)}"
        except (pa.ArrowException, OSError) as error:
            raise BadInput(f"{self._location}/{name}: {str(error).splitlines()[0]}") from None


def _sort(table: pa.Table, *columns: str) -> pa.Table:
    return table.sort_by([(column, "ascending") for column in columns])
