"""The programs in the pods of `incidents`. They need only the standard library.

- ``serve MIB``: reads pages of a mapped file of that size, or with 0 syncs a write, and exposes how long that takes.
- ``grow MIB SECONDS``: allocates memory during that time, and holds it for a minute.
"""

import mmap
import os
import random
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor
from http.server import BaseHTTPRequestHandler, HTTPServer

MIB = 2**20
_durations: list[float] = []


class _Metrics(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()
        metric = "http_server_request_duration_seconds"
        self.wfile.write(f"{metric}_count {len(_durations)}\n{metric}_sum {sum(_durations)}\n".encode())


def serve(size_mib: int) -> None:
    """Do a unit of work five times a second."""
    file = os.open("data", os.O_RDWR | os.O_CREAT)
    for _ in range(size_mib + 1):
        os.write(file, os.urandom(MIB))
    os.fsync(file)
    pages = mmap.mmap(file, 0)
    pages.madvise(mmap.MADV_RANDOM)
    threading.Thread(target=HTTPServer(("", 8080), _Metrics).serve_forever, daemon=True).start()
    while True:
        start = time.perf_counter()
        if size_mib:
            sum(pages[random.randrange(len(pages))] for _ in range(300))
        else:
            os.pwrite(file, b"entry", 0)
            os.fdatasync(file)
        _durations.append(time.perf_counter() - start)
        time.sleep(0.2)


def grow(size_mib: int, seconds: int) -> None:
    """Allocate memory at a steady rate."""
    blocks = []
    for _ in range(size_mib):
        blocks.append(b"x" * MIB)
        time.sleep(seconds / size_mib)
    time.sleep(60)


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(int(sys.argv[2]))
    else:
        with ProcessPoolExecutor(2) as pool:  # The kernel kills the largest process, which is then the victim's.
            list(pool.map(grow, 2 * [int(sys.argv[2]) // 2], 2 * [int(sys.argv[3])]))
