"""The load generator of `real_nodes`, which runs in a pod and needs only the standard library.

It sends Poisson arrivals to every pod of each headless Service, and prints ``start service address seconds`` for each
response. The timer stops when the kernel receives the response, so it omits this process's own wait for a CPU.
"""

import json
import random
import socket
import struct
import sys
import threading
import time
from contextlib import suppress

PORT = 8080
_SO_TIMESTAMPNS = 35


def request(service: str, address: str, path: str) -> None:
    """Send one request and print its latency, or ``nan`` if it fails."""
    start, end = time.time(), float("nan")
    with suppress(OSError), socket.create_connection((address, PORT), timeout=10) as link:
        link.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
        start = time.time()
        link.sendall(f"GET {path} HTTP/1.0\r\nAccept-Encoding: gzip\r\n\r\n".encode())
        while (message := link.recvmsg(1 << 20, 64))[0]:
            seconds, nanoseconds = struct.unpack("qq", message[1][0][2]) if message[1] else (time.time(), 0)
            end = seconds + nanoseconds / 1e9
    sys.stdout.write(f"{start:.3f} {service} {address} {end - start:.6f}\n")


def generate(service: str, path: str, rate: float, clump: int, bursts: list[list[float]]) -> None:
    """Call each pod of a service `rate` times a second. During the `bursts`, `clump` requests arrive at once."""
    addresses, resolved = list[str](), 0.0
    while True:
        if (now := time.time()) > resolved + 2:
            with suppress(OSError):
                addresses, resolved = socket.gethostbyname_ex(service)[2], now
        size = clump if any(start <= now < end for start, end in bursts) else 1
        time.sleep(random.expovariate(rate * max(len(addresses), 1) / size))
        for _ in range(size if addresses else 0):
            threading.Thread(target=request, args=(service, random.choice(addresses), path)).start()


if __name__ == "__main__":
    for arguments in json.loads(sys.argv[1]):
        threading.Thread(target=generate, args=arguments).start()
