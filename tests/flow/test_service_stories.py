"""Small stories from a fake Prometheus, in which states, proofs and alerts once contradicted each other."""

import json
import tarfile
from pathlib import Path
from unittest import mock

import numpy as np
import pandas as pd
import pytest

from benchmarks.histories.product import Document, Product, connect, use_api
from jobs.history import findings_update
from pipeline.node_timeline import PodSeries as P
from testbed.fakes import plan_clusters
from testbed.sketches.cluster import HOG, MINUTE, WEB, SketchedCluster, to_time
from tests.support.services.service_stories import (
    API,
    SEARCH,
    TRAINER,
    accept,
    build_api,
    list_firing,
    minutes,
    plant_upgrade,
    report_calls,
)

pytestmark = pytest.mark.slow

DATABASE = "data/deployment/db"
CACHE = "data/deployment/cache"
TENANT = "other/deployment/client"


def advance(product: Product, minute: int, *manifests, learns: bool = True) -> Document:
    with use_api(build_api(*manifests) if manifests else None):
        product.collect(minute * MINUTE)
        if learns:
            product.learn(minute * MINUTE)
    return product.read_findings()


def starve(cluster: SketchedCluster, callee: str, culprit: str, node: str, during: slice) -> None:
    """Let a culprit fill the node of a workload that has no latency metric."""
    pod = cluster.place(callee, node)
    pod[P.CPU][:] = 0.5
    pod[P.CPU_WAIT][during] = 0.8
    cluster.take_cpu([culprit], [], during, node)


def delay_replicas(cluster: SketchedCluster, service: str, during: slice, seconds: float) -> None:
    cluster.delay(service, during, seconds, "n1")
    cluster.delay(service, during, seconds, "n2")


@pytest.mark.extended
def test_the_alert_of_a_caller_fires_for_as_long_as_its_database_is_starved(tmp_path: Path) -> None:
    during = minutes(90, 240)
    cluster = SketchedCluster(4, [WEB])
    starve(cluster, DATABASE, HOG, "n3", during)
    delay_replicas(cluster, WEB, during, 0.4)
    series = cluster.export()
    with connect(tmp_path, series + report_calls(series, WEB, "db.data", during, 0.4)) as product:
        for minute in (110, 240):
            assert ("shop", HOG) in list_firing(advance(product, minute), minute)


@pytest.mark.extended
def test_failed_requests_alert_the_team_of_a_caller(tmp_path: Path) -> None:
    during = minutes(225, 231)
    cluster = SketchedCluster(4, [WEB])
    starve(cluster, DATABASE, HOG, "n3", during)
    for node in ("n1", "n2"):
        pod = cluster.place(WEB, node)
        pod[P.REQUESTS][during] /= 2
        pod[P.REQUEST_TIME][during] /= 2
        pod[P.FAILED_REQUESTS][during] = pod[P.REQUESTS][during]
    delay_replicas(cluster, WEB, during, 0.06)
    series = cluster.export()
    with connect(tmp_path, series + report_calls(series, WEB, "db.data", during, 0.06)) as product:
        assert ("shop", HOG) in list_firing(advance(product, 240), 240)


@pytest.mark.extended
def test_accepting_the_delay_from_one_culprit_does_not_silence_another(tmp_path: Path) -> None:
    cluster = SketchedCluster(4, [WEB])
    stories = [(DATABASE, HOG, "n3", minutes(60, 75), 0.1), (CACHE, TRAINER, "n4", minutes(215, 230), 0.8)]
    for callee, culprit, node, during, seconds in stories:
        starve(cluster, callee, culprit, node, during)
        delay_replicas(cluster, WEB, during, seconds)
    series = cluster.export()
    calls = []
    for callee, _, _, during, seconds in stories:
        calls += report_calls(series, WEB, f"{callee.rpartition('/')[2]}.data", during, seconds)
    with connect(tmp_path, series + calls) as product:
        offered = advance(product, 150, accept(WEB, ""))["acceptances"]
        [name] = [each["id"] for each in offered if each["victim"] == WEB]
        assert ("shop", TRAINER) in list_firing(advance(product, 240, accept(WEB, f"{name}=2999-01-01")), 240)


