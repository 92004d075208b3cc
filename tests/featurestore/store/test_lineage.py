"""Tests of the relations between functions that ``parent_id`` records."""

import duckdb

from featurestore.store.lineage_and_pods import read_lineage


def test_a_root_that_names_itself_as_its_parent_is_not_its_own_callee():
    with duckdb.connect() as con:
        con.execute(
            """
            CREATE TABLE activations AS
            SELECT 'c' AS cluster, name || i AS activation_id, name AS function, 'root' || i AS parent_id,
                TIMESTAMP '2026-01-05' AS "start"
            FROM range(10) AS numbers(i), (VALUES ('root'), ('leaf')) AS functions(name)
            """
        )
        assert read_lineage(con, "c").to_pylist() == [{"first": "root", "second": "leaf", "is_call": True}]
