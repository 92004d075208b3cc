"""Demonstrate a consistent region of a stream job: several checkpoints, a process crash and the recovery.

The reconciler, the REST API and the notifier are those of the real operator. Only the region's resource is kept in
memory.
"""

import asyncio
import socket
import threading
import time
from collections.abc import Callable, Iterable
from typing import NamedTuple

from jobs.demo.fake_pes import Behaviour, Faults, Simulator
from jobs.regions.api import create_rest_app
from jobs.regions.kubernetes_resources import RegionResource
from jobs.regions.pe_notifier import AddressResolver, NotificationStore, Notifier
from jobs.regions.reconciler import Reconciler
from jobs.regions.work_queue import RegionsListed, WorkQueue
from jobs.runtime.http_limits import ServerThread
from pipeline.errors import BadInput
from rules.regions.health import Health
from rules.regions.model import Region, RegionSpec, RegionStatus, State, Trigger, create_region

PES, DRAINS, LOST = 4, 3, 0.2

_ADDRESS = "127.0.{high}.{low}"
_TIMEOUT_S = 20.0


class RegionHistory(NamedTuple):
    """The simulated region's status after its first checkpoints, after crash recovery, and one checkpoint later."""

    drained: RegionStatus
    reset: RegionStatus
    again: RegionStatus


class _InMemoryResource:
    """A replacement for the region's Kubernetes resource."""

    def __init__(self, region: Region) -> None:
        self._region, self._version = region, 1

    def read_region(self, name: str) -> RegionResource:
        return RegionResource(name, str(self._version), self._region, self._version > 1)

    def write_status(self, name: str, version: str, spec: RegionSpec, status: RegionStatus) -> str:
        self._region, self._version = Region(spec, status), self._version + 1
        return str(self._version)


def simulate_region() -> RegionHistory:
    """Simulate a stream job that checkpoints, crashes and recovers. This takes a second or two.

    Raises:
        OSError: If a loopback address is unavailable.
        TimeoutError: If the region stops making progress.
    """
    spec = RegionSpec(
        region_index=0, pes_in_region=tuple(range(PES)), trigger=Trigger.PERIODIC, period=0.05, drain_timeout=5.0
    )
    queue, notifications, resource = WorkQueue(), NotificationStore(), _InMemoryResource(create_region(spec))
    current_health = Health(True, True)
    port = _free_port()
    notifier = Notifier(notifications, AddressResolver(_ADDRESS, port, "demo", "demo"))

    def health(_: Iterable[int]) -> Health:
        return current_health

    reconciler = Reconciler(queue, resource, notifications, notifier, health, expected=1, restarted=False)

    def wait_for(condition: Callable[[RegionStatus], bool]) -> RegionStatus:
        end = time.monotonic() + _TIMEOUT_S
        while (region := reconciler.region(0)) is None or not condition(region.status):
            if time.monotonic() > end:
                raise TimeoutError("the simulated region stopped making progress")
            time.sleep(0.005)
        return region.status

    rest = create_rest_app(notifications.encode_all, notifications.encode_one, reconciler.region, queue.put_event)
    stopping = threading.Event()
    reconciler_thread = threading.Thread(target=reconciler.run, args=(stopping.is_set,), daemon=True)
    with ServerThread((rest, 0), (rest, 0), host="127.0.0.1") as web, asyncio.Runner() as runner:
        behaviour = Behaviour(drain=0.01, reset=0.01, poll=0.1, faults=Faults(lost=LOST))
        addresses = [_ADDRESS.format(high=0, low=pe + 1) for pe in range(PES)]
        pes = Simulator(
            range(PES),
            operator=("127.0.0.1", web.ports[0]),
            address=addresses.__getitem__,
            port=port,
            behaviour=behaviour,
        )

        async def run_scenario() -> RegionHistory:
            nonlocal current_health
            await pes.start()
            drained = await asyncio.to_thread(wait_for, lambda status: status.last_completed_seq_id >= DRAINS)
            await pes.crash(PES - 1)
            current_health = Health(False, False)
            queue.put_recheck(0)
            await asyncio.to_thread(wait_for, lambda status: status.state is State.UNHEALTHY)
            await pes.start([PES - 1])
            current_health = Health(True, False)
            queue.put_recheck(0)
            reset = await asyncio.to_thread(wait_for, lambda status: status.last_completed_reset >= 0)
            last = reset.last_completed_seq_id
            again = await asyncio.to_thread(wait_for, lambda status: status.last_completed_seq_id > last)
            await pes.stop()
            return RegionHistory(drained, reset, again)

        try:
            notifier.start()
            reconciler_thread.start()
            queue.put_watch_event(RegionsListed([resource.read_region("demo-cr0")], frozenset({"demo-cr0"})))
            queue.put_recheck(0)
            return runner.run(run_scenario())
        finally:
            stopping.set()
            queue.close()
            reconciler_thread.join(5.0)
            notifier.close()


def describe_simulation() -> str:
    """Run the simulation and summarise it, or say why it failed."""
    try:
        drained, reset, again = simulate_region()
    except (OSError, BadInput) as error:
        return f"The consistent region could not be simulated: {error}"
    return (
        f"Simulated a consistent region of {PES} processing elements (PEs) with {100 * LOST:.0f} % packet loss."
        f" It completed {drained.last_completed_seq_id} drains, in {drained.avg_drain_time_metric} ms on average."
        f" After a PE crashed, it reset to checkpoint {reset.last_completed_reset}"
        f" in {reset.avg_reset_time_metric} ms"
        f" and then completed checkpoint {again.last_completed_seq_id}."
    )


def _free_port() -> int:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        port: int = sock.getsockname()[1]
        return port