@pytest.mark.extended
def test_the_unconfirmed_calls_of_another_tenant_do_not_undo_a_proof(tmp_path: Path) -> None:
    before, after = minutes(120, 135), minutes(220, 235)
    cluster = SketchedCluster(4, [WEB, TENANT])
    starve(cluster, DATABASE, HOG, "n3", before)
    cluster.roll_out(DATABASE, 145 * MINUTE, cpu_request=2.0)
    cluster.take_cpu([HOG], [], after, "n3")
    for during in (before, after):
        delay_replicas(cluster, TENANT, during, 0.8)
    series = cluster.export()
    with connect(tmp_path, series + report_calls(series, TENANT, "db.data", before, 0.8)) as product:
        report = advance(product, 240, learns=False)
    assert [each["state"] for each in report["findings"] if each["victim"] == DATABASE] == ["fixed"]


def list_manifests(threads: str, minute: int, managers: dict[str, tuple[int, str]]) -> list:
    """Return the culprit as it was rolled out in a minute, and its victim."""
    container = plan_clusters.container(env=[{"name": "GOMAXPROCS", "value": threads}])
    hog = plan_clusters.workload(HOG, ["n1"], container)
    web = plan_clusters.workload(WEB, ["n1", "n2"])
    for pod, created in ((hog[1], minute), (web[1], 0), (web[2], 0)):
        pod["metadata"]["creationTimestamp"] = to_time(created * MINUTE).isoformat()
    hog[0]["metadata"]["managedFields"] = [
        {"manager": name, "time": to_time(at * MINUTE).isoformat(), "fieldsV1": {"f:spec": {field: {}}}}
        for name, (at, field) in managers.items()
        if at <= minute
    ]
    return [hog, plan_clusters.edited(web, strategy={"type": "Recreate"})]


@pytest.mark.extended
@pytest.mark.parametrize("managers", [{}, {"helm": (0, "f:resources"), "kubectl-patch": (100, "f:env")}])
def test_fewer_threads_are_dated_and_proven(tmp_path: Path, managers: dict[str, tuple[int, str]]) -> None:
    cluster = SketchedCluster(4, [WEB])
    cluster.place(WEB, "n1")[P.CPU][:] = 3.7
    for first in (20, 60):
        cluster.take_cpu([HOG], [WEB], minutes(first, first + 10), slowdowns={WEB: 3.0})
    for first in (110, 150, 190):
        cluster.place(HOG, "n1")[P.CPU][minutes(first, first + 20)] = 2.0
    cluster.roll_out(HOG, 100 * MINUTE, has_cpu_limit=False)
    with connect(tmp_path, cluster.export()) as product:
        assert advance(product, 90, *list_manifests("8", 0, managers), learns=False)["plan"][0]["kind"] == "restrain"
        report = advance(product, 240, *list_manifests("2", 100, managers))
    [finding] = report["findings"]
    assert (finding["state"], report["plan"]) == ("fixed", [])
    assert pd.Timestamp(finding["change"]["at"]) == to_time(100 * MINUTE)


@pytest.mark.extended
def test_waiting_that_no_request_felt_alerts_nobody(tmp_path: Path) -> None:
    cluster = SketchedCluster(4, [WEB])
    cluster.take_cpu([HOG], [], minutes(190, 235))
    cluster.place(WEB, "n1")[P.CPU_WAIT][minutes(190, 235)] = 0.5
    with connect(tmp_path, cluster.export()) as product:
        report = advance(product, 240)
    assert [each["aggressor"] for each in report["findings"]] == [HOG]
    assert list_firing(report, 240) == []


@pytest.mark.extended
def test_five_more_minutes_of_harm_do_not_take_away_a_fix(tmp_path: Path) -> None:
    """The culprit did harm for eight hours two days ago."""
    times = pd.date_range(end=pd.Timestamp.now("UTC").floor("h"), periods=3 * 288, freq="5min")
    step = np.arange(len(times))
    is_busy = ((step >= 24) & (step < 288) & ((step - 24) % 36 < 12)) | (step == len(step) - 40)
    rng = np.random.default_rng(0)
    pods = [pd.DataFrame({"workload": HOG, "pod": "hog", "node": "n1", "cpu_cores": np.where(is_busy, 7.0, 0.01)})]
    for node in ("n1", "n2", "n3"):
        latency_s = 120 * (1 + 0.8 * is_busy * (node == "n1")) * rng.lognormal(0, 0.02, len(step))
        replica = {"workload": WEB, "pod": node, "node": node, "cpu_cores": 0.3, "requests": 3000}
        pods.append(pd.DataFrame(replica | {"latency_sum_s": latency_s}))
    rows = pd.concat(pod.assign(time=times, node_cpu_cores=8, cpu_request_cores=0.1) for pod in pods)
    rows.to_parquet(tmp_path / "windows.parquet", index=False)
    with connect(tmp_path, []) as product:
        product.run("import", "windows", str(tmp_path / "windows.parquet"), "--cluster", "c")
        product.run("learn")
        [finding] = product.run("findings", "--days", "3", "-o", "json").parse()["findings"]
    assert finding["needs_action"]


