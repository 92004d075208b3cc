"""HPA intents with a real scheduler: pods are bound to the nodes that placement predicts."""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest

from colocation_advisor.cli import main
from jobs.hpa.input_files import read_nodes
from rules.hpa.bin_packing import YES
from rules.hpa.cluster_placement import place_applications
from rules.hpa.fleet_capacity import fleet_from_records
from testbed.programs.cluster import NODES, PODS, Cluster
from tests.support.requirements.fleets import intents
from tests.support.requirements.intents import allocatable, consumer, label, meta

pytestmark = pytest.mark.cluster
GROUP = "projects/p1/composite-apps/ca1/v1/deployment-intent-groups/dig1"
GPU, QAT = "nvidia.com/gpu", "intel.com/qat"
Specs = Sequence[Mapping[str, Any]]


def _documents(consumers: Mapping[str, Specs]) -> list[dict[str, Any]]:
    below = f"{GROUP}/hpa-intents/i1/hpa-resource-consumers"
    documents = [{"path": f"{GROUP}/hpa-intents", **meta("i1", appName="app")}]
    for name, specs in consumers.items():
        target = {"kind": "StatefulSet", "name": name, "container-name": "main"}
        documents.append({"path": below, **meta(name, consumer=target)})
        documents += [
            {"path": f"{below}/{name}/resource-requirements", **meta(f"r{number}", **spec)}
            for number, spec in enumerate(specs)
        ]
    return documents


