"""Restore or remove the node labels, taints and HostPool objects that assign nodes to submitted stream jobs.

This implements ``colocate hosts reconcile`` and ``colocate hosts release``.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from featurestore.store.control_store import ControlStore
from jobs.hosts import cluster_transaction, inputs
from jobs.hosts.cluster_transaction import Change, Transaction
from jobs.hosts.job_store import StoredJob, delete_job, get_job, list_jobs, save_job_change
from jobs.hosts.submit import evaluate_job
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import ColocationError, TemporaryError
from rules.hosts import job_parser
from rules.hosts.plan import NodeAction, release_actions

_MAX_ATTEMPTS = 5


@dataclass(frozen=True, slots=True)
class ReconcileResult:
    """The outcome of restoring one stream job's node labels and taints: ok, changed, refused or failed.

    `nodes` is the number of changed nodes, and `why` explains a rejection or failure.
    """

    job: str
    outcome: str
    nodes: int = 0
    why: str = ""


def reconcile_jobs(
    client: KubernetesClient, store: ControlStore, cluster: str, now: datetime, limit: timedelta
) -> Iterator[ReconcileResult]:
    """Restore the node labels, taints and HostPool objects of every stored stream job, yielding one result per job.

    A host pool is a group of nodes assigned to a job. Its nodes stay if they are still usable, and are otherwise
    replaced. A job whose constraints can no longer be met is left unchanged.
    """
    for stored_job in list_jobs(store, cluster):
        try:
            yield _reconcile_job(client, store, stored_job, now, limit)
        except ColocationError as error:
            yield ReconcileResult(stored_job.job, "failed", why=str(error))


def _reconcile_job(
    client: KubernetesClient, store: ControlStore, stored_job: StoredJob, now: datetime, limit: timedelta
) -> ReconcileResult:
    job = job_parser.parse_job(stored_job.document, f"job {stored_job.job}")
    state = inputs.fetch_cluster_state(client)
    evaluation = evaluate_job(job, state, limit, stored_job.pools)
    if evaluation.plan is None:
        return ReconcileResult(
            stored_job.job, "refused", why="; ".join(conflict.message for conflict in evaluation.conflicts)
        )
    actions = evaluation.pending_actions(state)
    nodes = cluster_transaction.node_changes(client, actions, state)
    pools = cluster_transaction.host_pool_changes(client, evaluation.plan) or []
    save = save_job_change(
        store, stored_job.cluster, evaluation.plan, stored_job.document, now, stored_job, only_if_unchanged=True
    )
    Transaction().apply([*nodes, *pools, save])  # Saving last rolls everything back if the job was released.
    return ReconcileResult(stored_job.job, "changed" if nodes or pools else "ok", len(nodes))


@dataclass(frozen=True, slots=True)
class ReleaseResult:
    """The result of removing a stream job: the node updates, whether it was stored, and its running pod count."""

    actions: Sequence[NodeAction]
    was_stored: bool
    running_pes: int


def release_job(
    client: KubernetesClient, store: ControlStore, cluster: str, job: str, *, dry_run: bool = False
) -> ReleaseResult:
    """Remove a job's node labels, taints, HostPools and stored record. `dry_run` only validates the changes."""
    for attempt in range(1, _MAX_ATTEMPTS + 1):
        state = inputs.fetch_cluster_state(client)
        actions = release_actions(job, (host.node for host in state.nodes))
        stored_job = get_job(store, cluster, job)
        changes = cluster_transaction.node_changes(client, actions, state)
        if stored_job is not None:
            changes += _host_pool_deletions(client, stored_job.namespace, job)
        try:
            if dry_run:
                for change in changes:
                    change.apply(True)
            else:
                Transaction().apply(changes)
        except TemporaryError as error:
            if error.reason != "changed" or attempt == _MAX_ATTEMPTS:
                raise
            continue
        if not dry_run:
            delete_job(store, cluster, job)
        return ReleaseResult(actions, stored_job is not None, sum(pod.job == job for pod in state.pods))
    raise AssertionError("unreachable")


def _host_pool_deletions(client: KubernetesClient, namespace: str, job: str) -> Iterator[Change]:
    for pool in (cluster_transaction.list_host_pools(client, namespace, job) or {}).values():
        yield cluster_transaction.delete_host_pool_change(client, namespace, pool)
