"""Tests of the node, placement and workflow collectors."""

import json
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import pytest

from pipeline import schemas
from pipeline.collectors import nodes, placements, workflows
from pipeline.errors import PermanentError, SourceError
from pipeline.function_names import FunctionIndex
from pipeline.records import Batch, Listing
from testbed.fakes.kube_objects import node, pod

AT = datetime(2026, 3, 1, 12, 0, tzinfo=UTC)


class FakeLister:
    """A fake `ListObjects` that serves fixed items and records its calls."""

    def __init__(self, items: Mapping[str, Sequence[Any]]) -> None:
        self.items, self.calls = items, []  # type: ignore[var-annotated]

    def __call__(self, path: str, *, label_selector: str = "", field_selector: str = "") -> Listing:
        self.calls.append((path, label_selector, field_selector))
        if path not in self.items:
            raise PermanentError("kubernetes", "status_404", f"{path}: status 404")
        raw = (item if isinstance(item, bytes) else json.dumps(item).encode() for item in self.items[path])
        return Listing(tuple(msgspec.Raw(item) for item in raw), "1")


def rows(batch: Batch) -> list[dict[str, Any]]:
    assert batch.rows is not None
    assert batch.rows.schema == schemas.TABLES[batch.table]
    result: list[dict[str, Any]] = batch.rows.to_pylist()
    return result


class TestNodes:
    def test_columns(self) -> None:
        [row] = rows(
            nodes.collect(FakeLister({nodes.PATH: [node("n1", disktype="ssd", net="8M")]}), AT, bandwidth_label="net")
        )
        assert (row["node"], row["uid"], row["at"]) == ("n1", "uid-n1", AT)
        assert (row["cpu_cores"], row["memory_bytes"], row["pods"]) == (7.8, 31808432 * 1024.0, 110.0)
        assert (row["ready"], row["schedulable"], row["gpu_count"]) == (True, True, 0)
        assert (row["disk_type"], row["network_bytes_per_s"], row["kernel"]) == ("ssd", 1e6, "6.1.0")
        assert json.loads(row["capacity"])["cpu"] == 8.0
        assert json.loads(row["addresses"])["InternalIP"] == "10.0.0.1"
        assert json.loads(row["conditions"])["Ready"] == "True"

    def test_skips_malformed_node(self) -> None:
        malformed = node("odd")
        malformed["status"]["capacity"] = {"memory": "16g"}
        batch = nodes.collect(FakeLister({nodes.PATH: [node("a"), malformed, b'{"metadata": 7}', node("b")]}), AT)
        assert [row["node"] for row in rows(batch)] == ["a", "b"]
        assert [item.what for item in batch.rejected] == ["nodes/odd", "nodes/without a name"]
        assert "status.capacity.memory" in batch.rejected[0].why

    @pytest.mark.parametrize("info", [None, {}, {"kernelVersion": None}, {"kernelVersion": ""}])
    def test_missing_kernel_is_null(self, info: object) -> None:
        document = node("n")
        document["status"]["nodeInfo"] = info
        [row] = rows(nodes.collect(FakeLister({nodes.PATH: [document]}), AT))
        assert row["kernel"] is None

    def test_rejects_non_string_kernel(self) -> None:
        document = node("n")
        document["status"]["nodeInfo"]["kernelVersion"] = 6.1
        batch = nodes.collect(FakeLister({nodes.PATH: [document]}), AT)
        assert rows(batch) == []
        assert "status.nodeInfo.kernelVersion" in batch.rejected[0].why

    def test_row_does_not_depend_on_key_order(self) -> None:
        one = node("n")
        two = json.loads(json.dumps(one))
        for section in (two["metadata"]["labels"], two["status"]["capacity"]):
            for key in reversed(list(section)):
                section[key] = section.pop(key)
        [first], [second] = (rows(nodes.collect(FakeLister({nodes.PATH: [item]}), AT)) for item in (one, two))
        assert first == second

    def test_empty_list_gives_empty_table(self) -> None:
        assert rows(nodes.collect(FakeLister({nodes.PATH: []}), AT)) == []

    def test_failed_list_raises_source_error(self) -> None:
        with pytest.raises(SourceError):
            nodes.collect(FakeLister({}), AT)


