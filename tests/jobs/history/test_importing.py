"""Tests of importing activations, profiles and nodes in each supported format."""

import datetime as dt
import json
from unittest.mock import Mock

import pyarrow as pa
import pyarrow.parquet
import pytest

from featurestore.store.engine.database import Store
from featurestore.store.reads import training_data
from featurestore.store.tables import queries
from featurestore.store.writes import ingest
from jobs.config import Settings
from jobs.history import importing
from pipeline.errors import BadInput
from tests.support.functions.stores import activations

NOW = dt.datetime(2024, 6, 1, tzinfo=dt.UTC)
SINCE, UNTIL = dt.datetime(1970, 1, 1, tzinfo=dt.UTC), dt.datetime(2100, 1, 1, tzinfo=dt.UTC)
HEAD = "activation_id,function,start,end,init_ms,status_code,node\n"


@pytest.fixture
def store(tmp_path):
    return Store(tmp_path / "history.duckdb", dt.timedelta(seconds=30))


@pytest.fixture
def run_import(store, tmp_path):
    def call(kind, *files, cluster="c1"):
        return importing.import_files(Settings(), kind, files, cluster=cluster, now=lambda: NOW, store=store)

    return call


@pytest.fixture
def file(tmp_path):
    def write(name, content):
        path = tmp_path / name
        path.write_text(content, encoding="utf-8")
        return path

    return write


def stored(store):
    return activations(store, "c1", SINCE, UNTIL).to_pylist()


@pytest.mark.slow
def test_times_are_epoch_milliseconds_or_rfc_3339(run_import, file, store):
    text = (
        HEAD
        + "a,ns/f,1714521600000,1714521601500,,,\n"
        + "b,ns/f,2024-05-01T05:45:00+05:45,2024-05-01t00:00:01.5z,20,1,n7\n"
    )
    outcome = run_import("activations", file("a.csv", text))
    assert (outcome.rows, outcome.refused) == (2, 0)
    first, second = stored(store)
    for row in (first, second):
        assert row["start"] == dt.datetime(2024, 5, 1, tzinfo=dt.UTC)
        assert row["end"] == dt.datetime(2024, 5, 1, 0, 0, 1, 500_000, tzinfo=dt.UTC)
    assert (first["init_ms"], first["status_code"], first["node"]) == (None, 0, None)
    assert (second["init_ms"], second["status_code"], second["node"]) == (20, 1, "n7")


@pytest.mark.slow
def test_import_is_idempotent(run_import, file, store):
    path = file("a.csv", HEAD + "a,ns/f,0,1500,,,\nb,ns/f,10,20,,,\n")
    assert run_import("activations", path).rows == 2
    again = run_import("activations", path)
    assert (again.rows, again.duplicates) == (0, 2)
    assert len(stored(store)) == 2


@pytest.mark.slow
def test_preserves_names_and_reports_unknown_columns(run_import, file, store):
    path = file("a.csv", 'activation_id,colour,function,start,end\na,red,"Odd name, with/comma @1",0,5\n')
    assert run_import("activations", path).ignored == ("colour",)
    assert stored(store)[0]["function"] == "Odd name, with/comma @1"


@pytest.mark.slow
def test_missing_end_is_null_and_sequence_is_composite(run_import, file, store):
    run_import("activations", file("a.csv", "activation_id,function,start,end,kind\na,f,0,,\nb,f,1,9,sequence\n"))
    assert [(row["end"] is None, row["composite"]) for row in stored(store)] == [(True, False), (False, True)]


@pytest.mark.slow
def test_node_is_read_from_partition_directory(run_import, tmp_path, store):
    """Directory names are percent-encoded, Hive's null marker means no node, and a column takes precedence."""
    columns = {"function": ["f"], "start": [1714521600000], "end": [1714521601000]}
    directories = {
        "node=worker%201": {},
        "node=__HIVE_DEFAULT_PARTITION__": {},
        "node=n1": {"node": ["n2"]},
        "plain": {},
    }
    paths = [tmp_path / "activations" / "day=2024-05-01" / name / "data_0.parquet" for name in directories]
    for number, (path, more) in enumerate(zip(paths, directories.values(), strict=True)):
        path.parent.mkdir(parents=True)
        pa.parquet.write_table(pa.table({"activation_id": [f"{number}"], **columns, **more}), path)
    assert run_import("activations", *paths).rows == 4
    result = {row["activation_id"]: row["node"] for row in stored(store)}
    assert result == {"0": "worker 1", "1": None, "2": "n2", "3": None}


