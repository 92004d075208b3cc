"""`colocate streams` with a real API server and scheduler. ``GENERATED_JOBS`` sets the size of the random test."""

import itertools
import json
import os
import random
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import yaml

from colocation_advisor.cli import main
from jobs.streams import lifecycle, processing_elements
from jobs.streams.api_objects import delete_object
from jobs.streams.pod_security import restrict_pod
from jobs.streams.regions import operator_deployer
from jobs.streams.regions.metrics import GAUGES
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import ColocationError
from testbed.fakes.fake_pes import Behaviour
from testbed.fakes.region_jobs import JobFixture, free_ports, free_udp_port
from testbed.fakes.region_operators import ProcessOperator, simulated_pes
from testbed.programs.cluster import MERGE, NODES, PODS, STRATEGIC, Cluster
from testbed.programs.waiting import wait_until
from tests.support.real_cluster.installed import NAME, Installation

pytestmark = pytest.mark.cluster
CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
RBAC = "/apis/rbac.authorization.k8s.io/v1"
COLLECTIONS = (
    PODS,
    "/apis/streams.ibm.com/v1alpha1/namespaces/default/hostpools",
    *(
        path("default")
        for path in (
            api_paths.STREAM_JOBS.path,
            api_paths.PES.path,
            api_paths.REGIONS.path,
            api_paths.REGION_OPERATORS.path,
            api_paths.SERVICES.path,
            api_paths.LEASES.path,
        )
    ),
)
SQUARE = [f'hostExlocation("{one}"), hostExlocation("{other}")' for one, other in ("ab", "cd", "ac", "bd")]
TIMEOUT_S = 120.0
OFFERED = "streams.ibm.com/offered"
POOLS, EVENTS = api_paths.HOST_POOLS.path("default"), api_paths.EVENTS.path("default")
MAIN = """
composite Main {
graph
    stream<uint64 num> Source = Beacon() { config placement: partitionIsolation; }
    stream<uint64 num> Work = Functor(Source) { config placement: partitionIsolation; }
    () as Sink = Custom(Work) { config placement: partitionIsolation, hostIsolation; }
}
"""


