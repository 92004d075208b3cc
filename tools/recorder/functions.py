"""The recorded functions. Each is a small real workload that takes 40 to 80 ms when it runs alone.

A workload is built once, like a container's initialisation. It is then called once per invocation with a size near 1
that scales its work, and returns the number of bytes sent and received.
"""

import hashlib
import mmap
import os
import socket
import threading
import time
import zlib
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import numpy as np

Run = Callable[[float], tuple[int, int]]

MIB = 1 << 20


@dataclass(frozen=True, slots=True)
class Function:
    """A recorded function. `bound` describes the resource that it is designed to use."""

    namespace: str
    action: str
    bound: str
    memory_mb: int
    build: Callable[[Path], Run]

    @property
    def name(self) -> str:
        """The qualified name, ``namespace/action``."""
        return f"{self.namespace}/{self.action}"


def _transcode(scratch: Path) -> Run:
    """Use all cores by compressing eight blocks on four threads."""
    pool = ThreadPoolExecutor(4)
    noise = np.random.default_rng(1).integers(0, 48, MIB, dtype=np.uint8).tobytes()

    def run(size: float) -> tuple[int, int]:
        block = noise[: int(520_000 * size)]
        for packed in pool.map(lambda level: zlib.compress(block, level), (4,) * 8):
            assert packed
        return 0, 0

    return run


def _thumbnail(scratch: Path) -> Run:
    """Use one core and almost no memory bandwidth by running a pure Python loop."""

    def run(size: float) -> tuple[int, int]:
        state = 1
        for _ in range(int(640_000 * size)):
            state = (state * 1_103_515_245 + 12_345) & 0x7FFF_FFFF
        return 0, state & 0

    return run


def _scan(scratch: Path) -> Run:
    """Use memory bandwidth by streaming over arrays that exceed the last-level cache."""
    left = np.ones(24 * MIB // 2)
    right = np.ones(24 * MIB // 2)

    def run(size: float) -> tuple[int, int]:
        part = int(left.size * min(size, 2) / 2)
        for _ in range(10):
            np.add(left[:part], right[:part], out=left[:part])
            np.subtract(left[:part], right[:part], out=left[:part])
        return 0, 0

    return run


def _lookup(scratch: Path) -> Run:
    """Use the last-level cache by reading random entries of a table that just fits into it."""
    random = np.random.default_rng(2)
    table = random.integers(0, 1 << 30, 12 * MIB // 4, dtype=np.int32)
    indices = random.integers(0, table.size, 4 * MIB, dtype=np.int32)

    def run(size: float) -> tuple[int, int]:
        for _ in range(5):
            table.take(indices[: int(2 * MIB * size)]).sum()
        return 0, 0

    return run


def _journal(scratch: Path) -> Run:
    """Depend on disk latency by appending small records and syncing each one."""
    descriptor = os.open(scratch / "journal", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    record = os.urandom(8192)

    def run(size: float) -> tuple[int, int]:
        os.lseek(descriptor, 0, os.SEEK_SET)
        for _ in range(max(1, round(320 * size))):
            os.write(descriptor, record)
            os.fdatasync(descriptor)
        return 0, 0

    return run


def _backup(scratch: Path) -> Run:
    """Use disk bandwidth by writing blocks of 1 MiB that bypass the page cache."""
    buffer = mmap.mmap(-1, MIB)
    buffer.write(os.urandom(MIB))
    descriptor = os.open(scratch / "backup", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_DIRECT, 0o600)

    def run(size: float) -> tuple[int, int]:
        for block in range(max(1, round(170 * size))):
            os.pwrite(descriptor, buffer, block % 128 * MIB)
        os.fdatasync(descriptor)
        return 0, 0

    return run


def _stream(scratch: Path) -> Run:
    """Use the network stack by sending data to a peer over loopback."""
    client, peer = _connected()
    payload = bytes(256 * 1024)
    total = 0

    def serve() -> None:
        view = bytearray(1 * MIB)
        while remaining := int.from_bytes(peer.recv(8, socket.MSG_WAITALL), "big"):
            while remaining:
                remaining -= peer.recv_into(view, min(remaining, len(view)))
            peer.sendall(b"\x01" * 1024)

    threading.Thread(target=serve, daemon=True).start()

    def run(size: float) -> tuple[int, int]:
        nonlocal total
        count = max(1, round(450 * size))
        client.sendall((count * len(payload)).to_bytes(8, "big"))
        for _ in range(count):
            client.sendall(payload)
        response = client.recv(1024, socket.MSG_WAITALL)
        return 8 + count * len(payload), len(response)

    return run


def _connected() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection(listener.getsockname())
        peer, _ = listener.accept()
    return client, peer


def _poll(scratch: Path) -> Run:
    """Sleep, using almost no resources."""

    def run(size: float) -> tuple[int, int]:
        for _ in range(6):
            time.sleep(0.01 * size)
        return 0, 0

    return run


def _report(scratch: Path) -> Run:
    """Use a little of everything: compute, sleep, read memory and sync a file."""
    descriptor = os.open(scratch / "report", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    rows = np.random.default_rng(3).random(2 * MIB)
    page = os.urandom(MIB)

    def run(size: float) -> tuple[int, int]:
        total = 0
        for number in range(int(400_000 * size)):
            total += number & 7
        rows[: int(rows.size * min(size, 2) / 2)].sum()
        time.sleep(0.015 * size)
        hashlib.sha256(page).digest()
        for block in range(100):
            os.pwrite(descriptor, page[: MIB // 8], block % 8 * MIB // 8)
            os.fdatasync(descriptor)
        return 0, total & 0

    return run


_ALL = (
    Function("media", "transcode", "cpu, four threads", 256, _transcode),
    Function("media", "thumbnail", "cpu, one thread", 128, _thumbnail),
    Function("media", "stream", "network over loopback", 256, _stream),
    Function("data", "scan", "memory bandwidth", 512, _scan),
    Function("data", "lookup", "last-level cache", 256, _lookup),
    Function("data", "backup", "disk bandwidth", 256, _backup),
    Function("shop", "journal", "disk latency", 128, _journal),
    Function("shop", "poll", "waiting", 128, _poll),
    Function("shop", "report", "mixed", 256, _report),
)
FUNCTIONS: Mapping[str, Function] = {function.name: function for function in _ALL}