def test_parquet_with_timestamps_and_with_numbers(run_import, tmp_path, store):
    start = dt.datetime(2024, 5, 1, tzinfo=dt.UTC)
    typed = pa.table(
        {
            "activation_id": ["a"],
            "function": pa.array(["f"]).dictionary_encode(),
            "start": pa.array([start], pa.timestamp("ns", tz="Asia/Kathmandu")),
            "end": pa.array([start + dt.timedelta(seconds=1)], pa.timestamp("ns", tz="Asia/Kathmandu")),
            "status_code": pa.array([2], pa.int64()),
        }
    )
    pa.parquet.write_table(typed, tmp_path / "typed.parquet")
    numbers = pa.table({"activation_id": ["b"], "function": ["f"], "start": [1714521600000], "end": [1714521601000]})
    pa.parquet.write_table(numbers, tmp_path / "numbers.parquet")
    assert run_import("activations", tmp_path / "typed.parquet", tmp_path / "numbers.parquet").rows == 2
    first, second = stored(store)
    assert first["start"] == second["start"] == start
    assert first["end"] == second["end"] == start + dt.timedelta(seconds=1)
    assert (first["status_code"], second["status_code"]) == (2, 0)


RECORD = {
    "activationId": "a1",
    "namespace": "guest",
    "name": "f",
    "version": "0.0.2",
    "start": 1714521600000,
    "end": 1714521601000,
    "duration": 1000,
    "response": {"statusCode": 0, "status": "success"},
    "annotations": [
        {"key": "path", "value": "guest/pack/f"},
        {"key": "initTime", "value": 250},
        {"key": "limits", "value": {"memory": 256, "timeout": 60000, "logs": 10, "concurrency": 1}},
    ],
    "node": "n1",
    "pod": "p1",
}


@pytest.mark.slow
@pytest.mark.parametrize("form", ["array", "lines"])
def test_openwhisk_records_with_node_and_pod(run_import, file, store, form):
    records = [RECORD, RECORD | {"activationId": "a2"}]
    text = json.dumps(records, indent=1) if form == "array" else "\n".join(json.dumps(item) for item in records)
    assert run_import("activations", file("a.json", text)).rows == 2
    row = stored(store)[0]
    assert (row["function"], row["node"], row["pod"], row["init_ms"], row["memory_mb"]) == (
        "guest/pack/f",
        "n1",
        "p1",
        250,
        256,
    )


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("activation_id,function,start\na,f,0\n", "missing column end"),
        (HEAD + "a,ns/f,0,5,,,\nb,ns/f,yesterday,5,,,\n", "line 3: start 'yesterday'"),
        (HEAD + "a,ns/f,0,5,,,\n\n\nb,ns/f,yesterday,5,,,\n", "line 5: start 'yesterday'"),
        (
            HEAD[:-1] + ',note\n\r\na,ns/f,0,5,,,,"x\r\ny"\r\nb,ns/f,yesterday,5,,,,\r\n',
            "line 5: start 'yesterday'",
        ),
        (HEAD + '\r\na,"ns/\r\nf",0,5,,,\r\n', "line 3: function 'ns/\\r\\nf': contains control characters"),
        (HEAD + f"a,{'f' * 200_000},yesterday,5,,,\n", "line 2: start 'yesterday'"),
        (HEAD + "a,ns/f,2024-05-01T00:00:00,5,,,\n", "line 2: start '2024-05-01T00:00:00'"),
        (HEAD + "a,ns/f,2024-13-01T00:00:00Z,5,,,\n", "line 2: start '2024-13-01T00:00:00Z'"),
        (HEAD + "a,ns/f,0,5,,,\nb,ns/f,10,5,,,\n", "line 3: end '5': is before the start"),
        (HEAD + "a,,0,5,,,\n", "line 2: function: missing"),
        (HEAD + "a,f,0,5,inf,,\n", "line 2: init_ms 'inf'"),
        (HEAD + "a,f,0,5,-1,,\n", "line 2: init_ms '-1': is negative"),
        (HEAD + "a,f,0,5,,1.5,\n", "line 2: status_code '1.5'"),
        (HEAD + "a,f,1e20,1e20,,,\n", "line 2: start '1e20'"),
        (
            HEAD + 'a,f,0,5,,,n1\nb,f,0,5,,,"n1\nc,f,0,5,,,n2\n',
            "line 3: unclosed quote",
        ),
        (
            "ok: got activation 12ab\n{}\n",
            "contains no activation records",
        ),
        (HEAD + "a,f,0,5\n", "line 2: 4 values, but the header has 7 columns"),
        ("", "empty"),
        ("activation_id,function,start,end,end\n", "line 1: duplicate column name"),
        ('[{"activationId": "a1", "na', "line 1: not JSON"),
        ('{"activationId": "a1", "start": 1}\n{"activa\n', "line 2: not JSON"),
        ('{"kind": "NodeList", "items": [{"metadata": {"name": "n1"}}]}', "contains no activation records"),
        ('{\n "kind": "AdmissionReview"\n}', "contains no activation records"),
        ('[["up", 1], 3, null, {"id": "a1"}]', "contains no activation records"),
        ('{"a": 1}\n{"b": 2}\n', "contains no activation records"),
        pytest.param("[" * 2_000_000 + "]" * 2_000_000, "line 1: not JSON", id="deeper than the stack"),
        (
            json.dumps(RECORD) + "\n" + json.dumps([RECORD]),
            "line 2: found an array in a file with one record per line",
        ),
        (
            json.dumps([RECORD, RECORD | {"end": "2026-09-21T14:20:00Z"}]),
            'record 2: end "2026-09-21T14:20:00Z": must be a number',
        ),
        (json.dumps(RECORD) + "\n" + json.dumps(RECORD | {"end": "x"}), 'line 2: end "x": must be a number'),
    ],
)
def test_invalid_file_fails_import_and_writes_nothing(run_import, file, store, content, message):
    good = file("good.csv", HEAD + "z,ns/f,0,5,,,\n")
    bad = file("bad.csv", content)
    with pytest.raises(BadInput) as caught:
        run_import("activations", good, bad)
    assert message in str(caught.value)
    assert str(bad) in str(caught.value)
    assert "\n" not in str(caught.value)
    assert stored(store) == []


