"""The limit on a namespace's series keeps those that its alerts need most."""

import msgspec
import pytest
from colocation_advisor.server.metrics.incidents import incident_metrics

from featurestore.records.incidents import HarmKind, IncidentVictim, SharedResource
from tests.support.sample_findings import UNTIL, WEB
from tests.support.sample_incidents import build_kill
from tests.support.snapshots import snapshot


@pytest.mark.parametrize(("minutes_ago", "kept"), [(5, "oom_kill"), (45, "latency")])
def test_a_newer_slowdown_displaces_a_kill_only_after_its_alert(minutes_ago: int, kept: str) -> None:
    slowed = IncidentVictim(workload=WEB, harm=[HarmKind.LATENCY])
    incidents = [build_kill(minutes_ago), build_kill(1, resource=SharedResource.CPU, victims=[slowed])]
    rows = [
        {
            "cluster": "c1",
            "id": incident.id,
            "last_seen": incident.last_seen,
            "document": msgspec.json.encode(incident),
        }
        for incident in incidents
    ]
    [family] = incident_metrics(snapshot(UNTIL, {"incidents": rows}), 1)
    assert [sample.labels["harm"] for sample in family.samples] == [kept]
