"""Interfaces through which collectors query data sources. Clients implement them, and tests replace them."""

from collections.abc import Iterator
from datetime import datetime, timedelta
from pathlib import Path
from typing import Protocol

from pipeline.records import Labels, Listing, Series


class ListObjects(Protocol):
    """Interface for listing Kubernetes objects."""

    def __call__(self, path: str, *, label_selector: str = "", field_selector: str = "") -> Listing:
        """List all objects under an API path, or raise `SourceError`. Never returns a partial list."""
        ...


class RangeQuery(Protocol):
    """Interface for Prometheus range queries."""

    def __call__(self, promql: str, since: datetime, until: datetime, step: timedelta) -> list[Series]:
        """Evaluate a PromQL expression at every step in [since, until]."""
        ...


class MetricsSource(RangeQuery, Protocol):
    """Interface for Prometheus range queries and instant queries."""

    def instant(self, promql: str, at: datetime | None = None) -> list[Series]:
        """Evaluate a PromQL expression at one time. A range selector returns raw samples."""
        ...

    def list_metric_names(self, since: datetime, until: datetime) -> list[str]:
        """Return at least the names of the metrics that have samples in a period."""
        ...

    def list_series(self, selector: str, since: datetime, until: datetime) -> list[Labels]:
        """Return the labels of at least the series in a period, even if all their samples are staleness markers."""
        ...


class ActivationPages(Protocol):
    """Interface for downloading OpenWhisk activation records."""

    def __call__(self, since: datetime, until: datetime, spool: Path) -> Iterator[Path]:
        """Write the records that started in [since, until) to files in `spool`, newest page first.

        Each file contains one JSON array. A record may appear in two pages, but none is missed. The caller must
        delete the files.
        """
        ...
