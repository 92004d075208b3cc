"""Submit and remove stream jobs for the HTTP API, and give the webhook the placement constraints of their pods."""

from collections.abc import Callable
from datetime import UTC, datetime
from types import MappingProxyType
from typing import Any, Protocol

import msgspec

from featurestore.snapshot import Snapshot
from featurestore.store.control_store import ControlStore
from jobs.config import HostsSettings
from jobs.hosts import cluster_transaction, inputs, job_store
from jobs.hosts.cluster_transaction import Change, Transaction
from jobs.hosts.inputs import ClusterState
from jobs.hosts.reconcile import release_job
from jobs.hosts.submit import JobEvaluation, evaluate_job
from jobs.runtime.periodic import FileSignature, file_signature
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import BadInput
from rules.hosts import job_parser
from rules.hosts.model import Job
from rules.hosts.pod_rules import HostRules, StreamJobRules
from rules.view.view import View


class HostConstraintsRequest(msgspec.Struct, frozen=True, rename="camel", forbid_unknown_fields=True):
    """A stream job to place. `nodes` defaults to the cluster's nodes. A dry run stores nothing."""

    job: dict[str, Any]
    nodes: Any = None
    dry_run: bool = False


class HostConstraints(msgspec.Struct, frozen=True, rename="camel"):
    """The API response for a placed stream job: its pods, and the node labels and taints that they require.

    `stored` is false after a dry run. `nodesChanged` counts the node changes that were applied.
    """

    pods: list[Any]
    nodes: list[Any]
    stored: bool
    nodes_changed: int


class ReleasedJob(msgspec.Struct, frozen=True):
    """The API response for a deleted stream job: the labels and taints to remove from its nodes.

    `changed` is true if the server has removed them itself.
    """

    nodes: list[Any]
    changed: bool


class _BuildView(Protocol):
    def __call__(self, snapshot: Snapshot, cluster: str, at: datetime, /) -> View: ...


class HostJobs:
    """The submitted stream jobs of one cluster.

    Args:
        store: The control store, which all workers share.
        cluster: Name of the cluster.
        settings: The ``hosts`` settings.
        client: Connects to the cluster, or raises `BadInput` if no connection is configured.
        now: Returns the current time.
    """

    def __init__(
        self,
        store: ControlStore,
        cluster: str,
        settings: HostsSettings,
        client: Callable[[], KubernetesClient],
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self.rules: HostRules = MappingProxyType({})
        self.changes = 0
        self._store = store
        self._cluster = cluster
        self._settings = settings
        self._client = client
        self._now = now
        self._signature: FileSignature = ()

    def refresh(self) -> None:
        """Reload the placement constraints of stream job pods if any process has changed the SQLite file."""
        path = self._store.path
        signature = file_signature([path, path.with_name(f"{path.name}-wal")])
        if signature == self._signature:
            return
        rules = job_store.load_host_rules(self._store, self._cluster)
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

    def submit(self, body: dict[str, Any]) -> HostConstraints | JobEvaluation:
        """Choose nodes for the stream job in a request body, and store the job unless the request is a dry run.

        If the job cannot be placed, the result lists the conflicting constraints.
        """
        request = _parse_request(body)
        job = job_parser.parse_job(request.job, "body")
        previous = job_store.find_job(self._store, self._cluster, job)
        client = None if request.nodes is not None else self._client()
        cluster_state = _parse_nodes(request.nodes) if client is None else inputs.fetch_cluster_state(client)
        evaluation = evaluate_job(
            job, cluster_state, self._settings.deadline, None if previous is None else previous.pools
        )
        if evaluation.plan is None:
            return evaluation
        changed = 0
        if not request.dry_run:
            changed = self._apply_and_store(client, job, request.job, evaluation, cluster_state)
            self.refresh()
        document = evaluation.document
        return HostConstraints(document["pods"], document["nodes"], not request.dry_run, changed)

    def _apply_and_store(
        self,
        client: KubernetesClient | None,
        job: Job,
        document: object,
        evaluation: JobEvaluation,
        cluster_state: ClusterState,
    ) -> int:
        assert evaluation.plan is not None
        plan, changes, actions = evaluation.plan, list[Change](), evaluation.pending_actions(cluster_state)
        if client is not None and self._settings.change_nodes:
            changes = [
                *cluster_transaction.node_changes(client, actions, cluster_state),
                *(cluster_transaction.host_pool_changes(client, plan) or ()),
            ]
        transaction = Transaction()
        transaction.apply(changes)
        try:
            job_store.save_job(self._store, self._cluster, plan, document, self._now())
        except BaseException:
            transaction.roll_back()
            raise
        return len(actions) if changes else 0

    def release(self, job: str) -> ReleasedJob | None:
        """Delete a job and, if ``hosts.change_nodes`` is set, free its nodes. Returns None for an unknown job."""
        change_nodes = self._settings.change_nodes
        if not change_nodes and job_store.get_job(self._store, self._cluster, job) is None:
            return None
        if change_nodes:
            result = release_job(self._client(), self._store, self._cluster, job)
            was_stored, actions = result.was_stored, result.actions
        else:
            was_stored, actions = job_store.delete_job(self._store, self._cluster, job), ()
        self.refresh()
        return ReleasedJob([action.json for action in actions], change_nodes) if was_stored or actions else None


def _parse_request(body: dict[str, Any]) -> HostConstraintsRequest:
    """Parse a body that is either a job document or a `HostConstraintsRequest`."""
    if not isinstance(body.get("job"), dict):
        return HostConstraintsRequest(body)
    try:
        return msgspec.convert(body, HostConstraintsRequest)
    except msgspec.ValidationError as error:
        raise BadInput(f"body: {str(error).replace('`$.', '`')}") from None


def _parse_nodes(nodes: object) -> ClusterState:
    return inputs.parse_cluster_state(inputs.iter_objects([nodes]), "body: nodes")
