"""Parts of matrices copied by plain loops: numba assigns to a slice number by number, with a division each."""

from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from featurestore.compiled import compiled
from featurestore.interference.evidence import Floats, Ints

_T = TypeVar("_T", bound=np.generic)


@compiled
def put(to: Floats, top: int, left: int, part: Floats) -> None:
    """Put *part* [r, c] into *to* from row *top* and column *left* on."""
    for row in range(len(part)):
        for column in range(part.shape[1]):
            to[top + row, np.uint64(left + column)] = part[row, column]


@compiled
def cut(matrix: Floats, top: int, bottom: int, left: int, right: int) -> Floats:
    """Return a copy of ``matrix[top:bottom, left:right]``, which lies inside it."""
    found = np.empty((bottom - top, right - left))
    for row in range(bottom - top):
        for column in range(right - left):
            found[row, column] = matrix[top + row, np.uint64(left + column)]
    return found


@compiled
def chosen(matrix: NDArray[_T], rows: Ints) -> NDArray[_T]:
    """Return a copy of some *rows* [r] of *matrix*."""
    found = np.empty((len(rows), matrix.shape[1]), matrix.dtype)
    for at, row in enumerate(rows):
        for column in range(matrix.shape[1]):
            found[at, column] = matrix[row, column]
    return found


@compiled
def mirror(matrix: Floats) -> None:
    """Make *matrix* [p, p] symmetric by its lower triangle."""
    for row in range(len(matrix)):
        for column in range(row):
            matrix[column, row] = matrix[row, column]
