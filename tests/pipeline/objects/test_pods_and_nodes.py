"""Tests of parsing pods and nodes: missing fields, effective requests and node types."""

import copy
import hashlib
import json
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from pipeline import objects
from pipeline.errors import BadInput
from pipeline.records import Taint
from testbed.fakes.kube_objects import node as a_node
from testbed.fakes.kube_objects import pod as a_pod

GI = 2.0**30


def container(requests: Any = None, limits: Any = None, **more: Any) -> dict[str, Any]:
    return {"name": "c", "resources": {"requests": requests, "limits": limits}, **more}


def pod_with(**spec: Any) -> Any:
    return objects.pod_from_mapping({"metadata": {"name": "p", "namespace": "ns"}, "spec": spec})


class TestRequests:
    def test_containers_add_up(self) -> None:
        pod = pod_with(containers=[container({"cpu": "500m", "memory": "1Gi"}), container({"cpu": "1"})])
        assert pod.requests == {"cpu": 1.5, "memory": GI}

    def test_limit_is_default_request(self) -> None:
        pod = pod_with(containers=[container({"cpu": "1"}, {"cpu": "2", "memory": "1Gi"})])
        assert pod.requests == {"cpu": 1.0, "memory": GI}
        assert pod.limits == {"cpu": 2.0, "memory": GI}

    def test_largest_init_container_counts(self) -> None:
        # Kubernetes documentation, "Resource sharing within containers": the higher of both, for each resource.
        pod = pod_with(
            containers=[container({"cpu": "1", "memory": "1Gi"})],
            initContainers=[container({"cpu": "3"}), container({"cpu": "2", "memory": "512Mi"})],
        )
        assert pod.requests == {"cpu": 3.0, "memory": GI}

    def test_sidecars_add_to_containers(self) -> None:
        # Example from KEP-753: only the sidecars that precede an init container add to it.
        pod = pod_with(
            containers=[container({"cpu": "1"})],
            initContainers=[
                container({"cpu": "2"}, restartPolicy="Always"),
                container({"cpu": "4"}),
                container({"cpu": "1"}, restartPolicy="Always"),
            ],
        )
        assert pod.requests == {"cpu": 6.0}  # max(1 + 2 + 1, 4 + 2)
        pod = pod_with(
            containers=[container({"cpu": "5"})],
            initContainers=[container({"cpu": "2"}, restartPolicy="Always"), container({"cpu": "4"})],
        )
        assert pod.requests == {"cpu": 7.0}  # max(5 + 2, 4 + 2)

    def test_a_sidecar_counts_for_resources_that_later_init_containers_lack(self) -> None:
        sidecar = container({"cpu": "2", "memory": "1Gi"}, restartPolicy="Always")
        pod = pod_with(containers=[container()], initContainers=[sidecar, container({"cpu": "4"})])
        assert pod.requests == {"cpu": 6.0, "memory": GI}

    def test_overhead_is_added(self) -> None:
        pod = pod_with(
            containers=[container({"cpu": "1"}, {"cpu": "1"})], overhead={"cpu": "250m", "memory": "120Mi"}
        )
        assert pod.requests == {"cpu": 1.25, "memory": 120 * 2.0**20}
        assert pod.limits == {"cpu": 1.25}

    def test_pod_level_requests_override(self) -> None:
        pod = pod_with(containers=[container({"cpu": "1", "memory": "1Gi"})], resources={"requests": {"cpu": "4"}})
        assert pod.requests == {"cpu": 4.0, "memory": GI}

    def test_pod_level_limit_is_the_default_if_no_container_has_a_request(self) -> None:
        limits = {"cpu": "4", "memory": "2Gi", "hugepages-2Mi": "8Mi"}
        pod = pod_with(containers=[container({"cpu": "1"}, {"hugepages-2Mi": "2Mi"})], resources={"limits": limits})
        assert pod.requests == {"cpu": 1.0, "memory": 2 * GI, "hugepages-2Mi": 8 * 2.0**20}

    def test_each_container_is_rounded_up_to_millicores(self) -> None:
        assert pod_with(containers=[container({"cpu": "0.0001"})] * 2).requests == {"cpu": 0.002}

    @pytest.mark.parametrize(
        ("spec", "allocated", "actual", "reason", "expected"),
        [
            ("1", "3500m", "3500m", None, 3.5),
            ("1", "1", "3", None, 3.0),
            ("1", "4", "2", "Deferred", 4.0),
            ("64", "1", "1", "Deferred", 64.0),
            ("64", "1", "1", "Infeasible", 1.0),
        ],
    )
    @pytest.mark.parametrize("sidecar", [False, True])
    def test_resized_container_holds_its_largest_feasible_request(
        self, spec: str, allocated: str, actual: str, reason: str | None, expected: float, sidecar: bool
    ) -> None:
        reported = {"name": "c", "allocatedResources": {"cpu": allocated}, "resources": {"requests": {"cpu": actual}}}
        status = {
            "initContainerStatuses" if sidecar else "containerStatuses": [reported],
            "conditions": [{"type": "PodResizePending", "status": "True", "reason": reason}] if reason else [],
        }
        containers = [container({"cpu": spec}, restartPolicy="Always" if sidecar else None)]
        pod = {"spec": {"initContainers" if sidecar else "containers": containers}, "status": status}
        assert objects.pod_from_mapping(pod).requests == {"cpu": expected}

    def test_unlimited_container_removes_pod_limit(self) -> None:
        pod = pod_with(containers=[container(limits={"cpu": "1", "memory": "1Gi"}), container(limits={"cpu": "1"})])
        assert pod.limits == {"cpu": 2.0}

    def test_extended_resources_count(self) -> None:
        assert pod_with(containers=[container(limits={"nvidia.com/gpu": 2})]).requests == {"nvidia.com/gpu": 2.0}

    def test_invalid_quantity_error_names_pod_and_field(self) -> None:
        with pytest.raises(BadInput, match=r"ns/p: spec\.containers\[c\]\.resources\.requests\.memory: '16g'"):
            pod_with(containers=[container({"memory": "16g"})])


