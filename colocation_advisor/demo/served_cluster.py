"""The cluster whose webhook ``colocate demo --serve`` runs: the recording of services, with the example inputs."""

import base64
import json
import threading
import uuid
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from datetime import UTC, datetime, timedelta
from itertools import cycle
from pathlib import Path
from typing import Any, Final

import httpx
import pyarrow as pa
import pyarrow.compute as pc

from colocation_advisor.demo import example_inputs, time_shift
from colocation_advisor.demo.fake_servers import list_handler, serve_json, write_kubeconfig
from colocation_advisor.demo.memory_incident import explain_recorded_kill
from colocation_advisor.demo.service_scan import LIST_PATHS, ServiceRecording
from colocation_advisor.server.webhook import admission_review
from featurestore.registry.snapshot_builder import publish_snapshot
from featurestore.store.control_store import ControlStore
from featurestore.store.database import Store
from featurestore.store.ingest import ingest
from jobs.config import Settings
from jobs.disks.inputs import read_state_directory
from jobs.history import collect
from jobs.history.findings_update import update_findings
from jobs.history.incident_search import save_incidents
from jobs.runtime.periodic import PeriodicTask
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

_SETTINGS: Final = """\
advice.namespaces = {{platform = "prefer"}}
advice.across_namespaces = ["platform"]
serve.cluster = "{cluster}"
serve.port = {port}

[[clusters]]
name = "{cluster}"
kubernetes.kubeconfig = {kubeconfig}
"""
_PATHS: Final = {
    **LIST_PATHS,
    **disks.PATHS,
    "Service": api_paths.SERVICES.path(),
    "ConsistentRegion": regions.PATH,
}
#: The model is trained this many minutes before the end of the recording, as a schedule would have done.
_TRAINING_MINUTES: Final = (60, 0)
#: How busy the example drives are.
_DRIVE_USAGE: Final = (("node-1", "sda", 0.1), ("node-1", "sdb", 0.7), ("node-2", "sda", 0.3))
_POD_INTERVAL_S: Final = 5.0
_TIMEOUT_S: Final = 60.0


@contextmanager
def serve_objects(recording: ServiceRecording, directory: Path, port: int, admitted: list[Any]) -> Iterator[str]:
    """Serve the recorded and the example objects as a Kubernetes API, and yield the settings that use it."""
    region = example_inputs.build_region_resource(datetime.now(UTC) - timedelta(minutes=1))
    objects = [*recording.objects, *read_state_directory(example_inputs.DISK_STATE), region]
    lists = {path: (kind, [item for item in objects if item["kind"] == kind]) for kind, path in _PATHS.items()}
    lists[api_paths.PODS.path("platform")] = ("Pod", admitted)  # The trial looks here for its pods, which never run.
    home = directory.resolve() / CLUSTER
    home.mkdir(exist_ok=True)
    with serve_json(list_handler(lists, threading.Event())) as url:
        kubeconfig = json.dumps(str(write_kubeconfig(home, url)))
        yield _SETTINGS.format(cluster=CLUSTER, port=port, kubeconfig=kubeconfig)


def collect_and_learn(recording: ServiceRecording, windows: pa.Table, settings: Settings) -> None:
    """Store the cluster's objects and the scanned `windows` as if they had just ended, train, and start a trial."""
    store = Store(settings.store.path)
    shift = time_shift.measure_age(recording.until)
    sources = ("nodes", "placements", "workloads")
    collect.run(settings, now=lambda: recording.until, only=sources, clusters=[CLUSTER])
    store.write(lambda con: time_shift.shift_history(con, CLUSTER, shift))
    times = pc.add(windows["time"], pa.scalar(shift))
    windows = windows.set_column(windows.column_names.index("time"), "time", times)
    for minutes in _TRAINING_MINUTES:
        _learn_until(recording.until + shift - timedelta(minutes=minutes), windows, store, settings)
    now = datetime.now(UTC)
    collect.run(settings, now=lambda: now, only=("disks", "regions"), clusters=[CLUSTER])
    ingest(store, CLUSTER, _build_usage(windows, now), collected=now, overlap=timedelta(0))
    incident = explain_recorded_kill(recording.until + shift)
    store.write(lambda con: save_incidents(con, CLUSTER, [incident], Period(incident.start, now)))
    update_findings(settings, store, CLUSTER, now)
    publish_snapshot(store, settings.store.snapshot, now)
    start_trial(settings, CLUSTER, "platform", TrialOptions(), now)
    update_trials(settings, now)


def _build_usage(windows: pa.Table, at: datetime) -> Batch:
    """Return the usage of the example drives, and for each node the mean usage of its recorded pods together."""
    rows = [("drive", node, device, "busy_ratio", at, ratio) for node, device, ratio in _DRIVE_USAGE]
    for metric in ("cpu_cores", "memory_bytes"):
        pods = windows.select(["node", "time", metric]).to_pandas()
        totals = pods.groupby(["node", "time"], observed=True)[metric].sum()
        means = totals.groupby("node", observed=True).mean()
        rows += [("node", "", node, metric, at, mean) for node, mean in means.items()]
    return Batch("usage", rows_to_table(USAGE, list(rows)))


def _learn_until(at: datetime, windows: pa.Table, store: Store, settings: Settings) -> None:
    batch = Batch("windows", windows.filter(pc.field("time") < at), watermark=at)
    from jobs.history import learn  # It loads Numba and scikit-learn, for which the scan should not wait.

    ingest(store, CLUSTER, batch, collected=at, overlap=timedelta(0), started=at)
    learn.run_training(settings, CLUSTER, now=lambda: at + timedelta(seconds=1), full=True)


@contextmanager
def send_requests(recording: ServiceRecording, url: str, settings: Settings, admitted: list[Any]) -> Iterator[None]:
    """Act as the server's users and as the API server, in a background thread. New pods go to `admitted`."""
    with httpx.Client(base_url=url, timeout=_TIMEOUT_S, trust_env=False) as http:
        task = PeriodicTask("demo requests", _POD_INTERVAL_S, _Client(http, recording, settings, admitted).send)
        with closing(task):
            task.start()
            yield


class _Client:
    """Posts the examples and one pod of each workload once the server is ready, and from then on one pod per call."""

    def __init__(
        self, http: httpx.Client, recording: ServiceRecording, settings: Settings, admitted: list[Any]
    ) -> None:
        self._settings = settings
        self._admitted = admitted
        self._http = http
        self._owners = [item for item in recording.objects if item["kind"] == "ReplicaSet"]
        self._next_owners = cycle(self._owners)
        self._has_started = False

    def send(self) -> None:
        try:
            if self._has_started:
                self._admit_pod(next(self._next_owners))
                # The fake API server cannot confirm the pods of any other trial.
                if len(list_statuses(ControlStore(self._settings.store.control))) == 1:
                    update_trials(self._settings, datetime.now(UTC))
            elif self._http.get("/readyz").is_success:
                self._post_examples()
                self._has_started = True
        except httpx.TransportError:
            return  # The server is starting or stopping.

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
