"""Fingerprints of the settings and declarations that must stay the same for training to resume from a state."""

import hashlib
from dataclasses import fields

from featurestore.training.engines.base import TrainingData, TrainingOptions


def hyperparameter_fingerprint(options: TrainingOptions) -> dict[str, str]:
    """Return, as strings, the training settings that are recorded in a training state.

    If any of them changes, incremental training cannot resume from the state and must start from scratch.
    """
    fingerprint = {name: f"{getattr(options, name)}" for name in ("skew_us", "step_us", "memory")}
    return {
        **fingerprint,
        **{option.name: f"{getattr(options.estimation, option.name)}" for option in fields(options.estimation)},
    }


def declarations_digest(data: TrainingData) -> str:
    """Hash the user-declared resource profiles and workflows, to detect changes that require a full fit."""
    digest = hashlib.blake2b(digest_size=8)
    columns = [name for name in data.declared.column_names if name != "seen"]
    digest.update(repr(data.declared.select(columns).to_pylist()).encode())
    digest.update(repr(data.workflows["document"].to_pylist()).encode())
    return digest.hexdigest()
