"""A real API server accepts each kind of patch for a culprit's owner, and changes only the intended fields."""

import json
from collections.abc import Callable
from functools import partial

import pytest

from remedies import edits
from remedies.model.pod_cpu import Amounts
from remedies.plan import build_state
from remedies.state import PlanState
from testbed.fakes.plan_clusters import Json, build_cluster, build_findings, container, with_state, workload
from testbed.programs.cluster import Cluster
from testbed.sketches.incident_nodes import GIB

pytestmark = pytest.mark.cluster

VARIABLES = [{"name": "MODE", "value": "fast"}, {"name": "GOMAXPROCS", "value": "16"}]
APP = ("template", "spec", "containers", 1)
THREADS = partial(edits.propose_threads, container="app", old={"GOMAXPROCS": 16}, threads=3)
FEWER_THREADS = {(*APP, "env", 1, "value"): "3"}
PROBE = partial(edits.propose_probe, container="app", old={"timeoutSeconds": 1}, new={"timeoutSeconds": 5})
BANDWIDTH = {"kubernetes.io/egress-bandwidth": "400M", "kubernetes.io/ingress-bandwidth": "400M"}
SPREAD = ("template", "spec", "affinity", "podAntiAffinity", "preferredDuringSchedulingIgnoredDuringExecution", 0)
#: The kind of the workload, the proposal, and the fields of the spec that then differ.
CASES = {
    "threads": ("deployment", THREADS, FEWER_THREADS),
    "threads of a Rollout": ("rollout", THREADS, FEWER_THREADS),
    "CPU limit": (
        "deployment",
        partial(edits.propose_cpu, container="app", cpu=Amounts(0.1, 0.4)),
        {(*APP, "resources", "limits", "cpu"): "400m"},
    ),
    "memory limit": (
        "cronjob",
        partial(edits.propose_memory, container="app", memory=Amounts(0, 4 * GIB)),
        {
            ("jobTemplate", "spec", *APP, "resources", "limits", "memory"): "4Gi",
            ("jobTemplate", "spec", *APP, "resources", "requests", "memory"): "0",
        },
    ),
    "storage limit": (
        "deployment",
        partial(edits.propose_storage, container="app", storage=Amounts(0, 4 * GIB)),
        {
            (*APP, "resources", "limits", "ephemeral-storage"): "4Gi",
            (*APP, "resources", "requests", "ephemeral-storage"): "0",
        },
    ),
    **{
        f"{name} of a {kind}": (kind, propose, expected)
        for kind in ("deployment", "rollout")
        for name, propose, expected in (
            ("probe", PROBE, {(*APP, "livenessProbe", "timeoutSeconds"): 5}),
            (
                "bandwidth",
                partial(edits.propose_annotations, annotations=BANDWIDTH),
                {("template", "metadata", "annotations", key): value for key, value in BANDWIDTH.items()},
            ),
            ("spreading", lambda state, key: edits.propose_spreading(state, key)[0], None),
        )
    },
    "parallelism of a CronJob": (
        "cronjob",
        partial(edits.propose_parallelism, pods=2),
        {("jobTemplate", "spec", "parallelism"): 2},
    ),
    "parallelism of a Job": ("job", partial(edits.propose_parallelism, pods=2), {("parallelism",): 2}),
}


def flatten(value: object, path: tuple = ()) -> dict[tuple, object]:
    if isinstance(value, list):
        value = dict(enumerate(value))
    if not isinstance(value, dict):
        return {path: value}
    return {key: leaf for name, child in value.items() for key, leaf in flatten(child, (*path, name)).items()}


def build_manifest(kind: str, name: str) -> Json:
    containers = [
        container("proxy", image="proxy"),
        container(image="app", env=VARIABLES, livenessProbe={"tcpSocket": {"port": 80}}),
    ]
    [manifest] = workload(f"default/{kind}/{name}", [], *containers)
    manifest["metadata"]["name"] = name
    if kind in ("job", "cronjob"):
        job = manifest["spec"]["jobTemplate"]["spec"] if kind == "cronjob" else manifest["spec"]
        del job["selector"]
        job["parallelism"] = 6
        job["template"]["spec"]["restartPolicy"] = "Never"
    if kind == "cronjob":
        manifest["spec"]["schedule"] = "@daily"
    return manifest


@pytest.mark.parametrize(("kind", "propose", "expected"), CASES.values(), ids=CASES)
def test_proposal_is_accepted(
    cluster: Cluster, kind: str, propose: Callable[[PlanState, str], edits.Proposal], expected: dict | None
) -> None:
    name = cluster.prefix
    key = f"default/{kind}/{name}"
    manifest = build_manifest(kind, name)
    model = with_state(build_cluster({"n1": "16"}), selectors={key: json.dumps({"matchLabels": {"app": name}})})
    model = model.with_controller(key, manifest)
    patch = propose(build_state(build_findings(), model), key).change.patch

    # A Deployment stands in for a Rollout, whose template has the same path.
    collection = f"/apis/batch/v1/namespaces/default/{kind}s"
    if kind in ("deployment", "rollout"):
        collection = "/apis/apps/v1/namespaces/default/deployments"
    before = cluster.create(collection, {"metadata": manifest["metadata"], "spec": manifest["spec"]})
    patch_type = "strategic-merge-patch"
    if isinstance(patch, list):
        patch_type = "json-patch"
    elif kind == "rollout":
        patch_type = "merge-patch"
        patch = {"spec": patch["spec"]}  # A Deployment rejects the kind Rollout.
    path = f"{collection}/{name}?fieldValidation=Strict"
    status, after = cluster.call("PATCH", path, patch, f"application/{patch_type}+json")
    assert status == 200, after
    for spec in (before["spec"], after["spec"]):  # A merge may reorder the lists whose entries have names.
        pod = spec.get("jobTemplate", {"spec": spec})["spec"]["template"]["spec"]
        pod["containers"].sort(key=lambda each: each["name"], reverse=True)
        pod["containers"][1]["env"].sort(key=lambda each: each["name"], reverse=True)
    old = flatten(before["spec"])
    new = flatten(after["spec"])
    changed = {path: new.get(path) for path in old.keys() | new.keys() if old.get(path) != new.get(path)}
    if expected is None:  # The rule selects the workload's own name.
        assert {path[: len(SPREAD)] for path in changed} == {SPREAD}
        assert name in changed.values()
    else:
        assert changed == expected