class Streams:
    """Runs the commands as a user who has only the chart's roles, for one job on this test's nodes."""

    def __init__(
        self, cluster: Cluster, kubeconfig: Path, directory: Path, capsys: pytest.CaptureFixture[str]
    ) -> None:
        self.cluster, self.job, self._capsys = cluster, cluster.prefix, capsys
        self.file, self._config = directory / "job.yaml", directory / "settings.toml"
        self.configure(kubeconfig, "['default']")

    def configure(self, kubeconfig: Path, pool_namespaces: str) -> None:
        self._config.write_text(
            f"[streams]\nnamespaces = ['default']\npool_namespaces = {pool_namespaces}\n"
            f"[[clusters]]\nname = 'c1'\n[clusters.kubernetes]\nkubeconfig = '{kubeconfig}'\n"
        )

    def node(self, name: str, **labels: str) -> str:
        return self.cluster.node_with(
            name, {"test": self.job, "streams.ibm.com/hostpool": self.job, OFFERED: "true", **labels}
        )

    def exclusive_pool(self, size: int) -> dict[str, str]:
        return {"Own": f'createPool({{size={size}u, tags=["{self.job}"]}}, Sys.Exclusive)'}

    def get(self, path: str) -> Any:
        status, response = self.cluster.call("GET", path)
        assert status == 200, response
        return response

    def tainted(self) -> list[str]:
        nodes = self.get(f"{NODES}?labelSelector=test={self.job}")["items"]
        return [node["metadata"]["name"] for node in nodes if node["spec"].get("taints")]

    def create_resource(self, *placements: str, namespace: str = "default", **fields: Any) -> None:
        """Create a Job resource without the checks of the command, as a tenant can."""
        spec = yaml.safe_load(Path(self.write(*placements, **fields)).read_text())
        metadata = {"name": spec.pop("job"), "labels": {"app.kubernetes.io/managed-by": "colocation-advisor"}}
        job = {"apiVersion": "streams.ibm.com/v1", "kind": "Job", "metadata": metadata, "spec": spec}
        self.cluster.create(api_paths.STREAM_JOBS.path(namespace), job)

    def run(self, *arguments: str) -> tuple[int, Any]:
        """Run a command and return its exit code and its JSON output or error message."""
        code = main(["--config", str(self._config), "streams", *arguments, "-o", "json"])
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
        return self.run("submit", "-f", self.write(*placements, **fields), "--change-nodes", "--deadline", "60")

    def pods(self) -> dict[int, Any]:
        items = self.cluster.call("GET", f"{PODS}?labelSelector=streams.ibm.com/job={self.job}")[1]["items"]
        return {int(pod["metadata"]["labels"]["streams.ibm.com/pe"].rpartition("-")[2]): pod for pod in items}

    def wait_bound(self, count: int) -> list[str]:
        """Wait until all pods are bound, and return their nodes in the order of the PEs."""
        wait_until(lambda: sum("nodeName" in pod["spec"] for pod in self.pods().values()) == count, TIMEOUT_S)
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
def accounts(cluster: Cluster, documents: list[Any], tmp_path: Path) -> Installation:
    """Install the CRDs, a user with the documented roles, and the service account of region operators."""
    for document in documents:
        if document["kind"] == "CustomResourceDefinition" and document["spec"]["group"] == "streams.ibm.com":
            assert cluster.call("POST", CRDS, document)[0] in (201, 409)
    wait_until(lambda: all(cluster.call("GET", path)[0] == 200 for path in COLLECTIONS), TIMEOUT_S)
    rules = {item["metadata"]["name"]: item["rules"] for item in documents if "rules" in item}
    for account in ("user", "operator"):
        cluster.create(
            "/api/v1/namespaces/default/serviceaccounts", {"metadata": {"name": f"{cluster.prefix}-{account}"}}
        )
    for name, account, bindings, granted in (
        ("user", "user", "namespaces/default/rolebindings", rules[f"{NAME}-streams-user"]),
        ("nodes", "user", "clusterrolebindings", rules[f"{NAME}-streams-planner"] + rules[f"{NAME}-host-pools"]),
        ("operator", "operator", "namespaces/default/rolebindings", rules["colocation-regions"]),
    ):
        metadata = {"name": f"{cluster.prefix}-{name}"}
        cluster.create(f"{RBAC}/clusterroles", {"metadata": metadata, "rules": granted})
        binding = {
            "metadata": metadata,
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", **metadata},
            "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": f"{cluster.prefix}-{account}"}],
        }
        cluster.create(f"{RBAC}/{bindings}", binding)
    return Installation(cluster, documents, tmp_path)


@pytest.fixture
def streams(
    cluster: Cluster, accounts: Installation, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> Iterator[Streams]:
    commands = Streams(cluster, accounts.kubeconfig(f"{cluster.prefix}-user", "default"), tmp_path, capsys)
    wait_until(lambda: commands.run("status", commands.job)[0] == 1, TIMEOUT_S)  # until the roles apply
    yield commands
    commands.run("cancel", commands.job, "--grace-period", "0")


def test_one_submission_runs_through_drain_and_reset(
    streams: Streams, accounts: Installation, client: KubernetesClient, tmp_path: Path
) -> None:
    for name in "abc":
        streams.node(name)
    regions = [{"regionIndex": 0, "pesInRegion": [0, 1, 2], "trigger": "periodic", "period": 0.5}]
    placements = ("host(Own)", 'hostColocation("t")', 'hostColocation("t")', "hostIsolation")
    pools = streams.exclusive_pool(1)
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
            wait_until(lambda: metrics()["state"] == 3, TIMEOUT_S)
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
    for path in (api_paths.PES.path("default"), PODS):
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
        hostPools=streams.exclusive_pool(2),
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
    [event] = [event for event in streams.get(EVENTS)["items"] if event["involvedObject"]["name"] == streams.job]
    assert (event["reason"], event["involvedObject"]["kind"]) == ("SubmissionFailed", "Job")
    assert "no-such-node" in event["message"]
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
        hostPools=streams.exclusive_pool(1),
        consistentRegions=[{"regionIndex": 0, "pesInRegion": [0], "trigger": "periodic", "period": 5}],
    )
    assert code == 2 and "streamscros" in message
    assert streams.leftovers() == []


