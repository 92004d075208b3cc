"""Store the host constraints of pods that other programs create, so that the webhook can add them at admission.

Nothing in the cluster is changed. Job names are unique within a cluster.
"""

import sqlite3
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from types import MappingProxyType
from typing import Any, Final, Protocol

import msgspec
import structlog

from featurestore.snapshot import Snapshot
from featurestore.store.engine import control_store
from featurestore.store.engine.control_store import ControlStore
from jobs.runtime.periodic import FileSignature, file_signature
from jobs.streams.hosts import inputs
from jobs.streams.hosts.evaluation import SEARCH_TIME_LIMIT, JobEvaluation, evaluate_job
from jobs.streams.job_file import parse_host_constraints
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import BadInput
from rules.hosts.plan import Plan
from rules.hosts.pod_rules import HostRules, PodRules, StreamJobRules
from rules.view.policy_settings import Policy, warn_unenforced
from rules.view.view import View

_KIND: Final = "host-job"
_log = structlog.get_logger(__name__)


class HostConstraintsRequest(msgspec.Struct, frozen=True, rename="camel", forbid_unknown_fields=True):
    """A stream job to place. `nodes` defaults to the cluster's nodes. A dry run stores nothing."""

    job: dict[str, Any]
    nodes: Any = None
    dry_run: bool = False


class HostConstraints(msgspec.Struct, frozen=True, rename="camel"):
    """The API response for a placed stream job: its pods, and the node labels and taints that they require.

    `stored` is false after a dry run. `warnings` says if the webhook does not enforce the constraints.
    """

    pods: list[Any]
    nodes: list[Any]
    stored: bool
    warnings: tuple[str, ...] = ()


class _StoredJob(msgspec.Struct, frozen=True):
    cluster: str
    job: str
    namespace: str
    rules: Mapping[str, PodRules]


def load_host_rules(store: ControlStore, cluster: str) -> HostRules:
    """Return the constraints of the pods of a cluster's stored jobs. Unreadable jobs are logged and skipped."""
    jobs = []
    for row in store.read(lambda con: control_store.list_documents(con, _KIND)) if store.path.exists() else ():
        try:
            jobs.append(msgspec.convert(row.body, _StoredJob))
        except msgspec.ValidationError as error:
            _log.error("skipped an unreadable stored job", job=row.name, error=str(error))
    return {(job.namespace, job.job): job.rules for job in jobs if job.cluster == cluster}


class _BuildView(Protocol):
    def __call__(self, snapshot: Snapshot, cluster: str, at: datetime, /) -> View: ...


class HostJobs:
    """The submitted stream jobs of one cluster.

    Args:
        store: The control store, which all workers share.
        cluster: Name of the cluster.
        client: Connects to the cluster, or raises `BadInput` if no connection is configured.
    """

    def __init__(
        self,
        store: ControlStore,
        cluster: str,
        client: Callable[[], KubernetesClient],
    ) -> None:
        self.rules: HostRules = MappingProxyType({})
        self.changes = 0
        self._store = store
        self._cluster = cluster
        self._client = client
        self._signature: FileSignature = ()

    def refresh(self) -> None:
        """Reload the placement constraints of stream job pods if any process has changed the SQLite file."""
        path = self._store.path
        signature = file_signature([path, path.with_name(f"{path.name}-wal")])
        if signature == self._signature:
            return
        rules = load_host_rules(self._store, self._cluster)
        self._signature = signature
        if rules != self.rules:
            self.rules = MappingProxyType(rules)
            self.changes += 1

    def wrap_view_builder(self, build_view: _BuildView, served: Callable[[Snapshot], str]) -> _BuildView:
        """Wrap `build_view` so that the placement rules also receive the constraints of stream job pods.

        `build_view` assembles the data about one cluster that the rules read. The constraints are added only for the
        cluster that the webhook serves. `served` determines its name, which can differ from the name under which the
        jobs are stored if the settings name no cluster.
        """

        def with_jobs(snapshot: Snapshot, cluster: str, at: datetime, /) -> View:
            view = build_view(snapshot, cluster, at)
            return view.with_input(StreamJobRules(self.rules)) if self.rules and cluster == served(snapshot) else view

        return with_jobs

    def submit(self, body: dict[str, Any], policy: Policy) -> HostConstraints | JobEvaluation:
        """Choose nodes for the stream job in a request body, and store the job unless the request is a dry run.

        If the job cannot be placed, the result lists the conflicting constraints.
        """
        request = _parse_request(body)
        job = parse_host_constraints(request.job, "body")
        if request.nodes is None:
            state = inputs.fetch_cluster_state(self._client(), job.namespace)
        else:
            state = inputs.parse_cluster_state(inputs.iter_objects([request.nodes]), "body: nodes")
        evaluation = evaluate_job(job, state, SEARCH_TIME_LIMIT)
        if evaluation.plan is None:
            return evaluation
        if not request.dry_run:
            self._save(evaluation.plan)
        document = evaluation.document
        is_observed = policy.mode_of(job.namespace, None) == "observe"
        warnings = (warn_unenforced(job.namespace, "these host constraints"),) if is_observed else ()
        return HostConstraints(document["pods"], document["nodes"], not request.dry_run, warnings)

    def _save(self, plan: Plan) -> None:
        job = plan.job
        key = f"{self._cluster}/{plan.job.name}"
        rules = {str(pe): rules for pe, rules in plan.rules.items()}
        body = msgspec.to_builtins(_StoredJob(self._cluster, job.name, job.namespace, rules))

        def write(con: sqlite3.Connection) -> None:
            row = control_store.get_document(con, _KIND, key)
            if row is not None and (other := row.body.get("namespace", job.namespace)) != job.namespace:
                raise BadInput(f"job {job.name}: already exists in namespace {other}; choose another name")
            control_store.put_document(con, _KIND, key, body, datetime.now(UTC))

        self._store.write(write)
        self.refresh()

    def delete(self, job: str) -> bool:
        """Delete a stored job, and return whether it existed."""
        existed = self._store.write(lambda con: control_store.delete_document(con, _KIND, f"{self._cluster}/{job}"))
        self.refresh()
        return existed


def _parse_request(body: dict[str, Any]) -> HostConstraintsRequest:
    """Parse a body that is either a job document or a `HostConstraintsRequest`."""
    if not isinstance(body.get("job"), dict):
        return HostConstraintsRequest(body)
    try:
        return msgspec.convert(body, HostConstraintsRequest)
    except msgspec.ValidationError as error:
        raise BadInput(f"body: {str(error).replace('`$.', '`')}") from None