class TestPod:
    def test_everything_may_be_null_or_missing(self) -> None:
        for spec in (
            None,
            {},
            dict.fromkeys(("containers", "initContainers", "tolerations", "overhead", "nodeName")),
        ):
            pod = objects.pod_from_mapping(
                {"metadata": {"name": "p", "labels": None, "annotations": None}, "spec": spec}
            )
            assert (pod.requests, pod.labels, pod.node, pod.tolerations) == ({}, {}, "", ())
            assert (pod.phase, pod.created) == ("Pending", objects.EPOCH)

    def test_name_defaults_to_generate_name(self) -> None:
        assert objects.pod_from_mapping({"metadata": {"generateName": "web-"}}).name == "web-"

    def test_terminal_pods_end_with_their_last_container(self) -> None:
        finished = ["2026-01-01T00:00:10Z", "2026-01-01T00:00:30Z", "2026-01-01T00:00:20Z"]
        states = [{"state": {"terminated": {"finishedAt": entry}}} for entry in finished]
        document = {"metadata": {"name": "p"}, "status": {"phase": "Succeeded", "containerStatuses": states}}
        pod = objects.pod_from_mapping(document)
        assert pod.ended == datetime(2026, 1, 1, 0, 0, 30, tzinfo=UTC)
        assert pod.terminal
        document["status"] = {**document["status"], "phase": "Running"}
        assert objects.pod_from_mapping(document).ended is None

    def test_an_evicted_pod_ends_with_its_last_condition(self) -> None:
        conditions = [{"type": "Ready", "lastTransitionTime": "2026-01-01T00:00:05Z"}]
        pod = objects.pod_from_mapping(
            {"metadata": {"name": "p"}, "status": {"phase": "Failed", "conditions": conditions}}
        )
        assert pod.ended == datetime(2026, 1, 1, 0, 0, 5, tzinfo=UTC)

    def test_the_controller_is_the_owner(self) -> None:
        owners = [{"kind": "Other", "name": "o"}, {"kind": "DaemonSet", "name": "d", "controller": True}]
        pod = objects.pod_from_mapping({"metadata": {"name": "p", "ownerReferences": owners}})
        assert (pod.owner_kind, pod.owner_name) == ("DaemonSet", "d")

    def test_times_of_yaml_and_json_agree_and_are_utc(self) -> None:
        text = (
            "metadata: {name: p, creationTimestamp: 2026-01-01T00:00:00Z}\n"
            "status: {startTime: '2026-01-01T02:00:00+02:00'}\n"
        )
        pod = objects.pod_from_mapping(yaml.safe_load(text))
        assert pod.created == pod.started == datetime(2026, 1, 1, tzinfo=UTC)
        assert pod.created.tzinfo is UTC
        assert pod.started is not None
        assert pod.started.tzinfo is UTC

    def test_handles_offset_at_start_of_calendar(self) -> None:
        pod = objects.pod_from_mapping({"metadata": {"name": "p", "creationTimestamp": "0001-01-01T00:00:00+01:00"}})
        assert pod.created == datetime(1, 1, 1, tzinfo=UTC)

    def test_json_and_mapping_give_same_pod(self) -> None:
        document = a_pod("p", "n1")
        assert objects.parse_pod(msgspec.json.encode(document)) == objects.pod_from_mapping(document)

    @pytest.mark.parametrize(
        ("document", "field"),
        [
            ({"metadata": {"name": "p", "labels": {"a": 1}}}, "metadata.labels"),
            ({"metadata": {"name": "p"}, "spec": {"containers": {}}}, "spec.containers"),
            ({"metadata": {"name": "p", "creationTimestamp": "yesterday"}}, "metadata.creationTimestamp"),
        ],
    )
    def test_malformed_pod_error_names_field(self, document: dict[str, Any], field: str) -> None:
        for read in (
            lambda: objects.pod_from_mapping(document),
            lambda: objects.parse_pod(json.dumps(document).encode()),
        ):
            with pytest.raises(BadInput, match=f"pod p: .*{field}") as caught:
                read()
            assert "\n" not in str(caught.value)

    @pytest.mark.parametrize("raw", [b"", b"null", b"[]", b"{", b"\xff\xfe", b'{"metadata": 3}'])
    def test_rejects_non_object_json(self, raw: bytes) -> None:
        for read in (objects.parse_pod, objects.parse_node, objects.parse_workflow):
            with pytest.raises(BadInput) as caught:
                read(raw)
            assert "\n" not in str(caught.value)


