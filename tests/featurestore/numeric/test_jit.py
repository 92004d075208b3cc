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
