"""Submitted jobs in the control store: by cluster and name, which no two of a cluster share."""

import sqlite3
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any, Final

import msgspec
import structlog

from featurestore.store import control
from featurestore.store.control import ControlStore
from jobs.hosts.apply import Change
from pipeline.errors import BadInput, TemporaryError
from rules.hosts.model import Job
from rules.hosts.plan import Plan
from rules.hosts.pod_rules import HostRules, PodRules

KIND: Final = "host-job"
_log = structlog.get_logger(__name__)


class StoredJob(msgspec.Struct, frozen=True):
    """A submitted job: its *document*, the nodes chosen for its *pools*, and what each PE's pod gets."""

    cluster: str
    job: str
    namespace: str
    document: Any
    pools: Mapping[str, tuple[str, ...]]
    rules: Mapping[str, PodRules]


def save_job(
    store: ControlStore, cluster: str, plan: Plan, document: object, at: datetime, expected: StoredJob | None = None
) -> None:
    """Store *plan*; a job that is stored as it is stays untouched. Raises `BadInput` as `known` does.

    With *instead_of*, raises `Temporary` where another is stored by now, or none.
    """
    job = plan.job
    rules = {str(pe): replace(rules, freedom=()) for pe, rules in plan.rules.items()}  # that counts nodes
    made = StoredJob(cluster, job.name, job.namespace, document, plan.pools, rules)
    body = msgspec.json.decode(msgspec.json.encode(made))  # as it will be read, to be compared

    def write(con: sqlite3.Connection) -> None:
        found = control.get_document(con, KIND, _store_key(cluster, job.name))
        there = None if found is None else _decode_job(found.body)
        _check_same_namespace(there, job)
        if expected is not None and there != expected:
            raise TemporaryError("control store", "changed", f"job {job.name}: submitted or released meanwhile")
        if found is None or found.body != body:
            control.put_document(con, KIND, _store_key(cluster, job.name), body, at)

    store.write(write)


def save_job_change(
    store: ControlStore,
    cluster: str,
    plan: Plan,
    document: object,
    at: datetime,
    before: StoredJob | None,
    *,
    only_if_unchanged: bool = False,
) -> Change:
    """Return the change that stores *plan* as `keep` does, and back to what was stored *before*.

    With *again* it is not made unless that is stored still.
    """
    name = _store_key(cluster, plan.job.name)

    def do(dry: bool) -> None:
        if not dry:
            save_job(store, cluster, plan, document, at, before if only_if_unchanged else None)

    def undo() -> None:
        if before is None:
            delete_job(store, cluster, plan.job.name)
        else:
            body = msgspec.json.decode(msgspec.json.encode(before))
            store.write(lambda con: control.put_document(con, KIND, name, body, at))

    return Change("stored job", do, undo)


def find_job(store: ControlStore, cluster: str, job: Job) -> StoredJob | None:
    """Return what is stored of *job*; raises `BadInput` where another namespace has a job of its name.

    Labels and taints of nodes know a job by its name alone.
    """
    found = get_job(store, cluster, job.name)
    _check_same_namespace(found, job)
    return found


def get_job(store: ControlStore, cluster: str, name: str) -> StoredJob | None:
    """Return the job *name*, None where there is none; a store that is not there yet holds none."""
    if not store.path.exists():
        return None
    found = store.read(lambda con: control.get_document(con, KIND, _store_key(cluster, name)))
    return None if found is None else _decode_job(found.body)


def list_jobs(store: ControlStore, cluster: str) -> list[StoredJob]:
    """Return all jobs of *cluster*, in order of name; one that cannot be read costs only itself."""
    if not store.path.exists():
        return []
    found = []
    for each in store.read(lambda con: control.list_documents(con, KIND)):
        try:
            found.append(_decode_job(each.body))
        except BadInput as error:
            _log.error("stored job left out", error=str(error))
    return [each for each in found if each.cluster == cluster]


def load_host_rules(store: ControlStore, cluster: str) -> HostRules:
    """Return what the pods of all jobs of *cluster* get."""
    return {(each.namespace, each.job): each.rules for each in list_jobs(store, cluster)}


def delete_job(store: ControlStore, cluster: str, name: str) -> bool:
    """Remove the job *name*; returns whether there was one."""
    return store.path.exists() and store.write(
        lambda con: control.delete_document(con, KIND, _store_key(cluster, name))
    )


def _store_key(cluster: str, job: str) -> str:
    return f"{cluster}/{job}"


def _decode_job(body: object) -> StoredJob:
    try:
        return msgspec.convert(body, StoredJob)
    except msgspec.ValidationError as error:
        name = body.get("job") if isinstance(body, dict) else None
        raise BadInput(f"stored job {name}: written by another version: {error}") from None


def _check_same_namespace(found: StoredJob | None, job: Job) -> None:
    if found is not None and found.namespace != job.namespace:
        raise BadInput(f"job {job.name}: is in namespace {found.namespace} already, and no two share a name")
