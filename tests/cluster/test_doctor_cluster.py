"""`colocate doctor` checks permissions and the clock against a real API server."""

from datetime import UTC, datetime
from pathlib import Path

import pytest
import yaml

from colocation_advisor.doctor import kubernetes_checks
from colocation_advisor.doctor.check_runner import run_checks
from jobs.config import ClusterSettings, DiskSettings, KubernetesSettings, ServeSettings, Settings
from jobs.config.feature_settings import StreamsSettings
from jobs.trial.lifecycle import TrialOptions, start_trial
from testbed.programs.cluster import Cluster

pytestmark = pytest.mark.cluster


def test_administrator_has_all_permissions_and_clocks_agree(
    kubeconfig: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    settings = Settings(
        clusters=[ClusterSettings(name="c", kubernetes=KubernetesSettings(kubeconfig=kubeconfig))],
        disks=DiskSettings(live=True, reserve=True),
        serve=ServeSettings(kubernetes_auth=True),
        streams=StreamsSettings(namespaces=("default",), pool_namespaces=("default",)),
    )
    start_trial(settings, "c", "", TrialOptions(), datetime.now(UTC))
    findings = {item.check: item for item in run_checks(settings, datetime.now(UTC)) if item.source == "kubernetes"}
    verdicts = {check: item.verdict for check, item in findings.items() if check.startswith("permissions")}
    features = set(kubernetes_checks.FEATURE_PERMISSIONS) - {"invoker logs"}  # This cluster has no OpenWhisk.
    assert verdicts == {f"permissions: {name}": "ok" for name in features}
    assert findings["clock"].verdict == "ok"


def test_missing_permissions_are_listed(cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    accounts, name = "/api/v1/namespaces/default/serviceaccounts", f"{cluster.prefix}-nobody"
    cluster.create(accounts, {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name}})
    token_request = {
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenRequest",
        "spec": {"expirationSeconds": 3600},
    }
    _, response = cluster.call("POST", f"{accounts}/{name}/token", token_request)
    config = yaml.safe_load(cluster.kubeconfig.read_text())
    config["users"] = [{"name": name, "user": {"token": response["status"]["token"]}}]
    for item in config["contexts"]:
        item["context"]["user"] = name
    file = tmp_path / "kubeconfig"
    file.write_text(yaml.safe_dump(config))
    settings = Settings(clusters=[ClusterSettings(name="c", kubernetes=KubernetesSettings(kubeconfig=file))])
    findings = {item.check: item for item in run_checks(settings, datetime.now(UTC))}
    answering = findings["permissions: answering"]
    kinds = ("namespaces", "nodes", "pods", "resourcequotas", "services", "workflows.wp5.physics-faas.eu")
    required = [f"{verb} {kind}" for kind in kinds for verb in ("get", "list", "watch")]
    assert (answering.verdict, answering.said) == ("failed", f"not allowed to {', '.join(required)}")
