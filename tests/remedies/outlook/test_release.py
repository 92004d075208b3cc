"""The outlooks of whole releases. The nodes a1, a2 and b1 are in the zones a and b. Each has 8 cores and 8 GiB."""

import json
from dataclasses import replace
from pathlib import Path

import pyarrow as pa
import pytest

from colocation_advisor.manifest_evaluation import ReleaseTarget, recommend_release
from colocation_advisor.report.release import outline_release
from colocation_advisor.report.render.markdown import render_markdown_outline
from featurestore.snapshot import TABLES, empty_snapshot
from jobs.release_input import parse_release
from pipeline.collectors.cluster_state import read_release_state
from pipeline.errors import BadInput
from pipeline.objects.workloads import identify_workload
from pipeline.records import KubeContext
from remedies.model.patches import apply_patch
from remedies.outlook.cluster import refresh_snapshot
from testbed.fakes.plan_clusters import HOG, HOSTNAME, WEB, ZONE, build_nodes, edited, policy, read_state, workload
from testbed.fakes.scenarios import GIB, NOW
from tests.support.scheduler_oracle import REQUIRED

ZONES = {"a1": "a", "a2": "a", "b1": "b"}
DB = "shop/statefulset/db"
REPORT = "batch/cronjob/report"
DEFAULT = {"storageclass.kubernetes.io/is-default-class": "true"}


def app(memory=1, limit=None, cpu="100m", **fields):
    resources = {
        "requests": {"cpu": cpu, "memory": f"{memory}Gi"},
        "limits": {"memory": f"{limit}Gi"} if limit else {},
    }
    return {"name": "app", "resources": resources, **fields}


def manifest(key=WEB, container=None, replicas=1, pod=None, hook="", **spec):
    objects = workload(key, [], container or app(), **(pod or {}))
    metadata = {"annotations": {"helm.sh/hook": hook}} if hook else {}
    if objects[0]["kind"] not in ("DaemonSet", "Job", "CronJob"):
        spec["replicas"] = replicas
    [owner] = edited(objects, metadata, **spec)
    if owner["kind"].endswith("Job"):
        owner["spec"].get("jobTemplate", owner)["spec"].pop("selector")
    return [{"apiVersion": "batch/v1" if owner["kind"].endswith("Job") else "apps/v1", **owner}]


def peak(name, node, gibibytes, request=0.0, **columns):
    amounts = {"memory_peak_bytes": gibibytes * GIB, "memory_request_bytes": request * GIB}
    return {"cluster": "c", "workload": name, "node": node, "last_seen": NOW, **amounts, **columns}


def problem(cause="neighbour", culprit=HOG, nodes=("a1",), **fields):
    culprits = [culprit] if cause == "neighbour" else []
    common = {"severity": "warning", "state": "active", "victims": ["shop/deployment/cart"]}
    return {"cause": cause, "culprits": culprits, "nodes": list(nodes), **common, **fields}


def check(release, running=(), *, peaks=(), forbidden="", has_run=True, **document):
    """Return the outlooks. Each workload without `peaks` has used almost no memory."""
    state = read_state(
        [*build_nodes(dict.fromkeys(ZONES, "8"), ZONES), *running], KubeContext(), forbidden, read_release_state
    )
    parsed = parse_release((Path("release.yaml"), each) for each in release)
    sources = [each.source.manifest for each in parsed.workloads if has_run]
    names = [identify_workload(each.namespace, each.name, {}, each.kind, each.name).key for each in sources]
    rows = [*(peak(name, "a1", 0) for name in ("ops/deployment/gone", *state.pods, *names)), *peaks]
    tables = {"peaks": rows, "plans": [{"cluster": "c", "document": json.dumps(document)}]}
    snapshot = refresh_snapshot(empty_snapshot(NOW), "c", state)
    history = {name: pa.Table.from_pylist(rows, TABLES[name]) for name, rows in tables.items()}
    cluster = ReleaseTarget("c", replace(snapshot, tables={**snapshot.tables, **history}), state)
    results = recommend_release(parsed, cluster, None, namespace=None, mode="prefer", at=NOW, warn=pytest.fail)
    return [recommendation.outlook for _, recommendation in results]


