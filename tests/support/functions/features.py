"""Store activations, samples and the results of trainings, for tests of the feature views."""

from datetime import timedelta

import pyarrow as pa

from featurestore.schemas import RESOURCE_USAGE
from featurestore.store.tables.profile_history import record_profiles
from featurestore.store.writes.activation_staging import write_resource_usage
from jobs.config import Settings
from jobs.history.importing import import_files
from tests.support.functions import traces
from tests.support.functions.stores import NOON, put


def make_run(name, start_s, end_s, function="a", node="n1", **columns):
    defaults = {"version": "", "kind": "", "caused_by": "", "status_code": 0, "composite": False}
    times = {"start": NOON + timedelta(seconds=start_s), "end": end_s and NOON + timedelta(seconds=end_s)}
    return {"activation_id": name, "function": function, "node": node, **times, **defaults, **columns}


def draw_runs(rng, count=120, nodes=("n1", "n2")):
    """Draw ten minutes of runs in whole seconds, so that many touch or have no length. A few have no end."""
    runs = []
    for index, start in enumerate(rng.integers(1, 600, count).tolist()):
        end = None if rng.random() < 0.05 else start + int(rng.choice([0, 3, 20, 100], p=[0.1, 0.5, 0.35, 0.05]))
        function = "abc"[rng.integers(3)]
        runs.append(make_run(f"r{index}", start, end, function, nodes[rng.integers(len(nodes))], timeout_ms=30_000))
    return runs


def put_load(store, *samples):
    rows = [{"scope": "node", "namespace": "", "metric": "cpu_cores"} | sample for sample in samples]
    put(store, "usage", *rows)


def infer_nodes(store, runs, nodes):
    rows = [run | {"node": node, "method": "only_pod"} for run, node in zip(runs, nodes, strict=True)]
    table = pa.Table.from_pylist(rows, RESOURCE_USAGE)
    store.write(lambda con: write_resource_usage(con, "east", table))


def learn_profiles(store, cores, at):
    """Make the active model hold a profile for each function in `cores`, as a training at that time does."""

    def save(con):
        con.execute("DELETE FROM models; DELETE FROM function_profiles")
        con.execute("INSERT INTO models VALUES ('m', 'east', now(), NULL, NULL, '', '', true, '{}', 1, false)")
        for function, amount in cores.items():
            con.execute(
                """
                INSERT INTO function_profiles BY NAME SELECT 'm' AS model, 'east' AS cluster, ? AS function,
                    '' AS node_type, '' AS dominant, '' AS cpu, '' AS memory, '' AS network, '' AS disk,
                    'measured' AS source, ? AS cpu_cores, 1 AS activations
                """,
                [function, amount],
            )
        record_profiles(con, "east", at)

    store.write(save)


def write_request(trace, start_s, wait_s, end_s):
    """Return the span of a request in its sidecar, and that in its container, which begins after a wait."""
    noon_ms = (NOON - traces.START).total_seconds() * 1000
    start, work, end = (noon_ms + 1000 * seconds for seconds in (start_s, start_s + wait_s, end_s))
    pod = {"pod": f"cart-6d5f8c7b9d-x2k4{'pq'[trace % 2]}", "node": f"n{1 + trace % 2}"}
    return [
        traces.request(traces.resource("queue-proxy", **pod), traces.span(1, start, end, trace=trace)),
        traces.request(traces.resource("cart", **pod), traces.span(2, work, end, trace=trace, parent=1)),
    ]


def draw_spans(rng):
    starts = rng.integers(1, 400, 12).tolist()
    return [
        line
        for trace, start in enumerate(starts, 1)
        for line in write_request(trace, start, int(rng.integers(1, 150)), start + 150)
    ]


def import_spans(store, lines):
    file = store.path.parent / "spans.json"
    file.write_text("".join(lines) or traces.request({}))
    import_files(Settings(), "activations", [file], cluster="east", now=lambda: NOON, store=store)
