"""`colocate streams` with a real API server and scheduler. ``GENERATED_JOBS`` sets the size of the random test."""

import json
import os
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from jobs.cli import main
from jobs.demo.fake_pes import Behaviour
from jobs.regions import kubernetes_resources
from jobs.regions.metrics import GAUGES
from pipeline.clients.kubernetes import KubernetesClient
from tests.support.cluster import MERGE, NODES, PODS, STRATEGIC, Cluster, wait_for
from tests.support.installed import NAME, Installation
from tests.support.region_jobs import JobFixture, free_ports, free_udp_port
from tests.support.region_operators import ProcessOperator, simulated_pes

pytestmark = pytest.mark.cluster
CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
RBAC = "/apis/rbac.authorization.k8s.io/v1"
COLLECTIONS = (
    PODS,
    "/apis/streams.ibm.com/v1alpha1/namespaces/default/hostpools",
    *(
        path("default")
        for path in (
            kubernetes_resources.jobs_path,
            kubernetes_resources.pes_path,
            kubernetes_resources.regions_path,
            kubernetes_resources.operators_path,
            kubernetes_resources.services_path,
            kubernetes_resources.leases_path,
        )
    ),
)
SQUARE = [f'hostExlocation("{one}"), hostExlocation("{other}")' for one, other in ("ab", "cd", "ac", "bd")]
TIMEOUT_S = 120.0


class Streams:
    """Runs the commands as a user who has only the chart's roles, for one job on this test's nodes."""

    def __init__(
        self, cluster: Cluster, kubeconfig: Path, directory: Path, capsys: pytest.CaptureFixture[str]
    ) -> None:
        self.cluster, self.job, self._capsys = cluster, cluster.prefix, capsys
        self.file, self._config = directory / "job.yaml", directory / "settings.toml"
        self._config.write_text(
            f"[store]\ncontrol = '{directory / 'control.sqlite'}'\n[hosts]\ndeadline = '60s'\n"
            f"[[clusters]]\nname = 'c1'\n[clusters.kubernetes]\nkubeconfig = '{kubeconfig}'\n"
        )

    def node(self, name: str, **labels: str) -> str:
        return self.cluster.node_with(name, {"test": self.job, "streams.ibm.com/hostpool": self.job, **labels})

    def run(self, *arguments: str, group: str = "streams") -> tuple[int, Any]:
        """Run a command and return its exit code and its JSON output or error message."""
        code = main(["--config", str(self._config), group, *arguments, "-o", "json"])
        captured = self._capsys.readouterr()
        return code, json.loads(captured.out) if captured.out else captured.err

    def write(self, *placements: str, **fields: Any) -> str:
        """Write a job with one PE per placement clause, and return the file's name."""
        pes = [
            {"id": at, "operators": [{"name": f"Op{at}", "placement": text}]} for at, text in enumerate(placements)
        ]
        spec = {
            "nodeSelector": {"test": self.job},
            "terminationGracePeriodSeconds": 0,
            "containers": [{"name": "c", "image": "x"}],
        }
        self.file.write_text(yaml.safe_dump({"job": self.job, "pes": pes, "template": {"spec": spec}, **fields}))
        return str(self.file)

    def submit(self, *placements: str, **fields: Any) -> tuple[int, Any]:
        return self.run("submit", "-f", self.write(*placements, **fields), "--change-nodes")

    def pods(self) -> dict[int, Any]:
        items = self.cluster.call("GET", f"{PODS}?labelSelector=streams.ibm.com/job={self.job}")[1]["items"]
        return {int(pod["metadata"]["labels"]["streams.ibm.com/pe"].rpartition("-")[2]): pod for pod in items}

    def wait_bound(self, count: int) -> list[str]:
        """Wait until all pods are bound, and return their nodes in the order of the PEs."""
        wait_for(lambda: sum("nodeName" in pod["spec"] for pod in self.pods().values()) == count, TIMEOUT_S)
        return [pod["spec"]["nodeName"] for _, pod in sorted(self.pods().items())]

    def start(self, pe: int) -> None:
        """Report a PE's pod as running and ready, as its kubelet would."""
        status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
        path = f"{PODS}/{self.pods()[pe]['metadata']['name']}/status"
        assert self.cluster.call("PATCH", path, {"status": status}, STRATEGIC)[0] == 200

    def leftovers(self) -> list[str]:
        """Return the job's objects, and the nodes that have its labels or taints."""
        objects = [item for path in COLLECTIONS for item in self.cluster.call("GET", path)[1]["items"]]
        nodes = self.cluster.call("GET", f"{NODES}?labelSelector=test={self.job}")[1]["items"]
        return [item["metadata"]["name"] for item in objects if self.job in item["metadata"]["name"]] + [
            node["metadata"]["name"]
            for node in nodes
            if node["spec"].get("taints") or any("hostpool-member" in key for key in node["metadata"]["labels"])
        ]


