"""Helpers that run one Spark task per group of serialized batches, and read the tasks' results."""

import pickle
from collections.abc import Callable
from typing import Any

import pyarrow as pa

from featurestore.training.spark import worker
from featurestore.training.spark.serialization import DDL, iter_payloads
from featurestore.training.spark.worker import bind_task

#: Candidate slots per task. If no candidate hashes to a task, two groups merely share a task.
_SLOTS_PER_TASK = 20


def apply_per_group(batches: Any, n_groups: int, function: Callable[..., pa.Table], **kwargs: object) -> Any:
    """Apply a function to each group of batches, in one task per group. Keys start at 0.

    Spark partitions by hash, which would give some tasks several groups and others none. Each key is therefore mapped
    to a slot number that hashes to its own task.
    """
    hashed = f"transform(sequence(0, {_SLOTS_PER_TASK * n_groups}), n -> pmod(hash(n), {n_groups}))"
    [tasks] = batches.sparkSession.sql(f"SELECT {hashed} FROM VALUES (0)").first()
    slots = {task: slot for slot, task in enumerate(tasks)}
    slot = f"array({', '.join(str(slots.get(key, -1 - key)) for key in range(n_groups))})[key] AS slot"
    partitioned = batches.selectExpr("*", slot).repartition(n_groups, "slot")
    return partitioned.groupBy("slot").applyInArrow(bind_task(function, **kwargs), DDL)


def run_shuffle(batches: Any) -> None:
    """Make Spark run the stages that produce a grouped DataFrame's input, up to and including the shuffle.

    `batches` is a result of `apply_per_group`. With adaptive execution, Spark runs those stages when the plan is
    requested, and reuses their output later.
    """
    batches.rdd.getNumPartitions()


def persist_on_disk(batches: Any) -> Any:
    """Cache batches until `unpersist`. They go to disk because the JVM heap would copy them repeatedly."""
    from pyspark import StorageLevel

    return batches.persist(StorageLevel.DISK_ONLY)


def read_summaries(output: pa.Table) -> list[Any]:
    """Unpickle the result object that each Spark task sent to the driver."""
    return [pickle.loads(body) for body in iter_payloads(output, worker.SUMMARY_PART)]


def read_payloads(output: pa.Table, part: str) -> list[tuple[int, memoryview]]:
    """Return (integer key, serialized bytes) for the rows of a Spark stage's output that hold one kind of content.

    The "part" column names the kind of content in each row, and `part` selects it.
    """
    names = zip(output["key"].to_pylist(), output["part"].to_pylist(), strict=True)
    return list(zip((key for key, name in names if name == part), iter_payloads(output, part), strict=True))