class TestNode:
    def test_parses_all_fields(self) -> None:
        document = a_node("n1", **{"disktype": "ssd", "colocation.internal/network-bandwidth": "10G"})
        document["spec"]["unschedulable"] = True
        document["spec"]["taints"] = [
            {"key": "dedicated", "effect": "NoSchedule", "value": "db"},
            {"key": "x", "effect": "NoExecute"},
        ]
        node = objects.parse_node(msgspec.json.encode(document))
        assert (node.name, node.uid, node.disk_type) == ("n1", "uid-n1", "ssd")
        assert node.network_bytes_per_s == 1.25e9
        assert node.taints == (Taint("dedicated", "NoSchedule", "db"), Taint("x", "NoExecute"))
        assert (node.ready, node.schedulable) == (True, False)
        assert (node.capacity["cpu"], node.allocatable["cpu"]) == (8.0, 7.8)
        assert node.addresses == {"InternalIP": "10.0.0.1", "Hostname": "n1"}
        assert node.conditions["Ready"] == "True"
        assert objects.node_from_mapping(document) == node

    def test_labels_are_configurable(self) -> None:
        node = objects.node_from_mapping(
            a_node("n", disk="nvme", speed="8k"), bandwidth_label="speed", disk_label="disk"
        )
        assert (node.disk_type, node.network_bytes_per_s) == ("nvme", 1000.0)

    def test_allocatable_defaults_to_capacity(self) -> None:
        document = a_node("n")
        del document["status"]["allocatable"]
        assert objects.node_from_mapping(document).allocatable["memory"] == 32886640 * 1024.0

    def test_gpus_of_every_vendor(self) -> None:
        document = a_node("n", **{"amd.com/gpu.product-name": "MI250"})
        document["status"]["allocatable"] |= {"nvidia.com/gpu": "2", "amd.com/gpu": "1", "example.com/gpus": "7"}
        node = objects.node_from_mapping(document)
        assert (node.gpu_count, node.gpu_model) == (3, "MI250")

    @pytest.mark.parametrize(
        ("path", "value", "field"),
        [
            (("status", "capacity", "memory"), "16g", "status.capacity.memory"),
            (("status", "allocatable", "cpu"), "", "status.allocatable.cpu"),
            (("metadata", "labels", "colocation.internal/network-bandwidth"), "fast", "network-bandwidth"),
            (("metadata", "name"), None, "metadata.name"),
            (("spec", "taints"), [{"key": "a"}], "taints"),
        ],
    )
    def test_malformed_node_error_names_field(self, path: tuple[str, ...], value: object, field: str) -> None:
        document = a_node("n1")
        section = document
        for part in path[:-1]:
            section = section[part]
        section[path[-1]] = value
        with pytest.raises(BadInput, match=field) as caught:
            objects.node_from_mapping(document)
        assert "\n" not in str(caught.value)