@pytest.fixture
def accounts(cluster: Cluster, documents: list[Any], repository: Path, tmp_path: Path) -> Installation:
    """Install the CRDs, a user with the documented roles, and the service account of region operators."""
    for document in documents:
        if document["kind"] == "CustomResourceDefinition" and document["spec"]["group"] == "streams.ibm.com":
            assert cluster.call("POST", CRDS, document)[0] in (201, 409)
    wait_for(lambda: all(cluster.call("GET", path)[0] == 200 for path in COLLECTIONS), TIMEOUT_S)
    roles = {item["metadata"]["name"]: item for item in documents if item["kind"] == "ClusterRole"}
    operator_rules = [
        rule
        for name in ("regions", "streams")
        for document in yaml.safe_load_all((repository / "deploy" / name / "rbac.yaml").read_text())
        for rule in document.get("rules", ())
    ]
    user_rules = [*roles[f"{NAME}-streams-user"]["rules"], *roles[f"{NAME}-hosts"]["rules"]]
    for account, rules in (("user", user_rules), ("operator", operator_rules)):
        metadata = {"name": f"{cluster.prefix}-{account}"}
        cluster.create("/api/v1/namespaces/default/serviceaccounts", {"metadata": metadata})
        cluster.create(f"{RBAC}/clusterroles", {"metadata": metadata, "rules": rules})
        binding = {
            "metadata": metadata,
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", **metadata},
            "subjects": [{"kind": "ServiceAccount", "namespace": "default", **metadata}],
        }
        cluster.create(f"{RBAC}/clusterrolebindings", binding)
    return Installation(cluster, documents, tmp_path)


