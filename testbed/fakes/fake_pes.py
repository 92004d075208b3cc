"""Simulate the processes of a stream job (processing elements, PEs), which checkpoint, reset and crash.

Datagrams can be lost, duplicated or delayed. Each PE records what it did, so that tests can compare it with the
region's status. All PEs of a `Simulator` run in one event loop.
"""

import asyncio
import contextlib
import random
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from rules.regions.events import Notification

BASE = "/api/consistentregion"
_RETRY_DELAY_S = 0.05

#: A PE retries on a new connection after this time.
_RESPONSE_TIMEOUT_S = 5.0


def parse_notification(notification: Notification) -> dict[str, int]:
    """Return the integer fields of a notification's message."""
    pairs = (part.split("=") for part in notification.message.split(";"))
    return {key: int(value) for key, value in pairs}


@dataclass(frozen=True, slots=True)
class Faults:
    """Fractions of datagrams that are lost, duplicated, or delayed by up to `delay` seconds."""

    lost: float = 0.0
    doubled: float = 0.0
    delayed: float = 0.0
    delay: float = 0.05


@dataclass(frozen=True, slots=True)
class Behaviour:
    """The timing and the faults of the simulated stream job processes (PEs).

    Attributes:
        drain: Duration of a checkpoint in seconds.
        reset: Duration of a reset in seconds.
        poll: Seconds without a datagram after which a PE polls the operator.
        blocking: PEs that report a checkpoint in two steps.
        ignores: Takes a PE number and a notification, and returns whether the PE ignores it.
        pauses: Takes a region and a sequence ID. Checkpoints and resets wait while it returns True.
        faults: Network faults.
    """

    drain: float = 0.0
    reset: float = 0.0
    poll: float = 5.0
    blocking: frozenset[int] = frozenset()
    ignores: Callable[[int, Notification], bool] = lambda pe, notification: False
    pauses: Callable[[int, int], bool] = lambda region, seq: False
    faults: Faults = Faults()


@dataclass(slots=True)
class Pe:
    """One simulated stream job process (processing element), with a log of its actions for tests to inspect.

    It also keeps the latest command that it received for each consistent region, a part of the job that is
    checkpointed as a whole.
    """

    number: int
    latest: dict[int, Notification] = field(default_factory=dict)
    notifications: list[tuple[int, Notification]] = field(default_factory=list)
    checkpoints: dict[int, set[int]] = field(default_factory=lambda: defaultdict(set))
    submits: dict[int, int] = field(default_factory=dict)
    datagrams: int = 0


class Simulator:
    """Runs simulated stream job processes (PEs) that talk to the operator which coordinates their checkpoints.

    `address` maps a PE number to the host on which it listens.
    """

    def __init__(
        self,
        numbers: Iterable[int],
        *,
        operator: tuple[str, int],
        address: Callable[[int], str],
        port: int,
        behaviour: Behaviour | None = None,
        seed: int = 0,
    ) -> None:
        self.pes = {number: Pe(number) for number in numbers}
        self.behaviour = behaviour or Behaviour()
        #: Unexpected errors in the tasks of the PEs.
        self.failures: list[str] = []
        self._operator, self._address, self._port = operator, address, port
        self._rng = random.Random(seed)
        self._running: dict[int, _RunningPe] = {}

    async def start(self, numbers: Iterable[int] | None = None) -> None:
        """Start the simulated stream job processes with these numbers, or all of them."""
        for number in self.pes if numbers is None else numbers:
            running = _RunningPe(self, self.pes[number], _HttpConnection(*self._operator))
            self._running[number] = running
            await running.start(self._address(number), self._port)

    async def stop(self, numbers: Iterable[int] | None = None) -> None:
        """Stop the simulated stream job processes with these numbers, or all of them."""
        for number in list(self._running) if numbers is None else list(numbers):
            await self._running.pop(number).stop()

    async def crash(self, number: int) -> None:
        """Simulate the crash of one stream job process, which keeps only its checkpoints and its notification log."""
        await self.stop([number])
        before = self.pes[number]
        self.pes[number] = Pe(number, checkpoints=before.checkpoints, notifications=before.notifications)

    async def drain(self, region: int, operator: str, seq: int) -> int:
        """Ask for a checkpoint of a region, make every simulated process take it, and return the HTTP status.

        `operator` names the stream operator on whose behalf the request is sent.
        """
        first = next(iter(self._running.values()))
        body = {"request": {"seqId": str(seq), "operator": operator}}
        status, _ = await first.http.request("PUT", f"{BASE}/region/{region}/drain", msgspec.json.encode(body))
        await asyncio.gather(*(running.checkpoint(region, seq) for running in self._running.values()))
        return status

    async def request_from_all(self, method: str, path: Callable[[int], str], body: bytes, times: int) -> None:
        """Make every simulated process send the same HTTP request to the operator several times."""
        for _ in range(times):
            await asyncio.gather(
                *(running.http.request(method, path(number), body) for number, running in self._running.items())
            )

    def draw_delivery_delays(self) -> list[float]:
        """Simulate an unreliable network for one UDP datagram, and return the delay in seconds of each delivery.

        The list is empty if the datagram is lost, and has two entries if it is duplicated.
        """
        faults, rng = self.behaviour.faults, self._rng
        if rng.random() < faults.lost:
            return []
        copies = 2 if rng.random() < faults.doubled else 1
        return [rng.uniform(0, faults.delay) if rng.random() < faults.delayed else 0.0 for _ in range(copies)]


