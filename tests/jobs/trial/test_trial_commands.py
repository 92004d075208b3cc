"""The ``trial`` commands, the ``/v1/trials`` routes and the guardrail."""

import json
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
from duckdb import DuckDBPyConnection

from colocation_advisor.cli.main import main
from colocation_advisor.doctor import storage
from colocation_advisor.server.auth import Token
from colocation_advisor.server.main import Worker
from featurestore.records.trials import Trial, TrialResult
from featurestore.store.engine.control_store import ControlStore, dump_control_store, restore_control_store
from featurestore.store.engine.database import Store
from interference.registry import snapshot_file
from interference.registry.snapshot_builder import publish_snapshot
from jobs.config import Settings, load_settings
from jobs.history import housekeeping
from jobs.trial.assignment import draw_enrolment
from jobs.trial.lifecycle import TrialOptions, start_trial
from jobs.trial.trial_store import list_trials, put_result
from testbed.fakes.admission_reviews import review
from testbed.fakes.kube_api import KubeApi
from testbed.fakes.plan_clusters import build_nodes
from testbed.simulation.crowded_cluster import START, Crowd, simulate, write_run
from tests.support.functions.stores import select
from tests.support.service import FakeBackend, serve_app
from tests.support.services.sample_snapshot import LABELS, make_sample_snapshot, node_row
from tests.support.services.sample_trials import sample_result
from tests.support.services.trial_evidence import store_pending_advised_pods

Colocate = Callable[[str], Any]

POD = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "hello", "namespace": "shop", "labels": LABELS},
    "spec": {"containers": [{"name": "c", "image": "x"}]},
}


@pytest.fixture
def colocate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Colocate:
    """Run a command for cluster c1. Return its JSON output, or its one-line error if it exits with code 2."""
    monkeypatch.chdir(tmp_path)
    Path("colocate.toml").write_text("[[clusters]]\nname = 'c1'\n")

    def run(command: str) -> Any:
        code = main([*command.split(), "-o", "json"])
        output = capsys.readouterr()
        assert all(stored.secret not in output.out + output.err for stored in list_trials(control_store()))
        if code == 2:
            [line] = output.err.splitlines()
            return line
        assert code == 0, output.err
        return json.loads(output.out)

    return run


def control_store() -> ControlStore:
    return ControlStore(Settings().store.control)


@pytest.mark.slow
def test_start_change_stop_and_restart(colocate: Colocate) -> None:
    assert colocate("trial status") == []
    assert not control_store().path.exists()
    started = colocate("trial start")["trial"]
    assert (started["cluster"], started["design"], started["holdout_share"]) == ("c1", "holdout", 0.5)
    assert colocate("trial start --holdout 35%")["trial"] == {**started, "holdout_share": 0.35}
    assert colocate("trial start")["trial"]["holdout_share"] == 0.35
    assert "stop it first" in colocate("trial start --design switchback")
    stopped = colocate("trial stop")["trial"]
    assert (stopped["id"], stopped["state"]) == (started["id"], "stopped")
    second = colocate("trial start --design switchback --period 1h30m --follow-up 10m")["trial"]
    assert second["id"] != started["id"]
    assert (second["holdout_share"], second["period_s"], second["follow_up_s"]) == (0.5, 5400, 600)
    assert colocate("trial reset")["trial"] == second
    assert list_trials(control_store()) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "design"),
    [
        (TrialOptions(), "switchback"),
        (TrialOptions(design="holdout"), "holdout"),
        (TrialOptions(follow_up="5m"), "holdout"),
    ],
)
def test_short_lived_pods_get_a_switchback_by_default(colocate: Colocate, options: TrialOptions, design: str) -> None:
    crowd = Crowd(lifetime_s=300, replicas=12, lifetimes=1)
    earlier = Trial(id="earlier", cluster="c", started=START)
    Store(Settings().store.path).write(lambda con: write_run(con, crowd, simulate(crowd, 0, 1.0), earlier))
    trial = start_trial(Settings(), "c", "ns", options, START).trial
    assert trial.design == design
    assert start_trial(Settings(), "c", "ns", TrialOptions(), START + timedelta(days=9)).trial == trial


