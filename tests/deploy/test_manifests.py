"""Check the manifests' permissions, pod security, webhook safety and consistency with the settings."""

import re
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import jsonschema
import kubernetes_validate
import pytest
import yaml

from colocation_advisor.server.metrics import pipeline_health
from jobs.config import Settings
from jobs.runtime.request_counters import ServerCounters
from jobs.runtime.status_files import WriterStatus
from pipeline.objects import workflow_from_mapping
from rules.recommend import recommend
from rules.view.policy_settings import Policy
from rules.view.view import load_view
from testbed.fakes.scenarios import NOW, Scenario, node
from testbed.programs.renderers import CHART_OPTIONS, render_option
from tools.docgen import metrics

DEPLOY = Path(__file__).parents[2] / "deploy"
COMPONENTS = {name: render_option(name) for name in ("base", *CHART_OPTIONS)}
[SETTINGS] = [item["data"]["colocate.toml"] for item in COMPONENTS["base"] if item["kind"] == "ConfigMap"]
[WEBHOOK] = [item["webhooks"][0] for item in COMPONENTS["base"] if "webhooks" in item]
WORKFLOW_CRD = yaml.safe_load((DEPLOY / "workflows" / "crd.yaml").read_text(encoding="utf-8"))
FEATURES = {"disks", "disk-reservations", "streams", "host-pools"}


def _objects(kind: str, part: str = "base") -> list[dict[str, Any]]:
    return [document for document in COMPONENTS[part] if document["kind"] == kind]


def _verbs_by_resource(roles: Iterable[dict[str, Any]]) -> dict[str, set[str]]:
    verbs: dict[str, set[str]] = {}
    for rule in (rule for role in roles for rule in role["rules"]):
        assert "*" not in [*rule["apiGroups"], *rule["resources"], *rule["verbs"]]
        for resource in rule["resources"]:
            verbs.setdefault(resource, set()).update(rule["verbs"])
    return verbs


SAMPLES = {file.stem: file.read_text(encoding="utf-8") for file in (DEPLOY / "samples").glob("*.yaml")}


@pytest.mark.parametrize("name", sorted(name for name in SAMPLES if name.startswith("workflow")))
def test_workflow_samples_match_the_crd_and_can_be_parsed(name: str) -> None:
    definition = WORKFLOW_CRD
    [version] = definition["spec"]["versions"]
    sample = yaml.safe_load(SAMPLES[name])
    group = definition["spec"]["group"]
    assert (sample["apiVersion"], sample["kind"]) == (
        f"{group}/{version['name']}",
        definition["spec"]["names"]["kind"],
    )
    jsonschema.validate(sample, version["schema"]["openAPIV3Schema"])
    workflow = workflow_from_mapping(sample)
    assert [action.name for action in workflow.actions] == [action["name"] for action in sample["spec"]["actions"]]
    used_fields = {field for action in sample["spec"]["actions"] for field in action}
    described = version["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["actions"]["items"][
        "properties"
    ]
    assert used_fields - {"description", "version", "runtime", "code"} <= set(described)


def test_the_crd_rejects_invalid_workflows() -> None:
    schema = WORKFLOW_CRD["spec"]["versions"][0]["schema"]["openAPIV3Schema"]
    with pytest.raises(jsonschema.ValidationError, match="name"):
        jsonschema.validate({"spec": {"actions": [{"id": "1"}]}}, schema)
    with pytest.raises(jsonschema.ValidationError, match="boolean"):
        jsonschema.validate({"spec": {"native": "yes"}}, schema)


@pytest.mark.slow
def test_the_sample_pod_gets_the_constraints_of_its_workflow() -> None:
    nodes = [node("A", {"gpu": "yes", "disktype": "ssd"}), node("B", {"gpu": "yes"})]
    workflows = [yaml.safe_load(SAMPLES[name]) for name in SAMPLES if name.startswith("workflow")]
    pod = yaml.safe_load(SAMPLES["pod"])
    kubernetes_validate.validate(pod, "1.37", strict=True)
    scenario = Scenario(nodes, workflows=workflows)
    policy = Policy(mode="prefer")
    view = load_view(scenario.snapshot(), "c1", NOW)
    # The sample names another cluster, so its required constraints apply but the model does not.
    recommendation = recommend(scenario.request(pod, policy, view), view, policy, decision="d")
    assert (recommendation.function, recommendation.cause) == ("hello", "other_cluster")
    assert [candidate.name for candidate in recommendation.nodes] == ["A"]


READ = {"get", "list", "watch"}
REVIEWS = {"tokenreviews": {"create"}, "subjectaccessreviews": {"create"}}


