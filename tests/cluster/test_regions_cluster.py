"""Consistent regions on a real API server: resources, REST responses and metrics must agree at every stage."""

import contextlib
import json
import os
import subprocess
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from colocation_advisor.cli import main
from jobs.config import KubernetesSettings
from jobs.streams.regions import kubernetes_resources
from jobs.streams.regions.cli_client import list_regions
from jobs.streams.regions.kubernetes_resources import parse_region_resource
from jobs.streams.regions.metrics import GAUGES
from jobs.streams.regions.operator_deployer import OperatorManager
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import SourceError
from rules.regions.events import Notification
from rules.regions.model import RegionStatus, State
from testbed.fakes.fake_cluster import process_environment
from testbed.fakes.fake_pes import Behaviour
from testbed.fakes.region_jobs import MERGE, JobFixture, free_ports, free_udp_port, wait_for
from testbed.fakes.region_operators import ProcessOperator, simulated_pes

pytestmark = pytest.mark.cluster

CRDS = Path(__file__).parents[2] / "deploy" / "regions" / "crds.yaml"
DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
UNREACHABLE_ID = 2**53
#: Resource section and field behind each REST endpoint.
REST_FIELDS = {
    "state": ("status", "state"),
    "lastcompletedseqid": ("status", "lastCompletedSeqID"),
    "trigger": ("spec", "trigger"),
    "period": ("spec", "period"),
    "draintimeout": ("spec", "drainTimeout"),
    "resettimeout": ("spec", "resetTimeout"),
    "maxconsecutiveresetattempts": ("spec", "maxConsecutiveResetAttempts"),
}
#: Status field behind each column of `colocate streams regions`.
LIST_COLUMNS = {
    "state": "state",
    "healthy": "regionHealthy",
    "current_seq_id": "currentSeqID",
    "last_completed_seq_id": "lastCompletedSeqID",
    "reset_attempts": "currentResetAttempt",
    "max_reset_attempts": "currentMaxResetAttempts",
    "average_drain_ms": "avgDrainTimeMetric",
    "average_reset_ms": "avgResetTimeMetric",
}
MAX = "MAXIMUM_RESET_ATTEMPTS_REACHED"


@pytest.fixture(scope="module")
def crds(client: KubernetesClient) -> None:
    """Install the CRDs from deploy/ and wait until they are established."""
    for definition in yaml.safe_load_all(CRDS.read_text(encoding="utf-8")):
        try:
            client.send("POST", DEFINITIONS, json.dumps(definition).encode())
        except SourceError as error:
            assert error.reason == "status_409", error

    def established() -> bool:
        definitions = [json.loads(bytes(raw)) for raw in client.list(DEFINITIONS).items]
        conditions = [
            {item["type"]: item["status"] for item in definition["status"].get("conditions") or ()}
            for definition in definitions
            if definition["metadata"]["name"].startswith("streams")
        ]
        return len(conditions) == 4 and all(item.get("Established") == "True" for item in conditions)

    wait_for(established, what="the definitions being established")
    time.sleep(1.0)  # the paths are served a moment later


