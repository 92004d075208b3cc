"""Incidents, pairs, loss, states and the plan tell the same story, in a scan and in the service."""

import csv
from collections import Counter
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from benchmarks.histories.checks import LOSS_TOLERANCE, index_findings, list_workloads
from benchmarks.histories.product import Document, Product, connect
from diagnosis.incidents.procedure import find_incidents
from diagnosis.incidents.steps import find_runs
from diagnosis.problems.published import NO_PLAN_NOTE
from jobs import assessment
from pipeline.node_timeline import PodSeries
from testbed.sketches.cluster import CART, CROWD, HOG, HOUR, MINUTE, WEB, Key, SketchedCluster, to_time
from testbed.sketches.generator import Ending, History, Mechanism, Story, play_history
from testbed.sketches.incident_nodes import GIB, draw_bursts, drop_period

pytestmark = pytest.mark.slow
COMPUTE = Key(WEB, HOG, "compute")
MEMORY = Key(WEB, HOG, "memory")
CONNTRACK = Key(WEB, HOG, "conntrack")
THREE_SERVICES = (WEB, CART, "shop/deployment/search")


def plant_slowdown(hours: int, fixed_at: int | None = None) -> SketchedCluster:
    """Let the hog's bursts double web's latency, until web gets a higher CPU request."""
    cluster = SketchedCluster(hours)
    is_busy = draw_bursts(cluster.rng, cluster.n_steps, pause=(10, 25))
    if fixed_at:
        cluster.roll_out(WEB, fixed_at, cpu_request=1)
        is_busy[fixed_at] = False
    for burst in find_runs(is_busy):
        is_protected = fixed_at and burst.start > fixed_at
        cluster.take_cpu([HOG], [] if is_protected else [WEB], burst)
    return cluster


def scan_cluster(cluster: SketchedCluster, home: Path) -> Document:
    with connect(home, cluster.export()) as product:
        return product.scan(0, cluster.n_steps).parse()


def save_baseline(product: Product, until: int, directory: Path) -> str:
    path = directory / "before.json"
    path.write_text(product.scan(0, until).stdout)
    return str(path)


def list_actions(report: Document, key: Key) -> list[Document]:
    finding = index_findings(report)[key]
    return [action for action in report["plan"] if finding["id"] in action["finding_ids"]]


def read_states(report: Document) -> dict[Key, str]:
    return {key: finding["state"] for key, finding in index_findings(report).items()}


@pytest.mark.extended
def test_one_kill_is_a_finding_with_an_action_at_once(tmp_path: Path) -> None:
    cluster = SketchedCluster(4)
    cluster.kill(HOG, WEB, 210 * MINUTE)
    with connect(tmp_path, cluster.export()) as product:
        result = product.scan(0, 4 * HOUR, "--fail-on-new")
        product.collect(4 * HOUR)
    assert result.code == 1
    for report in (result.parse(), product.read_findings()):
        assert read_states(report) == {MEMORY: "active"}
        [finding] = report["findings"]
        [incident] = report["incidents"]
        assert (finding["harm"]["kills"], finding["severity"]) == (1, "critical")
        assert finding["incidents"] == [incident["id"]]
        assert list_actions(report, MEMORY)


@pytest.mark.extended
def test_one_kill_keeps_the_remedy_for_the_cpu(tmp_path: Path) -> None:
    cluster = plant_slowdown(8)
    cluster.kill(HOG, WEB, 2 * HOUR)
    report = scan_cluster(cluster, tmp_path)
    assert {action["kind"] for action in list_actions(report, COMPUTE)} & {"separate", "raise_request"}
    assert list_actions(report, MEMORY)