class _RunningPe(asyncio.DatagramProtocol):
    """The UDP socket and the asyncio tasks of one simulated stream job process."""

    def __init__(self, simulator: Simulator, pe: Pe, http: _HttpConnection) -> None:
        self._simulator, self._pe, self.http = simulator, pe, http
        self._tasks: set[asyncio.Task[None]] = set()
        self._datagram_arrived = asyncio.Event()
        self._transport: asyncio.BaseTransport | None = None

    async def start(self, host: str, port: int) -> None:
        loop = asyncio.get_running_loop()
        self._transport, _ = await loop.create_datagram_endpoint(lambda: self, local_addr=(host, port))
        self._spawn(self._poll())

    async def stop(self) -> None:
        if self._transport is not None:
            self._transport.close()
        while tasks := list(self._tasks):  # A task may start another one while it is being cancelled.
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=1.0)
        self.http.close()

    def datagram_received(self, data: bytes, addr: Any) -> None:
        loop = asyncio.get_running_loop()
        for delay in self._simulator.draw_delivery_delays():
            if delay:
                loop.call_later(delay, self._deliver, data)
            else:
                self._deliver(data)

    def _deliver(self, data: bytes) -> None:
        if self._transport is not None and not self._transport.is_closing():
            self._pe.datagrams += 1
            self._datagram_arrived.set()
            self._handle_notifications(data)

    async def _poll(self) -> None:
        while True:
            with contextlib.suppress(OSError, asyncio.IncompleteReadError):
                status, body = await self.http.request("GET", f"{BASE}/pe/{self._pe.number}")
                if status == 200:
                    self._handle_notifications(body)
            self._datagram_arrived.clear()
            with contextlib.suppress(TimeoutError):
                while True:
                    async with asyncio.timeout(self._simulator.behaviour.poll):
                        await self._datagram_arrived.wait()
                    self._datagram_arrived.clear()

    def _handle_notifications(self, body: bytes) -> None:
        """Act on the operator's commands to checkpoint, reset or resume, ignoring repeats of the latest one."""
        for region, entry in _NOTIFICATIONS_DECODER.decode(body).items():
            notification = Notification(entry["type"], entry["message"])
            if self._pe.latest.get(region) == notification:
                continue
            self._pe.latest[region] = notification
            self._pe.notifications.append((region, notification))
            del self._pe.notifications[:-1000]
            self._handle(region, notification)

    def _handle(self, region: int, notification: Notification) -> None:
        numbers, behaviour, pe = parse_notification(notification), self._simulator.behaviour, self._pe
        if behaviour.ignores(pe.number, notification):
            return
        if notification.type == "triggerDrain":
            self._spawn(self.checkpoint(region, numbers["seqId"]))
        elif notification.type == "triggerReset":
            self._spawn(self._reset(region, numbers))
        elif notification.type == "resumeSubmission":
            pe.submits[region] = max(numbers["seqId"], pe.submits.get(region, 0))

    async def checkpoint(self, region: int, seq: int) -> None:
        """Simulate a checkpoint of one stream job process, and report it to the operator that coordinates the job.

        A process that is configured as blocking reports twice: after the phase that pauses its work, and at the end.
        """
        behaviour, number = self._simulator.behaviour, self._pe.number
        await self._wait_while_paused(region, seq)
        await asyncio.sleep(behaviour.drain)
        path = f"{BASE}/region/{region}/pe/{number}"
        if number in behaviour.blocking:
            await self._report(f"{path}/blockingcheckpoint", b"%d" % seq)
            await asyncio.sleep(behaviour.drain)
        self._pe.checkpoints[region].add(seq)
        await self._report(f"{path}/checkpoint", b"%d" % seq)

    async def _reset(self, region: int, numbers: Mapping[str, int]) -> None:
        await self._wait_while_paused(region, numbers["seqId"])
        await asyncio.sleep(self._simulator.behaviour.reset)
        progress = {"seqId": str(numbers["seqId"]), "resetAttempt": str(numbers["resetAttempt"])}
        path = f"{BASE}/region/{region}/pe/{self._pe.number}/reset"
        await self._report(path, msgspec.json.encode({"progress": progress}))

    async def _wait_while_paused(self, region: int, seq: int) -> None:
        while self._simulator.behaviour.pauses(region, seq):
            await asyncio.sleep(_RETRY_DELAY_S)

    async def _report(self, path: str, body: bytes) -> None:
        """Send a PUT request, and retry until the operator responds without a server error."""
        while True:
            with contextlib.suppress(OSError, asyncio.IncompleteReadError):
                status, _ = await self.http.request("PUT", path, body)
                if status < 500:
                    return
            await asyncio.sleep(_RETRY_DELAY_S)

    def _spawn(self, work: Any) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._done)

    def _done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._simulator.failures.append(f"PE {self._pe.number}: {type(error).__name__}: {error}"[:500])


