"""``hosts reconcile``: nodes and HostPools are brought back to what the stored jobs ask for.

``hosts release``: the nodes of a job's pools are given back, its HostPools and what is stored of it removed.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from featurestore.store.control import ControlStore
from jobs.hosts import apply, inputs
from jobs.hosts import store as hosts_store
from jobs.hosts.apply import Change, Transaction
from jobs.hosts.store import StoredJob
from jobs.hosts.submit import evaluate_job
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import ColocationError, TemporaryError
from rules.hosts import parse
from rules.hosts.plan import NodeAction, release_actions


@dataclass(frozen=True, slots=True)
class ReconcileResult:
    """How it went with one *job*: ``ok``, ``changed``, ``refused`` or ``failed``, and in one line why."""

    job: str
    outcome: str
    nodes: int = 0
    why: str = ""


def reconcile_jobs(
    client: KubernetesClient, store: ControlStore, cluster: str, at: datetime, limit: timedelta
) -> Iterator[ReconcileResult]:
    """Yield how it went with each job of *cluster*; one that cannot be met any more is left as it is.

    A node that left a pool's job is replaced; nodes that are usable stay.
    """
    for each in hosts_store.list_jobs(store, cluster):
        try:
            yield _reconcile_job(client, store, each, at, limit)
        except ColocationError as error:
            yield ReconcileResult(each.job, "failed", why=str(error))


def _reconcile_job(
    client: KubernetesClient, store: ControlStore, known: StoredJob, at: datetime, limit: timedelta
) -> ReconcileResult:
    job = parse.parse_job(known.document, f"job {known.job}")
    seen = inputs.fetch_cluster_state(client)
    found = evaluate_job(job, seen, limit, known.pools)
    if found.plan is None:
        return ReconcileResult(known.job, "refused", why="; ".join(each.message for each in found.conflicts))
    actions = found.pending_actions(seen)
    nodes = apply.node_changes(client, actions, seen)
    pools = apply.host_pool_changes(client, found.plan) or []
    storing = hosts_store.save_job_change(
        store, known.cluster, found.plan, known.document, at, known, only_if_unchanged=True
    )
    Transaction().apply([*nodes, *pools, storing])  # stored last: who released the job meanwhile is not undone
    return ReconcileResult(known.job, "changed" if nodes or pools else "ok", len(nodes))


_MAX_ATTEMPTS = 5


@dataclass(frozen=True, slots=True)
class ReleaseResult:
    """What was given back: *actions* on nodes; *known* whether the job was stored; *running* PEs of it."""

    actions: Sequence[NodeAction]
    was_stored: bool
    running_pes: int


def release_job(
    client: KubernetesClient, store: ControlStore, cluster: str, job: str, *, dry_run: bool = False
) -> ReleaseResult:
    """Give back what *job* holds; with *dry* only the server is asked whether it could be."""
    for tries in range(1, _MAX_ATTEMPTS + 1):
        seen = inputs.fetch_cluster_state(client)
        actions = release_actions(job, (each.node for each in seen.nodes))
        known = hosts_store.get_job(store, cluster, job)
        changes = apply.node_changes(client, actions, seen)
        if known is not None:
            changes += _host_pool_deletions(client, known.namespace, job)
        try:
            if dry_run:
                for change in changes:
                    change.apply(True)
            else:
                Transaction().apply(changes)
        except TemporaryError as error:
            if error.reason != "changed" or tries == _MAX_ATTEMPTS:
                raise
            continue
        if not dry_run:
            hosts_store.delete_job(store, cluster, job)
        return ReleaseResult(actions, known is not None, sum(pod.job == job for pod in seen.pods))
    raise AssertionError("unreachable")


def _host_pool_deletions(client: KubernetesClient, namespace: str, job: str) -> Iterator[Change]:
    for given in (apply.list_host_pools(client, namespace, job) or {}).values():
        yield apply.delete_host_pool_change(client, namespace, given)
