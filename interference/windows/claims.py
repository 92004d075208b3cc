"""Mark the windows that incidents claim, before any model sees them.

An incident has measured what its victims lost in its minutes, so no other cause may count or explain that loss.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from featurestore.arrow_conversion import to_codes, to_floats, to_micros, unique_strings
from featurestore.records.causes import IncidentCause
from featurestore.records.hourly_loss import CLAIM_COLUMN, Claim
from featurestore.records.incidents import LASTING, Incident, ResourceKind
from pipeline.records import Period


class ClaimedTime(NamedTuple):
    """A claim between two times in epoch seconds. An empty `node` or `workload` stands for all of them."""

    node: str
    workload: str
    since: float
    until: float
    claim: Claim


def list_claims(incidents: Iterable[Incident], period: Period) -> list[ClaimedTime]:
    """Return what the incidents claim of a period."""
    claims = []
    for incident in incidents:
        since = max(incident.start, period.since).timestamp()
        until = min(incident.last_seen, period.until).timestamp()
        if since >= until or incident.resource is None:
            continue
        if not incident.concerns_one_pod:
            claims.append(ClaimedTime(incident.node, "", since, until, Claim.INCIDENT))
        if not incident.is_occurrence or incident.concerns_one_pod:
            continue
        for victim in incident.victims:
            claim = Claim.EXPLAINED
            if victim.latency_s:
                claim |= Claim.REQUEST_TIME
            if victim.wait_share:
                claim |= Claim.WAITING
            claims.append(ClaimedTime(incident.node, victim.workload, since, until, claim))
        # The pods' use of CPU or I/O is what the regression estimates. In any other shortage, it would blame
        # the pods that happened to be busy, or those that read their lost cache again.
        if incident.kind is not ResourceKind.COMPUTE or incident.cause is IncidentCause.NODE:
            claims.append(ClaimedTime(incident.node, "", since, until, Claim.NO_EVIDENCE))
        elif incident.cause is IncidentCause.CROWDING and not _is_steady_crowd(incident):
            claim = Claim.CROWDED | Claim.OVERFILLED if _is_overfilled(incident) else Claim.CROWDED
            claims.append(ClaimedTime(incident.node, "", since, until, claim))
    return claims


def _is_steady_crowd(incident: Incident) -> bool:
    """Its members were not seen to grow together, so a regression can still tell their bursts apart."""
    return bool(incident.crowd) and all(member.before is None for member in incident.crowd)


def _is_overfilled(incident: Incident) -> bool:
    is_lasting = incident.last_seen - incident.start >= LASTING
    return is_lasting and bool(incident.crowd) and all(member.is_new for member in incident.crowd)


def mark_windows(windows: pa.Table, claims: Sequence[ClaimedTime]) -> pa.Table:
    """Add `CLAIM_COLUMN` to rows of `pipeline.schemas.WINDOWS`. A claim covers each window that it overlaps."""
    if not claims or not len(windows):
        return windows
    start = to_micros(windows["time"], missing=-1) / 1e6
    seconds = to_floats(windows["seconds"])
    longest_s = np.nanmax(seconds)
    order = np.argsort(start, kind="stable")
    sorted_start = start[order]
    codes = {}
    code_of = {}
    for column in ("node", "workload"):
        names = unique_strings(windows[column])
        codes[column] = to_codes(windows[column], names)
        code_of[column] = {name: code for code, name in enumerate(names.to_pylist())}

    marks = np.zeros(len(windows), np.int8)
    for claimed in claims:
        first, stop = np.searchsorted(sorted_start, [claimed.since - longest_s, claimed.until])
        rows = order[first:stop]
        for column, name in (("node", claimed.node), ("workload", claimed.workload)):
            if name:
                rows = rows[codes[column][rows] == code_of[column].get(name, np.nan)]
        rows = rows[start[rows] + seconds[rows] > claimed.since]
        marks[rows] |= claimed.claim.value
    return windows.append_column(CLAIM_COLUMN, pa.array(marks))
