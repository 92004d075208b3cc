"""``colocate doctor`` finds problems in a fake cluster and suggests fixes."""

import json
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import yaml

from colocation_advisor.doctor import check_runner, kubernetes_checks
from colocation_advisor.doctor.check_result import CheckResult
from jobs import config
from jobs.config import DiskSettings, ServeSettings
from jobs.config.feature_settings import StreamsSettings
from pipeline.collectors.windows.cluster_selection import SeveralClusters
from testbed.fakes.fake_cluster import FakeCluster, fake_cluster, node
from testbed.fakes.http_server import Reply
from testbed.fakes.kube_server import status
from testbed.programs.prometheus import needs_prometheus, start_prometheus


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[FakeCluster]:
    with fake_cluster(tmp_path) as running:
        yield running


def run_doctor(
    cluster: FakeCluster, clock_offset: timedelta = timedelta(0), **groups: object
) -> dict[tuple[str, str], CheckResult]:
    """Run the checks with some groups of settings replaced and with a shifted local clock."""
    settings = config.load_settings(cluster.home / "colocate.toml").model_copy(update=groups)
    store = settings.store.model_copy(
        update={
            "path": cluster.database,
        }
    )
    findings = check_runner.run_checks(
        settings.model_copy(update={"store": store}), datetime.now(UTC), lambda: datetime.now(UTC) + clock_offset
    )
    return {(item.source, item.check): item for item in findings}


def test_healthy_cluster_has_no_failures(cluster: FakeCluster) -> None:
    findings = run_doctor(cluster)
    assert {item.verdict for item in findings.values()} == {"ok", "warning"}
    assert findings["kubernetes", "list nodes"].said == "2 found"
    assert findings["kubernetes", "list pods"].said == "6 found"
    assert findings["kubernetes", "action pods"].said == "6 of 6 pods"
    assert findings["kubernetes", "disk_type"].said == "set on 2 of 2 nodes"
    assert findings["kubernetes", "network_bytes_per_s"].verdict == "warning", "no node carries the label"
    assert findings["prometheus", "node.cpu_cores"].said == "found for 2 nodes"
    assert findings["prometheus", "pod.memory_bytes"].said == "found for 6 pods"
    assert findings["openwhisk", "namespace guest"].said == "500 activations in the last hour"
    assert all(item.fix for item in findings.values() if item.verdict == "warning" and item.source != "store")


@pytest.mark.parametrize(("minutes", "direction"), [(-5, "ahead of"), (5, "behind")])
def test_clock_skew_is_reported_for_every_source(cluster: FakeCluster, minutes: int, direction: str) -> None:
    findings = run_doctor(cluster, timedelta(minutes=minutes))
    for source in ("kubernetes", "prometheus", "openwhisk"):
        clock = findings[source, "clock"]
        assert clock.verdict == "warning"
        assert direction in clock.said
        assert "NTP" in clock.fix


def test_synchronised_clocks_pass(cluster: FakeCluster) -> None:
    findings = run_doctor(cluster)
    assert {findings[item, "clock"].verdict for item in ("kubernetes", "prometheus", "openwhisk")} == {"ok"}


def test_missing_permissions_are_named_with_a_fix(cluster: FakeCluster) -> None:
    cluster.kube.denied = {("", "pods", "watch"), ("streams.ibm.com", "streamscrs", "list")}
    findings = run_doctor(cluster)
    pods, regions = (findings["kubernetes", f"permissions: {item}"] for item in ("answering", "regions"))
    assert (pods.verdict, pods.said) == ("failed", "not allowed to watch pods")
    assert "role" in pods.fix
    assert (regions.verdict, regions.said) == ("failed", "not allowed to list streamscrs.streams.ibm.com")
    assert "streams.collect" in regions.fix


