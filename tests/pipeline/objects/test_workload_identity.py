"""Workload names and selectors follow the naming conventions of the Kubernetes controllers."""

from typing import Any

import msgspec
import pytest

from pipeline.collectors.workloads import read_objects
from pipeline.objects.workloads import (
    Workload,
    derive_run_selector,
    group_run_names,
    guess_workload,
    identify_workload,
    is_batch,
    map_owners_to_templates,
    stable_selector,
)
from pipeline.records import Listing


@pytest.mark.parametrize(
    ("labels", "kind", "owner", "expected"),
    [
        ({"pod-template-hash": "5d8f7c9b6"}, "ReplicaSet", "cart-5d8f7c9b6", "shop/deployment/cart"),
        ({"rollouts-pod-template-hash": "5d8f7c9b6"}, "ReplicaSet", "cart-5d8f7c9b6", "shop/rollout/cart"),
        ({"app": "cart"}, "ReplicaSet", "cart-5d8f7c9b6", "shop/replicaset/cart-5d8f7c9b6"),
        ({}, "ReplicaSet", "cart-5d8f7c9b6", "shop/deployment/cart"),
        ({}, "StatefulSet", "db", "shop/statefulset/db"),
        ({}, "Job", "backup-29971560", "shop/cronjob/backup"),
        ({}, "Job", "migrate-20260131", "shop/job/migrate"),
        ({"serving.knative.dev/service": "hi"}, "ReplicaSet", "hi-00002-deployment-5d8f7c9b6", "shop/service/hi"),
        ({}, "ReplicaSet", "hi-00002-deployment-5d8f7c9b6", "shop/service/hi"),
        ({}, "SparkApplication", "etl", "shop/sparkapplication/etl"),
        ({}, "Node", "n1", "shop/staticpod/p"),
        ({"dag_id": "Daily_Sales", "task_id": "load"}, "", "", "shop/dagrun/daily-sales"),
        ({"workflows.argoproj.io/workflow-template": "etl"}, "Workflow", "nightly-run", "shop/workflow/etl"),
        ({"manager.runner.gitlab.com/name": "shared"}, "", "", "shop/runner/shared"),
        ({"dag_id": "sales"}, "StatefulSet", "db", "shop/statefulset/db"),
        ({}, "", "", "shop/pod/p"),
    ],
)
def test_identifies_the_top_owner(labels: dict[str, str], kind: str, owner: str, expected: str) -> None:
    assert identify_workload("shop", "p", labels, kind, owner).key == expected


def test_known_owners_take_precedence_over_names() -> None:
    manual, scheduled = Workload("shop", "Job", "once"), Workload("shop", "Job", "load-29971560")
    owners = {manual: Workload("shop", "CronJob", "backup"), scheduled: None}
    assert identify_workload("shop", "p", {}, "Job", manual.name, owners).key == "shop/cronjob/backup"
    assert identify_workload("shop", "p", {}, "Job", scheduled.name, owners).key == "shop/job/load"


@pytest.mark.parametrize(
    ("pod", "expected"),
    [
        ("cart-api-5d8f7c9b6-x2x7k", "deployment/cart-api"),
        ("a" * 50 + "-5d8f7c9x2x7k", "deployment/" + "a" * 50),
        ("backup-29971560-x2x7k", "cronjob/backup"),
        ("db-0", "statefulset/db"),
        ("agent-x2x7k", "daemonset/agent"),
        ("other-x2x7k", "controller/other"),
        ("build-x7k2p-9dnjj", "job/build"),
        ("build-x7k2p-3-9dnjj", "job/build"),
        ("backup-29971560-0-x2x7k", "cronjob/backup"),
        ("agent-x7k2p-9dnjj", "job/agent"),
        ("proxy-https-9dnjj", "controller/proxy-https"),
        ("runner-t7qe4xazk-project-42-concurrent-3-slmayjqi", "pod/runner-t7qe4xazk"),
        ("redis-cache", "pod/redis-cache"),
    ],
)
def test_guesses_the_workload_from_a_pod_name(pod: str, expected: str) -> None:
    known = {("shop", "agent"): Workload("shop", "DaemonSet", "agent")}
    assert guess_workload("shop", pod, known).key == f"shop/{expected}"


def _cron_job(labels: dict[str, str]) -> dict[str, Any]:
    return {"jobTemplate": {"spec": {"template": {"metadata": {"labels": labels}}}}}


