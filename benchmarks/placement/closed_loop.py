"""Measure the interference that the webhook avoids when a real kube-scheduler places the pods.

The same 200 pods of 20 functions are placed by the default scheduler alone, by the scheduler with the webhook in mode
``prefer``, and by a greedy oracle. The oracle knows the true slowdowns and puts each pod, in order, on the node where
it adds the least harm. The harm of a placement is the mean slowdown of its pods. The figure is the webhook's
reduction in harm as a share of the oracle's, both relative to the default scheduler.

The webhook runs as ``colocate serve``, watches the cluster, and has a nearly perfect model. All pods are always busy.

A pod's first-ranked node is the first one in its ``expected`` annotation. Many nodes tie, and the ranking ages
quickly, so few pods land there even when the placement is good.

The benchmark starts its own control plane.
"""

import base64
import itertools
import re
import ssl
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import httpx
import numpy as np

from benchmarks.placement.cluster import INVOKER_ROLE, PODS, ROUND_LABEL, Cluster, action_pod, start_cluster
from benchmarks.reporting import Figure
from benchmarks.serving.scenario import CLUSTER, build_table, function_name, write_config
from featurestore.array_types import Floats, Ints
from featurestore.records.verdicts import Verdict
from featurestore.snapshot import Snapshot, empty_snapshot
from interference.registry.snapshot_file import write_snapshot
from jobs.certificates.issue import issue_ca, issue_server_certificate
from rules.view.policy_settings import Policy

#: The rules were tuned on seeds below 100.
SEEDS = (101, 102, 103, 104, 105)

_FUNCTIONS, _PODS = 20, 200
_BURSTS = {"one by one": 1, "in bursts of 20": 20}
_INTERFERING_SHARE = 0.15
#: The relative standard error of the model's estimates.
_MODEL_ERROR = 0.05
_WEBHOOKS = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations"
#: Only pods with this label are sent to the webhook.
_ADVISED = {"advised": "true"}
_EXPECTED_NODES = Policy().key("expected")
_TIMEOUT_S = 120.0


class Setting(NamedTuple):
    """A cluster size, the range of its requested share of CPU, and the required share of the oracle's gain."""

    name: str
    nodes: int
    utilisation: tuple[float, float]
    goal: float


SETTINGS = (Setting("moderately full", 16, (0.51, 0.67), 0.93), Setting("tight", 12, (0.72, 0.72), 0.93))


@dataclass(frozen=True, slots=True)
class Scenario:
    """The functions and pods of one seed.

    Attributes:
        slowdown: The true slowdown of a victim (row) per pod of an aggressor (column), shape (20, 20).
        estimate: The model's estimate of it, same shape.
        function: Each pod's function, in order of creation, shape (n_pods,).
        millicores: Each pod's CPU request, same shape.
        fullness: Position within a setting's range of utilisation, from 0 to 1.
    """

    slowdown: Floats
    estimate: Floats
    function: Ints
    millicores: Ints
    fullness: float

    def node_millicores(self, setting: Setting) -> int:
        """Return the CPU capacity per node at which all pods together reach the setting's utilisation."""
        low, high = setting.utilisation
        return round(int(self.millicores.sum()) / setting.nodes / (low + self.fullness * (high - low)))

    def harm(self, placement: Ints) -> float:
        """Return the mean slowdown of the pods, given the node number of each."""
        together = placement[:, None] == placement
        np.fill_diagonal(together, False)
        return float((self.slowdown[np.ix_(self.function, self.function)] * together).sum() / len(placement))


class _Result(NamedTuple):
    """The harm of three placements of the same pods, and the share of advised pods on their first-ranked node."""

    default: float
    advised: float
    oracle: float
    first_ranked: float

    @property
    def share(self) -> float:
        return (self.default - self.advised) / (self.default - self.oracle)


def run(scale: float = 1.0, seeds: Sequence[int] = SEEDS) -> list[Figure]:
    """Measure each setting and arrival pattern for five seeds at full scale, which takes about five minutes."""
    results: dict[tuple[Setting, str], list[_Result]] = {}
    with start_cluster() as kubeconfig:
        cluster = Cluster(kubeconfig)
        for seed in seeds[: max(round(scale * len(seeds)), 1)]:
            scenario = generate_scenario(seed)
            with tempfile.TemporaryDirectory() as directory, _serve(scenario, kubeconfig, Path(directory)) as webhook:
                for setting in SETTINGS:
                    for arrival, result in _measure(cluster, webhook, scenario, setting).items():
                        results.setdefault((setting, arrival), []).append(result)
    return [_figure(setting, arrival, by_seed) for (setting, arrival), by_seed in results.items()]


