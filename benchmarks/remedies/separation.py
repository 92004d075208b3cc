"""Check the prediction that a patch separates two workloads against the real controllers and scheduler.

Each generated cluster is a pool of fake nodes with a victim, an aggressor and other pods. The victim may have its own
anti-affinity, topology spread and update strategy. If the plan rejects a separation, the strongest patch is applied
anyway, to see whether that was necessary. The benchmark starts its own control plane, and plays the kubelets itself.
"""

import random
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from benchmarks.placement.cluster import Cluster, start_cluster
from benchmarks.reporting import Figure
from featurestore.records.findings import Findings
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.collectors.cluster_state import read_cluster_state
from pipeline.collectors.workloads import read_objects
from pipeline.records import KubeContext
from remedies import edits
from remedies.drafts import Draft
from remedies.model.cluster import Cluster as PlannedCluster
from remedies.model.scores import PREFERRED
from remedies.plan import build_state
from remedies.state import Blocked
from rules.affinity.node_terms import HOSTNAME
from rules.affinity.pod_terms import MAX_TOTAL_WEIGHT, split_weight
from rules.affinity.replica_spreading import ZONE

CLUSTERS, _BATCH, _SEED = 200, 25, 2_000
_PODS, _DEPLOYMENTS = "/api/v1/namespaces/default/pods", "/apis/apps/v1/namespaces/default/deployments"
_PATCH = "application/strategic-merge-patch+json"
#: Rounds of the kubelets without any change after which the rollouts count as finished.
_QUIET_ROUNDS = 6
Json = dict[str, Any]


def run(scale: float) -> list[Figure]:
    """Generate the clusters in batches, apply a patch in each, and compare the result with the prediction."""
    results: list[tuple[bool, bool]] = []
    seeds = range(_SEED, _SEED + max(round(CLUSTERS * scale), 1))
    for first in range(0, len(seeds), _BATCH):
        with start_cluster(controllers=True) as kubeconfig:
            client = KubernetesClient(kubeconfig=kubeconfig)
            results += _run_batch(Cluster(kubeconfig), client, seeds[first : first + _BATCH])
    accepted, rejected = ([worked for predicted, worked in results if predicted == kind] for kind in (True, False))
    right = 100 * sum(accepted) / max(len(accepted), 1)
    needless = 100 * sum(rejected) / max(len(rejected), 1)
    return [
        Figure(
            "predictions 'apart' that came true",
            right,
            "%",
            goal="at least 95 %",
            met=right >= 95,
            note=f"of {len(accepted)}",
        ),
        Figure("rejected separations that worked once", needless, "%", note=f"of {len(rejected)}"),
    ]


def _run_batch(api: Cluster, client: KubernetesClient, seeds: Sequence[int]) -> list[tuple[bool, bool]]:
    """Return, for each cluster, whether the separation was predicted to work and whether it did."""

    def read_cluster() -> PlannedCluster:
        _play_kubelets(api)
        return PlannedCluster.load(read_cluster_state(client.list, read_objects(client.list), KubeContext()))

    victims = {seed: _create_cluster(api, seed) for seed in seeds}
    before, predictions = read_cluster(), {}
    draft = Draft(build_state(Findings(), before))
    for seed, spec in victims.items():
        web, hog = f"default/deployment/web-{seed}", f"default/deployment/hog-{seed}"
        try:
            patch, predictions[seed] = edits.keep_apart(draft, web, [hog]).changes[0].patch, True
        except Blocked:
            term = {"labelSelector": {"matchLabels": {"app": f"hog-{seed}"}}, "topologyKey": HOSTNAME}
            terms = spec.get("affinity", {}).get("podAntiAffinity", {}).get(PREFERRED, [])
            terms = terms + [{"weight": weight, "podAffinityTerm": term} for weight in split_weight(MAX_TOTAL_WEIGHT)]
            affinity = {"podAntiAffinity": {PREFERRED: terms}}
            patch, predictions[seed] = {"spec": {"template": {"spec": {"affinity": affinity}}}}, False
        api.call("PATCH", f"{_DEPLOYMENTS}/web-{seed}", patch, _PATCH)
    after, results = read_cluster(), []
    for seed, predicted in predictions.items():
        web, hog = f"default/deployment/web-{seed}", f"default/deployment/hog-{seed}"
        (nodes, zones), (new_nodes, new_zones) = before.count_spread(web), after.count_spread(web)
        deployment = after.controller(web)
        counts = {deployment["status"].get(key) for key in ("replicas", "updatedReplicas", "readyReplicas")}
        is_apart = counts == {deployment["spec"]["replicas"]} and not after.find_shared_nodes(web, [hog])
        worked = is_apart and new_nodes >= 2 / 3 * nodes and new_zones >= zones
        if predicted and not worked:
            print(f"cluster {seed}: {after.nodes_of(web)}, before {before.nodes_of(web)}; {before.nodes_of(hog)}")
        results.append((predicted, worked))
    return results


