"""A malformed StatefulSet is reported by the name of its field."""

import json
from pathlib import Path

import pytest

from jobs.disks.inputs import read_pods
from pipeline.errors import BadInput


@pytest.mark.parametrize(("volumes", "templates", "field"), [(5, [], "volumes"), ([], 5, "volumeClaimTemplates")])
def test_volumes_and_claim_templates_must_be_lists(volumes, templates, field):
    spec = {"template": {"spec": {"containers": [], "volumes": volumes}}, "volumeClaimTemplates": templates}
    document = {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "web"}, "spec": spec}
    with pytest.raises(BadInput, match=f"{field}: expected a list"):
        read_pods(Path("body"), json.dumps(document))