def generate_scenario(seed: int) -> Scenario:
    """Draw functions, slowdowns and pods.

    A pair interferes if the victim is sensitive to a resource that the aggressor uses heavily, with some noise. The
    slowdowns of such pairs are log-normal with a median of 35 %, and those of the other pairs are about 0.5 %.
    """
    rng = np.random.default_rng(seed)
    shape = (_FUNCTIONS, _FUNCTIONS)
    sensitivity, usage = rng.dirichlet(np.full(4, 0.4), (2, _FUNCTIONS))
    contention = sensitivity @ usage.T + rng.normal(0.0, 0.1, shape)
    interferes = contention > np.quantile(contention, 1.0 - _INTERFERING_SHARE)
    slowdown = np.where(interferes, rng.lognormal(np.log(0.35), 0.7, shape), np.abs(rng.normal(0.0, 0.006, shape)))
    estimate = slowdown * rng.lognormal(0.0, _MODEL_ERROR, shape)
    function = rng.choice(_FUNCTIONS, _PODS, p=rng.dirichlet(np.full(_FUNCTIONS, 4.0)))
    return Scenario(slowdown, estimate, function, rng.choice([250, 500, 750], _FUNCTIONS)[function], rng.random())


def place_greedily(scenario: Scenario, setting: Setting) -> Ints:
    """Return the oracle's node for each pod: the one with enough free CPU on which it adds the least harm."""
    mutual = scenario.slowdown + scenario.slowdown.T
    added_harm = np.zeros((setting.nodes, len(mutual)))
    free = np.full(setting.nodes, scenario.node_millicores(setting))
    placement = []
    for function, millicores in zip(scenario.function, scenario.millicores, strict=True):
        node = np.lexsort((-free, added_harm[:, function], free < millicores))[0]
        added_harm[node] += mutual[function]
        free[node] -= millicores
        placement.append(node)
    return np.array(placement, dtype=np.int64)


def build_model(scenario: Scenario) -> Snapshot:
    """Return a snapshot with the scenario's estimates. The webhook gets the nodes and pods from the cluster."""
    now = datetime.now(UTC)
    names = [function_name(number) for number in range(_FUNCTIONS)]
    victims, aggressors = zip(*itertools.product(names, names), strict=True)
    estimate, count = scenario.estimate.ravel(), len(victims)
    tables = {
        "functions": build_table(
            "functions", _FUNCTIONS, cluster=[CLUSTER] * _FUNCTIONS, function=names, node_type=[""] * _FUNCTIONS,
            activations=[1000] * _FUNCTIONS,
        ),
        "pairs": build_table(
            "pairs", count, cluster=[CLUSTER] * count, victim=victims, aggressor=aggressors, node_type=[""] * count,
            status=["observed"] * count, slowdown=estimate, low=0.92 * estimate, high=1.08 * estimate,
            verdict=np.where(estimate > 0.05, Verdict.FOUND, Verdict.CLEARED).tolist(),
            probability=np.where(estimate > 0.05, 0.99, 0.01), effective_overlaps=[500.0] * count,
        ),
    }  # fmt: skip
    blank = empty_snapshot(now, "closed-loop")
    return replace(blank, clusters=(CLUSTER,), tables={**blank.tables, **tables})


class _Webhook(NamedTuple):
    """A client of the running service, and the certificate of its CA."""

    client: httpx.Client
    ca: bytes


def _measure(cluster: Cluster, webhook: _Webhook, scenario: Scenario, setting: Setting) -> dict[str, _Result]:
    """Create the setting's nodes, and return the result for each arrival pattern."""
    names = [f"node-{number}" for number in range(setting.nodes)]
    labels = {name: {"kubernetes.io/hostname": name, **INVOKER_ROLE} for name in names}
    oracle, results = scenario.harm(place_greedily(scenario, setting)), {}
    try:
        cluster.create_nodes(labels, cpu=f"{scenario.node_millicores(setting)}m")
        _register(cluster, webhook)
        for arrival, burst in _BURSTS.items():
            default, _ = _place(cluster, scenario, burst, {ROUND_LABEL: f"default-{burst}"})
            _wait_until_empty(webhook, scenario, setting)
            advised, first_ranked = _place(cluster, scenario, burst, {ROUND_LABEL: f"advised-{burst}", **_ADVISED})
            results[arrival] = _Result(scenario.harm(default), scenario.harm(advised), oracle, first_ranked)
    finally:
        cluster.clean()
    return results


def _place(cluster: Cluster, scenario: Scenario, burst: int, labels: dict[str, str]) -> tuple[Ints, float]:
    """Create the pods in bursts, wait for each burst to be bound, and finally delete all pods.

    Returns:
        Each pod's node number, and the share of pods on the node that the webhook ranked first.
    """
    pods = [
        _build_pod(serial, function, millicores, labels)
        for serial, (function, millicores) in enumerate(zip(scenario.function, scenario.millicores, strict=True))
    ]
    with cluster.watch_bound(labels[ROUND_LABEL]) as events:
        for start in range(0, len(pods), burst):
            created = cluster.create_pods(pods[start : start + burst])
            if sum(1 for _ in itertools.islice(events, len(created))) < len(created):
                raise RuntimeError("the scheduler did not bind all pods; check that it is running")
    bound = {pod["metadata"]["name"]: pod for pod in cluster.list_round(labels[ROUND_LABEL])}
    cluster.delete_round(labels[ROUND_LABEL])
    ordered = [bound[pod["metadata"]["name"]] for pod in pods]
    nodes = [pod["spec"]["nodeName"] for pod in ordered]
    first = [pod["metadata"].get("annotations", {}).get(_EXPECTED_NODES, "").partition(",")[0] for pod in ordered]
    return np.unique(nodes, return_inverse=True)[1], float(np.mean(np.array(nodes) == np.array(first)))


