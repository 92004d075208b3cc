"""What a file says of activations that are known: where they ran is taken up, what contradicts them is not.

A collection reads again what it has read, and the same id has the same start. Who writes files corrects them: a node
is added, times move. Ids are therefore looked for at any time, once for all of the files, and in a long history
slice by slice: to look through a hundred million at once held the file for as long as others wait for it.
"""

import time
from datetime import UTC, datetime
from functools import partial
from itertools import pairwise

from duckdb import DuckDBPyConnection

from featurestore.store.duck import PAUSE, Store
from featurestore.store.merging import changed

#: Known activations that one transaction looks through, about; and how many starts of them tell where to cut.
SLICE, _SAMPLED = 4_000_000, 8
_EVER = (datetime.min.replace(tzinfo=UTC), datetime.max.replace(tzinfo=UTC))
_KNOWN = 'a.cluster = $cluster AND a."start" >= $since AND a."start" < $until'

#: Where an activation ran, which OpenWhisk's own records do not say.
_PLACE = ("node", "pod", "node_type")
_MISSING = " OR ".join(f"a.{name} IS NULL AND s.{name} IS NOT NULL" for name in _PLACE)
_SAID = ("start", "end", "function", "status_code", *_PLACE)

_TAKEN = ", ".join(f"{name} = coalesce(a.{name}, s.{name})" for name in _PLACE)

_FILL = f"""
UPDATE activations AS a SET collected = $collected, {_TAKEN} FROM staged AS s
WHERE {_KNOWN} AND a.activation_id = s.activation_id AND s.verdict IS NULL AND ({_MISSING})
"""

# A file that does not say where a run was contradicts nothing.
_OTHER = " OR ".join(
    f'a."{name}" IS DISTINCT FROM ' + (f'coalesce(s."{name}", a."{name}")' if name in _PLACE else f's."{name}"')
    for name in _SAID
)
_DIFFER = f"""
CREATE OR REPLACE TEMP TABLE differ AS SELECT s.rowid AS place, a."start" IS DISTINCT FROM s."start" AS elsewhere
FROM staged AS s JOIN activations AS a ON a.activation_id = s.activation_id
WHERE {_KNOWN} AND s.verdict IS NULL AND ({_OTHER})
"""


def reconciled(store: Store, staged: DuckDBPyConnection, cluster: str, collected: datetime) -> tuple[int, int]:
    """Take up where known activations ran from the rows in *staged* (`openwhisk`) that say so, and leave out those
    that are known at another time; return how many were told more, and how many of the others contradict."""
    told = differ = 0
    for number, span in enumerate(pairwise([_EVER[0], *store.read(partial(_cuts, cluster=cluster)), _EVER[1]])):
        time.sleep(PAUSE if number else 0.0)
        filled, others = store.write(partial(_within, cluster=cluster, collected=collected, span=span), staged)
        told, differ = told + filled, differ + others
    return told, differ


def _cuts(con: DuckDBPyConnection, cluster: str) -> list[datetime]:
    """Return starts, ascending, between which about `SLICE` activations are known."""
    every = max(SLICE // _SAMPLED, 1)
    [[last]] = con.execute("SELECT coalesce(max(rowid), 0) FROM activations").fetchall()
    rows = ", ".join(map(str, range(0, last + 1, every)))  # named one by one, or all others are read as well
    asked = f'SELECT "start" FROM activations WHERE cluster = ? AND rowid IN ({rows}) ORDER BY 1'
    starts = con.execute(asked, [cluster]).fetchall()
    return [start for (start,) in starts[:: SLICE // every][1:]]


def _within(
    con: DuckDBPyConnection, cluster: str, collected: datetime, span: tuple[datetime, datetime]
) -> tuple[int, int]:
    values = {"cluster": cluster, "since": span[0], "until": span[1]}
    # Mostly none is known, which the ids alone tell.
    any_known = f"SELECT 1 FROM activations AS a SEMI JOIN staged USING (activation_id) WHERE {_KNOWN} LIMIT 1"
    if not con.execute(any_known, values).fetchall():
        return 0, 0
    filled = changed(con, _FILL, values | {"collected": collected})
    con.execute(_DIFFER, values)
    con.execute("DELETE FROM staged USING differ WHERE staged.rowid = differ.place AND differ.elsewhere")
    [[differ]] = con.execute("SELECT count(DISTINCT place) FROM differ").fetchall()
    return filled, int(differ)