class TestKillsAfterACpuFix:
    @pytest.fixture
    def product(self, tmp_path: Path) -> Iterator[Product]:
        cluster = plant_slowdown(12, fixed_at=6 * HOUR)
        for hour in (9, 10.5, 11.8):
            cluster.kill(HOG, WEB, round(hour * HOUR))
        with connect(tmp_path, cluster.export()) as product:
            yield product

    @pytest.mark.extended
    def test_need_an_action(self, product: Product) -> None:
        product.collect(12 * HOUR)
        product.learn(12 * HOUR)
        for report in (product.scan(0, 12 * HOUR).parse(), product.read_findings()):
            assert read_states(report) == {COMPUTE: "fixed", MEMORY: "active"}
            assert index_findings(report)[MEMORY]["harm"]["kills"] == 3
            assert list_actions(report, MEMORY)

    @pytest.mark.extended
    def test_are_new_to_a_baseline_with_the_slowdown(self, product: Product, tmp_path: Path) -> None:
        baseline = save_baseline(product, 6 * HOUR, tmp_path)
        result = product.scan(6 * HOUR, 12 * HOUR, "--baseline", baseline, "--fail-on-new")
        assert result.code == 1
        assert list_actions(result.parse(), MEMORY)


@pytest.mark.extended
def test_a_burst_that_lands_on_another_node_is_no_fix(tmp_path: Path) -> None:
    cluster = SketchedCluster(6)
    cluster.place(CART, "n3", is_service=True)[PodSeries.RSS][:] = 0.1 * GIB
    cluster.kill(HOG, WEB, 2 * HOUR)
    cluster.grow(HOG, 5 * HOUR, "n3", peak=30.5 * GIB)
    for node, burst in (("n1", 2 * HOUR), ("n3", 5 * HOUR)):
        cluster.place(HOG, node).remove(slice(burst - 30 * MINUTE))
        cluster.place(HOG, node).remove(slice(burst + 12 * MINUTE, None))
    with connect(tmp_path, cluster.export()) as product:
        report = product.scan(0, 6 * HOUR, "--baseline", save_baseline(product, 3 * HOUR, tmp_path)).parse()
    [outcome] = report["baseline"]["outcomes"]
    [finding] = report["findings"]
    assert "fixed" not in (outcome["verdict"], finding["state"])
    assert outcome["id"] == finding["id"]


@pytest.mark.extended
def test_a_change_is_a_fix_from_the_return_of_the_load_until_the_next_kill(tmp_path: Path) -> None:
    cluster = SketchedCluster(6)
    cluster.kill(HOG, WEB, 90 * MINUTE)
    cluster.roll_out(WEB, 150 * MINUTE, memory_request=GIB)
    cluster.grow(HOG, 210 * MINUTE, peak=10 * GIB)
    cluster.grow(HOG, 270 * MINUTE)
    cluster.kill(HOG, WEB, 330 * MINUTE)
    course = []
    with connect(tmp_path, cluster.export()) as product:
        for hour in range(2, 7):
            product.collect(hour * HOUR)
            report = product.read_findings()
            course.append((read_states(report)[MEMORY], bool(list_actions(report, MEMORY))))
    assert course == [("active", True), ("changed", False), ("changed", False), ("fixed", False), ("active", True)]


@pytest.mark.extended
def test_a_partial_fix_holds_across_hours_and_trainings_until_the_slowdown_returns(tmp_path: Path) -> None:
    """A request lowers +300 % to +60 % at 5:20, and is rolled back at 9:00."""
    story = Story(Mechanism.SLOWDOWN, Ending.RELAPSE, turn=320 * MINUTE, residual=0.6)
    course = []
    with connect(tmp_path, play_history(History([story])).export()) as product:
        for hour in (7, 9, 10):
            for run in (product.collect, product.learn):
                run(hour * HOUR)
                course.append(index_findings({"findings": product.read_published()})[COMPUTE])
    assert [(each["state"], each["may_alert"]) for each in course] == 4 * [("fixed", False)] + 2 * [("active", True)]
    assert [each["receipt"]["remaining"] for each in course[:4]] == pytest.approx(4 * [0.6], abs=0.1)


