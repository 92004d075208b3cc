"""JIT kernels work without a writable cache directory."""

import os
import subprocess
import sys

PROGRAM = """
import sys
import numba.core.caching as caching
caching.CacheImpl._locator_classes = []  # Like a container with a read-only file system.
import numpy as np
from featurestore.features.exposure import sweep
node = np.zeros(2, np.int32)
exposure = sweep(node, np.array([0, 5]), np.array([10, 15]), np.arange(2, dtype=np.int32), functions=2)
sys.stdout.write(repr(exposure.values.tolist()))
"""


def test_kernels_run_without_a_writable_cache(repository):
    process = subprocess.run(
        [sys.executable, "-c", PROGRAM],
        cwd=repository,
        env=os.environ | {"PYTHONDONTWRITEBYTECODE": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (process.returncode, process.stdout) == (0, "[0.5, 0.5]"), process.stderr
