"""A problem, its alert and the answer to "why was it slow?" describe their own harm, whatever else has happened."""

import json
from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from benchmarks.accuracy.inputs import run_command
from colocation_advisor.report.selection import build_selection
from diagnosis.incidents.procedure import find_incidents
from diagnosis.problems.published import read_plan
from diagnosis.team_access.namespaces import Namespace
from featurestore.records.findings import Findings
from featurestore.records.problems import Alert
from featurestore.store.engine.database import Store
from interference.registry.snapshot_builder import publish_snapshot
from interference.registry.snapshot_file import load_snapshot
from jobs.config import load_settings
from jobs.history import findings_update
from jobs.history.incident_search import save_incidents
from pipeline.node_timeline import PodSeries, ReportedStatus
from pipeline.records import Period
from testbed.fakes import plan_clusters
from testbed.sketches.incident_nodes import GIB, START, SketchedNode

pytestmark = pytest.mark.slow

WEB = "shop/deployment/web"
WIKI = "docs/deployment/wiki"
HOG = "batch/deployment/hog"
NOW = datetime.now(UTC).replace(second=0, microsecond=0)
LONG_AGO = NOW - timedelta(days=21)
LATE_BURST = slice(100, 110)


class Installation:
    """A store with the cluster ``c`` and its nodes ``n1`` and ``n2``."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.add_nodes("n1", "n2")
        self.settings = load_settings(home / "colocate.toml")
        self.store = Store(self.settings.store.path)

    def add_nodes(self, *names: str) -> None:
        nodes = plan_clusters.build_nodes(dict.fromkeys(names, "8"), {})
        file = self.home / "nodes.json"
        file.write_text(json.dumps({"kind": "List", "items": nodes}))
        run_command(self.home, "import", "nodes", str(file), "--cluster", "c")

    def add_windows(self, windows: pd.DataFrame) -> None:
        windows.to_parquet(self.home / "windows.parquet")
        run_command(self.home, "import", "windows", str(self.home / "windows.parquet"), "--cluster", "c")

    def add_hour(self, *nodes: SketchedNode, until: datetime = NOW, services: Mapping[str, str] = {}) -> None:
        """Store the incidents in an hour of some nodes. `services` names what runs outside the pods of each."""
        hour = Period(until - timedelta(hours=1), until)
        offset = int(hour.since.timestamp()) - START
        incidents = []
        for node in nodes:
            outside = {services[node.name]: node.outside[PodSeries.CPU]} if node.name in services else {}
            exits = [each._replace(at=each.at + offset) for each in node.exits]
            moved = replace(node.build(), start=START + offset, exits=exits, system_services={PodSeries.CPU: outside})
            incidents += find_incidents(moved)
        self.store.write(lambda con: save_incidents(con, "c", incidents, hour))

    def assess(self, at: datetime = NOW) -> Findings:
        findings_update.update_findings(self.settings, self.store, "c", at)
        publish_snapshot(self.store, self.settings.store.snapshot, at)
        return read_plan(load_snapshot(self.settings.store.snapshot), "c")


@pytest.fixture
def installation(tmp_path: Path) -> Installation:
    return Installation(tmp_path)


def starve(victim: str, name: str = "n1", steps: Any = LATE_BURST, *, by_pod: bool = False) -> SketchedNode:
    """Return a node whose CPU is taken, by the hog or from outside pods, so that a victim is four times slower."""
    node = SketchedNode(name)
    pod = node.add(victim)
    hog = node.add(HOG, is_service=False)
    (hog if by_pod else node.outside)[PodSeries.CPU][steps] = 7.6
    pod[PodSeries.CPU_WAIT][steps] = 0.5
    pod[PodSeries.REQUEST_TIME][steps] *= 4
    return node


def starve_until_restart(victim: str) -> SketchedNode:
    node = starve(victim)
    node.pods[0][PodSeries.FAILED_LIVENESS][LATE_BURST] = 0.1
    node.end(node.pods[0], LATE_BURST.stop - 2, ReportedStatus.RESTARTED)
    return node


def kill(victim: str) -> SketchedNode:
    """Return a node whose memory is taken from outside pods, until the kernel kills a victim."""
    node = SketchedNode()
    node.end(node.add(victim), 110)
    node.add(HOG, is_service=False)
    node.outside[PodSeries.RSS][96:111] = np.linspace(0, 40 * GIB, 15).clip(max=29.8 * GIB)
    return node


def list_titles(findings: Findings) -> list[str]:
    return [problem.title for problem in findings.problems if problem.is_current]


def list_firing(findings: Findings, at: datetime = NOW) -> list[Alert]:
    return [alert for alert in findings.alerts if alert.is_firing(at)]


@pytest.mark.extended
@pytest.mark.parametrize("harm", [kill, lambda victim: starve(victim, by_pod=True)], ids=["kill", "slowdown"])
def test_an_old_victim_changes_no_title_and_no_alert(harm: Any, tmp_path: Path) -> None:
    answers = []
    for has_old_victim in (False, True):
        home = tmp_path / str(has_old_victim)
        home.mkdir()
        installation = Installation(home)
        if has_old_victim:
            installation.add_hour(harm(WIKI), until=LONG_AGO)
        installation.add_hour(harm(WEB))
        findings = installation.assess()
        answers.append((list_titles(findings), [each.title for each in findings.plan], list_firing(findings)))
    assert "shop/web" in answers[0][0][0]
    assert answers[1] == answers[0]


def test_an_alert_names_the_system_service_of_today(installation: Installation) -> None:
    installation.add_hour(starve_until_restart(WEB), until=LONG_AGO, services={"n1": "backup.service"})
    installation.add_hour(starve(WEB), services={"n1": "scanner.service"})
    [alert] = list_firing(installation.assess())
    assert "scanner.service" in alert.named_cause


def test_two_system_services_are_both_named(installation: Installation) -> None:
    services = {"n1": "backup.service", "n2": "scanner.service"}
    installation.add_hour(starve(WEB, "n1"), starve(WIKI, "n2"), services=services)
    titles = " ".join(list_titles(installation.assess()))
    assert [name for name in services.values() if name not in titles] == []


@pytest.mark.extended
def test_a_shortage_of_another_resource_does_not_end_an_alert(installation: Installation) -> None:
    node = starve(WEB, steps=slice(80, 90))
    wiki = node.add(WIKI)
    installation.add_hour(node, services={"n1": "backup.service"})
    [first] = list_firing(installation.assess(NOW - timedelta(minutes=12)))

    node.outside[PodSeries.DISK_WORK][106:116] = 120e6
    wiki[PodSeries.IO_WAIT][106:116] = 0.5
    wiki[PodSeries.REQUEST_TIME][106:116] *= 4
    installation.add_hour(node, services={"n1": "backup.service"})
    problems = {alert.namespace: alert.problem for alert in list_firing(installation.assess())}
    assert problems["shop"] == first.problem != problems["docs"]


def test_the_kill_of_another_team_does_not_reopen_a_finding(installation: Installation) -> None:
    installation.add_hour(kill(WIKI), until=LONG_AGO)
    installation.add_hour(kill(WEB))
    installation.assess()
    snapshot = load_snapshot(installation.settings.store.snapshot)
    team = build_selection(snapshot, "c", Namespace(snapshot, "c", "docs", is_strict=True), None, is_restricted=True)
    [finding] = team.read_findings(with_neighbours=False).other_causes
    assert finding.state != "active"
    assert finding.last_seen <= LONG_AGO


def test_frequent_bursts_are_not_blamed_for_crashes_elsewhere(installation: Installation) -> None:
    step = np.arange(120)
    crashing = SketchedNode("n2")
    for workload in (WEB, "ops/deployment/logs", "ops/deployment/dns"):
        crashing.end(crashing.add(workload, is_service=False), 92, ReportedStatus.RESTARTED, 1)
    installation.add_hour(starve(WIKI, steps=(step >= 40) & (step % 20 < 4), by_pod=True), crashing)
    aggressors = {alert.namespace: alert.aggressor for alert in list_firing(installation.assess())}
    assert (aggressors["docs"], aggressors["shop"]) == (HOG, "")


@pytest.mark.extended
def test_an_accepted_slowdown_does_not_silence_a_restart(
    installation: Installation, monkeypatch: pytest.MonkeyPatch
) -> None:
    def annotate(accepted: str) -> None:
        metadata = {"annotations": {"colocation.internal/accepted": accepted}}
        web = plan_clusters.edited(plan_clusters.workload(WEB, ["n1"]), metadata)
        cluster = plan_clusters.build_cluster({"n1": "8"}, web, plan_clusters.workload(HOG, ["n1"]))
        monkeypatch.setattr(findings_update, "_read_state", lambda *_: replace(cluster.state, uid="uid"))

    morning = NOW - timedelta(hours=5)
    annotate("")
    installation.add_hour(starve(WEB), until=morning, services={"n1": "backup.service"})
    [acceptance] = installation.assess(morning).acceptances

    annotate(f"{acceptance.id}=2999-01-01")
    installation.add_hour(starve(WEB), services={"n1": "backup.service"})
    assert list_firing(installation.assess()) == []
    installation.add_hour(starve_until_restart(WEB), services={"n1": "backup.service"})
    assert [alert.severity for alert in list_firing(installation.assess())] == ["critical"]


@pytest.mark.extended
def test_an_assessment_with_an_earlier_clock_does_not_end_an_alert(installation: Installation) -> None:
    installation.add_hour(kill(WEB))
    installation.assess()
    installation.assess(NOW - timedelta(seconds=20))
    later = NOW + timedelta(minutes=5)
    assert len(list_firing(installation.assess(later), later)) == 1


def build_service(workload: str, nodes: list[str], requests: Any, slowness: np.ndarray) -> pd.DataFrame:
    """Return the windows of a service that usually takes 20 ms, one for each minute up to now."""
    times = pd.date_range(end=NOW - timedelta(minutes=2), periods=len(slowness), freq="min")
    replicas = []
    for node in nodes:
        pod = f"{workload.split('/')[2]}-{node}"
        noise = np.random.default_rng(list(pod.encode())).lognormal(0, 0.03, len(times))
        usage = {"cpu_cores": 0.3, "cpu_pressure": 0.001, "node_cpu_cores": 8.0}
        latency = {"requests": requests, "latency_sum_s": requests * 0.02 * slowness * noise}
        replicas.append(
            pd.DataFrame({"time": times, "workload": workload, "pod": pod, "node": node} | usage | latency)
        )
    return pd.concat(replicas, ignore_index=True)


@pytest.mark.extended
@pytest.mark.parametrize("others", [[], ["cart", "pay", "tax"]], ids=["alone", "with other services"])
def test_an_outage_at_low_traffic_is_not_blamed_on_own_load(others: list[str], installation: Installation) -> None:
    rng = np.random.default_rng(0)
    minute = np.arange(720)
    load = (1 + 2 * np.sin(np.pi * minute / 240) ** 4) * rng.lognormal(0, 0.15, 720)
    backend = np.where(minute >= 700, 4.0, 1.0) * rng.lognormal(0, 0.07 if others else 0, 720)
    web = build_service(WEB, ["n1", "n2"], (600 * load).round(), load**0.6 * backend)
    callers = [build_service(f"shop/deployment/{name}", ["n3", "n4"], 600, backend) for name in others]
    installation.add_windows(pd.concat([web, *callers], ignore_index=True))
    run_command(installation.home, "learn")

    since = web["time"].iloc[700]
    question = [
        "--workload",
        WEB,
        "--since",
        since.isoformat(),
        "--until",
        (since + timedelta(minutes=20)).isoformat(),
    ]
    answer = json.loads(run_command(installation.home, "findings", *question, "-o", "json"))
    assert answer["breakdown"]["main_cause"] == "unexplained"


@pytest.mark.extended
def test_a_failed_training_still_publishes_a_new_node(installation: Installation) -> None:
    windows = build_service(WEB, ["n1"], 600, np.ones(120))
    installation.add_windows(windows.iloc[:100])
    run_command(installation.home, "learn")

    installation.add_windows(windows)
    installation.add_nodes("n1", "n2", "n3")
    with (installation.home / "colocate.toml").open("a") as config:
        config.write('[learn]\nspark_master = "spark://127.0.0.1:1"\n')
    with pytest.raises(RuntimeError, match="learn failed"):
        run_command(installation.home, "learn")
    assert '"n3"' in run_command(installation.home, "nodes", "-o", "json")
