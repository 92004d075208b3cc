"""Label requirements give the same result on single objects, on node columns and in the scheduler oracle."""

import pytest

from rules.affinity.node_selector_matching import expression_mask
from rules.view.labels import matches_label
from rules.view.node_arrays import index_nodes
from testbed.fakes.scenarios import node
from tests.support.scheduler_oracle import matches_expression

NODES = [node("a", {"size": "1"}), node("b", {"size": "10"}), node("c", {"size": "large"}), node("d")]


@pytest.mark.parametrize("key", ["size", "unused"])
@pytest.mark.parametrize(
    ("operator", "values"),
    [
        ("In", ["1", "large", "other"]),
        ("NotIn", ["10"]),
        ("Exists", []),
        ("DoesNotExist", []),
        ("Gt", ["2"]),
        ("Lt", ["2"]),
    ],
)
def test_requirement_matches_the_scheduler_oracle(key, operator, values):
    requirement = {"key": key, "operator": operator, "values": values}
    expected = [matches_expression(requirement, candidate.labels) for candidate in NODES]
    assert [matches_label(operator, values, candidate.labels.get(key)) for candidate in NODES] == expected
    assert expression_mask(index_nodes(NODES, {}), key, operator, values).tolist() == expected


@pytest.mark.parametrize(("operator", "values"), [("Near", ["1"]), ("Gt", []), ("Gt", ["0", "1"]), ("Lt", ["many"])])
def test_malformed_requirement_matches_nothing(operator, values):
    assert not expression_mask(index_nodes(NODES, {}), "size", operator, values).any()
