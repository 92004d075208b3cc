"""Choose ports for servers that start later.

The ports lie outside the ephemeral range. Otherwise an outgoing connection could take one before the server binds it.
"""

import random
import socket
from pathlib import Path

_RANGE = Path("/proc/sys/net/ipv4/ip_local_port_range")
_ATTEMPTS = 1_000


def free_port(kind: socket.SocketKind = socket.SOCK_STREAM, neighbours: int = 1) -> int:
    """Return the first of `neighbours` consecutive free loopback ports, or raise OSError."""
    lowest, highest = (int(bound) for bound in _RANGE.read_text().split())
    candidates = [port for port in range(10_000, 65_536 - neighbours) if not lowest - neighbours < port <= highest]
    # Tests may seed the global generator identically in several processes.
    for port in random.SystemRandom().choices(candidates, k=_ATTEMPTS if candidates else 0):
        if all(_is_free(port + offset, kind) for offset in range(neighbours)):
            return port
    raise OSError(f"found no {neighbours} free ports outside the ephemeral range {lowest} to {highest}")


def _is_free(port: int, kind: socket.SocketKind) -> bool:
    with socket.socket(socket.AF_INET, kind) as sock:
        try:
            sock.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
