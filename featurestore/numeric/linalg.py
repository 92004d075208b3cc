"""BLAS and LAPACK for compiled loops: scipy's own, called without the interpreter and so without its lock.

numba's wrappers copy and raise; those of scipy hold the lock, so that victims in threads would wait for each other.
The routines are found by names that are the same in each process, so that machine code that calls them can be kept.
Matrices are rows of C order: what is an upper triangle here is a lower one for Fortran.

Inverses of positive definite matrices by their Cholesky factors, compiled and without the interpreter's lock.

Inverses of positive definite matrices that may be singular, without warnings.

Parts of matrices copied by plain loops: numba assigns to a slice number by number, with a division each.
"""

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import cache
from typing import TypeVar, cast

import numpy as np
from llvmlite import binding
from numba import types
from numba.extending import get_cython_function_address
from numpy.typing import NDArray
from scipy.linalg import lapack
from threadpoolctl import ThreadpoolController

from featurestore.model.types import Bools, Floats, Ints
from featurestore.numeric.jit import fused, jit, span, summed

_T = TypeVar("_T", bound=np.generic)


@jit
def put(to: Floats, top: int, left: int, part: Floats) -> None:
    """Put *part* [r, c] into *to* from row *top* and column *left* on."""
    for row in range(len(part)):
        for column in range(part.shape[1]):
            to[top + row, np.uint64(left + column)] = part[row, column]


@jit
def cut(matrix: Floats, top: int, bottom: int, left: int, right: int) -> Floats:
    """Return a copy of ``matrix[top:bottom, left:right]``, which lies inside it."""
    found = np.empty((bottom - top, right - left))
    for row in range(bottom - top):
        for column in range(right - left):
            found[row, column] = matrix[top + row, np.uint64(left + column)]
    return found


@jit
def chosen(matrix: NDArray[_T], rows: Ints) -> NDArray[_T]:
    """Return a copy of some *rows* [r] of *matrix*."""
    found = np.empty((len(rows), matrix.shape[1]), matrix.dtype)
    for at, row in enumerate(rows):
        for column in range(matrix.shape[1]):
            found[at, column] = matrix[row, column]
    return found


@jit
def mirror(matrix: Floats) -> None:
    """Make *matrix* [p, p] symmetric by its lower triangle."""
    for row in range(len(matrix)):
        for column in range(row):
            matrix[column, row] = matrix[row, column]


_pointer = cast(Callable[[object], object], types.CPointer)
_D, _I, _C = _pointer(types.float64), _pointer(types.int32), _pointer(types.uint8)


def _outside(library: str, name: str, *arguments: object) -> Callable[..., None]:
    """Return what calls a routine of scipy's *library* from compiled code."""
    own = f"colocate_{name}"
    binding.add_symbol(own, get_cython_function_address(f"scipy.linalg.cython_{library}", name))
    return cast(Callable[..., None], types.ExternalFunction(own, types.void(*arguments)))


_syrk = _outside("blas", "dsyrk", _C, _C, _I, _I, _D, _D, _I, _D, _D, _I)
_trmm = _outside("blas", "dtrmm", _C, _C, _C, _C, _I, _I, _D, _D, _I, _D, _I)
_potrf = _outside("lapack", "dpotrf", _C, _I, _D, _I, _I)
#: Letters that say which side, triangle and form are meant.
_L, _R, _U, _N = ord("L"), ord("R"), ord("U"), ord("N")
#: Triangles of so many rows stay in the processor's cache.
_ROWS = 48


#: Looked for once, which takes longer than many a fold; numpy's and scipy's are loaded by this module.
_libraries = cache(ThreadpoolController)


def single_threaded_blas() -> AbstractContextManager[object]:
    """Return a context within which BLAS has one thread: matrices are small and many, and threads that wait for each
    other on a busy machine take 30 times as long."""
    return cast(AbstractContextManager[object], _libraries().limit(limits=1, user_api="blas"))


@jit
def add_square(rows: Floats, to: Floats) -> None:
    """Add the products of the columns of *rows* [n, d] to the lower triangle of *to* [d, d]."""
    n, d = rows.shape
    if n == 0 or d == 0:
        return
    size, one, how = np.array([d, n], np.int32), np.ones(1), np.array([_U, _N], np.uint8)
    _syrk(
        how.ctypes,
        how[1:].ctypes,
        size.ctypes,
        size[1:].ctypes,
        one.ctypes,
        rows.ctypes,
        size.ctypes,
        one.ctypes,
        to.ctypes,
        size.ctypes,
    )


