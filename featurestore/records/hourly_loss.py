"""The table of hourly loss: what each victim lost in each hour, and to what.

A pair says how much an aggressor *can* harm. This table says how much it *did*. Costs, ranks, states, trends and
alerts are all derived from it. A null loss is unknown, not zero. Request time and waiting overlap, so they must not
be added. A request or a pod is *affected* while the cause is busy on its node.

Incidents and fits write what they estimate that a cause cost. The incident of a finding *claims* its victims'
minutes, so no fit counts those again. `diagnosis.place.service_rows` adds the measured delay that neither has
counted. The rows of ``dependency`` repeat delay: that of a callee, as each of its callers felt it.

This is the only record of loss. Each row knows its minutes, so the list and any range are sums of the same rows.
"""

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from enum import IntFlag, StrEnum, auto
from typing import TYPE_CHECKING, Final

import pyarrow as pa

from featurestore.arrow_conversion import TEXT, TIME, from_frame
from pipeline.schemas import make_schema

if TYPE_CHECKING:
    import pandas as pd

HOUR: Final = timedelta(hours=1)
DAY: Final = timedelta(days=1)
DAY_S: Final = 86_400
#: How long the rows are stored.
RETENTION: Final = 90 * DAY
#: The service measures the loss of this much time again after a fit, and lists the findings that were felt in it.
REVISED_PERIOD: Final = 7 * DAY
#: The ``source`` of the rows that `diagnosis.place.service_rows` measures.
SERVICES: Final = "services"
#: That of its further rows, whose harm is too short or too mild to be certain. They count in every sum of harm, but
#: decide no severity, state, plan or alert.
RISES: Final = "rises"
#: That of its rows of traffic which each have one part of the requests' time, named by the ``origin``. Only an answer
#: about hours whose windows have expired reads them.
PARTS: Final = "parts"

#: The columns that identify a cause of loss. Those that do not apply are empty.
SUBJECT: Final = ["cause", "victim", "aggressor", "node"]
#: The losses that are counted, not timed. The last counts the pods that were lost with their node.
EVENTS: Final = ["errors", "kills", "evictions", "restarts", "node_losses"]
#: The sums over the affected requests and pods.
AFFECTED: Final = [
    "affected_requests",
    "affected_latency_s",
    "usual_latency_s",
    "affected_pod_s",
    "affected_wait_s",
    "usual_wait_s",
    "affected_s",
]


class Remainder(StrEnum):
    """The values of ``cause`` that are no finding. A row of `NO_DATA` marks an hour without any window.

    A row of `TRAFFIC` has no loss. It counts all requests of a victim, and their usual latency.
    Neither has a row of `NODE_LOAD`. The account divides what a victim lost through the CPU among the
    aggressors of those rows, by their ``slowdown_weight``.
    """

    OWN_THREADS = "own_threads"
    MEMORY = "memory"
    NO_DATA = "no_data"
    TRAFFIC = "traffic"
    NODE_LOAD = "node_load"


#: The causes whose rows hold no loss.
NO_LOSS: Final = (Remainder.TRAFFIC, Remainder.NODE_LOAD)


class Claim(IntFlag):
    """What the models must leave alone in one window of one pod."""

    #: Its lost request time is not theirs to count.
    REQUEST_TIME = auto()
    #: The same for its waiting.
    WAITING = auto()
    #: Its slowness has a known cause, so it does not show a slow node or replica.
    EXPLAINED = auto()
    #: Its latency and waiting neither accuse nor clear a neighbour.
    NO_EVIDENCE = auto()
    #: Many pods filled its node at once. The fits use it, but such windows alone decide no verdict and test no fix.
    CROWDED = auto()
    #: Its node had an incident, whose symptoms must not also become own load or a slow node.
    INCIDENT = auto()
    #: Newcomers have filled its node for a long time. That explains the load, whichever other pod adds to it.
    OVERFILLED = auto()


#: The optional column of the windows that holds a `Claim`.
CLAIM_COLUMN: Final = "claim"


_NUMBER = pa.float64()

#: A noisy neighbour or a CPU limit has a row for each hour of its victim. Other causes have one if there is a loss.
HOURLY_LOSS: Final = make_schema(
    hour=TIME,
    source=TEXT,  # windows, activations, incidents, services, rises, parts or gaps
    **dict.fromkeys(SUBJECT, TEXT),  # the cause is a `Cause` or a `Remainder`; crowding can name an aggressor
    resource=TEXT,
    origin=TEXT,  # for work outside pods, the stable name of its source; for a dependency, its `origin_id`
    path=TEXT,  # for a dependency, the callees up to the origin, separated by spaces
    address=TEXT,  # see `featurestore.records.findings.Dependency`
    is_confirmed=pa.bool_(),  # likewise
    minutes=pa.binary(),  # when in the hour; see `featurestore.numeric.minutes`
    hours=_NUMBER,  # the hours that a sum of old rows spans, or null for one
    last_seen=TIME,  # the end of the last harm in this hour, or null
    request_s=_NUMBER,  # extra latency, summed over all requests
    wait_s=_NUMBER,  # waiting, summed over all pods
    **dict.fromkeys(EVENTS, _NUMBER),
    requests=_NUMBER,  # all requests of the victim
    latency_s=_NUMBER,  # their total latency
    affected_requests=_NUMBER,
    affected_latency_s=_NUMBER,  # their total latency, without the parts of other causes
    usual_latency_s=_NUMBER,  # the same without this cause
    pod_s=_NUMBER,  # the time for which the victim's pods ran
    running_s=_NUMBER,  # in a row of traffic, their CPU time and their usual waiting
    affected_pod_s=_NUMBER,
    affected_wait_s=_NUMBER,  # their waiting, without the parts of other causes
    usual_wait_s=_NUMBER,  # the same without this cause
    is_measured=pa.bool_(),  # whether harm would have been seen
    slowdown=_NUMBER,  # the pair's slowdown as this hour alone shows it; noise can make it negative
    slowdown_error=_NUMBER,  # its standard error
    slowdown_weight=_NUMBER,  # the pod seconds or activations behind it, including claimed ones
    affected_s=_NUMBER,  # for how long its incidents lasted; other rows count whole ``minutes``
)


def to_loss_table(rows: pd.DataFrame) -> pa.Table:
    """Convert rows to `HOURLY_LOSS`. Missing names become empty, and other missing values null."""
    names = [*SUBJECT, "resource", "origin", "path", "address"]
    rows = rows.reindex(columns=HOURLY_LOSS.names)
    rows[names] = rows[names].astype(object).fillna("")
    return from_frame(rows, HOURLY_LOSS)


def join_rows(parts: Iterable[pd.DataFrame], source: str) -> pa.Table:
    """Convert rows whose times are in epoch seconds to `HOURLY_LOSS`."""
    import pandas as pd

    filled = [part for part in parts if len(part)]
    if not filled:
        return HOURLY_LOSS.empty_table()
    rows = pd.concat(filled, ignore_index=True)
    for name in ("hour", "last_seen"):
        seconds = rows[name].fillna(0).astype("int64")  # pandas 2 can overflow when it converts NaN.
        rows[name] = pd.to_datetime(seconds, unit="s", utc=True).where(rows[name].notna())
    return to_loss_table(rows.assign(source=source))


def floor_hour(at: datetime) -> datetime:
    """Return the start of the hour that contains a time."""
    return at.astimezone(UTC).replace(minute=0, second=0, microsecond=0)
