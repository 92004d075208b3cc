"""Import spans into one cluster of a store that many tests share."""

from itertools import count

import pytest

from featurestore.store.engine.database import Store
from jobs.config import Settings
from jobs.history import importing
from tests.support.functions.traces import START


class History:
    """One cluster in a store that all tests share."""

    def __init__(self, store, directory, cluster):
        self.store = store
        self.directory = directory
        self.cluster = cluster
        self.now = START

    def import_paths(self, *paths, kind="activations"):
        return importing.import_files(
            Settings(), kind, paths, cluster=self.cluster, now=lambda: self.now, store=self.store
        )

    def add(self, content, kind="activations"):
        path = self.directory / "input"
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return self.import_paths(path, kind=kind)

    def select(self, columns, table="activations"):
        query = f"SELECT {columns} FROM {table} WHERE cluster = ? ORDER BY ALL"
        return self.store.read(lambda con: con.execute(query, [self.cluster]).fetchall())

    def list_calls(self):
        rows = self.select("activation_id, function, parent_id")
        functions = {name: function for name, function, _ in rows}
        return sorted((function, parent and functions[parent]) for _, function, parent in rows)


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    return Store(tmp_path_factory.mktemp("store") / "history.duckdb"), count()


@pytest.fixture
def history(shared, tmp_path):
    return History(shared[0], tmp_path, f"c{next(shared[1])}")
