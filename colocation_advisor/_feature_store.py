"""The stored history and its features as pandas frames."""

from datetime import UTC, datetime, timedelta
from os import PathLike
from pathlib import Path
from typing import Final

import numpy as np
import pandas as pd
import pyarrow as pa

from featurestore import microseconds
from featurestore.array_types import OPEN_END, Ints
from featurestore.arrow_conversion import to_micros
from featurestore.features.load_age import MAX_LOAD_AGE
from featurestore.features.point_in_time import look_up_latest, look_up_node_load
from featurestore.microseconds import from_micros
from featurestore.store.engine.database import Store
from featurestore.store.engine.time_ranges import ALL_TIME
from featurestore.store.reads import training_data
from featurestore.store.tables import arrivals
from featurestore.store.tables.traced_pods import load_subjects
from featurestore.store.views import view_reader
from featurestore.store.views.analyst_views import HISTORIES, NO_REACH, SOURCES, VIEW_NAMES
from jobs.config import load_settings
from jobs.config.cluster_names import require_known_cluster
from jobs.runtime import logs
from pipeline.errors import BadInput
from pipeline.records import Period

type Time = datetime | str | None

#: pandas allows times that `datetime` does not, and that no history has.
_TIME_LIMITS_US: Final = (microseconds.to_micros(ALL_TIME.since), microseconds.to_micros(ALL_TIME.until) - 1)


