"""Operator Deployments and Services follow their ConsistentRegionOperator resources."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import kubernetes_validate
import pytest

from jobs.config import KubernetesSettings
from jobs.streams.regions import operator_deployer
from jobs.streams.regions.operator_deployer import OperatorManager
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import BadInput
from testbed.fakes.kube_api import KubeApi, serving
from testbed.fakes.region_jobs import JobFixture, wait_for

DEPLOYMENTS, SERVICES = (
    api_paths.DEPLOYMENTS.path("default"),
    api_paths.SERVICES.path("default"),
)
DEPLOYMENT, SERVICE = "j-consistent-region-operator", "streams-j-consistentregion-api"
PERIODIC = {"regionIndex": 0, "trigger": "periodic", "period": 5, "pesInRegion": [0]}


@pytest.fixture
def api() -> Iterator[KubeApi]:
    with serving() as api:
        yield api


@pytest.fixture
def job(api: KubeApi, tmp_path: Path) -> JobFixture:
    return JobFixture(KubernetesClient(kubeconfig=api.kubeconfig(tmp_path)), "j", [PERIODIC], tmp_path)


def start_manager(tmp_path: Path) -> OperatorManager:
    running = OperatorManager(
        "c1", KubernetesSettings(kubeconfig=tmp_path / "kubeconfig"), "default", "registry.example/colocation:1"
    )
    running.start()
    return running


def object_names(api: KubeApi) -> tuple[set[str], set[str]]:
    return set(api.all(DEPLOYMENTS)), set(api.all(SERVICES))


def test_objects_are_created_and_deleted_with_the_resource(api: KubeApi, job: JobFixture, tmp_path: Path) -> None:
    running = start_manager(tmp_path)
    try:
        job.apply()
        wait_for(lambda: object_names(api) == ({DEPLOYMENT}, {SERVICE}))
        service = api.get(f"{SERVICES}/{SERVICE}")
        assert service["spec"]["clusterIP"] == "None"
        assert [(port["name"], port["port"]) for port in service["spec"]["ports"]] == [
            ("sys-api", 10000),
            ("sys-metrics", 9696),
        ]
        deployment = api.get(f"{DEPLOYMENTS}/{DEPLOYMENT}")
        assert deployment["spec"]["replicas"] == 1
        [container] = deployment["spec"]["template"]["spec"]["containers"]
        assert container["image"] == "registry.example/colocation:1"
        environment = {variable["name"]: variable.get("value") for variable in container["env"]}
        assert environment["STREAMS_JOB_NAME"] == "j"
        assert environment["NUM_CONSISTENT_REGIONS"] == "1"
        assert (
            environment["STREAMS_JOB_ID"] == api.get(f"{api_paths.STREAM_JOBS.path('default')}/j")["metadata"]["uid"]
        )
        assert {"STREAMS_LOG_LEVEL", "MY_POD_NAMESPACE", "STREAMS_GENERATION_ID"} <= set(environment)
        assert deployment["metadata"]["ownerReferences"][0]["kind"] == "ConsistentRegionOperator"
        api.delete(f"{api_paths.REGION_OPERATORS.path('default')}/{DEPLOYMENT}")
        wait_for(lambda: object_names(api) == (set(), set()))
    finally:
        running.close()


def test_changed_resource_updates_only_the_deployment(api: KubeApi, job: JobFixture, tmp_path: Path) -> None:
    job.apply()
    running = start_manager(tmp_path)
    try:
        wait_for(lambda: object_names(api) == ({DEPLOYMENT}, {SERVICE}))
        version = api.get(f"{SERVICES}/{SERVICE}")["metadata"]["resourceVersion"]
        operator = api.get(f"{api_paths.REGION_OPERATORS.path('default')}/{DEPLOYMENT}")
        operator["spec"] |= {"imagePullSecret": "registry", "logLevel": "debug"}
        api.put(api_paths.REGION_OPERATORS.path("default"), operator)

        def pod() -> dict[str, Any]:
            spec: dict[str, Any] = api.get(f"{DEPLOYMENTS}/{DEPLOYMENT}")["spec"]["template"]["spec"]
            return spec

        wait_for(lambda: pod().get("imagePullSecrets") == [{"name": "registry"}])
        assert {"name": "STREAMS_LOG_LEVEL", "value": "debug"} in pod()["containers"][0]["env"]
        assert api.get(f"{SERVICES}/{SERVICE}")["metadata"]["resourceVersion"] == version
    finally:
        running.close()


def test_orphans_are_deleted_and_unmanaged_objects_are_kept(api: KubeApi, job: JobFixture, tmp_path: Path) -> None:
    ours = {
        "metadata": {"name": "old-consistent-region-operator", "labels": dict(operator_deployer.MANAGED_LABELS)},
        "spec": {},
    }
    api.put(DEPLOYMENTS, ours)
    api.put(SERVICES, {"metadata": {"name": SERVICE, "labels": {"mine": "yes"}}, "spec": {"kept": True}})
    job.apply()
    running = start_manager(tmp_path)
    try:
        wait_for(lambda: set(api.all(DEPLOYMENTS)) == {DEPLOYMENT})
        assert api.get(f"{SERVICES}/{SERVICE}")["spec"] == {"kept": True}
    finally:
        running.close()


def test_rejected_operator_does_not_block_others(api: KubeApi, job: JobFixture, tmp_path: Path) -> None:
    rejected = "a-consistent-region-operator"
    meta = {"name": rejected, "namespace": "default", "uid": "a"}
    api.put(api_paths.REGION_OPERATORS.path("default"), {"metadata": meta, "spec": {"jobName": "a", "numRegions": 1}})
    api.fault = lambda method, path: 403 if "streams-a-" in path or rejected in path else None
    job.apply()
    api.put(DEPLOYMENTS, {"metadata": {"name": "old", "labels": dict(operator_deployer.MANAGED_LABELS)}, "spec": {}})
    running = start_manager(tmp_path)
    try:
        wait_for(lambda: {DEPLOYMENT} <= set(api.all(DEPLOYMENTS)) and "old" not in api.all(DEPLOYMENTS))
        assert SERVICE in api.all(SERVICES)
    finally:
        running.close()


@pytest.mark.parametrize(("name", "job"), [("another", "j"), ("x", "a/b"), ("x", "a" * 35)])
def test_invalid_operator_resource_is_rejected(name: str, job: str) -> None:
    with pytest.raises(BadInput, match=f"ConsistentRegionOperator {name}: "):
        operator_deployer.parse_operator_spec({"metadata": {"name": name}, "spec": {"jobName": job, "numRegions": 1}})


def test_the_objects_are_valid_without_unknown_fields() -> None:
    operator_spec = operator_deployer.OperatorSpec(
        name="x",
        namespace="default",
        uid="u",
        job="j",
        job_id="job-uid",
        generation="3",
        regions=2,
        log_level="info",
        pull_policy="Always",
        pull_secret="secret",
    )
    for body in (
        operator_deployer.build_deployment(operator_spec, "image"),
        operator_deployer.build_service(operator_spec),
    ):
        kubernetes_validate.validate(body, "1.31", strict=True)