@jit
def factored(upper: Floats) -> bool:
    """Put the Cholesky factor in place of the upper triangle of *upper* [p, p]; return whether there is one."""
    p = len(upper)
    if p == 0:
        return True
    size, failed, how = np.array([p], np.int32), np.zeros(1, np.int32), np.array([_L], np.uint8)
    _potrf(how.ctypes, size.ctypes, upper.ctypes, size.ctypes, failed.ctypes)
    if failed[0] != 0:
        return False
    return bool((np.diag(upper) > 0).all())  # what is no number passes without a word


@jit
def invert(upper: Floats) -> None:
    """Put the inverse of an *upper* triangle [p, p] in its place; what is below is not looked at, but for some rows
    at the diagonal, where it becomes zero."""
    p = len(upper)
    values = upper.reshape(p * p)
    for low in range(0, p, _ROWS):
        high = min(low + _ROWS, p)
        own = cut(upper, low, high, low, high)
        invert_small(own)
        if low:  # the columns above: those rows' inverse, times them, times this inverse
            _times(_R, high - low, low, -1.0, values, p, values[low:], p)
            _times(_L, high - low, low, 1.0, own.reshape(own.size), high - low, values[low:], p)
        put(upper, low, low, own)


@jit
def _times(side: int, rows: int, columns: int, by: float, triangle: Floats, step: int, to: Floats, each: int) -> None:
    """Multiply *to*, by Fortran's count of so many *rows* and *columns*, by a lower *triangle* from the *side*."""
    how = np.array([side, _L, _N, _N], np.uint8)
    size, one = np.array([rows, columns, step, each], np.int32), np.full(1, by)
    _trmm(
        how.ctypes,
        how[1:].ctypes,
        how[2:].ctypes,
        how[3:].ctypes,
        size.ctypes,
        size[1:].ctypes,
        one.ctypes,
        triangle.ctypes,
        size[2:].ctypes,
        to.ctypes,
        size[3:].ctypes,
    )


@fused
def invert_small(upper: Floats) -> None:
    """As `invert`, by loops that become vector instructions: of few rows the calls would take longer."""
    p = len(upper)
    own = np.empty(p)
    for row in range(p - 1, -1, -1):
        for at in span(row, p):
            own[at] = upper[row, at]
            upper[row, at] = 0.0
        upper[row, row] = 1.0
        k = row + 1
        while k < p and (p - k) % 4:
            for at in span(k, p):
                upper[row, at] -= own[k] * upper[k, at]
            k += 1
        while k < p:
            a, b, c, d = own[k], own[k + 1], own[k + 2], own[k + 3]
            upper[row, k] -= a * upper[k, k]
            upper[row, k + 1] -= a * upper[k, k + 1] + b * upper[k + 1, k + 1]
            upper[row, k + 2] -= a * upper[k, k + 2] + b * upper[k + 1, k + 2] + c * upper[k + 2, k + 2]
            for at in span(k + 3, p):
                upper[row, at] -= (
                    a * upper[k, at] + b * upper[k + 1, at] + c * upper[k + 2, at] + d * upper[k + 3, at]
                )
            k += 4
        a = 1.0 / own[row]
        for at in span(row, p):
            upper[row, at] *= a
        for at in range(row):
            upper[row, at] = 0.0


@fused
def inverted(matrix: Floats, more: Floats) -> tuple[Floats, Floats]:
    """Return a factor [p, p] of the inverse of *matrix* [p, p] with *more* [p] on its diagonal, and the ridge [p].

    The inverse is ``factor @ factor.T``, *factor* an upper triangle with zeros below. As `gaussian.inverse`: the
    matrix is scaled to a unit diagonal and gets the least ridge that a Cholesky factor exists of; where none does,
    only the diagonal counts.
    """
    p = len(more)
    upper, size, ridge = _factor(matrix, more)
    invert(upper)
    added = np.empty(p)
    for row in range(p):
        added[row] = ridge * size[row] ** 2
        by = 1.0 / size[row]
        for other in span(row, p):
            upper[row, other] *= by
    return upper, added


@jit
def mean(matrix: Floats, more: Floats, pull: Floats) -> Floats:
    """Return the inverse of *matrix* [p, p] with *more* [p] on its diagonal times *pull* [p]: a third of the work of
    the inverse itself."""
    upper, size, _ = _factor(matrix, more)
    return _leaned(upper, size, pull)