def summarise(*arguments, **options):
    return [(outlook.answer, outlook.placed) for outlook in check(*arguments, **options)]


def apply_fixes(release, outlooks):
    return [apply_patch(each, outlook.patch or {}) for each, outlook in zip(release, outlooks, strict=True)]


def storage_class(mode="WaitForFirstConsumer", **fields):
    metadata = {"name": "disks", "annotations": DEFAULT}
    return [
        {"kind": "StorageClass", "metadata": metadata, "provisioner": "x.io", "volumeBindingMode": mode, **fields}
    ]


def claim_spec(**fields):
    return {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "5Gi"}}, **fields}


def database(memory=1, replicas=2, **claim):
    templates = [{"metadata": {"name": "data"}, "spec": claim_spec(**claim)}]
    return manifest(DB, app(memory), replicas, volumeClaimTemplates=templates)


def bound_volume(claim, zone):
    term = {"matchExpressions": [{"key": ZONE, "operator": "In", "values": [zone]}]}
    spec = {
        "claimRef": {"namespace": "shop", "name": claim},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
    }
    return [{"kind": "PersistentVolume", "metadata": {"name": claim}, "spec": spec, "status": {"phase": "Bound"}}]


def test_workload_that_has_never_run_fits_but_is_not_called_safe():
    [outlook] = check(manifest(), has_run=False)
    assert (outlook.answer, outlook.fits, outlook.is_safe) == ("unknown", True, None)
    assert "no history" in outlook.reason


@pytest.mark.parametrize(
    ("change", "answer", "words"),
    [
        ({"apiVersion": "extensions/v1beta1"}, "no", "must be apps/v1"),
        ({"apiVersion": None}, "unknown", "lacks apiVersion"),
        ({"spec": {"selector": {"matchLabels": {"app": "other"}}}}, "no", "does not match"),
        ({"spec": {"selector": {"matchLabels": None, "app": "web"}}}, "no", "empty or invalid"),
        ({"spec": {"selector": None}}, "unknown", "no spec.selector"),
        ({"apiVersion": "apps.kruise.io/v1beta1"}, "yes", "fits"),
    ],
)
def test_manifest_that_the_api_server_would_reject_gets_no_yes(change, answer, words):
    [outlook] = check([apply_patch(manifest()[0], change)])
    assert outlook.answer == answer and words in outlook.reason


