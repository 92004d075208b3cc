"""Applying intents to manifests, against the worked cases: what changes, what stays, and conflicts."""

import copy
from typing import Any

import kubernetes_validate
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline.records import POD_TEMPLATE_PATHS
from rules.hpa import manifest_mutation, resource_quantities
from rules.hpa.manifest_mutation import mutate_manifests
from rules.hpa.model import PodConsumer
from rules.hpa.requirement_merging import ConsumerRequirement, MergedWorkload
from rules.hpa.resource_quantities import Contradiction
from tests.support.requirements.intents import allocatable, consumer, label

API = {"CronJob": "batch/v1", "Job": "batch/v1", "Pod": "v1", "ReplicationController": "v1"}


def manifest(kind: str = "Deployment", name: str = "web", *containers: dict[str, Any], **spec: Any) -> dict[str, Any]:
    """Build an object with these containers (by default one named main) and further pod spec fields."""
    pod = {"containers": list(containers) or [{"name": "main", "image": "x"}], **spec}
    labels = {"app": name}
    if kind == "Pod":
        return {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, "spec": pod}
    template = {"metadata": {"labels": labels}, "spec": pod}
    inner: dict[str, Any] = {"template": template}
    if kind in ("Job", "CronJob"):
        pod["restartPolicy"] = "Never"
    elif kind != "ReplicationController":
        inner["selector"] = {"matchLabels": labels}
    if kind == "StatefulSet":
        inner["serviceName"] = name
    if kind == "CronJob":
        inner = {"schedule": "@daily", "jobTemplate": {"spec": inner}}
    return {"apiVersion": API.get(kind, "apps/v1"), "kind": kind, "metadata": {"name": name}, "spec": inner}


def pod_of(document: dict[str, Any]) -> dict[str, Any]:
    current: Any = document
    for step in (*POD_TEMPLATE_PATHS.get(document["kind"], ()), "spec"):
        current = current[step]
    return dict(current)


def grant_all(load: MergedWorkload) -> tuple[ConsumerRequirement, ...]:
    return load.optional


def grant_none(load: MergedWorkload) -> tuple[ConsumerRequirement, ...]:
    return ()


def applied(document: dict[str, Any], *consumers: PodConsumer, chosen: Any = grant_none) -> dict[str, Any]:
    """Apply the consumers to one manifest and return its pod spec."""
    [changed] = mutate_manifests([document], consumers, "A", chosen).manifests
    return pod_of(changed)


def main_resources(pod: dict[str, Any]) -> dict[str, Any]:
    """Return the first container's resources in millicores, bytes or items."""
    return {
        side: {
            name: resource_quantities.parse_manifest_quantity(name, amount, name) for name, amount in stated.items()
        }
        for side, stated in pod["containers"][0]["resources"].items()
    }


FWALL = (
    allocatable("cpu", 4, 4),
    allocatable("memory", 1000, 1000, units="MB"),
    {"mandatory": False, "weight": 9, "allocatable": True, "name": "nvidia.com/gpu", "limits": 1},
)


@pytest.mark.parametrize("has_gpu", [True, False])
def test_case_1_optional_requirement_is_written_only_if_granted(has_gpu: bool) -> None:
    pod = applied(manifest(), consumer(*FWALL), chosen=grant_all if has_gpu else grant_none)
    gpu = {"nvidia.com/gpu": 1} if has_gpu else {}
    both = {"cpu": 4000, "memory": 10**9, **gpu}
    assert main_resources(pod) == {"requests": both, "limits": both}
    assert gets_exclusive_cores(pod, "main")


@pytest.mark.parametrize("amount", ["500m", 0.5, "0.5", "0.50"])
def test_case_4_a_fraction_of_a_core(amount: object) -> None:
    assert main_resources(applied(manifest(), consumer(allocatable("cpu", amount)))) == {"requests": {"cpu": 500}}


