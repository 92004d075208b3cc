"""Check how the Helm chart turns values into objects, and which values it rejects."""

import json
import re
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from jobs.config import Settings
from jobs.streams.regions.operator_deployer import MANAGED_LABELS, METRICS_PORT
from testbed.programs.renderers import DEPLOY, find_program
from tests.support.pages.dashboards import queries

pytestmark = pytest.mark.slow
CHART = DEPLOY / "chart"


def helm_template(values: dict[str, Any], *options: str) -> subprocess.CompletedProcess[str]:
    command = [str(find_program("helm")), "template", "advisor", str(CHART), "-n", "ops", "-f", "-", *options]
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True, check=False, timeout=120)


def render(**values: Any) -> list[dict[str, Any]]:
    result = helm_template(values)
    assert result.returncode == 0, result.stderr
    return [item for item in yaml.load_all(result.stdout, yaml.CSafeLoader) if item]


def pods(objects: list[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the pod or pod template of each component."""
    templates = []
    for item in objects:
        spec = item.get("spec", {})
        templates.append(
            item if item["kind"] == "Pod" else spec.get("jobTemplate", item).get("spec", {}).get("template")
        )
    return {pod["metadata"]["labels"]["app.kubernetes.io/component"]: pod for pod in templates if pod}


def settings_table(objects: list[dict[str, Any]]) -> dict[str, Any]:
    [text] = [item["data"]["colocate.toml"] for item in objects if "colocate.toml" in item.get("data", ())]
    return tomllib.loads(text)


def test_the_usual_values_reach_every_pod() -> None:
    shared = {
        "imagePullSecrets": [{"name": "registry"}],
        "tolerations": [{"key": "dedicated", "operator": "Exists"}],
        "nodeSelector": {"pool": "tools"},
        "priorityClassName": "high",
    }
    node_affinity = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "preference": {}}]}
    objects = render(
        **shared,
        schedule="cron",
        image={"repository": "registry.example:5000/advisor", "tag": 20260101, "pullPolicy": "Always"},
        affinity={"nodeAffinity": node_affinity},
        podSecurityContext={"runAsUser": 7},
        podAnnotations={"scrape": True},
        extraEnv=[{"name": "TZ", "value": "UTC"}],
        resources={"limits": {"cpu": 2}},
    )
    by_component = pods(objects)
    assert set(by_component) == {"writer", "webhook", "bootstrap", "jobs", "test"}
    for pod in by_component.values():
        spec, [container] = pod["spec"], pod["spec"]["containers"]
        assert shared.items() <= spec.items()
        assert spec["affinity"]["nodeAffinity"] == node_affinity
        assert (spec["securityContext"]["runAsUser"], spec["securityContext"]["runAsNonRoot"]) == (7, True)
        assert pod["metadata"]["annotations"]["scrape"] == "true"
        assert container["image"] == "registry.example:5000/advisor:20260101"
        assert container["imagePullPolicy"] == "Always"
        assert {"TZ", "COLOCATE_CONFIG"} <= {variable["name"] for variable in container["env"]}
    assert by_component["writer"]["spec"]["containers"][0]["resources"]["limits"]["cpu"] == 2
    assert by_component["test"]["spec"]["containers"][0]["args"] == ["doctor"]
    requests = {name: pod["spec"]["containers"][0]["resources"]["requests"] for name, pod in by_component.items()}
    assert (requests["jobs"], requests["test"]) == (requests["writer"], {"cpu": "10m", "memory": "128Mi"})


@pytest.mark.parametrize(
    ("values", "prefix"),
    [({}, "advisor-colocation-advisor"), ({"nameOverride": "x"}, "advisor-x"), ({"fullnameOverride": "y"}, "y")],
)
def test_names_and_labels_follow_the_release(values: dict[str, str], prefix: str) -> None:
    objects = render(**values, schedule="cron", serviceMonitor=True, features={"disks": True, "streams": True})
    for item in objects:
        if item["kind"] == "CustomResourceDefinition":
            continue
        assert item["metadata"]["name"].startswith(prefix)
        assert item["metadata"]["labels"]["app.kubernetes.io/instance"] == "advisor"
        if item["kind"] in ("Deployment", "StatefulSet"):
            selector = item["spec"]["selector"]["matchLabels"]
            assert selector["app.kubernetes.io/instance"] == "advisor"
            assert selector.items() <= item["spec"]["template"]["metadata"]["labels"].items()
    assert f"--secret-prefix={prefix}" in pods(objects)["bootstrap"]["spec"]["containers"][0]["args"]


def test_settings_are_merged_with_the_defaults() -> None:
    custom = {
        "learn": {"activations": 3_000_000, "period": None},
        "serve": {"open_admission": False},
        "advice": {"excluded_namespaces": ["batch"]},
        "clusters": [{"prometheus": {"match": 'cluster="a"'}}],
    }
    prometheus = {"url": "https://metrics.example/prefix", "tokenKey": "token"}
    table = settings_table(render(mode="prefer", prometheus=prometheus, existingSecret="keys", settings=custom))
    assert repr(table["learn"]) == "{'activations': 3000000}"
    settings = Settings(**table)
    assert (settings.advice.mode, settings.serve.open_admission) == ("prefer", False)
    assert {"batch", "ops", "kube-system"} <= set(settings.advice.excluded_namespaces)
    assert settings.serve.tls_cert and settings.serve.kubernetes_auth and settings.serve.replica_token_file
    [cluster] = settings.clusters
    assert cluster.kubernetes is not None and cluster.prometheus is not None and cluster.openwhisk is None
    assert (cluster.prometheus.url, cluster.prometheus.match) == (prometheus["url"], 'cluster="a"')
    assert cluster.prometheus.token_file == Path("/etc/colocate/secrets/token")


def test_openwhisk_keys_come_from_the_secret_which_replicas_do_not_get() -> None:
    openwhisk = {"url": "https://whisk.example", "namespaces": ["guest"]}
    objects = render(openwhisk=openwhisk, existingSecret="keys", features={"invokerLogs": True})
    source = Settings(**settings_table(objects)).clusters[0].openwhisk
    assert source is not None and source.namespaces[0].key_file == Path("/etc/colocate/secrets/guest")
    assert source.invoker_namespace == "openwhisk"
    volume = {"name": "secrets", "secret": {"secretName": "keys"}}
    assert {name for name, pod in pods(objects).items() if volume in pod["spec"]["volumes"]} == {"writer", "test"}


@pytest.mark.parametrize(
    "change", [{"mode": "prefer"}, {"settings": {"log": {"level": "debug"}}}, {"features": {"disks": True}}]
)
def test_a_change_of_settings_restarts_the_servers(change: dict[str, Any]) -> None:
    before, again, after = pods(render()), pods(render()), pods(render(**change))
    assert before == again
    assert before["writer"] != after["writer"] and before["webhook"] != after["webhook"]


def test_the_doctor_expects_the_job_and_the_rules_that_are_enabled() -> None:
    default = Settings(**settings_table(render())).clusters[0].prometheus
    assert default is not None and (default.advisor_job, default.advisor_rules) == ("", False)
    objects = render(serviceMonitor=True, prometheusRule={"enabled": True})
    expected = Settings(**settings_table(objects)).clusters[0].prometheus
    endpoints = [item["spec"]["endpoints"][0] for item in objects if item["kind"] == "ServiceMonitor"]
    assert expected is not None and expected.advisor_rules
    assert expected.advisor_job == min(endpoint["relabelings"][0]["replacement"] for endpoint in endpoints)


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("settings.advice.namespaces.shop=null", "in observe mode. It records decisions and changes no pods."),
        (
            "settings.advice.namespaces.shop=prefer",
            "observe mode, except for prefer mode in the namespace shop.\n",
        ),
        ("settings.advice.mode=require", "in require mode.\n"),
    ],
)
def test_the_notes_state_the_mode_of_each_namespace(setting: str, expected: str) -> None:
    command = [str(find_program("helm")), "install", "advisor", str(CHART), "--dry-run=client", "--set", setting]
    assert expected in subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stdout


def test_the_values_for_small_nodes_leave_part_of_one_core() -> None:
    by_component = pods(render(**yaml.safe_load((CHART / "values-small-nodes.yaml").read_text())))
    millicores = 0
    for component in ("writer", "webhook", "webhook", "bootstrap"):
        resources = by_component[component]["spec"]["containers"][0]["resources"]
        request, limit = (int(resources[kind]["cpu"].removesuffix("m")) for kind in ("requests", "limits"))
        assert request <= limit
        millicores += limit
    assert millicores < 1000


@pytest.mark.parametrize("values", [{}, {"mode": "scan"}, {"schedule": "cron"}])
@pytest.mark.parametrize(
    ("cpu", "limit"),
    [
        ({}, "500m"),
        ({"requests": {"cpu": 0.5}}, "500m"),
        ({"requests": {"cpu": "600m"}}, None),
        ({"requests": {"cpu": 2}}, None),
        ({"requests": {"cpu": 2}, "limits": {"cpu": 3}}, 3),
    ],
)
def test_training_gets_half_a_core_unless_more_is_requested(
    values: dict[str, str], cpu: dict[str, Any], limit: object
) -> None:
    by_component = pods(render(**values, resources=cpu))
    trainers = by_component.keys() & {"writer", "jobs", "scan"}
    limits = {by_component[name]["spec"]["containers"][0]["resources"]["limits"].get("cpu") for name in trainers}
    assert limits == {limit}


def test_the_webhook_can_use_the_port_that_gke_admits() -> None:
    objects = render(webhook={"port": 10250})
    [container] = pods(objects)["webhook"]["spec"]["containers"]
    assert container["ports"] == [{"name": "https", "containerPort": 10250}]
    assert {"name": "COLOCATE_SERVE__PORT", "value": "10250"} in container["env"]
    policies = [item["spec"] for item in objects if item["kind"] == "NetworkPolicy"]
    assert [rule["ports"][0]["port"] for spec in policies for rule in spec.get("ingress", ())] == [8443, 10250]


def test_an_existing_claim_replaces_the_charts_own() -> None:
    [claim] = [item for item in render(persistence={"storageClass": "fast"}) if item["kind"].endswith("Claim")]
    assert claim["spec"]["storageClassName"] == "fast"
    objects = render(persistence={"existingClaim": "mine"})
    assert not [item for item in objects if item["kind"].endswith("Claim")]
    assert pods(objects)["writer"]["spec"]["volumes"][0]["persistentVolumeClaim"] == {"claimName": "mine"}


@pytest.mark.parametrize(
    ("setting", "expected_name"),
    [
        ("mode=always", "/mode"),
        ("prometheus.url=prometheus:9090", "prometheus/url"),
        ("prometheus.tokenKey=token", "existingSecret"),
        ("features.diskReservations=true", "features/disks="),
        ("streams.namespaces={shop}", "features/streams="),
        ("features.streams=true,streams.namespaces={kube-system}", "kube-system"),
        ("features.streams=true,streams.poolNamespaces={shop}", "streams/namespaces"),
        ("features.invokerLogs=true", "openwhisk/url"),
        ("features.streams=maybe", "features/streams"),
        ("featuers.hosts=true", "featuers"),
        ("ingress.enabled=true", "ingress/host"),
        ("ingress.enabled=true,ingress.host=a,certificates=none", "clientCertificates"),
        ("mode=scan,prometheusRule.enabled=true", "mode=observe"),
        ("externalUrl=advisor.example", "externalUrl"),
        ("schedule=never", "/schedule"),
        ("replicaCount=0", "/replicaCount"),
        ("image.pullPolicy=Sometimes", "image/pullPolicy"),
        ("persistence.size=much", "persistence/size"),
        ("resources.limits.memory=lots", "resources/limits/memory"),
        ("settings.advice=prefer", "settings/advice"),
        ("mode=prefer,settings.advice.mode=observe", "settings/advice/mode"),
        ("mode=null", "mode must not be null"),
        ("prometheus=null", "prometheus must not be null"),
        ("image.repository=registry:5000/advisor:1", "image/tag"),
        ("image.tag=a b", "image/tag"),
        ("replicas=3", "replicas"),
        ("webhook.port=null", "port"),
        ("existingSecret=keys,prometheus.tokenKey=a/b", "prometheus/tokenKey"),
        ("prometheus.url=http://a,settings.clusters[0].prometheus.url=http://b", "set only prometheus/url"),
        ("settings.store.path=/tmp/history.duckdb", "settings/store/path"),
        ("image=advisor:1", "image"),
        ("settings=[advice]", "settings"),
    ],
)
def test_invalid_values_are_rejected_by_name(setting: str, expected_name: str) -> None:
    result = helm_template({}, "--set", setting)
    assert result.returncode != 0
    assert expected_name in result.stderr.replace(".", "/")


@pytest.mark.parametrize(("mode", "suffix"), [("observe", ""), ("scan", "-scan")])
def test_only_the_account_that_reads_prometheus_gets_the_cloud_identity(mode: str, suffix: str) -> None:
    objects = render(mode=mode, prometheus={"url": "http://a"}, serviceAccount={"annotations": {"role": "reader"}})
    accounts = [item["metadata"] for item in objects if item["kind"] == "ServiceAccount"]
    annotations = {account["name"]: account["annotations"] for account in accounts if "annotations" in account}
    assert annotations == {f"advisor-colocation-advisor{suffix}": {"role": "reader"}}


def test_a_digest_and_a_large_number_are_written_as_kubernetes_expects() -> None:
    digest = "sha256:" + "0" * 64
    writer = pods(render(image={"tag": digest}, podAnnotations={"build": 20260101}))["writer"]
    assert writer["spec"]["containers"][0]["image"] == f"colocation-advisor@{digest}"
    assert writer["metadata"]["annotations"]["build"] == "20260101"


def test_every_value_has_a_schema() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text())
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    assert set(schema["properties"]) == {*values, "global"}
    assert set(schema["properties"]["features"]["properties"]) == set(values["features"])


def test_allowed_clients_restrict_the_serving_port() -> None:
    peer = {"ipBlock": {"cidr": "10.0.0.0/28"}}
    policies = [item for item in render(allowedClients=[peer]) if item["kind"] == "NetworkPolicy"]
    own_pods = {"podSelector": {"matchLabels": {"app.kubernetes.io/name": "colocation-advisor"}}}
    assert [rule["from"] for item in policies for rule in item["spec"].get("ingress", ())] == 2 * [[own_pods, peer]]


@pytest.mark.parametrize("certificates", ["own", "certManager"])
def test_managed_certificates_close_the_public_path_of_the_webhook(certificates: str) -> None:
    objects = {(item["kind"], item["metadata"]["name"]): item for item in render(certificates=certificates)}
    [webhook] = next(item for (kind, _), item in objects.items() if kind.startswith("Mutating"))["webhooks"]
    assert "path" not in webhook["clientConfig"]["service"]
    [settings] = (item["data"] for (_, name), item in objects.items() if name.endswith("-admission-token"))
    assert settings["COLOCATE_SERVE__OPEN_ADMISSION"] == "false"


def test_only_its_own_namespace_reaches_the_api_of_a_region_operator() -> None:
    objects = render(networkPolicies=False, features={"streams": True}, streams={"namespaces": ["a", "b"]})
    policies = {item["metadata"]["namespace"]: item["spec"] for item in objects if item["kind"] == "NetworkPolicy"}
    assert set(policies) == {"a", "b"}
    assert policies["a"]["podSelector"]["matchLabels"].items() <= MANAGED_LABELS.items()
    own, metrics = policies["a"]["ingress"]
    assert (own, [port["port"] for port in metrics["ports"]]) == ({"from": [{"podSelector": {}}]}, [METRICS_PORT])


def test_scan_mode_installs_only_a_cron_job_that_reads() -> None:
    objects = render(mode="scan", scan={"args": ["--days=1"]}, existingSecret="s", prometheus={"tokenKey": "t"})
    by_kind = {item["kind"]: item for item in objects}
    assert set(by_kind) == {"ServiceAccount", "ClusterRole", "ClusterRoleBinding", "CronJob"}
    assert {verb for rule in by_kind["ClusterRole"]["rules"] for verb in rule["verbs"]} == {"list"}
    [container] = by_kind["CronJob"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    assert container["args"][-2:] == ["--token-file=/etc/colocate/secrets/t", "--days=1"]


@pytest.mark.parametrize(
    ("persistence", "claim", "n_claims"),
    [({"enabled": True}, "advisor-colocation-advisor-scan", 1), ({"existingClaim": "mine"}, "mine", 0)],
)
def test_the_scan_keeps_its_report_on_a_volume(persistence: dict[str, Any], claim: str, n_claims: int) -> None:
    objects = render(mode="scan", scan={"persistence": persistence})
    assert [item["metadata"]["name"] for item in objects if item["kind"].endswith("Claim")] == n_claims * [claim]
    spec = pods(objects)["scan"]["spec"]
    assert {"name": "reports", "persistentVolumeClaim": {"claimName": claim}} in spec["volumes"]
    assert {"name": "reports", "mountPath": "/reports"} in spec["containers"][0]["volumeMounts"]
    assert "--html=/reports/report.html" in spec["containers"][0]["args"]


def test_one_value_allows_terms_across_namespaces() -> None:
    assert Settings(**settings_table(render())).advice.across_namespaces == ()
    assert Settings(**settings_table(render(acrossNamespaces=True))).advice.across_namespaces == ("*",)


def test_alerts_and_dashboards_link_to_the_ingress() -> None:
    objects = render(
        ingress={"enabled": True, "host": "advisor.example"},
        dashboards={"enabled": True},
        prometheusRule={"enabled": True, "slowdownThreshold": 1.5},
        monitoringLabels={"release": "stack"},
        serviceMonitor=True,
    )
    [rules] = [item for item in objects if item["kind"] == "PrometheusRule"]
    assert rules["metadata"]["labels"]["release"] == "stack"
    [pattern] = set(re.findall('job=~"([^"]*)"', str(rules)))
    endpoints = [item["spec"]["endpoints"][0] for item in objects if item["kind"] == "ServiceMonitor"]
    jobs = [endpoint["relabelings"][0]["replacement"] for endpoint in endpoints]
    assert [bool(re.fullmatch(pattern, job)) for job in (*jobs, "colocation-advisor")] == [True, True, False]
    assert Settings(**settings_table(objects)).alerts.slowdown_threshold == 1.5
    links = [rule["annotations"]["runbook_url"] for rule in rules["spec"]["groups"][1]["rules"] if "alert" in rule]
    assert [link.partition("/ui/")[0] for link in links] == 2 * ["https://advisor.example"]
    maps = [item for item in objects if item["metadata"]["labels"].get("grafana_dashboard") == "1"]
    boards = {name: text for item in maps for name, text in item["data"].items()}
    addresses = [json.loads(text)["templating"]["list"][-1]["query"] for text in boards.values()]
    assert addresses == 5 * ["https://advisor.example"]
    expressions = [query for text in boards.values() for query in queries(json.loads(text))]
    assert set(re.findall(r'\bjob=~"([^"]*)"', str(expressions))) == {pattern}


def test_dashboards_fit_into_the_annotation_of_kubectl_apply_with_the_longest_name() -> None:
    objects = render(fullnameOverride="a" * 63, serviceMonitor=True, dashboards={"enabled": True})
    maps = [item for item in objects if item["metadata"]["labels"].get("grafana_dashboard") == "1"]
    assert len({item["metadata"]["name"] for item in maps}) == 5
    assert max(len(json.dumps(item)) for item in maps) < 256 * 1024


@pytest.mark.parametrize(
    ("values", "roles"), [({}, []), ({"aggregateViewerRole": True}, ["advisor-colocation-advisor-viewer"])]
)
def test_only_the_viewer_role_is_aggregated_and_only_on_request(values: dict, roles: list[str]) -> None:
    label = "rbac.authorization.k8s.io/aggregate-to-view"
    metadata = [item["metadata"] for item in render(**values)]
    assert [each["name"] for each in metadata if each.get("labels", {}).get(label) == "true"] == roles


@pytest.mark.parametrize(
    ("has_teams", "setting", "is_named"),
    [(False, "auto", True), (True, "auto", False), (False, False, False), (True, True, True)],
)
def test_alerts_name_the_aggressor_unless_teams_have_access(has_teams: bool, setting: object, is_named: bool) -> None:
    objects = render(aggregateViewerRole=has_teams, prometheusRule={"enabled": True, "nameAggressor": setting})
    [rules] = [item["spec"]["groups"][1]["rules"] for item in objects if item["kind"] == "PrometheusRule"]
    texts = [str(rule["annotations"]) for rule in rules if "alert" in rule]
    prints_aggressor = [bool(re.search(r"abels\.(aggressor|named_cause)", text)) for text in texts]
    assert prints_aggressor == [is_named, is_named]


def test_one_value_opens_the_writers_port_for_traces() -> None:
    def list_open(objects: list[dict[str, Any]]) -> set[tuple[str, str]]:
        return {
            (item["kind"], item["metadata"]["name"]) for item in objects if "4318" in json.dumps(item.get("spec"))
        }

    objects = render(traces={"receive": True}, fullnameOverride="advisor")
    assert list_open(objects) == {("Service", "advisor"), ("NetworkPolicy", "advisor")}
    assert Settings(**settings_table(objects)).clusters[0].receives_traces
    assert not list_open(render())
