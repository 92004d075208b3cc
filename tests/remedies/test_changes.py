"""A change goes to the right cluster, object and container, in the place where it lasts, and can be undone."""

import json
import shlex
import subprocess

import pytest

from featurestore.records.actions import Action, Change
from featurestore.records.findings import CpuLimit, Findings
from pipeline.objects.cluster_state import Throttling
from pipeline.records import KubeContext
from remedies.delivery.commands import kubectl
from remedies.drafts import Draft
from remedies.edits import keep_apart, set_request
from remedies.plan import build_state
from testbed.fakes.plan_clusters import (
    HOG,
    WEB,
    Json,
    autoscaler,
    build_cluster,
    build_findings,
    container,
    edited,
    guaranteed,
    usage,
    vertical_autoscaler,
    with_state,
    workload,
)
from tests.support.services.assessments import judge_and_plan

NODES = {"n1": "16", "n2": "16", "n3": "16"}
TWO = ["n1", "n2"]
ROLLOUT = "shop/rollout/web"
HELM = {"annotations": {"meta.helm.sh/release-name": "store", "meta.helm.sh/release-namespace": "shop"}}
MAIN = container("main", "500m", "2")
PROXY = container("istio-proxy", "100m", "200m")
THROTTLED_PROXY = {"main": Throttling(0.01, 2.0), "istio-proxy": Throttling(0.7, 0.2)}


def start(*groups: list[Json], name: str = WEB) -> Draft:
    return Draft(build_state(build_findings([name]), build_cluster(NODES, *groups)))


def raise_request(*groups: list[Json], name: str = WEB) -> tuple[Change, ...]:
    return set_request(start(*groups, name=name), name, 0.5).changes


def plan_limit(*groups: list[Json], measured: dict[str, Throttling] = THROTTLED_PROXY) -> list[Action]:
    findings = Findings(other_causes=[CpuLimit(victim=WEB, slowdown=2.0)], cpu_usage=[usage(WEB, 0.62)])
    return judge_and_plan(findings, with_state(build_cluster(NODES, *groups), throttling={WEB: measured})).plan


def body(command: str) -> Json:
    return json.loads(shlex.split(command)[-1])


def written_by(manager: str, operation: str = "Update", field: str = "f:template") -> Json:
    return {"managedFields": [{"manager": manager, "operation": operation, "fieldsV1": {"f:spec": {field: {}}}}]}


@pytest.mark.parametrize(
    ("context", "output"),
    [
        (KubeContext('it\'s "a" $(b)', ("/my files/k",)), '|--kubeconfig|/my files/k|--context|it\'s "a" $(b)|get|'),
        (KubeContext("prod", ("/a", "/b c")), "/a:/b c|--context|prod|get|"),
        (KubeContext(), ""),
    ],
)
def test_shell_passes_the_scanned_context_or_runs_nothing(context: KubeContext, output: str) -> None:
    command = kubectl(with_state(build_cluster(NODES), context=context), "get")
    script = 'kubectl() { printf "%s|" "$KUBECONFIG" "$@"; }; ' + command
    assert subprocess.run(["/bin/sh", "-c", script], env={}, capture_output=True, text=True).stdout == output


@pytest.mark.parametrize(
    ("metadata", "manager"),
    [
        (HELM, "the Helm release shop/store"),
        (
            HELM | {"labels": {"helm.toolkit.fluxcd.io/name": "a", "helm.toolkit.fluxcd.io/namespace": "b"}},
            "the Flux HelmRelease b/a",
        ),
        ({"labels": {"kustomize.toolkit.fluxcd.io/name": "apps"}}, "the Flux Kustomization apps"),
        (
            {"annotations": {"argocd.argoproj.io/tracking-id": "store:apps/Deployment:shop/web"}},
            "the Argo CD application store",
        ),
        (
            written_by("argocd-controller") | {"labels": {"app.kubernetes.io/instance": "store"}},
            "the Argo CD application store",
        ),
        ({"labels": {"addonmanager.kubernetes.io/mode": "Reconcile"}}, "the cluster's add-on settings"),
        ({"labels": {"app.kubernetes.io/managed-by": "tanka"}}, "the manifest that tanka applies"),
        (written_by("deployer", "Apply"), "the manifest that deployer applies"),
        (written_by("run rm -r", "Apply"), "the manifest that (unknown) applies"),
        (written_by("kubectl-create") | {"labels": {"app.kubernetes.io/instance": "store"}}, ""),
        (written_by("keda-operator", field="f:replicas"), ""),
    ],
)
def test_managed_object_gets_a_patch_instead_of_a_command(metadata: Json, manager: str) -> None:
    [change] = raise_request(edited(workload(WEB, TWO), metadata))
    assert (change.manager, bool(change.command)) == (manager, not manager)
    assert manager in change.summary
    assert change.patch == {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web", "namespace": "shop"},
        "spec": {"template": {"spec": {"containers": [container(request="500m")]}}},
    }


