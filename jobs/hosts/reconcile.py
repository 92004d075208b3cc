"""``hosts reconcile``: nodes and HostPools are brought back to what the stored jobs ask for.

``hosts release``: the nodes of a job's pools are given back, its HostPools and what is stored of it removed.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta

from featurestore.store.control import Control
from jobs.hosts import apply, inputs
from jobs.hosts import store as hosts_store
from jobs.hosts.apply import Change, Ledger
from jobs.hosts.store import StoredJob
from jobs.hosts.submit import answer
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import ColocationError, Temporary
from rules.hosts import parse
from rules.hosts.plan import NodeAction, released


@dataclass(frozen=True, slots=True)
class Reconciled:
    """How it went with one *job*: ``ok``, ``changed``, ``refused`` or ``failed``, and in one line why."""

    job: str
    outcome: str
    nodes: int = 0
    why: str = ""


def reconcile(
    client: KubernetesClient, store: Control, cluster: str, at: datetime, limit: timedelta
) -> Iterator[Reconciled]:
    """Yield how it went with each job of *cluster*; one that cannot be met any more is left as it is.

    A node that left a pool's job is replaced; nodes that are usable stay.
    """
    for each in hosts_store.every(store, cluster):
        try:
            yield _reconciled(client, store, each, at, limit)
        except ColocationError as error:
            yield Reconciled(each.job, "failed", why=str(error))


def _reconciled(
    client: KubernetesClient, store: Control, known: StoredJob, at: datetime, limit: timedelta
) -> Reconciled:
    job = parse.read(known.document, f"job {known.job}")
    seen = inputs.live(client)
    found = answer(job, seen, limit, known.pools)
    if found.plan is None:
        return Reconciled(known.job, "refused", why="; ".join(each.message for each in found.conflicts))
    actions = found.changes(seen)
    nodes = apply.nodes(client, actions, seen)
    pools = apply.changes(client, found.plan) or []
    storing = hosts_store.change(store, known.cluster, found.plan, known.document, at, known, again=True)
    Ledger().carry_out([*nodes, *pools, storing])  # stored last: who released the job meanwhile is not undone
    return Reconciled(known.job, "changed" if nodes or pools else "ok", len(nodes))


_TRIES = 5


@dataclass(frozen=True, slots=True)
class Released:
    """What was given back: *actions* on nodes; *known* whether the job was stored; *running* PEs of it."""

    actions: Sequence[NodeAction]
    known: bool
    running: int


def release(client: KubernetesClient, store: Control, cluster: str, job: str, *, dry: bool = False) -> Released:
    """Give back what *job* holds; with *dry* only the server is asked whether it could be."""
    for tries in range(1, _TRIES + 1):
        seen = inputs.live(client)
        actions = released(job, (each.node for each in seen.nodes))
        known = hosts_store.get(store, cluster, job)
        changes = apply.nodes(client, actions, seen)
        if known is not None:
            changes += _pools(client, known.namespace, job)
        try:
            if dry:
                for change in changes:
                    change.do(True)
            else:
                Ledger().carry_out(changes)
        except Temporary as error:
            if error.reason != "changed" or tries == _TRIES:
                raise
            continue
        if not dry:
            hosts_store.forget(store, cluster, job)
        return Released(actions, known is not None, sum(pod.job == job for pod in seen.pods))
    raise AssertionError("unreachable")


def _pools(client: KubernetesClient, namespace: str, job: str) -> Iterator[Change]:
    for given in (apply.standing(client, namespace, job) or {}).values():
        yield apply.removal(client, namespace, given)