@pytest.mark.parametrize(
    ("command", "subject"),
    [
        *((f"start --holdout {share}", "holdout") for share in ("0", "100%", "20", "nan", "some")),
        ("start --cluster moon", "moon"),
        ("start --namespace Shop", "namespace"),
        ("start --namespace kube-system", "excluded_namespaces"),
        ("start --period 6h", "switchback"),
        ("start --design switchback --period 6", "period"),
        ("start --follow-up 0s", "follow-up"),
        ("stop", "no trial"),
        ("reset --namespace shop", "no trial"),
    ],
)
def test_bad_input_is_one_line_and_changes_nothing(colocate: Colocate, command: str, subject: str) -> None:
    assert subject in colocate(f"trial {command}")
    assert list_trials(control_store()) == []


@pytest.mark.slow
def test_new_trial_keeps_the_result_of_a_stopped_one(colocate: Colocate, capsys: pytest.CaptureFixture[str]) -> None:
    ended = []
    for gain in (0.1, 0.2):
        trial = start_trial(Settings(), "c1", "", TrialOptions(), datetime.now(UTC)).trial
        control_store().write(partial(put_result, trial=trial, result=sample_result(gain)))
        stopped = colocate("trial stop")
        ended.append({"trial": stopped["trial"], "result": stopped["result"]})
    started = colocate("trial start")
    assert (started["result"], started["earlier"]) == (None, ended)
    assert main(["trial", "status"]) == 0
    assert "Gain: +20.0 %" in " ".join(capsys.readouterr().out.split())
    colocate("trial reset")
    assert colocate("trial start")["earlier"] == []


@pytest.mark.slow
def test_status_writes_a_report(colocate: Colocate, capsys: pytest.CaptureFixture[str]) -> None:
    colocate("trial start --namespace shop")
    assert "--html" in colocate("trial status --html missing/trial.html")
    assert len(colocate("trial status --html trial.html")) == 1
    assert main(["trial", "status", "--html", "-"]) == 0
    for document in (Path("trial.html").read_text(), capsys.readouterr().out):
        assert document.startswith("<!doctype html>") and document.endswith("</html>\n")
        assert "namespace shop of cluster c1" in document


def test_replica_shows_the_writers_trials_and_rejects_changes(colocate: Colocate) -> None:
    started = colocate("trial start")
    restore_control_store(ControlStore(Path("copy.control.sqlite")), dump_control_store(control_store()))
    Path("colocate.toml").write_text("[store]\npath = 'copy.duckdb'\n[replica]\nwriter = 'https://writer'\n")
    assert colocate("trial status") == [started]
    assert "https://writer" in colocate("trial stop")
    assert list_trials(ControlStore(Path("copy.control.sqlite"))) == list_trials(control_store())


def test_new_share_of_a_switchback_applies_to_periods_that_begin_a_minute_later(colocate: Colocate) -> None:
    start = datetime(2026, 3, 1, tzinfo=UTC)
    for minute, share in ((0, 0.5), (90, 0.4), (239.5, 0.3)):
        options = TrialOptions(holdout=share, design="switchback", period="1h")
        start_trial(Settings(), "c1", "", options, start + timedelta(minutes=minute))
    [stored] = list_trials(control_store())
    shares = [draw_enrolment(stored, "uid", start + timedelta(hours=hour)).holdout_share for hour in range(6)]
    assert shares == [0.5, 0.5, 0.4, 0.4, 0.4, 0.3]


@pytest.mark.slow
def test_enrolments_of_an_existing_trial_outlive_decisions(colocate: Colocate) -> None:
    trial = colocate("trial start")["trial"]["id"]
    store, now = Store(Settings().store.path), datetime.now(UTC)

    def insert(con: DuckDBPyConnection) -> None:
        for name, days in ((trial, 100), ("deleted", 100), ("deleted", 1)):
            row = [name, f"{days} days", now - timedelta(days=days)]
            con.execute("INSERT INTO trial_enrolments VALUES (?, ?, ?, 'c1', 'shop', 'w', 'advised', 0.2, NULL)", row)

    store.write(insert)
    housekeeping.apply_retention(Settings(), store, now)
    assert set(select(store, "SELECT trial, enrolment FROM trial_enrolments")) == {
        (trial, "100 days"),
        ("deleted", "1 days"),
    }


