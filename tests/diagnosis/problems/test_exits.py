"""Each reason for which a pod ends is a problem with a fix, or has a stated exemption."""

from datetime import UTC, datetime, timedelta

import pytest

from diagnosis.findings.ranking import Evidence
from diagnosis.incidents.history.loss import tabulate_loss
from diagnosis.incidents.history.occurrences import join_crash_loops
from diagnosis.incidents.procedure import find_incidents
from featurestore.records.actions import Edit
from featurestore.records.causes import CAUSES
from featurestore.records.findings import RECORDS, Findings
from jobs.assessment import AssessmentOptions, assess
from pipeline.node_timeline import NodeSeries as N
from pipeline.node_timeline import PodSeries as P
from pipeline.node_timeline import ReportedStatus
from pipeline.records import Period
from testbed.fakes.plan_clusters import WEB, Json, build_cluster, edited, workload
from testbed.sketches.incident_nodes import GIB, START, SketchedNode
from tests.support.services.assessments import NO_API, NO_WINDOWS

BEGIN = datetime.fromtimestamp(START, UTC)
SYNC = "ops/cronjob/sync"


def report(node: SketchedNode, *objects: list[Json], has_latency: bool = True) -> Findings:
    incidents = join_crash_loops(find_incidents(node.build()))
    evidence = Evidence(
        incidents=incidents,
        loss=tabulate_loss(incidents, BEGIN),
        period=Period(BEGIN, BEGIN + timedelta(hours=1)),
        latency_metrics={WEB: "seconds"} if has_latency else {},
    )
    read_state = (lambda: build_cluster({"n1": "8", "n2": "8"}, *objects).state) if objects else NO_API
    return assess(evidence, NO_WINDOWS, AssessmentOptions(read_state=read_state))


def end_pod(status: ReportedStatus, code: float, times: int, name: str = WEB, memory: float = GIB) -> SketchedNode:
    node = SketchedNode()
    pod = node.add(name)
    pod[P.RSS][:] = memory
    for step in range(30, 30 + 25 * times, 25):
        node.end(pod, step, status, code)
    return node


def test_each_cause_is_listed_or_says_why_not() -> None:
    for cause, row in CAUSES.items():
        assert (cause in RECORDS) == row.is_listed == (not row.exemption), cause


@pytest.mark.parametrize(
    ("status", "code", "times", "cause", "fix"),
    [
        (ReportedStatus.OVER_STORAGE_LIMIT, 137, 1, "storage_limit", "raise_limit"),
        (ReportedStatus.PREEMPTED, 137, 1, "preemption", "review_priority"),
        (ReportedStatus.RESTARTED, 1, 3, "crash", "examine_workload"),
        (ReportedStatus.RESTARTED, 0, 3, "unexplained_exit", "examine_workload"),
    ],
)
def test_a_service_that_loses_pods_has_a_problem_and_a_fix(status, code, times, cause, fix) -> None:
    findings = report(end_pod(status, code, times))
    [problem] = findings.problems
    assert (problem.cause, problem.victims, problem.culprits, problem.severity) == (cause, [WEB], [], "critical")
    assert findings.plan[problem.action].kind == fix
    assert not CAUSES[problem.cause].alerts


@pytest.mark.parametrize(
    "node",
    [
        end_pod(ReportedStatus.RESTARTED, 1, 2),
        end_pod(ReportedStatus.DRAINED, 143, 3),
        end_pod(ReportedStatus.RESTARTED, 1, 3, SYNC),
        end_pod(ReportedStatus.PREEMPTED, 137, 3, SYNC),
        end_pod(ReportedStatus.PREEMPTED, 137, 3, memory=2**18),
    ],
    ids=["two crashes", "a drain", "a failing Job", "a preempted Job", "a preempted pause container"],
)
def test_an_expected_exit_is_no_problem(node: SketchedNode) -> None:
    findings = report(node)
    assert findings.incidents
    assert not findings.problems


def test_a_crash_loop_that_no_request_meets_is_only_information() -> None:
    [problem] = report(end_pod(ReportedStatus.RESTARTED, 1, 3), has_latency=False).problems
    assert (problem.cause, problem.severity) == ("crash", "info")


def test_failed_liveness_probes_on_a_calm_node_are_a_problem_of_the_probe() -> None:
    node = end_pod(ReportedStatus.RESTARTED, 143, 3)
    node.exits[:] = [each._replace(failed_liveness=True) for each in node.exits]
    findings = report(node)
    assert ([each.cause for each in findings.problems], findings.plan[0].kind) == (["failed_probe"], "relax_probe")


def test_a_lost_node_is_one_problem_for_all_its_pods() -> None:
    node = SketchedNode()
    for name in (WEB, "shop/deployment/cart"):
        node.add(name).remove(slice(80, None))
    node.series[N.READY][80:] = node.series[N.SCRAPED][80:] = 0
    findings = report(node)
    [problem] = findings.problems
    assert (problem.cause, problem.nodes, len(problem.victims)) == ("lost_node", ["n1"], 2)
    assert findings.plan[problem.action].kind == "examine_node"


def test_the_storage_limit_is_doubled() -> None:
    resources = {"requests": {"ephemeral-storage": "0"}, "limits": {"ephemeral-storage": "1Gi"}}
    web = workload(WEB, ["n1"], {"name": "app", "resources": resources})
    [action] = report(end_pod(ReportedStatus.OVER_STORAGE_LIMIT, 137, 1), web).plan
    assert action.list_edits() == [Edit(WEB, "ephemeral-storage limit", "1Gi", "2Gi")]


def pile_up(resource: P, each: float, *, is_one_run: bool = False) -> SketchedNode:
    """Return a node on which a CronJob starts six pods that never end, which then harm the service."""
    node = SketchedNode()
    web = node.add(WEB)
    for number in range(6):
        pod = node.add(SYNC, is_service=False)
        pod.record = pod.record._replace(name=f"ops/sync-{29_000_000 + 5 * number * (not is_one_run)}-x7k2{number}")
        pod[resource][:] = each
        pod.remove(slice(30 + 10 * number))
    if resource is P.RSS:
        node.end(web, 82)
    else:
        web[P.REQUEST_TIME][80:] *= 3
        web[P.CPU_WAIT][80:] = 0.4
    return node


@pytest.mark.parametrize(("resource", "each"), [(P.RSS, 5.1 * GIB), (P.CPU, 1.3)])
def test_runs_that_pile_up_are_told_to_run_one_at_a_time(resource: P, each: float) -> None:
    findings = report(pile_up(resource, each), workload(WEB, ["n1"]), workload(SYNC, 6 * ["n1"]))
    [problem] = findings.problems
    assert "6 runs at once" in problem.title
    assert findings.plan[problem.action].list_edits() == [Edit(SYNC, "concurrencyPolicy", "Allow", "Forbid")]
    assert not [change for action in findings.plan for change in action.changes if change.target == SYNC]


def test_the_pods_of_one_run_have_not_piled_up() -> None:
    findings = report(pile_up(P.RSS, 5.1 * GIB, is_one_run=True), workload(WEB, ["n1"]), workload(SYNC, 6 * ["n1"]))
    assert findings.plan
    assert "concurrencyPolicy" not in str(findings.plan)


def test_a_cronjob_that_now_forbids_overlap_needs_no_further_fix() -> None:
    cron_job = edited(workload(SYNC, ["n1"]), concurrencyPolicy="Forbid")
    [finding] = report(pile_up(P.RSS, 5.1 * GIB), workload(WEB, ["n1"]), cron_job).findings
    assert (finding.state, finding.needs_action) == ("changed", False)