@pytest.mark.slow
def test_quote_inside_value_is_literal(run_import, file, store):
    assert run_import("activations", file("a.csv", HEAD + 'a,ns/f"g,0,5,,,\n"b",ns/h,0,5,,,\n')).rows == 2
    assert [item["function"] for item in stored(store)] == ['ns/f"g', "ns/h"]


@pytest.mark.slow
@pytest.mark.parametrize("form", ["array", "lines"])
def test_ignores_byte_order_mark(run_import, tmp_path, store, form):
    records = [RECORD, RECORD | {"activationId": "a2"}]
    text = json.dumps(records) if form == "array" else "\n".join(json.dumps(item) for item in records)
    marked = tmp_path / "a.json"
    marked.write_text(text, encoding="utf-8-sig")
    assert run_import("activations", marked).rows == 2
    assert len(stored(store)) == 2


@pytest.mark.slow
def test_fills_in_missing_node_of_stored_activation(run_import, file, store):
    records = [RECORD | {"activationId": item, "node": None, "pod": None} for item in ("a1", "a2")]
    run_import("activations", file("a.json", json.dumps(records)))
    outcome = run_import("activations", file("b.json", json.dumps([records[0] | {"node": "n1"}, records[1]])))
    assert (outcome.rows, outcome.duplicates, outcome.notes) == (1, 1, ())
    assert {item["activation_id"]: item["node"] for item in stored(store)} == {"a1": "n1", "a2": None}
    again = run_import("activations", file("c.json", json.dumps(records)))
    assert (again.rows, again.duplicates, again.notes) == (0, 2, ())
    assert {item["activation_id"]: item["node"] for item in stored(store)} == {"a1": "n1", "a2": None}


def rows(*specs):
    """Build CSV rows from "id,hour,node" strings. Each activation lasts one second."""
    parts = (item.split(",") for item in specs)
    return "".join(
        f"{name},ns/f,2024-05-01T0{hour}:00:00Z,2024-05-01T0{hour}:00:01Z,,,{at}\n" for name, hour, at in parts
    )


def test_conflicts_are_reported_and_not_applied(run_import, file, store):
    run_import("activations", file("a.csv", HEAD + rows("a,1,n1", "b,2,n1", "c,3,n1")))
    outcome = run_import("activations", file("b.csv", HEAD + rows("a,7,n1", "b,2,n2", "c,3,n1", "d,4,n1")))
    assert (outcome.rows, outcome.duplicates) == (1, 3)
    [note] = outcome.notes
    assert note.startswith("2 activations are already stored with a different start, end, function, status or node")
    result = store.read(lambda con: con.execute("SELECT activation_id, node FROM activations ORDER BY 1").fetchall())
    assert result == [("a", "n1"), ("b", "n1"), ("c", "n1"), ("d", "n1")]


