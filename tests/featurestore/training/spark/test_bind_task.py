"""The effect of a bound task on garbage collection, tested in a subprocess."""

import subprocess
import sys

import pytest

WORKER = """
import gc, weakref
from featurestore.training.spark.worker import bind_task as bound

class Cycle:
    pass

loaded = [[] for _ in range(50_000)]
step = bound(lambda value, offset: value + offset, offset=2)
print(step(1), len(gc.get_objects()) < 1_000)
garbage = Cycle()
garbage.itself, gone = garbage, weakref.ref(garbage)
step(1)
del garbage
gc.collect()
print(gone() is None)
"""


@pytest.mark.slow
def test_freezes_loaded_objects_but_still_collects_task_garbage():
    process = subprocess.run([sys.executable, "-c", WORKER], capture_output=True, text=True, check=True)
    assert process.stdout.split() == ["3", "True", "True"]