@pytest.mark.extended_cases
@pytest.mark.parametrize(("residual", "state"), [(0.6, "fixed"), (3.0, "active")])
def test_a_request_is_tested_within_the_incident_that_it_interrupts(
    tmp_path: Path, residual: float, state: str
) -> None:
    cluster = SketchedCluster(3)
    for start in range(30 * MINUTE, 150 * MINUTE, 22 * MINUTE):
        cluster.take_cpu([HOG], [WEB], slice(start, start + 10 * MINUTE), slowdowns={WEB: 3.0})
    cluster.roll_out(WEB, 150 * MINUTE, cpu_request=1)
    cluster.take_cpu([HOG], [WEB], slice(150 * MINUTE, 160 * MINUTE), slowdowns={WEB: residual})
    assert read_states(scan_cluster(cluster, tmp_path)) == {COMPUTE: state}


def test_a_lost_cache_during_a_burst_does_not_undo_a_cpu_fix(tmp_path: Path) -> None:
    cluster = SketchedCluster(8)
    cluster.place(CART, "n1")
    cluster.roll_out(HOG, 4 * HOUR, has_cpu_limit=True)
    bursts = [slice(start, start + 8 * MINUTE) for start in range(90 * MINUTE, 8 * HOUR, HOUR)]
    for burst in bursts:
        if burst.start < 4 * HOUR:
            cluster.take_cpu([HOG], [WEB], burst)
        else:
            cluster.place(HOG, "n1")[PodSeries.CPU][burst] = 2
            cluster.place(HOG, "n1")[PodSeries.THROTTLED][burst] = 1
    cluster.take_cache(CART, [WEB], bursts[-1])
    assert read_states(scan_cluster(cluster, tmp_path)) == {COMPUTE: "fixed", Key(WEB, CART, "memory"): "active"}


@pytest.mark.extended
def test_two_kills_at_constant_latency_are_no_slowdown_and_one_finding_in_each_format(tmp_path: Path) -> None:
    cluster = SketchedCluster(6)
    cluster.kill(HOG, WEB, 2 * HOUR)
    cluster.kill(HOG, WEB, 330 * MINUTE)
    with connect(tmp_path, cluster.export()) as product:
        product.collect(6 * HOUR)
        product.learn(6 * HOUR)
        lines = product.scan(0, 6 * HOUR, output="csv").stdout.splitlines()
    assert product.query("FROM pairs WHERE verdict = 'found' AND signal = 'latency' AND slowdown != 0") == []
    [finding] = product.read_findings()["findings"]
    assert (finding["slowdown"], finding["low"], finding["high"]) == (None, None, None)
    expected = {"id": finding["id"], "victim": WEB, "aggressor": HOG, "resource": "memory", "state": "active"}
    for rows in (csv.DictReader(lines), product.query("FROM findings")):
        assert [{column: row[column] for column in expected} for row in rows] == [expected]
    assert product.count_exported_states() == Counter(active=1)


def test_a_lost_cache_has_a_culprit_even_if_a_sidecar_has_a_limit(tmp_path: Path) -> None:
    cluster = SketchedCluster(4)
    cluster.take_cache(HOG, [WEB], slice(3 * HOUR, 200 * MINUTE))
    series = cluster.export()
    for name, labels, times, values in list(series):
        if labels.get("pod", "").startswith("web-"):
            proxy = labels | {"container": "proxy"}
            if name in ("container_memory_working_set_bytes", "container_memory_rss"):
                series.append((name, proxy, times, np.full_like(values, 2**24)))
            elif labels.get("resource") == "memory":
                series.append(("kube_pod_container_resource_limits", proxy, times, np.full_like(values, 2**27)))
    with connect(tmp_path, series) as product:
        report = product.scan(0, 4 * HOUR).parse()
    assert [list_workloads(incident["culprits"]) for incident in report["incidents"]] == [[HOG]]
    assert read_states(report) == {MEMORY: "active"}


