"""Tests that DuckDB's memory is returned to the operating system after a read."""

import subprocess
import sys

import pytest

from featurestore.store.engine.database import Store

pytestmark = pytest.mark.slow

READER = """
import sys
from pathlib import Path
from featurestore.store.engine.database import Store

def megabytes(name):
    return next(int(line.split()[1]) / 1024 for line in open("/proc/self/status") if line.startswith(name))

def count_distinct(con):
    return con.execute("SELECT count(DISTINCT value) FROM numbers").fetchall()[0][0]

store = Store(Path(sys.argv[1]))
with store.session() as session:
    session.read(lambda con: con.execute("SELECT 1").fetchall())
    before = megabytes("VmRSS")
    count = session.read(count_distinct)
    print(count, megabytes("VmHWM") - before, megabytes("VmRSS") - before)
"""


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="resident memory is read from /proc")
def test_memory_is_released_after_scan(tmp_path):
    """A distinct count over three million values needs more than 100 MB, and less than a third may remain."""
    store = Store(tmp_path / "history.duckdb")
    store.write(lambda con: con.execute("CREATE TABLE numbers AS SELECT range * 7 AS value FROM range(3000000)"))
    ran = subprocess.run([sys.executable, "-c", READER, str(store.path)], capture_output=True, text=True, check=True)
    count, needed, left = map(
        float, ran.stdout.splitlines()[-1].split()
    )  # a slow-transaction warning may precede this line
    assert count == 3_000_000
    assert needed > 100
    assert left < needed / 3
