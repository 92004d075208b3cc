"""Read and verify the stored training state of cluster c1."""

from featurestore.registry import training_states
from featurestore.training.state_verification import verify_state
from jobs.config import LearnSettings
from jobs.history.learn import training_config


def stored_manifest(store):
    return store.read(lambda con: training_states.read_manifest(con, "c1"))


def stored_header(store):
    return stored_manifest(store).header


def stored_state(store):
    """Load the training state with its history."""
    return training_states.load_state(store, "c1", stored_manifest(store), with_history=True)


def recomputation_error(settings, store):
    """Return the relative difference between the state and its recomputation from the stored activations."""
    return verify_state(store, "c1", training_config(settings))


def learn_settings(**values):
    """Return training settings in which constants such as `full_every` can be replaced too."""
    return LearnSettings().model_copy(update=values)
