"""The instance side: a Deployment and a Service for each ConsistentRegionOperator, as long as it is there.

The Deployment and the headless Service of one job's operator, as objects of the Kubernetes API.

What `colocate serve` does about consistent regions: follows them, and manages their operators where told to.
"""

import hashlib
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import structlog

from jobs.config import KubernetesSettings, RegionsSettings, Settings, wiring
from jobs.regions import resources
from jobs.regions.apply import ClusterApi
from jobs.regions.poller import RegionPoller
from jobs.supervisor.watches import LazySource
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.watch import Watcher
from pipeline.errors import BadInput, PermanentError, SourceError
from rules.regions.resource import API_VERSION, OPERATOR_KIND

#: Which objects are ours, and what they were made of.
MANAGED_LABELS = {
    "app.kubernetes.io/managed-by": "colocation-advisor",
    "app": "streams",
    "svc": "consistent-region-operator",
}
HASH_ANNOTATION = "colocation.internal/manifest"

REST_PORT, METRICS_PORT = 10000, 9696


class OperatorSpec(NamedTuple):
    """A ConsistentRegionOperator: whose operator is to run, and how."""

    name: str
    namespace: str
    uid: str
    job: str
    job_id: str
    generation: str
    regions: int
    log_level: str
    pull_policy: str
    pull_secret: str


def parse_operator_spec(resource: Mapping[str, Any]) -> OperatorSpec:
    """Read a ConsistentRegionOperator; raises `BadInput` in one line where it is none."""
    meta, spec = resource.get("metadata"), resource.get("spec")
    if not isinstance(meta, Mapping) or not isinstance(spec, Mapping):
        raise BadInput(f"{OPERATOR_KIND}: without metadata or spec")
    job, regions = spec.get("jobName"), spec.get("numRegions")
    if not isinstance(job, str) or not job or not isinstance(regions, int):
        raise BadInput(f"{OPERATOR_KIND} {meta.get('name')}: spec.jobName or spec.numRegions: missing")
    resources.validate_job_name(job, f"{OPERATOR_KIND} {meta.get('name')}: spec.jobName")
    if meta.get("name") != resources.operator_name(job):  # two of one job would take turns with one Deployment
        raise BadInput(
            f"{OPERATOR_KIND} {meta.get('name')}: the one of job {job} is named {resources.operator_name(job)}"
        )
    return OperatorSpec(
        name=str(meta["name"]),
        namespace=str(meta.get("namespace") or "default"),
        uid=str(meta.get("uid", "")),
        job=job,
        job_id=str(spec.get("jobId") or ""),
        generation=str((meta.get("labels") or {}).get(resources.GENERATION_LABEL, "1")),
        regions=regions,
        log_level=str(spec.get("logLevel") or "info"),
        pull_policy=str(spec.get("imagePullPolicy") or "Always"),
        pull_secret=str(spec.get("imagePullSecret") or ""),
    )


def build_deployment(of: OperatorSpec, image: str, service_account: str) -> dict[str, Any]:
    """The Deployment: one replica, replaced and not rolled, since a second one could not become ready beside it."""
    selector = {"app": MANAGED_LABELS["app"], "svc": MANAGED_LABELS["svc"], resources.JOB_LABEL: of.job}
    environment: list[dict[str, Any]] = [
        {"name": "STREAMS_JOB_NAME", "value": of.job},
        {"name": "STREAMS_LOG_LEVEL", "value": of.log_level},
        {"name": "MY_POD_NAMESPACE", "valueFrom": {"fieldRef": {"fieldPath": "metadata.namespace"}}},
        {"name": "MY_POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
        {"name": "NUM_CONSISTENT_REGIONS", "value": str(of.regions)},
        {"name": "STREAMS_JOB_ID", "value": of.job_id},
        {"name": "STREAMS_GENERATION_ID", "value": of.generation},
    ]
    container = {
        "name": "operator",
        "image": image,
        "imagePullPolicy": of.pull_policy,
        "command": ["colocate", "regions", "serve"],
        "env": environment,
        "ports": [
            {"name": "sys-api", "containerPort": REST_PORT, "protocol": "TCP"},
            {"name": "sys-metrics", "containerPort": METRICS_PORT, "protocol": "TCP"},
        ],
        "readinessProbe": {"tcpSocket": {"port": "sys-api"}, "periodSeconds": 2},
        "resources": {"requests": {"cpu": "100m", "memory": "192Mi"}, "limits": {"memory": "512Mi"}},
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "runAsNonRoot": True,
            "runAsUser": 65532,
            "capabilities": {"drop": ["ALL"]},
        },
    }
    pod: dict[str, Any] = {
        "serviceAccountName": service_account,
        "containers": [container],
        **({"imagePullSecrets": [{"name": of.pull_secret}]} if of.pull_secret else {}),
    }
    spec = {
        "replicas": 1,
        "strategy": {"type": "Recreate"},
        "selector": {"matchLabels": selector},
        "template": {"metadata": {"labels": selector}, "spec": pod},
    }
    return _build_object("apps/v1", "Deployment", resources.operator_name(of.job), of, spec)


