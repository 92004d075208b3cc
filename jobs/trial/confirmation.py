"""Confirm the enrolments of a trial with the API server. Placements cover only the pods that reached a node."""

from functools import partial
from typing import Literal

import msgspec
import structlog

from featurestore.records.trials import ENROLMENT_LABEL, Trial
from featurestore.store.engine.database import Store
from interference.trial.enrolments import ListedPod, record_listed_pods
from jobs.config import KubernetesSettings, client_factories
from pipeline.clients import api_paths
from pipeline.errors import ColocationError

_log = structlog.get_logger(__name__)


class _Metadata(msgspec.Struct):
    namespace: str = ""
    labels: dict[str, str] = {}


class _Spec(msgspec.Struct, rename="camel"):
    scheduling_gates: list[object] = []


class _ContainerStatus(msgspec.Struct, rename="camel"):
    restart_count: int = 0


class _Status(msgspec.Struct, rename="camel"):
    phase: str = ""
    container_statuses: list[_ContainerStatus] = []


class _Pod(msgspec.Struct):
    metadata: _Metadata
    spec: _Spec = msgspec.field(default_factory=_Spec)
    status: _Status = msgspec.field(default_factory=_Status)

    @property
    def state(self) -> Literal["created", "crashed", "gated"]:
        if self.spec.scheduling_gates:
            return "gated"
        restarted = any(container.restart_count for container in self.status.container_statuses)
        return "crashed" if restarted or self.status.phase == "Failed" else "created"


def confirm_enrolments(store: Store, trial: Trial, api_settings: KubernetesSettings, label_prefix: str) -> None:
    """List the enrolled pods and record their state. If the API server is unreachable, only log that."""
    label = f"{label_prefix}/{ENROLMENT_LABEL}"
    try:
        client = client_factories.connect_kubernetes(api_settings)
        items = client.list(api_paths.PODS.path(trial.namespace or None), label_selector=label).items
        pods = [msgspec.json.decode(item, type=_Pod) for item in items]
    except (ColocationError, msgspec.MsgspecError) as error:
        _log.warning("cannot list the pods of a trial; pods without a node do not count yet", error=str(error))
        return
    listed = [ListedPod(pod.metadata.namespace, pod.metadata.labels.get(label, ""), pod.state) for pod in pods]
    if listed:
        store.write(partial(record_listed_pods, trial=trial.id, pods=listed))
