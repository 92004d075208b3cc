"""`colocate streams plan` on files: output formats, exit codes and error messages."""

import json

import pytest
import yaml

from colocation_advisor.cli import main

JOB = """
job: ex
namespace: team
hostPools:
  MyPool: 'createPool({size=2u, tags=["source"]}, Sys.Exclusive)'
  Names: ["n1", "10.0.0.2"]
pes:
- id: 0
  template: {spec: {containers: [{name: pe, image: example}]}}
  operators:
  - {name: Source, placement: 'host(MyPool[1]), hostColocation("together")'}
- id: 1
  operators:
  - {name: Work, placement: 'host(Names)'}
- id: sink
  operators:
  - {name: Sink, placement: hostIsolation}
"""


def _node(number):
    labels = {"streams.ibm.com/hostpool": "source"} if number > 2 else {}
    addresses = [{"type": "InternalIP", "address": f"10.0.0.{number}"}, {"type": "InternalIP", "address": "fd00::1"}]
    return {
        "kind": "Node", "metadata": {"name": f"n{number}", "labels": labels},
        "status": {"addresses": addresses[: 2 if number == 5 else 1]},
    }  # fmt: skip


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "job.yaml").write_text(JOB)
    (tmp_path / "nodes.json").write_text(
        json.dumps({"kind": "NodeList", "items": [_node(number) for number in range(1, 6)]})
    )
    return tmp_path


def run(capsys, *arguments):
    code = main(["streams", *arguments])
    captured = capsys.readouterr()
    return code, captured.out, captured.err


def test_pods_and_node_changes_in_the_documented_form(files, capsys):
    code, out, _ = run(capsys, "plan", "-f", "job.yaml", "--nodes", "nodes.json", "-o", "json")
    assert code == 0
    output = json.loads(out)
    assert list(output) == ["pods", "nodes"]
    assert [pod["pe"] for pod in output["pods"]] == [0, 1, "sink"]
    first = output["pods"][0]["manifest"]
    assert (first["apiVersion"], first["kind"]) == ("v1", "Pod")
    assert (first["metadata"]["name"], first["metadata"]["namespace"]) == ("ex-0", "team")
    assert first["spec"]["containers"] == [{"name": "pe", "image": "example"}]
    assert [node["name"] for node in output["nodes"]] == ["n3", "n4"]
    for node in output["nodes"]:
        assert node["taints"] == [{"key": "streams.ibm.com/exclusive", "value": "ex", "effect": "NoSchedule"}]
    assert [len(node["labels"]) for node in output["nodes"]] == [1, 2], "the second is the host of index 1"
    code, again, _ = run(capsys, "plan", "-f", "job.yaml", "--nodes", "nodes.json", "-o", "yaml")
    assert (code, yaml.safe_load(again)) == (0, output)
    assert sorted(path.name for path in files.iterdir()) == ["job.yaml", "nodes.json"], "nothing is stored"


def test_job_can_be_json_with_only_spl(files, capsys):
    spl = 'stream<T> A = Beacon() { config placement: host("fd00:0::1"); }\n() as B = Custom(A) { }'
    (files / "job.json").write_text(json.dumps({"job": "spl", "spl": spl}))
    code, out, _ = run(capsys, "plan", "-f", "job.json", "--nodes", "nodes.json", "-o", "json")
    assert code == 0
    pods = [pod["manifest"] for pod in json.loads(out)["pods"]]
    assert [pod["spec"].get("nodeName") for pod in pods] == ["n5", None], (
        "every address of a node is compared by value"
    )


def test_rejection_exits_1_and_lists_all_conflicts(files, capsys):
    (files / "job.yaml").write_text(JOB.replace("size=2u", "size=9u").replace("MyPool[1]", "MyPool[9]"))
    code, out, err = run(capsys, "plan", "-f", "job.yaml", "--nodes", "nodes.json", "-o", "json")
    assert (code, err) == (1, "")
    refused = json.loads(out)["refused"]
    assert [(conflict["conflict"], conflict["pes"], conflict["operators"]) for conflict in refused] == [
        ("pool-too-small", [0], ["Source"]),
        ("index-out-of-range", [0], ["Source"]),
    ]
    assert all(set(conflict) == {"conflict", "pes", "operators", "tokens", "message"} for conflict in refused)
    code, out, _ = run(capsys, "plan", "-f", "job.yaml", "--nodes", "nodes.json")
    assert code == 1
    assert "pool-too-small" in out