def test_the_default_roles_write_nothing_but_events() -> None:
    roles = {role["metadata"]["name"]: role for role in _objects("ClusterRole")}
    [events] = _objects("Role")  # for a halted trial
    assert (events["metadata"]["namespace"], _verbs_by_resource([events])) == ("default", {"events": {"create"}})
    resources = ("namespaces", "nodes", "pods", "resourcequotas", "services", "workflows")
    assert _verbs_by_resource([roles["colocation-advisor-webhook"]]) == dict.fromkeys(resources, READ) | REVIEWS
    writer = _verbs_by_resource([roles["colocation-advisor"]])
    assert {resource: writer.pop(resource) for resource in REVIEWS} == REVIEWS
    owners = ("daemonsets", "deployments", "replicasets", "statefulsets", "cronjobs", "jobs", "rollouts")
    autoscalers = ("horizontalpodautoscalers", "verticalpodautoscalers")
    assert set(writer) == {
        *resources,
        *owners,
        *autoscalers,
        "poddisruptionbudgets",
        "priorityclasses",
        "resourcequotas",
        "limitranges",
        "persistentvolumes",
    }
    assert all(verbs <= READ for verbs in writer.values())
    for binding in _objects("ClusterRoleBinding"):
        assert [binding["roleRef"]["name"]] == [subject["name"] for subject in binding["subjects"]]


#: The write permissions of each feature, by resource.
WRITES = {
    "disks": {},
    "disk-reservations": {
        "availablecapacityreservations": {"create", "update"}, "availablecapacities": {"patch"},
        "leases": {"create", "update"},
    },
    "host-pools": {"nodes": {"patch"}},
    "streams": {
        "pods": {"create", "delete"}, "streamspes": {"create", "patch"}, "streamspes/status": {"patch"},
        "hostpools": {"create", "update"},
        **{each: {"create", "update", "delete"} for each in ("deployments", "services")},
    },
}  # fmt: skip


@pytest.mark.parametrize("feature", sorted(FEATURES))
def test_each_feature_has_a_dedicated_role(feature: str) -> None:
    bound = {
        binding["roleRef"]["name"]
        for kind in ("ClusterRoleBinding", "RoleBinding")
        for binding in _objects(kind, feature)
        if binding["subjects"][0]["name"] == "colocation-advisor"
    }
    assert bound == {f"colocation-advisor-{feature}"}
    roles = [*_objects("ClusterRole", feature), *_objects("Role", feature)]
    verbs = _verbs_by_resource(role for role in roles if role["metadata"]["name"] in bound)
    assert {name: granted - READ for name, granted in verbs.items() if granted - READ} == WRITES[feature]
    other_names = {
        document["metadata"]["name"] for name in set(COMPONENTS) - {feature} for document in COMPONENTS[name]
    }
    assert not bound & other_names


def test_disks_is_the_only_feature_bound_to_the_replicas() -> None:
    for name in COMPONENTS:
        accounts = {
            subject["name"]
            for kind in ("ClusterRoleBinding", "RoleBinding")
            for binding in _objects(kind, name)
            for subject in binding["subjects"]
        }
        if "colocation-advisor-webhook" in accounts:
            assert name in ("base", "disks")


def test_invoker_logs_can_be_read_only_in_the_namespace_of_openwhisk() -> None:
    [role], [binding] = _objects("Role", "invoker-logs"), _objects("RoleBinding", "invoker-logs")
    assert not _objects("ClusterRole", "invoker-logs")
    assert role["metadata"]["namespace"] == binding["metadata"]["namespace"] == "openwhisk"
    assert _verbs_by_resource([role]) == {"pods": {"get", "list"}, "pods/log": {"get"}}


def test_only_cluster_scoped_resources_can_be_written_across_the_cluster() -> None:
    written = {
        resource
        for part in COMPONENTS
        for binding in _objects("ClusterRoleBinding", part)
        for role in _objects("ClusterRole", part)
        if role["metadata"]["name"] == binding["roleRef"]["name"]
        for resource, verbs in _verbs_by_resource([role]).items()
        if verbs - READ
    }
    assert written == {
        *REVIEWS,
        "nodes",
        "availablecapacities",
        "availablecapacityreservations",
        "mutatingwebhookconfigurations",
    }


def test_a_region_operator_may_only_write_statuses_its_lease_and_pes_with_their_pods() -> None:
    roles = [role for role in _objects("Role", "streams") if role["metadata"]["name"] == "colocation-regions"]
    assert {resource for resource, verbs in _verbs_by_resource(roles).items() if verbs - READ} == {
        *("streamscrs/status", "streamscros/status", "leases", "streamspes", "streamspes/status", "pods")
    }


