"""Synchronize a replica with its writer: fetch the snapshot and control store, and forward decisions.

Workers behave the same on a replica: they reload changed files and spool decisions. While the writer is unavailable,
they serve the last snapshot and decisions stay on disk.
"""

import ssl
import time
from collections.abc import Callable
from copy import deepcopy
from datetime import timedelta
from pathlib import Path
from threading import Lock
from typing import Final

import httpx
import msgspec
import structlog

from featurestore.store.engine import control_store
from featurestore.store.engine.control_store import ControlStore
from featurestore.store.writes import decision_spool
from featurestore.store.writes.decision_spool import ReceiveResult
from interference.registry import snapshot_file
from jobs.config import ReplicaSettings, StoreSettings
from jobs.runtime import digest_headers
from jobs.runtime.digest_headers import REPLICATION_PREFIX
from jobs.runtime.status_files import WriterStatus
from pipeline.clients.http_helpers import is_header_safe
from pipeline.errors import BadInput, ColocationError, TemporaryError
from pipeline.file_io import atomic_write, read_text

_log = structlog.get_logger(__name__)

#: Interval for polling the writer and forwarding decisions.
SYNC_INTERVAL_S: Final = 5.0
REQUEST_TIMEOUT: Final = timedelta(seconds=30)

#: Size limits of one request and of the spool. If the spool is full, the oldest decisions are dropped.
_MAX_BATCH_BYTES = 2 << 20
_MAX_SPOOL_BYTES = 256 << 20
_RECEIPT_DECODER: Final = msgspec.json.Decoder(ReceiveResult)


class Replica:
    """Keeps a replica in sync with its writer, and calls `report` with its status after each exchange."""

    def __init__(
        self,
        settings: ReplicaSettings,
        store: StoreSettings,
        report: Callable[[WriterStatus], None],
        now: Callable[[], float] = time.time,
    ) -> None:
        assert settings.writer is not None
        self._settings = settings
        self._url = settings.writer.rstrip("/") + REPLICATION_PREFIX
        self._snapshot = store.snapshot
        self._control = ControlStore(store.control)
        self._spool = store.spool
        self._report = report
        self._now = now
        self._status = WriterStatus()
        self._control_digest = ""  # empty, so that a restart refetches the control store and discards local edits
        self._rejected_snapshot: tuple[str, str] | None = None  # digest and error of an unreadable snapshot
        self._failing: set[str] = set()
        self._lock = Lock()  # fetching and forwarding run in different threads
        for leftover in self._snapshot.parent.glob(f".{self._snapshot.name}.*.fetched"):
            leftover.unlink(missing_ok=True)

    def fetch(self) -> None:
        """Download the snapshot and control store if they changed. Invalid downloads do not replace valid files."""
        # A new replica must know of halted trials before it has a model.
        succeeded = [
            self._attempt("control", lambda: self._fetch("control", self._install_control, self._control_digest)),
            self._attempt(
                "snapshot", lambda: self._fetch("snapshot", self._install_snapshot, self._snapshot_digest())
            ),
        ]
        with self._lock:
            if all(succeeded):
                self._status.confirmed = self._now()
            self._report(deepcopy(self._status))

    def forward_decisions(self) -> None:
        """Send spooled decisions to the writer, oldest first, and delete each file once it is accepted."""
        if lost := decision_spool.trim_spool(self._spool, _MAX_SPOOL_BYTES):
            self._count_decisions(lost=lost)
            _log.error("spool is full; dropped the oldest decisions that were waiting for the writer", decisions=lost)
        self._attempt("decisions", self._send_spool_files)
        with self._lock:
            self._status.waiting = sum(_file_size(path) for path in decision_spool.list_ready_files(self._spool))
            self._report(deepcopy(self._status))

    def _snapshot_digest(self) -> str:
        """Return the SHA-256 to send in If-None-Match, so that the same snapshot is not downloaded twice.

        This is the digest of the last download if it was unreadable, and otherwise that of the file on disk.
        """
        return self._rejected_snapshot[0] if self._rejected_snapshot else digest_headers.sha256_path(self._snapshot)

    def _fetch(self, resource: str, install: Callable[[httpx.Response, str], None], current_digest: str) -> None:
        headers = {"If-None-Match": f'"{current_digest}"'} if current_digest else {}
        with (
            connect_to_writer(self._settings) as client,
            client.stream("GET", self._url + resource, headers=headers) as response,
        ):
            if response.status_code == 304:
                if resource == "snapshot" and self._rejected_snapshot:
                    raise BadInput(self._rejected_snapshot[1])
                self._count_exchange(resource, "unchanged")
            elif resource == "snapshot" and response.status_code == 404:
                self._count_exchange(resource, "none")  # a new installation: the writer has not learned yet
            else:
                _raise_for_status(response)
                install(response, digest_headers.parse_digest(response.headers))
                self._count_exchange(resource, "changed")

    def _install_snapshot(self, response: httpx.Response, digest: str) -> None:
        """Download to a temporary file, verify it, and rename it into place.

        An unreadable snapshot is installed only if there is no other, so that the worker reports it as unreadable
        instead of missing.
        """
        path = self._snapshot
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with atomic_write(path, sync=True) as file:
                file.writelines(response.iter_bytes())
                file.flush()
                temporary = Path(file.name)
                if digest_headers.sha256_path(temporary) != digest:
                    raise BadInput("the downloaded snapshot does not match its SHA-256 digest")
                try:
                    snapshot_file.load_snapshot(temporary)
                    self._rejected_snapshot = None
                except BadInput as error:
                    self._rejected_snapshot = digest, str(error).replace(str(temporary), f"{self._url}snapshot")
                    if path.exists():
                        raise BadInput(self._rejected_snapshot[1]) from error
        except OSError as error:
            raise BadInput(f"{path}: cannot be written: {error.strerror}") from error
        if self._rejected_snapshot is not None:
            raise BadInput(self._rejected_snapshot[1])

    def _install_control(self, response: httpx.Response, digest: str) -> None:
        content = response.read()
        if digest_headers.sha256_bytes(content) != digest:
            raise BadInput("the downloaded control store does not match its SHA-256 digest")
        control_store.restore_control_store(self._control, content)
        self._control_digest = digest

    def _send_spool_files(self) -> None:
        files = decision_spool.list_ready_files(self._spool)
        if not files:
            return
        with connect_to_writer(self._settings) as client:
            for path in files:
                for batch in decision_spool.read_batches(path, _MAX_BATCH_BYTES):
                    with client.stream("POST", self._url + "decisions", content=batch) as response:
                        _raise_for_status(response)
                        received = _RECEIPT_DECODER.decode(response.read())
                    self._count_decisions(forwarded=received.accepted, lost=received.refused)
                path.unlink(missing_ok=True)

    def _attempt(self, resource: str, work: Callable[[], None]) -> bool:
        """Run a download or upload and return whether it succeeded. Log only the first failure and the recovery."""
        try:
            work()
        except (httpx.HTTPError, ssl.SSLError, ColocationError, msgspec.MsgspecError, OSError) as error:
            self._count_exchange(resource, "failed")
            if resource not in self._failing:
                _log.warning(
                    "request to the writer failed; keeping the current data", what=resource, error=_first_line(error)
                )
            self._failing.add(resource)
            return False
        if resource in self._failing:
            self._failing.discard(resource)
            _log.info("requests to the writer succeed again", what=resource)
        return True

    def _count_exchange(self, resource: str, outcome: str) -> None:
        with self._lock:
            counts = self._status.exchanges.setdefault(resource, {})
            counts[outcome] = counts.get(outcome, 0) + 1

    def _count_decisions(self, *, forwarded: int = 0, lost: int = 0) -> None:
        with self._lock:
            self._status.handed_back += forwarded
            self._status.lost += lost


