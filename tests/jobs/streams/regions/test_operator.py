"""Run the operator against a fake API server, with simulated PEs that use UDP and REST."""

import socket
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from jobs.streams.regions import kubernetes_resources
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from rules.regions.events import Notification
from testbed.fakes.fake_pes import Behaviour, Faults
from testbed.fakes.kube_api import KubeApi, serving
from testbed.fakes.region_jobs import JobFixture, StatusRecorder, free_ports, free_udp_port, wait_for
from testbed.fakes.region_operators import ForkedOperator, ThreadOperator, simulated_pes

QUICK = {"period": 0.05, "drainTimeout": 10, "resetTimeout": 10, "trigger": "periodic"}


@pytest.fixture
def api() -> Iterator[KubeApi]:
    with serving() as api:
        yield api


@pytest.fixture
def client(api: KubeApi, tmp_path: Path) -> KubernetesClient:
    return KubernetesClient(kubeconfig=api.kubeconfig(tmp_path))


def region(index: int = 0, pes: tuple[int, ...] = (0, 1), **more: Any) -> dict[str, Any]:
    return {"regionIndex": index, "pesInRegion": list(pes), **QUICK, **more}


def wait_for_drain(job: JobFixture, seq: int, index: int = 0, seconds: float = 30.0) -> None:
    wait_for(lambda: job.status(index).get("lastCompletedSeqID", 0) >= seq, seconds, what=f"drain {seq}")


def operator_threads() -> set[str]:
    """Return the names of the operator's threads in this process."""
    names = {"lease", "notifier", "reconciler", "web"}
    return {item.name for item in threading.enumerate() if item.name in names or "watch" in item.name}


def test_a_job_starts_clean_and_drains(client: KubernetesClient, tmp_path: Path) -> None:
    job, port = JobFixture(client, "j", [region()], tmp_path), free_udp_port()
    job.apply()
    job.apply()
    job.run_pes()
    operator = ThreadOperator(client, job, port).wait_until_listening()
    assert operator_threads() >= {"lease", "notifier", "reconciler", "web"}
    with simulated_pes(job, operator, port, Behaviour(blocking=frozenset({1}))) as (simulator, _):
        wait_for_drain(job, 5)
        assert all(pe.checkpoints[0] >= {1, 2, 3, 4, 5} for pe in simulator.pes.values())
        assert job.status()["currentResetAttempt"] == 0
        assert all(pe.datagrams for pe in simulator.pes.values())
    operator.stop()
    assert operator.exit_result is True
    assert (
        job.send("GET", f"{api_paths.LEASES.path('default')}/{kubernetes_resources.operator_name('j')}")["spec"][
            "holderIdentity"
        ]
        == ""
    )
    # Stopping releases the threads and ports as well as the lease.
    wait_for(lambda: not operator_threads(), what=f"the end of {operator_threads()}")
    for listened in operator.ports:
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", listened), timeout=5)


@pytest.mark.slow
def test_drains_complete_despite_lost_duplicated_and_late_datagrams(client: KubernetesClient, tmp_path: Path) -> None:
    job, port = (
        JobFixture(client, "j", [region(pes=(0, 1, 2, 3)), region(1, pes=(2, 3, 4))], tmp_path),
        free_udp_port(),
    )
    job.apply()
    job.run_pes()
    operator = ThreadOperator(client, job, port).wait_until_listening()
    behaviour = Behaviour(poll=0.2, faults=Faults(lost=0.2, doubled=0.2, delayed=0.2))
    with simulated_pes(job, operator, port, behaviour):
        for index in (0, 1):
            wait_for_drain(job, 15, index)
            assert job.status(index)["lastCompletedReset"] == -1
    operator.stop()


def test_polling_alone_is_enough(client: KubernetesClient, tmp_path: Path) -> None:
    job, port = JobFixture(client, "j", [region()], tmp_path), free_udp_port()
    job.apply()
    job.run_pes()
    operator = ThreadOperator(client, job, port).wait_until_listening()
    with simulated_pes(job, operator, port, Behaviour(poll=0.05, faults=Faults(lost=1.0))):
        wait_for_drain(job, 3)
    operator.stop()


def test_operator_driven_region_drains_on_request(client: KubernetesClient, tmp_path: Path) -> None:
    spec = region(trigger="operatorDriven", operatorsToTriggerMap={"Src": True})
    del spec["period"]
    job, port = JobFixture(client, "j", [spec], tmp_path), free_udp_port()
    job.apply()
    job.run_pes()
    operator = ThreadOperator(client, job, port).wait_until_listening()
    job.wait(state="PROCESSING")
    with simulated_pes(job, operator, port, Behaviour()) as (simulator, loop):
        assert loop.run(simulator.drain(0, "Src", 1)) == 204
        wait_for_drain(job, 1)
        wait_for(
            lambda: simulator.pes[0].latest.get(0) == Notification("resumeSubmission", "seqId=2;retId=0;pendCkpt=0")
        )
    operator.stop()