def _manifest(name: str) -> dict[str, Any]:
    """Build a StatefulSet. The test creates its pods, because the cluster has no controllers."""
    pod = {
        "terminationGracePeriodSeconds": 0,
        "containers": [{"name": "main", "image": "x"}, {"name": "side", "image": "y"}],
    }
    template = {"metadata": {"labels": {"app": name}}, "spec": pod}
    spec = {"serviceName": name, "selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name}, "spec": spec}


class HpaCluster:
    """The nodes of one test, with helpers that run `colocate hpa` and create the resulting pods."""

    def __init__(self, cluster: Cluster, directory: Path) -> None:
        self.cluster, self.directory = cluster, directory
        self.test = {"test": cluster.prefix}

    def node(self, name: str, labels: Mapping[str, str] | None = None, *, cpu: str = "8", **extended: str) -> str:
        names = {"gpu": GPU, "qat": QAT}
        more = {names[key]: amount for key, amount in extended.items()}
        return self.cluster.node_with(name, {**self.test, **(labels or {})}, cpu=cpu, extended=more)

    def dump_state(self) -> Path:
        """Write the test's nodes and all pods to a file."""
        objects: list[Any] = []
        for path, kind in ((NODES, "Node"), (PODS, "Pod")):
            status, answer = self.cluster.call("GET", path)
            assert status == 200
            objects += [
                {**item, "kind": kind} for item in answer["items"]
                if kind == "Pod" or item["metadata"]["labels"].get("test") == self.cluster.prefix
            ]  # fmt: skip
        file = self.directory / "nodes.json"
        file.write_text(json.dumps({"kind": "List", "items": objects}))
        return file

    def write(self, name: str, *documents: Any) -> str:
        file = self.directory / name
        file.write_text("\n---\n".join(json.dumps(document) for document in documents))
        return str(file)

    def fits(self, capsys: pytest.CaptureFixture[str], consumers: Mapping[str, Specs]) -> bool:
        """Return whether `colocate hpa place` finds that the application fits."""
        file = self.write("intents.yaml", *_documents(consumers))
        code = main(["hpa", "place", "-f", file, "--cluster", "A", "--nodes", str(self.dump_state()), "-o", "json"])
        capsys.readouterr()
        return code == 0

    def applied(
        self, capsys: pytest.CaptureFixture[str], consumers: Mapping[str, Specs]
    ) -> dict[str, dict[str, Any]]:
        """Return the pod specs that `colocate hpa apply` produces, by consumer name."""
        files = [self.write("intents.yaml", *_documents(consumers))]
        manifest_file = self.write("manifests.yaml", *(_manifest(name) for name in consumers))
        arguments = [
            "-f",
            *files,
            "-m",
            manifest_file,
            "--cluster",
            "A",
            "--nodes",
            str(self.dump_state()),
            "-o",
            "json",
        ]
        assert main(["hpa", "apply", *arguments]) == 0
        output = json.loads(capsys.readouterr().out)
        listed = output if isinstance(output, list) else [output]
        return {manifest["metadata"]["name"]: manifest["spec"]["template"]["spec"] for manifest in listed}

    def run(self, name: str, spec: Mapping[str, Any]) -> str:
        """Create a pod that is restricted to the test's nodes, and return its name."""
        return self.cluster.pod(name, {**spec, "nodeSelector": {**self.test, **spec.get("nodeSelector", {})}})

    def eligible_nodes(self, specs: Specs) -> set[str]:
        """Return the nodes that can hold one replica, by treating each node as a separate cluster."""
        listed, pods = read_nodes(self.dump_state())
        single_node_clusters = {
            node.name: ([node], [pod for pod in pods if pod.node == node.name]) for node in listed
        }
        result = place_applications(
            intents(consumer(*map(dict, specs), kind="StatefulSet")), fleet_from_records(single_node_clusters)
        )
        [application] = result.applications
        answers = application.scored.verdicts
        return {name for name, answer in zip(result.fleet.clusters, answers, strict=True) if answer == YES}


@pytest.fixture
def env(cluster: Cluster, tmp_path: Path) -> HpaCluster:
    return HpaCluster(cluster, tmp_path)


def test_pods_are_bound_to_the_nodes_that_placement_says_can_hold_them(
    env: HpaCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    env.node("small", cpu="3")
    plain = env.node("plain")
    fast = env.node("fast", {"fast": "yes"})
    accelerated = env.node("accelerated", cpu="2", qat="1")
    consumers = {
        "core": [allocatable("cpu", 4, 4), allocatable("memory", 1000, 1000)],
        "quick": [allocatable("cpu", "500m"), label("fast", "yes")],
        "logger": [allocatable(QAT, 1, 1)],
    }
    expected = {name: env.eligible_nodes(specs) for name, specs in consumers.items()}
    assert expected == {"core": {plain, fast}, "quick": {fast}, "logger": {accelerated}}
    assert env.fits(capsys, consumers)
    for name, spec in env.applied(capsys, consumers).items():
        assert env.cluster.wait_bound(env.run(name, spec)) in expected[name]


def test_optional_requirement_is_written_only_while_available(
    env: HpaCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    plain, gpu = env.node("plain"), env.node("gpu", gpu="1")
    consumers = {"core": [allocatable("cpu", 1), {**allocatable(GPU, limits=1), "mandatory": False, "weight": 9}]}
    first = env.applied(capsys, consumers)["core"]
    assert env.cluster.wait_bound(env.run("first", first)) == gpu
    second = env.applied(capsys, consumers)["core"]
    assert GPU not in second["containers"][0]["resources"].get("limits", {})
    assert env.cluster.wait_bound(env.run("second", second)) in {plain, gpu}
    # With the GPU written in again, no node could have run the pod.
    assert not env.eligible_nodes([allocatable(GPU, limits=1)])


def test_only_pods_that_placement_rejects_stay_pending(env: HpaCluster, capsys: pytest.CaptureFixture[str]) -> None:
    """Nodes of 8 and 6 cores hold two pods of 5 cores. A third does not fit in the remaining 3 + 1."""
    env.node("a", cpu="8")
    env.node("b", cpu="6")
    need = [allocatable("cpu", 5)]
    for name in ("one", "two"):
        assert env.fits(capsys, {name: need})
        assert env.cluster.wait_bound(env.run(name, env.applied(capsys, {name: need})[name]))
    assert not env.fits(capsys, {"three": need})
    pending = env.run("three", env.applied(capsys, {"three": need})["three"])
    bound = env.run("four", env.applied(capsys, {"four": [allocatable("cpu", "2500m")]})["four"])
    assert env.cluster.wait_bound(bound)
    assert env.cluster.node_of(pending) == ""
