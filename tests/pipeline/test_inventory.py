"""The inventory says what the trusted series cannot show, and how to get it in that monitoring set-up."""

import re
import subprocess
import textwrap
from collections.abc import Iterable
from pathlib import Path

import msgspec
import numpy as np
import pytest
import yaml

from colocation_advisor.doctor.inventory_checks import check_inventory
from colocation_advisor.doctor.text_output import render_findings
from colocation_advisor.report.render.terminal import render_summary
from featurestore.records.findings import Findings
from pipeline.collectors.windows.collector import list_seen_metrics
from pipeline.collectors.windows.survey import CPU, MEMORY, PRESSURE, PROBES, QueryOptions, survey_server
from pipeline.monitoring.inventory import (
    EXPORTERS,
    METRICS,
    Exporter,
    Inventory,
    SeenMetrics,
    fill_snippet,
    take_inventory,
)
from pipeline.monitoring.monitoring_setups import SETUPS, recognise_setup
from testbed.fakes.fake_prometheus import FakePrometheus
from testbed.locations import REPOSITORY
from testbed.programs.prometheus import needs_prometheus
from testbed.sketches.incident_nodes import RawSeries

OPTION = "add --monitoring-namespace {}"
GRAFANA = {"job": "integrations/kubernetes/cadvisor"}
AZURE = {"instance": "ama-metrics-ksm.kube-system.svc.cluster.local:8080"}
GKE = {"project_id": "shop", "location": "europe-west1"}
CHART = {"job": "kubernetes-nodes-cadvisor"}
SNIPPETS = [
    fill_snippet(remedy, EXPORTERS).snippet for setup in SETUPS for remedy in setup.remedies if remedy.snippet
]


def lack(pattern: str, labels: dict[str, str], *, has_api: bool = True, **fields: object) -> Inventory:
    """Return the inventory of a set-up that has all metrics except those that begin with a pattern."""
    metrics = {name: (0.0, 900.0) for name in EXPORTERS if not re.match(pattern, name)}
    seen = SeenMetrics((0, 900), metrics, has_pressure=True, setup=recognise_setup([labels]))
    inventory = take_inventory(msgspec.structs.replace(seen, **fields), 0, 900, has_api=has_api)
    assert inventory is not None
    return inventory


def expose(metrics: Iterable[str], since_s: int = 0, **target: str) -> list[RawSeries]:
    """Return the series of one target up to the second 1,200, and its series ``up``."""
    times = np.arange(since_s, 1201, 60.0)
    about = {"namespace": "shop", "pod": "web", "container": "app"}
    return [("up", target, times, np.ones(len(times))), *((name, target | about, times, times) for name in metrics)]


def survey(series: list[RawSeries], **options: object) -> Inventory:
    source = FakePrometheus([*expose(METRICS[Exporter.CADVISOR], job="kubelet", instance="n1"), *series])
    queries = QueryOptions(**options)
    inventory = take_inventory(
        list_seen_metrics(survey_server(source, 0, 1200, queries), queries), 0, 1200, has_api=True
    )
    assert inventory is not None
    return inventory


def test_complete_series_need_no_words() -> None:
    assert lack("kubelet_evictions|container_spec_", {}).describe(OPTION) == ""


@pytest.mark.parametrize(
    ("labels", "pattern", "words"),
    [
        (CHART, "prober", ["failed probes", "Scrape /metrics/probes"]),
        (GRAFANA, "container_pressure|node_nf", ["container_pressure_*", "node_nf_conntrack_*", "includeMetrics"]),
        (AZURE, "container_sockets", ["conntrack", "container_sockets", "keep-list"]),
        (
            GKE,
            "container_pressure|node_|kube_",
            ["Install node-exporter and kube-state-metrics", "Add a ClusterNode"],
        ),
        ({"clusterArn": "prod"}, "node_", ["disk load", "Install node-exporter"]),
        ({"job": "mine"}, "node_filesystem", ["full disks", "node_filesystem_*", "Let Prometheus scrape"]),
    ],
)
def test_names_the_blind_spot_the_metric_and_the_setting(
    labels: dict[str, str], pattern: str, words: list[str]
) -> None:
    text = lack(pattern, labels).describe(OPTION)
    assert [word for word in words if word not in text] == []


