"""The files of earlier commits work with whichever command meets them first, and keep what was learned."""

import json
import tarfile
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

from benchmarks.histories.product import Product, connect, use_api
from colocation_advisor import FeatureStore, recommend
from colocation_advisor.cli import main
from featurestore.store.views.analyst_views import SOURCES
from jobs.config import load_settings
from jobs.history.learn import run_training
from testbed.sketches.cluster import HOG, HOUR, MINUTE, WEB, SketchedCluster
from tests.support.services.service_stories import accept, build_api

pytestmark = pytest.mark.slow

POD = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "new"}, "spec": {"containers": [{"name": "app"}]}}


def plant_history() -> SketchedCluster:
    """Plant seven bursts that slow web down, a kill of web, and a cache that outgrows the other node."""
    cluster = SketchedCluster(4)
    for start in range(20 * MINUTE, 4 * HOUR, 35 * MINUTE):
        cluster.take_cpu([HOG], [WEB], slice(start, start + 10 * MINUTE))
    cluster.kill(HOG, WEB, 220 * MINUTE)
    cluster.kill("shop/deployment/cache", "shop/deployment/cache", 3 * HOUR, "n2")
    return cluster


@pytest.fixture
def commit() -> str:
    return "de6e10ff"


@pytest.fixture
def upgraded(commit: str, own_inputs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Product]:
    with tarfile.open(own_inputs / f"history_{commit}.tar.xz") as archive:
        archive.extractall(tmp_path)
    monkeypatch.chdir(tmp_path)
    Path("pod.json").write_text(json.dumps(POD))
    with connect(tmp_path, plant_history().export()) as product:
        yield product


def test_findings_keep_their_ids_states_and_harm(upgraded: Product) -> None:
    before = json.loads(Path("findings.json").read_text(encoding="utf-8"))
    after = upgraded.read_findings()
    for name in ("findings", "other_causes"):
        for old, new in zip(before[name], after[name], strict=True):
            assert {key: new["harm"][key] for key in old["harm"]} == pytest.approx(old["harm"])
            for field in ("id", "state", "severity", "incidents"):
                assert new[field] == old[field]


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("findings --verbose --html report.html", "OOM-killed"),
        (f"findings --workload {WEB}", "hog"),
        ("interference -o csv", HOG),
        ("workloads -o csv", WEB),
        ("nodes", "n2"),
        ("recommend -f pod.json -v", "n1"),
        ("trial status", "20 %"),
    ],
)
def test_command_shows_the_stored_results(upgraded: Product, command: str, expected: str) -> None:
    result = upgraded.run(*command.split())
    assert result.code == 0, result.stderr
    assert expected in result.stdout
    assert "colocate learn" not in result.stderr


def test_doctor_accepts_the_snapshot(upgraded: Product) -> None:
    checks = upgraded.run("doctor", "-o", "json").parse()
    assert [check["verdict"] for check in checks if check["check"] == "snapshot"] == ["ok"]


@pytest.mark.usefixtures("upgraded")
def test_python_api_recommends() -> None:
    assert {node.name for node in recommend(POD, config="colocate.toml").nodes} == {"n1", "n2"}


def test_stored_rows_are_known_and_a_collection_leaves_their_reads_alone(upgraded: Product) -> None:
    features = FeatureStore("colocate.toml")
    then = datetime.now(UTC)
    frames = {view: features.read(view) for view in SOURCES}
    upgraded.collect(4 * HOUR + MINUTE)
    assert len(frames["windows"]) > 0
    for view, frame in frames.items():
        pd.testing.assert_frame_equal(features.read(view, as_of=then), frame)


def test_next_collection_alerts_on_the_stored_kill(upgraded: Product) -> None:
    upgraded.collect(4 * HOUR + MINUTE)
    assert (HOG, "memory") in [(alert["aggressor"], alert["kind"]) for alert in upgraded.read_findings()["alerts"]]


@pytest.mark.parametrize("commit", ["79b2a532"])
def test_training_keeps_a_found_pair_whose_activations_have_expired(upgraded: Product) -> None:
    assert upgraded.query("SELECT count(*) AS n FROM activations") == [{"n": 0}]
    report = run_training(load_settings(Path("colocate.toml")), "c1", now=lambda: datetime(2024, 7, 4, tzinfo=UTC))
    assert report.changed
    pairs = upgraded.run("interference", "--cluster", "c1", "-o", "json").parse()
    [pair] = [each for each in pairs if each["verdict"] == "found"]
    assert (pair["victim"], pair["aggressor"], pair["activations"]) == ("guest/victim", "guest/aggressor", 574)
    assert pair["slowdown"] == pytest.approx(0.6, abs=0.05)  # the planted size
    assert pair["period_end"] == "2024-05-02T23:59:59Z"


@pytest.mark.parametrize("commit", ["79b2a532"])
@pytest.mark.parametrize("has_api", [False, True])
def test_training_keeps_an_acceptance(upgraded: Product, has_api: bool) -> None:
    with use_api(build_api(accept(WEB, "1c98784d69e5382e=2099-12-31")) if has_api else None):
        upgraded.learn(4 * HOUR + MINUTE)
    acceptances = upgraded.run("findings", "--cluster", "c", "-o", "json").parse()["acceptances"]
    accepted = [(each["id"], each["aggressor"], each["until"]) for each in acceptances if each["until"]]
    assert accepted == [("1c98784d69e5382e", HOG, "2099-12-31")]


UNIDENTIFIED = "openwhisk/pods/(unidentified-actions)"


def read_answers(outputs: dict[str, Any]) -> dict[str, Any]:
    """Reduce the JSON of three commands to the verdicts, the classes, the problems and the acceptances."""
    report = outputs["findings"]
    return {
        "verdicts": {(pair["victim"], pair["aggressor"]): pair["verdict"] for pair in outputs["interference"]},
        "classes": {each["workload"]: each["interference_class"] for each in outputs["workloads"]},
        "problems": {each["id"]: (each["state"], each["culprits"]) for each in report["problems"]},
        "acceptances": report["acceptances"],
    }


@pytest.mark.parametrize("commit", ["cf1600dd", "e087485f"])
def test_answers_outlast_the_upgrade_and_a_training(
    commit: str, own_inputs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The second store is the first, after a migration renamed the unidentified pods and a training blamed them."""
    monkeypatch.chdir(tmp_path)

    def extract(name: str) -> dict[str, Any]:
        with tarfile.open(own_inputs / f"unidentified_{name}.tar.xz") as archive:
            archive.extractall(name)
        return read_answers(json.loads(Path(name, "outputs.json").read_bytes()))

    def run(*arguments: str) -> Any:
        capsys.readouterr()
        assert main([*arguments, "-o", "json"]) == 0
        return json.loads(capsys.readouterr().out)

    def ask() -> dict[str, Any]:
        return read_answers({command: run(command) for command in ("interference", "workloads", "findings")})

    right = extract("cf1600dd")
    stored = extract(commit)
    monkeypatch.chdir(commit)
    assert right["verdicts"]["shop/deployment/cart", UNIDENTIFIED] == "suspected"
    assert {"workload": UNIDENTIFIED} in run("sql", "SELECT DISTINCT workload FROM windows")
    assert run("sql", "SELECT aggressor FROM pairs WHERE verdict = 'found'") == [
        {"aggressor": "batch/deployment/hog"}
    ]
    if stored == right:
        assert ask() == right

    run("learn")
    trained = ask()
    trained["problems"] = {key: value for key, value in trained["problems"].items() if value[0] != "withdrawn"}
    assert trained == right