class TestNodeType:
    BASE: dict[str, Any] = a_node("n1", **{"node.kubernetes.io/instance-type": "m5.2xlarge", "disktype": "ssd"})

    def changed(self, *path: str, to: object) -> str:
        document = copy.deepcopy(self.BASE)
        section = document
        for part in path[:-1]:
            section = section[part]
        section[path[-1]] = to
        return objects.node_from_mapping(document).node_type

    def test_node_type_is_stable_hash(self) -> None:
        result = objects.node_from_mapping(self.BASE).node_type
        size, _, result = result.partition("-")
        assert size == "m5.2xlarge"
        # An independent calculation: sha256 over the facts in the documented order.
        facts = (
            '{"architecture":"amd64","cpu":"8","disk":"ssd","gpu":"0 ","instance":"m5.2xlarge",'
            f'"memory":"{32 * 2.0**30:g}"' + "}"
        )
        assert result == hashlib.sha256(facts.encode()).hexdigest()[:6]

    @pytest.mark.parametrize(
        ("path", "value"),
        [
            (("metadata", "name"), "n2"),
            (("metadata", "uid"), "other"),
            (("metadata", "labels", "kubernetes.io/hostname"), "n2"),
            (("status", "addresses"), []),
            (("status", "nodeInfo", "kernelVersion"), "6.8.0"),
            (("status", "nodeInfo", "kubeletVersion"), "v1.31.2"),
            (("status", "allocatable", "cpu"), "7"),
            (("status", "capacity", "memory"), "32700000Ki"),  # firmware reserved slightly more
            (("status", "capacity", "memory"), "32Gi"),
            (("status", "capacity", "cpu"), "8000m"),
            (("status", "conditions"), None),
        ],
    )
    def test_equal_hardware_is_one_type(self, path: tuple[str, ...], value: object) -> None:
        assert self.changed(*path, to=value) == objects.node_from_mapping(self.BASE).node_type

    @pytest.mark.parametrize(
        ("path", "value"),
        [
            (("status", "capacity", "cpu"), "16"),
            (("status", "capacity", "memory"), "64Gi"),
            (("status", "capacity", "memory"), "24Gi"),
            (("status", "capacity", "nvidia.com/gpu"), "1"),
            (("metadata", "labels", "kubernetes.io/arch"), "arm64"),
            (("metadata", "labels", "node.kubernetes.io/instance-type"), "m6.2xlarge"),
            (("metadata", "labels", "disktype"), "hdd"),
            (("metadata", "labels", "nvidia.com/gpu.product"), "Tesla-T4"),
            (("metadata", "labels", "feature.node.kubernetes.io/cpu-model.id"), "85"),
        ],
    )
    def test_other_hardware_is_another_type(self, path: tuple[str, ...], value: object) -> None:
        assert self.changed(*path, to=value) != objects.node_from_mapping(self.BASE).node_type

    @given(st.permutations(range(8)))
    def test_the_order_of_labels_does_not_matter(self, order: list[int]) -> None:
        labels = {f"feature.node.kubernetes.io/cpu-model.{name}": name for name in ("vendor_id", "family", "id")}
        labels |= self.BASE["metadata"]["labels"]
        pairs = list(labels.items())
        document = copy.deepcopy(self.BASE)
        document["metadata"]["labels"] = dict([pairs[i] for i in order] + pairs[8:])
        first = copy.deepcopy(self.BASE)
        first["metadata"]["labels"] = labels
        assert objects.node_from_mapping(document).node_type == objects.node_from_mapping(first).node_type


