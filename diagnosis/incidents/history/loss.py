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
    """Count each disruption in its hour, and spread the other losses evenly over the incident."""
    for disruption in victim.disruptions:
        if not since <= disruption.at < end:
            continue
        yield {"hour": floor_hour(disruption.at), "last_seen": disruption.at, EVENT_COLUMNS[disruption.harm]: share}
    losses: dict[str, float] = {}
    if errors := victim.failed_requests + victim.failed_probes:
        losses["errors"] = errors
    if victim.latency_s:
        usual_s, slow_s = victim.latency_s
        losses["request_s"] = victim.request_s
        losses["affected_requests"] = victim.slow_requests
        losses["usual_latency_s"] = usual_s * victim.slow_requests
        losses["affected_latency_s"] = slow_s * victim.slow_requests
    if victim.wait_share:
        usual, during = victim.wait_share
        pod_s = victim.wait_s / (during - usual)
        losses |= {"wait_s": victim.wait_s, "affected_pod_s": pod_s}
        losses |= {"usual_wait_s": usual * pod_s, "affected_wait_s": during * pod_s}
    since = max(since, incident.start)
    end = min(end, incident.last_seen)
    while losses and since < end:
        until = min(floor_hour(since) + HOUR, end)
        part = share * ((until - since) / (incident.last_seen - incident.start))
        row: dict[str, Any] = {name: part * loss for name, loss in losses.items()}
        main_loss = row.get("request_s") or row.get("wait_s") or row.get("errors", 0.0)
        yield row | {
            "hour": floor_hour(since),
            "last_seen": until,
            "affected_s": (until - since).total_seconds(),
            "amounts": main_loss * _share_minutes(since, until),
        }
        since = until


def _share_minutes(since: datetime, until: datetime) -> Floats:
    """Return the share of a time within one hour that falls into each of its minutes."""
    edges = floor_hour(since).timestamp() + 60.0 * np.arange(MINUTES_PER_HOUR + 1)
    seconds = np.diff(edges.clip(since.timestamp(), until.timestamp()))
    return np.asarray(seconds / seconds.sum())