def test_a_steered_job_is_placed_again_when_a_node_is_lost(streams: Streams) -> None:
    for name in "ab":
        streams.node(name)
    assert streams.submit(*SQUARE)[0] == 0
    survivor, same, lost, other = streams.wait_bound(4)
    assert survivor == same != lost == other
    uids = {pe: pod["metadata"]["uid"] for pe, pod in streams.pods().items()}
    assert streams.cluster.call("DELETE", f"{NODES}/{lost}")[0] == 200
    assert "is gone" in streams.run("status", streams.job)[1]["pes"][2]["why"]
    code, [result] = streams.run("reconcile")
    assert (code, result["outcome"]) == (3, "refused")
    new = streams.node("c")
    assert streams.run("reconcile")[0] == 0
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


def test_sink_is_alone_on_its_node_in_every_start_order(streams: Streams) -> None:
    for name in "abc":
        streams.node(name)
    code, output = streams.run("plan", "-f", streams.write(pes=None, spl=MAIN))
    assert code == 0
    pods = [pod["manifest"] for pod in output["pods"]]
    for order in itertools.permutations(range(3)):
        for count, number in enumerate(order, 1):
            streams.cluster.create(PODS, pods[number])
            nodes = streams.wait_bound(count)
        assert nodes[2] not in nodes[:2], order
        for pod in pods:
            streams.cluster.call("DELETE", f"{PODS}/{pod['metadata']['name']}")
        wait_until(lambda: not streams.pods())


def test_colocated_pods_share_a_node_and_exlocated_pods_do_not(streams: Streams) -> None:
    nodes = {streams.node(name) for name in "abcd"}
    code, _ = streams.submit(
        *['hostColocation("together")'] * 3,
        *['hostExlocation("apart")'] * 4,
        'hostColocation("a")',
        'hostColocation("b")',
        'hostColocation("a"), hostColocation("b")',
    )
    assert code == 0
    where = streams.wait_bound(10)
    assert len(set(where[:3])) == 1
    assert set(where[3:7]) == nodes
    assert len(set(where[7:])) == 1, "joined by the one that has both tokens, which starts last"


def test_an_exclusive_pool_keeps_a_foreign_pod_out_until_the_job_is_cancelled(streams: Streams) -> None:
    theirs = {"key": "soft", "value": "x", "effect": "PreferNoSchedule"}
    for name in "abc":
        streams.cluster.call("PATCH", f"{NODES}/{streams.node(name)}", {"spec": {"taints": [theirs]}}, MERGE)
    assert streams.submit("host(Own[1])", "host(Own)", "", hostPools=streams.exclusive_pool(2))[0] == 0
    pool = streams.get(f"{POOLS}/{streams.job}-0")
    chosen = pool["status"]["nodes"]
    assert pool["spec"]["hostpool"]["membershipMode"] == "exclusive"
    indexed, pooled, other = streams.wait_bound(3)
    assert indexed == chosen[1] and pooled in chosen and other not in chosen
    foreign = streams.cluster.pod("foreign", {"nodeSelector": {"kubernetes.io/hostname": chosen[0]}})
    wait_until(lambda: "Unschedulable" in str(streams.get(f"{PODS}/{foreign}")["status"]))

    assert streams.run("cancel", streams.job)[0] == 0
    assert streams.cluster.wait_bound(foreign) == chosen[0]
    for name in chosen:
        node = streams.get(f"{NODES}/{name}")
        assert not any("hostpool-member" in key for key in node["metadata"]["labels"])
        assert node["spec"]["taints"] == [theirs], "other taints are kept"
    assert streams.cluster.call("GET", f"{POOLS}/{streams.job}-0")[0] == 404


def test_host_address_resolves_to_its_node(streams: Streams) -> None:
    for number, name in enumerate("ab"):
        status = {"status": {"addresses": [{"type": "InternalIP", "address": f"10.4.40.8{number}"}]}}
        assert streams.cluster.call("PATCH", f"{NODES}/{streams.node(name)}/status", status, STRATEGIC)[0] == 200
    assert streams.submit('host("10.4.40.81")')[0] == 0
    assert streams.wait_bound(1) == [f"{streams.job}-b"]


