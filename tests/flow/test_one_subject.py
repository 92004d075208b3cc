"""A function is one subject on every platform, from its runs to its page and its placement."""

import json
import random
from datetime import timedelta

import httpx
import pytest

from tests.support.functions.activations import activation
from tests.support.functions.traced_cluster import TracedCluster
from tests.support.functions.traces import (
    CULPRIT,
    FUNCTIONS,
    START,
    VICTIM,
    Run,
    describe_function,
    resource,
    simulate_runs,
)
from tests.support.pages.crawl import crawl_pages, list_missing_problems
from tests.support.pages.serving import run_supervisor

pytestmark = pytest.mark.slow
START_MS = int(1000 * START.timestamp())
NODES = "---\n".join(
    f"kind: Node\nmetadata: {{name: {name}, labels: {{kubernetes.io/hostname: {name}}}}}\nstatus:\n"
    "  allocatable: {cpu: '4', memory: 16Gi, pods: '110'}\n  conditions: [{type: Ready, status: 'True'}]\n"
    for name in ("node-1", "node-2", "node-3")
)
#: The kind of each platform's workloads, and how it names a pod.
PLATFORMS = {
    "openwhisk": ("", "wskowdev-invoker-00-{number}-{namespace}-{name}"),
    "knative": ("service", "{name}-00001-deployment-6d5f8c7b9d-x2k4{number}"),
    "deployment": ("deployment", "{name}-6d5f8c7b9d-x2k4{number}"),
    "table": ("deployment", "{name}-6d5f8c7b9d-x2k4{number}"),
}


def name_pod(platform, function, node):
    namespace, name = function.split("/")
    return PLATFORMS[platform][1].format(namespace=namespace, name=name, number=2 * int(node[-1]))


def name_workload(platform, function):
    return function.replace("/", f"/{PLATFORMS[platform][0]}/").replace("//", "/")


def drop_kind(workload):
    return f"{workload.partition('/')[0]}/{workload.rpartition('/')[2]}"


def import_runs(cluster, platform, runs):
    pods = [name_pod(platform, run.function, run.node) for run in runs]
    if platform == "table":
        lines = ["activation_id,function,start,end,node,pod"]
        for run, pod in zip(runs, pods, strict=True):
            lines.append(
                f"{run.number},{run.function},{START_MS + run.start_ms},{START_MS + run.end_ms},{run.node},{pod}"
            )
        cluster.import_text("activations", "\n".join(lines))
    elif platform == "openwhisk":
        records, lines = [], []
        for run, pod in zip(runs, pods, strict=True):
            namespace, name = run.function.split("/")
            record = activation(run.number, START_MS + run.start_ms, namespace=namespace, name=name)
            records.append(record | {"end": START_MS + run.end_ms, "duration": run.end_ms - run.start_ms})
            time = (START + timedelta(milliseconds=run.start_ms)).isoformat(timespec="milliseconds")[:-6]
            head = f"[{time}Z] [INFO] [#tid_{run.number:x}]"
            lines += [
                f"{head} [ContainerPool] containerStart containerState: warmed action: {name} namespace: {namespace}"
                f" activationId: {record['activationId']}",
                f"{head} [KubernetesContainer] sending arguments to /{run.function} at ContainerId({pod})",
            ]
        cluster.import_text("activations", json.dumps(records))
        cluster.import_text("invoker-logs", "\n".join(lines) + "\n")
    else:
        cluster.import_runs(
            runs, lambda name, node: describe_function(name, node) | {"k8s.pod.name": name_pod(platform, name, node)}
        )


def learn_platform(home, platform):
    """All functions have run on two nodes. The culprit's pod on the second one has ended."""
    cluster = TracedCluster(home)
    runs = [run._replace(start_ms=round(run.start_ms), end_ms=round(run.end_ms)) for run in simulate_runs(20, seed=7)]
    import_runs(cluster, platform, runs)
    cluster.import_text("nodes", NODES)
    lines = ["pod,node,workload,start,end"]
    for function in FUNCTIONS:
        for node in ("node-1", "node-2"):
            end = START_MS + 21 * 60_000 if (function, node) == (CULPRIT, "node-2") else ""
            lines.append(
                f"{name_pod(platform, function, node)},{node},{name_workload(platform, function)},{START_MS},{end}"
            )
    cluster.import_text("placements", "\n".join(lines))
    cluster.run("learn")
    return cluster


