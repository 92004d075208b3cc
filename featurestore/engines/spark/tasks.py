"""Groups of parcels, each worked on by one task, and what the tasks answer."""

import pickle
from collections.abc import Callable
from typing import Any

import pyarrow as pa

from featurestore.engines.spark import worker
from featurestore.engines.spark.shuffle import DDL, bodies
from featurestore.engines.spark.worker import bound

#: Of so many numbers a task all but surely one is hashed to it; where none is, two groups share a task.
_TRIED = 20


def worked(parcels: Any, number: int, function: Callable[..., pa.Table], **given: object) -> Any:
    """Return what *function* makes of each of so many groups of *parcels* (keys from 0), as parcels.

    Spark deals out by a hash, so that some tasks would get several groups and others none. Each key is therefore
    given a number that is hashed to the task of its own.
    """
    hashed = f"transform(sequence(0, {_TRIED * number}), n -> pmod(hash(n), {number}))"
    [tasks] = parcels.sparkSession.sql(f"SELECT {hashed} FROM VALUES (0)").first()
    slots = {task: slot for slot, task in enumerate(tasks)}
    slot = f"array({', '.join(str(slots.get(key, -1 - key)) for key in range(number))})[key] AS slot"
    dealt = parcels.selectExpr("*", slot).repartition(number, "slot")
    return dealt.groupBy("slot").applyInArrow(bound(function, **given), DDL)


def deal(parcels: Any) -> None:
    """Have all done that *parcels* of `worked` wait for, up to where their groups are dealt out.

    Spark plans a stage once those before it are done, and does these only once: to ask for the plan does them.
    """
    parcels.rdd.getNumPartitions()


def kept(parcels: Any) -> Any:
    """Return *parcels* that are made once, until `unpersist`; on disk, as a heap would copy them again and again."""
    from pyspark import StorageLevel

    return parcels.persist(StorageLevel.DISK_ONLY)


def told(answered: pa.Table) -> list[Any]:
    """Return what each group's task said to the driver."""
    return [pickle.loads(body) for body in bodies(answered, worker.TOLD)]


def parts(answered: pa.Table, part: str) -> list[tuple[int, memoryview]]:
    """Return the keys and the bytes of the parcels of one part."""
    names = zip(answered["key"].to_pylist(), answered["part"].to_pylist(), strict=True)
    return list(zip((key for key, name in names if name == part), bodies(answered, part), strict=True))