@pytest.mark.parametrize("setup", [setup.name for setup in SETUPS])
def test_the_worst_case_has_three_lines(setup: str) -> None:
    all_but_one_of_each = f"(?!{CPU}|{MEMORY}|kube_pod_info|node_uname_info)"
    text = lack(all_but_one_of_each, {}, setup=setup).describe(OPTION)
    assert len(textwrap.wrap(text, 80, break_on_hyphens=False)) <= 3


@pytest.mark.parametrize(
    ("labels", "pattern", "has_pressure", "blames_kernel"),
    [(GRAFANA, "container_pressure", False, False), (GRAFANA, "$^", False, True), (CHART, PRESSURE, False, True)],
)
def test_the_kernel_is_not_blamed_for_an_allow_list(
    labels: dict[str, str], pattern: str, has_pressure: bool, blames_kernel: bool
) -> None:
    text = lack(pattern, labels, has_pressure=has_pressure).describe(OPTION)
    assert ("cgroup v2" in text, "includeMetrics" in text) == (blames_kernel, not blames_kernel)


@pytest.mark.parametrize(("has_api", "subjects"), [(True, ["old kills"]), (False, ["kills", "full memory"])])
def test_the_api_fills_some_blind_spots(has_api: bool, subjects: list[str]) -> None:
    assert list(lack("kube_|node_memory", {}, has_api=has_api).blind_spots) == subjects


def test_a_summary_without_problems_says_what_it_cannot_see() -> None:
    findings = Findings(workloads=3, assessed=3, inventory=lack("prober", CHART))
    assert render_summary(findings).split("\n\n")[1].startswith("Cannot fully see failed probes.")


@pytest.mark.parametrize(("trusted", "ignored"), [((), {Exporter.STATE: "infra"}), (("infra",), {})])
def test_the_only_exporter_is_named_but_not_trusted(trusted: tuple[str, ...], ignored: dict[Exporter, str]) -> None:
    state = expose(METRICS[Exporter.STATE], job="ksm", instance="10.1.0.2:8080", namespace="infra", pod="ksm")
    inventory = survey(state, monitoring_namespaces=trusted)
    assert (inventory.ignored, "old kills" in inventory.blind_spots) == (ignored, bool(ignored))
    assert ("--monitoring-namespace infra" in inventory.describe(OPTION)) == bool(ignored)


def test_no_result_is_complete_without_the_exporters_in_default() -> None:
    state = expose(METRICS[Exporter.STATE], job="ksm", instance="10.1.0.2:8080", namespace="default", pod="ksm")
    inventory = survey(state)
    assert inventory.lacks_essentials
    assert "--monitoring-namespace default" in inventory.describe_missing_trust(OPTION)
    assert [check.check for check in check_inventory("c", inventory) if check.verdict == "failed"] == [
        "trust: kube-state-metrics"
    ]
    assert "incomplete" in render_summary(Findings(workloads=3, assessed=3, inventory=inventory)).split("\n\n")[0]
    assert not survey(state, monitoring_namespaces=("default",)).ignored
    genuine = expose(METRICS[Exporter.STATE], job="ksm", instance="10.1.0.3:8080", namespace="monitoring", pod="ksm")
    assert not survey([*state, *genuine]).ignored


def test_the_api_server_is_no_tenant_of_default() -> None:
    target = {"job": "apiserver", "instance": "10.1.0.1:443", "namespace": "default", "service": "kubernetes"}
    assert "prober_probe_total" not in survey(expose([PROBES], **target)).missing
    assert "prober_probe_total" in survey(expose([PROBES], **target, pod="impostor")).missing


