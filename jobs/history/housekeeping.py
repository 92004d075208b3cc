"""The steps of ``colocate learn`` around the training: list the clusters, join the decisions, and delete old data."""

from collections.abc import Mapping
from datetime import datetime

from featurestore.store.engine.control_store import ControlStore
from featurestore.store.engine.database import Store
from featurestore.store.reads import training_data
from featurestore.store.tables import decisions, queries
from jobs.config import Settings
from jobs.trial.trial_store import list_trials
from pipeline.errors import ColocationError


def list_clusters(settings: Settings, store: Store) -> list[str]:
    """Return the configured clusters, followed by the other clusters that have stored history."""
    configured = [cluster.name for cluster in settings.clusters]
    return configured + [name for name in store.read(training_data.list_clusters) if name not in configured]


def join_decision_outcomes(store: Store, at: datetime) -> int:
    """Record where the pod of each webhook decision ran, and how long its activations took.

    Returns:
        The number of decisions whose pod was found.
    """
    return store.write(lambda con: decisions.update_outcomes(con, at))


def read_retention(settings: Settings) -> queries.Retention:
    """Return how long each kind of row is kept."""
    period = settings.store.retention
    return queries.Retention(period, period, 3 * period, 3 * period)


def apply_retention(settings: Settings, store: Store, at: datetime) -> Mapping[str, int]:
    """Delete expired rows. Return the number of deleted rows by table."""
    limits = settings.store
    try:
        trials = [stored.trial.id for stored in list_trials(ControlStore(limits.control, limits.deadline))]
    except ColocationError:  # Training does not need the control store, and colocate doctor reports its damage.
        trials = None
    return store.write(lambda con: queries.apply_retention(con, at, read_retention(settings), trials))