def _build_pod(serial: int, function: int, millicores: int, labels: dict[str, str]) -> dict[str, Any]:
    pod = action_pod(str(serial), function_name(function), f"{millicores}m")
    pod["metadata"]["labels"] |= labels
    return pod


def _wait_until_empty(webhook: _Webhook, scenario: Scenario, setting: Setting) -> None:
    """Wait until the webhook has seen the new nodes and the deletion of all pods."""
    fills_a_node = _build_pod(0, 0, scenario.node_millicores(setting), {})
    _wait_for(
        lambda: len(webhook.client.post("/v1/recommendations", json=fills_a_node).json()["nodes"]) == setting.nodes,
        "the webhook does not see exactly the benchmark's empty nodes",
    )


def _register(cluster: Cluster, webhook: _Webhook) -> None:
    """Register the webhook, and wait until the API server calls it."""
    entry = {
        "name": "pods.colocation.internal",
        "admissionReviewVersions": ["v1"],
        "sideEffects": "NoneOnDryRun",
        "clientConfig": {
            "url": str(webhook.client.base_url.join("/mutate")),
            "caBundle": base64.b64encode(webhook.ca).decode(),
        },
        "rules": [{"operations": ["CREATE"], "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}],
        "objectSelector": {"matchLabels": _ADVISED},
        "failurePolicy": "Ignore",
    }
    cluster.create(_WEBHOOKS, {"metadata": {"name": "closed-loop-benchmark"}, "webhooks": [entry]})
    probe = _build_pod(0, 0, 1, _ADVISED)
    _wait_for(
        lambda: "annotations" in cluster.call("POST", f"{PODS}?dryRun=All", probe)["metadata"],
        "the API server does not call the webhook on localhost",
    )


@contextmanager
def _serve(scenario: Scenario, kubeconfig: Path, directory: Path) -> Iterator[_Webhook]:
    """Run ``colocate serve`` with the scenario's model and a new certificate."""
    now, lifetime = datetime.now(UTC), timedelta(days=1)
    ca = issue_ca("closed-loop-benchmark", now, lifetime)
    server = issue_server_certificate(ca, ["localhost"], now, lifetime)
    certificate, key, log = directory / "tls.crt", directory / "tls.key", directory / "serve.log"
    certificate.write_bytes(server.certificate)
    key.write_bytes(server.key)
    write_snapshot(build_model(scenario), directory / "webhook.snapshot")
    config = write_config(
        directory,
        "webhook",
        f"port = 0\nhost = '127.0.0.1'\ntls_cert = '{certificate}'\ntls_key = '{key}'\n"
        f"[[clusters]]\nname = '{CLUSTER}'\n[clusters.kubernetes]\nkubeconfig = '{kubeconfig.resolve()}'\n",
    )
    command = [sys.executable, "-m", "colocation_advisor.cli", "--config", str(config), "serve", "--no-schedule"]
    with log.open("wb") as stderr, subprocess.Popen(command, stderr=stderr) as process:
        try:
            _wait_for(lambda: '"listening"' in log.read_text(encoding="utf-8"), "colocate serve did not start")
            port = re.findall(r'"port": (\d+)', log.read_text(encoding="utf-8"))[0]
            verify = ssl.create_default_context(cadata=ca.certificate.decode())
            with httpx.Client(base_url=f"https://localhost:{port}", verify=verify, timeout=_TIMEOUT_S) as client:
                yield _Webhook(client, ca.certificate)
        finally:
            process.terminate()


def _wait_for(condition: Callable[[], bool], problem: str) -> None:
    deadline = time.monotonic() + _TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError(problem)
        time.sleep(0.25)


def _figure(setting: Setting, arrival: str, by_seed: Sequence[_Result]) -> Figure:
    shares = [result.share for result in by_seed]
    share, mean = float(np.mean(shares)), _Result(*np.mean(by_seed, axis=0))
    return Figure(
        f"share of the oracle's gain, {setting.name}, {arrival}",
        share,
        "",
        goal=f">= {setting.goal}",
        met=share >= setting.goal,
        note=f"{setting.nodes} nodes; mean of {', '.join(f'{value:.3f}' for value in shares)}",
        references={
            "harm, default": mean.default,
            "harm, webhook": mean.advised,
            "harm, oracle": mean.oracle,
            "pods on the first-ranked node": mean.first_ranked,
        },
    )
