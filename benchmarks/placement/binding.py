"""The rate at which a real scheduler binds pods, with and without the webhook's patch.

The pods resemble those that OpenWhisk invokers create. The timings include creating them.
The benchmark starts its own control plane.
"""

import base64
import itertools
import json
import random
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import jsonpatch
import pyarrow as pa

from benchmarks.placement.cluster import INVOKER_ROLE, NAMESPACE, ROUND_LABEL, Cluster, action_pod, start_cluster
from benchmarks.reporting import ROUNDS, Figure, summarize
from benchmarks.serving.scenario import CLUSTER, build_snapshot, function_name
from colocation_advisor.server.state.assumed_pods import AssumedPods
from colocation_advisor.server.state.snapshot_loader import StateLoader
from colocation_advisor.server.webhook import admission_review
from colocation_advisor.server.webhook.advisor import Advisor
from colocation_advisor.server.webhook.decider import Decider
from featurestore.snapshot import Snapshot
from rules.view.labels import label_value
from rules.view.policy_settings import Policy
from rules.view.view import View, load_view

_NODES, _PODS, _FUNCTIONS, _PAIRS = 1000, 500, 100, 2000
#: The time budget of one figure. Later rounds are dropped if they would exceed it.
_TIME_BUDGET_S = 480.0
#: Builds a pod from a serial number and a function name.
_PodFactory = Callable[[str, str], dict[str, Any]]


def run(scale: float = 1.0, rounds: int = ROUNDS) -> list[Figure]:
    """Measure 500 pods per round on 1,000 nodes at full scale, with and without running pods."""
    nodes, pods = max(20, int(_NODES * scale)), max(20, int(_PODS * scale))
    full, running = _build_scenario(nodes, pods)
    empty = replace(full, tables={**full.tables, "placements": full["placements"].slice(0, 0)})
    with start_cluster() as kubeconfig:
        cluster = Cluster(kubeconfig)
        labels = map(json.loads, full["nodes"]["labels"].to_pylist())
        cluster.create_nodes(dict(zip(full["nodes"]["node"].to_pylist(), labels, strict=True)), cpu="32")
        empty_view = load_view(empty, CLUSTER, empty.created)
        on_empty_nodes, without_affinity = (
            _measure_rounds(cluster, rounds, pods, empty_view, action_pod),
            _measure_rounds(cluster, rounds, pods, empty_view, _pod_without_affinity),
        )
        cluster.create_pods(running)
        with_running_pods = _measure_rounds(cluster, rounds, pods, load_view(full, CLUSTER, full.created), action_pod)
        description = f"{pods} patched pods on {nodes} nodes"
        return [
            _figure(description, pods, on_empty_nodes),
            _figure(f"{description}, with {pods} running pods", pods, with_running_pods),
            _figure(f"{description}, without their own node affinity", pods, without_affinity),
        ]


def _measure_rounds(
    cluster: Cluster, rounds: int, pods: int, view: View, build_pod: _PodFactory
) -> dict[str, list[float]]:
    """Return the seconds that each round took to bind the plain pods and the patched pods."""
    durations: dict[str, list[float]] = {"plain": [], "patched": []}
    started = time.monotonic()
    for number in range(rounds + 1):
        for side, side_durations in durations.items():
            manifests = list(_generate_pods(pods, number, view if side == "patched" else None, build_pod))
            seconds = _time_binding(cluster, manifests, f"{side}-{number}")
            if number:  # The first round is a warm-up.
                side_durations.append(seconds)
        if number >= 3 and (time.monotonic() - started) * (number + 2) / (number + 1) > _TIME_BUDGET_S:
            break
    return durations


def _figure(description: str, pods: int, durations: Mapping[str, Sequence[float]]) -> Figure:
    plain, patched = summarize(durations["plain"]), summarize(durations["patched"])
    ratio = plain.median / patched.median
    return Figure(
        f"binding rate of {description}",
        pods / patched.median,
        "/s",
        pods / plain.median,
        ratio,
        patched.spread,
        note=f"{len(durations['plain'])} interleaved rounds, including creation; baseline: unpatched pods",
    )


