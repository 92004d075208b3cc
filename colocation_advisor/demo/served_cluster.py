"""The clusters of services in ``colocate demo --serve``. `CLUSTER` has the webhook and the example inputs."""

import base64
import json
import threading
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from itertools import cycle
from pathlib import Path
from typing import Any, Final

import httpx
import pyarrow as pa
import pyarrow.compute as pc

from colocation_advisor.demo import example_inputs, time_shift
from colocation_advisor.demo.fake_servers import list_handler, serve_json, write_kubeconfig
from colocation_advisor.demo.service_scan import LIST_PATHS, ServiceRecording, scan_recording
from colocation_advisor.scanner.result import ScanResult
from colocation_advisor.server.webhook import admission_review
from featurestore.store.engine.control_store import ControlStore
from featurestore.store.engine.database import Store
from featurestore.store.writes.ingest import ingest
from interference.registry.snapshot_builder import publish_snapshot
from jobs.config import Settings
from jobs.disks.inputs import read_state_directory
from jobs.history import collect
from jobs.history.incident_search import save_incidents
from jobs.scheduler.processes import Process
from jobs.streams.job_file import read_job_file
from jobs.trial.guardrail import update_trials
from jobs.trial.lifecycle import TrialOptions, start_trial
from jobs.trial.trial_store import list_statuses
from pipeline.clients import api_paths
from pipeline.collectors import disks, regions
from pipeline.collectors.kubernetes_helpers import rows_to_table
from pipeline.importers.json_yaml_reader import read_documents
from pipeline.records import Batch, Period
from pipeline.schemas import USAGE

CLUSTER: Final = "services"
BEFORE_FIX: Final = "before-fix"
AFTER_FIX: Final = "after-fix"
CALLS: Final = "calls"
CLUSTERS: Final = (CLUSTER, BEFORE_FIX, AFTER_FIX, CALLS)

_SETTINGS: Final = """\
advice.namespaces = {{platform = "prefer"}}
advice.across_namespaces = ["platform"]
serve.cluster = "{cluster}"
serve.port = {port}
"""
_CLUSTER_SETTINGS: Final = """
[[clusters]]
name = "{cluster}"
kubernetes.kubeconfig = {kubeconfig}
"""
_PATHS: Final = {
    **LIST_PATHS,
    **disks.PATHS,
    "Service": api_paths.SERVICES.path(),
    "ResourceQuota": api_paths.QUOTAS.path(),
    "ConsistentRegion": regions.PATH,
}
#: How busy the example drives are.
_DRIVE_USAGE: Final = (("node-1", "sda", 0.1), ("node-1", "sdb", 0.7), ("node-2", "sda", 0.3))
_POD_INTERVAL_S: Final = 5.0
_POLL_INTERVAL_S: Final = 0.25
_TRIAL_INTERVAL: Final = timedelta(seconds=30)
_TIMEOUT_S: Final = 60.0


@contextmanager
def serve_objects(recording: ServiceRecording, directory: Path, port: int, admitted: list[Any]) -> Iterator[str]:
    """Serve the recorded and the example objects as a Kubernetes API, and yield the settings that use it."""
    region = example_inputs.build_region_resource(datetime.now(UTC) - timedelta(minutes=1))
    objects = [*recording.objects, *read_state_directory(example_inputs.DISK_STATE), region]
    with serve_cluster(CLUSTER, objects, directory, admitted) as settings:
        yield _SETTINGS.format(cluster=CLUSTER, port=port) + settings


@contextmanager
def serve_cluster(
    cluster: str, objects: Sequence[Any], directory: Path, admitted: Sequence[Any] = ()
) -> Iterator[str]:
    """Serve objects as a Kubernetes API, and yield the settings of a cluster that uses it."""
    lists: dict[str, tuple[str, Sequence[Any]]] = {
        path: (kind, [item for item in objects if item["kind"] == kind]) for kind, path in _PATHS.items()
    }
    lists[api_paths.PODS.path("platform")] = ("Pod", admitted)  # The trial looks here for its pods, which never run.
    home = directory.resolve() / cluster
    home.mkdir(exist_ok=True)
    with serve_json(list_handler(lists, threading.Event())) as url:
        kubeconfig = json.dumps(str(write_kubeconfig(home, url)))
        yield _CLUSTER_SETTINGS.format(cluster=cluster, kubeconfig=kubeconfig)


def store_recording(
    cluster: str, recording: ServiceRecording, scan: ScanResult, settings: Settings, shift: timedelta
) -> None:
    """Store a recording's objects and its scanned windows and incidents, all moved by `shift`, and train."""
    from jobs.history import learn  # The scan should not wait for this slow import.

    store = Store(settings.store.path)
    end = recording.until
    if recording.objects:
        collect.run(settings, now=lambda: end, only=("nodes", "placements", "workloads"), clusters=[cluster])
    calls = Batch("calls", scan.calls, complete=False)
    for batch in (Batch("windows", scan.windows, watermark=end), calls, _build_usage(scan.windows, end)):
        ingest(store, cluster, batch, collected=end, started=end)
    store.write(lambda con: time_shift.shift_history(con, cluster, shift))
    period = Period(recording.since + shift, end + shift)
    incidents = [time_shift.shift_incident(incident, shift) for incident in scan.findings.incidents]
    store.write(lambda con: save_incidents(con, cluster, incidents, period))
    learn.run_training(settings, cluster, now=lambda: period.until + timedelta(seconds=1), full=True)


