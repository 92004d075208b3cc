"""One user or team cannot occupy the server with pages."""

import asyncio

import pytest

from colocation_advisor.server import read_queue
from colocation_advisor.server.auth import GRANTED_NAMESPACE, USER
from jobs.runtime.http_errors import raw_response


@pytest.fixture(autouse=True)
def refuse_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_queue, "_REFUSAL_DELAY_S", 0)


def request(user: str, team: str = "", path: str = "/v1/pages/overview") -> dict:
    return {"method": "GET", "path": path, USER: user, GRANTED_NAMESPACE: team}


def send_together(requests: list[dict]) -> tuple[list[str], list[int]]:
    """Return the users who are served at first, and all statuses. No client reads its response."""
    started = []

    async def run() -> tuple[list[str], list[int]]:
        may_finish = asyncio.Event()
        statuses = asyncio.Queue()

        async def render(scope, receive, send) -> None:
            started.append(scope[USER])
            await may_finish.wait()
            await raw_response(200, b"", {})(scope, receive, send)

        async def send(message) -> None:
            statuses.put_nowait(message["status"])
            await asyncio.Event().wait()

        app = read_queue.ReadQueueMiddleware(render)
        tasks = [asyncio.create_task(app(scope, None, send)) for scope in requests]
        await asyncio.sleep(0)
        first = list(started)
        may_finish.set()
        return first, sorted([await statuses.get() for _ in tasks])

    return asyncio.run(run())


@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_a_user_has_one_slot_and_eight_requests(method: str) -> None:
    flood = [request("flood") | {"method": method}] * 40
    assert send_together([*flood, request("other")]) == (["flood", "other"], [200] * 9 + [429] * 32)


def test_a_team_gains_no_slot_with_more_accounts() -> None:
    flood = [request(f"account-{number}", "shop") for number in range(40)]
    assert send_together([*flood, request("other", "bank")]) == (["account-0", "other"], [200] * 41)


def test_a_full_server_refuses_pages_but_serves_probes_and_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_queue, "_MAX_WAIT_S", 0)
    exempt = [request("", path=path) for path in ("/healthz", "/metrics", f"{read_queue.REPLICATION_PREFIX}snapshot")]
    assert send_together([*map(request, "abc"), *exempt]) == (["a", "b", "", "", ""], [200] * 5 + [429])
