"""The placement endpoint of a deployment intent group, which uses the snapshot's nodes."""

import json
from pathlib import Path
from typing import Any

import httpx

from testbed.fakes.snapshots import snapshot
from tests.support.requirements.intents import allocatable, create_parents, meta
from tests.support.service import AT, FakeBackend, serve_app
from tests.support.services.sample_snapshot import node_row, placement_row

GROUP = "/v2/projects/p1/composite-apps/ca1/v1/deployment-intent-groups/dig1"


def _node(cluster: str, name: str, **more: Any) -> dict[str, Any]:
    row = node_row(name, cluster)
    return {**row, "allocatable": json.dumps({**json.loads(row["allocatable"]), **more})}


def test_group_is_placed_using_the_snapshot(tmp_path: Path) -> None:
    """Each node has 8 cores. c2 is partly used, c3 is cordoned, c4 has no nodes, and c5 has a free GPU.

    The GPU of c6 is taken by a pod that requests no CPU.
    """
    gpu = {"nvidia.com/gpu": 1.0}
    nodes = [
        _node("c1", "n1"),
        _node("c2", "n1"),
        {**_node("c3", "n1"), "schedulable": False},
        _node("c5", "n1", **gpu),
        _node("c6", "n1", **gpu),
    ]
    holds = {**placement_row("q", "n1", "f", "c6"), "cpu_request_cores": 0.0, "other_requests": json.dumps(gpu)}
    rows = {"nodes": nodes, "placements": [placement_row("p", "n1", "f", "c2"), holds]}
    fakes = FakeBackend(
        snapshot(AT, rows, clusters=("c1", "c2", "c3", "c5", "c6")), control=tmp_path / "control.sqlite"
    )
    with serve_app(fakes.app()) as url, httpx.Client(base_url=url) as client:
        create_parents(client)
        client.post("/v2/clusters", json={"metadata": {"name": "c4"}})
        assert client.get(f"{GROUP}/hpa-placement").json() == {"candidates": {}, "scores": {}, "unsatisfied": []}
        below = f"{GROUP}/hpa-intents/i1/hpa-resource-consumers"
        optional = {**allocatable("nvidia.com/gpu", limits=1), "mandatory": False, "weight": 7}
        for path, body in (
            (f"{GROUP}/hpa-intents", meta("i1", appName="web")),
            (below, meta("c1", consumer={"name": "web", "container-name": "main"})),
            (f"{below}/c1/resource-requirements", meta("r1", **allocatable("cpu", 8))),
            (f"{below}/c1/resource-requirements", meta("r2", **optional)),
        ):
            assert client.post(path, json=body).status_code == 201
        answer = client.get(f"{GROUP}/hpa-placement").json()
        assert answer["candidates"] == {"web": {"replication-count": 1, "allow": ["c5", "c1", "c6"]}}
        assert answer["scores"] == {"web": {"c5": 7, "c1": 0, "c6": 0}}
        assert client.put(GROUP, json=meta("dig1", placement={"allOf": ["c1", "c4"]})).status_code == 200
        refused = client.get(f"{GROUP}/hpa-placement").json()
        assert refused["candidates"] == {}
        assert [(reason["requirement"], reason["clusters"]) for reason in refused["unsatisfied"]] == [("r1", ["c4"])]
        assert client.get(f"{GROUP.replace('dig1', 'dig9')}/hpa-placement").status_code == 404
