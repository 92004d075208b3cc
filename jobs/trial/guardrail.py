"""Analyses trials, and halts those in which advised pods are slower or stay Pending more often.

A halted scope gets no learned terms until an operator resets its trial. The halt is reported in the log and as a
Kubernetes Event. A trial of a whole cluster is halted only if the harm does not depend on a single namespace.
Otherwise, each namespace that shows harm leaves it and becomes a halted trial of its own.
"""

import sqlite3
import uuid
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
import structlog
from msgspec import structs

from featurestore.records.trials import HARMFUL_VERDICTS, Trial, TrialResult, TrialStatus
from featurestore.store.engine.control_store import ControlStore
from featurestore.store.engine.database import Store
from featurestore.store.tables.decisions import MAX_SCHEDULING_DELAY
from featurestore.store.writes import decision_spool
from interference.trial.enrolments import move_namespace
from jobs.config import KubernetesSettings, Settings, client_factories
from jobs.trial import trial_store
from jobs.trial.confirmation import confirm_enrolments
from jobs.trial.lifecycle import describe_halt
from pipeline.clients import api_paths
from pipeline.errors import ColocationError, SourceError

if TYPE_CHECKING:
    from pipeline.clients.kubernetes import KubernetesClient

_log = structlog.get_logger(__name__)

_INCONCLUSIVE_HARM: Final = (
    "There are signs of harm, but they depend on one namespace, whose own pods do not prove it."
)

#: Kubernetes keeps the Events of objects without a namespace here.
_DEFAULT_NAMESPACE: Final = "default"


def update_trials(settings: Settings, now: datetime) -> None:
    """Analyse all trials, store their results, and halt those that show harm. On a replica, do nothing.

    Raises:
        ColocationError: If a store is unusable or an analysis fails. An unreachable API server is only logged.
    """
    control = ControlStore(settings.store.control, settings.store.deadline)
    if settings.replica.writer is not None or not (statuses := trial_store.list_statuses(control)):
        return
    store = Store(settings.store.path, settings.store.deadline)
    try:
        decision_spool.flush_spool(store, settings.store.spool)
        analyzed = [
            _analyze(settings, store, control, status.trial, now) for status in statuses if not _is_final(status)
        ]
    finally:
        for stored in trial_store.list_trials(control):
            if stored.event_due and _report_halt(settings, stored.trial):
                control.write(partial(_clear_event_due, reported=stored.trial, now=now))
    if not all(analyzed):
        raise ColocationError("the analysis of a trial failed unexpectedly; please report the logged error")


def _analyze(settings: Settings, store: Store, control: ControlStore, trial: Trial, now: datetime) -> bool:
    """Analyse one trial and store the result. Return False after an unexpected error."""
    # The analysis needs numerical libraries, which take long to load.
    from interference.trial.analysis import analyze_trial, find_harmed_namespaces
    from jobs.trial.eligibility import check_eligibility

    api_settings = _find_api_settings(settings, trial)
    prefix = settings.advice.label_prefix
    analyze = partial(analyze_trial, store, trial, now, label_prefix=prefix, confirmed_only=api_settings is not None)
    try:
        if api_settings is not None and trial.state != "halted":
            confirm_enrolments(store, trial, api_settings, prefix)
        result = analyze()
        if result.verdict in HARMFUL_VERDICTS and not trial.namespace and trial.state != "halted":
            harmed = find_harmed_namespaces(store, trial, now, confirmed_only=api_settings is not None)
            for namespace, evidence in (harmed or {}).items():
                _halt_namespace(store, control, trial, namespace, evidence)
            result = analyze() if harmed else result
            if harmed is not None and result.verdict in HARMFUL_VERDICTS:
                result = structs.replace(result, verdict="none", reason=_INCONCLUSIVE_HARM)
        if trial.state == "running" and not result.advised.enrolled + result.held_out.enrolled:
            result = structs.replace(result, reason=check_eligibility(settings, trial, now).explain_empty_trial())
        _log_halt(control.write(partial(_store_result, analyzed=trial, result=result)))
    except ColocationError:
        raise
    except Exception:  # A bug that one trial triggers must not stop the guardrail of the others, or the caller.
        _log.exception("trial analysis failed", trial=trial.id)
        return False
    return True