def connect_to_writer(settings: ReplicaSettings) -> httpx.Client:
    """Create an HTTP client for the writer. The token and CA are reread, because they may have been rotated.

    Raises:
        BadInput: If the token or CA file is invalid.
    """
    headers = _authorization(settings)
    try:
        verify = ssl.create_default_context(cafile=settings.ca_file) if settings.ca_file is not None else True
    except ssl.SSLError:
        raise BadInput(f"replica.ca_file: {settings.ca_file}: the file contains no certificates") from None
    except OSError as error:
        raise BadInput(f"replica.ca_file: {settings.ca_file}: {error.strerror}") from None
    return httpx.Client(headers=headers, verify=verify, timeout=REQUEST_TIMEOUT.total_seconds(), trust_env=False)


def _authorization(settings: ReplicaSettings) -> dict[str, str]:
    if settings.token_file is None:
        return {}
    where = f"replica.token_file: {settings.token_file}"
    try:
        token = read_text(settings.token_file).strip()
    except BadInput as error:
        raise BadInput(f"replica.token_file: {error}") from None
    if not is_header_safe(token):
        raise BadInput(f"{where}: must be a single line of printable ASCII characters")
    return {"Authorization": f"Bearer {token}"} if token else {}


def _raise_for_status(response: httpx.Response) -> None:
    if response.status_code != 200:
        raise TemporaryError(
            "writer", f"status_{response.status_code}", f"{response.url}: HTTP status {response.status_code}"
        )


def _first_line(error: Exception) -> str:
    return (str(error).splitlines() or [type(error).__name__])[0]


def _file_size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0
