"""Persist submitted stream jobs in the SQLite database that all server workers share.

Job names are unique within a cluster.
"""

import sqlite3
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any, Final

import msgspec
import structlog

from featurestore.store import control_store
from featurestore.store.control_store import ControlStore
from jobs.hosts.cluster_transaction import Change
from pipeline.errors import BadInput, TemporaryError
from rules.hosts.model import Job
from rules.hosts.plan import Plan
from rules.hosts.pod_rules import HostRules, PodRules

KIND: Final = "host-job"
#: The stored names of `PodTerm` fields. They must not change, because replicas of other versions read them.
_STORED_TERM_NAMES: Final = {"anti": "apart", "all_namespaces": "across"}
_TERM_FIELDS: Final = {stored: field for field, stored in _STORED_TERM_NAMES.items()}
_log = structlog.get_logger(__name__)


class StoredJob(msgspec.Struct, frozen=True):
    """A submitted stream job: its original document, the nodes chosen for its pools, and each pod's constraints."""

    cluster: str
    job: str
    namespace: str
    document: Any
    pools: Mapping[str, tuple[str, ...]]
    rules: Mapping[str, PodRules]


def save_job(
    store: ControlStore, cluster: str, plan: Plan, document: object, now: datetime, expected: StoredJob | None = None
) -> None:
    """Save a stream job and the nodes chosen for it in the database. Nothing is written if it is unchanged.

    Raises:
        BadInput: If another namespace has a job of the same name.
        TemporaryError: If `expected` is set and differs from the stored job.
    """
    job = plan.job
    # `freedom` depends on the node count. Storing it would rewrite the job whenever a node is added.
    rules = {str(pe): replace(rules, freedom=()) for pe, rules in plan.rules.items()}
    record = StoredJob(cluster, job.name, job.namespace, document, plan.pools, rules)
    body = _encode_job(record)

    def write(con: sqlite3.Connection) -> None:
        row = control_store.get_document(con, KIND, _store_key(cluster, job.name))
        current = None if row is None else _decode_job(row.body)
        _check_same_namespace(current, job)
        if expected is not None and current != expected:
            raise TemporaryError(
                "control store", "changed", f"job {job.name}: was resubmitted or released concurrently"
            )
        if row is None or row.body != body:
            control_store.put_document(con, KIND, _store_key(cluster, job.name), body, now)

    store.write(write)


def save_job_change(
    store: ControlStore,
    cluster: str,
    plan: Plan,
    document: object,
    now: datetime,
    previous: StoredJob | None,
    *,
    only_if_unchanged: bool = False,
) -> Change:
    """Return a reversible operation that saves a stream job in the database, and restores `previous` on rollback.

    With `only_if_unchanged`, the change fails unless `previous` is still the stored job.
    """
    name = _store_key(cluster, plan.job.name)

    def apply(dry_run: bool) -> None:
        if not dry_run:
            save_job(store, cluster, plan, document, now, previous if only_if_unchanged else None)

    def undo() -> None:
        if previous is None:
            delete_job(store, cluster, plan.job.name)
        else:
            body = _encode_job(previous)
            store.write(lambda con: control_store.put_document(con, KIND, name, body, now))

    return Change("stored job", apply, undo)


def find_job(store: ControlStore, cluster: str, job: Job) -> StoredJob | None:
    """Return the stored version of a job, or None.

    Raises:
        BadInput: If another namespace has a job of the same name. Node labels and taints identify a job by name only.
    """
    stored_job = get_job(store, cluster, job.name)
    _check_same_namespace(stored_job, job)
    return stored_job


def get_job(store: ControlStore, cluster: str, name: str) -> StoredJob | None:
    """Return a stored job by name, or None. The store is not created if it does not exist."""
    if not store.path.exists():
        return None
    row = store.read(lambda con: control_store.get_document(con, KIND, _store_key(cluster, name)))
    return None if row is None else _decode_job(row.body)


def list_jobs(store: ControlStore, cluster: str) -> list[StoredJob]:
    """Return a cluster's jobs sorted by name. Unreadable jobs are logged and skipped."""
    if not store.path.exists():
        return []
    jobs = []
    for row in store.read(lambda con: control_store.list_documents(con, KIND)):
        try:
            jobs.append(_decode_job(row.body))
        except BadInput as error:
            _log.error("skipped an unreadable stored job", error=str(error))
    return [job for job in jobs if job.cluster == cluster]


def load_host_rules(store: ControlStore, cluster: str) -> HostRules:
    """Return the placement constraints of the pods of all stored stream jobs, by namespace and job name."""
    return {(job.namespace, job.job): job.rules for job in list_jobs(store, cluster)}


def delete_job(store: ControlStore, cluster: str, name: str) -> bool:
    """Delete a stored job, and return whether it existed."""
    return store.path.exists() and store.write(
        lambda con: control_store.delete_document(con, KIND, _store_key(cluster, name))
    )


def _store_key(cluster: str, job: str) -> str:
    return f"{cluster}/{job}"


def _encode_job(job: StoredJob) -> Any:
    """Convert a job to plain JSON values, which compare equal to a stored document."""
    return _rename_term_fields(msgspec.json.decode(msgspec.json.encode(job)), _STORED_TERM_NAMES)


def _decode_job(body: object) -> StoredJob:
    try:
        return msgspec.convert(_rename_term_fields(body, _TERM_FIELDS), StoredJob)
    except msgspec.ValidationError as error:
        name = body.get("job") if isinstance(body, dict) else None
        raise BadInput(f"stored job {name}: unreadable, possibly written by another version: {error}") from None


def _rename_term_fields(body: Any, names: Mapping[str, str]) -> Any:
    """Rename the fields of the pod affinity terms in a job's JSON document. A malformed job is returned unchanged."""

    def rename(term: Mapping[str, Any]) -> dict[str, Any]:
        return {names.get(field, field): value for field, value in term.items()}

    try:
        rules = {
            pe: {**pod_rules, "terms": [rename(term) for term in pod_rules.get("terms", ())]}
            for pe, pod_rules in body["rules"].items()
        }
    except (AttributeError, KeyError, TypeError):
        return body
    return {**body, "rules": rules}


def _check_same_namespace(existing: StoredJob | None, job: Job) -> None:
    if existing is not None and existing.namespace != job.namespace:
        raise BadInput(f"job {job.name}: already exists in namespace {existing.namespace}; choose another name")