def build_service(of: OperatorSpec) -> dict[str, Any]:
    """The headless Service by which PEs, Prometheus and people find the operator."""
    spec = {
        "clusterIP": "None",
        "selector": {"app": MANAGED_LABELS["app"], "svc": MANAGED_LABELS["svc"], resources.JOB_LABEL: of.job},
        "ports": [
            {"name": "sys-api", "port": REST_PORT, "targetPort": "sys-api", "protocol": "TCP"},
            {"name": "sys-metrics", "port": METRICS_PORT, "targetPort": "sys-metrics", "protocol": "TCP"},
        ],
    }
    return _build_object("v1", "Service", resources.service_name(of.job), of, spec)


def _build_object(version: str, kind: str, name: str, of: OperatorSpec, spec: dict[str, Any]) -> dict[str, Any]:
    owner = {
        "apiVersion": API_VERSION,
        "kind": OPERATOR_KIND,
        "name": of.name,
        "uid": of.uid,
        "controller": True,
        "blockOwnerDeletion": True,
    }
    meta: dict[str, Any] = {
        "name": name,
        "namespace": of.namespace,
        "labels": {**MANAGED_LABELS, resources.JOB_LABEL: of.job},
        "ownerReferences": [owner],
    }
    made = {"apiVersion": version, "kind": kind, "metadata": meta, "spec": spec}
    # What the API server fills in cannot be told from what others changed: what was asked for is kept as a hash.
    digest = hashlib.blake2b(msgspec.json.encode(made, order="sorted"), digest_size=8).hexdigest()
    return {**made, "metadata": {**meta, "annotations": {HASH_ANNOTATION: digest}}}


_log = structlog.get_logger(__name__)

_ALL_DEPLOYMENTS, _ALL_SERVICES = "/apis/apps/v1/deployments", "/api/v1/services"
_MANAGED_SELECTOR = ",".join(f"{name}={value}" for name, value in MANAGED_LABELS.items())