@pytest.mark.slow
def test_reconciles_moved_and_completed_activations(run_import, file, store):
    run_import("activations", file("a.csv", HEAD + rows("a,1,n1", "b,2,", "c,3,n1", "d,3,", "e,5,n1")))
    outcome = run_import(
        "activations", file("b.csv", HEAD + rows("a,7,n1", "b,2,n2", "c,3,n2", "d,3,n3", "e,0,n1", "f,4,n4"))
    )
    assert (outcome.rows, outcome.duplicates) == (3, 3)
    assert outcome.notes[0].startswith("3 activations are already stored with a different")
    result = store.read(lambda con: con.execute("SELECT node FROM activations ORDER BY activation_id").fetchall())
    assert [node for (node,) in result] == ["n1", "n2", "n1", "n3", "n1", "n4"]


@pytest.mark.slow
def test_single_conflict_message_is_singular(run_import, file):
    text = "activation_id,function,start,end,node\na,ns/f,1790000000000,1790000001000,n1\n"
    run_import("activations", file("a.csv", text))
    [note] = run_import("activations", file("b.csv", text.replace("n1", "n2"))).notes
    assert note.startswith(
        "1 activation is already stored with a different start, end, function, status or node; the stored values"
    )


def test_rejects_records_with_times_in_seconds(run_import, file):
    with pytest.raises(BadInput, match="start 1790000000: is in seconds"):
        run_import("activations", file("a.json", json.dumps(RECORD | {"start": 1_790_000_000, "end": 1_790_000_001})))


@pytest.mark.slow
def test_warns_about_implausible_end_times(run_import, file):
    head = "activation_id,function,start,end,timeout_ms,kind,node\n"
    runs = (("a", 60_120, "60", ""), ("b", 60_121, "60", ""), ("c", 60_121, "", ""), ("d", 60_121, "60", "sequence"))
    begin = 1_714_521_600_000
    text = head + "".join(
        f"{name},ns/f,{begin},{begin + duration_ms},{limit},{kind},n1\n" for name, duration_ms, limit, kind in runs
    )
    [note] = run_import("activations", file("a.csv", text)).notes
    assert "a.csv: 1 activations lasted longer than twice their timeout_ms" in note


@pytest.mark.slow
def test_rejects_record_without_name(run_import, file):
    nameless = {**RECORD, "name": "", "annotations": []}
    outcome = run_import("activations", file("a.json", json.dumps([RECORD | {"activationId": "a2"}, nameless])))
    assert (outcome.rows, outcome.refused, outcome.refusals[0].why) == (1, 1, "missing function name")


def test_empty_array_imports_nothing(run_import, file, store):
    assert run_import("activations", file("a.json", "[]")).rows == 0


def test_header_only_file_imports_nothing(run_import, file, store):
    assert run_import("activations", file("a.csv", HEAD)).rows == 0
    assert stored(store) == []


def test_rejects_missing_file_directory_and_invalid_cluster(run_import, tmp_path):
    with pytest.raises(BadInput, match=r"nowhere\.csv: no such file"):
        run_import("activations", tmp_path / "nowhere.csv")
    with pytest.raises(BadInput, match="is a directory"):
        run_import("activations", tmp_path)
    for name in ("", "a\nb", "a\n"):
        with pytest.raises(BadInput, match="--cluster"):
            run_import("activations", tmp_path / "nowhere.csv", cluster=name)


def test_profiles_replace_previous_declarations(run_import, file, store):
    head = "function,node_type,cpu_cores,memory_bytes,network_bytes_per_s,disk_bytes_per_s\n"
    run_import("profiles", file("p.csv", head + "f,,0.5,1e8,,\ng,t1,1,2,3,4\n"))
    run_import("profiles", file("q.csv", head + "f,,0.75,1e8,,\n"))
    result = store.read(lambda con: queries.read_declared_profiles(con, "c1")).to_pylist()
    assert [(row["function"], row["node_type"], row["cpu_cores"], row["disk_bytes_per_s"]) for row in result] == [
        ("f", "", 0.75, None),
        ("g", "t1", 1, 4),
    ]