def test_resubmission_is_idempotent_and_reconcile_restores_nodes(streams: Streams) -> None:
    for name in "bcd":
        streams.node(name)
    file = streams.write("host(Own[1])", "host(Own)", 'hostColocation("t")', hostPools=streams.exclusive_pool(2))
    code, output = streams.run("submit", "-f", file)
    assert (code, output["refused"][0]["conflict"], streams.leftovers()) == (1, "node-changes-not-allowed", [])
    assert streams.run("submit", "-f", file, "--change-nodes")[0] == 0
    streams.wait_bound(3)
    before = streams.pods(), streams.tainted(), streams.get(f"{POOLS}/{streams.job}-0")
    streams.node("a")  # sorts before the others
    assert streams.run("submit", "-f", file, "--change-nodes")[0] == 0
    assert (streams.pods(), streams.tainted(), streams.get(f"{POOLS}/{streams.job}-0")) == before
    streams.cluster.call("PATCH", f"{NODES}/{before[1][0]}", {"spec": {"taints": None}}, MERGE)
    code, [result] = streams.run("reconcile")
    assert (code, result["outcome"], result["nodes"], streams.tainted()) == (0, "changed", 1, before[1])


def test_a_job_that_is_cancelled_during_reconcile_stays_cancelled(streams: Streams, client: KubernetesClient) -> None:
    streams.node("a")
    assert streams.submit("host(Own)", hostPools=streams.exclusive_pool(1))[0] == 0
    streams.create_resource(job="a-first")
    steps = lifecycle.reconcile(client, ["default"], ["default"], datetime.now(UTC))
    assert next(steps).job == "a-first"
    assert streams.run("cancel", streams.job)[0] == 0
    assert (list(steps), streams.leftovers()) == ([], [])


@pytest.fixture
def other_namespace(cluster: Cluster) -> str:
    """Another tenant's namespace, which enforces the restricted Pod Security Standard."""
    labels = {"pod-security.kubernetes.io/enforce": "restricted"}
    cluster.create("/api/v1/namespaces", {"metadata": {"name": cluster.prefix, "labels": labels}})
    cluster.create(f"/api/v1/namespaces/{cluster.prefix}/serviceaccounts", {"metadata": {"name": "default"}})
    return cluster.prefix


def test_a_pod_name_cannot_delete_a_pod_in_another_namespace(
    streams: Streams, client: KubernetesClient, other_namespace: str
) -> None:
    pod = {"metadata": {"name": "victim"}, "spec": {"containers": [{"name": "c", "image": "x"}]}}
    streams.cluster.create(api_paths.PODS.path(other_namespace), restrict_pod(pod))
    streams.node("a")
    assert streams.submit("")[0] == 0
    hostile = {**pod, "metadata": {"name": f"../../{other_namespace}/pods/victim", "labels": {}}}
    path = api_paths.PES.path("default", f"{streams.job}-0")
    patch = {
        "metadata": {"annotations": {processing_elements.POD_ANNOTATION: json.dumps(hostile)}},
        "spec": {"launchCount": 0},
    }
    assert streams.cluster.call("PATCH", path, patch, MERGE)[0] == 200
    assert streams.cluster.call("PATCH", f"{path}/status", {"status": {"connectivity": "Full"}}, MERGE)[0] == 200
    element = processing_elements.list_elements(client, "default", streams.job)[0]
    assert streams.cluster.call("DELETE", path)[0] == 200  # while the reconciler launches the other PEs
    with suppress(ColocationError):
        processing_elements.launch(client, element)
    assert "deletionTimestamp" not in streams.get(api_paths.PODS.path(other_namespace, "victim"))["metadata"]


def test_only_owned_objects_are_deleted(streams: Streams, client: KubernetesClient) -> None:
    streams.node("a")
    assert streams.submit("")[0] == 0
    viewer = streams.cluster.pod("viewer", labels={"streams.ibm.com/job": streams.job})
    predecessor = {"metadata": {"name": viewer, "namespace": "default", "uid": "another"}}
    assert not delete_object(client, api_paths.PODS, predecessor)
    assert streams.run("cancel", streams.job)[0] == 0
    assert streams.leftovers() == [viewer]