class OperatorManager:
    """Keeps one cluster's operators as their resources ask; several instances may do so at once."""

    def __init__(self, name: str, settings: KubernetesSettings, regions: RegionsSettings) -> None:
        self._name, self._regions = name, regions
        self._client_lock = threading.Lock()
        self._settings = settings
        self._client: KubernetesClient | None = None
        self._watcher = Watcher(
            LazySource(self._connect),
            resources.ALL_OPERATORS_PATH,
            on_replace=self._on_list,
            on_event=self._on_event,
            on_error=self._on_error,
        )

    def start(self) -> None:
        """Begin to watch."""
        self._watcher.start()

    def close(self) -> None:
        """Stop; what runs in the cluster goes on."""
        self._watcher.stop()

    def _connect(self) -> KubernetesClient:
        with self._client_lock:
            if self._client is None:
                self._client = wiring.connect_kubernetes(self._settings)
            return self._client

    def _on_list(self, raws: Sequence[msgspec.Raw]) -> None:
        """Make what is missing, and remove what belongs to no resource any more.

        What the API server refuses is that operator's trouble and no other's. Where it cannot be reached, or where an
        object changed meanwhile, the failure is raised and all is looked at again.
        """
        wanted = list(_parse_all(raws))
        cluster = self._connect()
        for of in wanted:
            self._ensure(cluster, of)
        names = {(of.namespace, name) for of in wanted for name in _object_names(of)}
        for path in (_ALL_DEPLOYMENTS, _ALL_SERVICES):
            for raw in cluster.list(path, label_selector=_MANAGED_SELECTOR).items:
                meta = msgspec.json.decode(raw)["metadata"]
                if (meta["namespace"], meta["name"]) not in names:
                    one = (resources.deployments_path if path is _ALL_DEPLOYMENTS else resources.services_path)(
                        meta["namespace"]
                    )
                    self._delete(cluster, f"{one}/{meta['name']}")

    def _on_event(self, kind: str, raw: msgspec.Raw) -> None:
        for of in _parse_all([raw]):
            if kind == "DELETED":
                for path in _object_paths(of):
                    self._delete_if_managed(self._connect(), path)
            else:
                self._ensure(self._connect(), of)

    def _ensure(self, cluster: ClusterApi, of: OperatorSpec) -> None:
        image = self._regions.image
        assert image is not None
        service_account = self._regions.service_account
        made = (build_service(of), build_deployment(of, image, service_account))
        for body, path in zip(made, _object_paths(of), strict=True):
            try:
                self._create_or_update(cluster, path, body)
            except PermanentError as error:
                if error.reason == "status_409":  # changed meanwhile
                    raise
                _log.error("operator of regions refused", cluster=self._name, path=path, error=str(error))

    def _create_or_update(self, cluster: ClusterApi, path: str, body: dict[str, Any]) -> None:
        found = _get_or_none(cluster, path)
        if found is None:
            try:
                cluster.send("POST", path.rpartition("/")[0], msgspec.json.encode(body))
                _log.info("made", cluster=self._name, path=path)
            except PermanentError as error:
                if error.reason != "status_409":  # another instance was faster
                    raise
            return
        meta = found["metadata"]
        if not _is_managed(meta):
            _log.error("left alone: an object of that name is not ours", cluster=self._name, path=path)
            return
        if (meta.get("annotations") or {}).get(HASH_ANNOTATION) == body["metadata"]["annotations"][HASH_ANNOTATION]:
            return
        changed = {**body, "metadata": {**body["metadata"], "resourceVersion": meta["resourceVersion"]}}
        if body["kind"] == "Service":
            kept = {key: value for key, value in found["spec"].items() if key.startswith(("clusterIP", "ipFamil"))}
            changed["spec"] = {**kept, **body["spec"]}
        cluster.send("PUT", path, msgspec.json.encode(changed))
        _log.info("changed", cluster=self._name, path=path)

    def _delete_if_managed(self, cluster: ClusterApi, path: str) -> None:
        found = _get_or_none(cluster, path)
        if found is not None and _is_managed(found["metadata"]):
            self._delete(cluster, path)

    def _delete(self, cluster: ClusterApi, path: str) -> None:
        try:
            options = {"kind": "DeleteOptions", "apiVersion": "v1", "propagationPolicy": "Background"}
            cluster.send("DELETE", path, msgspec.json.encode(options))
            _log.info("removed", cluster=self._name, path=path)
        except SourceError as error:
            if error.reason != "status_404":
                raise

    def _on_error(self, error: Exception) -> None:
        if getattr(error, "reason", "") != "status_404":  # a cluster that does not know the kind has no operators
            _log.warning("operators of regions not managed", cluster=self._name, error=str(error))


def _parse_all(raws: Sequence[msgspec.Raw]) -> Iterator[OperatorSpec]:
    for raw in raws:
        try:
            yield parse_operator_spec(msgspec.json.decode(raw))
        except BadInput as error:
            _log.error("operator of regions left alone", error=str(error))


def _object_names(of: OperatorSpec) -> tuple[str, str]:
    return resources.service_name(of.job), resources.operator_name(of.job)


def _object_paths(of: OperatorSpec) -> tuple[str, str]:
    service, deployment = _object_names(of)
    return (
        f"{resources.services_path(of.namespace)}/{service}",
        f"{resources.deployments_path(of.namespace)}/{deployment}",
    )


def _get_or_none(cluster: ClusterApi, path: str) -> dict[str, Any] | None:
    try:
        found: dict[str, Any] = msgspec.json.decode(cluster.get(path))
    except SourceError as error:
        if error.reason == "status_404":
            return None
        raise
    return found


def _is_managed(meta: dict[str, Any]) -> bool:
    labels = meta.get("labels") or {}
    return all(labels.get(name) == value for name, value in MANAGED_LABELS.items())


class RegionServices:
    """Both, for every cluster that has a Kubernetes API; *follow* where this process feeds the history."""

    def __init__(self, settings: Settings, directory: Path, *, follow: bool) -> None:
        self._parts: list[RegionPoller | OperatorManager] = [
            OperatorManager(each.name, each.kubernetes, settings.regions)
            for each in settings.clusters
            if each.kubernetes is not None and settings.regions.manage
        ]
        if follow:
            self._parts.append(RegionPoller(settings, directory))

    def start(self) -> None:
        """Begin."""
        for part in self._parts:
            part.start()

    def close(self) -> None:
        """Stop."""
        for part in self._parts:
            part.close()