class FeatureStore:
    """Read the advisor's history and features as pandas frames, as they are now or as they were known earlier.

    Nothing stays open between calls, so the advisor goes on collecting and learning.

    A row has two times. Its column ``time`` says when the event happened, and `since` and `until` select by it.
    It is *known* from when it was collected, imported or learned, and `as_of` selects by that. History that you
    import today was not known yesterday.

    Args:
        config: The settings file. The default is that of the commands: ``$COLOCATE_CONFIG``, or ``colocate.toml``.
        cluster: The cluster to read. It is needed only if the store has several.

    Raises:
        BadInput: If the settings are invalid, or the store or the cluster does not exist.

    Examples:
        >>> from colocation_advisor import FeatureStore, datasets
        >>> with datasets.demo_store() as (config, _):
        ...     features = FeatureStore(config).read("activation_features")
        >>> {"duration_ms", "is_cold", "co_runners", "node_cpu_used_cores"} <= set(features)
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

        A time is a `datetime` or a string, and has a zone: ``"2026-05-01T14:00Z"``. `FunctionInterferenceModel` fits
        ``activation_features``, and `NoisyNeighbourModel` fits ``windows``.

        Args:
            view: The name of the view.
            since: Omit the rows whose ``time`` is earlier. It applies to the views with that column.
            until: Omit the rows from this ``time`` on.
            as_of: Use only what was known at this time. If it has passed, later data, corrections and trainings do
                not change the result. It applies to the views with the column ``time``, except ``decisions``, and to
                ``nodes``, whose usage then comes from the last hour of the samples.

        Raises:
            BadInput: If the view is unknown, or a time is invalid or does not apply. With `as_of`, also if no data
                had arrived by then, or if rows of the result have expired. The message names a `since` that works.
            ColocationError: If another process keeps the store locked for 30 seconds.
        """
        if view not in VIEW_NAMES:
            raise BadInput(f"view {view!r}: unknown; the views are {', '.join(VIEW_NAMES)}")
        if as_of is not None and view not in SOURCES:
            raise BadInput(f"as_of: does not apply to {view}; the views that take it are {', '.join(SOURCES)}")
        if view not in HISTORIES and (since is not None or until is not None):
            raise BadInput(f"view {view}: has only the latest state; those with a time are {', '.join(HISTORIES)}")
        span = Period(_parse_time("since", since) or ALL_TIME.since, _parse_time("until", until) or ALL_TIME.until)
        if span.until < span.since:
            raise BadInput("until: must not be earlier than since")
        known_at = self._parse_as_of(as_of)
        if view not in HISTORIES:
            return _to_frame(self._read_state(view, known_at))
        rows = self._read_history(view, span, known_at)
        if known_at is not None and span.since < span.until:
            expiry = self._store.read(lambda con: view_reader.find_expiry(con, view, self.cluster, span, known_at))
            if expiry:
                raise _make_expiry_error(view, expiry.latest)
        return _to_frame(rows)

    def add_features(self, rows: pd.DataFrame, *, time: str = "time", as_of: Time = None) -> pd.DataFrame:
        """Return a copy of `rows` with the features of each row's time, and never later ones.

        A ``function`` gets the columns of its latest profile in ``profile_history``, with the prefix ``function_``.
        A ``node`` gets its latest usage within an hour, under the names that it has in ``activation_features``.
        The features are null for an unknown name or a time before the history.

        Args:
            rows: Rows with a time, and with the column ``function``, ``node`` or both.
            time: The name of the column with the times, which must have a zone.
            as_of: Use only what was known at this time, as in `read`. Without it, late data counts too.

        Raises:
            BadInput: If a column is missing or has the wrong type, or if `rows` already has a column with the name of
                a feature. With `as_of`, also in the cases of `read`.
        """
        if not isinstance(rows, pd.DataFrame):
            raise BadInput(f"rows: expected a pandas DataFrame, got {type(rows).__name__}")
        if not rows.columns.is_unique:
            raise BadInput("rows: a column occurs more than once")
        if time not in rows or not ("function" in rows or "node" in rows):
            raise BadInput(f"rows: missing column; the required columns are {time}, and function or node")
        known_at = self._parse_as_of(as_of)
        times = _convert_times(rows, time)
        valid_times = times[times != OPEN_END]
        times[times == OPEN_END] = 0  # No history reaches back to 1970.

        features: dict[str, pa.ChunkedArray] = {}
        if "function" in rows:
            history = self._read_profiles(valid_times, known_at)
            names = self._find_functions(_convert_names(rows, "function"), history)
            profiles = look_up_latest(history, "workload", names, times)
            profiles = profiles.drop_columns(["cluster", "time", "workload", "is_function"])
            features |= {f"function_{name}": profiles[name] for name in profiles.column_names}
        if "node" in rows:
            history = self._read_load(valid_times, known_at)
            features |= look_up_node_load(history, _convert_names(rows, "node"), times)
        if taken := [name for name in features if name in rows]:
            raise BadInput(f"rows: already has {', '.join(taken)}, which would be overwritten; rename or drop them")
        added = _to_frame(pa.table(features))
        return rows.assign(**{name: added[name].array for name in features})

    def _parse_as_of(self, value: Time) -> datetime | None:
        as_of = _parse_time("as_of", value)
        if as_of is None:
            return None
        first = self._store.read(lambda con: arrivals.read_first_arrival(con, self.cluster))
        if first is not None and as_of < first:
            raise BadInput(
                f"as_of: nothing was known before {_format_next_second(first)}, when the first data had arrived;"
                " to select by the time of the events, leave out as_of, and read with until"
            )
        return as_of

    def _read_state(self, view: str, as_of: datetime | None) -> pa.Table:
        if as_of is None:
            return view_reader.read_latest(self._store, view, self.cluster)
        nodes = self._store.read(lambda con: view_reader.read_known_nodes(con, self.cluster, as_of))
        if isinstance(nodes, arrivals.Expiry):
            raise _make_late_as_of_error(view, nodes)
        return nodes

    def _read_history(self, view: str, span: Period, as_of: datetime | None) -> pa.Table:
        return pa.concat_tables(view_reader.read_history(self._store, view, self.cluster, span, as_of))

    def _read_load(self, times: Ints, as_of: datetime | None) -> pa.Table:
        """Read the samples that can be the latest at one of the times."""
        span = _find_span(times)
        samples = self._read_history("node_usage", Period(span.since - MAX_LOAD_AGE, span.until), as_of)
        if expiry := self._find_expiry("usage", MAX_LOAD_AGE, span, as_of):
            raise _make_expiry_error("node_usage", expiry.latest)
        return samples

    def _read_profiles(self, times: Ints, as_of: datetime | None) -> pa.Table:
        """Read all profiles. Each training stores a complete set, so only times before the first can miss one."""
        profiles = self._read_history("profile_history", ALL_TIME, as_of)
        first = int(to_micros(profiles["time"]).min(initial=OPEN_END))
        uncovered = Period(ALL_TIME.since, _find_span(times[times < first]).until)
        if expiry := self._find_expiry("profile_history", NO_REACH, uncovered, as_of):
            if first == OPEN_END:
                raise _make_late_as_of_error("profile_history", expiry)
            raise _make_expiry_error("profile_history", from_micros(first - 1))
        return profiles

    def _find_functions(self, names: pa.ChunkedArray, history: pa.Table) -> pa.ChunkedArray:
        """Replace each workload that has one function by that function, if the history has a profile of it."""
        subjects = self._store.read(lambda con: load_subjects(con, self.cluster))
        profiled = set(history["workload"].unique().to_pylist())
        functions = {workload: function for function, workload in subjects.sole.items() if function in profiled}
        if not functions:
            return names
        return pa.chunked_array([[functions.get(name, name) for name in names.to_pylist()]], pa.string())

    def _find_expiry(
        self, table: str, reach: timedelta, span: Period, as_of: datetime | None
    ) -> arrivals.Expiry | None:
        if as_of is None:
            return None
        return self._store.read(lambda con: arrivals.find_expiry(con, self.cluster, {table: reach}, span, as_of))


