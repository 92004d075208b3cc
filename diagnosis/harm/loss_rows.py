"""Select rows of `featurestore.records.hourly_loss` by time, and find the finding to which each belongs."""

from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Final

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from diagnosis.incidents.history.loss import EVENT_COLUMNS, tabulate_loss
from featurestore.array_types import Ints
from featurestore.arrow_conversion import (
    decode_dictionaries,
    factorize_rows,
    to_codes,
    to_floats,
    to_frame,
    to_mask,
    to_micros,
    unique_strings,
)
from featurestore.numeric.minutes import MINUTES_PER_HOUR, MinuteIndex, encode_minutes, to_minute
from featurestore.records.causes import Cause
from featurestore.records.findings import Subject, identify_row
from featurestore.records.hourly_loss import AFFECTED, HOUR, RISES, SERVICES, SUBJECT, Remainder, floor_hour
from featurestore.records.impact import IMPACT
from featurestore.records.incidents import Incident
from pipeline.records import Period

#: The columns from which a row's finding follows.
NAMES: Final = [*SUBJECT, "resource", "origin"]
#: The columns that grow with the time that a row covers.
_AMOUNTS: Final = ["request_s", "wait_s", "errors", "requests", "latency_s", "pod_s", "running_s", *AFFECTED]
_EXITS: Final = tuple(EVENT_COLUMNS.values())
#: The rows in which requests were delayed or failed.
IS_FELT: Final = (pc.field("request_s") > 0) | (pc.field("errors") > 0)
#: A period of slowness goes on after a pause of this many minutes.
_MAX_PAUSE: Final = 2
_MAX_PERIODS: Final = 100
_MICROS_PER_MINUTE: Final = 60_000_000
_MICROS_PER_HOUR: Final = MINUTES_PER_HOUR * _MICROS_PER_MINUTE
_TICK: Final = timedelta(microseconds=1)


def select_loss(loss: pa.Table, period: Period) -> pa.Table:
    """Return the rows in the hours that a period touches."""
    start = to_micros(loss["hour"])
    end = start + _MICROS_PER_HOUR * np.nan_to_num(to_floats(loss["hours"]), nan=1.0)
    is_selected = (end > floor_hour(period.since).timestamp() * 1e6) & (start < period.until.timestamp() * 1e6)
    return loss if is_selected.all() else loss.filter(is_selected)


def filter_loss(loss: pa.Table, is_selected: pa.ChunkedArray) -> pa.Table:
    """Filter rows, without a copy if all remain. A month of a large cluster has hundreds of megabytes."""
    return loss if pc.all(is_selected, skip_nulls=False).as_py() else loss.filter(is_selected)


def select_causes(loss: pa.Table, causes: Collection[str]) -> pa.Table:
    """Return the rows of some causes."""
    return filter_loss(loss, pc.is_in(loss["cause"], pa.array([str(cause) for cause in causes])))


def select_certain(loss: pa.Table) -> pa.Table:
    """Return the rows without those of `RISES`."""
    return filter_loss(loss, pc.invert(pc.is_in(loss["source"], pa.array([RISES]))))


def select_traffic(loss: pa.Table) -> pa.Table:
    """Return the rows of `Remainder.TRAFFIC`, given rows of whole hours.

    A function's row has all the time that remains without its neighbours, so its other rises are taken off here.
    """
    traffic = select_causes(loss, [Remainder.TRAFFIC])
    is_within_run = ~pc.field("cause").isin([Cause.QUEUE.value, Cause.COLD_STARTS.value, Remainder.TRAFFIC.value])
    is_measured = pc.field("source").isin([SERVICES, RISES]) & is_within_run
    rises = loss.filter(is_measured & pc.field("victim").isin(list_functions(traffic)))
    if not len(rises):
        return traffic
    key = ["victim", "hour", "hours"]
    rows, of_rises = (to_frame(decode_dictionaries(each.select([*key, "request_s"]))) for each in (traffic, rises))
    sums = of_rises.groupby(key, dropna=False, as_index=False)["request_s"].sum()
    risen_s = rows[key].merge(sums, "left", key)["request_s"].fillna(0.0).to_numpy()
    risen_s = risen_s * to_mask(pc.is_in(traffic["source"], pa.array(["activations"])))
    usual_s = np.maximum(to_floats(traffic["usual_latency_s"]) - risen_s, 0.0)
    return _set_columns(traffic, {"usual_latency_s": pa.array(usual_s, from_pandas=True)})


def list_functions(traffic: pa.Table) -> pa.Array:
    """Return the names of the functions in rows of `Remainder.TRAFFIC`."""
    return traffic.filter(pc.field("source") == "activations")["victim"].cast(pa.string()).unique()


def cut_loss(loss: pa.Table, period: Period, incidents: Sequence[Incident] = ()) -> pa.Table:
    """Return the part of each row that falls into the minutes that a period touches.

    A row knows only the time of its last kill or other exit. In the first and the last hour, the exits are therefore
    taken from the `incidents`, if those have any in that hour.
    """
    loss = select_loss(loss, period)
    first = to_minute(period.since)
    stop = to_minute(period.until - _TICK) + 1
    start = to_micros(loss["hour"]) // _MICROS_PER_MINUTE
    is_cut = (start < first) | (start + MINUTES_PER_HOUR * np.nan_to_num(to_floats(loss["hours"]), nan=1.0) > stop)
    if not is_cut.any():
        return loss
    edges = loss.filter(is_cut)
    parts = [loss.filter(~is_cut), _cut_minutes(edges, first, stop, period.until)]
    exits = _select_exits(edges)
    for hour in exits["hour"].unique().to_pylist():
        rows = exits.filter((pc.field("hour") == hour) & (pc.field("last_seen") >= period.since))
        rows = rows.filter(pc.field("last_seen") <= period.until)
        if len(_select_exits(tabulate_loss(incidents, hour, hour + HOUR))):
            rows = _select_exits(tabulate_loss(incidents, max(hour, period.since), min(hour + HOUR, period.until)))
            rows = rows.filter(pc.field("victim").isin(exits["victim"].cast(pa.string()).unique()))
        parts.append(rows)
    return pa.concat_tables([part.cast(loss.schema) for part in parts]).unify_dictionaries()


