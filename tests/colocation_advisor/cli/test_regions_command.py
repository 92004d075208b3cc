"""Output and exit codes of the ``colocate streams`` commands for consistent regions."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from colocation_advisor.cli import main
from jobs.streams.regions import kubernetes_resources
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from testbed.fakes.kube_api import KubeApi, serving
from testbed.fakes.region_jobs import JobFixture, free_udp_port, wait_for
from testbed.fakes.region_operators import ThreadOperator

PERIODIC = {"regionIndex": 0, "trigger": "periodic", "period": 5, "pesInRegion": [0, 1]}
DRIVEN = {
    "regionIndex": 1,
    "trigger": "operatorDriven",
    "pesInRegion": [0],
    "operatorsToTriggerMap": {"Src": True, "Mid": False},
}


@pytest.fixture
def api(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[KubeApi]:
    monkeypatch.chdir(tmp_path)
    with serving() as api:
        monkeypatch.setenv("KUBECONFIG", str(api.kubeconfig(tmp_path)))
        yield api


@pytest.fixture
def job(api: KubeApi, tmp_path: Path) -> JobFixture:
    return JobFixture(KubernetesClient(kubeconfig=tmp_path / "kubeconfig"), "j", [PERIODIC, DRIVEN], tmp_path)


def run(capsys: pytest.CaptureFixture[str], *arguments: str) -> tuple[int, str, str]:
    code = main(["streams", *arguments])
    captured = capsys.readouterr()
    return code, captured.out, captured.err


def test_submit_creates_objects_owned_by_the_job(
    api: KubeApi, job: JobFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    code, _, _ = run(capsys, "submit", "-f", str(job.file), "-o", "json")
    assert code == 0
    assert set(api.all(api_paths.REGIONS.path("default"))) == {"j-cr0", "j-cr1"}
    owner = api.get(f"{api_paths.STREAM_JOBS.path('default')}/j")["metadata"]
    region = api.get(f"{api_paths.REGIONS.path('default')}/j-cr1")
    assert region["metadata"]["labels"] == {
        "app.kubernetes.io/managed-by": "colocation-advisor",
        "streams.ibm.com/job": "j",
        "streams.ibm.com/generation": "1",
        "streams.ibm.com/cr": "j-cr1",
    }
    [reference] = region["metadata"]["ownerReferences"]
    assert (reference["kind"], reference["name"], reference["uid"]) == ("Job", "j", owner["uid"])
    assert region["spec"]["trigger"] == "operator driven"
    operator = api.get(f"{api_paths.REGION_OPERATORS.path('default')}/j-consistent-region-operator")
    assert operator["spec"] == {
        "jobName": "j",
        "numRegions": 2,
        "jobId": owner["uid"],
        "imagePullPolicy": "Always",
        "logLevel": "info",
    }


def test_resubmission_updates_changed_and_deletes_removed_regions(
    api: KubeApi, job: JobFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    job.apply()
    resource = api.get(f"{api_paths.REGIONS.path('default')}/j-cr0")
    api.put(api_paths.REGIONS.path("default"), resource | {"status": {"state": "PROCESSING"}})
    document = json.loads(job.file.read_text())
    document["consistentRegions"] = [{**PERIODIC, "period": 9}]
    job.file.write_text(json.dumps(document))
    code, _, _ = run(capsys, "submit", "-f", str(job.file), "-o", "json")
    assert code == 0
    left = api.all(api_paths.REGIONS.path("default"))
    assert set(left) == {"j-cr0"}
    assert (left["j-cr0"]["spec"]["period"], left["j-cr0"]["status"]) == (9.0, {"state": "PROCESSING"})
    assert (
        api.get(f"{api_paths.REGION_OPERATORS.path('default')}/j-consistent-region-operator")["spec"]["numRegions"]
        == 1
    )


def test_list(api: KubeApi, job: JobFixture, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(capsys, "regions", "-o", "json")[1].strip() == "[]"
    job.apply()
    api.put(
        api_paths.REGIONS.path("default"),
        {"metadata": {"name": "odd", "labels": {kubernetes_resources.JOB_LABEL: "k"}}, "spec": {}},
    )
    code, out, _ = run(capsys, "regions", "-o", "json")
    rows: list[dict[str, Any]] = json.loads(out)
    assert code == 0
    assert [(row["job"], row["region"], row["state"], row["current_seq_id"]) for row in rows[:2]] == [
        ("j", 0, "STARTED", 1),
        ("j", 1, "STARTED", 1),
    ]
    assert (rows[2]["region"], rows[2]["job"]) == ("odd", "k")
    code, _, err = run(capsys, "reset", "j", "7")
    assert (code, err) == (2, "colocate: region 7 of job j in namespace default: no such region\n")


def test_drain_and_reset_reach_the_operator(job: JobFixture, capsys: pytest.CaptureFixture[str]) -> None:
    job.apply()
    running = ThreadOperator(job.client, job, free_udp_port()).wait_until_listening()
    try:
        wait_for(lambda: job.status(1).get("state") == "STARTED")
        code, out, _ = run(capsys, "drain", "j", "1", "--url", running.url, "-o", "json")
        expected = {"job": "j", "region": 1, "asked": "drain", "accepted": True, "state": "STARTED", "why": ""}
        assert (code, json.loads(out)) == (0, [expected | {"namespace": "default"}])
        job.wait(1, mustReset=True)
        assert run(capsys, "reset", "j", "0", "--force", "--url", running.url)[0] == 0
        job.wait(0, mustReset=True)
    finally:
        running.stop()
    code, out, err = run(capsys, "drain", "j", "0", "--url", running.url, "-o", "json")
    assert (code, "drains automatically every 5 s" in err) == (1, True)
    [result] = json.loads(out)
    assert (result["accepted"], result["why"]) == (
        False,
        "region 0 of j is periodic: it drains automatically every 5 s",
    )
    code, _, err = run(capsys, "drain", "j", "1", "--operator", "Mid", "--url", running.url)
    assert (code, err) == (2, "colocate: --operator: specify one of Src\n")
    code, _, err = run(capsys, "reset", "j", "0", "--url", running.url)
    assert (code, err.count("\n")) == (3, 1)


def test_request_without_url_uses_api_server_proxy(
    api: KubeApi, job: JobFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    job.apply()
    code, _, err = run(capsys, "reset", "j", "0")  # no operator is running
    assert (code, "cannot reach the operator of job j in namespace default" in err) == (3, True)
    service = f"{api_paths.SERVICES.path('default')}/streams-j-consistentregion-api:sys-api"
    assert ("PUT", f"{service}/proxy/api/consistentregion/region/0/reset") in api.log


def test_operator_reports_missing_job(api: KubeApi, capsys: pytest.CaptureFixture[str]) -> None:
    code, _, err = run(capsys, "operator", "--job", "nobody", "--port", "0", "--metrics-port", "0")
    assert (code, err.count("\n")) == (2, 1)
    assert "job nobody in namespace default has no ConsistentRegionOperator" in err


@pytest.mark.parametrize(
    ("variable", "value", "expected"),
    [
        ("NUM_CONSISTENT_REGIONS", "two", "NUM_CONSISTENT_REGIONS"),
        ("NUM_CONSISTENT_REGIONS", "-1", "--regions"),
        ("NUM_CONSISTENT_REGIONS", "3", "NUM_CONSISTENT_REGIONS (--regions): 3, but j-consistent-region-operator"),
        ("STREAMS_JOB_ID", "another", "STREAMS_JOB_ID (--job-id): 'another', but j-consistent-region-operator"),
        ("STREAMS_GENERATION_ID", "first", "STREAMS_GENERATION_ID"),
    ],
)
def test_operator_rejects_arguments_of_another_job(
    job: JobFixture,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    variable: str,
    value: str,
    expected: str,
) -> None:
    job.apply()
    monkeypatch.setenv(variable, value)
    code, _, err = run(capsys, "operator", "--job", "j", "--port", "0", "--metrics-port", "0")
    assert (code, err.count("\n"), expected in err) == (2, 1, True), err
    assert not job.has_started()


@pytest.mark.parametrize(
    "arguments",
    [
        ("status", "../x"),
        ("reset", "a/b", "0"),
        ("drain", "j", "0", "-n", "../x"),
        ("regions", "-n", "a/b"),
        ("regions", "a,b=c"),
        ("operator", "--job", "../x"),
        ("operator", "--job", "j", "--lease", "inf"),
        ("operator", "--job", "j", "--lease", "nan"),
    ],
)
def test_invalid_names_are_rejected_before_any_request(
    api: KubeApi, capsys: pytest.CaptureFixture[str], arguments: tuple[str, ...]
) -> None:
    code, _, err = run(capsys, *arguments)
    assert code == 2
    assert err.count("\n") == 1 and ("only" in err or "--lease" in err)


def test_drain_in_wrong_state_is_rejected(job: JobFixture, capsys: pytest.CaptureFixture[str]) -> None:
    job.apply()
    path = f"{api_paths.REGIONS.path('default')}/j-cr1/status"
    job.send("PATCH", path, {"status": {"state": "RESETTING"}}, "application/merge-patch+json")
    code, _, err = run(capsys, "drain", "j", "1")
    assert (code, err) == (1, "colocate: region 1 of j is RESETTING: it can only drain in state PROCESSING\n")


def test_submit_retries_after_conflicts(api: KubeApi, job: JobFixture, capsys: pytest.CaptureFixture[str]) -> None:
    write, seen = api.write, set[tuple[str, str]]()

    def conflicting_write(method: str, path: str, body: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        """Simulate another client that wins the race on each first write."""
        if (method, path) in seen or method not in ("POST", "PUT"):
            return write(method, path, body)
        seen.add((method, path))
        write(method, path, body)
        return 409, {"kind": "Status", "reason": "Conflict"}

    api.write = conflicting_write  # type: ignore[method-assign]
    code, _, err = run(capsys, "submit", "-f", str(job.file))
    assert (code, err) == (0, "")
    assert set(api.all(api_paths.REGIONS.path("default"))) == {"j-cr0", "j-cr1"}
