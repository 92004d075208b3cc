"""A front end waits for an API, which waits for a database without a latency metric. A hog starves the database."""

import json
from collections.abc import Iterator
from pathlib import Path

import msgspec
import numpy as np
import pytest

from benchmarks.histories.product import Product, connect
from colocation_advisor.report.selection import build_selection
from colocation_advisor.server.metrics.alerts import AlertSeries
from diagnosis.team_access.namespaces import Namespace
from featurestore.snapshot import Snapshot
from interference.registry.snapshot_file import load_snapshot
from jobs.config import load_settings
from pipeline.node_timeline import PodSeries
from testbed.sketches.cluster import HOUR, MINUTE, STEP_S, SketchedCluster, to_time
from testbed.sketches.incident_nodes import RawSeries

pytestmark = pytest.mark.slow

FRONT = "shop/deployment/front"
API = "shop/deployment/api"
HOG = "lab/deployment/solver"
FORGER = "evil/deployment/forger"
END = 4 * HOUR
SPELL = slice(END - 20 * MINUTE, END - 5 * MINUTE)


def export_calls(series: list[RawSeries], caller: str, address: str, added_s: np.ndarray) -> Iterator[RawSeries]:
    """Let each request of a workload make one call, which usually takes 20 ms."""
    namespace, _, name = caller.split("/")
    for metric, labels, times, _ in series:
        if metric == "kube_pod_info" and labels["namespace"] == namespace and labels["pod"].startswith(name):
            of_pod = {"namespace": namespace, "pod": labels["pod"], "server_address": address}
            calls = np.full(len(times), 20.0 * STEP_S)
            seconds = calls * (0.02 + added_s[np.searchsorted(series[0][2], times)])
            yield "http_client_request_duration_seconds_count", of_pod, times, calls.cumsum()
            yield "http_client_request_duration_seconds_sum", of_pod, times, seconds.cumsum()


