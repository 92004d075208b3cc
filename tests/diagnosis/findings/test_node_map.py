"""The map and a node's chart show the peak of an incident's own plot, and the time after a fix."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from diagnosis.findings.node_map import NodeLoad, insert_peaks, read_node_map
from featurestore.records.finding_parts import FindingState, Harm
from featurestore.records.findings import Findings, NoisyNeighbour
from featurestore.records.incidents import NO_POD, IncidentPlot, SharedResource
from featurestore.store.engine.database import Store
from featurestore.store.reads.timelines import read_usage
from tests.support.services.sample_incidents import build_kill

START = datetime.fromtimestamp(0, UTC)
#: In the second minute, web holds 2 bytes until it is killed, and only then hog reaches 4. Later, web runs on n2.
WINDOWS = """
INSERT INTO windows BY NAME
SELECT 'c1' AS cluster, to_timestamp(60 * minute) AS "time", 60 AS seconds, workload, workload AS pod, node,
    '' AS node_type, memory_bytes, now() AS collected
FROM (VALUES (0, 'web', 'n1', 2), (1, 'web', 'n1', 2), (1, 'hog', 'n1', 4), (2, 'hog', 'n1', 3), (2, 'web', 'n2', 2))
    AS pods(minute, workload, node, memory_bytes)
"""
PLOT = IncidentPlot([70, 85, 100], {"web": [2, 2, 0], "hog": [1, 2.5, 4], NO_POD: [0.2, 0.2, 1]}, 5.0, [])
INCIDENT = build_kill(plot=PLOT)
KILL = NoisyNeighbour(victim="web", aggressor="hog", resource="memory", harm=Harm(kills=1), incidents=[INCIDENT.id])


@pytest.fixture(scope="module")
def store(tmp_path_factory: pytest.TempPathFactory) -> Store:
    store = Store(Path(tmp_path_factory.mktemp("map"), "store.duckdb"))
    store.write(lambda con: con.execute(WINDOWS))
    return store


def read_memory(store: Store, finding: NoisyNeighbour, visible: list[str] | None = None) -> NodeLoad:
    findings = Findings(since=START, until=START + timedelta(hours=1), findings=[finding], incidents=[INCIDENT])
    node_map = store.read(lambda con: read_node_map(con, "c1", findings, visible=visible))
    return node_map.nodes["n1"][SharedResource.MEMORY]


def test_the_map_and_the_chart_have_the_peak_of_the_incident(store: Store) -> None:
    assert read_memory(store, KILL).usage == 4.5  # The windows add up to 6.
    usage = store.read(lambda con: read_usage(con, "c1", node="n1"))[SharedResource.MEMORY]
    layers = insert_peaks(usage, [INCIDENT], shows_others=True).layers.values()
    assert [sum(filter(None, step)) for step in zip(*layers, strict=True)] == [2, 4.5, 3]


def test_a_team_sees_only_its_own_part_of_the_peak(store: Store) -> None:
    assert [(pod.workload, pod.usage) for pod in read_memory(store, KILL, ["web"]).pods] == [("web", 2)]
    usage = store.read(lambda con: read_usage(con, "c1", node="n1", visible=["web"]))[SharedResource.MEMORY]
    assert insert_peaks(usage, [INCIDENT], shows_others=False).layers == {"web": [2, 2]}


def test_the_map_of_a_solved_finding_shows_the_time_after_the_fix(store: Store) -> None:
    solved = replace(KILL, state=FindingState.FIXED, needs_action=False, since=START + timedelta(minutes=2))
    assert [(pod.workload, pod.usage) for pod in read_memory(store, solved).pods] == [("hog", 3)]
