"""A context manager for code that must not emit warnings."""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def warnings_as_errors() -> Iterator[None]:
    """Raise on any warning except ResourceWarning, which other tests' garbage can trigger at any time."""
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        warnings.simplefilter("ignore", ResourceWarning)
        yield
