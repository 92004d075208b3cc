"""Select rows of `featurestore.records.hourly_loss` by time, and find the finding to which each belongs."""

from collections.abc import Collection
from datetime import UTC, datetime
from typing import Final

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc

from featurestore.array_types import Ints
from featurestore.arrow_conversion import factorize_rows, to_codes, to_floats, to_frame, to_mask, unique_strings
from featurestore.numeric.minutes import MINUTES_PER_HOUR, MinuteIndex, encode_minutes, to_minute
from featurestore.records.causes import Cause
from featurestore.records.findings import Subject, identify_row
from featurestore.records.hourly_loss import AFFECTED, SUBJECT, floor_hour
from featurestore.records.impact import IMPACT
from pipeline.records import Period

#: The columns from which a row's finding follows.
NAMES: Final = [*SUBJECT, "resource", "origin"]
#: The columns that grow with the time that a row covers.
_AMOUNTS: Final = ["request_s", "wait_s", "errors", "requests", "latency_s", "pod_s", "running_s", *AFFECTED]
#: The rows in which requests were delayed or failed.
IS_FELT: Final = (pc.field("request_s") > 0) | (pc.field("errors") > 0)
#: A period of slowness goes on after a pause of this many minutes.
_MAX_PAUSE: Final = 2
_MAX_PERIODS: Final = 100


def select_loss(loss: pa.Table, period: Period) -> pa.Table:
    """Return the rows in the hours that a period touches."""
    is_selected = pc.and_(
        pc.greater_equal(loss["hour"], floor_hour(period.since)), pc.less(loss["hour"], period.until)
    )
    return filter_loss(loss, is_selected)


def filter_loss(loss: pa.Table, is_selected: pa.ChunkedArray) -> pa.Table:
    """Filter rows, without a copy if all remain. A month of a large cluster has hundreds of megabytes."""
    return loss if pc.all(is_selected, skip_nulls=False).as_py() else loss.filter(is_selected)


def select_causes(loss: pa.Table, causes: Collection[str]) -> pa.Table:
    """Return the rows of some causes."""
    return filter_loss(loss, pc.is_in(loss["cause"], pa.array([str(cause) for cause in causes])))


def cut_loss(loss: pa.Table, period: Period) -> pd.DataFrame:
    """Return the part of each row that falls into the minutes of a period. Kills and other exits are not divided."""
    loss = loss.filter(pc.field("hour") < period.until)
    shares = MinuteIndex(loss).spread()
    is_inside = (shares.minute >= to_minute(period.since)) & (60 * shares.minute < period.until.timestamp())
    row = shares.row[is_inside]
    minute = shares.minute[is_inside]
    share = shares.share[is_inside]
    share_inside = np.bincount(row, share, len(loss))
    by_minute = np.zeros((len(loss), MINUTES_PER_HOUR))
    np.add.at(by_minute, (row, minute % MINUTES_PER_HOUR), share)

    rows = to_frame(loss)
    rows[_AMOUNTS] = rows[_AMOUNTS].mul(share_inside, axis=0)
    rows["minutes"] = rows["minutes"].mask(rows["minutes"].notna(), pd.Series(encode_minutes(by_minute)))
    rows["last_seen"] = rows["last_seen"].mask(rows["last_seen"] > period.until, period.until)
    rows["hour"] = rows["hour"].mask(rows["hour"] < floor_hour(period.since), floor_hour(period.since))
    return rows[share_inside > 0].assign(hours=np.nan)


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
