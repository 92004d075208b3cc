"""Work that may not warn."""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def warnings_as_errors() -> Iterator[None]:
    """A warning is an error, but of sockets and files that other tests left: the garbage collector may run here."""
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        warnings.simplefilter("ignore", ResourceWarning)
        yield