def _find_api_settings(settings: Settings, trial: Trial) -> KubernetesSettings | None:
    return next((entry.kubernetes for entry in settings.clusters if entry.name == trial.cluster), None)


def _log_halt(halted: Trial | None) -> None:
    if halted is not None:
        _log.error("trial halted because the advice does harm", trial=halted.id, detail=describe_halt(halted))


def _halt_namespace(store: Store, control: ControlStore, trial: Trial, namespace: str, result: TrialResult) -> None:
    """Halt one namespace of a cluster's trial. Its pods leave that trial, so that a reset starts afresh."""
    own = structs.replace(trial, id=str(uuid.uuid4()), namespace=namespace)

    def halt(con: sqlite3.Connection) -> Trial | None:
        parent = trial_store.get_trial(con, trial.cluster, "")
        if parent is None or parent.trial.id != trial.id:
            return None
        if (stored := trial_store.get_trial(con, trial.cluster, namespace)) is None:
            stored = structs.replace(parent, trial=own)
            trial_store.put_trial(con, stored, result.at)
        return _store_result(con, stored.trial, result)

    _log_halt(control.write(halt))
    store.write(partial(move_namespace, namespace=namespace, source=trial.id, target=own.id))


def _is_final(status: TrialStatus) -> bool:
    """Return whether the result includes the last enrolled pod. A later analysis would only lose expired data."""
    trial = status.trial
    result = status.result
    if trial.ended is None or result is None:
        return False
    return (result.at - trial.ended - MAX_SCHEDULING_DELAY).total_seconds() > trial.follow_up_s


def _store_result(con: sqlite3.Connection, analyzed: Trial, result: TrialResult) -> Trial | None:
    """Store a result, unless its trial was reset during the analysis. Return the trial if this halts it."""
    stored = trial_store.get_trial(con, analyzed.cluster, analyzed.namespace)
    if stored is None or stored.trial.id != analyzed.id:
        return None
    trial_store.put_result(con, stored.trial, result)
    if result.verdict not in HARMFUL_VERDICTS or stored.trial.state == "halted":
        return None
    halted = structs.replace(stored.trial, state="halted", ended=result.at, halt_reason=result.reason)
    trial_store.put_trial(con, structs.replace(stored, trial=halted, event_due=True), result.at)
    return halted


def _clear_event_due(con: sqlite3.Connection, reported: Trial, now: datetime) -> None:
    stored = trial_store.get_trial(con, reported.cluster, reported.namespace)
    if stored is not None and stored.trial.id == reported.id:
        trial_store.put_trial(con, structs.replace(stored, event_due=False), now)


def _report_halt(settings: Settings, trial: Trial) -> bool:
    """Create the Event about a halt, if the cluster has an API server. Return False if that must be retried."""
    if (api_settings := _find_api_settings(settings, trial)) is None:
        return True
    try:
        client = client_factories.connect_kubernetes(api_settings)
        if trial.namespace:
            with suppress(_NamespaceUnusableError):
                _create_event(client, trial, trial.namespace)
                return True
        _create_event(client, trial, _DEFAULT_NAMESPACE)
    except ColocationError as error:
        _log.warning("cannot create the Event about a halted trial; the next collection retries", error=str(error))
        return False
    return True


class _NamespaceUnusableError(ColocationError):
    """The namespace of an Event does not exist, or the advisor may not write to it."""


def _create_event(client: KubernetesClient, trial: Trial, namespace: str) -> None:
    """Create a Warning Event in a namespace. Its name depends only on the trial, so it is created at most once."""
    halted_at = f"{(trial.ended or trial.started).astimezone(UTC):%Y-%m-%dT%H:%M:%SZ}"
    event = {
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": {"name": f"colocation-trial-halted.{trial.id}", "namespace": namespace},
        "involvedObject": {"apiVersion": "v1", "kind": "Namespace", "name": namespace, "namespace": namespace},
        "type": "Warning",
        "reason": "TrialHalted",
        "message": describe_halt(trial),
        "source": {"component": "colocation-advisor"},
        "firstTimestamp": halted_at,
        "lastTimestamp": halted_at,
        "count": 1,
    }
    try:
        client.send("POST", api_paths.EVENTS.path(namespace), msgspec.json.encode(event))
    except SourceError as error:
        if error.reason in ("status_403", "status_404"):
            raise _NamespaceUnusableError(str(error)) from None
        if error.reason != "status_409":
            raise