_NOTIFICATIONS_DECODER = msgspec.json.Decoder(dict[int, dict[str, str]])


class _HttpConnection:
    """A persistent HTTP connection for sequential requests. Failures raise OSError."""

    def __init__(self, host: str, port: int) -> None:
        self._host, self._port = host, port
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None
        self._lock = asyncio.Lock()

    async def request(self, method: str, path: str, body: bytes = b"") -> tuple[int, bytes]:
        """Send one request and return the status and the body."""
        async with self._lock:
            try:
                async with asyncio.timeout(_RESPONSE_TIMEOUT_S):
                    return await self._send(method, path, body)
            except BaseException:
                self.close()
                raise

    async def _send(self, method: str, path: str, body: bytes) -> tuple[int, bytes]:
        if self._streams is None:
            self._streams = await asyncio.open_connection(self._host, self._port)
        reader, writer = self._streams
        if writer.get_extra_info("sockname") == writer.get_extra_info("peername"):
            # TCP can connect a socket to itself if nothing listens on a port in the ephemeral range. That connection
            # would stop a restarted operator from binding the port.
            raise ConnectionRefusedError(f"nothing is listening on {self._host}:{self._port}")
        head = f"{method} {path} HTTP/1.1\r\nHost: {self._host}\r\nContent-Length: {len(body)}\r\n\r\n"
        writer.write(head.encode() + body)
        lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")
        version, _, rest = lines[0].partition(" ")
        if not version.startswith("HTTP/") or not rest[:3].isdecimal():
            raise ConnectionError(f"{self._host}:{self._port} sent a response that is not HTTP")
        status, length, close = int(rest[:3]), 0, False
        for line in lines[1:]:
            name, _, value = line.partition(":")
            if name.lower() == "content-length":
                length = int(value)
            elif name.lower() == "connection":
                close = value.strip().lower() == "close"
        response_body = await reader.readexactly(length)
        if close:
            self.close()
        return status, response_body

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None
