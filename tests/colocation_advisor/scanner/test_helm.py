"""The plan's values are proven with the real Helm, for charts in the common layouts."""

import json
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from colocation_advisor.cli import main
from colocation_advisor.scanner.helm import load_charts
from colocation_advisor.scanner.output_files import write_patches
from featurestore.records.actions import Action
from featurestore.records.findings import Findings
from pipeline.errors import BadInput
from remedies.delivery.helm_values import ANNOTATIONS, Setting
from remedies.model.cluster import Cluster
from remedies.model.scores import PREFERRED
from remedies.plan import add_plan
from remedies.state import Blocked
from testbed.fakes.plan_clusters import HOG, WEB, build_cluster, build_findings, edited, workload
from testbed.programs.renderers import find_program
from tests.support.services.assessments import list_incident_findings
from tests.support.services.sample_incidents import build_kill

pytestmark = pytest.mark.slow

RESOURCES = {"resources": {"requests": {"cpu": "100m"}}}
TEMPLATE = """
kind: Deployment
metadata: {name: web, annotations: {random: r{{ randAlpha 20 }} }}
spec:
  template:
    metadata: {labels: {app: web}}
    spec:
      affinity: AFFINITY
      containers: [{name: app, resources: RESOURCES }]
"""
AUTOSCALER = """
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: web}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: web}
  maxReplicas: 2
  metrics: METRICS
"""


@pytest.fixture(autouse=True)
def helm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(find_program("helm").parent))


def write_chart(path: Path, values: dict, resources: str, affinity: str = "toJson dict") -> None:
    (path / "templates").mkdir(parents=True)
    (path / "Chart.yaml").write_text("{apiVersion: v2, name: inner, version: 1.0.0}")
    (path / "values.yaml").write_text(yaml.safe_dump(values))
    template = TEMPLATE.replace("AFFINITY", f"{{{{ {affinity} }}}}").replace("RESOURCES", f"{{{{ {resources} }}}}")
    (path / "templates" / "web.yaml").write_text(template)


def install(chart: Path, nodes: int, *files: str) -> Cluster:
    output = subprocess.check_output(["helm", "template", "web", chart, *(f"--values={file}" for file in files)])
    marks = {"namespace": "shop", "annotations": {"meta.helm.sh/release-name": "web"}}
    objects = {item["kind"]: edited([item], marks) for item in yaml.safe_load_all(output) if "spec" in item}
    spec = objects["Deployment"][0]["spec"]["template"]["spec"]
    web = edited(workload(WEB, ["n1"], **spec), marks)
    capacities = {f"n{number + 1}": "16" for number in range(nodes)}
    return build_cluster(capacities, web, workload(HOG, ["n1"]), objects.get("HorizontalPodAutoscaler", []))


def plan(chart: Path, nodes: int, *files: str) -> Action:
    cluster = install(chart, nodes, *files)
    return add_plan(build_findings(), cluster, charts=load_charts([f"web={chart}"], files)).plan[0]


def test_autoscaler_of_helm_create_keeps_its_threshold(tmp_path: Path) -> None:
    subprocess.run(["helm", "create", tmp_path / "web"], check=True)
    file = tmp_path / "prod.yaml"
    file.write_text(yaml.safe_dump(RESOURCES | {"autoscaling": {"enabled": True, "maxReplicas": 2}}))
    write_patches(Findings(plan=[plan(tmp_path / "web", 1, str(file))]), tmp_path)
    values = yaml.safe_load((tmp_path / "1-values-shop_web.yaml").read_text())
    millicores = 80 * 100 // values.pop("autoscaling")["targetCPUUtilizationPercentage"]
    assert values == {"resources": {"requests": {"cpu": "1" if millicores == 1000 else f"{millicores}m"}}}
    header = (tmp_path / "1-values-shop_web.yaml").read_text()
    assert all(text in header for text in ("the Helm release web", "CPU target: 80 % → ", "CPU request: 100m → "))


@pytest.mark.parametrize("is_string", [False, True])
def test_component_keeps_its_affinity(tmp_path: Path, is_string: bool) -> None:
    term = {"weight": 1, "podAffinityTerm": {"topologyKey": "rack", "labelSelector": {"matchLabels": {"a": "b"}}}}
    affinity = {"podAntiAffinity": {PREFERRED: [term]}}
    values = {"controller": RESOURCES | {"affinity": yaml.safe_dump(affinity) if is_string else affinity}}
    source = "tpl .Values.controller.affinity . | fromYaml" if is_string else ".Values.controller.affinity"
    write_chart(tmp_path, values, "toJson .Values.controller.resources", f"{source} | toJson")
    proven = plan(tmp_path, 3).changes[0].helm.values["controller"]["affinity"]
    first, second = yaml.safe_load(str(proven))["podAntiAffinity"][PREFERRED]
    assert (first, second["podAffinityTerm"]["namespaces"]) == (term, ["batch"])


