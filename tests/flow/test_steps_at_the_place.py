"""From six hours of windows to the first step. The harm lasts from 03:00 to 03:30, and nothing is fitted."""

from collections.abc import Sequence

import numpy as np
import pandas as pd
import pytest
from msgspec.structs import replace

from diagnosis.findings.ranking import Evidence
from diagnosis.place.service_rows import measure_services
from featurestore.arrow_conversion import from_frame
from featurestore.records.finding_parts import SlowRevision
from featurestore.records.findings import Findings
from featurestore.records.hourly_loss import HOUR, to_loss_table
from featurestore.schemas import NODE_CAUSES
from jobs.assessment import AssessmentOptions, assess
from pipeline.records import Period
from pipeline.schemas import CALLS, WINDOWS
from testbed.fakes.plan_clusters import WEB, Json, autoscaler, build_cluster, workload
from tests.support.services.sample_findings import UNTIL

START = UNTIL.replace(minute=0, second=0, microsecond=0) - 6 * HOUR
MINUTES = np.arange(360)
IS_SLOW = (MINUTES >= 180) & (MINUTES < 210)
TIMES = pd.date_range(START, periods=360, freq="min")


def step(usual: float, slow: float) -> np.ndarray:
    return np.where(IS_SLOW, slow, usual)


def pod(node: str, latency_ms, requests=600.0, name: str = WEB, **columns: object) -> pd.DataFrame:
    rows = pd.DataFrame({"time": TIMES, "seconds": 60.0, "workload": name, "pod": f"{name}-{node}", "node": node})
    rows = rows.assign(node_type="", zone="", requests=requests, latency_sum_s=requests * latency_ms / 1000)
    return rows.assign(**columns)


def diagnose(
    pods: Sequence[pd.DataFrame],
    *objects: list[Json],
    calls: pd.DataFrame | None = None,
    rows: Sequence[dict] = (),
    nodes: dict[str, dict] | None = None,
    **evidence: object,
) -> Findings:
    windows = from_frame(pd.concat(pods, ignore_index=True).reindex(columns=WINDOWS.names), WINDOWS)
    estimates = to_loss_table(pd.DataFrame(list(rows)))
    timed = None if calls is None else from_frame(calls, CALLS)
    measured = measure_services(windows, estimates, START, evidence.get("revisions", ()), timed)
    loss = to_loss_table(pd.concat([estimates.to_pandas(), measured.to_pandas()]))
    cluster = build_cluster(dict.fromkeys("abcd", "4"), workload(WEB, ["a", "b"]), *objects)
    cluster = cluster.with_nodes([replace(node, **(nodes or {}).get(node.name, {})) for node in cluster.state.nodes])
    options = AssessmentOptions(read_state=lambda: cluster.state)
    return assess(Evidence(loss=loss, period=Period(START, START + 6 * HOUR), **evidence), windows, options)


@pytest.mark.parametrize(
    ("objects", "title"),
    [
        ([], "Run 6 replicas of shop/web instead of 2 at such times."),
        ([autoscaler(maxReplicas=4)], "run 6 replicas of shop/web instead of 2 at such times: raise its maxReplicas"),
        ([autoscaler(maxReplicas=9)], "run 6 replicas of shop/web instead of 2 at such times: lower its target"),
    ],
)
def test_three_times_the_traffic_needs_three_times_the_replicas(objects: list[list[Json]], title: str) -> None:
    findings = diagnose([pod(node, step(20, 70), step(600, 1800)) for node in "ab"], *objects)
    assert findings.problems[0].title == "shop/web was slowed down by its own load: 20 → 70 ms for 30 min."
    assert title in findings.plan[0].title


def test_a_service_that_waits_for_its_database_gets_no_replicas() -> None:
    calls = pd.DataFrame({"time": TIMES, "seconds": 60.0, "caller": WEB, "callee": "db.example"})
    calls = calls.assign(
        address="db.example", calls=step(1200, 3600), duration_s=step(1200 * 0.01, 3600 * 0.2), is_confirmed=True
    )
    findings = diagnose([pod(node, step(20, 240), step(600, 1800)) for node in "ab"], calls=calls)
    assert "db.example" in findings.plan[0].title
    assert "add_replicas" not in [action.kind for action in findings.plan]


def test_requests_that_crowd_onto_one_replica_are_its_load() -> None:
    pods = [pod("a", step(20, 80), step(600, 2100)), *(pod(node, 20, step(600, 100)) for node in "bcd")]
    assert [problem.cause for problem in diagnose(pods).problems] == ["own_load"]


@pytest.mark.parametrize(("field", "trait"), [("kernel", "kernel"), ("os_image", "image")])
def test_slow_and_failing_replicas_on_nodes_of_one_kind_are_one_problem(field: str, trait: str) -> None:
    pods = [pod(node, 40, failed_requests=step(0, 60)) for node in "ab"] + [pod(node, 20) for node in "cd"]
    causes = pd.DataFrame({"cause": "slow_replica", "node": ["a", "b"], "slowdown": 1.0, "detail": ""})
    causes = causes.assign(victims=2 * [[WEB]], periods=2 * [[]]).reindex(columns=NODE_CAUSES.names)
    row = {"hour": START, "source": "windows", "cause": "slow_replica", "victim": WEB, "request_s": 720.0}
    rows = [row | {"node": node, "last_seen": START + HOUR} for node in "ab"]
    nodes = {node: {field: "new" if node in "ab" else "old"} for node in "abcd"}
    findings = diagnose(pods, rows=rows, nodes=nodes, node_causes=from_frame(causes, NODE_CAUSES))
    [problem] = findings.problems
    assert (problem.cause, problem.nodes) == ("slow_replica", ["a", "b"])
    assert f"where the {trait} is new" in problem.title
    assert "3,600 errors" in problem.title
    assert f"where the {trait} is new" in findings.plan[0].title


@pytest.mark.parametrize(("cores", "causes"), [(0.95, ["rollout"]), (0.2, ["unexplained", "rollout"])])
def test_a_slow_revision_explains_a_stall_only_if_it_fills_its_thread(cores: float, causes: list[str]) -> None:
    """At 95 % instead of 10 % of a core, a queue can make a request 18 times as slow."""
    is_new = MINUTES >= 170
    rows = pod("a", np.where(is_new, step(30, 400), 20), cpu_cores=np.where(is_new, step(0.2, cores), 0.1))
    rows["pod"] = np.where(is_new, "web-7d9f8c6b5d-x7k2p", "web-5c4b8d7f9c-b2n4q")
    revision = SlowRevision(WEB, "7d9f8c6b5d", TIMES[170].to_pydatetime(), START + 6 * HOUR, 0.02, 0.03)
    assert [problem.cause for problem in diagnose([rows], revisions=[revision]).problems] == causes


@pytest.mark.parametrize(("offset", "suspects"), [(0, ["crm/cronjob/sync"]), (30, [])])
def test_a_job_is_a_suspect_only_if_its_runs_are_the_slow_times(offset: int, suspects: list[str]) -> None:
    job = pod("c", 0, np.nan, "crm/cronjob/sync", cpu_cores=0.1)[(MINUTES + offset) % 100 >= 85]
    findings = diagnose([job, *(pod(node, np.where(MINUTES % 100 >= 85, 60, 20)) for node in "ab")])
    [problem] = findings.problems
    assert (problem.culprits, problem.suspects) == ([], suspects)