def test_request_has_no_command_while_its_autoscaler_must_be_changed_by_hand() -> None:
    changes = raise_request(workload(WEB, TWO), edited(autoscaler(), HELM))
    assert [(change.patch["kind"], change.command) for change in changes] == [
        ("HorizontalPodAutoscaler", ""),
        ("Deployment", ""),
    ]


def test_vertical_autoscaler_gets_a_minimum_and_keeps_its_policy() -> None:
    pods = workload(WEB, TWO, container(request="200m"))[1:]
    [change] = raise_request(workload(WEB, []), pods, vertical_autoscaler(minAllowed={"memory": "1Gi"}))
    assert "verticalpodautoscaler/policy --type=merge" in change.command
    default, added = body(change.command)["spec"]["resourcePolicy"]["containerPolicies"]
    assert added == {"containerName": "app", "minAllowed": {"memory": "1Gi", "cpu": "500m"}}
    assert body(change.undo)["spec"]["resourcePolicy"]["containerPolicies"] == [default]


def test_undo_removes_a_request_that_was_absent() -> None:
    [change] = raise_request(workload(WEB, TWO, container(request=None)))
    assert body(change.undo)["spec"]["template"]["spec"]["containers"][0]["resources"] == {"requests": {"cpu": None}}


def test_pod_level_request_is_the_one_that_changes() -> None:
    scaler, change = raise_request(workload(WEB, TWO, resources={"requests": {"cpu": "200m"}}), autoscaler())
    assert '"averageValue":"140m"' in scaler.command
    assert body(change.command)["spec"]["template"]["spec"] == {"resources": {"requests": {"cpu": "500m"}}}


def rollout() -> list[Json]:
    """Return a Rollout, its ReplicaSet and their pods."""
    replica_set, *pods = workload("shop/replicaset/web", TWO, container("log", None), container())
    for pod in pods:
        pod["metadata"]["ownerReferences"][0]["kind"] = "ReplicaSet"
    owner = {"ownerReferences": [{"kind": "Rollout", "name": "web", "controller": True}]}
    return [replica_set | {"kind": "Rollout"}, *edited([replica_set], owner), *pods]


def test_patch_for_a_rollout_does_not_replace_its_containers() -> None:
    [change] = raise_request(rollout(), name=ROLLOUT)
    assert "rollout.argoproj.io/web --type=json" in change.command
    assert change.patch == [
        {"op": "test", "path": "/spec/template/spec/containers/1/name", "value": "app"},
        {"op": "add", "path": "/spec/template/spec/containers/1/resources", "value": {"requests": {"cpu": "500m"}}},
    ]
    assert change.undo == change.command.replace("500m", "100m")


@pytest.mark.parametrize("is_readable", [True, False])
def test_rollout_gets_a_patch_for_separation(is_readable: bool) -> None:
    objects = rollout() if is_readable else rollout()[1:]
    [change] = keep_apart(start(objects, workload(HOG, ["n1"])), ROLLOUT, [HOG]).changes
    assert (change.patch["kind"], "--type=merge" in change.command) == ("Rollout", is_readable)


def test_cron_job_is_patched_without_a_restart() -> None:
    job = "batch/cronjob/report"
    draft = keep_apart(start(workload(WEB, TWO), workload(job, [])), job, [WEB])
    assert (list(draft.changes[0].patch["spec"]), draft.restarts) == (["jobTemplate"], ())


def test_only_the_throttled_container_gets_a_higher_limit() -> None:
    [action] = plan_limit(workload(WEB, TWO, MAIN, PROXY))
    assert action.changes[0].command.endswith("-c istio-proxy --requests=cpu=100m --limits=cpu=1")
    assert ("istio-proxy" in action.title, action.gain_share) == (True, pytest.approx(0.95))


def test_native_sidecar_is_patched_among_the_init_containers() -> None:
    [action] = plan_limit(workload(WEB, TWO, MAIN, initContainers=[PROXY | {"restartPolicy": "Always"}]))
    assert body(action.changes[0].command)["spec"]["template"]["spec"] == {
        "initContainers": [container("istio-proxy", "100m", "1")]
    }