class TestRealObjects:
    """Every node and pod among the real inputs."""

    @staticmethod
    def items(path: Path) -> list[dict[str, Any]]:
        text = path.read_text()
        result = json.loads(text) if path.suffix == ".json" else list(yaml.safe_load_all(text))
        documents = result if isinstance(result, list) else [result]
        return [item for entry in documents for item in entry.get("items", [entry])]

    @pytest.mark.parametrize(
        ("name", "count", "types"),
        [
            ("node_openshift_aws_nodelist.json", 6, 1),
            ("node_gpu_t4_nfd_kurl.json", 1, 1),
            ("node_doks_nodelist.json", 3, 2),
            ("node_popeye_taint_notready_cordoned.yaml", 5, 3),
        ],
    )
    def test_every_node_file_is_read(self, real: Path, name: str, count: int, types: int) -> None:
        nodes = [objects.node_from_mapping(item) for item in self.items(real / name)]
        assert len(nodes) == count
        assert len({node.node_type for node in nodes}) == types

    def test_openshift(self, real: Path) -> None:
        nodes = [objects.node_from_mapping(item) for item in self.items(real / "node_openshift_aws_nodelist.json")]
        assert [node.allocatable["cpu"] for node in nodes] == [3.5] * 6
        assert sum(bool(node.taints) for node in nodes) == 3
        master = Taint("node-role.kubernetes.io/master", "NoSchedule")
        assert {taint for node in nodes for taint in node.taints} == {master}

    def test_gpu(self, real: Path) -> None:
        [node] = [objects.node_from_mapping(item) for item in self.items(real / "node_gpu_t4_nfd_kurl.json")]
        assert (node.gpu_count, node.gpu_model, node.allocatable["cpu"]) == (1, "Tesla-T4", 1.0)
        assert node.labels["nvidia.com/gpu.deploy.nvsm"] == ""

    def test_memory_in_mebibytes(self, real: Path) -> None:
        nodes = [objects.node_from_mapping(item) for item in self.items(real / "node_doks_nodelist.json")]
        assert {node.allocatable["memory"] for node in nodes} == {29222 * 2.0**20, 3110 * 2.0**20}

    def test_not_ready_cordoned_and_bare(self, real: Path) -> None:
        path = real / "node_popeye_taint_notready_cordoned.yaml"
        nodes = {node.name: node for node in map(objects.node_from_mapping, self.items(path))}
        assert nodes["n2"].taints == (Taint("t2", "NoSchedule"),)
        assert nodes["n3"].allocatable == {}
        assert {n for n, node in nodes.items() if not node.ready} == {"n4", "n5"}
        assert {n for n, node in nodes.items() if not node.schedulable} == {"n4"}
        assert (nodes["n5"].allocatable["cpu"], nodes["n5"].allocatable["memory"]) == (0.1, 10 * 2.0**20)

    @pytest.mark.parametrize(
        ("name", "requests", "owner"),
        [
            ("pod_static_mirror_etcd.json", {"cpu": 0.35, "memory": 860 * 2.0**20}, "Node"),
            ("pod_aks_coredns_required_and_preferred.json", {"cpu": 0.1, "memory": 70 * 2.0**20}, "ReplicaSet"),
            ("pod_aks_daemonset_matchfields.json", {"cpu": 0.1}, "DaemonSet"),
        ],
    )
    def test_pods(self, real: Path, name: str, requests: dict[str, float], owner: str) -> None:
        [item] = self.items(real / name)
        pod = objects.parse_pod(json.dumps(item).encode())
        assert (pod.requests, pod.owner_kind) == (requests, owner)

    def test_action_pods(self, real: Path) -> None:
        pods = [objects.pod_from_mapping(item) for item in self.items(real / "ow_action_pod_reconstructed.yaml")]
        assert pods[0].limits == {"cpu": 0.1, "memory": 256 * 2.0**20}
        assert [pod.labels.get("openwhisk/action") for pod in pods] == [None, None, "video-processing"]

    def test_the_pod_of_an_admission(self, real: Path) -> None:
        review = json.loads((real / "admission_v1_pod_named.json").read_text())
        pod = objects.pod_from_mapping(review["request"]["object"])
        assert pod.name == review["request"]["name"]
        assert pod.created.tzinfo is UTC


@pytest.mark.slow
def test_parsing_a_pod_triggers_no_imports() -> None:
    """A lazy import would delay the first admission request."""
    program = (
        "import json, sys\nfrom pipeline import objects\nbefore = set(sys.modules)\n"
        "pod = objects.parse_pod(sys.stdin.buffer.read())\n"
        "print(json.dumps([sorted(set(sys.modules) - before), pod.requests]))"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], input=msgspec.json.encode(a_pod("p", "n")), capture_output=True, check=True
    )
    imported, requests = json.loads(done.stdout)
    assert imported == []
    assert requests == {"cpu": 0.1, "memory": 256 * 2.0**20}


def test_a_bound_pod_starts_at_its_binding_until_the_kubelet_reports_a_start() -> None:
    bound = a_pod("web", "node-1")
    assert objects.pod_from_mapping(bound).started == datetime(2026, 1, 1, 0, 0, 2, tzinfo=UTC)

    del bound["status"]["startTime"]
    assert objects.pod_from_mapping(bound).started == datetime(2026, 1, 1, 0, 0, 4, tzinfo=UTC)
