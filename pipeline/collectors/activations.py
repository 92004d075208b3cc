"""Collector for OpenWhisk activation records. It downloads raw pages, and the store extracts the columns.

Fields of a record (OpenWhisk's ``WhiskActivation``):

* ``start`` and ``end`` are epoch milliseconds. Triggers and rules have no end, or an end of 0. ``duration`` is
  in milliseconds and includes ``initTime``.
* ``annotations`` is a list of key-value pairs. ``path`` (``namespace/[package/]action``) is the function name.
  Triggers, rules and old records lack it, and are named ``namespace/name``. ``kind`` is the runtime. ``limits``
  contains ``memory`` (MB), ``timeout`` (ms) and ``concurrency``. ``waitTime`` (ms) can be negative because of
  clock skew. ``initTime`` (ms) is present only after a cold start. Steps of a sequence have ``causedBy``.
* ``kind: sequence`` and ``conductor: true`` mark compositions. They have no container, and their duration is
  the sum of their steps. Compositions and triggers are stored as composite.
* ``response.statusCode`` is 0 (success), 1 (application error), 2 (developer error) or 3 (platform error).
  Short listings have a top-level ``statusCode``, and old records have only ``response.status``. A ``result``
  that contains an ``error`` is an application error even if the code is 0.
* ``whisk.system/invokerHealthTestAction*`` are the platform's health checks, not workloads.
"""

from pathlib import Path

from pipeline.records import Batch, Period
from pipeline.source_interfaces import ActivationPages


def collect(pages: ActivationPages, window: Period, spool: Path, *, scope: str = "") -> Batch:
    """Download the records that started in a window.

    The server stores a record only after the activation ends. The next window must therefore overlap this one by the
    longest expected duration plus the storage delay.

    Args:
        pages: Function that downloads the pages.
        window: Range of start times.
        spool: Directory for the page files, which the caller must delete.
        scope: OpenWhisk namespace.

    Raises:
        SourceError: If any page fails. A partial batch is never returned.
    """
    files = tuple(pages(window.since, window.until, spool))
    return Batch("activations", files=files, watermark=window.until, scope=scope)