def test_an_empty_selector_that_the_chart_lacks_is_not_proven(tmp_path: Path) -> None:
    term = {"topologyKey": "rack"}
    affinity = {"podAntiAffinity": {PREFERRED: [{"weight": 1, "podAffinityTerm": term}]}}
    write_chart(tmp_path, {"affinity": affinity}, "toJson dict", "toJson .Values.affinity")
    term["namespaceSelector"] = {}
    chart = load_charts([f"web={tmp_path}"], [])["web"]
    with pytest.raises(Blocked, match="as it runs"):
        chart.find_values("shop/web", [Setting(WEB, "affinity", affinity, affinity)], {})


def test_chart_without_affinity_gets_the_next_remedy(tmp_path: Path) -> None:
    write_chart(tmp_path, {"cart": RESOURCES, "front": RESOURCES}, "toJson .Values.front.resources")
    assert plan(tmp_path, 3).restarts == [HOG]
    assert list(plan(tmp_path, 1).changes[0].helm.values) == ["front"]


def test_sub_chart_with_an_alias_keeps_its_preset(tmp_path: Path) -> None:
    preset = {"requests": {"cpu": "100m", "memory": "1Gi"}}
    write_chart(tmp_path / "charts/inner", {"preset": preset}, ".Values.resources | default .Values.preset | toJson")
    dependency = "{name: inner, version: 1.0.0, alias: web}"
    (tmp_path / "Chart.yaml").write_text(f"{{apiVersion: v2, name: a, version: 1.0.0, dependencies: [{dependency}]}}")
    assert plan(tmp_path, 1).changes[0].helm.values["web"]["resources"]["requests"]["memory"] == "1Gi"