def test_an_upgrade_keeps_the_proof_the_alert_and_the_acceptance(own_inputs: Path, tmp_path: Path) -> None:
    with tarfile.open(own_inputs / "history_f786ce5e.tar.xz") as archive:
        archive.extractall(tmp_path)
    old = json.loads((tmp_path / "findings.json").read_text(encoding="utf-8"))
    [accepted] = [each["id"] for each in old["acceptances"] if each["until"]]
    manifests = [accept(WEB, f"{accepted}=2999-01-01"), accept(API, ""), accept(SEARCH, "")]
    manifests += [plan_clusters.workload(culprit, ["n2"]) for culprit in (HOG, TRAINER)]
    with connect(tmp_path, plant_upgrade().export()) as product:
        reports = [product.read_findings(), advance(product, 255, *manifests, learns=False)]
        reports.append(advance(product, 260, *manifests))
    [alert] = [each for each in old["alerts"] if each["namespace"] == "data"]
    for report in reports:
        states = {each["victim"]: each["state"] for each in report["findings"] + report["other_causes"]}
        assert states == {API: "fixed", SEARCH: "active", WEB: "active"}
        assert {each["id"] for each in report["problems"]} == {each["id"] for each in old["problems"]}
        assert list_firing(report, 255) == [("data", TRAINER)]
        assert [each["starts_at"] for each in report["alerts"] if each["namespace"] == "data"] == [alert["starts_at"]]


@pytest.mark.extended
def test_a_collection_assesses_on_news_and_otherwise_every_quarter_of_an_hour(tmp_path: Path) -> None:
    cluster = SketchedCluster(5, [WEB])
    cluster.take_cpu([HOG], [WEB], minutes(200, 225), slowdowns={WEB: 4.0})
    assessed, firing = [], []
    with connect(tmp_path, cluster.export()) as product:
        advance(product, 180)
        for minute in range(185, 285, 5):
            with mock.patch.object(findings_update, "assess", wraps=findings_update.assess) as assess:
                report = advance(product, minute, learns=False)
            assessed += [minute] * assess.call_count
            firing += [minute] * len(list_firing(report, minute))
    assert assessed == [195, 205, 220, 235, 250, 265, 280]
    assert firing == list(range(205, 255, 5))  # It ends 30 minutes after the harm, without a fit.


@pytest.mark.extended
def test_a_kill_before_the_report_is_saved_neither_loses_nor_repeats_an_alert(tmp_path: Path) -> None:
    cluster = SketchedCluster(4, [WEB])
    cluster.kill(HOG, WEB, 203 * MINUTE)
    with connect(tmp_path, cluster.export()) as product:
        advance(product, 200)
        killed = mock.patch.object(findings_update.memory_tables, "replace_memory", side_effect=KeyboardInterrupt)
        with killed, pytest.raises(KeyboardInterrupt):
            product.collect(205 * MINUTE)
        alerts = [advance(product, minute, learns=False)["alerts"] for minute in (210, 215, 225)]
    assert [[each["starts_at"] for each in own] for own in alerts] == [[alerts[0][0]["starts_at"]]] * 3


@pytest.mark.extended
@pytest.mark.parametrize("is_slow", [False, True])
def test_a_fit_waits_for_an_hour_unless_a_service_is_slow_for_no_known_reason(tmp_path: Path, is_slow: bool) -> None:
    cluster = SketchedCluster(6, [WEB])
    delay_replicas(cluster, WEB, minutes(275, 285), 0.2 * is_slow)
    fitted = []
    with connect(tmp_path, cluster.export()) as product:
        advance(product, 270)
        for minute in (285, 335):
            advance(product, minute)
            fitted.append(len(product.run("learn", "--list", "-o", "json").parse()))
        assert bool(list(tmp_path.glob("*fit*"))) == is_slow
    assert fitted == ([2, 2] if is_slow else [1, 2])
