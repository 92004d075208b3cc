"""The reference of metrics, from the families themselves; ``python -m tools.docgen.metrics`` prints its page."""

import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime

from prometheus_client.metrics_core import Metric

from featurestore.snapshot import TABLES, empty_snapshot
from jobs.metrics import cluster, pipeline, webhook
from jobs.metrics.counters import ServerCounters
from jobs.metrics.exposition import snapshot_families
from jobs.regions import metrics
from jobs.runtime.status import Status, WriterStatus

_HEAD = """\
# Metrics

Generated from the code by `python -m tools.docgen.metrics`. The service answers them on `/metrics`, all serving
processes together; ratios are fractions (.25 = 25 %), times are seconds. Pairs, functions and drives are the
strongest, most active and busiest `serve.metrics_pairs` only, so that the number of series has a bound.
"""
_OPERATOR = """
## Of a region's operator

On port 9696 of the operator of a stream job ([consistent regions](consistent-regions.md)), under names of their own.
"""
_ENDS = {"counter": "_total", "info": "_info"}


def families() -> Iterator[Metric]:
    """Yield every family of the service's page, without samples."""
    yield from snapshot_families(empty_snapshot(datetime.fromtimestamp(0, UTC)), 0)
    yield from webhook.admission_metrics(ServerCounters())
    yield from webhook.refusal_metrics(Counter())
    yield from webhook.outcome_metrics(())
    yield from pipeline.source_metrics((), 0.0)
    yield from cluster.region_metrics(TABLES["regions"].empty_table())
    yield from pipeline.snapshot_load_metrics(pipeline.SnapshotLoadStatus(), 0.0)
    yield from pipeline.watch_metrics((), 0.0)
    yield from pipeline.scheduler_metrics(Status())
    yield from pipeline.replica_metrics(WriterStatus(), 0.0)


def markdown() -> str:
    """Return the whole page."""
    operator = [*metrics.region_gauges({}), *metrics.operator_counters(dict.fromkeys(metrics.COUNTERS, 0))]
    return "".join([_HEAD, *_table(families()), _OPERATOR, *_table(operator)])


def name(family: Metric) -> str:
    """Return the name of *family* as queries write it, a histogram's without its ending."""
    return family.name + _ENDS.get(family.type, "")


def _table(found: Iterable[Metric]) -> Iterator[str]:
    yield "\n| metric | type | labels | meaning |\n|---|---|---|---|\n"
    for family in sorted(found, key=name):
        labels = ", ".join(f"`{label}`" for label in getattr(family, "_labelnames", ()))
        yield f"| `{name(family)}` | {family.type} | {labels} | {family.documentation} |\n"


if __name__ == "__main__":
    sys.stdout.write(markdown())
