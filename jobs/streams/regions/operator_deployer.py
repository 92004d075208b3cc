"""Keep a Deployment and a Service in sync with each ConsistentRegionOperator resource."""

import hashlib
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import structlog

from jobs.config import KubernetesSettings, Settings, client_factories
from jobs.streams.api_objects import (
    MANAGED_BY_LABEL,
    MANAGER_NAME,
    delete_object,
    get_object,
    list_objects,
    write_object,
)
from jobs.streams.regions import kubernetes_resources
from jobs.streams.regions.status_poller import RegionPoller
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.watch import LazySource, Watcher
from pipeline.errors import BadInput, PermanentError
from rules.regions.resource_serialization import API_VERSION, OPERATOR_KIND

_log = structlog.get_logger(__name__)

#: Labels that mark the objects as managed by the advisor.
MANAGED_LABELS = {MANAGED_BY_LABEL: MANAGER_NAME, "app": "streams", "svc": "consistent-region-operator"}
HASH_ANNOTATION = "colocation.internal/manifest"

#: The chart creates this service account in each namespace of ``streams.namespaces``.
SERVICE_ACCOUNT = "colocation-regions"

REST_PORT = 10000
METRICS_PORT = 9696


@dataclass(frozen=True, slots=True, kw_only=True)
class OperatorSpec:
    """Fields of a ConsistentRegionOperator resource that determine its Deployment and Service."""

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
    """Parse a ConsistentRegionOperator, or raise `BadInput` if it is invalid."""
    meta = resource.get("metadata")
    spec = resource.get("spec")
    if not isinstance(meta, Mapping) or not isinstance(spec, Mapping):
        raise BadInput(f"{OPERATOR_KIND}: metadata or spec is missing")
    job = spec.get("jobName")
    regions = spec.get("numRegions")
    if not isinstance(job, str) or not job or not isinstance(regions, int):
        raise BadInput(f"{OPERATOR_KIND} {meta.get('name')}: spec.jobName or spec.numRegions: missing")
    kubernetes_resources.validate_job_name(job, f"{OPERATOR_KIND} {meta.get('name')}: spec.jobName")
    if meta.get("name") != kubernetes_resources.operator_name(
        job
    ):  # two resources for one job would compete for its Deployment
        raise BadInput(f"{OPERATOR_KIND} {meta.get('name')}: must be named {kubernetes_resources.operator_name(job)}")
    return OperatorSpec(
        name=str(meta["name"]),
        namespace=str(meta.get("namespace") or "default"),
        uid=str(meta.get("uid", "")),
        job=job,
        job_id=str(spec.get("jobId") or ""),
        generation=str((meta.get("labels") or {}).get(kubernetes_resources.GENERATION_LABEL, "1")),
        regions=regions,
        log_level=str(spec.get("logLevel") or "info"),
        pull_policy=str(spec.get("imagePullPolicy") or "Always"),
        pull_secret=str(spec.get("imagePullSecret") or ""),
    )


def build_deployment(operator: OperatorSpec, image: str) -> dict[str, Any]:
    """Build the operator's Deployment.

    It uses the Recreate strategy, because a new pod cannot become ready while the old one holds the lease.
    """
    selector = _labels(operator)
    environment: list[dict[str, Any]] = [
        {"name": "STREAMS_JOB_NAME", "value": operator.job},
        {"name": "STREAMS_LOG_LEVEL", "value": operator.log_level},
        {"name": "MY_POD_NAMESPACE", "valueFrom": {"fieldRef": {"fieldPath": "metadata.namespace"}}},
        {"name": "MY_POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
        {"name": "NUM_CONSISTENT_REGIONS", "value": str(operator.regions)},
        {"name": "STREAMS_JOB_ID", "value": operator.job_id},
        {"name": "STREAMS_GENERATION_ID", "value": operator.generation},
    ]
    container = {
        "name": "operator",
        "image": image,
        "imagePullPolicy": operator.pull_policy,
        "command": ["colocate", "streams", "operator"],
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
            "seccompProfile": {"type": "RuntimeDefault"},
            "capabilities": {"drop": ["ALL"]},
        },
    }
    pod: dict[str, Any] = {
        "serviceAccountName": SERVICE_ACCOUNT,
        "containers": [container],
        **({"imagePullSecrets": [{"name": operator.pull_secret}]} if operator.pull_secret else {}),
    }
    spec = {
        "replicas": 1,
        "strategy": {"type": "Recreate"},
        "selector": {"matchLabels": selector},
        "template": {"metadata": {"labels": selector}, "spec": pod},
    }
    return _build_object("apps/v1", "Deployment", kubernetes_resources.operator_name(operator.job), operator, spec)


