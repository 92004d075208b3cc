"""A lease has at most one holder at a time."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.clients.lease import Lease
from testbed.fakes.kube_api import KubeApi, serving

PATH = api_paths.LEASES.path("default")


class Clock:
    time = 100.0

    def __call__(self) -> float:
        return self.time


@pytest.fixture
def api() -> Iterator[KubeApi]:
    with serving() as api:
        yield api


def lease(api: KubeApi, directory: Path, identity: str, clock: Clock) -> Lease:
    client = KubernetesClient(kubeconfig=api.kubeconfig(directory))
    return Lease(client, "default", "j", identity, seconds=15.0, clock=clock)


def spec(api: KubeApi) -> dict[str, Any]:
    resource: dict[str, Any] = api.get(f"{PATH}/j")["spec"]
    return resource


def test_lease_is_exclusive_until_it_expires(api: KubeApi, tmp_path: Path) -> None:
    clock = Clock()
    first, second = lease(api, tmp_path, "first", clock), lease(api, tmp_path, "second", clock)
    assert first._try_acquire() and first.is_held()
    assert (spec(api)["holderIdentity"], spec(api)["leaseDurationSeconds"]) == ("first", 15)
    clock.time += 10.4
    assert first.is_held()
    assert not second._try_acquire()
    clock.time += 0.2  # 70 % of the duration: it stops acting well before another may
    assert not first.is_held()
    clock.time += 14.0
    assert not second._try_acquire()
    clock.time += 0.9
    assert second._try_acquire() and second.is_held()
    assert (spec(api)["holderIdentity"], spec(api)["leaseTransitions"]) == ("second", 1)
    assert not first._try_acquire()
    assert not first.is_held()


def test_renewal_keeps_the_lease(api: KubeApi, tmp_path: Path) -> None:
    clock = Clock()
    first, second = lease(api, tmp_path, "first", clock), lease(api, tmp_path, "second", clock)
    assert first._try_acquire()
    for _ in range(10):
        clock.time += 5.0
        assert first._try_acquire()
        assert not second._try_acquire()
    assert first.is_held()
    assert spec(api)["leaseTransitions"] == 0


def test_same_identity_reacquires_immediately(api: KubeApi, tmp_path: Path) -> None:
    clock = Clock()
    assert lease(api, tmp_path, "pod", clock)._try_acquire()
    assert lease(api, tmp_path, "pod", clock)._try_acquire()


def test_a_released_lease_is_free_at_once(api: KubeApi, tmp_path: Path) -> None:
    clock = Clock()
    first, second = lease(api, tmp_path, "first", clock), lease(api, tmp_path, "second", clock)
    assert first.acquire(lambda: False)
    first.release()
    assert not first.is_held()
    assert second._try_acquire()


def test_lease_expires_while_server_is_down(api: KubeApi, tmp_path: Path) -> None:
    clock = Clock()
    first = lease(api, tmp_path, "first", clock)
    assert first._try_acquire()
    api.fault = lambda method, path: 500
    clock.time += 5.0
    assert not first._try_acquire()
    assert first.is_held()
    clock.time += 6.0
    assert not first.is_held()


def test_concurrent_update_conflicts(api: KubeApi, tmp_path: Path) -> None:
    clock = Clock()
    first, second = lease(api, tmp_path, "first", clock), lease(api, tmp_path, "second", clock)
    assert first._try_acquire()
    resource = first._read()
    assert resource is not None
    clock.time += 100.0
    assert not second._try_acquire()  # it sees it for the first time
    clock.time += 100.0
    assert second._try_acquire()
    with pytest.raises(Exception, match="409"):
        first._put(resource, "first")


def test_fractional_duration_is_not_taken_over_early(api: KubeApi, tmp_path: Path) -> None:
    clock = Clock()
    client = KubernetesClient(kubeconfig=api.kubeconfig(tmp_path))
    first, second = (Lease(client, "default", "j", name, seconds=1.45, clock=clock) for name in ("first", "second"))
    assert first._try_acquire()
    assert not second._try_acquire()
    clock.time += 1.01  # the holder may act until 1.015
    assert first.is_held()
    assert not second._try_acquire()


@pytest.mark.parametrize("begins", [0.0, 1.0, 2.0, 3.0, 3.7, 3.8])
def test_lease_survives_six_second_outage(
    api: KubeApi, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, begins: float
) -> None:
    clock = Clock()
    first = lease(api, tmp_path, "first", clock)
    assert first._try_acquire()
    began = clock.time + begins
    api.fault = lambda method, path: 503 if began <= clock.time < began + 6.0 else None
    held_at_each_step = []

    def wait(seconds: float) -> bool:
        """Let the time pass, and end after twice the lease's duration."""
        clock.time += seconds
        held_at_each_step.append(first.is_held())
        return clock.time > 130.0

    monkeypatch.setattr(first._stop, "wait", wait)
    first._renew_loop()
    assert all(held_at_each_step)
