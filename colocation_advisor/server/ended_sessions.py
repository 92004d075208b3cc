"""Remember the sessions whose users have signed out, until their cookies expire.

The writer keeps them in the control store. A replica reports a sign-out to the writer, and gets those of the other
servers with its copy of that store.
"""

import hashlib
import sqlite3
import ssl
import time
from contextlib import suppress
from threading import Lock
from typing import Annotated, Final

import httpx
import msgspec

from colocation_advisor.server.session_cookie import LIFETIME_S, read_creation_time
from featurestore.store.engine.control_store import ControlStore, get_setting, set_setting
from jobs.config import ReplicaSettings
from jobs.replica_sync import connect_to_writer
from jobs.runtime.digest_headers import REPLICATION_PREFIX
from pipeline.errors import ColocationError, TemporaryError

ENDED_SESSIONS_PATH: Final = f"{REPLICATION_PREFIX}ended-sessions"
#: Anyone with a token can sign in and out in a loop. Beyond this number, the oldest sessions all end together.
MAX_SESSIONS: Final = 2000
_SETTING: Final = "ended_sessions"


class Session(msgspec.Struct, frozen=True):
    """The SHA-256 digest of a session's cookie, and when the session began, in epoch seconds."""

    digest: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{64}$")]
    created: int

    @classmethod
    def from_cookie(cls, cookie: bytes) -> Session:
        """Describe a cookie that has been verified."""
        return cls(hashlib.sha256(cookie).hexdigest(), read_creation_time(cookie))


class _Record(msgspec.Struct, frozen=True):
    """The ended sessions. So have all others that began at or before `cutoff`."""

    sessions: frozenset[Session] = frozenset()
    cutoff: int = 0

    def __contains__(self, session: Session) -> bool:
        return session in self.sessions or session.created <= self.cutoff

    def add(self, session: Session) -> _Record:
        now = int(time.time())
        current = [each for each in self.sessions | {session} if each.created >= now - LIFETIME_S]
        current.sort(key=lambda each: each.created)
        dropped = [min(each.created, now) for each in current[:-MAX_SESSIONS]]
        return _Record(frozenset(current[-MAX_SESSIONS:]), max([self.cutoff, *dropped]))


class EndedSessions:
    """The ended sessions of an installation. Without a control store, they are forgotten with the process.

    The methods block, so call them in a thread.
    """

    def __init__(self, control: ControlStore | None = None, replica: ReplicaSettings | None = None) -> None:
        self._control = control
        self._replica = replica
        self._local = _Record()  # A replica's copy of the control store lags.
        self._stored = _Record()
        self._lock = Lock()

    def __contains__(self, session: Session) -> bool:
        """Return whether a session has ended. While the control store is unreadable, its last content counts."""
        if self._control is not None and self._control.path.exists():
            with suppress(ColocationError):
                self._stored = self._control.read(_read_record)
        return session in self._local or session in self._stored

    def add(self, session: Session) -> None:
        """End a session. Raises `ColocationError` if only this process will know that."""
        with self._lock:
            self._local = self._local.add(session)

        def save(con: sqlite3.Connection) -> None:
            set_setting(con, _SETTING, msgspec.json.encode(_read_record(con).add(session)).decode())

        if self._replica is not None and self._replica.writer is not None:
            _report_to_writer(self._replica, self._replica.writer, session)
        elif self._control is not None:
            self._control.write(save)


def _read_record(con: sqlite3.Connection) -> _Record:
    return msgspec.json.decode(get_setting(con, _SETTING) or "{}", type=_Record)


def _report_to_writer(settings: ReplicaSettings, url: str, session: Session) -> None:
    try:
        with connect_to_writer(settings) as client:
            client.post(url.rstrip("/") + ENDED_SESSIONS_PATH, json=msgspec.to_builtins(session)).raise_for_status()
    except (httpx.HTTPError, ssl.SSLError) as error:
        raise TemporaryError("writer", "unreachable", "the writer did not accept the sign-out") from error
