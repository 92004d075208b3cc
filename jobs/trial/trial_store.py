"""Trials and their latest results in the control store, from which replicas receive them too.

A scope is a cluster, or one namespace of it, and has at most one trial. The definition and the result are separate
documents, because the result is rewritten after each collection and the webhook reads only definitions.
"""

import sqlite3
from datetime import datetime
from functools import partial
from typing import Final

import msgspec

from featurestore.records.trials import EarlierTrial, Trial, TrialResult, TrialStatus
from featurestore.store.engine import control_store
from featurestore.store.engine.control_store import ControlStore

_TRIAL_KIND: Final = "trial"
_RESULT_KIND: Final = "trial-result"
_EARLIER_KIND: Final = "earlier-trials"


class StoredTrial(msgspec.Struct, frozen=True):
    """A trial with the state that users never see.

    Attributes:
        trial: The definition and state.
        secret: Key of the hashes that draw arms and sign enrolments.
        earlier_shares: For a switchback whose hold-out share was changed, each earlier share and the number of the
            first period to which it no longer applies, oldest first.
        event_due: Whether the Kubernetes Event about the trial's halt has yet to be created.
    """

    trial: Trial
    secret: str
    earlier_shares: tuple[tuple[float, int], ...] = ()
    event_due: bool = False

    def __repr__(self) -> str:
        return f"StoredTrial({self.trial!r})"


def list_trials(control: ControlStore) -> list[StoredTrial]:
    """Return all trials, sorted by cluster and namespace. A missing control store is not created."""
    return control.read(_read_trials) if control.path.exists() else []


def list_statuses(control: ControlStore) -> list[TrialStatus]:
    """Return all trials with their stored results, sorted by cluster and namespace.

    This also works on a replica. A missing control store is not created.
    """

    def read(con: sqlite3.Connection) -> list[TrialStatus]:
        return [read_status(con, stored.trial) for stored in _read_trials(con)]

    return control.read(read) if control.path.exists() else []


def get_trial(con: sqlite3.Connection, cluster: str, namespace: str) -> StoredTrial | None:
    """Return the trial of a namespace, or that of the whole cluster if `namespace` is empty."""
    document = control_store.get_document(con, _TRIAL_KIND, _document_name(cluster, namespace))
    return None if document is None else msgspec.convert(document.body, StoredTrial)


def read_status(con: sqlite3.Connection, trial: Trial) -> TrialStatus:
    """Return a trial together with its stored result, and the trials that it has replaced."""
    name = _document_name(trial.cluster, trial.namespace)
    result = control_store.get_document(con, _RESULT_KIND, name)
    earlier = control_store.get_document(con, _EARLIER_KIND, name)
    return TrialStatus(
        trial,
        None if result is None else msgspec.convert(result.body, TrialResult),
        () if earlier is None else msgspec.convert(earlier.body["trials"], tuple[EarlierTrial, ...]),
    )


def put_trial(con: sqlite3.Connection, stored: StoredTrial, now: datetime) -> None:
    """Create or update the trial of a scope."""
    name = _document_name(stored.trial.cluster, stored.trial.namespace)
    control_store.put_document(con, _TRIAL_KIND, name, msgspec.to_builtins(stored), now)


def put_result(con: sqlite3.Connection, trial: Trial, result: TrialResult) -> None:
    """Replace the stored result of a trial. All its numbers must be finite."""
    name = _document_name(trial.cluster, trial.namespace)
    control_store.put_document(con, _RESULT_KIND, name, msgspec.to_builtins(result), result.at)


def archive_result(con: sqlite3.Connection, trial: Trial, now: datetime) -> None:
    """Make room for the result of a scope's next trial. A result without any pod is not kept."""
    name = _document_name(trial.cluster, trial.namespace)
    status = read_status(con, trial)
    if status.result is not None and status.result.advised.enrolled + status.result.held_out.enrolled:
        earlier = msgspec.to_builtins([*status.earlier, EarlierTrial(trial, status.result)])
        control_store.put_document(con, _EARLIER_KIND, name, {"trials": earlier}, now)
    control_store.delete_document(con, _RESULT_KIND, name)


def delete_trial(con: sqlite3.Connection, cluster: str, namespace: str) -> None:
    """Delete the trial of a scope and all its results, if there are any."""
    for kind in (_TRIAL_KIND, _RESULT_KIND, _EARLIER_KIND):
        control_store.delete_document(con, kind, _document_name(cluster, namespace))


def delete_cluster_trials(control: ControlStore, cluster: str) -> None:
    """Delete all trials of a cluster and their results."""
    for stored in list_trials(control):
        if stored.trial.cluster == cluster:
            control.write(partial(delete_trial, cluster=cluster, namespace=stored.trial.namespace))


def copy_halted_trials(source: ControlStore, target: ControlStore, now: datetime) -> None:
    """Copy the halted trials and their results to another control store, replacing the trials of their scopes."""

    def copy(con: sqlite3.Connection, stored: StoredTrial) -> None:
        put_trial(con, stored, now)
        if (result := source.read(partial(read_status, trial=stored.trial)).result) is not None:
            put_result(con, stored.trial, result)

    for stored in list_trials(source):
        if stored.trial.state == "halted":
            target.write(partial(copy, stored=stored))


def _read_trials(con: sqlite3.Connection) -> list[StoredTrial]:
    return [msgspec.convert(entry.body, StoredTrial) for entry in control_store.list_documents(con, _TRIAL_KIND)]


def _document_name(cluster: str, namespace: str) -> str:
    return f"{cluster}/{namespace}"
