"""JIT kernels work without a writable cache directory."""

from numba.core.caching import CacheImpl

from featurestore.numeric.jit import jit


def add(first, second):
    return first + second


def test_kernels_run_without_a_writable_cache(monkeypatch):
    # Without locators, Numba finds no cache directory, as in a container with a read-only file system.
    monkeypatch.setattr(CacheImpl, "_locator_classes", [])
    monkeypatch.setattr("numba.core.config.CACHE_LOCATOR_CLASSES", "", raising=False)

    assert jit(add)(2, 3) == 5


@jit
def double(value):
    return 2 * value


@jit
def quadruple(value):
    return double(double(value))


def test_kernel_can_call_another_that_has_not_run_yet():
    assert quadruple(3) == 12
