"""Reading and checking a job file."""

import pytest
import yaml

from jobs.streams.job_file import parse_definition, parse_resource, read_job_file
from pipeline.errors import BadInput

SPEC = {
    "template": {"spec": {"containers": [{"name": "pe", "image": "x"}]}},
    "pes": [{"id": 0, "operators": [{"name": "A", "placement": "hostIsolation"}]}, {"id": 1}],
    "consistentRegions": [{"regionIndex": 3, "pesInRegion": [1], "trigger": "periodic", "period": 5}],
}
FLAT = {"job": "ex", "namespace": "shop", **SPEC}


def read(file, image=None):
    return parse_definition(read_job_file(file, image=image), str(file))


def test_a_job_is_the_same_when_read_back_from_its_resource():
    definition = parse_definition(FLAT, "job")
    assert (definition.resource["spec"], definition.problems) == (SPEC, ())
    assert [definition.regions_of(pe) for pe in (0, 1)] == [[], [3]]
    assert parse_resource(definition.resource) == definition


def test_the_spec_of_a_resource_cannot_choose_another_namespace():
    job = parse_resource({"metadata": {"name": "mine", "namespace": "tenant"}, "spec": FLAT}).job
    assert (job.name, job.namespace) == ("mine", "tenant")


def test_spl_source_is_named_after_its_file_and_needs_an_image(tmp_path):
    file = tmp_path / "Word_Count.spl"
    file.write_text("composite Main { graph @consistent(trigger=periodic, period=5.0) stream<T> A = Beacon() {} }")
    job = read(file, "runtime:1").job
    assert (job.name, job.pes[0].template["spec"]["containers"][0]["image"]) == ("word-count", "runtime:1")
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