@jit
def conditional(matrix: Floats, more: Floats, pull: Floats, first: int) -> tuple[Floats, Floats]:
    """Return what `mean` does, and of the coefficients from *first* on the precision [p - first, p - first], all
    others integrated out: the product of the last rows of the Cholesky factor, without any inverse."""
    upper, size, _ = _factor(matrix, more)
    last = upper[first:, first:] * size[first:]
    return _leaned(upper, size, pull), last.T @ last


@fused
def _leaned(upper: Floats, size: Floats, pull: Floats) -> Floats:
    """Return the *pull* [p] times the inverse of the matrix of which *upper* [p, p] and *size* [p] are the factor."""
    p = len(pull)
    found: Floats = pull / size
    for row in range(p):
        found[row] = own = found[row] / upper[row, row]
        for other in span(row + 1, p):
            found[other] -= upper[row, other] * own
    for row in range(p - 1, -1, -1):
        found[row] = (found[row] - dot(row + 1, upper[row], found)) / upper[row, row]
    for row in range(p):
        found[row] /= size[row]
    return found


@fused
def _factor(matrix: Floats, more: Floats) -> tuple[Floats, Floats, float]:
    """Return the factor [p, p] of the scaled matrix, the scale [p] and the ridge that it took.

    Where none did, the ridge is 0 and the factor that of the diagonal alone.
    """
    p = len(more)
    size = np.empty(p)
    for row in range(p):
        size[row] = np.sqrt(max(matrix[row, row] + more[row], 1e-12))
    upper, by = np.empty((p, p)), 1.0 / size
    for ridge in (1e-11, 1e-8, 1e-5, 1e-2):
        for row in range(p):
            for other in range(row):
                upper[row, other] = 0.0
            for other in span(row, p):
                upper[row, other] = matrix[row, other] * (by[row] * by[other])
            upper[row, row] = (matrix[row, row] + more[row]) / (size[row] * size[row]) + ridge
        if factored(upper):
            return upper, size, ridge
    return np.eye(p), size, 0.0


@fused
def solved(factor: Floats, pull: Floats) -> Floats:
    """Return the inverse of which `inverted` gave the *factor* [p, p], times *pull* [p]."""
    p = len(pull)
    lean, found = np.zeros(p), np.zeros(p)
    for row in range(p):
        for other in span(row, p):
            lean[other] += factor[row, other] * pull[row]
    for row in range(p):
        found[row] = dot(row, factor[row], lean)
    return found


@fused
def squared(factor: Floats) -> Floats:
    """Return the diagonal [p] of the inverse of which `inverted` gave the *factor* [p, p]."""
    found = np.zeros(len(factor))
    for row in range(len(factor)):
        found[row] = dot(row, factor[row], factor[row])
    return found


@summed
def dot(first: int, some: Floats, others: Floats) -> float:
    """Return the sum of the products of two rows [p] from place *first* on."""
    found = 0.0
    for at in span(first, len(some)):
        found += some[at] * others[at]
    return found


def invert_positive_definite(matrix: Floats) -> Floats:
    """Return the inverse of a symmetric matrix [k, k] that is positive definite but for rounding.

    The matrix is scaled to a unit diagonal; a singular one gets the least ridge that makes it invertible, so that
    a direction of which nothing is known comes out with a very large variance. By LAPACK's potrf and potri, whose
    wrappers with checks would take longer than the small matrices themselves.
    """
    k = len(matrix)
    if k == 0:
        return np.zeros((0, 0))  # LAPACK would complain on standard output
    size = np.sqrt(np.maximum(matrix.diagonal(), 1e-12))
    outer = size[:, None] * size
    for ridge in (1e-11, 1e-8, 1e-5, 1e-2):
        scaled = matrix / outer
        scaled.ravel()[:: k + 1] += ridge
        factor, failed = lapack.dpotrf(scaled.T, lower=0, clean=0, overwrite_a=1)  # symmetric: no copy
        if failed:
            continue
        half, _ = lapack.dpotri(factor, lower=0, overwrite_c=1)
        found: Floats = np.where(_upper(k), half, half.T) / outer
        return found
    return np.diag(1.0 / size**2)


@functools.lru_cache(64)
def _upper(k: int) -> Bools:
    """Return where the upper triangle of a matrix [k, k] is."""
    return np.triu(np.ones((k, k), bool))
