"""Start, stop and reset trials, for the ``trial`` commands and the HTTP API."""

import re
import secrets
import shlex
import sqlite3
import uuid
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from msgspec import structs

from featurestore.records.trials import DEFAULT_HOLDOUT_SHARE, Design, Trial, TrialStatus
from featurestore.store.engine.control_store import ControlStore
from jobs.config import Settings
from jobs.trial import trial_store
from jobs.trial.assignment import period_number
from jobs.trial.trial_store import StoredTrial
from pipeline.errors import BadInput
from pipeline.times import parse_duration

_DEFAULT_PERIOD: Final = timedelta(hours=6)
_DEFAULT_FOLLOW_UP: Final = timedelta(hours=2)
_MIN_DURATION: Final = timedelta(seconds=1)
_MAX_DURATION: Final = timedelta(days=30)

#: All replicas must know a switchback's new share before the first period to which it applies.
_REPLICATION_TIME: Final = timedelta(minutes=1)

_NAMESPACE_PATTERN: Final = re.compile(r"[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?")


class TrialNotFoundError(BadInput):
    """The scope has no trial."""


class TrialConflictError(BadInput):
    """The state of an existing trial does not allow the change."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TrialOptions:
    """The options of a trial as a user wrote them. None selects the default, or the value of a running trial.

    Attributes:
        holdout: The share to hold out, such as ``20%`` or ``0.2``.
        design: How arms are drawn. The default is a switchback if the pods are short-lived and `follow_up` is None.
        period: Length of a switchback period, such as ``6h``.
        follow_up: How long each pod's latency is measured, such as ``2h``.
    """

    holdout: str | float | None = None
    design: Design | None = None
    period: str | None = None
    follow_up: str | None = None


def describe_scope(cluster: str, namespace: str) -> str:
    """Name a cluster, or one of its namespaces, in a message."""
    return f"namespace {namespace} of cluster {cluster}" if namespace else f"cluster {cluster}"


def describe_halt(trial: Trial) -> str:
    """Say in one line that the guardrail has switched off placement advice, why, and how to switch it on again."""
    return (
        f"a trial switched off placement advice in {describe_scope(trial.cluster, trial.namespace)}: "
        f"{trial.halt_reason.removesuffix('.')}; "
        f"to switch them on again, run {format_reset_command(trial)}"
    )


def format_reset_command(trial: Trial) -> str:
    """Return the shell command that lifts the halt of a trial."""
    namespace = ["--namespace", trial.namespace] if trial.namespace else []
    return shlex.join(["colocate", "trial", "reset", "--cluster", trial.cluster, *namespace])


def validate_namespace(namespace: str | None) -> str:
    """Return a namespace's name, or an empty string for None. Raise `BadInput` if the name is invalid."""
    if namespace is not None and not _NAMESPACE_PATTERN.fullmatch(namespace):
        raise BadInput(f"namespace {namespace[:70]!r}: must be at most 63 lower-case letters, digits and hyphens")
    return namespace or ""


def start_trial(
    settings: Settings, cluster: str, namespace: str, options: TrialOptions, now: datetime
) -> TrialStatus:
    """Start a trial, or change the hold-out share of the running one. The result of a stopped trial is kept.

    An empty `namespace` enrols the pods of the whole cluster.

    Raises:
        BadInput: If an option is invalid, or this is a replica.
        TrialConflictError: If the scope is halted, or its running trial has another design, period or follow-up.
    """
    if namespace in settings.advice.excluded_namespaces:
        raise BadInput(
            f"namespace {namespace}: its pods are never changed; remove it from advice.excluded_namespaces"
        )
    share = None if options.holdout is None else _parse_share(options.holdout)
    period_s = _parse_seconds("period", options.period)
    follow_up_s = _parse_seconds("follow-up", options.follow_up)
    control = _open_for_writing(settings)
    new_trial = Trial(
        id=str(uuid.uuid4()),
        cluster=cluster,
        namespace=namespace,
        design=options.design or "holdout",
        holdout_share=share or DEFAULT_HOLDOUT_SHARE,
        period_s=(period_s or _DEFAULT_PERIOD.total_seconds()) if options.design == "switchback" else 0.0,
        follow_up_s=follow_up_s or _DEFAULT_FOLLOW_UP.total_seconds(),
        started=now,
    )
    if (options.design, period_s, follow_up_s) == (None, None, None):
        new_trial = _choose_design(settings, new_trial)

    def start(con: sqlite3.Connection) -> TrialStatus:
        existing = trial_store.get_trial(con, cluster, namespace)
        if existing is not None and existing.trial.state == "running":
            _require_same_design(existing.trial, options.design, period_s, follow_up_s)
            stored = _change_share(existing, share or existing.trial.holdout_share, now)
        else:
            for other in (existing, trial_store.get_trial(con, cluster, "")):
                if other is not None and other.trial.state == "halted":
                    raise TrialConflictError(describe_halt(other.trial))
            _require_switchback(new_trial.design, period_s)
            stored = StoredTrial(new_trial, secrets.token_hex(32))
            if existing is not None:
                trial_store.archive_result(con, existing.trial, now)
        trial_store.put_trial(con, stored, now)
        return trial_store.read_status(con, stored.trial)

    return control.write(start)