def test_classes_and_usage_can_be_imported_apart(run_import, file, store):
    run_import("profiles", file("p.csv", "function,cpu_cores,interference_class\nf,1,noisy\ng,2,both\nh,3,\n"))
    run_import("profiles", file("q.csv", "function,interference_class\nf, Neutral\nnew,sensitive\n"))
    run_import("profiles", file("r.csv", "function,cpu_cores\ng,4\n"))
    rows = store.read(lambda con: queries.read_declared_profiles(con, "c1")).to_pylist()
    assert {row["function"]: (row["cpu_cores"], row["interference_class"]) for row in rows} == {
        "f": (1, "neutral"),
        "g": (4, "both"),
        "h": (3, None),
        "new": (None, "sensitive"),
    }


def test_a_later_class_applies_to_all_node_types_and_can_be_withdrawn(run_import, file, store):
    run_import(
        "profiles", file("p.csv", "function,node_type,cpu_cores,interference_class\nf,t1,1,noisy\ng,t1,1,both\n")
    )
    run_import("profiles", file("q.csv", "function,interference_class\nf,neutral\ng,unknown\n"))
    assert store.read(lambda con: training_data.read_imported_classes(con, "c1")) == {"f": "neutral"}


@pytest.mark.parametrize(
    ("row", "problem"), [("g,loud", "'loud': is not one of noisy, "), ("f,both", "'both': differs")]
)
def test_rejects_an_unknown_or_conflicting_class(run_import, file, row, problem):
    with pytest.raises(BadInput, match=f"line 3: interference_class {problem}"):
        run_import("profiles", file("p.csv", f"function,interference_class\nf,noisy\n{row}\n"))


def test_rejects_invalid_profile_amounts(run_import, file):
    for value in ("inf", "-1", "many"):
        with pytest.raises(BadInput, match="line 2: cpu_cores"):
            run_import("profiles", file("p.csv", f"function,cpu_cores\nf,{value}\n"))


NODE = {
    "metadata": {"name": "n1", "uid": "u1", "labels": {"disktype": "ssd"}},
    "status": {"capacity": {"cpu": "4", "memory": "8Gi"}, "allocatable": {"cpu": "3500m", "memory": "7Gi"}},
}


def node(name):
    return NODE | {"kind": "Node", "apiVersion": "v1", "metadata": {"name": name, "uid": f"u-{name}"}}


@pytest.mark.parametrize(
    "text",
    [
        json.dumps({"kind": "List", "apiVersion": "v1", "items": [node("n1"), node("n2")]}),
        json.dumps({"kind": "NodeList", "items": [NODE, node("n2")]}),
        json.dumps({"items": [NODE, node("n2")]}),
        f"---\n{json.dumps(node('n1'))}\n---\n{json.dumps(node('n2'))}\n",
        f"# nodes\nkind: List\nitems: {json.dumps([node('n1'), node('n2')])}\n",
    ],
    ids=["List", "NodeList", "no kind", "documents", "YAML"],
)
def test_imports_nodes_in_every_format(run_import, file, store, text):
    assert run_import("nodes", file("nodes.yaml", text)).rows == 2
    result = store.read(lambda con: queries.read_nodes(con, "c1", SINCE)).to_pylist()
    assert [(row["node"], row["cpu_cores"], row["memory_bytes"]) for row in result] == [
        ("n1", 3.5, 7 * 2**30),
        ("n2", 3.5, 7 * 2**30),
    ]


def test_imports_kernel_release(run_import, file, store):
    with_kernel, without_kernel = json.loads(json.dumps(node("n1"))), node("n2")
    with_kernel["status"]["nodeInfo"] = {"kernelVersion": "6.8.0-41-generic"}
    run_import("nodes", file("nodes.json", json.dumps({"kind": "List", "items": [with_kernel, without_kernel]})))
    result = store.read(lambda con: queries.read_nodes(con, "c1", SINCE)).to_pylist()
    assert {row["node"]: row["kernel"] for row in result} == {"n1": "6.8.0-41-generic", "n2": None}


def test_node_import_keeps_other_nodes(run_import, file, store):
    run_import("nodes", file("a.json", json.dumps(node("n1"))))
    run_import("nodes", file("b.json", json.dumps(node("n2"))))
    result = store.read(lambda con: queries.read_nodes(con, "c1", SINCE)).to_pylist()
    assert [(row["node"], row["valid_to"]) for row in result] == [("n1", None), ("n2", None)]


def test_last_file_wins_for_repeated_node(run_import, file, store):
    grown = node("n1") | {"status": {"capacity": {"cpu": "8"}, "allocatable": {"cpu": "8"}}}
    assert run_import("nodes", file("a.json", json.dumps(node("n1"))), file("b.json", json.dumps(grown))).rows == 1
    [result] = store.read(lambda con: queries.read_nodes(con, "c1", SINCE)).to_pylist()
    assert result["cpu_cores"] == 8


