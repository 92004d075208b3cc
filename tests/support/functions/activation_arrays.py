"""Build `Activations` arrays by hand."""

import numpy as np
import pyarrow as pa

from interference.functions.features.activation_arrays import Activations

NAMES, NODES, TYPES = (pa.array([f"{prefix}{number}" for number in range(10)]) for prefix in "fnt")


def make_activations(start, end, function, node, version=("v",), is_training_row=True):
    """Build activations from columns that are ordered by start."""
    n = len(start)
    return Activations(
        functions=NAMES,
        nodes=NODES,
        node_types=TYPES,
        pods=pa.array([], pa.string()),
        versions=tuple(version),
        function=np.asarray(function, np.int32),
        node=np.asarray(node, np.int32),
        node_type=np.zeros(n, np.int32),
        pod=np.full(n, -1, np.int32),
        start=np.asarray(start, np.int64),
        end=np.asarray(end, np.int64),
        execution=np.arange(n) / 7,
        cold=np.arange(n) % 2 == 0,
        version=np.arange(n) % len(version),
        is_training_row=np.broadcast_to(np.asarray(is_training_row), n).copy(),
    )