def colocate(kubeconfig: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the command in this process."""
    with process_environment(Path.cwd(), {**os.environ, "KUBECONFIG": str(kubeconfig)}) as (stdout, stderr):
        code = main(arguments)
    return subprocess.CompletedProcess(arguments, code, stdout.getvalue(), stderr.getvalue())


def expected_notification(status: RegionStatus) -> Notification | None:
    """Return the last notification expected in this status, assuming no blocking checkpoints."""
    if status.state is State.DRAINING:
        return Notification("triggerDrain", f"seqId={status.current_seq_id}")
    if status.state is State.RESETTING:
        attempt = status.current_reset_attempt - 1
        return Notification("triggerReset", f"seqId={status.last_completed_seq_id};resetAttempt={attempt}")
    if status.state is State.MAXIMUM_RESET_ATTEMPTS_REACHED:
        return Notification("resetFailed", f"seqId={status.last_completed_seq_id}")
    if status.state is State.PROCESSING and status.last_completed_drain + status.last_completed_reset > -2:
        resumed = f"seqId={status.current_seq_id};retId={status.to_retire_seq_id};pendCkpt=0"
        return Notification("resumeSubmission", resumed)
    return None


def differences(job: JobFixture, operator: ProcessOperator, index: int) -> list[str] | None:
    """Compare REST responses, the list and the metrics with the resource. Return None if it changed meanwhile."""
    before = job.resource(index)
    metrics = operator.metrics()
    responses = {what: operator.request("GET", f"region/{index}/{what}") for what in REST_FIELDS}
    notifications = {pe: operator.request("GET", f"pe/{pe}/region/{index}") for pe in before["spec"]["pesInRegion"]}
    [listed] = [row for row in list_regions(job.client, job.namespace, job.name) if row["region"] == index]
    if job.resource(index) != before:
        return None
    status = parse_region_resource(json.dumps(before).encode()).region.status
    notification = expected_notification(status)
    results = [
        *((what, responses[what], (200, before[part].get(name))) for what, (part, name) in REST_FIELDS.items()),
        *((column, listed[column], before["status"][name]) for column, name in LIST_COLUMNS.items()),
        *((name, metrics[name, f"ConsistentRegion_{index}"], value(status)) for name, _, value in GAUGES),
    ]
    for pe, (code, body) in notifications.items():
        wanted = (200, notification._asdict()) if notification else (404, body)
        results.append((f"notification of PE {pe}", (code, body), wanted))
    return [f"{what}: {one}, not {other}" for what, one, other in results if one != other]


def assert_consistent(job: JobFixture, operator: ProcessOperator, *states: str) -> None:
    """Wait until all views of each region agree, and check that the regions are in `states`."""
    for number, item in enumerate(job.regions):
        index = item["regionIndex"]
        until = time.monotonic() + 60
        while (results := differences(job, operator, index)) != []:
            assert time.monotonic() < until, results or "the region never stops changing"
        if states:
            assert job.status(index)["state"] == states[number]


def wait_for_drain_after(job: JobFixture, index: int, seq: int) -> None:
    """Wait until a later drain than `seq` is completed."""
    wait_for(lambda: job.status(index).get("lastCompletedSeqID", 0) > seq, 120, f"a drain after {seq}")


@pytest.fixture
def job(crds: None, client: KubernetesClient, tmp_path: Path) -> Iterator[JobFixture]:
    common = {"trigger": "periodic", "drainTimeout": 120, "period": 0.4}
    regions: list[dict[str, Any]] = [
        {"regionIndex": 0, "pesInRegion": [0, 1, 2], "resetTimeout": 120, **common},
        {"regionIndex": 1, "pesInRegion": [2, 3], "resetTimeout": 2, "maxConsecutiveResetAttempts": 2, **common},
    ]
    created = JobFixture(client, f"job{uuid.uuid4().hex[:6]}", regions, tmp_path)
    yield created
    for pe in created.pes:
        for path in (f"{created.pod_path(pe)}?gracePeriodSeconds=0", created.element_path(pe)):
            with contextlib.suppress(SourceError):
                client.send("DELETE", path)
    for path in (
        *(f"{api_paths.REGIONS.path('default')}/{created.name}-cr{index}" for index in (0, 1)),
        f"{api_paths.REGION_OPERATORS.path('default')}/{kubernetes_resources.operator_name(created.name)}",
        f"{api_paths.STREAM_JOBS.path('default')}/{created.name}",
    ):
        client.send("DELETE", path)


def test_region_lifecycle(kubeconfig: Path, job: JobFixture, tmp_path: Path) -> None:
    for _ in range(2):
        submitted = colocate(kubeconfig, "streams", "submit", "-f", str(job.file))
        assert submitted.returncode == 0, submitted.stderr
        assert [job.resource(index)["metadata"]["generation"] for index in (0, 1)] == [1, 1]
    port = free_udp_port()
    refusing, allowed = False, {0: 0, 1: 0}
    behaviour = Behaviour(
        poll=1.0,
        ignores=lambda pe, message: refusing and pe == 3 and message.type == "triggerReset",
        pauses=lambda region, seq: seq > allowed[region],
    )
    operator = ProcessOperator(kubeconfig, job, port, free_ports(), tmp_path / "operator.log")
    try:
        with simulated_pes(job, operator, port, behaviour) as (simulator, loop):
            # the operator starts before the PEs
            for index in (0, 1):
                job.wait(index, seconds=60, state="STARTED")
            wait_for(operator.is_listening, 60, "the operator's interfaces")
            assert_consistent(job, operator, "STARTED", "STARTED")
            # ten drains, each checked while it is paused and again after it completes
            job.run_pes()
            for seq in range(1, 11):
                for index in (0, 1):
                    job.wait(index, seconds=60, state="DRAINING", currentSeqID=seq, lastCompletedSeqID=seq - 1)
                assert_consistent(job, operator, "DRAINING", "DRAINING")
                for index in (0, 1):
                    allowed[index] = seq
                for index in (0, 1):
                    job.wait(index, seconds=60, lastCompletedSeqID=seq, lastCompletedDrain=seq)
                assert_consistent(job, operator)
            for index in (0, 1):
                assert job.status(index)["currentResetAttempt"] == 0
                assert len(job.status(index)["recentDrains"]) == 10
            # a PE crashes, is launched again, and its regions are reset
            loop.run(simulator.crash(2))
            job.connect(2, "None")
            for index in (0, 1):
                job.wait(index, state="UNHEALTHY", regionHealthy=False)
            assert_consistent(job, operator, "UNHEALTHY", "UNHEALTHY")
            assert operator.request("GET", "pe/0")[0] == 404
            allowed[0], allowed[1] = -1, UNREACHABLE_ID
            job.relaunch(2)
            loop.run(simulator.start([2]))
            job.connect(2, "Full")
            job.phase(2, "Running")
            job.wait(0, seconds=60, state="RESETTING", currentResetAttempt=1, cleanStart=False)
            wait_for_drain_after(job, 1, 10)
            assert_consistent(job, operator)
            allowed[0] = UNREACHABLE_ID
            for index in (0, 1):
                wait_for_drain_after(job, index, 10)
                status = job.status(index)
                assert status["lastCompletedReset"] == 10
                assert status["cleanStart"] is False
            notified = {message.type for _, message in simulator.pes[2].notifications}
            assert {"triggerReset", "resumeSubmission"} <= notified
            assert_consistent(job, operator)
            # PE 3 ignores resets until no attempts remain
            refusing = True
            job.connect(3, "Partial")
            job.wait(1, state="UNHEALTHY")
            job.connect(3, "Full")
            exhausted = job.wait(1, state=MAX, currentResetAttempt=2)
            assert exhausted["currentMaxResetAttempts"] == 2
            failed = Notification("resetFailed", f"seqId={exhausted['lastCompletedSeqID']}")
            wait_for(lambda: simulator.pes[3].latest.get(1) == failed, what="resetFailed at the PE")
            assert operator.request("GET", "pe/3/region/1") == (200, failed._asdict())
            assert_consistent(job, operator)
            # a forced reset
            refusing = False
            unforced = colocate(kubeconfig, "streams", "reset", job.name, "1", "--url", operator.url)
            assert unforced.returncode == 1
            assert job.status(1)["state"] == MAX
            forced = colocate(kubeconfig, "streams", "reset", job.name, "1", "--force", "--url", operator.url)
            assert forced.returncode == 0, forced.stderr
            last = exhausted["lastCompletedSeqID"]
            wait_for_drain_after(job, 1, last)
            assert job.status(1)["currentMaxResetAttempts"] == 2
            assert_consistent(job, operator)
            # the operator is killed and starts again
            operator.kill()
            time.sleep(0.5)  # a write that was under way is done by then
            before = [job.status(index) for index in (0, 1)]
            allowed[0] = -1
            operator.start()
            job.wait(0, seconds=60, state="RESETTING", lastCompletedSeqID=before[0]["lastCompletedSeqID"])
            wait_for_drain_after(job, 1, before[1]["lastCompletedSeqID"])
            assert_consistent(job, operator)
            allowed[0] = UNREACHABLE_ID
            for index in (0, 1):
                last = before[index]["lastCompletedSeqID"]
                wait_for_drain_after(job, index, last)
                status = job.status(index)
                assert status["lastCompletedReset"] == last
                assert status["lastCompletedSeqID"] > before[index]["currentSeqID"]
            assert_consistent(job, operator)
            listed = colocate(kubeconfig, "streams", "regions", job.name, "-o", "json")
            assert [row["region"] for row in json.loads(listed.stdout)] == [0, 1]
            drained = colocate(kubeconfig, "streams", "drain", job.name, "0", "--url", operator.url)
            assert (drained.returncode, "periodic" in drained.stderr) == (1, True)
        assert operator.stop() == 0
    finally:
        if operator.process.poll() is None:
            operator.kill()


def test_operator_deployments_follow_their_resources(
    crds: None, kubeconfig: Path, client: KubernetesClient, tmp_path: Path
) -> None:
    regions = [{"regionIndex": 0, "pesInRegion": [0], "trigger": "periodic", "period": 5}]
    job = JobFixture(client, f"job{uuid.uuid4().hex[:6]}", regions, tmp_path)
    managing = OperatorManager(
        "c1", KubernetesSettings(kubeconfig=kubeconfig), "default", "registry.example/colocation-advisor:0.1"
    )
    created = (
        f"{api_paths.DEPLOYMENTS.path('default')}/{kubernetes_resources.operator_name(job.name)}",
        f"{api_paths.SERVICES.path('default')}/{kubernetes_resources.service_name(job.name)}",
    )

    def exists() -> list[bool]:
        results = []
        for path in created:
            try:
                client.get(path)
                results.append(True)
            except SourceError as error:
                assert error.reason == "status_404", error
                results.append(False)
        return results

    managing.start()
    try:
        job.apply()
        wait_for(lambda: exists() == [True, True], what="the Deployment and the Service")
        deployment, service = (json.loads(client.get(path)) for path in created)
        assert service["spec"]["clusterIP"] == "None"
        path = f"{api_paths.REGION_OPERATORS.path('default')}/{kubernetes_resources.operator_name(job.name)}"
        job.send("PATCH", path, {"spec": {"logLevel": "debug"}}, MERGE)

        def generation() -> int:
            return int(json.loads(client.get(created[0]))["metadata"]["generation"])

        wait_for(lambda: generation() == 2, what="the changed Deployment")
        assert json.loads(client.get(created[1]))["metadata"]["uid"] == service["metadata"]["uid"]
        assert json.loads(client.get(created[0]))["metadata"]["uid"] == deployment["metadata"]["uid"]
        client.send("DELETE", path)
        wait_for(lambda: exists() == [False, False], what="their removal")
    finally:
        managing.close()
        for path in (
            f"{api_paths.REGIONS.path('default')}/{job.name}-cr0",
            f"{api_paths.STREAM_JOBS.path('default')}/{job.name}",
        ):
            client.send("DELETE", path)


def test_crd_schema_rejects_invalid_specs(crds: None, client: KubernetesClient) -> None:
    spec = {"regionIndex": 0, "pesInRegion": [0], "trigger": "periodic", "period": 5}
    for change in (
        {"trigger": "sometimes"},
        {"pesInRegion": []},
        {"maxConsecutiveResetAttempts": 0},
        {"period": "5"},
    ):
        body = {
            "apiVersion": "streams.ibm.com/v1",
            "kind": "ConsistentRegion",
            "metadata": {"name": "refused"},
            "spec": {**spec, **change},
        }
        with pytest.raises(SourceError, match="status 422"):
            client.send("POST", api_paths.REGIONS.path("default"), json.dumps(body).encode())