def plant_three_victims(resource: str) -> SketchedCluster:
    """Let three services lose 80 ms on 20 requests a second for 45 minutes, which is 4,320 s each."""
    cluster = SketchedCluster(12, THREE_SERVICES)
    steps = slice(11 * HOUR, 11 * HOUR + 45 * MINUTE)
    if resource == "memory":
        cluster.take_cache(HOG, THREE_SERVICES, steps)
    else:
        cluster.fill_conntrack(HOG, [], steps)
        for service in THREE_SERVICES:
            cluster.delay(service, steps, 0.08)
    return cluster


@pytest.mark.extended
@pytest.mark.parametrize("resource", ["memory", "conntrack"])
def test_each_lost_second_counts_once(tmp_path: Path, resource: str) -> None:
    with connect(tmp_path, plant_three_victims(resource).export()) as product:
        product.collect(12 * HOUR)
        product.learn(12 * HOUR)
    [row] = product.query("SELECT sum(request_s) AS lost_s FROM hourly_loss")
    assert row["lost_s"] == pytest.approx(3 * 4320, rel=LOSS_TOLERANCE)


@pytest.mark.extended
def test_the_breakdown_of_a_workload_agrees_with_its_incident(tmp_path: Path) -> None:
    with connect(tmp_path, plant_three_victims("memory").export()) as product:
        report = product.scan(11 * HOUR - 6 * MINUTE, 12 * HOUR, "--workload", "shop/web").parse()
    assert [list_workloads(incident["culprits"]) for incident in report["incidents"]] == [[HOG]]
    lost_s = report["breakdown"]["lost_s"]
    assert lost_s["neighbours"] == pytest.approx(4320, rel=LOSS_TOLERANCE)
    assert sum(lost_s.values()) == pytest.approx(4320, rel=LOSS_TOLERANCE)


@pytest.mark.extended
def test_none_of_eight_equal_pods_is_accused_or_cleared(tmp_path: Path) -> None:
    cluster = play_history(History([Story(Mechanism.CROWDING)]))
    report = scan_cluster(cluster, tmp_path)
    assert {incident["cause"] for incident in report["incidents"]} == {"crowding"}
    assert report["findings"] == []
    cleared = [group for group in report["neighbours"] if (group["victim"], group["verdict"]) == (WEB, "cleared")]
    assert {workload for group in cleared for workload in group["workloads"]}.isdisjoint(CROWD)


class TestAnOutageOfTenHours:
    """From hour 4 to hour 14, ten of web's requests fail each second."""

    @pytest.fixture
    def product(self, tmp_path: Path) -> Iterator[Product]:
        cluster = SketchedCluster(15)
        cluster.fill_conntrack(HOG, [WEB], slice(4 * HOUR, 14 * HOUR))
        with connect(tmp_path, cluster.export()) as product:
            yield product

    def check_report(self, report: Document, hours: int, end: datetime | None) -> None:
        [incident] = report["incidents"]
        assert datetime.fromisoformat(incident["start"]) == to_time(4 * HOUR)
        assert (incident["end"] and datetime.fromisoformat(incident["end"])) == end
        assert read_states(report) == {CONNTRACK: "active"}
        assert report["findings"][0]["harm"]["errors"] == pytest.approx(36_000 * hours, rel=0.02)

    def test_is_not_over_in_a_scan(self, product: Product) -> None:
        self.check_report(product.scan(0, 14 * HOUR - MINUTE).parse(), 10, None)

    @pytest.mark.extended
    def test_is_one_incident_in_the_service_until_it_ends(self, product: Product) -> None:
        for hour in (5, 8, 13):
            product.collect(hour * HOUR)
            self.check_report(product.read_findings(), hour - 4, None)
        product.collect(15 * HOUR)
        self.check_report(product.read_findings(), 10, to_time(14 * HOUR))