def _select_exits(loss: pa.Table) -> pa.Table:
    """Return the rows that count exits, without their other losses."""
    rows = loss.filter(np.nansum([to_floats(loss[name]) for name in _EXITS], axis=0) > 0)
    return _set_columns(rows, dict.fromkeys([*_AMOUNTS, "minutes"], pa.nulls(len(rows))))


def _cut_minutes(loss: pa.Table, first: int, stop: int, until: datetime) -> pa.Table:
    """Return the part of each row in some minutes, without its exits."""
    index = MinuteIndex(loss)
    row, minute, share = index.spread()
    is_inside = (minute >= first) & (minute < stop)
    row, minute, share = row[is_inside], minute[is_inside], share[is_inside]
    share_inside = np.bincount(row, share, len(loss)).round(12)
    by_minute = np.zeros((len(loss), MINUTES_PER_HOUR))
    np.add.at(by_minute, (row, minute % MINUTES_PER_HOUR), share)
    end = np.zeros(len(loss), np.int64)
    np.maximum.at(end, row, _MICROS_PER_MINUTE * (minute + 1))
    end = np.minimum(end, to_micros(loss["last_seen"])).clip(max=round(until.timestamp() * 1e6))
    is_undated = to_mask(loss["last_seen"].is_null())

    columns = {name: pc.multiply(loss[name], pa.array(share_inside)) for name in _AMOUNTS}
    share_of_minutes = np.bincount(row, minlength=len(loss)) / index.count_minutes(np.arange(len(loss))).clip(1)
    columns["affected_s"] = pc.multiply(loss["affected_s"], pa.array(share_of_minutes))
    has_amount = np.any([np.isfinite(to_floats(loss[name])) for name in _AMOUNTS], axis=0)
    has_only_exits = (np.nansum([to_floats(loss[name]) for name in _EXITS], axis=0) > 0) & ~has_amount
    columns |= dict.fromkeys(_EXITS, pa.nulls(len(loss)))
    columns["minutes"] = pa.array(encode_minutes(by_minute), pa.binary(), mask=~index.is_exact)
    has_loss = np.nansum([to_floats(loss[name]) for name in ("request_s", "wait_s", "errors")], axis=0) > 0
    columns["last_seen"] = pa.array(end, mask=is_undated | (~has_loss & (share_inside < 1)))
    has_no_time = ~index.is_exact & is_undated
    return _set_columns(loss, columns).filter(((share_inside > 0) | has_no_time) & ~has_only_exits)


def _set_columns(table: pa.Table, columns: Mapping[str, pa.Array | pa.ChunkedArray]) -> pa.Table:
    for name, values in columns.items():
        position = table.schema.get_field_index(name)
        table = table.set_column(position, table.field(position), values.cast(table.field(position).type))
    return table


def index_subjects(loss: pa.Table) -> tuple[list[Subject], Ints]:
    """Return the subjects of some rows whose cause is a `Cause`, and each row's position among them."""
    # A month has a million rows. Their names stay in Arrow, which does not hold the GIL and so delay the webhook.
    names = [unique_strings(loss[column]) for column in NAMES]
    keys, key = factorize_rows(*(to_codes(loss[column], each) for column, each in zip(NAMES, names, strict=True)))
    texts = [[*each.to_pylist(), ""] for each in names]  # The code of a null is -1.
    positions: dict[Subject, int] = {}
    position_of_key = []
    for codes in keys.tolist():
        subject = identify_row(*(text[code] for text, code in zip(texts, codes, strict=True)))
        position_of_key.append(positions.setdefault(subject, len(positions)))
    return list(positions), np.array(position_of_key, np.int64)[key]


def list_periods(loss: pa.Table, causes: Collection[Cause]) -> dict[Subject, list[tuple[datetime, datetime]]]:
    """Return the latest times in which each finding of some causes clearly slowed its victim down or failed it."""
    loss = select_causes(loss, causes).filter(IS_FELT)
    subjects, subject = index_subjects(loss)
    shares = MinuteIndex(loss).spread()
    usual_s = to_floats(loss["usual_latency_s"])
    mean_slowdown = to_floats(loss["request_s"]) / np.where(usual_s > 0, usual_s, np.nan)
    slowdown = mean_slowdown[shares.row] * shares.share * np.bincount(shares.row)[shares.row]
    is_crowding = to_mask(pc.is_in(loss["cause"], pa.array([Cause.CROWDING.value])))
    is_slow = ~(slowdown < IMPACT.own_cause) | is_crowding[shares.row]
    periods = {}
    for number, slow in pd.Series(shares.minute[is_slow]).groupby(subject[shares.row[is_slow]]):
        minutes = np.unique(slow)
        runs = np.split(minutes, np.flatnonzero(np.diff(minutes) > _MAX_PAUSE + 1) + 1)[-_MAX_PERIODS:]
        periods[subjects[int(str(number))]] = [(_to_time(run[0]), _to_time(run[-1] + 1)) for run in runs]
    return periods


def _to_time(minute: int) -> datetime:
    return datetime.fromtimestamp(60 * int(minute), UTC)