def _create_cluster(api: Cluster, seed: int) -> Json:
    """Create the nodes and workloads of one cluster, and return the victim's pod specification."""
    rng, pool = random.Random(seed), {"pool": str(seed)}
    n_nodes, n_zones, cores = rng.randint(2, 8), rng.choice((1, 1, 2, 3)), rng.choice((2, 4, 8))
    names = [f"n{seed}-{index}" for index in range(n_nodes)]
    labels = {name: {**pool, HOSTNAME: name, ZONE: f"z{seed}-{index % n_zones}"} for index, name in enumerate(names)}
    api.create_nodes(labels, str(cores))

    def describe_pod(app: str, request: float, **more: Any) -> Json:
        container = {"name": "main", "image": "none", "resources": {"requests": {"cpu": f"{round(1000 * request)}m"}}}
        return {"metadata": {"labels": {**pool, "app": app}}, "spec": {"containers": [container], **more}}

    def deploy(app: str, replicas: int, pod: Json, strategy: Json) -> None:
        spec = {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": app}},
            "template": pod,
            "strategy": strategy,
        }
        api.call("POST", _DEPLOYMENTS, {"metadata": {"name": app, "labels": pool}, "spec": spec})

    hog_nodes = rng.sample(names, rng.randint(1, max(n_nodes // 3, 1)))
    for index, name in enumerate(names):
        for app, share in ((f"hog-{seed}", 0.1 * (name in hog_nodes)), ("other", rng.choice((0, 0, 0.4, 0.75)))):
            if share:
                pod = describe_pod(app, share * cores, nodeName=name)
                owner = {"apiVersion": "example.com/v1", "kind": "Deployment", "name": app, "uid": f"u{seed}"}
                pod["metadata"] |= {"name": f"{app}-{seed}-{index}", "ownerReferences": [owner]}
                api.call("POST", _PODS, pod)
    deploy(f"hog-{seed}", 0, describe_pod(f"hog-{seed}", 0.1), {})
    term = {"labelSelector": {"matchLabels": {"app": f"web-{seed}"}}, "topologyKey": HOSTNAME}
    spread = {**term, "topologyKey": rng.choice((HOSTNAME, ZONE)), "maxSkew": 1}
    spread["whenUnsatisfiable"] = rng.choice(("ScheduleAnyway", "ScheduleAnyway", "DoNotSchedule"))
    spreading: tuple[Json, ...] = (
        {},
        {"affinity": {"podAntiAffinity": {PREFERRED: [{"weight": 100, "podAffinityTerm": term}]}}},
        {"topologySpreadConstraints": [spread]},
    )
    pod = describe_pod(
        f"web-{seed}", cores * rng.choice((0.02, 0.05, 0.15)), nodeSelector=pool, **rng.choice(spreading)
    )
    strategies: tuple[Json, ...] = (
        {},
        {},
        {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}},
        {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}},
    )
    deploy(f"web-{seed}", rng.randint(1, min(n_nodes, 5)), pod, rng.choice(strategies))
    return dict(pod["spec"])


def _play_kubelets(api: Cluster) -> None:
    """Make bound pods Ready and remove terminating ones, until nothing changes any more."""
    quiet, ready = 0, {"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}
    while quiet < _QUIET_ROUNDS:
        time.sleep(1)
        quiet += 1
        for pod in api.call("GET", f"{_PODS}?labelSelector=pool,app!=other")["items"]:
            path = f"{_PODS}/{pod['metadata']['name']}"
            if pod["metadata"].get("deletionTimestamp"):
                api.call("DELETE", f"{path}?gracePeriodSeconds=0")
            elif pod["spec"].get("nodeName") and pod["status"]["phase"] == "Pending":
                with suppress(RuntimeError):  # The pod may have been deleted meanwhile.
                    api.call("PATCH", f"{path}/status", ready, _PATCH)
            else:
                continue
            quiet = 0
