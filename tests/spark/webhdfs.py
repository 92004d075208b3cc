"""A fake WebHDFS server for a local directory. Spark can read WebHDFS without an extra connector.

Like a real name node, it lists files and redirects reads.
"""

import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

_API = "/webhdfs/v1"


@dataclass
class WebHdfsServer:
    """The server's address and the paths of the files that were read."""

    address: str
    read: set[str] = field(default_factory=set)


@contextmanager
def serve_directory(root: Path) -> Iterator[WebHdfsServer]:
    """Serve a directory on loopback."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            url = urlsplit(self.path)
            query = {name: values[0] for name, values in parse_qs(url.query).items()}
            path = unquote(url.path.removeprefix(_API)).lstrip("/")
            target, operation = root / path, query["op"]
            if not target.exists():
                self._error(404, "FileNotFoundException", f"File does not exist: /{path}")
            elif operation == "GETFILESTATUS":
                self._send_json({"FileStatus": _status(target, "")})
            elif operation in ("LISTSTATUS", "LISTSTATUS_BATCH"):
                document = [_status(each, each.name) for each in sorted(target.iterdir())] if target.is_dir() else []
                listing = {
                    "FileStatuses": {
                        "FileStatus": document or [_status(target, "")] if target.is_file() else document
                    }
                }
                batch = {"DirectoryListing": {"partialListing": listing, "remainingEntries": 0}}
                self._send_json(batch if operation == "LISTSTATUS_BATCH" else listing)
            elif operation == "GETFILEBLOCKLOCATIONS":
                self._send_json({"BlockLocations": {"BlockLocation": [_block(target)]}})
            elif operation == "OPEN" and "node" not in query:
                self.send_response(307)
                self.send_header("Location", f"{state.address.replace('webhdfs', 'http', 1)}{self.path}&node=1")
                self.send_header("Content-Length", "0")
                self.end_headers()
            elif operation == "OPEN":
                state.read.add(path)
                first = int(query.get("offset", 0))
                body = target.read_bytes()[first:][: int(query.get("length", 1 << 62))]
                self._send(200, body, "application/octet-stream")
            else:
                self._error(400, "UnsupportedOperationException", operation)

        def _send_json(self, document: dict[str, Any]) -> None:
            self._send(200, json.dumps(document).encode(), "application/json")

        def _error(self, code: int, kind: str, message: str) -> None:
            document = {"exception": kind, "javaClassName": f"java.io.{kind}", "message": message}
            self._send(code, json.dumps({"RemoteException": document}).encode(), "application/json")

        def _send(self, code: int, body: bytes, kind: str) -> None:
            self.send_response(code)
            self.send_header("Content-Type", kind)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, format: str, *arguments: Any) -> None:
            """Disable request logging."""

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        state = WebHdfsServer(f"webhdfs://127.0.0.1:{server.server_address[1]}")
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield state
        finally:
            server.shutdown()


def _status(path: Path, suffix: str) -> dict[str, Any]:
    stat = path.stat()
    return {
        "pathSuffix": suffix,
        "type": "DIRECTORY" if path.is_dir() else "FILE",
        "length": 0 if path.is_dir() else stat.st_size,
        "modificationTime": int(stat.st_mtime * 1000),
        "accessTime": 0,
        "blockSize": 0 if path.is_dir() else 128 * 1024**2,
        "replication": 0 if path.is_dir() else 1,
        "permission": "755",
        "owner": "colocate",
        "group": "colocate",
        "fileId": stat.st_ino,
        "childrenNum": 0,
        "storagePolicy": 0,
    }


def _block(path: Path) -> dict[str, Any]:
    return {
        "offset": 0,
        "length": path.stat().st_size,
        "hosts": ["127.0.0.1"],
        "names": ["127.0.0.1:9866"],
        "topologyPaths": ["/default-rack/127.0.0.1:9866"],
        "cachedHosts": [],
        "storageIds": [],
        "storageTypes": ["DISK"],
        "corrupt": False,
    }
