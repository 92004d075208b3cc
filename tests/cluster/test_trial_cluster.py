"""Trials with a real API server: reinvocation of the webhook, and the Event about a halt."""

import base64
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from featurestore.store.engine.control_store import ControlStore
from featurestore.store.engine.database import Store
from jobs.config import Settings, load_settings
from jobs.trial.guardrail import update_trials
from jobs.trial.lifecycle import TrialOptions, start_trial
from jobs.trial.trial_store import list_statuses
from testbed.programs.certificate import make_certificate
from testbed.programs.cluster import Cluster
from testbed.programs.waiting import wait_until
from tests.support.functions.stores import select
from tests.support.real_cluster.installed import NAME, Installation
from tests.support.real_cluster.webhook_cluster import PODS, WEBHOOKS, WebhookCluster
from tests.support.service import FakeBackend, serve_app
from tests.support.services.sample_snapshot import LABELS
from tests.support.services.trial_evidence import store_pending_advised_pods

pytestmark = pytest.mark.cluster

ARM, ENROLMENT = "colocation.internal/trial-arm", "colocation.internal/trial-enrolment"


@contextmanager
def second_webhook(advised: WebhookCluster, directory: Path) -> Iterator[None]:
    """Run a webhook after ours that adds the label ``decided``, so that the API server calls ours again."""
    directory.mkdir()
    certificate, key = make_certificate(directory)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(certificate, key)
    with serve_app(FakeBackend().app(), tls) as url:
        cluster = advised.cluster
        [ours] = cluster.call("GET", f"{WEBHOOKS}/{cluster.prefix}")[1]["webhooks"]
        client = {"url": f"{url}/mutate", "caBundle": base64.b64encode(certificate.read_bytes()).decode()}
        webhook = {**ours, "clientConfig": client, "reinvocationPolicy": "Never"}
        cluster.create(WEBHOOKS, {"metadata": {"name": f"{cluster.prefix}-second"}, "webhooks": [webhook]})
        yield


def test_reinvoked_pods_are_enrolled_once(advised: WebhookCluster, tmp_path: Path) -> None:
    advised.node("a")
    settings = load_settings(tmp_path / "colocate.toml")
    start_trial(settings, "c1", "default", TrialOptions(holdout=0.5), datetime.now(UTC))
    metadata = {"generateName": f"{advised.cluster.prefix}-", "labels": {**LABELS, **advised.labels, ARM: "x"}}
    probe = {"metadata": metadata, "spec": {"containers": [{"name": "c", "image": "x"}]}}

    def is_ready() -> bool:
        """A dry run gets no arm, but loses a forged one once the webhook knows of the trial."""
        labels = advised.cluster.call("POST", f"{PODS}?dryRun=All", probe)[1]["metadata"]["labels"]
        return "decided" in labels and ARM not in labels

    with second_webhook(advised, tmp_path / "second"):
        wait_until(is_ready)
        pods = [advised.create_victim(f"p{number}") for number in range(20)]
    arms = {pod["metadata"]["labels"][ENROLMENT]: pod["metadata"]["labels"][ARM] for pod in pods}
    assert ["advised" if "affinity" in pod["spec"] else "held-out" for pod in pods] == list(arms.values())

    advised.process.terminate()
    assert advised.process.wait(60) == 0
    update_trials(settings, datetime.now(UTC))
    store = Store(settings.store.path)
    assert select(store, "SELECT count(*) FROM decisions") == [(40,)]
    assert sorted(select(store, "SELECT enrolment, arm FROM trial_enrolments")) == sorted(arms.items())


def test_only_pods_that_exist_and_are_not_gated_count_as_pending(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    kubernetes = {"kubeconfig": cluster.kubeconfig}
    settings = Settings.model_validate({"clusters": [{"name": "c1", "kubernetes": kubernetes}]})
    now = datetime.now(UTC)
    trial = start_trial(settings, "c1", "default", TrialOptions(), now - timedelta(hours=2)).trial
    store_pending_advised_pods(Store(settings.store.path), trial, seen=None)  # None of the advised pods exists.

    def analyze_with_pod(number: int, spec: dict[str, object]) -> tuple[str, int, int]:
        cluster.pod(f"p{number}", spec, labels={ENROLMENT: f"{trial.id}-shop-{number}"})
        update_trials(settings, now)
        [status] = list_statuses(ControlStore(settings.store.control))
        assert status.result is not None
        return status.trial.state, status.result.advised.enrolled, status.result.advised.pending

    assert analyze_with_pod(1, {"schedulingGates": [{"name": "example.org/wait"}]}) == ("running", 0, 0)
    assert analyze_with_pod(2, {"nodeSelector": {"no": "node"}})[1:] == (1, 1)


def test_writer_may_create_the_event_about_a_halt(
    installation: Installation, cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    kubernetes = {"kubeconfig": installation.kubeconfig(NAME)}
    settings = Settings.model_validate({"clusters": [{"name": "c1", "kubernetes": kubernetes}]})
    now = datetime.now(UTC)
    for namespace, event_namespace in (("kube-public", "default"), ("deleted", "default")):
        trial = start_trial(settings, "c1", namespace, TrialOptions(), now - timedelta(hours=2)).trial
        store_pending_advised_pods(Store(settings.store.path), trial)
        path = f"/api/v1/namespaces/{event_namespace}/events/colocation-trial-halted.{trial.id}"
        update_trials(settings, now)
        status, event = cluster.call("GET", path)
        cluster.call("DELETE", path)
        assert (status, event["type"], event["reason"]) == (200, "Warning", "TrialHalted")