@pytest.mark.slow
def test_harm_halts_the_scope_until_it_is_reset(colocate: Colocate, capsys: pytest.CaptureFixture[str]) -> None:
    api = KubeApi()
    try:
        with Path("colocate.toml").open("a") as file:
            file.write(f"[clusters.kubernetes]\nkubeconfig = '{api.kubeconfig(Path.cwd())}'\n")
        settings = load_settings(None)
        trial = start_trial(settings, "c1", "", TrialOptions(), datetime.now(UTC) - timedelta(hours=2)).trial
        store_pending_advised_pods(Store(settings.store.path), trial)

        api.fault = lambda method, path: "drop" if method == "POST" else None  # The response is lost.
        colocate("collect placements")
        assert [(stored.trial.state, stored.event_due) for stored in list_trials(control_store())] == [
            ("halted", True)
        ]
        api.fault = lambda method, path: None
        [status] = colocate("trial status")
        api.log.clear()
        colocate("trial status")
        assert not api.log
        [event] = api.all("/api/v1/namespaces/default/events").values()
    finally:
        api.close()
    assert (event["type"], event["reason"], status["result"]["verdict"]) == ("Warning", "TrialHalted", "pending")
    assert status["trial"]["halt_reason"].removesuffix(".") in event["message"]
    findings = storage.check_files(settings, datetime.now(UTC))
    assert [finding.said for finding in findings if finding.source == "trial"] == [event["message"]]
    Path("pod.json").write_text(json.dumps(POD))
    Path("nodes.json").write_text(json.dumps(build_nodes({"n1": "4"})[0]))
    assert main(["import", "nodes", "nodes.json", "--cluster", "c1"]) == 0
    publish_snapshot(Store(settings.store.path), settings.store.snapshot, datetime.now(UTC))
    main(["recommend", "-f", "pod.json", "-o", "kustomize"])
    assert event["message"] in capsys.readouterr().err

    assert colocate("trial stop")["trial"]["state"] == "halted"
    assert "trial reset" in colocate("trial start")
    assert "trial reset" in colocate("trial start --namespace shop")
    colocate("trial reset")
    assert colocate("trial start")["trial"]["state"] == "running"
    assert colocate("trial status")[0]["result"]["advised"]["enrolled"] == 0


@pytest.mark.slow
def test_evidence_from_one_namespace_halts_only_that_namespace(colocate: Colocate) -> None:
    trial = start_trial(Settings(), "c1", "", TrialOptions(), datetime.now(UTC) - timedelta(hours=2)).trial
    store_pending_advised_pods(Store(Settings().store.path), trial, ["evil"])

    def summarize() -> list[tuple[str, str, int]]:
        statuses = colocate("trial status")
        return [(s["trial"]["namespace"], s["trial"]["state"], s["result"]["advised"]["pending"]) for s in statuses]

    assert summarize() == summarize() == [("", "running", 0), ("evil", "halted", 80)]
    colocate("trial reset --namespace evil")
    assert summarize() == [("", "running", 0)]


@pytest.mark.slow
def test_failing_analysis_does_not_affect_other_trials(colocate: Colocate, monkeypatch: pytest.MonkeyPatch) -> None:
    def analyze(store: Store, trial: Trial, now: datetime, **options: object) -> TrialResult:
        if trial.namespace == "a":
            raise ZeroDivisionError
        return TrialResult(at=now, verdict="slower", reason="Advised pods are slower.")

    monkeypatch.setattr("interference.trial.analysis.analyze_trial", analyze)
    for namespace in ("a", "b"):
        colocate(f"trial start --namespace {namespace}")
    assert main(["trial", "status"]) == 3
    assert [stored.trial.state for stored in list_trials(control_store())] == ["running", "halted"]