def test_changed_selector_or_removed_version_of_another_object_gets_no_yes():
    labels = {"tier": "front"}
    change = {"spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}}}}
    assert summarise([apply_patch(manifest()[0], change)], workload(WEB, ["a1"])) == [("no", 0)]
    budget = {"apiVersion": "policy/v1beta1", "kind": "PodDisruptionBudget", "metadata": {"name": "web"}}
    assert summarise([*manifest(), budget]) == [("unknown", 1)]


def test_daemon_sets_come_first_and_then_the_largest_pods():
    small = manifest(WEB, app(3), 3)
    large = manifest("shop/deployment/large", app(5), 2)
    agent = manifest("shop/daemonset/agent", app(1))
    # Beside the agent, a node holds one large pod or two small ones.
    assert summarise(small + large + agent) == [("no", 2), ("yes", 2), ("yes", 3)]


def test_workload_waits_for_the_room_or_the_pods_of_a_later_one():
    shrinking = manifest(HOG, app(1), 3, strategy={"type": "Recreate"})
    assert summarise(manifest(WEB, app(6), 3) + shrinking, workload(HOG, ZONES, app(4))) == [("yes", 3)] * 2
    term = {"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": HOSTNAME}
    follower = manifest(WEB, app(2), pod={"affinity": {"podAffinity": {REQUIRED: [term]}}})
    assert summarise(follower + manifest(DB)) == [("yes", 1)] * 2


@pytest.mark.parametrize(
    ("key", "hook", "memory", "answers"),
    [
        ("shop/cronjob/backup", "", 5, ["yes", "risky"]),
        ("shop/cronjob/backup", "", 9, ["yes", "no"]),
        ("shop/job/migrate", "pre-upgrade", 5, ["yes", "risky"]),
        ("shop/job/migrate", "", 5, ["no", "yes"]),
        ("shop/job/smoke", "test", 9, ["yes"]),
    ],
)
def test_cron_job_or_hook_that_is_crowded_out_is_a_risk(key, hook, memory, answers):
    release = manifest(WEB, app(4), 6) + manifest(key, app(memory), hook=hook)
    assert [outlook.answer for outlook in check(release)] == answers


def test_autoscaler_of_the_release_replaces_that_of_the_cluster():
    def scaler(minimum):
        target = {"kind": "Deployment", "name": "web"}
        return policy("HorizontalPodAutoscaler", "shop", scaleTargetRef=target, minReplicas=minimum, maxReplicas=9)

    web = manifest(WEB, app(5), None)
    assert summarise(web, scaler(4)) == [("no", 3)]
    assert summarise(web + scaler(2), scaler(4)) == [("yes", 2)]


def test_quota_is_shared_by_the_release_and_freed_by_replaced_pods():
    quota = policy("ResourceQuota", "shop", hard={"requests.memory": "6Gi"})
    assert summarise(manifest(WEB, app(2), 2) + manifest(DB, app(1), 3) + quota) == [("yes", 2), ("no", 2)]
    # Two pods run and one is Pending. The status counts 1 GiB more than these.
    controller, *pods = workload(DB, ZONES, app(1))
    del pods[0]["spec"]["nodeName"]
    running = [controller, *pods, quota[0] | {"status": {"used": {"requests.memory": "4Gi"}}}]
    assert summarise(manifest(DB, app(1), 6), running) == [("no", 5)]


@pytest.mark.parametrize(
    ("policies", "container", "expected", "words"),
    [
        ([{"hard": {"pods": "1"}}], app(), ("no", 1), "pods"),
        ([{"hard": {"pods": "1"}, "scopes": ["BestEffort"]}], app(), ("yes", 2), "fit"),
        ([{"hard": {"limits.memory": "9Gi"}}], app(), ("no", 0), "requires limits.memory"),
        ([{"hard": {"limits.memory": "9Gi"}}, {"default": {"memory": "5Gi"}}], app(), ("no", 1), "5 GiB"),
        ([{"max": {"memory": "2Gi"}}], app(1, 3), ("no", 0), "max.memory"),
        ([{"min": {"memory": "2Gi"}}], app(1), ("no", 0), "min.memory"),
        ([{"maxLimitRequestRatio": {"memory": 2}}], app(1, 3), ("no", 0), "Ratio"),
        ([{"default": {"memory": "2Gi"}}], app(3), ("no", 0), "exceeds its limit"),
        ([{"max": {"memory": "9Gi"}}], {"name": "app"}, ("no", 0), "each pod requests 9 GiB"),
        ([{"type": "Pod", "max": {"memory": "2Gi"}}], app(1), ("no", 0), "requires a memory limit"),
    ],
)
def test_quotas_and_limit_ranges_follow_the_api_server(policies, container, expected, words):
    objects = []
    for spec in policies:
        if "hard" in spec:
            objects += policy("ResourceQuota", "shop", **spec)
        else:
            objects += policy("LimitRange", "shop", limits=[{"type": "Container", **spec}])
    [outlook] = check(manifest(WEB, container, 2), objects)
    assert (outlook.answer, outlook.placed) == expected
    assert words in outlook.reason


def test_missing_permission_leaves_out_only_its_check():
    quota = policy("ResourceQuota", "shop", hard={"pods": "0"})
    [outlook] = check(manifest(), quota, forbidden="resourcequotas")
    assert outlook.answer == "yes"
    assert "list resourcequotas" in outlook.unchecked[0]
    db, web = check(database() + manifest(), storage_class(), forbidden="storageclasses")
    assert (db.answer, web.answer) == ("unknown", "yes")
    assert "storageclasses" in db.reason


def test_priority_class_decides_on_preemption():
    def priority(name, value):
        return [{"kind": "PriorityClass", "metadata": {"name": name}, "value": value}]

    running = [*workload(HOG, ZONES, app(8), priority=10), *priority("low", 5), *priority("high", 20)]
    running += priority("system-node-critical", 2_000_001_000) + priority("system-cluster-critical", 2_000_000_000)
    outlooks = [check(manifest(pod={"priorityClassName": name}), running)[0] for name in ("low", "high", "absent")]
    assert [outlook.answer for outlook in outlooks] == ["no", "unknown", "no"]
    assert "does not exist" in outlooks[-1].reason


def test_injected_sidecar_counts():
    controller, pod = workload(WEB, ["a1"], app(1))
    pod["spec"]["containers"] = [app(1), app(2, name="proxy")]
    assert summarise(manifest(WEB, app(3), 4), [controller, pod]) == [("no", 3)]


@pytest.mark.parametrize(
    ("port", "placed"),
    [
        ({"hostPort": 80}, 2),
        ({"hostPort": 81}, 3),
        ({"hostPort": 80, "protocol": "UDP"}, 3),
        ({"containerPort": 80}, 4),
    ],
)
def test_host_port_is_taken_once_on_each_node(port, placed):
    running = workload(HOG, ["a1"], app(ports=[{"containerPort": 80}]), hostNetwork=True)
    assert check(manifest(WEB, app(ports=[port]), 4), running)[0].placed == placed


def test_workloads_of_a_release_compete_for_a_host_port():
    container = app(ports=[{"hostPort": 80}])
    assert summarise(manifest(WEB, container, 2) + manifest(DB, container, 2)) == [("yes", 2), ("no", 1)]


ONLY_B = [{"matchLabelExpressions": [{"key": ZONE, "values": ["b"]}]}]


@pytest.mark.parametrize(
    ("release", "running", "expected"),
    [
        (database(), storage_class(), ("yes", 2)),
        (database() + storage_class(), [], ("yes", 2)),
        (database(5), storage_class(allowedTopologies=ONLY_B), ("no", 1)),
        (database(5), storage_class("Immediate"), ("yes", 2)),
        (database(5), storage_class("Immediate") + workload(HOG, ["b1"], app(4)), ("unknown", 2)),
        (database(5), bound_volume("data-db-0", "a") + bound_volume("data-db-1", "b"), ("yes", 2)),
        (database(5), bound_volume("data-db-0", "b") + bound_volume("data-db-1", "b"), ("no", 1)),
        (database(storageClassName="absent"), storage_class(), ("unknown", 2)),
        (database(volumeName="old"), storage_class(), ("unknown", 2)),
        (database(), storage_class(provisioner="kubernetes.io/no-provisioner"), ("unknown", 2)),
        (database(), storage_class() + policy("ResourceQuota", "shop", hard={"requests.storage": "9Gi"}), ("no", 1)),
    ],
)
def test_volumes_of_a_stateful_set(release, running, expected):
    assert summarise(release, running) == [expected]


@pytest.mark.parametrize(
    ("mode", "replicas", "answer"),
    [("ReadWriteOnce", 1, "yes"), ("ReadWriteOnce", 2, "unknown"), ("ReadWriteMany", 2, "yes"), (None, 1, "unknown")],
)
def test_claim_of_a_deployment(mode, replicas, answer):
    claim = policy("PersistentVolumeClaim", "shop", **claim_spec(accessModes=[mode])) if mode else []
    volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "policy"}}]
    assert check(manifest(replicas=replicas, pod={"volumes": volumes}) + claim, storage_class())[0].answer == answer