def test_permissions_are_checked_only_for_enabled_features(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MY_POD_NAMESPACE", "storage")
    (source,) = config.load_settings(cluster.home / "colocate.toml").clusters
    assert source.openwhisk is not None
    openwhisk = source.openwhisk.model_copy(update={"invoker_namespace": "openwhisk"})
    off = run_doctor(cluster, disks=DiskSettings(collect=False), streams=StreamsSettings(collect=False))
    assert cluster.colocate("trial", "start").returncode == 0
    on = run_doctor(
        cluster,
        clusters=[source.model_copy(update={"openwhisk": openwhisk})],
        disks=DiskSettings(live=True, reserve=True),
        serve=ServeSettings(kubernetes_auth=True),
        streams=StreamsSettings(namespaces=("shop",), pool_namespaces=("shop",)),
    )
    checked = [{check for _, check in findings if check.startswith("permissions: ")} for findings in (on, off)]
    assert checked[0] == {f"permissions: {name}" for name in kubernetes_checks.FEATURE_PERMISSIONS}
    assert checked[1] == {"permissions: answering", "permissions: workloads"}
    assert on["kubernetes", "permissions: lease of disk reservations"].said == "3 of 3 granted in namespace storage"


def test_node_autoscaler_is_reported(cluster: FakeCluster) -> None:
    assert ("kubernetes", "node autoscaler") not in run_doctor(cluster)
    scaled = node("n5")
    scaled["metadata"]["labels"] = {"karpenter.sh/nodepool": "default"}
    cluster.kube.put("/api/v1/nodes", [node("n0"), scaled])
    findings = run_doctor(cluster)["kubernetes", "node autoscaler"]
    assert findings.verdict == "warning"
    assert findings.said.startswith("Karpenter ")
    assert findings.fix


@pytest.mark.parametrize(
    ("name", "verdict", "said"),
    [("web", "warning", "0 of 6 pods"), ("wskowdev-invoker-00-4-guestimages-crop", "ok", "6 of 6 pods")],
)
def test_action_pods_without_labels_are_known_by_name(
    cluster: FakeCluster, name: str, verdict: str, said: str
) -> None:
    pods = [json.loads(item) for item in cluster.kube.collections["/api/v1/pods"]]
    for number, pod in enumerate(pods):
        pod["metadata"] |= {"name": f"{name}{number}", "labels": {"app": "web"}}
    cluster.kube.put("/api/v1/pods", pods)
    finding = run_doctor(cluster)["kubernetes", "action pods"]
    assert (finding.verdict, finding.said) == (verdict, said)
    assert ("kubernetes.function_labels" in finding.fix) is (verdict == "warning")


@pytest.mark.parametrize(("without_request", "verdict"), [(0, "ok"), (2, "warning")])
def test_action_pods_without_a_cpu_request_get_a_limit_range(
    cluster: FakeCluster, without_request: int, verdict: str
) -> None:
    pods = [json.loads(item) for item in cluster.kube.collections["/api/v1/pods"]]
    for number, pod in enumerate(pods):
        requests = {"memory": "256Mi"} if number < without_request else {"cpu": "100m"}
        pod["spec"]["containers"] = [{"name": "user-action", "resources": {"requests": requests}}]
    cluster.kube.put("/api/v1/pods", pods)
    finding = run_doctor(cluster)["kubernetes", "CPU requests of actions"]
    assert finding.verdict == verdict
    if without_request:
        assert finding.said.startswith("2 of 6 ")
        limit_range = yaml.safe_load(finding.snippet)
        assert limit_range["metadata"]["namespace"] == "openwhisk"
        assert limit_range["spec"]["limits"] == [{"type": "Container", "defaultRequest": {"cpu": "100m"}}]


def test_forbidden_pod_list_names_the_permission(cluster: FakeCluster) -> None:
    cluster.kube.script.extend([None, *[status(403, "pods is forbidden")] * 3])
    finding = run_doctor(cluster)["kubernetes", "list pods"]
    assert finding.verdict == "failed"
    assert "list pods" in finding.fix


def test_wrong_key_is_reported_but_not_printed(tmp_path: Path) -> None:
    extra = '[[clusters.openwhisk.namespaces]]\nname = "other"\nkey = "user-of-guest:wordOfGuest"\n'
    with fake_cluster(tmp_path, extra=extra) as cluster:
        findings = run_doctor(cluster)
    assert findings["openwhisk", "namespace guest"].verdict == "ok"
    finding = findings["openwhisk", "namespace other"]
    assert (finding.verdict, finding.fix) == ("failed", "configure a key or token with read permission")
    assert "wordOfGuest" not in finding.said


def test_missing_required_metric_fails_and_optional_metric_warns(cluster: FakeCluster) -> None:
    cluster.prometheus_faults.append(Reply('{"status":"success","data":{"resultType":"matrix","result":[]}}'))
    findings = run_doctor(cluster)
    assert ("prometheus", "node usage") not in findings, "the failure is reported only once, for the metric"
    for metric in ("pod.cpu_cores", "pod.memory_bytes"):
        finding = findings["prometheus", metric]
        assert (finding.verdict, finding.said) == ("failed", "found for 0 pods")
        assert "scraped" in finding.fix and "optional" not in finding.fix
    hint = findings["prometheus", "node-exporter"]
    assert hint.verdict == "warning"
    assert hint.fix.startswith("optional")
    assert findings["kubernetes", "list nodes"].verdict == "ok", "other sources are not affected"


@pytest.mark.extended
def test_node_exporter_fails_only_after_it_was_seen(cluster: FakeCluster) -> None:
    empty = Reply('{"status":"success","data":{"resultType":"matrix","result":[]}}')
    cluster.prometheus_faults.append(empty)
    assert cluster.colocate("collect", "usage").returncode == 0
    cluster.prometheus_faults.clear()
    assert cluster.colocate("collect", "usage").returncode == 0
    cluster.prometheus_faults.append(empty)
    result = cluster.colocate("collect", "usage")
    assert (result.returncode, "node-exporter" in result.stdout, "node-exporter" in result.stderr) == (3, True, True)
    assert run_doctor(cluster)["prometheus", "node-exporter"].verdict == "failed"


def test_mode_on_a_namespace_is_reported(cluster: FakeCluster) -> None:
    key = "colocation.internal/mode"
    cluster.kube.put("/api/v1/namespaces", [
        {"metadata": {"name": "guest", "annotations": {key: "prefer"}}},
        {"metadata": {"name": "shop", "labels": {key: "require"}}},
        {"metadata": {"name": "plain", "labels": {"team": "a"}}},
        {"metadata": 7},
    ])  # fmt: skip
    finding = run_doctor(cluster)["kubernetes", "modes of namespaces"]
    assert finding.verdict == "warning"
    assert finding.said == "colocation.internal/mode only affects pods, but is set on guest, shop"
    assert "advice.namespaces" in finding.fix


def test_malformed_workflows_are_named(cluster: FakeCluster) -> None:
    spec = {"actions": [{"name": "f", "performanceProfile": {"cpu": "huge"}}]}
    malformed = [{"metadata": {"namespace": "ow", "name": f"w{number}"}, "spec": spec} for number in range(5)]
    cluster.kube.put("/apis/wp5.physics-faas.eu/v1alpha1/workflows", malformed)
    finding = run_doctor(cluster)["kubernetes", "list workflows"]
    assert finding.said.startswith("0 found, 5 unreadable: workflow w0: actions[0].performanceProfile.cpu: 'huge'")
    assert all(f"workflow w{number}: " in finding.said for number in range(3))
    assert finding.said.endswith("; and 2 more")


def test_malformed_node_is_reported_and_others_are_counted(cluster: FakeCluster) -> None:
    malformed = {**node("n7"), "status": {"allocatable": {"cpu": "16g"}}}
    cluster.kube.put("/api/v1/nodes", [node("n0"), malformed])
    finding = run_doctor(cluster)["kubernetes", "list nodes"]
    assert finding.verdict == "warning"
    assert finding.said.startswith("1 found, 1 unreadable")
    assert "16g" in finding.said


@needs_prometheus
@pytest.mark.prometheus
@pytest.mark.parametrize(("every", "verdict"), [(30, "ok"), (120, "warning")])
def test_step_too_short_for_scrape_interval_is_reported(tmp_path: Path, every: int, verdict: str) -> None:
    now = int(datetime.now(UTC).timestamp())
    lines = [f'up{{instance="a:1"}} 1 {at}' for at in range(now - 3600, now, every)]
    history = tmp_path / "history.openmetrics"
    history.write_text("\n".join(["# TYPE up gauge", *lines, "# EOF", ""]), encoding="utf-8")
    with start_prometheus(history) as url:
        file = tmp_path / "colocate.toml"
        file.write_text(f'[[clusters]]\nname = "edge"\n[clusters.prometheus]\nurl = "{url}"\n', encoding="utf-8")
        findings = {
            item.check: item
            for item in check_runner.run_checks(config.load_settings(file), datetime.fromtimestamp(now, UTC))
        }
    assert findings["scrapes"].verdict == verdict, findings["scrapes"].said
    assert ("schedule.step" in findings["scrapes"].fix) == (verdict == "warning")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["collect", "doctor"])
def test_clusters_that_cannot_be_told_apart_are_bad_configuration(
    command: str, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def survey(*_: object) -> None:
        raise SeveralClusters("site", {"east": {"n1"}, "west": {"n1"}}, {})

    monkeypatch.setattr("jobs.history.window_collection.survey_server", survey)
    monkeypatch.setattr("colocation_advisor.doctor.learnability.survey_server", survey)
    result = cluster.colocate(command)
    assert result.returncode == 2
    assert """prometheus.match = 'site="east"'""" in " ".join(result.stdout.split())