class TestPlacements:
    KNOWN = FunctionIndex(["guest/video-processing", "guest/hello"])

    def collect(self, *pods: Any, **more: Any) -> list[dict[str, Any]]:
        return rows(placements.collect(FakeLister({placements.PATH: pods}), AT, **more))

    def labelled(self, name: str, action: str) -> dict[str, Any]:
        return pod(name, "n1", **{"openwhisk/namespace": "guest", "openwhisk/action": action})

    def test_columns(self) -> None:
        [row] = self.collect(self.labelled("w-invoker-00-7-prewarm-nodejs14", "Model_training"))
        assert row["function"] == "guest/Model_training"
        assert row["named"] is False
        assert (row["node"], row["namespace"], row["phase"]) == ("n1", "openwhisk", "Running")
        assert row["started"] == datetime(2026, 1, 1, 0, 0, 2, tzinfo=UTC)
        assert row["ended"] is None
        assert (row["cpu_limit_cores"], row["memory_request_bytes"]) == (0.1, 256 * 2.0**20)
        assert row["other_requests"] is None

    def test_records_other_requests(self) -> None:
        document = self.labelled("w", "a")
        amounts = {"cpu": "1", "nvidia.com/gpu": "2", "hugepages-2Mi": "4Mi", "intel.com/qat": "0"}
        document["spec"]["containers"][0]["resources"] = {"requests": amounts}
        [row] = self.collect(document)
        assert json.loads(row["other_requests"]) == {"nvidia.com/gpu": 2.0, "hugepages-2Mi": 4 * 2.0**20}

    def test_identifies_function_from_pod_name(self) -> None:
        name = "wskowdev-invoker-00-20-guest-videoprocessing"
        [row] = self.collect(pod(name, "n1"), functions=self.KNOWN)
        assert (row["function"], row["named"]) == ("guest/video-processing", True)
        [row] = self.collect(self.labelled(name, "video-processing"), functions=self.KNOWN)
        assert (row["function"], row["named"]) == ("guest/video-processing", True)

    def test_labels_override_pod_name(self) -> None:
        [row] = self.collect(self.labelled("w-invoker-00-20-guest-videoprocessing", "hello"), functions=self.KNOWN)
        assert (row["function"], row["named"]) == ("guest/hello", False)

    def test_other_workloads_have_no_function(self) -> None:
        [row] = self.collect(pod("web-5d9c7b6f4-x2x2x", "n1", namespace="shop"), functions=self.KNOWN)
        assert (row["function"], row["named"], row["namespace"]) == (None, False, "shop")

    def test_requires_both_function_labels(self) -> None:
        [row] = self.collect(pod("x", "n1", **{"openwhisk/action": "hello"}))
        assert row["function"] is None

    def test_function_labels_are_configurable(self) -> None:
        [row] = self.collect(pod("x", "n1", team="shop", app="cart"), function_labels=("team", "app"))
        assert row["function"] == "shop/cart"

    def test_skips_unbound_pods(self) -> None:
        lists = FakeLister({placements.PATH: [pod("waits"), pod("runs", "n1")]})
        assert [row["pod"] for row in rows(placements.collect(lists, AT))] == ["runs"]
        assert lists.calls == [("/api/v1/pods", "", "spec.nodeName!=")]

    def test_start_defaults_to_creation_time(self) -> None:
        document = pod("p", "n1")
        del document["status"]["startTime"], document["status"]["conditions"]
        [row] = self.collect(document)
        assert row["started"] == datetime(2026, 1, 1, tzinfo=UTC)

    def test_terminated_pods_have_fixed_end(self) -> None:
        done, evicted = pod("done", "n1"), pod("evicted", "n1")
        done["status"] |= {
            "phase": "Succeeded",
            "containerStatuses": [{"state": {"terminated": {"finishedAt": "2026-01-01T01:00:00Z"}}}],
        }
        evicted["status"] = {"phase": "Failed", "reason": "Evicted", "startTime": "2026-01-01T00:00:09Z"}
        first, second = self.collect(done, evicted)
        assert first["ended"] == datetime(2026, 1, 1, 1, tzinfo=UTC)
        assert second["ended"] == second["started"] == datetime(2026, 1, 1, 0, 0, 9, tzinfo=UTC)

    def test_skips_malformed_pod(self) -> None:
        malformed = pod("odd", "n1")
        malformed["spec"]["containers"][0]["resources"]["limits"]["memory"] = "256MB"
        batch = placements.collect(FakeLister({placements.PATH: [malformed, pod("p", "n1")]}), AT)
        assert [row["pod"] for row in rows(batch)] == ["p"]
        assert [item.what for item in batch.rejected] == ["pods/openwhisk/odd"]


class TestWorkflows:
    def test_missing_resource_gives_empty_table(self) -> None:
        assert rows(workflows.collect(FakeLister({}), AT)) == []

    def test_other_errors_are_raised(self) -> None:
        def forbidden(path: str, **_: str) -> Listing:
            raise PermanentError("kubernetes", "status_403", "status 403")

        with pytest.raises(SourceError):
            workflows.collect(forbidden, AT)

    def test_documents(self) -> None:
        document = {"metadata": {"name": "w", "namespace": "ns"}, "spec": {"actions": [{"name": "a"}]}}
        batch = workflows.collect(FakeLister({workflows.PATH: [document, {"metadata": {}}]}), AT)
        [row] = rows(batch)
        assert (row["namespace"], row["workflow"]) == ("ns", "w")
        assert json.loads(row["document"]) == {"namespace": "ns", "name": "w", "actions": [{"name": "a"}]}
        assert len(batch.rejected) == 1


def test_collects_real_nodes(real: Path) -> None:
    items = json.loads((real / "node_openshift_aws_nodelist.json").read_text())["items"]
    batch = nodes.collect(FakeLister({nodes.PATH: items}), AT)
    assert len(rows(batch)) == 6
    assert batch.rejected == ()
