"""Limit the work on pages and other reads, which share a process with the webhook.

A request waits for its user's turn, then for its team's turn, and then for one of the server's slots. A team can
create any number of accounts and tokens, but it never holds more than one slot.
"""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from typing import Final
from weakref import WeakValueDictionary

from colocation_advisor.server.auth import GRANTED_NAMESPACE, USER, is_public
from jobs.runtime.digest_headers import REPLICATION_PREFIX
from jobs.runtime.http_errors import ASGIApp, Message, Receive, Scope, Send, problem_response

_SLOTS: Final = 2
_MAX_REQUESTS_PER_USER: Final = 8
#: The web UI gives up after 30 seconds.
_MAX_WAIT_S = 20.0
#: Without a delay, clients that retry at once would keep the event loop busy.
_REFUSAL_DELAY_S = 1.0


class ReadQueueMiddleware:
    """ASGI middleware that queues authenticated reads, and refuses the excess with status 429."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self._slots = asyncio.Semaphore(_SLOTS)
        self._user_turns = WeakValueDictionary[str, asyncio.Lock]()
        self._team_turns = WeakValueDictionary[str, asyncio.Lock]()
        self._requests = Counter[str]()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""
        path = scope["path"]
        is_exempt = is_public(path) or path == "/metrics" or path.startswith(REPLICATION_PREFIX)
        is_read = scope["method"] in ("GET", "HEAD") or path == "/v1/pages/recommendations"
        if is_exempt or not is_read:
            await self._app(scope, receive, send)
            return
        user = scope[USER]
        if self._requests[user] >= _MAX_REQUESTS_PER_USER:
            await _refuse(scope, receive, send)
            return
        self._requests[user] += 1
        try:
            await self._serve_in_turn(scope, receive, send)
        finally:
            self._requests[user] -= 1
            if not self._requests[user]:
                del self._requests[user]

    async def _serve_in_turn(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with AsyncExitStack() as turns:

            async def release_and_send(message: Message) -> None:
                await turns.aclose()  # A client that reads slowly must not keep a slot.
                await send(message)

            try:
                async with asyncio.timeout(_MAX_WAIT_S):
                    await turns.enter_async_context(self._user_turns.setdefault(scope[USER], asyncio.Lock()))
                    if team := scope[GRANTED_NAMESPACE]:
                        await turns.enter_async_context(self._team_turns.setdefault(team, asyncio.Lock()))
                    await turns.enter_async_context(self._slots)
            except TimeoutError:
                await turns.aclose()
                await _refuse(scope, receive, send)
            else:
                await self._app(scope, receive, release_and_send)


async def _refuse(scope: Scope, receive: Receive, send: Send) -> None:
    await asyncio.sleep(_REFUSAL_DELAY_S)
    detail = "too many requests are waiting; try again in a few seconds"
    await problem_response(429, detail, {"Retry-After": "5"})(scope, receive, send)
