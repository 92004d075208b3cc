"""One job file serves `streams submit`, `hosts apply` and `regions apply`."""

import pytest
import yaml

from jobs.hosts.inputs import read_job
from jobs.regions.job_file_submission import read_job_file
from jobs.streams.job_file import read_definition
from pipeline.errors import BadInput

SPEC = {
    "template": {"spec": {"containers": [{"name": "pe", "image": "x"}]}},
    "pes": [{"id": 0, "operators": [{"name": "A", "placement": "hostIsolation"}]}, {"id": 1}],
    "consistentRegions": [{"regionIndex": 3, "pesInRegion": [1], "trigger": "periodic", "period": 5}],
}
FLAT = {"job": "ex", "namespace": "shop", **SPEC}
RESOURCE = {
    "apiVersion": "streams.ibm.com/v1",
    "kind": "Job",
    "metadata": {"name": "ex", "namespace": "shop"},
    "spec": SPEC,
}


def read(file, image=None, warn=pytest.fail):
    return read_definition(file, name=None, namespace=None, image=image, warn=warn)


@pytest.mark.parametrize("document", [FLAT, RESOURCE])
def test_all_commands_accept_both_layouts(tmp_path, document):
    file = tmp_path / "job.yaml"
    file.write_text(yaml.safe_dump(document))
    definition = read(file)
    assert (definition.resource, definition.problems) == (RESOURCE, ())
    assert [definition.regions_of(pe) for pe in (0, 1)] == [[], [3]]
    assert read_job(file)[0] == definition.job
    assert read_job_file(file).regions == definition.regions.regions


def test_spl_source_is_named_after_its_file_and_needs_an_image(tmp_path):
    file = tmp_path / "Word_Count.spl"
    file.write_text("composite Main { graph @consistent(trigger=periodic, period=5.0) stream<T> A = Beacon() {} }")
    warnings = []
    job = read(file, "runtime:1", warnings.append).job
    assert (job.name, job.pes[0].template["spec"]["containers"][0]["image"]) == ("word-count", "runtime:1")
    assert len(warnings) == 1 and "@consistent is ignored" in warnings[0]
    with pytest.raises(BadInput, match="--image"):
        read(file)


@pytest.mark.parametrize(
    "text", ["[]", "kind: Pod", "job: ex", "job: Ex\npes: [{id: 0}]", "job: ex\npes: []", "job: ex\n1: 2"]
)
def test_a_malformed_file_is_named_in_the_error(tmp_path, text):
    file = tmp_path / "job.yaml"
    file.write_text(text)
    with pytest.raises(BadInput, match=r"job\.yaml"):
        read(file)


def test_all_problems_of_a_file_are_collected(tmp_path):
    file = tmp_path / "job.yaml"
    file.write_text(yaml.safe_dump({**FLAT, "template": {}, "pes": [{"id": "a"}]}))
    assert [problem.conflict for problem in read(file).problems] == ["invalid-pe", "invalid-pe", "invalid-region"]
