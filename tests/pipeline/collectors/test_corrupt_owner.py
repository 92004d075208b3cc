"""An object that the API server cannot encode costs only its own namespace's list."""

import msgspec

from pipeline.collectors.workloads import read_objects
from pipeline.errors import PermanentError
from pipeline.records import Listing


def list_objects(path: str, *, field_selector: str = "") -> Listing:
    kind = path.rpartition("/")[2]
    if kind == "deployments" and field_selector != "metadata.namespace=shop":
        raise PermanentError("kubernetes", "not_json", "the response is not JSON")
    names = {
        "namespaces": [{"name": "batch"}, {"name": "shop"}],
        "deployments": [{"namespace": "shop", "name": "web"}],
    }
    return Listing(tuple(msgspec.Raw(msgspec.json.encode({"metadata": each})) for each in names.get(kind, ())), "1")


def test_the_other_namespaces_are_read_and_the_corrupt_one_is_named() -> None:
    objects = read_objects(list_objects)
    assert [workload.key for workload in objects.selectors] == ["shop/deployment/web"]
    [failure] = objects.failures
    assert "namespace batch" in str(failure)