def test_default_output_is_tables(files, capsys):
    code, out, _ = run(capsys, "plan", "-f", "job.yaml", "--nodes", "nodes.json")
    assert code == 0
    for part in ("ex-sink", "hostisolation In Sink", "node In n2", "streams.ibm.com/exclusive=ex:NoSchedule"):
        assert part in out


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        (
            ("hostIsolation", "hostIsolated"),
            "job.yaml: pes[2].operators[0].placement: line 1, column 1: expected one of",
        ),
        (("id: sink", "id: 0"), "job.yaml: pes[2].id: 0 is used twice"),
        (("hostPools", "hostpools"), "job.yaml: Object contains unknown field `hostpools`"),
        (("job: ex", "job: [ex"), "job.yaml, line"),
        (("job: ex", "job: ex\njob: other"), "job.yaml, line 3: not YAML or JSON: duplicate key 'job'"),
        (("job: ex", "on: ex"), "job.yaml: Object contains unknown field `on`"),
        (("job: ex", "---\njob: x\n---\njob: ex"), "job.yaml: expected one job, found 2 documents"),
        (("template: {", "template: &t {metadata: *t, "), "job.yaml, line 9: aliases"),
        (("spec: {", "spec: {tolerations: [5], "), "pod job.yaml: pes[0].template: Expected `object`, got `int`"),
        (
            ("template: {", "template: {kind: Deployment, "),
            "job.yaml: pes[0].template.kind: 'Deployment': must be Pod",
        ),
        (("job: ex", "job: " + 62 * "x"), "job.yaml: pes[0].id: 0: xxx"),
        (("id: sink", "id: '0.'"), "job.yaml: pes[2].id: '0.' is not a valid label value"),
        (
            ("id: sink", "id: A\n  operators: []\n- id: a"),
            "job.yaml: pes[3]: pod name ex-a is already used by PE A",
        ),
        (
            ("namespace: team", "template: {metadata: {name: p}}"),
            "job.yaml: pes[2]: pod name p is already used by PE 1",
        ),
        (("MyPool:", "My-Pool:"), "job.yaml: hostPools.My-Pool: 'My-Pool' is not a valid pool name"),
    ],
)
def test_invalid_job_exits_2_with_one_line(files, capsys, change, expected):
    (files / "job.yaml").write_text(JOB.replace(*change))
    code, out, err = run(capsys, "plan", "-f", "job.yaml", "--nodes", "nodes.json")
    assert (code, out) == (2, "")
    assert err.startswith(f"colocate: {expected}")
    assert err.count("\n") == 1


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        ("{", "nodes.json, line"),
        ('{"kind": "Service", "metadata": {"name": "x"}}', "nodes.json: kind Service: expected Node or Pod"),
        ('{"items": [{"metadata": {}}]}', "nodes.json: node without a name"),
        (
            '{"items": [{"metadata": {"name": "a"}}, {"metadata": {"name": "a"}}]}',
            "nodes.json: node a is listed twice",
        ),
        ("[3]", "nodes.json: expected a Kubernetes object, found int"),
        ("&a\n- *a", "nodes.json, line 2: aliases"),
        (
            "a0: &a0 [x, x]\n" + "".join(f"a{at}: &a{at} [*a{at - 1}, *a{at - 1}]\n" for at in range(1, 60)),
            "nodes.json, line 18: aliases",
        ),
    ],
)
def test_invalid_nodes_exit_2_with_one_line(files, capsys, nodes, expected):
    (files / "nodes.json").write_text(nodes)
    code, _, err = run(capsys, "plan", "-f", "job.yaml", "--nodes", "nodes.json")
    assert code == 2
    assert err.startswith(f"colocate: {expected}")
    assert err.count("\n") == 1


def test_yaml_aliases_are_expanded(files, capsys):
    (files / "job.yaml").write_text(
        JOB.replace("template: {", "template: &t {").replace("- id: 1", "- id: 1\n  template: *t")
    )
    code, out, _ = run(capsys, "plan", "-f", "job.yaml", "--nodes", "nodes.json", "-o", "json")
    assert code == 0
    containers = [pod["manifest"]["spec"]["containers"] for pod in json.loads(out)["pods"]]
    assert containers[0] == containers[1] == [{"name": "pe", "image": "example"}]


def test_yaml_merge_keys_can_be_overridden(files, capsys):
    """A mapping may override keys that it merges with `<<`, in whichever order the mappings are read."""
    merging = """
job: ex
hostPools: {}
spl: "() as A = F() {}"
template:
  metadata:
    annotations: &low {x: "1", y: "1"}
    labels: &high {<<: *low, x: "2", w: "2"}
pes:
- id: 0
  operators: [{name: A}]
  template: {metadata: {annotations: {<<: *high, z: "3"}}}
- {id: 1}
"""
    (files / "job.yaml").write_text(merging)
    code, out, err = run(capsys, "plan", "-f", "job.yaml", "--nodes", "nodes.json", "-o", "json")
    assert code == 0, err
    first, second = (pod["manifest"]["metadata"] for pod in json.loads(out)["pods"])
    assert {"y": "1", "w": "2", "z": "3"}.items() <= first["annotations"].items()
    assert (second["labels"]["x"], second["labels"]["y"]) == ("2", "1")


def test_pods_of_other_jobs_in_the_file_count(files, capsys):
    nodes = json.loads((files / "nodes.json").read_text())
    other = {
        "kind": "Pod", "metadata": {"name": "o", "namespace": "team", "labels": {"streams.ibm.com/job": "other"}},
        "spec": {"nodeName": "n3", "containers": []}, "status": {"phase": "Running"},
    }  # fmt: skip
    nodes["items"].append(other)
    (files / "nodes.json").write_text(json.dumps(nodes))
    _, out, _ = run(capsys, "plan", "-f", "job.yaml", "--nodes", "nodes.json", "-o", "json")
    assert [node["name"] for node in json.loads(out)["nodes"]] == ["n4", "n5"]