def test_known_risk_outranks_an_unknown_fit():
    [outlook] = check(database(replicas=3), workload(HOG, ["a1"], app(0)), problems=[problem(victims=[DB])])
    assert (outlook.answer, outlook.fits, outlook.is_safe, outlook.patch) == ("risky", None, False, None)


def test_low_limits_are_risks_and_the_patch_raises_them():
    resources = {"requests": {"cpu": "100m", "memory": "1Gi"}, "limits": {"cpu": "200m", "memory": "1Gi"}}
    release = manifest(WEB, {"name": "app", "resources": resources})
    peaks = [peak(WEB, "a1", 2, cpu_usual_cores=0.3, cpu_peak_cores=0.7)]
    [outlook] = check(release, peaks=peaks)
    assert [risk.kind for risk in outlook.risks] == ["limit", "limit"]
    [container] = outlook.patch["spec"]["template"]["spec"]["containers"]
    # 1.1 times 2 GiB, in steps of 256 MiB. Only the request that equalled its limit follows it.
    assert container["resources"] == {"limits": {"memory": "2304Mi", "cpu": "800m"}, "requests": {"memory": "2304Mi"}}
    assert summarise(apply_fixes(release, [outlook]), peaks=peaks) == [("yes", 1)]

    [bounded] = check(release, policy("ResourceQuota", "shop", hard={"limits.memory": "2Gi"}), peaks=peaks)
    assert (bounded.answer, bounded.patch) == ("risky", None)
    assert "ResourceQuota" in bounded.advice