def rank_nodes(cluster, platform, function):
    namespace, name = function.split("/")
    pod = name_pod(platform, function, "node-3")
    metadata = {"name": pod, "namespace": namespace, "labels": {"pod-template-hash": "6d5f8c7b9d"}}
    owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": pod[:-6], "uid": "u", "controller": True}
    metadata["ownerReferences"] = [owner]
    if platform == "knative":
        metadata["labels"]["serving.knative.dev/service"] = name
    if platform == "openwhisk":
        metadata = {"name": pod, "namespace": "openwhisk"}
    spec = {"containers": [{"name": "c", "image": "i"}]}
    (cluster.home / "pod.json").write_text(
        json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    )
    [advice] = cluster.read_json("recommend", "-f", "pod.json")
    assert advice["function"] == name_workload(platform, function)
    return [node["name"] for node in advice["nodes"]]


def summarize(cluster, platform):
    """Return the names and verdicts, and the figures, without the kinds of the workloads."""
    workloads = cluster.read_json("workloads")
    pairs = {
        (drop_kind(row["victim"]), drop_kind(row["aggressor"])): row for row in cluster.read_json("interference")
    }
    findings = {
        (drop_kind(row["victim"]), drop_kind(row["aggressor"])): row for row in cluster.read_findings()["findings"]
    }
    words = {
        "classes": sorted((drop_kind(row["workload"]), row["interference_class"]) for row in workloads),
        "verdicts": {key: row["verdict"] for key, row in pairs.items()},
        "ranking": rank_nodes(cluster, platform, VICTIM),
    }
    slowdowns = {key: row["slowdown"] or 0.0 for key, row in pairs.items()}
    return words, slowdowns, {key: row["harm"]["request_s"] for key, row in findings.items()}


@pytest.fixture(scope="module")
def of_openwhisk(tmp_path_factory):
    return summarize(learn_platform(tmp_path_factory.mktemp("openwhisk"), "openwhisk"), "openwhisk")


@pytest.mark.extended_cases
@pytest.mark.parametrize("platform", ["knative", "deployment", "table"])
def test_same_runs_give_the_same_answers_on_every_platform(platform, of_openwhisk, tmp_path):
    words, slowdowns, delays = summarize(learn_platform(tmp_path, platform), platform)
    assert (list(delays), words["ranking"]) == ([(VICTIM, CULPRIT)], ["node-3", "node-2", "node-1"])
    assert words == of_openwhisk[0]
    assert slowdowns == pytest.approx(of_openwhisk[1], abs=1e-6)
    assert delays == pytest.approx(of_openwhisk[2], rel=1e-6)


WORKER, HEAVY, LIGHT = "jobs/deployment/worker", "jobs/scan", "jobs/mail"


def simulate_tasks(*, is_within_pod):
    """Two replicas share a node. A mail takes twice as long if a scan runs in its own pod, or in either pod."""
    rng = random.Random(3)
    runs = []
    for function, length_ms, pause_ms in ((HEAVY, 4000, 8000), (LIGHT, 600, 600)):
        scans = list(runs)
        for pod in "pq":
            start = rng.expovariate(1 / pause_ms)
            while start < 30 * 60_000:
                met = [scan for scan in scans if scan.start_ms < start + length_ms / 2 < scan.end_ms]
                count = sum(scan.node == pod or not is_within_pod for scan in met)
                end = start + length_ms * (1 + count) * rng.lognormvariate(0, 0.05)
                runs.append(Run(rng.getrandbits(63), function, pod, start, end))
                start = end + rng.expovariate(1 / pause_ms)
    return runs


def describe_task(function, pod):
    name = function.partition("/")[2]
    return resource("worker", namespace="jobs", pod=f"worker-6d5f8c7b9d-x2k4{pod}", more={"faas.name": name})


@pytest.fixture(scope="module")
def worker(tmp_path_factory):
    cluster = TracedCluster(tmp_path_factory.mktemp("worker"))
    cluster.import_runs(simulate_tasks(is_within_pod=True), describe_task)
    cluster.run("learn")
    return cluster


def test_task_that_blocks_its_pod_needs_workers_of_its_own(worker):
    result = worker.read_findings()
    [finding] = result["findings"]
    conflict = finding["within_pod"]
    assert (finding["victim"], conflict["culprit"], conflict["victims"]) == (WORKER, HEAVY, [LIGHT])
    assert [action["kind"] for action in result["plan"]] == ["split_work"]
    assert all(name in result["problems"][0]["title"] for name in (HEAVY, LIGHT))
    assert finding["worst_times"]["latency_s"] == pytest.approx([0.6, 1.2], rel=0.1)  # Those of the mails alone.


