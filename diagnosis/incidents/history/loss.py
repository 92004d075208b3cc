"""Converts incidents to rows of `featurestore.records.hourly_loss`, in which they are ranked with the pairs."""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import Any, Final

import numpy as np
import pandas as pd
import pyarrow as pa

from featurestore.array_types import Floats
from featurestore.numeric.minutes import MINUTES_PER_HOUR, encode_minutes
from featurestore.records.hourly_loss import HOUR, HOURLY_LOSS, SUBJECT, floor_hour, to_loss_table
from featurestore.records.incidents import HarmKind, Incident, IncidentVictim
from interference.verdict_rules import share_blame

SOURCE: Final = "incidents"
_NEVER: Final = datetime.max.replace(tzinfo=UTC)
#: The column that counts each kind of exit.
EVENT_COLUMNS: Final = {
    HarmKind.OOM_KILL: "kills",
    HarmKind.EVICTION: "evictions",
    HarmKind.UNAVAILABLE: "node_losses",
    HarmKind.RESTART: "restarts",
}


def tabulate_loss(incidents: Iterable[Incident], since: datetime, until: datetime = _NEVER) -> pa.Table:
    """Return what the victims of the findings' incidents lost between two times."""
    rows = []
    for incident in incidents:
        for victim in incident.victims:
            for subject, share in share_blame(incident, victim.workload).items():
                names = {"cause": subject.cause.value, "victim": victim.workload, "aggressor": subject.aggressor}
                names |= {"node": subject.node, "resource": str(incident.resource or ""), "origin": incident.source}
                rows += [names | row for row in _split_by_hour(incident, victim, share, since, until)]
    if not rows:
        return HOURLY_LOSS.empty_table()
    amounts = np.array([row.pop("amounts", np.zeros(MINUTES_PER_HOUR)) for row in rows])
    groups = pd.DataFrame(rows).groupby(["hour", *SUBJECT, "resource", "origin"])
    sums = groups.sum(numeric_only=True, min_count=1).join(groups["last_seen"].max()).reset_index()
    by_minute = np.zeros((len(sums), MINUTES_PER_HOUR))
    np.add.at(by_minute, groups.ngroup().to_numpy(), amounts)
    return to_loss_table(sums.assign(source=SOURCE, minutes=encode_minutes(by_minute)))


def _split_by_hour(
    incident: Incident, victim: IncidentVictim, share: float, since: datetime, end: datetime
) -> Iterator[dict[str, Any]]:
    """Count each disruption in its hour, and the delay in its minutes. Spread what has no times over the incident."""
    for disruption in victim.disruptions:
        if not since <= disruption.at < end:
            continue
        yield {"hour": floor_hour(disruption.at), "last_seen": disruption.at, EVENT_COLUMNS[disruption.harm]: share}
    losses: dict[str, float] = {}
    if errors := victim.failed_requests + victim.failed_probes:
        losses["errors"] = errors
    if victim.wait_share:
        usual, during = victim.wait_share
        pod_s = victim.wait_s / (during - usual)
        losses |= {"wait_s": victim.wait_s, "affected_pod_s": pod_s}
        losses |= {"usual_wait_s": usual * pod_s, "affected_wait_s": during * pod_s}
    delays: dict[str, float] = {}
    if victim.latency_s:
        usual_s, slow_s = victim.latency_s
        delays["request_s"] = victim.request_s
        delays["affected_requests"] = victim.slow_requests
        delays["usual_latency_s"] = usual_s * victim.slow_requests
        delays["affected_latency_s"] = slow_s * victim.slow_requests
    since = max(since, incident.start)
    end = min(end, incident.last_seen)
    first_s, last_s = incident.start.timestamp(), incident.last_seen.timestamp()
    measured_s = sum(delay_s for start, delay_s in victim.delay_by_minute.items() if first_s - 60 < start < last_s)
    while (losses or delays) and since < end:
        until = min(floor_hour(since) + HOUR, end)
        of_time = _share_minutes(since, until) * ((until - since) / (incident.last_seen - incident.start))
        of_delay = _read_minutes(victim, since, until) / measured_s if measured_s else of_time
        row: dict[str, Any] = {name: share * of_time.sum() * loss for name, loss in losses.items()}
        if of_delay.any():
            row |= {name: share * of_delay.sum() * delay for name, delay in delays.items()}
        weights = of_delay if row.get("request_s") else of_time
        main_loss = row.get("request_s") or row.get("wait_s") or row.get("errors", 0.0)
        if row:
            yield row | {
                "hour": floor_hour(since),
                "last_seen": until,
                "affected_s": (until - since).total_seconds(),
                "amounts": main_loss * weights / weights.sum(),
            }
        since = until


def _read_minutes(victim: IncidentVictim, since: datetime, until: datetime) -> Floats:
    """Return the delay in each minute of one hour, as far as a time within that hour touches the minute."""
    starts = int(floor_hour(since).timestamp()) + 60 * np.arange(MINUTES_PER_HOUR)
    is_touched = (starts + 60 > since.timestamp()) & (starts < until.timestamp())
    return np.where(is_touched, [victim.delay_by_minute.get(start, 0.0) for start in starts.tolist()], 0.0)


def _share_minutes(since: datetime, until: datetime) -> Floats:
    """Return the share of a time within one hour that falls into each of its minutes."""
    edges = floor_hour(since).timestamp() + 60.0 * np.arange(MINUTES_PER_HOUR + 1)
    seconds = np.diff(edges.clip(since.timestamp(), until.timestamp()))
    return np.asarray(seconds / seconds.sum())