def build_service(operator: OperatorSpec) -> dict[str, Any]:
    """Build the headless Service through which PEs, Prometheus and users reach the operator."""
    spec = {
        "clusterIP": "None",
        "selector": _labels(operator),
        "ports": [
            {"name": "sys-api", "port": REST_PORT, "targetPort": "sys-api", "protocol": "TCP"},
            {"name": "sys-metrics", "port": METRICS_PORT, "targetPort": "sys-metrics", "protocol": "TCP"},
        ],
    }
    return _build_object("v1", "Service", kubernetes_resources.service_name(operator.job), operator, spec)


def _labels(operator: OperatorSpec) -> dict[str, str]:
    return {**MANAGED_LABELS, kubernetes_resources.JOB_LABEL: operator.job}


def _build_object(version: str, kind: str, name: str, operator: OperatorSpec, spec: dict[str, Any]) -> dict[str, Any]:
    owner = {
        "apiVersion": API_VERSION,
        "kind": OPERATOR_KIND,
        "name": operator.name,
        "uid": operator.uid,
        "controller": True,
        "blockOwnerDeletion": True,
    }
    meta: dict[str, Any] = {
        "name": name,
        "namespace": operator.namespace,
        "labels": _labels(operator),
        "ownerReferences": [owner],
    }
    manifest = {"apiVersion": version, "kind": kind, "metadata": meta, "spec": spec}
    # Server-side defaults make a direct comparison impossible, so store a hash of the desired manifest.
    digest = hashlib.blake2b(msgspec.json.encode(manifest, order="sorted"), digest_size=8).hexdigest()
    return {**manifest, "metadata": {**meta, "annotations": {HASH_ANNOTATION: digest}}}


_MANAGED_SELECTOR = ",".join(f"{name}={value}" for name, value in MANAGED_LABELS.items())


