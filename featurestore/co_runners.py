"""The company of a run: which functions ran beside it, as one number, so that runs in the same company are found.

A function belongs to it where on average at least half of one activation of it ran at once. The number of a company
is the sum of its functions' numbers, the first 8 bytes of their names' BLAKE2b, modulo 2**64; 0 is nobody. Two
companies of a few thousand have the same number with a probability of less than 1e-12.
"""

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

import numpy as np
import numpy.typing as npt

from featurestore.array_types import Floats, Ids, Ints

Hashes = npt.NDArray[np.uint64]

NO_CO_RUNNERS: Final = 0
#: How many activations of a function run at once, on average, where it is company.
MIN_CONCURRENCY: Final = 0.5


def hash_function(function: str) -> int:
    """Return the number of *function*."""
    return int.from_bytes(blake2b(function.encode(), digest_size=8).digest(), "little")


def hash_functions(functions: Iterable[str]) -> Hashes:
    """Return the number of each of *functions*."""
    return np.array([hash_function(each) for each in functions], dtype=np.uint64)


def hash_node_co_runners(node: Ids, function: Ids | Ints, running: Floats, functions: Hashes, nodes: int) -> Ints:
    """Return the company on each of so many *nodes*: *running* are the mean activations of *function* on *node*."""
    there = running >= MIN_CONCURRENCY
    company = np.zeros(nodes, dtype=np.uint64)
    np.add.at(company, node[there], functions[function[there]])
    return company.view(np.int64)