def test_says_that_an_exporter_appeared_halfway_or_runs_twice() -> None:
    series = expose(METRICS[Exporter.NODE], 550, job="node", instance="n1:9100")
    for instance in "ab":
        series += expose(["kube_pod_info"], job="ksm", instance=instance)
    late, twice = survey(series).remarks
    assert late.startswith("node-exporter is missing at the start") and "00:10 UTC" in late
    assert twice.startswith("All 2 targets of kube-state-metrics were read")


def test_a_metric_that_the_user_replaces_is_not_missing() -> None:
    source = FakePrometheus(expose([CPU], job="kubelet", instance="n1"))
    options = QueryOptions(queries={"pod.cpu_pressure": "my_pressure"})
    seen = list_seen_metrics(survey_server(source, 0, 1200, options), options)
    assert (set(seen.metrics), seen.has_pressure) == ({CPU, PRESSURE}, True)


@pytest.mark.parametrize(("now", "is_failure", "is_blind"), [(1000, True, False), (900 + 86_401, False, True)])
def test_an_exporter_that_disappears_is_a_failure_for_a_day(now: int, is_failure: bool, is_blind: bool) -> None:
    earlier = SeenMetrics((0, 900), dict.fromkeys(EXPORTERS, (0, 900)))
    recent = SeenMetrics((now, now), {CPU: (now, now)})
    assert recent.describe_disappearance(now) == ""
    seen = recent.merge(earlier)
    inventory = take_inventory(seen, now - 86_400, now, has_api=True)
    assert inventory is not None
    assert (bool(seen.describe_disappearance(now)), "old kills" in inventory.blind_spots) == (is_failure, is_blind)


def test_the_doctor_prints_a_snippet_with_only_the_missing_metrics() -> None:
    findings = list(check_inventory("", lack("container_sockets|kubelet_evictions|prober", GKE)))
    manifest = yaml.safe_load(render_findings(findings).partition("\n\n")[2])
    kept = [endpoint["metricRelabeling"][0]["regex"] for endpoint in manifest["spec"]["endpoints"]]
    assert (manifest["kind"], kept) == ("ClusterNodeMonitoring", ["container_sockets", "kubelet_evictions", PROBES])


def test_an_unknown_setup_gets_the_list_of_metrics() -> None:
    [finding] = check_inventory("", lack("node_nf", {"job": "mine"}))
    assert finding.fix.endswith(": node_nf_conntrack_entries, node_nf_conntrack_entries_limit")
    assert not finding.snippet


def test_every_snippet_is_yaml_without_a_placeholder() -> None:
    for snippet in SNIPPETS:
        assert yaml.safe_load(snippet)
        assert not re.search(r"\$[a-z]", snippet)


@pytest.mark.slow
@needs_prometheus
def test_prometheus_accepts_the_scrape_jobs(tmp_path: Path) -> None:
    jobs = {str(document): document[0] for document in map(yaml.safe_load, SNIPPETS) if isinstance(document, list)}
    renamed = [job | {"job_name": str(number)} for number, job in enumerate(jobs.values())]
    assert len(renamed) == 5
    for job in renamed:
        del job["kubernetes_sd_configs"]  # Debian builds Prometheus without this discovery.
    (tmp_path / "config").write_text(yaml.safe_dump({"scrape_configs": renamed}))
    subprocess.run(["promtool", "check", "config", "--syntax-only", tmp_path / "config"], check=True)


def test_the_inventory_has_every_metric_that_the_collectors_name() -> None:
    sources = [
        path for part in ("windows", "incidents") for path in REPOSITORY.glob(f"pipeline/collectors/{part}/*.py")
    ]
    pattern = r'"((?:container|kube|kubelet|machine|node|prober)_\w+[a-z])"'
    names = {name for path in sources for name in re.findall(pattern, path.read_text())}
    columns_and_labels = {"node_busy_ratio", "node_cpu_cores", "node_steal_ratio", "node_type"}
    assert names - EXPORTERS.keys() == columns_and_labels