@pytest.mark.parametrize(("hard", "answer"), [("5Gi", "yes"), ("4Gi", "risky")])
def test_last_step_of_a_rolling_update_needs_quota_for_one_old_pod(hard, answer):
    running = workload(WEB, ["a1", "b1"], app(1)) + policy("ResourceQuota", "shop", hard={"memory": hard})
    release = manifest(WEB, app(2), 2)
    outlooks = check(release, running)
    assert outlooks[0].answer == answer
    assert summarise(apply_fixes(release, outlooks), running) == [("yes", 2)]


@pytest.mark.parametrize(
    ("fields", "running", "risky_nodes"),
    [
        (problem(), workload(HOG, ["b1"]), ["b1"]),
        (problem(culprit="ops/daemonset/agent"), workload("ops/daemonset/agent", ZONES), ["a1"]),
        (problem(culprit=REPORT), [], ["a2"]),
        (problem("slow_node"), [], ["a1"]),
        (problem("outside_pods"), [], ["a1"]),
        (problem("outside_pods", severity="info"), [], []),
        (problem("overcommitted_node"), [], []),
        (problem("crowding"), [], []),
    ],
)
def test_open_problem_makes_nodes_risky_only_for_its_victim(fields, running, risky_nodes):
    release = manifest("shop/daemonset/web") + manifest("shop/daemonset/other")
    problems = [fields | {"victims": ["shop/daemonset/web"]}]
    victim, other = check(release, running, peaks=[peak(REPORT, "a2", 0)], problems=problems)
    assert [node for risk in victim.risks for node in risk.nodes] == risky_nodes
    assert (other.answer, other.advice) == ("yes", "")
    assert sum("is not fixed" in note for note in other.notes) == len(risky_nodes)


def test_open_problem_is_a_risk_for_its_culprit():
    [outlook] = check(manifest(HOG), workload(HOG, ["a1"]), problems=[problem()])
    assert (outlook.answer, outlook.patch) == ("risky", None)


@pytest.mark.parametrize("cause", ["neighbour", "outside_pods", "overcommitted_node", "unknown"])
@pytest.mark.parametrize(
    ("fields", "consequences", "answer"),
    [
        ({"harm": {"kills": 1}}, [], "risky"),
        ({"harm": {"evictions": 1}}, [], "risky"),
        ({"harm": {"restarts": 1}}, [], "risky"),
        ({"harm": {}, "resource": "memory", "disruptions": 1}, [], "risky"),
        ({"harm": {"errors": 50}, "resource": "cpu", "disruptions": 1}, [], "yes"),
        ({"harm": {"kills": 1}}, ["f"], "yes"),
        ({"harm": {"kills": 1}, "id": "of another problem"}, [], "yes"),
    ],
)
def test_problem_that_kills_pods_is_a_risk_for_any_workload(cause, fields, consequences, answer):
    finding = {"id": "f", "cause": cause, "severity": "warning", "state": "active", **fields}
    problems = [problem(cause, findings=["f"], consequences=consequences)]
    [outlook] = check(manifest(replicas=3), workload(HOG, ["a1"]), problems=problems, findings=[finding])
    assert outlook.answer == answer


