"""The webhook benchmark's HTTP client."""

import socket
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from benchmarks.reporting import Figure
from benchmarks.serving.scenario import UID_PLACEHOLDER

#: A server that uses less than this fraction of a core counts as idle.
_IDLE_CPU = 0.15


class Client:
    """A minimal HTTP client for the server under test. Raises `RuntimeError` for any status other than 200."""

    def __init__(self, port: int, pid: int) -> None:
        self.port = port
        self.pid = pid
        #: Number of pods that were admitted without a patch, as after an error or under overload.
        self.unpatched = 0
        self._socket = self._connect()

    def server_cpu_seconds(self) -> float:
        """Return the CPU time that the server's threads have used."""
        tasks = Path(f"/proc/{self.pid}/task").iterdir()
        return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1e9

    def wait_until_idle(self, timeout_s: int = 150) -> None:
        """Wait until the server has been idle for two seconds."""
        idle_seconds = 0
        for _ in range(timeout_s):
            before = self.server_cpu_seconds()
            time.sleep(1.0)
            idle_seconds = idle_seconds + 1 if self.server_cpu_seconds() - before < _IDLE_CPU else 0
            if idle_seconds == 2:
                return
        raise RuntimeError(f"the server is still busy after {timeout_s} s without requests")

    def send_reviews(self, workload: Workload, rows: Iterable[int]) -> list[float]:
        """Post the selected reviews of a workload one at a time, and return their latencies in seconds."""
        self._socket.close()  # The server may have closed the idle connection.
        self._socket = self._connect()
        bodies = [workload.next_request(row) for row in rows]
        latencies, responses = [], []
        for body in bodies:
            started = time.perf_counter()
            response = self.post(b"/mutate", body)
            latencies.append(time.perf_counter() - started)
            responses.append(response)
        self.unpatched += sum(b'"patch":' not in response for response in responses)
        return latencies

    def post(self, path: bytes, body: bytes) -> bytes:
        """Post a JSON body and return the body of the response."""
        head = b"POST %b HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n"
        return self._exchange(head % (path, len(body)) + body)

    def get(self, path: bytes) -> bytes:
        """Return the body of the response to a GET request."""
        return self._exchange(b"GET %b HTTP/1.1\r\nHost: x\r\n\r\n" % path)

    def _exchange(self, request: bytes) -> bytes:
        self._socket.sendall(request)
        data = b""
        while b"\r\n\r\n" not in data:
            data += self._receive()
        head, _, rest = data.partition(b"\r\n\r\n")
        if not head.startswith(b"HTTP/1.1 200"):
            raise RuntimeError(head.splitlines()[0].decode())
        length = next(
            int(line.split(b":")[1]) for line in head.splitlines() if line.lower().startswith(b"content-length")
        )
        parts, received = [rest], len(rest)
        while received < length:
            parts.append(self._receive())
            received += len(parts[-1])
        return b"".join(parts)

    def _connect(self) -> socket.socket:
        connection = socket.create_connection(("127.0.0.1", self.port))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return connection

    def _receive(self) -> bytes:
        data = self._socket.recv(1 << 20)
        if not data:
            raise RuntimeError("the server closed the connection")
        return data


class Workload:
    """Admission reviews that are sent repeatedly with new UIDs.

    Args:
        templates: Encoded reviews whose UID is `UID_PLACEHOLDER`.
        series: A number that makes the UIDs differ from those of other workloads.
    """

    def __init__(self, templates: Sequence[bytes], series: int) -> None:
        self.templates = templates
        self._series = series
        self._count = 0

    def __len__(self) -> int:
        return len(self.templates)

    def next_request(self, row: int) -> bytes:
        """Return the review at this index with a new UID."""
        self._count += 1
        uid = f"{self._count:08d}-0000-4000-8000-{self._series:012d}"
        return self.templates[row].replace(UID_PLACEHOLDER, uid.encode(), 1)


def unpatched_figure(client: Client, note: str) -> Figure:
    """Return the number of pods without a patch. Their latency would not be that of the rules."""
    return Figure(
        "pods admitted without a patch", client.unpatched, "pods", goal="0", met=not client.unpatched, note=note
    )