def stop_trial(settings: Settings, cluster: str, namespace: str, now: datetime) -> TrialStatus:
    """Stop enrolling pods, and keep the result. A trial that is already stopped or halted stays as it is.

    Raises:
        BadInput: If this is a replica.
        TrialNotFoundError: If the scope has no trial.
    """

    def stop(con: sqlite3.Connection) -> TrialStatus:
        stored = _require_trial(con, cluster, namespace)
        if stored.trial.state == "running":
            stored = structs.replace(stored, trial=structs.replace(stored.trial, state="stopped", ended=now))
            trial_store.put_trial(con, stored, now)
        return trial_store.read_status(con, stored.trial)

    return _open_for_writing(settings).write(stop)


def reset_trial(settings: Settings, cluster: str, namespace: str) -> TrialStatus:
    """Delete the trial of a scope, which also lifts a halt, and return its last status. Raises like `stop_trial`."""

    def reset(con: sqlite3.Connection) -> TrialStatus:
        status = trial_store.read_status(con, _require_trial(con, cluster, namespace).trial)
        trial_store.delete_trial(con, cluster, namespace)
        return status

    return _open_for_writing(settings).write(reset)


def _open_for_writing(settings: Settings) -> ControlStore:
    if settings.replica.writer is not None:
        raise BadInput(f"this is a read-only replica; change trials on the writer at {settings.replica.writer}")
    return ControlStore(settings.store.control, settings.store.deadline)


def _choose_design(settings: Settings, holdout: Trial) -> Trial:
    """Turn a hold-out into a switchback if the stored pods of its scope are short-lived."""
    # This needs numerical libraries, which take long to load.
    from featurestore.store.engine.database import Store
    from interference.trial.design import choose_design

    if not settings.store.path.exists():
        return holdout
    return Store(settings.store.path, settings.store.deadline).read(lambda con: choose_design(con, holdout))


def _require_trial(con: sqlite3.Connection, cluster: str, namespace: str) -> StoredTrial:
    stored = trial_store.get_trial(con, cluster, namespace)
    if stored is None:
        raise TrialNotFoundError(
            f"{describe_scope(cluster, namespace)} has no trial of its own; colocate trial status lists the trials"
        )
    return stored


def _require_switchback(design: Design, period_s: float | None) -> None:
    if period_s is not None and design != "switchback":
        raise BadInput("period: only a switchback has periods; omit it, or choose the design switchback")


def _require_same_design(
    trial: Trial, design: Design | None, period_s: float | None, follow_up_s: float | None
) -> None:
    _require_switchback(design or trial.design, period_s)
    for name, wanted, current in (
        ("design", design, trial.design),
        ("period", period_s, trial.period_s),
        ("follow-up", follow_up_s, trial.follow_up_s),
    ):
        if wanted not in (None, current):
            scope = describe_scope(trial.cluster, trial.namespace)
            raise TrialConflictError(f"{name}: cannot be changed while the trial in {scope} runs; stop it first")


def _change_share(stored: StoredTrial, share: float, now: datetime) -> StoredTrial:
    trial = stored.trial
    earlier_shares = stored.earlier_shares
    if trial.design == "switchback" and share != trial.holdout_share:
        earlier_shares += ((trial.holdout_share, period_number(trial, now + _REPLICATION_TIME) + 1),)
    return structs.replace(stored, trial=structs.replace(trial, holdout_share=share), earlier_shares=earlier_shares)


def _parse_share(value: str | float) -> float:
    text = str(value).strip()
    try:
        share = float(text.removesuffix("%")) / (100 if text.endswith("%") else 1)
    except ValueError:
        share = 0.0
    if not 0.0 < share < 1.0:
        raise BadInput(f"holdout {text[:40]!r}: must be a share above 0 and below 1, such as 0.2 or 20%")
    return share


def _parse_seconds(option: str, text: str | None) -> float | None:
    if text is None:
        return None
    duration = parse_duration(text)
    if not isinstance(duration, timedelta) or not _MIN_DURATION <= duration <= _MAX_DURATION:
        raise BadInput(f"{option} {text[:40]!r}: must be a duration from 1s to 30d, such as 30m or 6h")
    return duration.total_seconds()
