"""Hashes of co-runner sets, used to look up activations that ran with the same other functions.

A function belongs to a co-runner set if its mean concurrency is at least `MIN_CONCURRENCY`. The hash of a set is the
sum of its functions' 64-bit BLAKE2b hashes, modulo 2**64. Among a few thousand sets, the probability of a collision
is below 1e-12. Tables store this hash in the column ``co_runner_set``.
"""

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

import numpy as np

from featurestore.array_types import Floats, Hashes, Ids, Ints

#: Hash of the empty set.
NO_CO_RUNNERS: Final = 0
MIN_CONCURRENCY: Final = 0.5


def hash_function(function: str) -> int:
    """Return the 64-bit hash of a function name. It is the same in every process."""
    return int.from_bytes(blake2b(function.encode(), digest_size=8).digest(), "little")


def hash_functions(functions: Iterable[str]) -> Hashes:
    """Return the hash of each function name."""
    return np.array([hash_function(function) for function in functions], dtype=np.uint64)


def hash_node_co_runners(node: Ids, function: Ids | Ints, running: Floats, functions: Hashes, nodes: int) -> Ints:
    """Return one hash per node that identifies the set of functions running on it.

    Args:
        node: Node code of each row.
        function: Function code of each row.
        running: Mean concurrency of the row's function on the row's node.
        functions: Hash of each function.
        nodes: Number of nodes.
    """
    is_co_runner = running >= MIN_CONCURRENCY
    hashes = np.zeros(nodes, dtype=np.uint64)
    np.add.at(hashes, node[is_co_runner], functions[function[is_co_runner]])
    return hashes.view(np.int64)