def build_shop(database: str, spell: slice = SPELL, *, has_calls: bool = True, is_fixed: bool = False) -> list:
    """The requests of both callers, and of a forger, take 440 ms instead of 40 ms in the spell."""
    sketch = SketchedCluster(END // HOUR, [FRONT, API, FORGER])
    sketch.place(database, "n3")[PodSeries.CPU_WAIT][spell] = 0.8
    sketch.place(database, "n3")[PodSeries.CPU][:] = 0.5
    sketch.take_cpu([HOG], [], spell, "n3")
    if is_fixed:
        sketch.roll_out(database, spell.stop + 10 * MINUTE, cpu_request=2.0)
        sketch.take_cpu([HOG], [], SPELL, "n3")
    added_s = np.zeros(END)
    added_s[spell] = 0.4
    for caller in (FRONT, API, FORGER):
        for node in ("n1", "n2"):
            sketch.delay(caller, spell, 0.4, node)
    series = sketch.export()
    namespace, _, name = database.split("/")
    addresses = {FRONT: "api", API: f"{name}.{namespace}.svc", FORGER: f"{name}.{namespace}"}
    calls = [each for caller, address in addresses.items() for each in export_calls(series, caller, address, added_s)]
    return series + calls * has_calls


def ask(product: Product, workload: str) -> dict:
    period = ("--since", to_time(SPELL.start).isoformat(), "--until", to_time(SPELL.stop).isoformat())
    return product.run("findings", "--workload", workload, *period, "-o", "json").parse()


def read_snapshot(home: Path) -> Snapshot:
    return load_snapshot(load_settings(home / "colocate.toml").store.snapshot)


def read_as_team(snapshot: Snapshot, namespace: str) -> dict:
    selection = build_selection(
        snapshot, "c", Namespace(snapshot, "c", namespace, is_strict=True), None, is_restricted=True
    )
    findings = msgspec.to_builtins(selection.read_findings(with_neighbours=True))
    return findings | {"loss": selection.snapshot["hourly_loss"].drop_columns("minutes").to_pylist()}


@pytest.mark.extended
def test_the_callers_are_victims_of_the_problem_at_the_origin(tmp_path: Path) -> None:
    database = "shop/deployment/db"
    with connect(tmp_path, build_shop(database)) as product:
        product.collect(END)
        product.learn(END)
        listed = product.read_findings()
        served = ask(product, FRONT)
        scanned = product.scan(SPELL.start, SPELL.stop, "--workload", FRONT).parse()

    [problem] = listed["problems"]
    assert (problem["culprits"], problem["severity"]) == ([HOG], "critical")
    assert set(problem["victims"]) == {FRONT, API, FORGER, database}
    # The database has the latency that its caller measured, which is usually 20 ms.
    assert problem["impact"] == pytest.approx(15 / 60 * 0.4 / 0.02, rel=0.1)
    assert [each["victim"] for each in listed["findings"]] == [database]
    assert listed["plan"][problem["action"]]["victims"] == [database]
    # 40 requests a second lost 0.4 s each for 15 minutes. The front end's wait for the API is the same delay.
    lost_s = 40 * 0.4 * 900
    assert listed["lost_time"]["cluster"]["total_s_per_day"] * 4 / 24 == pytest.approx(lost_s, rel=0.1)
    for answer in (served, scanned):
        assert "shop/front → shop/api → shop/db, which lab/solver starved of CPU" in answer["breakdown"]["summary"]
        assert answer["breakdown"]["lost_s"]["dependency"] == pytest.approx(lost_s, rel=0.1)
        assert answer["problems"][0]["id"] == problem["id"]

    team = read_as_team(read_snapshot(tmp_path), "shop")
    assert [set(each["victims"]) for each in team["problems"]] == [{FRONT, API, database}]
    assert not any(name in json.dumps(team, default=str) for name in ("solver", "forger", "evil"))
    assert not {each["origin_id"] for each in listed["other_causes"]} & set(json.dumps(team, default=str).split('"'))


@pytest.mark.extended
def test_an_incident_beside_one_of_two_replicas_is_found_from_the_latency_of_their_callers(tmp_path: Path) -> None:
    """The replicas have neither latency nor pressure, like a program behind an ingress on nodes with cgroup v1."""
    database = "shop/deployment/db"
    sketch = SketchedCluster(END // HOUR, [API])
    for node in ("n2", "n3"):
        sketch.place(database, node)[PodSeries.CPU][:] = 0.5
    sketch.take_cpu([HOG], [], SPELL, "n3")
    added_s = np.zeros(END)
    added_s[SPELL] = 0.4
    series = [each for each in sketch.export() if "pressure" not in each[0]]
    with connect(tmp_path, [*series, *export_calls(series, API, "db", added_s)]) as product:
        answer = product.scan(SPELL.start, SPELL.stop, "--workload", database).parse()

    [incident] = answer["incidents"]
    assert (incident["node"], [each["workload"] for each in incident["suspects"]]) == ("n3", [HOG])
    assert answer["breakdown"]["mean_latency_s"] == pytest.approx(0.42, rel=0.1)
    assert answer["breakdown"]["summary"].endswith("an incident on n3 at that time. Suspect: lab/solver.")


@pytest.mark.extended
def test_a_call_between_namespaces_shows_neither_team_the_other(tmp_path: Path) -> None:
    database = "data/deployment/db"
    with connect(tmp_path, build_shop(database)) as product:
        product.collect(END)
        product.learn(END)
    (tmp_path / "alone").mkdir()
    with connect(tmp_path / "alone", build_shop(database, has_calls=False)) as product:
        product.collect(END)
        product.learn(END)
        summary = ask(product, FRONT)["breakdown"]["summary"]
    assert "unknown reason" in summary
    assert "possibly related" in summary and "lab/solver" in summary

    snapshot = read_snapshot(tmp_path)
    of_callee, without_callers = (
        read_as_team(read_snapshot(each), "data") for each in (tmp_path, tmp_path / "alone")
    )
    for field in ("severity", "impact", "victims"):
        assert [each[field] for each in of_callee["problems"]] == [
            each[field] for each in without_callers["problems"]
        ]
    assert not any(name in json.dumps(of_callee, default=str) for name in ("shop/", "evil/"))

    of_forger = read_as_team(snapshot, "evil")
    [dependency] = [each for each in of_forger["other_causes"] if each["cause"] == "dependency"]
    assert (dependency["path"], dependency["origin_cause"]) == ([FORGER, "db.data"], None)
    assert [(each["cause"], each["culprits"]) for each in of_forger["problems"]] == [("dependency", [])]
    assert "db.data" in of_forger["plan"][of_forger["problems"][0]["action"]]["title"]
    assert not any(name in json.dumps(of_forger, default=str) for name in ("data/", "lab/", "shop/", "n3"))
    [alerts, _] = AlertSeries(snapshot, 10).collect(to_time(END + 4 * MINUTE))
    links = {each.labels["victim_namespace"]: each.labels["finding"] for each in alerts.samples}
    assert links["evil"] == dependency["id"]


@pytest.mark.extended
def test_the_proof_of_a_fix_gives_the_latency_of_the_callers(tmp_path: Path) -> None:
    series = build_shop("shop/deployment/db", slice(2 * HOUR, 2 * HOUR + 15 * MINUTE), is_fixed=True)
    with connect(tmp_path, series) as product:
        product.collect(END)
        product.learn(END)
        listed = product.read_findings()
        text = " ".join(product.run("findings").stdout.split())
    assert [each["state"] for each in listed["problems"]] == ["fixed"]
    [proof] = [each["proof"] for each in listed["findings"]]
    [relief] = [each for each in proof["reliefs"] if each["before"]["workload"] == FRONT]
    assert (relief["before"]["value"], relief["after"]["value"]) == pytest.approx((0.44, 0.04), rel=0.1)
    assert "Of its callers," in text


@pytest.mark.extended
@pytest.mark.parametrize(("database", "is_victim"), [("shop/deployment/db", True), ("data/deployment/db", False)])
def test_without_pressure_only_a_confirmed_call_shows_harm_to_the_callee(
    tmp_path: Path, database: str, is_victim: bool
) -> None:
    with connect(tmp_path, [each for each in build_shop(database) if "pressure" not in each[0]]) as product:
        result = product.scan(2 * HOUR, END).parse()
    # One slow workload on a full node may be a coincidence, so the hog is at most a suspect.
    named = [(each["victims"][0]["workload"], each["suspects"][0]["workload"]) for each in result["incidents"]]
    assert named == is_victim * [(database, HOG)]
    [problem] = result["problems"]
    assert (problem["cause"], problem["culprits"]) == ("dependency", [])
    assert {FRONT, API} <= set(problem["victims"])
