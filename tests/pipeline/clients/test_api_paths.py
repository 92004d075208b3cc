"""API paths follow the Kubernetes API conventions, and a name cannot leave its collection."""

import pytest

from pipeline.clients import api_paths
from pipeline.errors import BadInput


def test_paths_of_core_and_named_groups():
    assert api_paths.NODES.path(None, "n1") == "/api/v1/nodes/n1"
    assert api_paths.DEPLOYMENTS.path() == "/apis/apps/v1/deployments"
    assert api_paths.PODS.path("shop", "web", "log") == "/api/v1/namespaces/shop/pods/web/log"
    assert api_paths.PODS.path("shop", "a?b#c") == "/api/v1/namespaces/shop/pods/a%3Fb%23c"


@pytest.mark.parametrize("segment", ["", ".", "..", "../../shop/pods/victim", "%2e%2e"])
def test_a_segment_cannot_address_another_object(segment):
    for arguments in ((segment, "web"), ("shop", segment)):
        with pytest.raises(BadInput, match="not a valid name"):
            api_paths.PODS.path(*arguments)