def test_an_outage_that_is_older_than_the_data_has_suspects(tmp_path: Path) -> None:
    cluster = SketchedCluster(4)
    cluster.fill_conntrack(HOG, [WEB], slice(0, None))
    with connect(tmp_path, cluster.export()) as product:
        [incident] = product.scan(3 * HOUR, 4 * HOUR).parse()["incidents"]
    assert (incident["resource"], incident["end"], incident["culprits"]) == ("conntrack", None, [])
    assert list_workloads(incident["suspects"]) == [HOG]
    assert [(victim["workload"], victim["harm"]) for victim in incident["victims"]] == [(WEB, ["errors"])]


@pytest.mark.extended
def test_an_outage_that_goes_on_after_a_gap_counts_each_error_once(tmp_path: Path) -> None:
    cluster = SketchedCluster(4)
    cluster.fill_conntrack(HOG, [WEB], slice(HOUR, None))
    series = drop_period(cluster.export(), to_time(2 * HOUR).timestamp(), to_time(150 * MINUTE).timestamp())
    with connect(tmp_path, series) as product:
        product.collect(210 * MINUTE)
        product.collect(4 * HOUR)
    [finding] = product.read_findings()["findings"]
    # Ten requests a second fail in the 150 minutes that were measured.
    assert finding["harm"]["errors"] == pytest.approx(10 * 150 * 60, rel=0.02)


def test_an_outage_follows_a_replaced_pod_and_hides_no_burst_of_cpu() -> None:
    cluster = SketchedCluster(2)
    cluster.fill_conntrack("ml/deployment/trainer", [WEB], slice(30 * MINUTE, None))
    cluster.take_cpu([HOG], [WEB], slice(50 * MINUTE, HOUR))
    cluster.roll_out(WEB, 70 * MINUTE)
    outage, burst = find_incidents(cluster.build()[0])
    assert [victim.harm for victim in outage.victims] == [["errors"]]
    assert outage.victims[0].failed_requests == pytest.approx(10 * 90 * 60, rel=0.02)
    assert [culprit.workload for culprit in burst.culprits] == [HOG]
    assert burst.victims[0].request_s == pytest.approx(10 * 600 * 0.04, rel=0.1)


def test_a_kill_during_an_outage_hides_no_errors() -> None:
    cluster = SketchedCluster(2)
    cluster.fill_conntrack("ml/deployment/trainer", [WEB], slice(50 * MINUTE, HOUR))
    cluster.kill(HOG, WEB, 55 * MINUTE)
    incidents = find_incidents(cluster.build()[0])
    assert [incident.victims[0].failed_requests for incident in incidents] == [10 * 600, 0]


@pytest.mark.extended
def test_a_refilled_gap_is_searched_and_later_incidents_remain(tmp_path: Path) -> None:
    cluster = SketchedCluster(6)
    cluster.kill(HOG, WEB, 2 * HOUR)
    cluster.kill(HOG, WEB, 5 * HOUR)
    series = cluster.export()
    with connect(tmp_path, drop_period(series, to_time(HOUR).timestamp(), to_time(3 * HOUR).timestamp())) as product:
        product.collect(350 * MINUTE)
    with connect(tmp_path, series) as product:
        product.collect(355 * MINUTE)
        product.collect(360 * MINUTE)
    assert product.query("SELECT cause, culprits FROM incidents") == 2 * [{"cause": "neighbour", "culprits": [HOG]}]
    assert [finding["harm"]["kills"] for finding in product.read_findings()["findings"]] == [2]


@pytest.mark.extended
def test_an_error_in_the_plan_does_not_reopen_a_fixed_kill(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = SketchedCluster(5)
    cluster.kill(HOG, WEB, 90 * MINUTE)
    cluster.roll_out(WEB, 150 * MINUTE, memory_request=GIB)
    cluster.grow(HOG, 270 * MINUTE)
    monkeypatch.setattr(assessment, "add_plan", Mock(side_effect=RuntimeError))
    with connect(tmp_path, cluster.export()) as product:
        product.collect(cluster.n_steps)
        report = product.read_findings()
    [finding] = report["findings"]
    assert (finding["state"], finding["may_alert"]) == ("fixed", False)
    assert NO_PLAN_NOTE in report["notes"]
