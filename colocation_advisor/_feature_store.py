"""The stored history and its features as pandas frames."""

from datetime import UTC, datetime
from os import PathLike
from pathlib import Path
from typing import TypeAlias

import pandas as pd
import pyarrow as pa

from featurestore.array_types import OPEN_END, Ints
from featurestore.arrow_conversion import to_micros
from featurestore.features.point_in_time import MAX_LOAD_AGE_US, look_up_latest, look_up_node_load
from featurestore.microseconds import from_micros
from featurestore.store import training_data, view_reader
from featurestore.store.analyst_views import HISTORIES, VIEW_NAMES
from featurestore.store.database import Store
from featurestore.store.time_ranges import ALL_TIME
from jobs.config import load_settings
from jobs.config.cluster_names import require_known_cluster
from jobs.runtime import logs
from pipeline.errors import BadInput
from pipeline.records import Period

Time: TypeAlias = datetime | str | None


class FeatureStore:
    """Read the advisor's history and features as pandas frames, as they are now or as they were known earlier.

    Nothing stays open between calls, so the advisor goes on collecting and learning. A measurement is known from the
    end of its period. A learned value, such as a class or an inferred node, is known from its training.

    Args:
        config: The settings file. The default is that of the commands: ``$COLOCATE_CONFIG``, or ``colocate.toml``.
        cluster: The cluster to read. It is needed only if the store has several.

    Raises:
        BadInput: If the settings are invalid, or the store or the cluster does not exist.

    Examples:
        >>> from colocation_advisor import FeatureStore, datasets
        >>> with datasets.demo_store() as (config, _):
        ...     features = FeatureStore(config).read("activation_features")
        >>> {"duration_ms", "is_cold", "co_runners", "node_cpu_cores"} <= set(features)
        True
    """

    def __init__(self, config: str | PathLike[str] | None = None, *, cluster: str | None = None) -> None:
        logs.configure_for_library()
        settings = load_settings(None if config is None else Path(config))
        self._store = Store(settings.store.path, settings.store.deadline)
        clusters = self._store.read(training_data.list_clusters) if self._store.path.exists() else []
        if not clusters:
            raise BadInput(f"{self._store.path}: no history yet; run colocate collect or colocate import first")
        if cluster is None and len(clusters) > 1:
            raise BadInput(f"cluster: the store has several clusters; choose one of {', '.join(clusters)}")
        self.cluster = clusters[0] if cluster is None else require_known_cluster(cluster, (), clusters)

    def read(self, view: str, *, since: Time = None, until: Time = None, as_of: Time = None) -> pd.DataFrame:
        """Return the rows of a view of ``colocate sql``, such as ``activation_features`` or ``windows``.

        A time is a `datetime` or a string, and has a zone: ``"2026-05-01T14:00Z"``. Times apply to the views with
        the column ``time``. `FunctionInterferenceModel` fits ``activation_features``, and `NoisyNeighbourModel` fits
        ``windows``.

        Args:
            view: The name of the view.
            since: Omit the rows whose ``time`` is earlier.
            until: Omit the rows from this ``time`` on.
            as_of: Use only what was known at this time. Later data and later trainings do not change the result.

        Raises:
            BadInput: If the view is unknown, or a time is invalid or does not apply.
            ColocationError: If another process keeps the store locked for 30 seconds.
        """
        if view not in VIEW_NAMES:
            raise BadInput(f"view {view!r}: unknown; the views are {', '.join(VIEW_NAMES)}")
        if as_of is not None and view in ("activations", "decisions"):
            raise BadInput(f"as_of: {view} has the results of the latest training; read activation_features instead")
        if view in HISTORIES:
            first = _parse_time("since", since) or ALL_TIME.since
            span = Period(first, _parse_time("until", until) or ALL_TIME.until)
            if span.until < span.since:
                raise BadInput("until: must not be earlier than since")
            return _to_frame(self._read_history(view, span, _parse_time("as_of", as_of)))
        if any(time is not None for time in (since, until, as_of)):
            raise BadInput(f"view {view}: has only the latest state; those with a time are {', '.join(HISTORIES)}")
        return _to_frame(view_reader.read_latest(self._store, view, self.cluster))

    def add_features(self, rows: pd.DataFrame, *, time: str = "time") -> pd.DataFrame:
        """Return a copy of `rows` with the features that were known at each row's time, and never later ones.

        A ``function`` gets the columns of its profile, with the prefix ``function_``. A ``node`` gets those of its
        latest ``node_usage`` within an hour, with the prefix ``node_``. They replace columns of the same name, and
        are null for an unknown name or a time before the history.

        Args:
            rows: Rows with a time, and with the column ``function``, ``node`` or both.
            time: The name of the column with the times, which must have a zone.

        Raises:
            BadInput: If a column is missing or has the wrong type.
        """
        if not isinstance(rows, pd.DataFrame):
            raise BadInput(f"rows: expected a pandas DataFrame, got {type(rows).__name__}")
        if not rows.columns.is_unique:
            raise BadInput("rows: a column occurs more than once")
        if time not in rows or not ("function" in rows or "node" in rows):
            raise BadInput(f"rows: missing column; the required columns are {time}, and function or node")
        times = _convert_times(rows, time)
        has_time = times != OPEN_END
        last = int(times.max(where=has_time, initial=0))
        first = int(times.min(initial=last))
        until = from_micros(last + 1)
        times[~has_time] = 0  # No history reaches back to 1970.

        features: dict[str, pa.ChunkedArray] = {}
        if "function" in rows:
            history = self._read_history("profile_history", Period(ALL_TIME.since, until))
            profiles = look_up_latest(history, "workload", _convert_names(rows, "function"), times)
            profiles = profiles.drop_columns(["cluster", "time", "workload", "is_function"])
            features |= {f"function_{name}": profiles[name] for name in profiles.column_names}
        if "node" in rows:
            history = self._read_history("node_usage", Period(from_micros(first - MAX_LOAD_AGE_US), until))
            features |= look_up_node_load(history, _convert_names(rows, "node"), times)
        added = _to_frame(pa.table(features)).set_axis(rows.index)
        return rows.assign(**{name: added[name].array for name in features})

    def _read_history(self, view: str, span: Period, as_of: datetime | None = None) -> pa.Table:
        return pa.concat_tables(view_reader.read_history(self._store, view, self.cluster, span, as_of))