class OperatorManager:
    """Manages the region operators of one namespace. Several instances may run at the same time."""

    def __init__(self, name: str, settings: KubernetesSettings, namespace: str, image: str) -> None:
        self._name = name
        self._namespace = namespace
        self._image = image
        self._client_lock = threading.Lock()
        self._settings = settings
        self._client: KubernetesClient | None = None
        self._watcher = Watcher(
            LazySource(self._connect),
            api_paths.REGION_OPERATORS.path(namespace),
            on_replace=self._on_list,
            on_event=self._on_event,
            on_error=self._on_error,
        )

    def start(self) -> None:
        """Start watching ConsistentRegionOperator resources."""
        self._watcher.start()

    def close(self) -> None:
        """Stop watching. Operators that are running in the cluster are not affected."""
        self._watcher.stop()

    def _connect(self) -> KubernetesClient:
        with self._client_lock:
            if self._client is None:
                self._client = client_factories.connect_kubernetes(self._settings)
            return self._client

    def _on_list(self, raws: Sequence[msgspec.Raw]) -> None:
        """Create or update each operator's objects, and delete orphaned ones.

        A rejected object affects only its own operator. Connection errors and conflicts propagate, which makes the
        watcher list again.
        """
        wanted = list(_parse_all(raws))
        for operator in wanted:
            self._ensure(operator)
        self._delete_objects(lambda job: job not in {operator.job for operator in wanted})

    def _on_event(self, kind: str, raw: msgspec.Raw) -> None:
        operator = next(_parse_all([raw]), None)
        if operator is not None and kind == "DELETED":
            self._delete_objects(lambda job: job == operator.job)
        elif operator is not None:
            self._ensure(operator)

    def _ensure(self, operator: OperatorSpec) -> None:
        for resource, body in (
            (api_paths.SERVICES, build_service(operator)),
            (api_paths.DEPLOYMENTS, build_deployment(operator, self._image)),
        ):
            try:
                self._create_or_update(resource, body)
            except PermanentError as error:
                if error.reason == "status_409":  # concurrent update
                    raise
                _log.error("API server rejected a region operator's object", cluster=self._name, error=str(error))

    def _create_or_update(self, resource: api_paths.Resource, body: dict[str, Any]) -> None:
        client = self._connect()
        name = body["metadata"]["name"]
        path = resource.path(self._namespace, name)
        existing = get_object(client, resource, self._namespace, name)
        if existing is None:
            write_object(client, "POST", resource.path(self._namespace), body)
            _log.info("object created", cluster=self._name, path=path)
            return
        meta = existing["metadata"]
        if not MANAGED_LABELS.items() <= (meta.get("labels") or {}).items():
            _log.error("skipping an existing object that the advisor does not manage", cluster=self._name, path=path)
            return
        if (meta.get("annotations") or {}).get(HASH_ANNOTATION) == body["metadata"]["annotations"][HASH_ANNOTATION]:
            return
        changed = {**body, "metadata": {**body["metadata"], "resourceVersion": meta["resourceVersion"]}}
        if body["kind"] == "Service":
            allocated = {
                key: value for key, value in existing["spec"].items() if key.startswith(("clusterIP", "ipFamil"))
            }
            changed["spec"] = {**allocated, **body["spec"]}
        write_object(client, "PUT", path, changed)
        _log.info("object updated", cluster=self._name, path=path)

    def _delete_objects(self, is_gone: Callable[[str], bool]) -> None:
        """Delete the managed Deployments and Services of the jobs whose operator resource is gone."""
        client = self._connect()
        for resource in (api_paths.DEPLOYMENTS, api_paths.SERVICES):
            for item in list_objects(client, resource, self._namespace, label_selector=_MANAGED_SELECTOR):
                meta = item["metadata"]
                if is_gone(meta["labels"].get(kubernetes_resources.JOB_LABEL)) and delete_object(
                    client, resource, item
                ):
                    _log.info("object deleted", cluster=self._name, path=resource.path(self._namespace, meta["name"]))

    def _on_error(self, error: Exception) -> None:
        if getattr(error, "reason", "") != "status_404":  # without the CRD there are no operators to manage
            _log.warning("failed to reconcile region operators", cluster=self._name, error=str(error))


def _parse_all(raws: Sequence[msgspec.Raw]) -> Iterator[OperatorSpec]:
    for raw in raws:
        try:
            yield parse_operator_spec(msgspec.json.decode(raw))
        except BadInput as error:
            _log.error("skipping invalid ConsistentRegionOperator", error=str(error))


class RegionServices:
    """The region pollers and operator managers that ``colocate serve`` runs.

    Regions are polled if `follow` is true, and operators are managed in the namespaces of ``streams.namespaces``.
    """

    def __init__(self, settings: Settings, directory: Path, *, follow: bool) -> None:
        self._parts: list[RegionPoller | OperatorManager] = [
            OperatorManager(cluster.name, cluster.kubernetes, namespace, image)
            for cluster in settings.clusters
            if cluster.kubernetes is not None and (image := settings.streams.operator_image)
            for namespace in settings.streams.namespaces
        ]
        if follow:
            self._parts.append(RegionPoller(settings.clusters, settings.store, directory))

    def start(self) -> None:
        """Start the background threads."""
        for part in self._parts:
            part.start()

    def close(self) -> None:
        """Stop the background threads."""
        for part in self._parts:
            part.close()