def test_a_tenant_takes_only_offered_nodes_and_only_if_allowed(streams: Streams) -> None:
    nodes = [streams.node(name, **{OFFERED: offered}) for name, offered in (("a", "true"), ("b", "false"))]
    streams.create_resource("host(Own)", hostPools=streams.exclusive_pool(2))
    assert OFFERED in streams.run("reconcile")[1][0]["why"]
    streams.cluster.call("PATCH", f"{NODES}/{nodes[1]}", {"metadata": {"labels": {OFFERED: "true"}}}, MERGE)
    streams.configure(streams.cluster.kubeconfig, "[]")
    assert "streams.pool_namespaces" in streams.run("reconcile")[1][0]["why"]
    assert streams.tainted() == []
    streams.configure(streams.cluster.kubeconfig, "['default']")
    assert (streams.run("reconcile")[0], streams.tainted()) == (0, nodes)


def test_a_pod_with_the_label_of_a_job_keeps_no_pool_off_its_node(streams: Streams, other_namespace: str) -> None:
    nodes = [streams.node(name) for name in "ab"]
    squatter = {
        "metadata": {"name": "squatter", "labels": {"streams.ibm.com/job": "invented"}},
        "spec": {"nodeName": nodes[0], "containers": [{"name": "c", "image": "x"}]},
    }
    streams.cluster.create(api_paths.PODS.path(other_namespace), restrict_pod(squatter))
    assert streams.submit("host(Own)", hostPools=streams.exclusive_pool(2))[0] == 0
    assert streams.tainted() == nodes


@pytest.mark.parametrize("pool_size", [0, 1])
def test_a_job_of_the_same_name_cannot_take_or_release_another_tenants_nodes(
    streams: Streams, client: KubernetesClient, other_namespace: str, pool_size: int
) -> None:
    nodes = [streams.node(name) for name in "abc"]
    assert streams.submit("host(Own)", hostPools=streams.exclusive_pool(2))[0] == 0
    streams.create_resource("", namespace=other_namespace, hostPools=streams.exclusive_pool(1) if pool_size else {})
    [result] = lifecycle.reconcile(client, [other_namespace], [other_namespace], datetime.now(UTC))
    assert (result.outcome, streams.tainted()) == ("refused" if pool_size else "changed", nodes[:2]), result
    lifecycle.cancel(client, streams.job, other_namespace, 0)
    assert streams.tainted() == nodes[:2]


def test_namespaces_take_turns(streams: Streams, client: KubernetesClient, other_namespace: str) -> None:
    streams.create_resource(job="a-first")
    streams.create_resource()
    streams.create_resource(namespace=other_namespace)
    results = lifecycle.reconcile(client, ["default", other_namespace], [], datetime.now(UTC))
    assert [result.namespace for result in results] == ["default", other_namespace, "default"]


def test_a_privileged_or_malformed_job_gets_no_pod_and_blocks_no_other_job(streams: Streams) -> None:
    streams.node("a")
    spec = {"containers": [{"name": "c", "image": "x"}]}
    host_path = {**spec, "volumes": [{"name": "root", "hostPath": {"path": "/"}}]}
    streams.create_resource("", job="a-host-path", template={"spec": host_path})
    streams.create_resource("", job="b-malformed", template={"spec": spec, "metadata": {"labels": [1]}})
    streams.create_resource("")
    results = streams.run("reconcile")[1]
    assert [(result["outcome"], result["pods"]) for result in results] == [
        ("failed", 0),
        ("failed", 0),
        ("changed", 1),
    ]
    assert "hostPath" in results[0]["why"]


def test_the_pod_of_a_region_operator_is_restricted(cluster: Cluster, other_namespace: str) -> None:
    resource = {"metadata": {"name": "j-consistent-region-operator"}, "spec": {"jobName": "j", "numRegions": 1}}
    deployment = operator_deployer.build_deployment(operator_deployer.parse_operator_spec(resource), "image")
    spec = {**deployment["spec"]["template"]["spec"], "serviceAccountName": "default"}
    cluster.create(api_paths.PODS.path(other_namespace), {"metadata": {"name": "operator"}, "spec": spec})