@pytest.mark.parametrize(
    ("amount", "units", "bytes_"),
    [
        (1000, "MB", 1_000_000_000),
        (1000, None, 1_000_000_000),
        (1000, "Mi", 1_048_576_000),
        (1000, "MiB", 1_048_576_000),
        (1, "k", 1000),
        (1, "kB", 1000),
        (1, "Ki", 1024),
        (1.5, "GB", 1_500_000_000),
        (1.5, "Gi", 1_610_612_736),
        (2, "T", 2 * 10**12),
        ("1e9", None, 1_000_000_000),
        ("1000M", None, 1_000_000_000),
        ("4", None, 4_000_000),
        ("128974848000m", None, 128_974_848),
    ],
)
def test_case_5_units_of_memory(amount: object, units: str | None, bytes_: int) -> None:
    more = {"units": units} if units else {}
    assert main_resources(applied(manifest(), consumer(allocatable("memory", amount, **more))))["requests"] == {
        "memory": bytes_
    }


def test_case_6_limit_implies_request_and_replaces_the_existing_one() -> None:
    chart = manifest("Deployment", "web", {"name": "main", "resources": {"requests": {"cpu": 3}}})
    pod = applied(chart, consumer(allocatable("cpu", limits=2)))
    assert main_resources(pod) == {"requests": {"cpu": 2000}, "limits": {"cpu": 2000}}


def test_case_7_label_becomes_a_string_node_selector() -> None:
    key = "feature.node.kubernetes.io/cpu-cpuid.AVX512F"
    pod = applied(manifest(nodeSelector={"zone": "z1"}), consumer(label(key, "true"), container=None))
    assert pod["nodeSelector"] == {"zone": "z1", key: "true"}


@pytest.mark.parametrize(("requests", "limits"), [(None, 1), (1, None), (1, 1)])
def test_case_17_extended_resources_set_request_and_limit(requests: object, limits: object) -> None:
    pod = applied(manifest(), consumer(allocatable("nvidia.com/gpu", requests, limits)))
    assert main_resources(pod) == {"requests": {"nvidia.com/gpu": 1}, "limits": {"nvidia.com/gpu": 1}}


def test_case_17_huge_pages_need_a_cpu_or_memory_request() -> None:
    pages = allocatable("hugepages-2Mi", "4Mi")
    [warning] = mutate_manifests([manifest()], [consumer(pages)], "A", grant_none).warnings
    assert "huge pages need a request of cpu or memory" in warning
    assert (
        mutate_manifests([manifest()], [consumer(pages, allocatable("memory", 100))], "A", grant_none).warnings == ()
    )


@pytest.mark.parametrize("kind", ["Pod", *POD_TEMPLATE_PATHS])
def test_case_18_pod_template_of_each_kind_is_changed(kind: str) -> None:
    sidecar = {"name": "side", "image": "y", "resources": {"requests": {"cpu": "10m"}}, "env": [{"name": "A"}]}
    target = {"name": "core", "image": "x", "resources": {"requests": {"cpu": 1, "memory": "2Gi"}}}
    before = manifest(kind, "core-fwall", target, sidecar, hostname="kept")
    original = copy.deepcopy(before)
    owner = consumer(allocatable("cpu", 4, 4), kind=kind, object="core-fwall", container="core")
    [after] = mutate_manifests([before], [owner], "A", grant_none).manifests
    assert before == original
    pod = pod_of(after)
    assert pod["containers"][0]["resources"] == {"requests": {"cpu": "4", "memory": "2Gi"}, "limits": {"cpu": "4"}}
    assert pod["containers"][1] == sidecar
    assert {**after, "spec": None} == {**before, "spec": None} and pod["hostname"] == "kept"
    assert mutate_manifests([after], [owner], "A", grant_none).manifests == (after,)
    kubernetes_validate.validate(after, "1.31", strict=True)


def test_shared_objects_are_not_changed() -> None:
    """Objects are shared as with YAML aliases: requests between containers, and a template between Deployments."""
    shared = {"requests": {"memory": "1Gi"}}
    web = manifest("Deployment", "web", {"name": "main", "resources": shared}, {"name": "side", "resources": shared})
    other = {**web, "metadata": {"name": "other"}}
    owner = consumer(allocatable("cpu", 4, 4), label("fast", "yes"))
    [one, another] = mutate_manifests([web, other], [owner], "A", grant_none).manifests
    resources = [container["resources"] for container in pod_of(one)["containers"]]
    assert resources == [{"requests": {"memory": "1Gi", "cpu": "4"}, "limits": {"cpu": "4"}}, shared]
    assert pod_of(one)["nodeSelector"] == {"fast": "yes"}
    assert another == other
    assert shared == {"requests": {"memory": "1Gi"}}


