"""What a step does to the process of a worker, in a process of its own."""

import subprocess
import sys

WORKER = """
import gc, weakref
from featurestore.engines.spark.worker import bind_task as bound

class Cycle:
    pass

loaded = [[] for _ in range(50_000)]
step = bound(lambda given, more: given + more, more=2)
print(step(1), len(gc.get_objects()) < 1_000)
of_a_task = Cycle()
of_a_task.itself, gone = of_a_task, weakref.ref(of_a_task)
step(1)
del of_a_task
gc.collect()
print(gone() is None)
"""


def test_what_was_loaded_is_not_searched_again_and_what_a_task_leaves_is_still_freed():
    ran = subprocess.run([sys.executable, "-c", WORKER], capture_output=True, text=True, check=True)
    assert ran.stdout.split() == ["3", "True", "True"]
