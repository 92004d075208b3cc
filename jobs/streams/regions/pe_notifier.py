"""Store and send the UDP notifications that tell processing elements (PEs) to drain, reset or resume.

Delivery is best effort: PEs also poll the REST API. A background thread resolves names and sends datagrams, so that
slow DNS does not delay the reconciler.
"""

import socket
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any

import msgspec
import structlog

from rules.regions.events import Notification

_log = structlog.get_logger(__name__)


class NotificationStore:
    """The latest notification, such as "drain" or "reset", per processing element (PE) and region. Thread-safe."""

    def __init__(self) -> None:
        self._by_pe: dict[int, dict[int, dict[str, str]]] = {}
        self._encoded: dict[int, bytes] = {}
        self._lock = threading.Lock()

    def put(self, region: int, pes: Iterable[int], notification: Notification) -> None:
        """Store a region's latest notification for each of the given processing elements."""
        entry = notification._asdict()
        with self._lock:
            for pe in pes:
                self._by_pe.setdefault(pe, {})[region] = entry
                self._encoded.pop(pe, None)

    def clear(self, region: int) -> None:
        """Remove all notifications of a region."""
        with self._lock:
            for pe in [pe for pe, entries in self._by_pe.items() if region in entries]:
                del self._by_pe[pe][region]
                self._encoded.pop(pe, None)
                if not self._by_pe[pe]:
                    del self._by_pe[pe]

    def encode_all(self, pe: int) -> bytes | None:
        """Return a processing element's notifications as JSON, keyed by region, or None if it has none."""
        with self._lock:
            encoded = self._encoded.get(pe)
            if encoded is None and (entries := self._by_pe.get(pe)):
                encoded = self._encoded[pe] = msgspec.json.encode(entries)
            return encoded

    def encode_one(self, pe: int, region: int) -> bytes | None:
        """Return a processing element's notification for one region as JSON, or None if it has none."""
        with self._lock:
            entry = self._by_pe.get(pe, {}).get(region)
        return None if entry is None else msgspec.json.encode(entry)


#: Addresses are cached only briefly, because a replaced pod gets a new one.
_DNS_CACHE_TTL_S = 5.0


#: Address family and socket address.
Address = tuple[socket.AddressFamily, tuple[Any, ...]]


class AddressResolver:
    """Resolves and caches the UDP addresses of PEs.

    The host template may contain ``{job}``, ``{pe}`` and ``{namespace}``. For local runs, ``127.0.{high}.{low}``
    gives each PE its own loopback address, with high = pe // 250 and low = pe % 250 + 1.
    """

    def __init__(self, template: str, port: int, job: str, namespace: str) -> None:
        self._template = template
        self._port = port
        self._job = job
        self._namespace = namespace
        self._resolved: dict[int, tuple[float, Address]] = {}

    def resolve(self, pe: int, now: float) -> Address:
        """Return the UDP address of a processing element. Raises `OSError` if its host name does not resolve."""
        cached = self._resolved.get(pe)
        if cached is not None and cached[0] > now:
            return cached[1]
        host = self._template.format(
            job=self._job, pe=pe, namespace=self._namespace, high=pe // 250, low=pe % 250 + 1
        )
        family, _, _, _, address = socket.getaddrinfo(host, self._port, type=socket.SOCK_DGRAM)[0]
        self._resolved[pe] = now + _DNS_CACHE_TTL_S, (family, address)
        return family, address

    def invalidate(self, pe: int) -> None:
        """Remove a processing element's address from the DNS cache."""
        self._resolved.pop(pe, None)


class Notifier:
    """Sends each processing element its current notifications in one UDP datagram, from a background thread."""

    def __init__(
        self,
        notifications: NotificationStore,
        addresses: AddressResolver,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._notifications = notifications
        self._addresses = addresses
        self._clock = clock
        self._pending: dict[int, None] = {}
        self._condition = threading.Condition()
        self._closing = threading.Event()
        self._sockets: dict[socket.AddressFamily, socket.socket] = {}
        self._thread = threading.Thread(target=self._run, name="notifier", daemon=True)
        #: Numbers of datagrams that were sent and that failed.
        self.sent = self.failed = 0

    def start(self) -> None:
        """Start the sender thread."""
        self._thread.start()

    def notify(self, pes: Iterable[int]) -> None:
        """Queue a UDP datagram for each processing element. It carries the notifications current at send time."""
        with self._condition:
            self._pending.update(dict.fromkeys(pes))
            self._condition.notify()

    def close(self) -> None:
        """Stop the sender thread and discard unsent datagrams."""
        with self._condition:
            self._closing.set()
            self._condition.notify()
        if self._thread.ident is not None:
            self._thread.join(5.0)
        for sock in self._sockets.values():
            sock.close()

    def _run(self) -> None:
        while True:
            with self._condition:
                while not self._pending and not self._closing.is_set():
                    self._condition.wait()
                if self._closing.is_set():
                    return
                pes = self._pending
                self._pending = {}
            for pe in pes:
                if self._closing.is_set():
                    return
                self._send(pe)

    def _send(self, pe: int) -> None:
        body = self._notifications.encode_all(pe)
        if body is None:
            return
        try:
            family, address = self._addresses.resolve(pe, self._clock())
            if family not in self._sockets:
                self._sockets[family] = socket.socket(family, socket.SOCK_DGRAM)
                self._sockets[family].setblocking(False)
            self._sockets[family].sendto(body, address)
            self.sent += 1
        except (OSError, UnicodeError) as error:
            self.failed += 1
            self._addresses.invalidate(pe)
            _log.info("failed to send notification", pe=pe, error=str(error))