def test_broken_chart_and_missing_helm_are_bad_input(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_chart(tmp_path, {"password": "hunter2"}, "fail .Values.password")
    with pytest.raises(BadInput, match="does not render") as error:
        load_charts([f"web={tmp_path}"], [])
    assert "hunter2" not in str(error.value)
    with pytest.raises(BadInput, match="not URLs") as error:
        load_charts(["web=oci://ann:hunter2@registry.example/web"], [])
    assert "hunter2" not in str(error.value)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(BadInput, match="not on the PATH"):
        load_charts([f"web={tmp_path}"], [])


def test_team_turns_unchecked_values_into_proven_ones_without_a_cluster(tmp_path: Path) -> None:
    chart = tmp_path / "my chart"
    write_chart(chart, {"front": RESOURCES}, "toJson .Values.front.resources")
    file = tmp_path / "prod.yaml"
    file.write_text("front: {password: hunter2}")
    [action] = add_plan(build_findings(), install(chart, 3), for_teams=True).team_plans["shop"]
    unchecked = action.changes[0].helm
    assert (unchecked.is_proven, list(unchecked.values)) == (False, ["resources"])
    files = write_patches(Findings(plan=[action]), tmp_path).files
    assert [path.name for path in files] == ["1-shop_deployment_web.yaml"]
    command = unchecked.check_command.replace("colocate", f"{sys.executable} -m colocation_advisor.cli", 1)
    output = subprocess.check_output(f"CHART='{chart}'; VALUES={file}; {command}", shell=True)
    assert yaml.safe_load(output) == {"front": unchecked.values}


@pytest.mark.parametrize(("change", "code"), [("[[", 2), ("[]", 2), (f'[["{WEB}","affinity",{{"a":1}},null]]', 1)])
def test_change_that_cannot_be_made_gets_one_line(tmp_path: Path, capsys, change: str, code: int) -> None:
    write_chart(tmp_path, RESOURCES, "toJson .Values.resources")
    assert main(["helm-values", "--chart", f"web={tmp_path}", change]) == code
    output, errors = capsys.readouterr()
    assert (output, errors.count("\n")) == ("", 1)


def test_memory_request_after_a_kill_is_proven(tmp_path: Path) -> None:
    write_chart(tmp_path, RESOURCES, "toJson .Values.resources")
    findings = Findings(findings=list(list_incident_findings([build_kill()])))
    [action] = add_plan(findings, install(tmp_path, 2), charts=load_charts([f"web={tmp_path}"], [])).plan
    assert action.changes[0].helm.values == {"resources": {"requests": {"memory": "3584Mi"}}}


def test_forgotten_values_file_is_reported(tmp_path: Path) -> None:
    write_chart(tmp_path, RESOURCES, "toJson .Values.resources")
    file = tmp_path / "prod.yaml"
    file.write_text("resources: {limits: {memory: 1Gi}}")
    charts = load_charts([f"web={tmp_path}"], [])
    [action] = add_plan(build_findings(), install(tmp_path, 1, str(file)), charts=charts).plan
    assert WEB not in action.restarts
    [mismatch] = charts["web"].warnings
    assert "--values" in mismatch


def test_other_annotations_are_never_copied(tmp_path: Path) -> None:
    write_chart(tmp_path, {"preset": {"token": "hunter2"}}, "toJson dict")
    template = tmp_path / "templates" / "web.yaml"
    annotations = "annotations: {{ .Values.podAnnotations | default .Values.preset | toJson }}"
    template.write_text(template.read_text().replace("labels:", f"{annotations}, labels:"))
    setting = Setting(WEB, ANNOTATIONS, {"cpu": "2"}, None)
    with pytest.raises(Blocked):
        load_charts([f"web={tmp_path}"], [])["web"].find_values("shop/web", [setting], {})


def test_term_that_is_not_deployed_yet_is_not_overwritten(tmp_path: Path) -> None:
    write_chart(tmp_path, RESOURCES | {"affinity": {}}, "toJson .Values.resources", "toJson .Values.affinity")
    file = tmp_path / "next.yaml"
    file.write_text(yaml.safe_dump({"affinity": {"podAntiAffinity": {PREFERRED: [{"weight": 1}]}}}))
    charts = load_charts([f"web={tmp_path}"], [str(file)])
    assert add_plan(build_findings(), install(tmp_path, 3), charts=charts).plan[0].restarts == [HOG]


def test_values_remove_the_selector_of_a_pool(tmp_path: Path) -> None:
    subprocess.run(["helm", "create", tmp_path / "web"], check=True)
    file = tmp_path / "prod.yaml"
    file.write_text("nodeSelector: {agentpool: a}")
    chart = load_charts([f"web={tmp_path}/web"], [str(file)])["web"]
    setting = Setting(WEB, "nodeSelector", None, {"agentpool": "a"})
    assert chart.find_values("shop/web", [setting], {}) == {"nodeSelector": None}


def test_a_copy_in_another_namespace_gets_no_values_for_the_release(tmp_path: Path) -> None:
    write_chart(tmp_path, RESOURCES, "toJson .Values.resources")
    chart = load_charts([f"shop/web={tmp_path}"], [])["shop/web"]
    [action] = add_plan(build_findings(), install(tmp_path, 3), for_teams=True).team_plans["shop"]
    [[_, *fields]] = yaml.safe_load(shlex.split(action.changes[0].helm.check_command)[-1])
    assert chart.find_values("shop/web", [Setting(WEB, *fields)], {})
    with pytest.raises(Blocked):
        chart.find_values("shop/web", [Setting("copy/deployment/web", *fields)], {})


def write_autoscaled_chart(path: Path, metrics: list[dict], source: str) -> None:
    write_chart(path, RESOURCES | {"autoscaling": {"metrics": metrics}}, "toJson .Values.resources")
    (path / "templates" / "autoscaler.yaml").write_text(AUTOSCALER.replace("METRICS", source))


def utilization(resource: str, percent: int) -> dict:
    target = {"type": "Utilization", "averageUtilization": percent}
    return {"type": "Resource", "resource": {"name": resource, "target": target}}


def test_autoscaler_target_is_found_in_a_list(tmp_path: Path) -> None:
    memory = utilization("memory", 80)
    write_autoscaled_chart(tmp_path, [memory, utilization("cpu", 80)], "{{ toJson .Values.autoscaling.metrics }}")
    # 80 % of 100m is 8 % of one core.
    assert plan(tmp_path, 1).changes[-1].helm.values == {
        "resources": {"requests": {"cpu": "1"}},
        "autoscaling": {"metrics": [memory, utilization("cpu", 8)]},
    }


@pytest.mark.extended
def test_hard_coded_autoscaler_target_gives_a_warning(tmp_path: Path) -> None:
    write_autoscaled_chart(tmp_path, [], json.dumps([utilization("cpu", 80)]))
    charts = load_charts([f"web={tmp_path}"], [])
    add_plan(build_findings(), install(tmp_path, 1), charts=charts)
    [warning] = charts["web"].warnings
    assert "CPU target" in warning


def test_list_that_may_hold_a_secret_is_never_copied(tmp_path: Path) -> None:
    metrics = [utilization("cpu", 80), {"password": "hunter2"}]
    write_autoscaled_chart(tmp_path, metrics, "[{{ first .Values.autoscaling.metrics | toJson }}]")
    assert "hunter2" not in repr(plan(tmp_path, 1))


def test_no_kind_of_a_chart_is_mistaken_for_its_values(tmp_path: Path) -> None:
    write_chart(tmp_path, {"front": RESOURCES}, "toJson .Values.front.resources")
    (tmp_path / "templates" / "a.yaml").write_text("{apiVersion: v1, kind: ColocationValues}")
    assert list(plan(tmp_path, 1).changes[0].helm.values) == ["front"]