def _make_expiry_error(view: str, latest: datetime) -> BadInput:
    since = _format_next_second(latest)
    return BadInput(f"as_of: rows of {view} that were known then have expired; the rest begins at since='{since}'")


def _make_late_as_of_error(view: str, expiry: arrivals.Expiry) -> BadInput:
    since = _format_next_second(expiry.known_until)
    return BadInput(f"as_of: rows of {view} that were known then have expired; choose a time since '{since}'")


def _format_next_second(time: datetime) -> str:
    return f"{time.astimezone(UTC) + timedelta(seconds=1):%Y-%m-%dT%H:%M:%SZ}"


def _to_frame(table: pa.Table) -> pd.DataFrame:
    frame: pd.DataFrame = table.to_pandas()
    return frame


def _parse_time(name: str, value: Time) -> datetime | None:
    if value is None:
        return None
    try:
        time = datetime.fromisoformat(value) if isinstance(value, str) else value
        if isinstance(time, datetime) and time.tzinfo is not None:
            # A local time can be ambiguous, so it is converted before it is rounded.
            return max(pd.Timestamp(time.astimezone(UTC)).floor("us").to_pydatetime(), ALL_TIME.since)
    except ValueError, OverflowError:
        pass
    raise BadInput(f"{name}: {value!r:.60} is not a time with a zone; write it like '2026-05-01T14:00Z'")


def _convert_times(rows: pd.DataFrame, name: str) -> Ints:
    """Return epoch microseconds, rounded down, and `OPEN_END` for a missing time."""
    if rows[name].isna().all():
        return np.full(len(rows), OPEN_END)
    column = rows[name]
    if isinstance(column.dtype, pd.ArrowDtype):
        column = pa.array(column).to_pandas()
    elif column.dtype == object and all(isinstance(time, datetime) and time.tzinfo for time in column.dropna()):
        column = pd.to_datetime(column, utc=True)  # The times have several zones.
    if not isinstance(column.dtype, pd.DatetimeTZDtype):
        raise BadInput(f"rows: column {name}: needs times with a zone; convert it with pd.to_datetime(..., utc=True)")
    return to_micros(pa.chunked_array([pa.array(column.dt.tz_convert(UTC).dt.floor("us"))]))


def _find_span(times: Ints) -> Period:
    """Return the shortest range that has all the times, or an empty one."""
    if not len(times):
        return Period(ALL_TIME.since, ALL_TIME.since)
    first, last = np.clip([times.min(), times.max()], *_TIME_LIMITS_US).tolist()
    return Period(from_micros(first), from_micros(last + 1))


def _convert_names(rows: pd.DataFrame, name: str) -> pa.ChunkedArray:
    return pa.table({name: rows[name].astype("string")})[name].cast(pa.string())
