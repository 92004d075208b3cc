"""A hand-written incident."""

from datetime import timedelta
from typing import Any

import msgspec
from msgspec.structs import replace

from featurestore.records.causes import IncidentCause
from featurestore.records.incidents import (
    Disruption,
    HarmKind,
    Incident,
    IncidentConsumer,
    IncidentVictim,
    SharedResource,
)
from testbed.fakes.plan_clusters import HOG, WEB
from testbed.sketches.incident_nodes import GIB
from tests.support.services.sample_findings import UNTIL


def build_kill(minutes_ago: float = 30, **fields: Any) -> Incident:
    """Return an incident in which `HOG` grew from 1 to 5 GiB on n1, and `WEB`, which held 3 GiB, was killed."""
    at = UNTIL - timedelta(minutes=minutes_ago)
    kill = Disruption(at, HarmKind.OOM_KILL, "shop/web-0")
    victim = IncidentVictim(workload=WEB, harm=[kill.harm], disruptions=[kill], usage=3 * GIB, request=0.0)
    culprit = IncidentConsumer(HOG, 0.9, GIB, 5 * GIB, 0.0, growth_s=60)
    incident = Incident(
        node="n1",
        resource=SharedResource.MEMORY,
        start=at,
        end=at,
        last_seen=at,
        cause=IncidentCause.NEIGHBOUR,
        reason="",
        culprits=[culprit],
        victims=[victim],
    )
    return replace(incident, **fields)


def incident_row(incident: Incident) -> dict[str, Any]:
    """Return an incident as a row of the snapshot of the cluster c1."""
    document = msgspec.json.encode(incident)
    return {"cluster": "c1", "id": incident.id, "last_seen": incident.last_seen, "document": document}
