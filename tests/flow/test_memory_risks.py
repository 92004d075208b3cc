"""Pods that use far more memory than they request. A node has 8 GiB, so an excess of 2 GiB is a risk."""

from contextlib import closing
from datetime import UTC, datetime, timedelta

import msgspec
import pyarrow as pa

from colocation_advisor.report.render.terminal import render_details
from diagnosis.problems.published import encode_plan, read_plan
from diagnosis.team_access.namespaces import Namespace, restrict_snapshot
from featurestore.records.findings import Findings
from jobs.config import PrometheusSettings, client_factories
from pipeline.collectors.memory_peaks import read_allocatable, read_held_peak
from pipeline.records import Period
from pipeline.schemas import WINDOWS
from testbed.fakes.plan_clusters import HOG, WEB, build_cluster, workload
from testbed.fakes.scenarios import GIB, Scenario
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tests.support.services.assessments import complete_findings, list_incident_findings
from tests.support.services.sample_incidents import build_kill

START = datetime(2026, 1, 1, tzinfo=UTC)
CONTAINER = {"name": "app", "resources": {"requests": {"memory": "1Gi"}}}


def assess(peaks, *, held=None, last_request=1, findings=(), spare_nodes=1):
    """Each workload has one pod on a node of its own. It requests 1 GiB, and peaks in the first of two windows."""
    nodes = {f"n{number}": "4" for number in range(len(peaks) + spare_nodes)}
    rows = []
    objects = []
    for node, (name, peak) in zip(nodes, peaks.items(), strict=False):
        objects.append(workload(name, [node], CONTAINER))
        for minute, (usage, request) in enumerate([(peak, 1), (0.5, last_request)]):
            row = {
                "time": START + timedelta(minutes=minute),
                "seconds": 60,
                "workload": name,
                "pod": name,
                "node": node,
            }
            rows.append(row | {"memory_bytes": usage * GIB, "memory_request_bytes": request * GIB})
    return complete_findings(
        Findings(findings=list(findings)),
        pa.Table.from_pylist(rows, WINDOWS),
        lambda: build_cluster(nodes, *objects).state,
        read_allocatable=lambda _: dict.fromkeys(nodes, 8 * GIB),
        read_held_peak=lambda *_: held and held * GIB,
    )


def test_risk_has_the_request_but_is_no_problem_and_not_in_the_plan():
    findings = assess({HOG: 3, WEB: 2.9})
    [risk] = findings.risks
    assert (risk.workload, risk.nodes, findings.problems, findings.plan) == (HOG, ["n0"], [], [])
    assert "may include cache" in risk.text
    assert risk.action.changes[0].command.endswith("--requests=memory=3584Mi")  # 3.3 GiB, in steps of 256 MiB


def test_cache_and_an_earlier_request_do_not_count():
    assert assess({HOG: 6}, held=2.5).risks == []
    assert assess({HOG: 6}, last_request=5).risks == []


def test_culprit_of_a_memory_problem_is_not_listed_again():
    findings = assess({HOG: 4, WEB: 3}, findings=list_incident_findings([build_kill()]))
    assert [risk.workload for risk in findings.risks] == [WEB]


def test_request_is_not_proposed_if_the_restart_could_overfill_another_node():
    assert not assess({HOG: 5, WEB: 4}, spare_nodes=0).risks[0].action.changes


def test_report_shows_the_three_largest():
    text = render_details(assess({f"shop/deployment/app{size}": size for size in (3, 4, 5, 6)}))
    assert [f"app{size} used" in text for size in (3, 4, 5, 6)] == [False, True, True, True]


def test_team_sees_its_own_risk_without_the_size_of_a_node():
    findings = assess({WEB: 7.5, HOG: 4})
    assert "8Gi" in findings.risks[0].action.title
    snapshot = Scenario([], tables={"plans": [{"document": encode_plan(findings)}]}).snapshot()
    shop, batch = (
        read_plan(restrict_snapshot(snapshot, Namespace(snapshot, "c1", name, is_strict=True)), "c1").risks
        for name in ("shop", "batch")
    )
    assert [risk.workload for risk in shop] == [WEB]
    assert b"8Gi" not in msgspec.json.encode(shop)
    assert batch[0].action.changes == findings.risks[1].action.changes != []


@needs_prometheus
def test_peak_is_the_working_set_without_active_files_or_else_the_rss(tmp_path):
    series = {
        ("working_set_bytes", "new"): (900, 800),
        ("working_set_bytes", "old"): (900, 800),
        ("working_set_bytes", "bare"): (900, 800),
        ("total_active_file_bytes", "new"): (700, 300),
        ("rss", "new"): (100, 100),
        ("rss", "old"): (300, 200),
    }
    first = START.timestamp()
    lines = [
        f'container_memory_{metric}{{namespace="shop",pod="{pod}",container="app"}} {value} {first + 60 * at}'
        for (metric, pod), values in series.items()
        for at, value in enumerate(values)
    ]
    lines.append(f'kube_node_status_allocatable{{node="n0",resource="memory"}} 2000 {first}')
    (tmp_path / "history").write_text("\n".join([*lines, "# EOF", ""]))
    period = Period(START, START + timedelta(minutes=2))
    with (
        start_prometheus(tmp_path / "history") as url,
        closing(client_factories.connect_prometheus(PrometheusSettings(url=url))) as client,
    ):
        assert [read_held_peak(client, "", f"shop/{pod}", period) for pod in ("new", "old", "bare")] == [
            500,
            300,
            None,
        ]
        assert read_allocatable(client, "", period) == {"n0": 2000}