@pytest.mark.slow
def test_api_needs_the_token_and_a_restarted_worker_continues(colocate: Colocate) -> None:
    advice = {"function_namespaces": ["shop"]}
    settings = Settings.model_validate({"serve": {"token": "t0ken"}, "clusters": [{"name": "c1"}], "advice": advice})
    snapshot_file.write_snapshot(make_sample_snapshot(nodes=[node_row("a"), node_row("b")]), settings.store.snapshot)
    enrolments = []
    for is_first in (True, False):
        worker = Worker(settings, None)
        worker.start()
        try:
            with serve_app(worker.app) as url, httpx.Client(base_url=url) as client:
                assert client.post("/v1/trials/start").status_code == 401
                client.headers["Authorization"] = "Bearer t0ken"
                if is_first:
                    for action, body, code in (
                        ("stop", {}, 404),
                        ("start", {"holdout": 2}, 400),
                        ("start", {"share": 0.1}, 400),
                        ("start", {"cluster": "moon"}, 400),
                        ("start", {"namespace": "shop", "holdout": "50%"}, 200),
                        ("start", {"namespace": "shop", "design": "switchback"}, 409),
                    ):
                        assert client.post(f"/v1/trials/{action}", json=body).status_code == code
                listing = client.get("/v1/trials")
                assert [item["trial"]["namespace"] for item in listing.json()["items"]] == ["shop"]
                assert list_trials(control_store())[0].secret not in listing.text
                for number in range(20):
                    client.post("/mutate", json=review(POD, namespace="shop", uid=f"u{number}"))
                enrolments.append([result.decision.trial for result in worker.decision_queue.recent])
        finally:
            worker.close()
    assert enrolments[0] == enrolments[1]
    [status] = colocate("trial status")
    assert status["result"]["advised"]["enrolled"] + status["result"]["held_out"]["enrolled"] == 20


def test_api_rejects_changes_if_no_token_is_configured(tmp_path: Path) -> None:
    control = tmp_path / "control.sqlite"
    with serve_app(FakeBackend(control=control).app()) as url, httpx.Client(base_url=url) as client:
        for action in ("start", "stop", "reset"):
            response = client.post(f"/v1/trials/{action}")
            assert (response.status_code, "serve.token" in response.text) == (403, True)
        assert client.get("/v1/trials").json() == {"items": []}
    assert not control.exists()


@pytest.mark.slow
@pytest.mark.parametrize("credentials", [{"token": Token("t")}, {"replica_token": Token("t")}, {"client_ca": True}])
def test_secret_needs_credentials_if_any_are_configured(colocate: Colocate, credentials: dict[str, Any]) -> None:
    colocate("trial start")
    [stored] = list_trials(control_store())
    app = FakeBackend(control=control_store().path).app(open_admission=True, **credentials)
    with serve_app(app) as url, httpx.Client(base_url=url) as client:
        assert client.get("/v1/replication/control").status_code == 401
        assert stored.secret not in client.get("/page/%2e%2e/v1/replication/control").text
        with_token = client.get("/v1/replication/control", headers={"Authorization": "Bearer t"})
        assert (stored.secret in with_token.text) == ("client_ca" not in credentials)


def start_harmful_trial(cluster: str = "c1") -> None:
    trial = start_trial(Settings(), cluster, "", TrialOptions(), datetime.now(UTC) - timedelta(hours=2)).trial
    store_pending_advised_pods(Store(Settings().store.path), trial)


@pytest.mark.extended
def test_restore_continues_a_trial_and_never_lifts_a_halt(
    colocate: Colocate, capsys: pytest.CaptureFixture[str]
) -> None:
    def run(command: str) -> list[str]:
        assert main(command.split()) == 0
        capsys.readouterr()
        return [stored.trial.state for stored in list_trials(control_store())]

    start_harmful_trial()
    running = list_trials(control_store())
    assert run("store backup running.tar") == ["running"]
    assert run("trial status") == run("store backup halted.tar") == run("store restore running.tar") == ["halted"]
    assert run("trial reset") == []
    assert run("store restore halted.tar") == ["halted"]
    run("trial reset")
    run("store restore running.tar")
    assert list_trials(control_store()) == running  # with the same secret, and so the same draws
    assert colocate("trial status")[0]["result"]["advised"]["pending"] == 80


@pytest.mark.slow
def test_purge_deletes_only_the_trials_of_its_cluster(colocate: Colocate) -> None:
    start_harmful_trial()
    start_harmful_trial("old")
    assert len(colocate("trial status")) == 2
    assert {"trial_enrolments", "trial_pods"} <= {entry["table"] for entry in colocate("store purge old")}
    assert [stored.trial.cluster for stored in list_trials(control_store())] == ["c1"]
    for table in ("trial_enrolments", "trial_pods", "trial_scores"):
        assert select(Store(Settings().store.path), f"SELECT DISTINCT cluster FROM {table}") == [("c1",)]