def test_the_certificate_controller_is_limited_to_three_secrets_and_one_webhook() -> None:
    [role], [cluster_role] = _objects("Role", "certificates"), _objects("ClusterRole", "certificates")
    assert [rule.get("resourceNames") for rule in role["rules"] if "get" in rule["verbs"]] == [
        ["colocation-advisor-ca", "colocation-advisor-tls", "colocation-advisor-tokens"]
    ]
    assert [rule["verbs"] for rule in role["rules"] if "resourceNames" not in rule] == [["create"]]
    assert _verbs_by_resource([cluster_role]) == {"mutatingwebhookconfigurations": {"get", "patch"}}
    assert cluster_role["rules"][0]["resourceNames"] == ["colocation-advisor"]
    assert _objects("ClusterRole", "cert-manager") == [cluster_role], "it sets the secret path there too"


@pytest.mark.parametrize("feature", sorted(FEATURES))
def test_each_feature_config_map_enables_its_setting(feature: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def settings_with(*names: str) -> Settings:
        for name in names:
            [config] = _objects("ConfigMap", name)
            for key, value in config["data"].items():
                monkeypatch.setenv(key, value)
        return Settings(**tomllib.loads(SETTINGS))

    setting = {
        "disks": "disks.live",
        "disk-reservations": "disks.reserve",
        "streams": "streams.namespaces",
        "host-pools": "streams.pool_namespaces",
    }[feature]
    group, _, field = setting.partition(".")
    assert not getattr(getattr(settings_with(), group), field)
    needs = {"disk-reservations": ["disks"]}.get(feature, [])
    assert getattr(getattr(settings_with(*needs, feature), group), field) in (True, ("default",))


def test_an_unavailable_webhook_does_not_block_pods() -> None:
    hook = WEBHOOK
    assert hook["failurePolicy"] == "Ignore"
    assert 1 <= hook["timeoutSeconds"] <= 3
    assert hook["sideEffects"] in ("None", "NoneOnDryRun")
    assert hook["reinvocationPolicy"] == "IfNeeded"
    [rule] = hook["rules"]
    assert (rule["operations"], rule["resources"]) == (["CREATE"], ["pods"])


def test_namespaces_are_excluded_by_name_by_label_and_in_the_settings() -> None:
    hook = WEBHOOK
    by_name, by_label, of_aks = hook["namespaceSelector"]["matchExpressions"]
    assert of_aks == {"key": "kubernetes.azure.com/managedby", "operator": "NotIn", "values": ["aks"]}
    assert {"kube-system", "colocation-system"} <= set(by_name["values"])
    assert by_label == {"key": "colocation.internal/ignore", "operator": "DoesNotExist"}
    assert hook["objectSelector"]["matchExpressions"][1] == by_label
    assert by_name["values"] == tomllib.loads(SETTINGS)["advice"]["excluded_namespaces"]


def test_the_default_settings_load_and_use_observe_mode() -> None:
    [config] = _objects("ConfigMap")
    settings = Settings(**tomllib.loads(config["data"]["colocate.toml"]))
    assert settings.advice.mode == "observe"
    assert settings.serve.kubernetes_auth and settings.serve.token_file is None
    assert settings.serve.replica_token_file is not None
    assert not (settings.disks.collect or settings.streams.collect or settings.streams.namespaces)


def _pod_templates() -> dict[str, dict[str, Any]]:
    documents = [document for part in COMPONENTS.values() for document in part]
    templates = {
        document["metadata"]["name"]: document["spec"]["template"]
        for document in documents
        if document["kind"] in ("Deployment", "StatefulSet")
    }
    templates |= {
        document["metadata"]["name"]: document["spec"]["jobTemplate"]["spec"]["template"]
        for document in documents
        if document["kind"] == "CronJob"
    }
    return templates


@pytest.mark.parametrize("name", ["colocation-advisor", "colocation-advisor-webhook"])
def test_every_file_in_the_settings_is_mounted(name: str) -> None:
    [container] = _pod_templates()[name]["spec"]["containers"]
    mounted = [mount["mountPath"] for mount in container["volumeMounts"]]
    settings = tomllib.loads(SETTINGS)
    files = [settings["store"]["path"], *(entry for entry in settings["serve"].values() if isinstance(entry, str))]
    files += [entry["value"] for entry in container["env"] if entry["name"].endswith("_FILE")]
    [config] = _objects("ConfigMap", "client-certificates")
    files += [value for value in config["data"].values() if value.startswith("/")]
    for file in files:
        assert any(file.startswith(f"{path}/") for path in mounted), file
    assert {mount["name"] for mount in container["volumeMounts"]} == {
        volume["name"] for volume in _pod_templates()[name]["spec"]["volumes"]
    }


@pytest.mark.parametrize("name", sorted(_pod_templates()))
def test_pods_pass_the_restricted_profile(name: str) -> None:
    """Check the restricted profile of the Pod Security Standards, and a read-only root file system."""
    pod = _pod_templates()[name]
    assert pod["metadata"]["labels"]["colocation.internal/ignore"] == "true"
    spec = pod["spec"]
    assert not {"hostNetwork", "hostPID", "hostIPC", "initContainers"} & set(spec)
    assert spec["enableServiceLinks"] is False
    assert spec["securityContext"]["runAsNonRoot"] is True
    assert spec["securityContext"]["runAsUser"] > 0
    assert spec["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    kinds = {next(iter(set(volume) - {"name"})) for volume in spec["volumes"]}
    assert kinds <= {"configMap", "emptyDir", "persistentVolumeClaim", "secret"}
    for container in spec["containers"]:
        assert container["securityContext"] == {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        }
        assert set(container["resources"]["requests"]) == {"cpu", "memory"}
        assert not any("hostPort" in port for port in container.get("ports", ()))


def test_replicas_are_spread_and_have_a_disruption_budget() -> None:
    [deployment], [budget] = _objects("Deployment"), _objects("PodDisruptionBudget")
    labels = deployment["spec"]["selector"]["matchLabels"]
    assert deployment["spec"]["replicas"] == 2
    assert budget["spec"] == {"maxUnavailable": 1, "selector": {"matchLabels": labels}}
    spread = deployment["spec"]["template"]["spec"]["topologySpreadConstraints"]
    assert [constraint["topologyKey"] for constraint in spread] == ["kubernetes.io/hostname"]
    assert not any("persistentVolumeClaim" in volume for volume in deployment["spec"]["template"]["spec"]["volumes"])


def test_each_service_selects_only_its_pods() -> None:
    services = {service["metadata"]["name"]: service["spec"]["selector"] for service in _objects("Service")}
    for name, selector in services.items():
        assert selector.items() <= _pod_templates()[name]["metadata"]["labels"].items()
        others = [pod for other, pod in _pod_templates().items() if other != name]
        assert not any(selector.items() <= pod["metadata"]["labels"].items() for pod in others)
    assert WEBHOOK["clientConfig"]["service"]["name"] in services


def test_there_is_one_writer_and_cron_jobs_run_on_its_node() -> None:
    [writer], jobs = _objects("StatefulSet"), _objects("CronJob", "cronjobs")
    assert writer["spec"]["replicas"] == 1
    labels = writer["spec"]["template"]["metadata"]["labels"]
    for job in jobs:
        spec = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
        [term] = spec["affinity"]["podAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        assert term["labelSelector"]["matchLabels"].items() <= labels.items()
        assert job["spec"]["concurrencyPolicy"] == "Forbid"
    commands = [job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"][0]["args"] for job in jobs]
    assert ["collect"] in commands and ["learn"] in commands
    [cron_config] = _objects("ConfigMap", "cronjobs")
    assert cron_config["data"] == {"COLOCATE_SCHEDULE__BUILT_IN": "false"}
    used = [
        source["configMapRef"]["name"] for source in writer["spec"]["template"]["spec"]["containers"][0]["envFrom"]
    ]
    assert cron_config["metadata"]["name"] in used


def test_only_per_process_metrics_are_scraped_from_replicas() -> None:
    """Dashboards sum over instances, so metrics about the shared snapshot must come from the writer only."""
    per_process = {
        metrics.name(family)
        for families in (
            ServerCounters().collect(),
            pipeline_health.snapshot_load_metrics(pipeline_health.SnapshotLoadStatus(), 0.0),
            pipeline_health.watch_metrics((), 0.0), pipeline_health.replica_metrics(WriterStatus(), 0.0),
        )
        for family in families
    } | {"colocation_serving_restarts_total"}  # fmt: skip
    replica_monitor, writer_monitor = _objects("ServiceMonitor", "service-monitor")
    allowed = re.compile(replica_monitor["spec"]["endpoints"][0]["metricRelabelings"][0]["regex"])
    assert {name for family in metrics.families() if allowed.fullmatch(name := metrics.name(family))} == per_process
    assert allowed.fullmatch("colocation_webhook_duration_seconds_bucket")
    for monitor in (writer_monitor, replica_monitor):
        selector = monitor["spec"]["selector"]["matchLabels"]
        [service] = [
            candidate
            for candidate in _objects("Service")
            if selector.items() <= candidate["metadata"]["labels"].items()
        ]
        assert monitor["spec"]["endpoints"][0]["tlsConfig"]["serverName"].startswith(
            f"{service['metadata']['name']}."
        )