def collect_and_learn(recording: ServiceRecording, settings: Settings) -> None:
    """Store the webhook's cluster as if its recording had just ended, add the examples, and start a trial."""
    store_recording(CLUSTER, recording, scan_recording(recording), settings, time_shift.measure_age(recording.until))
    store = Store(settings.store.path)
    now = datetime.now(UTC)
    collect.run(settings, now=lambda: now, only=("disks", "regions"), clusters=[CLUSTER])
    drives = [("drive", node, device, "busy_ratio", now, ratio) for node, device, ratio in _DRIVE_USAGE]
    ingest(store, CLUSTER, Batch("usage", rows_to_table(USAGE, list(drives))), collected=now)
    publish_snapshot(store, settings.store.snapshot, now)
    start_trial(settings, CLUSTER, "platform", TrialOptions(), now)
    update_trials(settings, now)


def _build_usage(windows: pa.Table, at: datetime) -> Batch:
    """Return the usage of each node's pods together in the last window."""
    pods = windows.filter(pc.field("time") == pc.max(windows["time"])).to_pandas()
    rows = []
    for metric in ("cpu_cores", "memory_bytes"):
        totals = pods.groupby("node", observed=True)[metric].sum()
        rows += [("node", "", node, metric, at, total) for node, total in totals.items()]
    return Batch("usage", rows_to_table(USAGE, list(rows)))


def wait_until_ready(url: str, server: Process) -> None:
    """Return when the server shows its first page, or has exited."""
    with httpx.Client(base_url=url, timeout=_TIMEOUT_S, trust_env=False) as http:
        while server.poll() is None:
            with suppress(httpx.TransportError):
                if http.get("/v1/pages/overview").is_success:
                    return
            time.sleep(_POLL_INTERVAL_S)


def send_requests(
    recording: ServiceRecording, url: str, settings: Settings, admitted: list[Any], server: Process
) -> None:
    """Act as the server's users and as the API server, until the server exits. New pods go to `admitted`."""
    with httpx.Client(base_url=url, timeout=_TIMEOUT_S, trust_env=False) as http:
        client = _Client(http, recording, settings, admitted)
        while server.poll() is None:
            client.send()
            time.sleep(_POD_INTERVAL_S if client.has_started else _POLL_INTERVAL_S)


class _Client:
    """Posts the examples and a pod of each workload once the server has the cluster, and then one pod per call."""

    def __init__(
        self, http: httpx.Client, recording: ServiceRecording, settings: Settings, admitted: list[Any]
    ) -> None:
        self._settings = settings
        self._admitted = admitted
        self._http = http
        self._owners = [item for item in recording.objects if item["kind"] == "ReplicaSet"]
        self._next_owners = cycle(self._owners)
        self.has_started = False
        self._next_trial_update = datetime.now(UTC)

    def send(self) -> None:
        try:
            if self.has_started:
                self._admit_pod(next(self._next_owners))
                self._update_trial()
            elif self._has_loaded_cluster():
                self._post_examples()
                self.has_started = True
        except httpx.TransportError:
            return  # The server is starting or stopping.

    def _has_loaded_cluster(self) -> bool:
        """Return whether the server is ready, and has the last snapshot, which is the first one with a region."""
        return self._http.get("/readyz").is_success and bool(self._http.get("/v1/regions").json()["total"])

    def _update_trial(self) -> None:
        now = datetime.now(UTC)
        if now < self._next_trial_update:
            return
        self._next_trial_update = now + _TRIAL_INTERVAL
        # The fake API server cannot confirm the pods of any other trial.
        if len(list_statuses(ControlStore(self._settings.store.control))) == 1:
            update_trials(self._settings, now)

    def _post_examples(self) -> None:
        for document in read_documents(example_inputs.INTENTS):
            path = document.pop("path")
            self._post(f"/v2/{path}", document)
        job = read_job_file(example_inputs.STREAM_JOB)
        nodes = read_documents(example_inputs.STREAM_NODES)
        self._http.post("/v1/host-constraints", json={"job": job, "nodes": nodes[:1]})  # Shows a rejection.
        self._post("/v1/host-constraints", {"job": job, "nodes": nodes})
        for owner in self._owners:
            self._admit_pod(owner)

    def _admit_pod(self, replica_set: Mapping[str, Any]) -> None:
        review = self._http.post("/mutate", json=_build_review(replica_set)).raise_for_status().json()
        labels = {}
        for operation in json.loads(base64.b64decode(review["response"].get("patch", "")) or "[]"):
            parent, _, key = operation["path"].rpartition("/")
            if parent == "/metadata/labels":
                labels[key.replace("~1", "/")] = operation["value"]
        if labels:
            self._admitted.append({"metadata": {"namespace": replica_set["metadata"]["namespace"], "labels": labels}})

    def _post(self, path: str, body: object) -> None:
        response = self._http.post(path, json=body)
        if response.status_code != httpx.codes.CONFLICT:  # An earlier run in this directory has posted it.
            response.raise_for_status()


def _build_review(replica_set: Mapping[str, Any]) -> dict[str, Any]:
    """Build the request that the API server sends when a ReplicaSet creates a pod."""
    name = replica_set["metadata"]["name"]
    template = replica_set["spec"]["template"]
    owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": name, "controller": True}
    owner["uid"] = replica_set["metadata"]["uid"]
    metadata = {**template["metadata"], "generateName": f"{name}-", "ownerReferences": [owner]}
    # The webhook counts admitted pods on their expected nodes, so copies with requests would soon fill both nodes.
    containers = [{**container, "resources": {}} for container in template["spec"]["containers"]]
    spec = {**template["spec"], "containers": containers}
    request = {
        "uid": str(uuid.uuid4()),
        "kind": {"version": "v1", "kind": "Pod"},
        "operation": "CREATE",
        "namespace": replica_set["metadata"]["namespace"],
        "userInfo": {"username": "system:serviceaccount:kube-system:replicaset-controller"},
        "object": {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec},
    }
    return {"apiVersion": admission_review.API_VERSION, "kind": admission_review.KIND, "request": request}
