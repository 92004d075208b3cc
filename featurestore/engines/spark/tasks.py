"""Groups of parcels, each worked on by one task, and what the tasks answer."""

import pickle
from collections.abc import Callable
from typing import Any

import pyarrow as pa

from featurestore.engines.spark import worker
from featurestore.engines.spark.shuffle import DDL, iter_payloads
from featurestore.engines.spark.worker import bind_task

#: Of so many numbers a task all but surely one is hashed to it; where none is, two groups share a task.
_SLOTS_PER_TASK = 20


def apply_per_group(parcels: Any, number: int, function: Callable[..., pa.Table], **given: object) -> Any:
    """Return what *function* makes of each of so many groups of *parcels* (keys from 0), as parcels.

    Spark deals out by a hash, so that some tasks would get several groups and others none. Each key is therefore
    given a number that is hashed to the task of its own.
    """
    hashed = f"transform(sequence(0, {_SLOTS_PER_TASK * number}), n -> pmod(hash(n), {number}))"
    [tasks] = parcels.sparkSession.sql(f"SELECT {hashed} FROM VALUES (0)").first()
    slots = {task: slot for slot, task in enumerate(tasks)}
    slot = f"array({', '.join(str(slots.get(key, -1 - key)) for key in range(number))})[key] AS slot"
    dealt = parcels.selectExpr("*", slot).repartition(number, "slot")
    return dealt.groupBy("slot").applyInArrow(bind_task(function, **given), DDL)


def run_shuffle(parcels: Any) -> None:
    """Have all done that *parcels* of `worked` wait for, up to where their groups are dealt out.

    Spark plans a stage once those before it are done, and does these only once: to ask for the plan does them.
    """
    parcels.rdd.getNumPartitions()


def persist_on_disk(parcels: Any) -> Any:
    """Return *parcels* that are made once, until `unpersist`; on disk, as a heap would copy them again and again."""
    from pyspark import StorageLevel

    return parcels.persist(StorageLevel.DISK_ONLY)


def read_summaries(answered: pa.Table) -> list[Any]:
    """Return what each group's task said to the driver."""
    return [pickle.loads(body) for body in iter_payloads(answered, worker.SUMMARY_PART)]


def read_payloads(answered: pa.Table, part: str) -> list[tuple[int, memoryview]]:
    """Return the keys and the bytes of the parcels of one part."""
    names = zip(answered["key"].to_pylist(), answered["part"].to_pylist(), strict=True)
    return list(zip((key for key, name in names if name == part), iter_payloads(answered, part), strict=True))