def _build_scenario(nodes: int, pods: int) -> tuple[Snapshot, list[dict[str, Any]]]:
    """Return a snapshot of invoker nodes, and the manifests of the pods that run on them."""
    base = build_snapshot(nodes, pods, _FUNCTIONS, _PAIRS)
    running = [_running_pod(row, Policy()) for row in base["placements"].to_pylist()]
    node_labels = [
        json.dumps({**json.loads(encoded), **INVOKER_ROLE}) for encoded in base["nodes"]["labels"].to_pylist()
    ]
    labels = {"nodes": node_labels, "placements": [json.dumps(pod["metadata"]["labels"]) for pod in running]}
    tables = {
        name: base[name].set_column(base[name].column_names.index("labels"), "labels", pa.array(encoded))
        for name, encoded in labels.items()
    }
    return replace(base, tables={**base.tables, **tables}), running


def _running_pod(row: Mapping[str, Any], policy: Policy) -> dict[str, Any]:
    """Return a pod that is already bound, with OpenWhisk's labels and the webhook's function label."""
    pod = action_pod(row["pod"], row["function"])
    owner, _, action = row["function"].partition("/")
    pod["metadata"]["labels"] |= {"openwhisk/namespace": owner, "openwhisk/action": action}
    pod["metadata"]["labels"][policy.key("function")] = label_value(row["function"])
    pod["spec"]["nodeName"] = row["node"]
    return pod


def _pod_without_affinity(serial: str, function: str) -> dict[str, Any]:
    pod = action_pod(serial, function)
    del pod["spec"]["affinity"]
    return pod


def _generate_pods(count: int, number: int, view: View | None, build_pod: _PodFactory) -> Iterator[dict[str, Any]]:
    """Yield pods of random functions. If a view is passed, apply the webhook's patch to them."""
    decider = None
    if view is not None:
        state = cast(StateLoader[View], SimpleNamespace(current=SimpleNamespace(view=view), cluster=CLUSTER))
        decider = Decider(Advisor(state, Policy(mode="prefer"), now=lambda: view.at), AssumedPods())
    rng = random.Random(number)
    for row in range(count):
        pod = build_pod(f"{number * count + row}", function_name(rng.randrange(_FUNCTIONS)))
        if decider is not None and view is not None:
            admission = admission_review.decode_review(_encode_review(pod)).request
            response = json.loads(decider.decide(admission, view.at, dry_run=True).encode_response(admission.uid))[
                "response"
            ]
            pod["metadata"]["annotations"] = {}
            pod = jsonpatch.apply_patch(pod, json.loads(base64.b64decode(response["patch"])))
        yield pod


def _encode_review(pod: Mapping[str, Any]) -> bytes:
    request = {
        "uid": pod["metadata"]["name"],
        "kind": {"group": "", "version": "v1", "kind": "Pod"},
        "resource": {"group": "", "version": "v1", "resource": "pods"},
        "name": pod["metadata"]["name"],
        "namespace": NAMESPACE,
        "operation": "CREATE",
        "userInfo": {"username": "system:serviceaccount:openwhisk:invoker", "groups": ["system:authenticated"]},
        "object": pod,
    }
    return json.dumps({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "request": request}).encode()


def _time_binding(cluster: Cluster, pods: Sequence[Mapping[str, Any]], label: str) -> float:
    """Create the pods with a round label, return the seconds until all are bound, and delete them."""
    for pod in pods:
        pod["metadata"]["labels"][ROUND_LABEL] = label
    with cluster.watch_bound(label) as bound:
        started = time.perf_counter()
        cluster.create_pods(pods)
        if sum(1 for _ in itertools.islice(bound, len(pods))) < len(pods):
            raise RuntimeError(f"the pods of round {label} were not bound in time")
        seconds = time.perf_counter() - started
    cluster.delete_round(label)
    return seconds