def test_case_18_lists_and_several_documents_are_searched() -> None:
    documents = [manifest("Service", "web"), {"kind": "List", "items": [manifest(), manifest("Job", "batch")]}]
    owner = (consumer(allocatable("cpu", 1)), consumer(allocatable("cpu", 2), kind="Job", object="batch", name="c2"))
    service, listed = mutate_manifests(documents, owner, "A", grant_none).manifests
    assert service == documents[0]
    assert [main_resources(pod_of(item))["requests"]["cpu"] for item in listed["items"]] == [1000, 2000]


INITIAL = {"initContainers": [{"name": "setup", "image": "x"}]}


@pytest.mark.parametrize(
    ("document", "owner", "expected"),
    [
        (
            manifest(),
            consumer(allocatable("cpu", 1), container="mian"),
            "no container 'mian'; the containers are main",
        ),
        (manifest(**INITIAL), consumer(allocatable("cpu", 1), container="setup"), "'setup' is an init container"),
        (manifest("StatefulSet"), consumer(allocatable("cpu", 1)), "Deployment web of application app for cluster A"),
        (manifest("Service"), consumer(allocatable("cpu", 1), kind="Service"), "kind Service is not supported"),
        (
            manifest(nodeSelector={"a": "x"}),
            consumer(label("a", "y")),
            "nodeSelector a is 'x' but an intent requires 'y'",
        ),
        (
            manifest("Deployment", "web", {"name": "main", "resources": {"limits": {"cpu": "1500m"}}}),
            consumer(allocatable("cpu", 2)),
            "resources.limits.cpu 1500m is less than the request of 2",
        ),
    ],
)
def test_case_19_a_conflict_changes_nothing_at_all(
    document: dict[str, Any], owner: PodConsumer, expected: str
) -> None:
    other = manifest("Job", "batch")
    documents = [other, document]
    before = copy.deepcopy(documents)
    with pytest.raises(Contradiction, match=expected.replace("(", r"\(")):
        mutate_manifests(
            documents, [consumer(allocatable("cpu", 1), kind="Job", object="batch"), owner], "A", grant_none
        )
    assert documents == before