def test_skips_malformed_node(run_import, file):
    malformed = node("n2") | {"status": {"allocatable": {"cpu": "16g"}}}
    outcome = run_import("nodes", file("a.json", json.dumps({"kind": "List", "items": [node("n1"), malformed]})))
    assert (outcome.rows, outcome.refused) == (1, 1)
    assert "object 2" in outcome.refusals[0].what


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("kind: Pod\nmetadata: {name: p}\n", "kind Pod"),
        ("a: [1\n", "line"),
        ("", "empty"),
        ("just words", "does not contain a Kubernetes object"),
        ("metadata: {name: p}\nspec: {containers: [{name: c}]}\n", "a pod"),
        ('{"items": [{"metadata": {"name": "p"}, "spec": {"containers": []}}]}', "contains no nodes"),
        ('{"kind": "List", "items": 3}', "items"),
        ('{"kind": "List", "items": []}', "contains no nodes"),
        (json.dumps(node("n2") | {"status": {"allocatable": {"cpu": "16g"}}}), "cpu"),
    ],
)
def test_rejects_file_without_nodes(run_import, file, text, message):
    with pytest.raises(BadInput, match=message) as caught:
        run_import("nodes", file("a.yaml", text))
    assert "a.yaml" in str(caught.value)
    assert "\n" not in str(caught.value)


def test_real_node_lists(run_import, real):
    assert run_import("nodes", real / "node_openshift_aws_nodelist.json").rows == 6
    assert run_import("nodes", real / "node_doks_nodelist.json").rows == 3
    popeye = run_import("nodes", real / "node_popeye_taint_notready_cordoned.yaml")
    assert popeye.rows + popeye.refused == 5
    with pytest.raises(BadInput, match=r"node_aks_malformed_ruby_hash\.txt"):
        run_import("nodes", real / "node_aks_malformed_ruby_hash.txt")


@pytest.mark.parametrize("kind", ["activations", "nodes", "profiles"])
def test_real_files_are_imported_or_rejected_in_one_line(run_import, real, kind):
    """Only the files whose name matches the import kind are accepted."""
    read = []
    for path in sorted(item for item in real.iterdir() if item.is_file()):
        try:
            outcome = run_import(kind, path)
        except BadInput as error:
            assert str(path) in str(error)
            assert "\n" not in str(error)
        else:
            assert outcome.rows + outcome.duplicates > 0
            read.append(path.name.split("_")[:2])
    expected = {"activations": [["ow", "activation"]] * 4, "nodes": [["node", item] for item in ("doks", "gpu")]
              + [["node", "openshift"], ["node", "popeye"]], "profiles": []}  # fmt: skip
    assert read == expected[kind]


def test_real_activation_records(run_import, real, store):
    names = ("sequence_primary", "stored_caused_by_sequence", "error_with_statuscode_0", "trigger_end_zero")
    outcome = run_import("activations", *(real / f"ow_activation_{name}.json" for name in names))
    assert (outcome.rows, outcome.duplicates, outcome.refused) == (3, 1, 0)  # two of the files share an id
    assert sum(row["composite"] for row in stored(store)) == 2  # the sequence and the trigger


@pytest.mark.slow
def test_an_interrupted_import_stores_nothing(run_import, file, store, monkeypatch):
    run_import("activations", file("a.csv", HEAD + rows("a,1,")))
    monkeypatch.setattr(ingest, "ACTIVATIONS_PER_TRANSACTION", 1)
    monkeypatch.setattr("featurestore.store.reads.imported_pods.link_functions", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        run_import("activations", file("b.csv", HEAD + rows("a,1,n1", "b,2,n1", "c,3,n1")))
    assert store.read(lambda con: con.execute("SELECT activation_id, node FROM activations").fetchall()) == [
        ("a", None)
    ]


@pytest.mark.slow
def test_a_profile_keeps_the_usage_that_a_later_file_lacks(run_import, file, store):
    run_import("profiles", file("a.csv", "function,cpu_cores,memory_bytes\nns/f,1,64\n"))
    run_import("profiles", file("b.csv", "function,cpu_cores\nns/f,2\n"))
    query = "SELECT cpu_cores, memory_bytes FROM declared_profiles"
    assert store.read(lambda con: con.execute(query).fetchall()) == [(2, 64)]