@pytest.mark.extended
def test_harm_between_replicas_is_not_called_harm_within_a_pod(tmp_path):
    cluster = TracedCluster(tmp_path)
    cluster.import_runs(simulate_tasks(is_within_pod=False), describe_task)
    cluster.run("learn")
    [finding] = cluster.read_findings()["findings"]
    assert (finding["victim"], finding["aggressor"], finding["within_pod"]) == (WORKER, WORKER, None)


def test_functions_are_listed_below_their_workload_and_either_name_works(worker):
    for name in (LIGHT, "jobs/worker", WORKER):
        [row] = worker.read_json("workloads", name)
        assert (row["workload"], row["functions"]) == (WORKER, f"{LIGHT} {HEAVY}")
        assert worker.read_json("findings", "--workload", name)["breakdown"]["workload"] == WORKER
    for names in ((LIGHT, HEAVY), (WORKER, WORKER), (LIGHT, "jobs/worker")):
        [evidence] = worker.read_json("interference", *names)
        assert (evidence["victim"], evidence["aggressor"], evidence["verdict"]) == (LIGHT, HEAVY, "found")
    assert f"- {HEAVY}" in worker.run("workloads")


def test_profiles_and_pairs_join_with_the_findings(worker):
    profiles = "SELECT workload, class_basis FROM findings JOIN profiles ON aggressor = owner"
    assert [(name, bool(basis)) for name, basis in worker.query(profiles)] == [(LIGHT, True), (HEAVY, True)]
    pairs = """
        SELECT p.victim, p.aggressor FROM findings AS f
        JOIN pairs AS p ON f.victim = victim_owner AND f.aggressor = aggressor_owner WHERE verdict = 'found'
    """
    assert worker.query(pairs) == [(LIGHT, HEAVY)]


@pytest.mark.extended
def test_runs_without_a_pod_count_once_and_a_class_can_be_imported_for_the_workload(tmp_path):
    def describe(function, node):
        return describe_function(function, node) | ({"k8s.pod.name": None} if node == "node-2" else {})

    cluster = TracedCluster(tmp_path)
    rare = [Run(number, "shop/rare", "node-1", 1e7 + 2000 * number, 1e7 + 2000 * number + 50) for number in (1, 2)]
    cluster.import_runs([*simulate_runs(20), *rare], describe)
    cluster.import_text(
        "profiles", "function,interference_class\nshop/deployment/rare,noisy\nshop/preview,sensitive\n"
    )
    cluster.run("learn")
    classes = {row["workload"]: row["interference_class"] for row in cluster.read_json("workloads")}
    assert classes.pop("shop/preview") == "sensitive"  # It has never run.
    assert classes.keys() == {name_workload("deployment", name) for name in (*FUNCTIONS, "shop/rare")}
    assert classes["shop/deployment/rare"] == "noisy"
    assert cluster.query("SELECT DISTINCT victim FROM hourly_loss") == [(name_workload("deployment", VICTIM),)]


@pytest.mark.extended
def test_every_link_works_and_every_page_has_its_problems(tmp_path):
    cluster = TracedCluster(tmp_path)
    cluster.import_runs(simulate_runs(20))
    cluster.import_runs(
        simulate_tasks(is_within_pod=True), lambda *task: describe_task(*task) | {"k8s.node.name": "n"}
    )
    cluster.run("learn")
    config = tmp_path / "served.toml"
    config.write_text(f"[store]\npath = '{cluster.store.path}'\n[serve]\nport = 0\n")
    with run_supervisor(config) as server, httpx.Client(base_url=server.wait().url, timeout=60) as client:
        pages = crawl_pages(
            client, "overview", "workloads", "nodes", f"workload?name={VICTIM}", f"workload?name={LIGHT}"
        )
        assert not [link for link, page in pages.items() if page.is_error]
        assert not list_missing_problems(client, pages)
    assert {"problem", "workload", "pair"} <= {httpx.URL(link).path for link in pages}
    assert "transcode" in pages[f"workload?name={VICTIM}"].text
    assert "workers of its own" in pages[f"workload?name={LIGHT}"].text
