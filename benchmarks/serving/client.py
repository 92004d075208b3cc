"""The webhook benchmark's HTTP client, and the check of every patch against an uncached reference."""

import base64
import json
import socket
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import jsonpatch

from benchmarks.reporting import Figure
from benchmarks.serving.scenario import UID_PLACEHOLDER

#: Replaces the request's UID in patches, so that they can be compared.
_NORMALIZED_UID = b"d" * 36
#: A server that uses less than this fraction of a core counts as idle.
_IDLE_CPU = 0.15
_REFERENCE_BATCH_SIZE = 500


class Client:
    """A minimal HTTP client for the server under test. Raises `RuntimeError` for any status other than 200."""

    def __init__(self, port: int, pid: int) -> None:
        self.port = port
        self.pid = pid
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

    def send_reviews(self, workload: "Workload", rows: Iterable[int]) -> list[float]:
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
        workload.record_responses(responses)
        return latencies

    def post(self, path: bytes, body: bytes) -> bytes:
        """Post a JSON body and return the body of the response."""
        head = b"POST %b HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n"
        self._socket.sendall(head % (path, len(body)) + body)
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
    """Admission reviews that are sent repeatedly with new UIDs, and the responses to them.

    Args:
        templates: Encoded reviews whose UID is `UID_PLACEHOLDER`.
        series: A number that makes the UIDs differ from those of other workloads.
    """

    def __init__(self, templates: Sequence[bytes], series: int) -> None:
        self.templates = templates
        self._series = series
        self._count = 0
        self._pending: list[tuple[int, str]] = []
        self._responses: list[tuple[str, int, bytes]] = []

    def __len__(self) -> int:
        return len(self.templates)

    def next_request(self, row: int) -> bytes:
        """Return the review at this index with a new UID."""
        self._count += 1
        uid = f"{self._count:08d}-0000-4000-8000-{self._series:012d}"
        self._pending.append((row, uid))
        return self.templates[row].replace(UID_PLACEHOLDER, uid.encode(), 1)

    def record_responses(self, responses: Sequence[bytes]) -> None:
        """Record the responses to the pending requests. Raises `RuntimeError` if a pod was not admitted."""
        for (row, uid), response in zip(self._pending, responses, strict=True):
            if b'"allowed":true' not in response or uid.encode() not in response:
                raise RuntimeError(f"the pod was not admitted: {response[:200]!r}")
            self._responses.append((uid, row, response))
        self._pending.clear()

    def clear_responses(self) -> None:
        """Discard the recorded responses."""
        self._responses = []

    def verify(self, client: Client) -> tuple[int, int]:
        """Compare the recorded responses with the server's uncached reference, and discard them.

        Returns:
            The number of responses, and the number that differ from the reference.
        """
        responses, self._responses = self._responses, []
        entries = json.loads(client.post(b"/entries", json.dumps([uid for uid, _, _ in responses]).encode()))
        # Group equal patches, so that each reference is computed once per cache entry and pod.
        uids_by_patch: dict[tuple[int, int], dict[bytes, list[str]]] = {}
        mismatches = 0
        for (uid, row, response), entry in zip(responses, entries, strict=True):
            if entry is None:
                mismatches += 1
                continue
            patch = base64.b64decode(json.loads(response)["response"].get("patch", ""))
            patch = patch.replace(uid.encode(), _NORMALIZED_UID)
            uids_by_patch.setdefault((entry, row), {}).setdefault(patch, []).append(uid)
        keys = sorted(uids_by_patch)
        for start in range(0, len(keys), _REFERENCE_BATCH_SIZE):
            batch = keys[start : start + _REFERENCE_BATCH_SIZE]
            queries = [{"entry": entry, "request": self._decode_request(row)} for entry, row in batch]
            references = json.loads(client.post(b"/reference", json.dumps(queries).encode()))
            for (entry, row), reference in zip(batch, references, strict=True):
                pod = self._decode_request(row)["object"]
                expected = jsonpatch.apply_patch(pod, reference)
                for patch, uids in uids_by_patch[entry, row].items():
                    if jsonpatch.apply_patch(pod, json.loads(patch or b"[]")) != expected:
                        mismatches += len(uids)
        return len(responses), mismatches

    def _decode_request(self, row: int) -> dict[str, Any]:
        review = json.loads(self.templates[row].replace(UID_PLACEHOLDER, _NORMALIZED_UID, 1))
        request: dict[str, Any] = review["request"]
        return request


def mismatch_figure(mismatches: int, compared: int, note: str) -> Figure:
    """Return the figure for the result of `Workload.verify`."""
    name, met = "responses that differ from the uncached reference", not mismatches and compared > 0
    return Figure(name, mismatches, f"of {compared}", goal="0", met=met, note=note)
