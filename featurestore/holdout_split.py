"""The hold-out split: a fixed pseudo-random sample of node-hours that is kept out of training to compare models.

The hash is SplitMix64 (Steele, Lea and Flood, OOPSLA 2014, 453).
"""

import hashlib
from collections.abc import Sequence

import numpy as np

from featurestore.array_types import Hashes, Ints, Mask

#: One block in this many is held out.
HOLDOUT_ONE_IN = 16
#: A block is one node for one hour.
HOLDOUT_BLOCK_US = 3_600_000_000


def hash_nodes(names: Sequence[str]) -> Hashes:
    """Return a 64-bit hash of each node name. It is the same in every process."""
    digests = (hashlib.blake2b(name.encode(), digest_size=8).digest() for name in names)
    return np.array([int.from_bytes(digest, "little") for digest in digests], np.uint64)


def is_holdout(node_hash: Hashes, time: Ints) -> Mask:
    """Return whether each (node, time in microseconds) lies in a node-hour that is kept out of training."""
    mixed = node_hash + (time // HOLDOUT_BLOCK_US).astype(np.uint64) * np.uint64(0x9E3779B97F4A7C15)
    mixed = (mixed ^ (mixed >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    mixed = (mixed ^ (mixed >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    held_out: Mask = (mixed ^ (mixed >> np.uint64(31))) % np.uint64(HOLDOUT_ONE_IN) == 0
    return held_out