@pytest.fixture
def streams(
    cluster: Cluster, accounts: Installation, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> Iterator[Streams]:
    commands = Streams(cluster, accounts.kubeconfig(f"{cluster.prefix}-user", "default"), tmp_path, capsys)
    wait_for(lambda: commands.run("status", commands.job)[0] == 1, TIMEOUT_S)  # until the roles apply
    yield commands
    commands.run("cancel", commands.job, "--grace-period", "0")


def test_one_submission_runs_through_drain_and_reset(
    streams: Streams, accounts: Installation, client: KubernetesClient, tmp_path: Path
) -> None:
    for name in "abc":
        streams.node(name)
    regions = [{"regionIndex": 0, "pesInRegion": [0, 1, 2], "trigger": "periodic", "period": 0.5}]
    placements = ("host(Own)", 'hostColocation("t")', 'hostColocation("t")', "hostIsolation")
    pools = {"Own": f'createPool({{size=1u, tags=["{streams.job}"]}}, Sys.Exclusive)'}
    code, output = streams.submit(*placements, hostPools=pools, consistentRegions=regions)
    assert code == 0, output
    pooled, first, second, isolated = streams.wait_bound(4)
    assert [node["name"] for node in output["nodes"]] == [pooled]
    assert first == second and len({pooled, first, isolated}) == 3
    code, status = streams.run("status", streams.job)
    assert code == 1
    assert "no region operator" in status["regions"][0]["why"]
    assert "PE 2: its pod is Pending" in status["regions"][0]["why"]

    job, port = JobFixture(client, streams.job, regions, tmp_path), free_udp_port()
    kubeconfig = accounts.kubeconfig(f"{streams.job}-operator", "default")
    operator = ProcessOperator(kubeconfig, job, port, free_ports(), tmp_path / "operator.log")

    def metrics() -> dict[str, float]:
        return {name: value for (name, _), value in operator.metrics().items()}

    try:
        # The third drain never completes, so the checkpoint to which the region is reset is known.
        with simulated_pes(job, operator, port, Behaviour(poll=0.5, pauses=lambda _, seq: seq > 2)) as (pes, loop):
            for pe in range(4):
                streams.start(pe)
            job.wait(0, seconds=TIMEOUT_S, state="DRAINING", lastCompletedSeqID=2, cleanStart=True)
            assert streams.run("status", streams.job)[0] == 0
            assert (metrics()["last_completed_reset_seq_id"], metrics()["last_reset_time_milliseconds"]) == (-1, 0)

            loop.run(pes.crash(1))
            assert streams.cluster.call("DELETE", f"{PODS}/{streams.job}-1")[0] == 200
            job.wait(0, seconds=TIMEOUT_S, state="UNHEALTHY")
            assert streams.wait_bound(4)[1] == second
            code, status = streams.run("status", streams.job)
            assert (code, status["regions"][0]["why"]) == (1, "PE 1: its pod is Pending")
            assert [pe["launch"] for pe in status["pes"]] == [1, 2, 1, 1]
            loop.run(pes.start([1]))
            streams.start(1)
            job.wait(0, seconds=TIMEOUT_S, state="DRAINING", lastCompletedReset=2)
            wait_for(lambda: metrics()["state"] == 3, TIMEOUT_S)
            gauges = metrics()
            assert set(gauges) == {name for name, _, _ in GAUGES}
            for name in ("last_completed_drain_seq_id", "last_completed_reset_seq_id", "last_completed_seq_id"):
                assert gauges[name] == 2
            assert min(gauges["average_drain_time_milliseconds"], gauges["average_reset_time_milliseconds"]) > 0
            assert 0 < gauges["last_consistent_state_time_milliseconds"] <= gauges["last_reset_time_milliseconds"]

        before = streams.pods()
        assert streams.submit(*placements, hostPools=pools, consistentRegions=regions)[0] == 0
        assert streams.pods() == before
    finally:
        operator.kill()  # In a real cluster, cancelling deletes the operator's pod.
    assert streams.run("cancel", streams.job)[0] == 0
    assert streams.leftovers() == []
    assert streams.run("cancel", streams.job) == (0, [])


def test_status_names_a_missing_pe_and_reconcile_restores_it(streams: Streams) -> None:
    streams.node("a")
    regions = [{"regionIndex": 0, "pesInRegion": [0, 1], "trigger": "periodic", "period": 5}]
    assert streams.submit("", "", consistentRegions=regions)[0] == 0
    for path in (kubernetes_resources.pes_path("default"), PODS):
        assert streams.cluster.call("DELETE", f"{path}/{streams.job}-1")[0] == 200
    assert "PE 1: its ProcessingElement is missing" in streams.run("status", streams.job)[1]["regions"][0]["why"]
    code, [result] = streams.run("reconcile")
    assert (code, result["outcome"], result["pods"]) == (0, "changed", 1)
    assert streams.run("reconcile")[1][0]["outcome"] == "ok"


def test_a_rejected_submission_lists_all_reasons_and_creates_nothing(streams: Streams) -> None:
    streams.node("a")
    file = streams.write(
        'host("nowhere")',
        "host(Own)",
        hostPools={"Own": f'createPool({{size=2u, tags=["{streams.job}"]}}, Sys.Exclusive)'},
        template={"spec": {"containers": [{"name": "Not_A_Name", "image": "x"}]}},
        consistentRegions=[
            {"regionIndex": 0, "pesInRegion": [0, 7], "trigger": "periodic", "period": 5},
            {"regionIndex": 1, "pesInRegion": [1], "trigger": "periodic"},
        ],
    )
    code, output = streams.run("submit", "-f", file, "--change-nodes")
    assert code == 1
    assert sorted(reason["conflict"] for reason in output["refused"]) == [
        *("invalid-region", "invalid-region", "no-such-node", "pool-too-small"),
        *("rejected-by-api-server", "rejected-by-api-server"),
    ]
    assert streams.leftovers() == []


def test_a_submission_that_fails_halfway_is_rolled_back(streams: Streams) -> None:
    streams.node("a")
    status, role = streams.cluster.call("GET", f"{RBAC}/clusterroles/{streams.job}-user")
    for rule in role["rules"]:  # The operator resource is created last.
        if "streamscros" in rule["resources"]:
            rule["resources"].remove("streamscros")
    role["rules"].append({"apiGroups": ["streams.ibm.com"], "resources": ["streamscros"], "verbs": ["get", "list"]})
    status, _ = streams.cluster.call("PATCH", f"{RBAC}/clusterroles/{streams.job}-user", role, MERGE)
    assert status == 200
    code, message = streams.submit(
        "host(Own)",
        hostPools={"Own": f'createPool({{size=1u, tags=["{streams.job}"]}}, Sys.Exclusive)'},
        consistentRegions=[{"regionIndex": 0, "pesInRegion": [0], "trigger": "periodic", "period": 5}],
    )
    assert code == 2 and "streamscros" in message
    assert streams.leftovers() == []


@pytest.mark.parametrize("group", ["streams", "hosts"])
def test_a_steered_job_is_placed_again_when_a_node_is_lost(streams: Streams, group: str) -> None:
    for name in "ab":
        streams.node(name)
    file = streams.write(*SQUARE)
    submit = ("submit", "-f", file) if group == "streams" else ("apply", "-f", file, "--create")
    assert streams.run(*submit, group=group)[0] == 0
    survivor, same, lost, other = streams.wait_bound(4)
    assert survivor == same != lost == other
    uids = {pe: pod["metadata"]["uid"] for pe, pod in streams.pods().items()}
    assert streams.cluster.call("DELETE", f"{NODES}/{lost}")[0] == 200
    if group == "streams":
        assert "is gone" in streams.run("status", streams.job)[1]["pes"][2]["why"]
        code, [result] = streams.run("reconcile")
        assert (code, result["outcome"]) == (3, "refused")
    new = streams.node("c")
    assert streams.run(*(["reconcile"] if group == "streams" else submit), group=group)[0] == 0
    assert streams.wait_bound(4) == [survivor, survivor, new, new]
    assert [pod["metadata"]["uid"] == uids[pe] for pe, pod in sorted(streams.pods().items())] == [
        True,
        True,
        False,
        False,
    ]


def test_every_pod_of_generated_jobs_binds(streams: Streams) -> None:
    rng, wanted = random.Random(0), int(os.environ.get("GENERATED_JOBS", "20"))
    nodes = [
        streams.node(name, **{f"at-least-{size}": "yes" for size in range(at + 1, 5)})
        for at, name in enumerate("abcd")
    ]
    accepted = steered = 0
    while accepted < wanted:
        size = rng.randint(2, 4)
        hosts = [
            f'host("{nodes[0]}")',
            "host(Listed)",
            "host(Shared)",
            "host(Shared[1])",
            "hostIsolation",
            *[""] * 14,
        ]
        apart = [set(rng.sample("abcdefgh", rng.randint(0, 2))) for _ in range(rng.randint(4, 8))]
        together = [rng.choice(["s", "t", *[""] * 6]) for _ in apart]
        clauses = [rng.choice(hosts) for _ in apart]
        placements = [
            ", ".join(
                filter(
                    None,
                    [
                        *(f'hostExlocation("{name}")' for name in sorted(tokens)),
                        token and f'hostColocation("{token}")',
                        clause,
                    ],
                )
            )
            for tokens, token, clause in zip(apart, together, clauses, strict=True)
        ]
        spec = {
            "nodeSelector": {"test": streams.job, f"at-least-{size}": "yes"},
            "containers": [{"name": "c", "image": "x"}],
        }
        pools = {"Listed": nodes[:2], "Shared": f'createPool({{size=2u, tags=["{streams.job}"]}}, Sys.Shared)'}
        code, output = streams.submit(*placements, hostPools=pools, template={"spec": spec})
        if code == 1:
            assert not streams.pods()
            continue
        assert code == 0, output
        accepted += 1
        steered += "matchFields" in json.dumps(
            [pod for pod, clause in zip(output["pods"], clauses, strict=True) if not clause]
        ) and not {hosts[0], hosts[1]} & set(clauses)
        bound = streams.wait_bound(len(placements))
        for one in range(len(bound)):
            for other in range(one):
                if apart[one] & apart[other] or "hostIsolation" in (clauses[one], clauses[other]):
                    assert bound[one] != bound[other], placements
                if together[one] and together[one] == together[other]:
                    assert bound[one] == bound[other], placements
        assert streams.run("cancel", streams.job, "--grace-period", "0")[0] == 0
    assert steered >= wanted // 10, "too few jobs have a dead end to test the steering"
