"""Run the operator with the command and environment from its Deployment."""

import inspect
import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from colocation_advisor.cli.commands.regions import run_operator
from jobs.streams.regions import kubernetes_resources, operator_deployer
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from testbed.fakes.kube_api import serving
from testbed.fakes.region_jobs import JobFixture, free_ports, wait_for
from testbed.fakes.region_operators import OperatorClient


def test_container_ports_match_command_defaults() -> None:
    defaults = {name: item.default for name, item in inspect.signature(run_operator).parameters.items()}
    assert (
        (defaults["port"], defaults["metrics_port"])
        == (operator_deployer.REST_PORT, operator_deployer.METRICS_PORT)
        == (10000, 9696)
    )


@pytest.mark.slow
def test_container_command_starts_and_stops_on_sigterm(tmp_path: Path) -> None:
    with serving() as api:
        client = KubernetesClient(kubeconfig=api.kubeconfig(tmp_path))
        regions = [{"regionIndex": 0, "pesInRegion": [0, 1], "trigger": "periodic", "period": 60}]
        job = JobFixture(client, "j", regions, tmp_path, namespace="streams")
        job.apply()
        job.run_pes()
        resource = msgspec.json.decode(
            client.get(f"{api_paths.REGION_OPERATORS.path('streams')}/{kubernetes_resources.operator_name('j')}")
        )
        deployment = operator_deployer.build_deployment(
            operator_deployer.parse_operator_spec(resource), "registry.example/colocation-advisor:0.1"
        )
        [container] = deployment["spec"]["template"]["spec"]["containers"]
        fields = {"metadata.namespace": "streams", "metadata.name": "the-pod"}
        variables = {
            item["name"]: item["value"] if "value" in item else fields[item["valueFrom"]["fieldRef"]["fieldPath"]]
            for item in container["env"]
        }
        assert variables["NUM_CONSISTENT_REGIONS"] == "1"
        assert variables["STREAMS_JOB_ID"] == resource["spec"]["jobId"]
        assert variables["STREAMS_GENERATION_ID"] == "1"
        # Like an image, provide the command on PATH and no other environment variables.
        path = {"PATH": str(Path(sys.executable).parent), "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        operator = OperatorClient()
        operator.ports = free_ports()
        rest, metrics = map(str, operator.ports)
        with (tmp_path / "log").open("wb") as log:
            process = subprocess.Popen(
                [*container["command"], *("--host", "127.0.0.1", "--port", rest, "--metrics-port", metrics)],
                env={**path, **variables, "KUBECONFIG": str(tmp_path / "kubeconfig")},
                cwd=tmp_path,
                stderr=log,
            )
        try:
            wait_for(
                lambda: job.status().get("state") == "PROCESSING" or process.poll() is not None,
                60,
                "the region's start",
                every=0.1,
            )
            assert process.poll() is None, (tmp_path / "log").read_text()
            # The operator saves a state before it serves it.
            wait_for(lambda: operator.request("GET", "region/0/state") == (200, "PROCESSING"), 60, "the new state")
            assert operator.metrics()["state", "ConsistentRegion_0"] == 1
            lease = job.send("GET", f"{api_paths.LEASES.path('streams')}/{kubernetes_resources.operator_name('j')}")
            assert lease["spec"]["holderIdentity"] == "the-pod"
            process.terminate()
            assert process.wait(30) == 0
        finally:
            process.kill()
            process.wait(10)
