"""The plan for findings that rest on load."""

import pyarrow as pa
import pytest
from msgspec.structs import replace

from featurestore.findings.cluster_load import measure_cluster_load
from featurestore.records.verdicts import Reason
from rules.remedies.plan import add_plan
from tests.support.plan_clusters import build_findings


def test_a_victim_does_not_avoid_a_neighbour_that_only_adds_load():
    findings = build_findings(kind="other")
    [burst] = findings.findings
    load = replace(burst, rank=2, aggressor="shop/deployment/api", reason=Reason.HEAVY_LOAD)
    plan = add_plan(replace(findings, findings=[burst, load])).plan
    assert [(action.kind == "separate", action.findings) for action in plan] == [(True, [1]), (False, [2])]


@pytest.mark.parametrize(
    ("busy_cores", "nodes_now", "added"), [(12, 20, "2 nodes"), (12, 21, "1 node"), (12, 22, ""), (7, 20, "")]
)
def test_a_full_cluster_first_gets_a_tenth_more_nodes(busy_cores, nodes_now, added):
    times = [(busy_cores, 20), (2, 20), (2, 20), (2, nodes_now)]
    rows = [
        {"time": time, "node": f"n{node}", "cpu_cores": cores, "node_cpu_cores": 16.0}
        for time, (cores, nodes) in enumerate(times)
        for node in range(nodes)
    ]
    findings = replace(build_findings(kind="other"), cluster_load=measure_cluster_load(pa.Table.from_pylist(rows)))
    [burst] = findings.findings
    load = replace(burst, rank=2, aggressor="shop/deployment/api", reason=Reason.HEAVY_LOAD)
    planned = add_plan(replace(findings, findings=[burst, load]), for_teams=True)
    actions = planned.plan + planned.team_plans["shop"]
    told = [(action.rank, action.title, action.findings) for action in actions if action.kind == "add_nodes"]
    assert told == ([(1, f"Add {added} of 16 CPUs.", [2])] if added else [])