def test_injected_sidecar_is_changed_through_its_annotations() -> None:
    [action] = plan_limit(workload(WEB, [], MAIN), workload(WEB, TWO, MAIN, PROXY)[1:])
    annotations = {"sidecar.istio.io/proxyCPU": "100m", "sidecar.istio.io/proxyCPULimit": "1"}
    assert body(action.changes[0].command)["spec"]["template"] == {
        "metadata": {"annotations": annotations},
        "spec": {},
    }


def test_unknown_injector_gets_the_setting() -> None:
    pods = workload(WEB, TWO, MAIN, container("agent", limit="200m"))[1:]
    [change] = plan_limit(workload(WEB, [], MAIN), pods, measured={"agent": Throttling(0.5)})[0].changes
    assert (change.command, change.patch) == ("", None)
    assert "200m → 1 for the container agent" in change.summary


def test_no_limit_changes_if_the_throttled_container_is_unknown() -> None:
    [action] = plan_limit(workload(WEB, TWO, MAIN, PROXY), measured={})
    assert (action.changes, "which container" in action.notes[0]) == ([], True)


@pytest.mark.parametrize(("main", "proxy", "actions"), [("4", "200m", 1), ("2", "1", 0), ("2", None, 0)])
def test_only_the_limit_of_the_throttled_container_is_a_remedy(main: str, proxy: str | None, actions: int) -> None:
    containers = container("main", limit=main), container("istio-proxy", limit=proxy)
    assert len(plan_limit(workload(WEB, TWO, *containers))) == actions


def test_throttled_service_stays_guaranteed() -> None:
    [action] = plan_limit(workload(WEB, TWO, guaranteed("2")), measured={})
    assert action.changes[0].command.endswith("--requests=cpu=4 --limits=cpu=4")
    assert action.reserved_cores == 4


def test_pod_level_limit_rises_with_that_of_a_container() -> None:
    [action] = plan_limit(workload(WEB, TWO, MAIN, PROXY, resources={"limits": {"cpu": "2"}}))
    resources = body(action.changes[0].command)["spec"]["template"]["spec"]["resources"]
    assert resources == {"requests": {"cpu": "600m"}, "limits": {"cpu": "2800m"}}


def test_raised_pod_level_limit_is_a_remedy() -> None:
    web = workload(WEB, TWO, resources={"limits": {"cpu": "4"}})
    assert plan_limit(web, measured={"app": Throttling(0.7, 2.0)}) == []


def test_limit_under_a_vertical_autoscaler_is_set_with_the_current_request() -> None:
    pods = workload(WEB, TWO, container("main", "250m", "1"))[1:]
    [action] = plan_limit(workload(WEB, [], MAIN), pods, vertical_autoscaler(), measured={})
    assert action.changes[0].command.endswith("deployment/web -c main --requests=cpu=250m --limits=cpu=2")


def test_throttled_init_container_does_not_hide_the_cause() -> None:
    web = workload(WEB, TWO, MAIN, initContainers=[container("migrate", limit="100m")])
    [action] = plan_limit(web, measured={"migrate": Throttling(1.0, 0.1), "main": Throttling(0.2, 2.0)})
    assert "-c main" in action.changes[0].command


def test_each_throttled_container_gets_a_limit_of_its_own_size() -> None:
    [action] = plan_limit(workload(WEB, TWO, MAIN, PROXY), measured=THROTTLED_PROXY | {"main": Throttling(0.7)})
    containers = action.changes[0].patch["spec"]["template"]["spec"]["containers"]
    assert containers == [container("main", "500m", "4"), container("istio-proxy", "100m", "1")]


def test_request_for_exclusive_cores_stays_a_whole_number() -> None:
    draft = start(workload(WEB, TWO, guaranteed("2"), guaranteed("200m", "proxy")))
    assert set_request(draft, WEB, 4).changes[0].command.endswith("-c app --requests=cpu=4 --limits=cpu=4")


@pytest.mark.parametrize(("request_", "warnings"), [("8", 0), ("9", 1)])
def test_warns_if_the_next_rollout_ends_a_separation(request_: str, warnings: int) -> None:
    draft = keep_apart(start(workload(WEB, TWO), workload(HOG, ["n1"], container(request=request_))), WEB, [HOG])
    assert sum(f"next rollout of {HOG}" in note for note in draft.notes) == warnings