def test_case_19_a_required_affinity_that_forbids_the_label_is_a_conflict() -> None:
    def terms(operator: str, *values: str) -> dict[str, Any]:
        expression = {"key": "gpu", "operator": operator, **({"values": list(values)} if values else {})}
        required = {"nodeSelectorTerms": [{"matchExpressions": [expression]}]}
        return {"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}}}

    owner = consumer(label("gpu", "yes"))
    for operator, values in (("NotIn", ("yes",)), ("In", ("no",)), ("DoesNotExist", ())):
        with pytest.raises(Contradiction, match="required node affinity forbids gpu=yes"):
            applied(manifest(**terms(operator, *values)), owner)
    for operator, values in (("In", ("yes", "no")), ("Exists", ()), ("NotIn", ("no",))):
        assert applied(manifest(**terms(operator, *values)), owner)["nodeSelector"] == {"gpu": "yes"}


GUARANTEED = (allocatable("cpu", 4, 4), allocatable("memory", 1000, 1000))


@pytest.mark.parametrize(
    ("needs", "sidecar", "warned"),
    [
        (GUARANTEED, None, []),
        (GUARANTEED, {"name": "side", "image": "y"}, ["exclusive cores not granted"]),
        (GUARANTEED[:1], None, ["exclusive cores not granted"]),
        ((allocatable("cpu", 1.5, 1.5), GUARANTEED[1]), None, ["shared pool"]),
        ((allocatable("cpu", 1, 2), GUARANTEED[1]), None, []),
    ],
)
def test_case_21_exclusive_cores(needs: Any, sidecar: dict[str, Any] | None, warned: list[str]) -> None:
    containers = [{"name": "main", "image": "x"}, *([sidecar] if sidecar else [])]
    result = mutate_manifests([manifest("Deployment", "web", *containers)], [consumer(*needs)], "A", grant_none)
    assert [expected for expected in warned if not any(expected in warning for warning in result.warnings)] == []
    assert len(result.warnings) == len(warned)
    assert gets_exclusive_cores(pod_of(result.manifests[0]), "main") is (needs is GUARANTEED and sidecar is None)


def test_case_22_17_intents_of_one_object_are_merged() -> None:
    """The largest request and the smallest limit apply. Incompatible requirements are a conflict."""
    one, other = consumer(allocatable("cpu", 1, 4)), consumer(allocatable("cpu", 2, 3), name="c2")
    assert main_resources(applied(manifest(), one, other)) == {"requests": {"cpu": 2000}, "limits": {"cpu": 3000}}
    with pytest.raises(Contradiction, match="exceeds the limit of another"):
        applied(manifest(), consumer(allocatable("cpu", 4, 4)), other)
    with pytest.raises(Contradiction, match="a must be 'x', but requirement r0 needs 'y'"):
        applied(manifest(), consumer(label("a", "x")), consumer(label("a", "y"), name="c2"))


def test_warns_if_the_manifest_has_more_replicas_than_the_consumer() -> None:
    document = manifest()
    document["spec"]["replicas"] = 3
    [warning] = mutate_manifests([document], [consumer(allocatable("cpu", 1))], "A", grant_none).warnings
    assert "has 3 replicas" in warning
    assert mutate_manifests([document], [consumer(allocatable("cpu", 1), replicas=3)], "A", grant_none).warnings == ()


_CPU = st.integers(1, 8000)
_SPECS = st.one_of(
    st.builds(lambda least, more: allocatable("cpu", f"{least}m", f"{least + more}m"), _CPU, _CPU),
    st.builds(
        lambda amount, unit: allocatable("memory", amount, units=unit), _CPU, st.sampled_from(["MB", "Mi", "k"])
    ),
    st.builds(lambda amount: allocatable("nvidia.com/gpu", limits=amount), st.integers(1, 8)),
    st.builds(lambda key, value: label(key, value), st.sampled_from("ab"), st.sampled_from("xy")),
)
_RESOURCES = st.fixed_dictionaries(
    {}, optional={
        "requests": st.dictionaries(st.sampled_from(["cpu", "memory"]), st.sampled_from(["1", "500m", "2Gi"])),
        "limits": st.dictionaries(st.sampled_from(["cpu", "memory"]), st.sampled_from(["9", "9000m", "1e9"])),
    }
)  # fmt: skip


@pytest.mark.slow
@settings(max_examples=50, deadline=None)
@given(st.lists(_SPECS, min_size=1, max_size=4), _RESOURCES, st.sampled_from(["Deployment", "CronJob", "Pod"]))
def test_mutation_is_idempotent_and_changes_nothing_else(
    specs: list[dict[str, Any]], resources: dict[str, Any], kind: str
) -> None:
    side = {"name": "side", "image": "y", "resources": copy.deepcopy(resources)}
    document = manifest(kind, "web", {"name": "main", "image": "x", "resources": resources}, side, hostname="h")
    owner = [consumer(*specs, kind=kind)]
    try:
        once = mutate_manifests([document], owner, "A", grant_all)
    except Contradiction:
        return
    assert mutate_manifests(once.manifests, owner, "A", grant_all).manifests == once.manifests
    before, after = pod_of(document), pod_of(once.manifests[0])
    assert after["containers"][1] == side
    for pod in (before, after):
        pod.pop("nodeSelector", None)
        pod["containers"] = [{**pod["containers"][0], "resources": None}]
    assert before == after


def gets_exclusive_cores(spec, name):
    """Return whether the kubelet's static CPU manager policy would give a container exclusive cores."""
    [container] = (container for container in spec["containers"] if container["name"] == name)
    millicores = manifest_mutation.container_resources(container, "requests").get("cpu", 0)
    return manifest_mutation._is_guaranteed(spec) and millicores > 0 and millicores % 1000 == 0
