"""A writable fake Kubernetes API server, with versions, conflicts, status subresources and watches."""

import json
import socket
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

#: Fault injector. It maps (method, path) to None for normal handling, an HTTP status to fail with, or ``"drop"`` to
#: apply the request and close the connection without responding.
Fault = Callable[[str, str], "int | str | None"]

#: Plurals whose status is a subresource.
_WITH_STATUS = ("streamscrs", "streamscros", "streamspes", "deployments", "pods")


class KubeApi:
    """The fake server. Collections are keyed by API path and created on first write."""

    def __init__(self) -> None:
        self.version = 1
        self.fault: Fault = lambda method, path: None
        self.log: list[tuple[str, str]] = []
        self._objects: dict[str, dict[str, dict[str, Any]]] = {}
        self._events: deque[tuple[int, str, str, dict[str, Any], bytes]] = deque(maxlen=5000)
        self._compacted_version = 0
        self._changed = threading.Condition()
        self._closed = False
        handler = type("Handler", (_Handler,), {"api": self})
        self._http = _Http(("127.0.0.1", 0), handler)
        self._http.daemon_threads = True
        self._http.block_on_close = False
        self._thread = threading.Thread(target=self._http.serve_forever, kwargs={"poll_interval": 0.05}, daemon=True)
        self._thread.start()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self._http.server_address[1]}"

    def kubeconfig(self, directory: Path) -> Path:
        """Write a kubeconfig for this server."""
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": self.url}}],
            "users": [{"name": "test", "user": {}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }
        path = directory / "kubeconfig"
        path.write_text(json.dumps(config))
        return path

    def get(self, path: str) -> dict[str, Any]:
        """One object; raises KeyError."""
        collection, _, name = path.rpartition("/")
        with self._changed:
            result: dict[str, Any] = json.loads(json.dumps(self._objects[collection][name]))
            return result

    def all(self, collection: str) -> dict[str, dict[str, Any]]:
        """All objects of a collection by name."""
        with self._changed:
            result: dict[str, dict[str, Any]] = json.loads(json.dumps(self._objects.get(collection, {})))
            return result

    def put(self, collection: str, obj: Mapping[str, Any]) -> dict[str, Any]:
        """Create or replace an object, status included."""
        name = obj["metadata"]["name"]
        with self._changed:
            before = self._objects.get(collection, {}).get(name)
            return self._store(collection, name, json.loads(json.dumps(obj)), before)

    def delete(self, path: str) -> bool:
        """Delete an object and return whether it existed."""
        collection, _, name = path.rpartition("/")
        with self._changed:
            obj = self._objects.get(collection, {}).pop(name, None)
            if obj is not None:
                self._emit("DELETED", collection, obj)
            return obj is not None

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._http.shutdown()
        self._http.server_close()
        self._thread.join()

    def _store(
        self, collection: str, name: str, obj: dict[str, Any], before: dict[str, Any] | None
    ) -> dict[str, Any]:
        meta = obj["metadata"]
        if before is None:
            namespace = collection.split("/namespaces/")[-1].split("/")[0] if "/namespaces/" in collection else ""
            meta |= {"uid": meta.get("uid") or f"uid-{self.version + 1}", "namespace": namespace, "generation": 1}
        else:
            meta |= {"uid": before["metadata"]["uid"], "resourceVersion": before["metadata"]["resourceVersion"]}
            if obj == before:
                return before  # a no-op update keeps the version
        self._emit("ADDED" if before is None else "MODIFIED", collection, obj)
        self._objects.setdefault(collection, {})[name] = obj
        return obj

    def _emit(self, kind: str, collection: str, obj: dict[str, Any]) -> None:
        self.version += 1
        obj["metadata"]["resourceVersion"] = str(self.version)
        if len(self._events) == self._events.maxlen:
            self._compacted_version = self._events[0][0]
        line = json.dumps({"type": kind, "object": obj}).encode() + b"\n"
        self._events.append((self.version, kind, collection, obj["metadata"].get("labels") or {}, line))
        self._changed.notify_all()

    def write(self, method: str, path: str, body: dict[str, Any]) -> tuple[int, dict[str, Any]]:
        """Apply a POST, PUT or PATCH, and return the status code and body."""
        parts = path.split("/")
        with self._changed:
            if method == "POST":
                name = body["metadata"].setdefault("name", f"generated-{self.version}")
                if name in self._objects.get(path, {}):
                    return _status(409, "AlreadyExists")
                if parts[-1] in _WITH_STATUS:
                    body.pop("status", None)
                return 201, self._store(path, name, body, None)
            status = parts[-1] == "status"
            collection, name = "/".join(parts[:-2] if status else parts[:-1]), parts[-2] if status else parts[-1]
            before = self._objects.get(collection, {}).get(name)
            if before is None:
                return _status(404, "NotFound")
            expected = body.get("metadata", {}).get("resourceVersion")
            if expected is not None and expected != before["metadata"]["resourceVersion"]:
                return _status(409, "Conflict")
            after: dict[str, Any] = json.loads(json.dumps(before))
            if method == "PATCH":
                body.get("metadata", {}).pop("resourceVersion", None)
                body = _merge_patch(after, body)
            if status:
                after["status"] = body.get("status")
            else:
                previous_status = after.get("status")
                after = {**body, "metadata": {**body["metadata"]}}
                if collection.rpartition("/")[2] in _WITH_STATUS:
                    after.pop("status", None)
                    after |= {} if previous_status is None else {"status": previous_status}
                for field in ("namespace", "generation"):
                    after["metadata"].setdefault(field, before["metadata"].get(field))
            return 200, self._store(collection, name, after, before)

    def dry_run(self, method: str, path: str, body: Mapping[str, Any]) -> tuple[int, dict[str, Any]]:
        """Return the response to a dry-run request without storing anything."""
        collection, name = (path, body["metadata"]["name"]) if method == "POST" else path.rsplit("/", 1)
        with self._changed:
            existing = self._objects.get(collection, {}).get(name)
        if method == "POST":
            return (201, dict(body)) if existing is None else _status(409, "AlreadyExists")
        return _status(404, "NotFound") if existing is None else (200, existing)

    def find(self, path: str) -> list[tuple[str, dict[str, dict[str, Any]]]]:
        """Return the collections that a path covers: one collection, or one per namespace."""
        group, _, plural = path.rpartition("/")
        return [
            (collection_path, objects)
            for collection_path, objects in self._objects.items()
            if collection_path == path
            or (collection_path.startswith(f"{group}/namespaces/") and collection_path.endswith(f"/{plural}"))
        ]

    def list_objects(self, path: str, labels: Mapping[str, str]) -> tuple[list[dict[str, Any]], int]:
        with self._changed:
            objects = [obj for _, result in self.find(path) for obj in result.values()]
            return [obj for obj in objects if _matches(obj["metadata"].get("labels") or {}, labels)], self.version

    def watch_lines(
        self,
        path: str,
        since: int,
        labels: Mapping[str, str],
        seconds: float,
        gone: Callable[[], bool] = lambda: False,
    ) -> Iterator[bytes]:
        """Yield watch events after version `since`, until the client disconnects or is idle for `seconds`."""
        group, _, plural = path.rpartition("/")
        if since < self._compacted_version:
            yield json.dumps({"type": "ERROR", "object": _status(410, "Expired")[1]}).encode() + b"\n"
            return
        while True:
            with self._changed:
                new = []
                for event in reversed(self._events):
                    if event[0] <= since:
                        break
                    new.append(event)
                if not new and (self._closed or gone() or not self._changed.wait(seconds)):
                    return
                since = new[0][0] if new else since
            for _, _, collection, of, line in reversed(new):
                inside = collection == path or (
                    collection.startswith(f"{group}/namespaces/") and collection.endswith(f"/{plural}")
                )
                if inside and _matches(of, labels):
                    yield line


@contextmanager
def serving() -> Iterator[KubeApi]:
    """Run a fake server until the block exits."""
    api = KubeApi()
    try:
        yield api
    finally:
        api.close()


def _matches(labels: Mapping[str, str], wanted: Mapping[str, str]) -> bool:
    """Return whether the labels match the selector. An empty value matches any value."""
    return all(key in labels and value in ("", labels[key]) for key, value in wanted.items())


def _merge_patch(obj: dict[str, Any], patch: Mapping[str, Any]) -> dict[str, Any]:
    for key, value in patch.items():
        if value is None:
            obj.pop(key, None)
        elif isinstance(value, dict) and isinstance(obj.get(key), dict):
            _merge_patch(obj[key], value)
        else:
            obj[key] = value
    return obj


def _status(code: int, reason: str) -> tuple[int, dict[str, Any]]:
    body = {
        "kind": "Status",
        "apiVersion": "v1",
        "status": "Failure",
        "code": code,
        "reason": reason,
        "message": reason,
    }
    return code, body


class _Http(ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore disconnected clients."""


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    wbufsize = -1
    api: KubeApi

    def do_GET(self) -> None:
        path, query = self._parse_request()
        fault = self._injected_fault(path)
        if not isinstance(fault, int):
            selector = query.get("labelSelector", "")
            labels = {part.partition("=")[0]: part.partition("=")[2] for part in selector.split(",") if part}
            if query.get("watch") == "true":
                self._watch(path, query, labels)
                return
            items, version = self.api.list_objects(path, labels)
            if path.rpartition("/")[2] in _PLURALS or self.api.find(path):
                meta = {"resourceVersion": str(version)}
                self._respond(200, {"kind": "List", "apiVersion": "v1", "metadata": meta, "items": items})
                return
            try:
                self._respond(200, self.api.get(path))
            except KeyError:
                self._respond(*_status(404, "NotFound"))
        else:
            self._respond(*_status(fault, "Fault"))

    def do_POST(self) -> None:
        self._write("POST")

    def do_PUT(self) -> None:
        self._write("PUT")

    def do_PATCH(self) -> None:
        self._write("PATCH")

    def do_DELETE(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length") or 0))
        path, _ = self._parse_request()
        result = self.api.delete(path)
        self._respond(*((200, {"kind": "Status", "status": "Success"}) if result else _status(404, "NotFound")))

    def _write(self, method: str) -> None:
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length") or 0)))
        path, query = self._parse_request()
        fault = self._injected_fault(path)
        if isinstance(fault, int):
            self._respond(*_status(fault, "Fault"))
            return
        act = self.api.dry_run if query.get("dryRun") == "All" else self.api.write
        response = act(method, path, body)
        if fault == "drop":
            self.close_connection = True
            self.connection.close()
            return
        self._respond(*response)

    def _parse_request(self) -> tuple[str, dict[str, str]]:
        parts = urlsplit(self.path)
        return parts.path, {key: values[0] for key, values in parse_qs(parts.query).items()}

    def _injected_fault(self, path: str) -> int | str | None:
        self.api.log.append((self.command, path))
        del self.api.log[:-10_000]
        return self.api.fault(self.command, path)

    def _watch(self, path: str, query: Mapping[str, str], labels: Mapping[str, str]) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        self.wfile.flush()
        since, seconds = int(query.get("resourceVersion") or 0), float(query.get("timeoutSeconds", 30))
        try:
            for line in self.api.watch_lines(path, since, labels, seconds, self._client_disconnected):
                self.wfile.write(b"%x\r\n%s\r\n" % (len(line), line))
                self.wfile.flush()
            self.wfile.write(b"0\r\n\r\n")
            self.wfile.flush()
        except OSError:
            self.close_connection = True

    def _client_disconnected(self) -> bool:
        """Return whether the watch client has disconnected, so that its thread can exit."""
        try:
            seen: bytes = self.connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
            return not seen
        except BlockingIOError:
            return False
        except OSError:
            return True

    def _respond(self, code: int, obj: Mapping[str, Any]) -> None:
        body = json.dumps(obj).encode()
        self.send_response(code)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments: object) -> None:
        """Stay silent."""


_PLURALS = (
    "nodes",
    "hostpools",
    "streamscrs",
    "streamscros",
    "streamspes",
    "streamsjobs",
    "pods",
    "services",
    "deployments",
    "leases",
)
