"""The health watch computes region health and reports the regions that a change affects."""

import json
from typing import Any

import msgspec

from jobs.streams.regions import kubernetes_resources
from jobs.streams.regions.health_watch import HealthWatch
from rules.regions.health import Health


def element(
    pe: int, regions: tuple[int, ...] = (0,), launch: int = 1, connectivity: str | None = "Full"
) -> msgspec.Raw:
    body = {
        "metadata": {"name": f"j-{pe}", "uid": f"uid-{pe}"},
        "spec": {"jobName": "j", "peId": pe, "consistentRegionIndices": list(regions), "launchCount": launch},
        "status": {"connectivity": connectivity},
    }
    return msgspec.Raw(json.dumps(body).encode())


def pod(pe: int, phase: str = "Running", launch: int = 1, job: str = "j", **labels: str) -> msgspec.Raw:
    body: dict[str, Any] = {
        "metadata": {
            "name": f"{job}-{pe}-{launch}",
            "labels": {
                kubernetes_resources.JOB_LABEL: job,
                kubernetes_resources.PE_LABEL: f"{job}-{pe}",
                kubernetes_resources.LAUNCH_COUNT_LABEL: str(launch),
                **labels,
            },
            "ownerReferences": [{"uid": f"uid-{pe}"}],
        },
        "status": {"phase": phase},
    }
    return msgspec.Raw(json.dumps(body).encode())


class Recorder:
    def __init__(self) -> None:
        self.changed: list[int] = []
        self.watch = HealthWatch("j", self.changed.append)

    def take(self) -> list[int]:
        changed_regions = list(self.changed)
        self.changed.clear()
        return changed_regions


def healthy() -> Recorder:
    recorder = Recorder()
    recorder.watch.replace_elements([element(0), element(1, (0, 1))])
    recorder.watch.replace_pods([pod(0), pod(1)])
    recorder.take()
    return recorder


def test_lists_set_health_and_notify_regions() -> None:
    recorder = Recorder()
    recorder.watch.replace_elements([element(0), element(1, (0, 1))])
    assert recorder.take() == [0, 1]
    assert recorder.watch.health((0, 1)) is None
    recorder.watch.replace_pods([pod(0), pod(1)])
    assert recorder.take() == [0, 1]
    assert recorder.watch.health((0, 1)) == Health(True, True)
    recorder.watch.replace_pods([pod(0), pod(1)])
    recorder.watch.replace_elements([element(0), element(1, (0, 1))])
    assert recorder.take() == []


def test_only_relevant_changes_notify_regions() -> None:
    recorder = healthy()
    recorder.watch.on_element_event("MODIFIED", element(1, (0, 1)))
    recorder.watch.on_pod_event("MODIFIED", pod(1))
    assert recorder.take() == []
    recorder.watch.on_element_event("MODIFIED", element(1, (0, 1), connectivity="Partial"))
    assert recorder.take() == [0, 1]
    recorder.watch.on_pod_event("MODIFIED", pod(0, phase="Failed"))
    assert recorder.take() == [0]
    assert recorder.watch.health((0, 1)) == Health(False, True)


def test_pod_of_previous_launch_is_ignored() -> None:
    recorder = healthy()
    recorder.watch.on_element_event("MODIFIED", element(0, launch=2))
    assert recorder.take() == [0]
    assert recorder.watch.health((0, 1)) is None
    recorder.watch.on_pod_event("DELETED", pod(0))
    assert recorder.take() == []
    recorder.watch.on_pod_event("ADDED", pod(0, phase="Pending", launch=2))
    assert recorder.take() == [0]
    assert recorder.watch.health((0, 1)) == Health(False, False)
    recorder.watch.on_pod_event("MODIFIED", pod(0, launch=2))
    assert recorder.watch.health((0, 1)) == Health(True, False)


def test_deleted_pod_makes_health_unknown() -> None:
    recorder = healthy()
    recorder.watch.on_pod_event("DELETED", pod(1))
    assert recorder.take() == [0, 1]
    assert recorder.watch.health((0, 1)) is None
    recorder.watch.on_element_event("DELETED", element(1, (0, 1)))
    assert recorder.take() == [0, 1]


def test_malformed_objects_are_skipped() -> None:
    recorder = Recorder()
    malformed = [
        msgspec.Raw(b"{}"),
        msgspec.Raw(b"[]"),
        msgspec.Raw(b'{"metadata":{"name":"x"},"spec":{"peId":"a"}}'),
    ]
    recorder.watch.replace_elements([*malformed, element(0)])
    recorder.watch.replace_pods(
        [*malformed, pod(0), pod(1, job="other"), pod(2, **{kubernetes_resources.LAUNCH_COUNT_LABEL: "first"})]
    )
    for raw in malformed:
        recorder.watch.on_element_event("ADDED", raw)
        recorder.watch.on_pod_event("ADDED", raw)
    assert recorder.watch.health((0,)) == Health(True, True)


def test_missing_connectivity_is_unhealthy() -> None:
    recorder = healthy()
    recorder.watch.on_element_event("MODIFIED", element(0, connectivity=None))
    assert recorder.watch.health((0, 1)) == Health(False, True)


def test_pod_with_several_owners_belongs_to_its_pe() -> None:
    recorder = Recorder()
    recorder.watch.replace_elements([element(0)])
    body = msgspec.json.decode(pod(0))
    owners = [("Job", "uid-job"), ("ProcessingElement", "uid-0"), ("Other", "uid-other")]
    body["metadata"]["ownerReferences"] = [{"kind": kind, "uid": uid} for kind, uid in owners]
    recorder.watch.replace_pods([msgspec.Raw(msgspec.json.encode(body))])
    assert recorder.watch.health((0,)) == Health(True, True)