def test_busy_cluster_is_one_note():
    outlooks = check(manifest() + manifest(DB), problems=[problem("crowding")])
    text = render_markdown_outline(outline_release(outlooks, []))
    assert text.startswith("## Yes")
    assert text.count("is busy") == 1


@pytest.mark.parametrize(("request_gib", "answer"), [(1, "risky"), (5, "yes")])
def test_absent_run_counts_only_if_the_scheduler_could_add_it(request_gib, answer):
    release = manifest(WEB, app(4), pod={"nodeName": "a1"})
    assert check(release, peaks=[peak(REPORT, "a1", 6, request_gib)])[0].answer == answer


PARTS = [f"shop/deployment/part-{letter}" for letter in "abcde"]


@pytest.mark.parametrize(("victims", "answers"), [(PARTS, {"yes", "risky"}), ([WEB], {"yes"})])
def test_fixes_keep_the_whole_release_from_the_culprit(victims, answers):
    release = [manifest(name)[0] for name in PARTS]
    running = workload(HOG, ["a1"], app(2))
    problems = [problem(victims=victims)]
    outlooks = check(release, running, problems=problems)
    assert {outlook.answer for outlook in outlooks} == answers
    fixed = check(apply_fixes(release, outlooks), running, problems=problems)
    assert [(each.answer, each.placed, each.notes) for each in fixed] == [("yes", 1, [])] * 5


def test_culprit_of_other_workloads_is_one_note():
    release = manifest(replicas=3) + manifest(DB, pod={"nodeName": "a1"})
    outlooks = check(release, workload(HOG, ["a1", "b1"]), problems=[problem()])
    text = render_markdown_outline(outline_release(outlooks, []))
    assert text.startswith("## Yes")
    assert text.count("is not fixed") == 1


def test_pod_avoids_its_risk_even_if_it_cannot_avoid_a_note():
    running = workload(HOG, ["a1"]) + workload("ops/deployment/other", ["a2", "b1"])
    problems = [problem(victims=[WEB]), problem(culprit="ops/deployment/other")]
    release = manifest(WEB, app(1)) + manifest(DB, app(2), pod={"nodeName": "a2"})
    outlooks = check(release, running, problems=problems)
    assert outlooks[0].answer == "risky"
    assert summarise(apply_fixes(release, outlooks), running, problems=problems) == [("yes", 1)] * 2


def action(target, kind="restrain", finding="f", victims=()):
    change = {"target": target, "summary": "", "command": f"change {target}"}
    fields = {"title": f"Change {target}.", "reason": "", "victims": victims, "finding_ids": [finding]}
    return {"kind": kind, "changes": [change], **fields}


def test_pod_without_a_safe_change_gets_the_fix_of_the_culprit():
    plan = [action("shop/deployment/cart"), action(HOG)]
    problems = [problem(action=0, victims=[WEB], findings=["f"])]
    [outlook] = check(manifest(replicas=2), workload(HOG, ["b1"]), problems=problems, plan=plan)
    assert (outlook.answer, outlook.patch, outlook.action.title) == ("risky", None, f"Change {HOG}.")
    assert outlook.advice == f"Change {HOG}."
    assert "fewer zones" in outlook.notes[0]