def _to_frame(table: pa.Table) -> pd.DataFrame:
    frame: pd.DataFrame = table.to_pandas()
    return frame


def _parse_time(name: str, value: Time) -> datetime | None:
    if value is None:
        return None
    try:
        time = datetime.fromisoformat(value) if isinstance(value, str) else value
        if isinstance(time, datetime) and time.tzinfo is not None:
            return max(pd.Timestamp(time).floor("us").to_pydatetime().astimezone(UTC), ALL_TIME.since)
    except (ValueError, OverflowError):
        pass
    raise BadInput(f"{name}: {value!r:.60} is not a time with a zone; write it like '2026-05-01T14:00Z'")


def _convert_times(rows: pd.DataFrame, name: str) -> Ints:
    """Return epoch microseconds, rounded down, and `OPEN_END` for a missing time."""
    if len(rows) and not isinstance(rows[name].dtype, pd.DatetimeTZDtype):
        raise BadInput(f"rows: column {name}: needs times with a zone; convert it with pd.to_datetime(..., utc=True)")
    times = pd.to_datetime(rows[name], utc=True).dt.floor("us")
    return to_micros(pa.chunked_array([pa.array(times)]))


def _convert_names(rows: pd.DataFrame, name: str) -> pa.ChunkedArray:
    return pa.table({name: rows[name].astype("string")})[name].cast(pa.string())