@pytest.mark.slow
def test_two_operators_do_not_both_act(client: KubernetesClient, tmp_path: Path) -> None:
    job, port = JobFixture(client, "j", [region()], tmp_path), free_udp_port()
    job.apply()
    first = ThreadOperator(client, job, port, identity="first").wait_until_listening()
    second = ThreadOperator(client, job, port, identity="second")
    job.run_pes()
    job.wait(state="DRAINING")
    assert not second.operator.listening.is_set()
    first.stop()
    second.wait_until_listening()
    with simulated_pes(job, second, port, Behaviour()):
        wait_for_drain(job, 2)
        assert job.status()["lastCompletedReset"] == 0
    second.stop()


def test_missing_operator_resource_fails_immediately(client: KubernetesClient, tmp_path: Path) -> None:
    job = JobFixture(client, "j", [region()], tmp_path)
    operator = ThreadOperator(client, job, free_udp_port())
    wait_for(lambda: operator.error is not None)
    assert "has no ConsistentRegionOperator" in str(operator.error)


@pytest.mark.slow
def test_killed_operator_resumes_without_reusing_ids(api: KubeApi, client: KubernetesClient, tmp_path: Path) -> None:
    job, port = JobFixture(client, "j", [region(maxConsecutiveResetAttempts=1000)], tmp_path), free_udp_port()
    job.apply()
    job.run_pes()
    writes = StatusRecorder(api, job)
    forked = ForkedOperator(tmp_path / "kubeconfig", job, port, free_ports())
    try:
        with simulated_pes(job, forked, port, Behaviour(poll=0.2)) as (simulator, _):
            for number in range(6):
                # Kill the operator during a status write, before it can notify the PEs.
                writes.kill_during_write(after=number, kill=forked.process.kill)
                wait_for(lambda: writes.killed, what="a kill")
                forked.process.join(10.0)
                last = job.status()["lastCompletedSeqID"]
                forked.start()
                wait_for_drain(job, last + 1)
            assert writes.statuses[0]
            assert writes.violations({0: [pe.checkpoints[0] for pe in simulator.pes.values()]}) == []
    finally:
        forked.kill()


@pytest.mark.slow
def test_startup_retries_until_api_server_responds(api: KubeApi, client: KubernetesClient, tmp_path: Path) -> None:
    job, port = JobFixture(client, "j", [region()], tmp_path), free_udp_port()
    job.apply()
    left = {"operators": 2, "status": 2}

    def failing(method: str, path: str) -> int | str | None:
        """Fail the first reads and writes with a 503 or a dropped connection."""
        what = "status" if path.endswith("/status") else "operators"
        if api_paths.REGION_OPERATORS.plural not in path or not left[what]:
            return None
        left[what] -= 1
        return 503 if left[what] else "drop"

    api.fault = failing
    operator = ThreadOperator(client, job, port).wait_until_listening()
    assert left == {"operators": 0, "status": 0}
    assert job.has_started()
    operator.stop()
    assert operator.exit_result is True


def test_startup_can_be_stopped_while_retrying(tmp_path: Path) -> None:
    with serving() as gone:
        client = KubernetesClient(kubeconfig=gone.kubeconfig(tmp_path))
        job = JobFixture(client, "j", [region()], tmp_path)
    operator = ThreadOperator(client, job, free_udp_port())
    operator.operator.listening.wait(0.5)
    assert operator.error is None
    operator.stop()
    assert operator.exit_result is True


def test_forbidden_startup_fails_immediately(api: KubeApi, client: KubernetesClient, tmp_path: Path) -> None:
    job = JobFixture(client, "j", [region()], tmp_path)
    job.apply()
    api.fault = lambda method, path: 403
    operator = ThreadOperator(client, job, free_udp_port())
    wait_for(lambda: operator.error is not None, what="the end")
    assert kubernetes_resources.operator_name("j") in str(operator.error)
    assert "403" in str(operator.error)


@pytest.mark.parametrize("fault", [503, "drop"])
@pytest.mark.slow
def test_api_server_outage_causes_no_reset_or_lost_checkpoint(
    api: KubeApi, client: KubernetesClient, tmp_path: Path, fault: int | str
) -> None:
    job, port = JobFixture(client, "j", [region()], tmp_path), free_udp_port()
    job.apply()
    job.run_pes()
    writes = StatusRecorder(api, job)
    operator = ThreadOperator(client, job, port).wait_until_listening()
    with simulated_pes(job, operator, port, Behaviour(poll=0.2)) as (simulator, _):
        wait_for_drain(job, 3)
        # Exempt the lease, which could otherwise expire on a busy machine.
        api.fault = lambda method, path: None if "/leases" in path else fault
        refused = len(api.log)
        wait_for(lambda: len([item for item in api.log[refused:] if item[0] == "PUT"]) >= 4, what="writes that fail")
        api.fault = lambda method, path: None
        last = job.status()["lastCompletedSeqID"]
        wait_for_drain(job, last + 3)
        assert job.status()["lastCompletedReset"] == -1
        assert writes.violations({0: [pe.checkpoints[0] for pe in simulator.pes.values()]}) == []
    operator.stop()