@pytest.mark.parametrize(
    ("planned", "is_shown"),
    [
        (action(HOG, "separate", victims=[WEB]), True),
        (action(HOG, "separate", victims=[DB]), False),
        (action(DB, "raise_request", victims=[DB]), False),
        (action(HOG, finding="of another problem"), False),
    ],
)
def test_fix_that_helps_only_others_is_not_shown(planned, is_shown):
    problems = [problem(victims=[DB, WEB], findings=["f"])]
    [outlook] = check(manifest(replicas=2), workload(HOG, ["b1"]), problems=problems, plan=[planned])
    assert (outlook.answer, outlook.action is not None) == ("risky", is_shown)


@pytest.mark.parametrize(("cores", "is_advised"), [(0.05, False), (3.0, True)])
def test_request_that_the_manifest_has_is_not_advised_again(cores, is_advised):
    change = {"target": WEB, "summary": "", "pod_resources": {"cpu_request": cores}}
    plan = [{"kind": "raise_request", "title": "Raise it.", "reason": "", "victims": [WEB], "changes": [change]}]
    problems = [problem(action=0, victims=[WEB])]
    [outlook] = check(manifest(replicas=2), workload(HOG, ["b1"]), problems=problems, plan=plan)
    assert (outlook.answer, outlook.advice == "Raise it.") == ("risky", is_advised)


@pytest.mark.parametrize(("image", "answer"), [({}, "yes"), ({"image": "v2"}, "risky")])
def test_only_a_changed_template_can_stall(image, answer):
    assert summarise(manifest(WEB, app(5, **image), 3), workload(WEB, list(ZONES), app(5))) == [(answer, 3)]


@pytest.mark.parametrize(
    ("old", "new", "answer"),
    [
        ({"env": [{"name": "DEBUG", "value": "1"}]}, {}, "risky"),
        ({"securityContext": {"runAsUser": 0}}, {}, "risky"),
        ({}, {"securityContext": {"allowPrivilegeEscalation": False}}, "risky"),
        ({"image": "web:1", "imagePullPolicy": "Always"}, {"image": "web:1"}, "risky"),
        ({"image": "host:5000/web", "imagePullPolicy": "Always"}, {"image": "host:5000/web"}, "yes"),
        ({"terminationMessagePolicy": "File"}, {"env": [], "tty": False}, "yes"),
        ({"cpu": "500m"}, {"cpu": 0.5}, "yes"),
        ({"cpu": "500m"}, {"cpu": "0.6"}, "risky"),
        ({"args": ["1000m"]}, {"args": ["1"]}, "risky"),
    ],
)
def test_removed_field_is_a_change_but_a_default_or_another_notation_is_not(old, new, answer):
    assert summarise(manifest(WEB, app(5, **new), 3), workload(WEB, list(ZONES), app(5, **old))) == [(answer, 3)]