@pytest.mark.parametrize(
    ("kind", "spec", "expected"),
    [
        ("Rollout", {"selector": {"matchLabels": {"app": "a", "rollouts-pod-template-hash": "5d"}}}, {"app": "a"}),
        ("Job", {"selector": {"matchLabels": {"batch.kubernetes.io/controller-uid": "1"}}}, {"job-name": "w"}),
        ("CronJob", _cron_job({"app": "a", "helm.sh/chart": "a-1.2"}), {"app": "a"}),
        ("CronJob", _cron_job({}), None),
        ("Service", {}, {"serving.knative.dev/service": "w"}),
        ("ReplicaSet", {"selector": {"matchLabels": {"pod-template-hash": "5d"}}}, None),
    ],
)
def test_selectors_omit_revisions(kind: str, spec: dict[str, Any], expected: dict[str, str] | None) -> None:
    assert stable_selector(Workload("shop", kind, "w"), spec) == (expected and {"matchLabels": expected})


@pytest.mark.parametrize(
    ("pod", "kind", "owner", "expected"),
    [
        ("p", "Job", "build-x7k2p", "job/build"),
        ("p", "Job", "test-3f9a61c-2026-01-31", "job/test"),
        ("p", "Job", "backup-pgsql", "job/backup-pgsql"),
        ("p", "Workflow", "etl-1798318080", "workflow/etl"),
        ("p", "TaskRun", "release-run-x7k2p-compile", "taskrun/release-run-compile"),
        ("etl-3f9a61c07be2d845-exec-1", "Pod", "etl-1798318080106279625-driver", "sparkapplication/etl"),
        ("etl-1798318080106279625-driver", "SparkApplication", "etl-1798318080106279625", "sparkapplication/etl"),
        ("etl-3f9a61c07be2d845-driver", "", "", "sparkapplication/etl"),
        ("sales-load-u3wq0r7a", "", "", "pod/sales-load"),
        ("debug-postgres", "", "", "pod/debug-postgres"),
        ("p", "Deployment", "preview-3f9a61c", "deployment/preview-3f9a61c"),
    ],
)
def test_runs_form_one_workload(pod: str, kind: str, owner: str, expected: str) -> None:
    assert identify_workload("ci", pod, {}, kind, owner).key == f"ci/{expected}"


def test_imported_runs_are_grouped_but_functions_are_not() -> None:
    names = ["ci/job/build-x7k2p", "ci/deployment/web-x7k2p", "guest/images/resize-20260131", "guest/hello"]
    assert list(map(group_run_names, names)) == ["ci/job/build", *names[1:]]


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        ([{"app": "web"}], {"matchLabels": {"app": "ci"}}),
        (
            [{"app": "ci"}],
            {"matchLabels": {"app": "ci"}, "matchExpressions": [{"key": "job-name", "operator": "Exists"}]},
        ),
        ([{"app": "ci", "job-name": "lint"}], None),
    ],
)
def test_the_selector_of_runs_matches_future_runs_only(others: list[dict[str, str]], expected: object) -> None:
    run = {"app": "ci", "job-name": "build-x7k2p", "commit": "3f9a61c", "attempt": "1"}
    assert derive_run_selector([run], others) == expected


@pytest.mark.parametrize(
    ("kind", "name"), [("Job", "../../shop/x"), ("A/b", "c"), ("Job", "\x1b[2J"), ("Job", "x" * 254)]
)
def test_ignores_an_owner_that_cannot_exist(kind: str, name: str) -> None:
    assert identify_workload("evil", "p", {}, kind, name).key == "evil/pod/p"
    owners = {Workload("evil", "ReplicaSet", "r"): Workload("evil", kind, name)}
    assert identify_workload("evil", "p", {}, "ReplicaSet", "r", owners).key == "evil/replicaset/r"


@pytest.mark.parametrize(("labels", "is_kept"), [(10, True), (10_000, False)])
def test_drops_a_selector_that_would_bloat_the_pods_of_others(labels: int, is_kept: bool) -> None:
    selector = {"matchLabels": {f"key-{number}": "x" for number in range(labels)}}
    item = msgspec.json.encode({"metadata": {"namespace": "evil", "name": "d"}, "spec": {"selector": selector}})

    def list_objects(path: str, **_: str) -> Listing:
        return Listing((msgspec.Raw(item),) if path.endswith("/deployments") else (), "1")

    [encoded] = read_objects(list_objects).selectors.values()
    assert (encoded is not None) == is_kept


def test_a_pod_of_the_control_plane_is_a_service_even_if_its_owner_is_not_known() -> None:
    workload = guess_workload("kube-system", "etcd-node-1")
    assert workload == identify_workload("kube-system", "etcd-node-1", {}, "Node", "node-1")
    assert not is_batch(workload.key)


def test_a_deleted_run_joins_the_template_that_the_labels_of_a_live_run_name() -> None:
    owners = {("ci", pod): Workload("ci", "Workflow", "etl-run") for pod in ("live", "deleted")}
    labelled = {("ci", "live"): "ci/workflow/etl"}
    assert map_owners_to_templates(owners, labelled) == {"ci/workflow/etl-run": "ci/workflow/etl"}