def account(namespace="shop"):
    return [{"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "mailer", "namespace": namespace}}]


@pytest.mark.parametrize(
    ("pod", "declared", "running", "answer"),
    [
        ({"serviceAccountName": "mailer"}, [], [], "no"),
        ({"serviceAccount": "mailer"}, [], [], "no"),
        ({"serviceAccountName": "mailer"}, account("ops"), account("ops"), "no"),
        ({"serviceAccountName": "mailer"}, account(), [], "yes"),
        ({"serviceAccountName": "mailer"}, [], account(), "yes"),
        ({"serviceAccountName": "default"}, [], [], "yes"),
    ],
)
def test_service_account_must_be_in_the_input_or_the_cluster(pod, declared, running, answer):
    [outlook] = check(manifest(pod=pod) + declared, running)
    assert (outlook.answer, "ServiceAccount mailer" in outlook.reason) == (answer, answer == "no")


def test_unreadable_accounts_or_namespaces_keep_the_answer():
    release = manifest(pod={"serviceAccountName": "mailer"}) + manifest(DB)
    web, db = check(release, forbidden="serviceaccounts")
    assert (web.answer, db.answer, db.unchecked) == ("yes", "yes", [])
    assert "list serviceaccounts" in web.unchecked[0]
    [outlook] = check(manifest(), namespace("restricted"), forbidden="namespaces")
    assert outlook.answer == "yes"
    assert "list namespaces" in outlook.unchecked[0]


def namespace(level=""):
    labels = {"pod-security.kubernetes.io/enforce": level} if level else {}
    return [{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop", "labels": labels}}]


@pytest.mark.parametrize(
    ("release", "running", "level"),
    [
        (manifest() + namespace("baseline"), [], "baseline"),
        (manifest(), namespace("restricted"), "restricted"),
        (manifest() + namespace(), namespace("restricted"), "restricted"),
        (manifest(), namespace("baseline") + workload(WEB, []), "baseline"),
        (manifest() + namespace("privileged"), namespace("restricted"), ""),
        (manifest(), namespace("restricted") + workload(WEB, ["a1"]), ""),
        (manifest("shop/cronjob/backup"), namespace("restricted") + workload("shop/cronjob/backup", []), ""),
        (manifest(HOG), namespace("restricted"), ""),
    ],
)
def test_new_workload_under_pod_security_is_unknown(release, running, level):
    [outlook] = check(release, running)
    assert outlook.answer == ("unknown" if level else "yes")
    assert not level or (f"level {level}" in outlook.reason and "--dry-run=server" in outlook.reason)


def test_daemon_set_that_matches_no_node_gets_a_note():
    [outlook] = check(manifest("shop/daemonset/agent", pod={"nodeSelector": {"pool": "infra"}}))
    assert outlook.answer == "yes"
    assert ["matches no node" in note for note in outlook.notes] == [True]


def test_an_update_may_stall_while_the_old_pod_holds_its_volume():
    pod = {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}
    data = [{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data", "namespace": "shop"}}]
    data[0]["spec"] = {"accessModes": ["ReadWriteOnce"]}
    running = workload(WEB, ["a1"], app(), **pod) + storage_class()
    [outlook] = check(manifest(WEB, app(image="v2"), pod=pod) + data, running)
    assert [risk.kind for risk in outlook.risks] == ["rollout"]


def test_a_higher_limit_keeps_the_default_request():
    defaults = {"type": "Container", "default": {"memory": "1Gi"}, "defaultRequest": {"memory": "128Mi"}}
    running = policy("LimitRange", "shop", limits=[defaults])
    [outlook] = check(manifest(WEB, {"name": "app"}), running, peaks=[peak(WEB, "a1", 2)])
    [container] = outlook.patch["spec"]["template"]["spec"]["containers"]
    assert container["resources"] == {"limits": {"memory": "2304Mi"}, "requests": {"memory": "128Mi"}}


def test_a_misspelled_workload_is_an_error():
    with pytest.raises(BadInput, match="apps/v1 has no kind Deploymnet"):
        check([manifest()[0] | {"apiVersion": "apps/v1", "kind": "Deploymnet"}])


def test_what_is_not_understood_is_no_yes():
    mistaken = manifest(container={"name": "app", "resources": {"request": {"memory": "500Gi"}}})
    other = manifest("shop/deployment/cart")
    kafka = {"apiVersion": "kafka.strimzi.io/v1beta2", "kind": "Kafka", "metadata": {"name": "events"}}
    assert [each.answer for each in check(mistaken + other)] == ["unknown", "yes"]
    outlooks = check([*other, *manifest(container=app(9)), kafka])
    assert [each.answer for each in outlooks] == ["unknown", "no"]
    assert "Kafka events" in outlooks[0].reason


@pytest.mark.parametrize(
    ("name", "is_named"),
    [
        *((name, True) for name in ("web", "shop/Web", "deployment.apps/web", "shop/app/web")),
        ("shop/replicaset/web-5d8f7c9b6d", True),
        *((name, False) for name in ("other/web", "shop/cronjob/web", "shop/pod/web-admin")),
    ],
)
def test_history_under_another_spelling_is_named(name, is_named):
    [outlook] = check(manifest(), peaks=[peak(name, "a1", 1)], has_run=False)
    assert (outlook.answer, name in outlook.reason) == ("unknown", is_named)
