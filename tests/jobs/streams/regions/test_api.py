"""The operator's REST API and metrics, including worked case 21."""

import asyncio
from typing import Any

import httpx
import pytest
from msgspec.structs import replace

from jobs.streams.regions.api import create_rest_app
from jobs.streams.regions.cli_client import BASE_PATH
from jobs.streams.regions.metrics import GAUGES, OperatorMetrics
from jobs.streams.regions.pe_notifier import NotificationStore
from jobs.streams.regions.work_queue import WorkQueue
from rules.regions.events import (
    BlockingCheckpointDone,
    CheckpointDone,
    Event,
    Notification,
    OperatorDrain,
    OperatorReset,
    ResetDone,
)
from rules.regions.model import Region
from tests.support.requirements.regions import BecameHealthy, RegionDriver, operator_driven_region, periodic_region

DRAIN = Notification("triggerDrain", "seqId=1")


class ApiHarness:
    """Calls the REST application in process, with its own notification store and work queue."""

    def __init__(self, *regions: Region, max_size: int = 100) -> None:
        self.notifications, self.queue = NotificationStore(), WorkQueue(max_size)
        by_index = {region.spec.region_index: region for region in regions}
        self._rest = create_rest_app(
            self.notifications.encode_all, self.notifications.encode_one, by_index.get, self.queue.put_event
        )

    def __call__(self, method: str, path: str, body: bytes = b"") -> tuple[int, Any]:
        async def send() -> httpx.Response:
            async with httpx.AsyncClient(transport=httpx.ASGITransport(self._rest), base_url="http://test") as client:
                return await client.request(method, f"{BASE_PATH}/{path}", content=body)

        response = asyncio.run(send())
        return response.status_code, response.json() if response.content else None

    def queued(self) -> list[tuple[int, Event]]:
        """Remove and return the queued events."""
        events = []
        while (item := self.queue.take(0.0)) is not None:
            events.append((item.region, item.payload))
        return events  # type: ignore[return-value]


def test_case_21_rest() -> None:
    api = ApiHarness(periodic_region())
    api.notifications.put(0, (0, 1), DRAIN)
    for _ in range(2):  # it is not consumed
        assert api("GET", "pe/0") == (200, {"0": {"type": "triggerDrain", "message": "seqId=1"}})
    assert api("GET", "pe/0/region/0") == (200, {"type": "triggerDrain", "message": "seqId=1"})
    for path in (
        "pe/7",
        "pe/7/region/0",
        "pe/0/region/7",
        "region/7/state",
        "pe/x",
        "pe/0/region/x",
        "region/x/state",
        "region/\N{ARABIC-INDIC DIGIT ZERO}/state",
        "pe/\N{ARABIC-INDIC DIGIT ZERO}",
    ):
        assert api("GET", path)[0] == 404, path
    assert api("PUT", "region/0/pe/0/checkpoint", b"1") == (204, None)
    assert api("PUT", "region/0/pe/0/blockingcheckpoint", b" 1\n") == (204, None)
    reset = b'{"progress":{"seqId":"0","resetAttempt":"0"}}'
    assert api("PUT", "region/0/pe/0/reset", reset) == (204, None)
    assert api("PUT", "region/0/drain", b'{"request":{"seqId":"2","operator":"Src"}}') == (204, None)
    assert api("PUT", "region/0/reset", b'{"request":{"operator":"Src","force":"false"}}') == (204, None)
    assert api("PUT", "region/0/reset", b'{"request":{"operator":"Src"}}') == (204, None)
    assert api("PUT", "region/0/reset", b'{"request":{"operator":"Src","force":"true"}}') == (204, None)
    assert api("PUT", "region/77/pe/99/checkpoint", b"1") == (204, None)
    assert api.queued() == [
        (0, CheckpointDone(0, 1)),
        (0, BlockingCheckpointDone(0, 1)),
        (0, ResetDone(0, 0, 0)),
        (0, OperatorDrain("Src", 2)),
        (0, OperatorReset("Src", False)),
        (0, OperatorReset("Src", False)),
        (0, OperatorReset("Src", True)),
        (77, CheckpointDone(99, 1)),
    ]


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("region/0/pe/0/checkpoint", b""),
        ("region/0/pe/0/checkpoint", b"one"),
        ("region/0/pe/0/checkpoint", b"-1"),
        ("region/0/pe/0/checkpoint", b"1.5"),
        ("region/0/pe/0/checkpoint", "١".encode()),
        ("region/0/pe/0/checkpoint", b"9" * 40),
        ("region/0/pe/0/blockingcheckpoint", b"{}"),
        ("region/0/pe/0/reset", b'{"progress":{"seqId":"0"}}'),
        ("region/0/pe/0/reset", b'{"progress":{"seqId":"zero","resetAttempt":"0"}}'),
        ("region/0/pe/0/reset", b"{"),
        ("region/0/pe/0/reset", b"\xff"),
        ("region/0/pe/0/reset", b"[" * 4000),
        ("region/0/drain", b'{"request":{"operator":"Src"}}'),
        ("region/0/drain", b'{"request":{"seqId":"x","operator":"Src"}}'),
        ("region/0/drain", b'{"request":{"seqId":true,"operator":"Src"}}'),
        ("region/0/reset", b'{"request":{"force":"true"}}'),
        ("region/0/reset", b'{"request":{"operator":"Src","force":"perhaps"}}'),
        ("region/zero/drain", b'{"request":{"seqId":"2","operator":"Src"}}'),
        ("region/0/pe/x/checkpoint", b"1"),
    ],
)
def test_malformed_request_is_400_and_not_queued(path: str, body: bytes) -> None:
    api = ApiHarness(periodic_region())
    assert api("PUT", path, body)[0] == 400
    assert api.queued() == []


def test_region_fields_can_be_read() -> None:
    other = operator_driven_region(Src=True)
    api = ApiHarness(periodic_region(), Region(replace(other.spec, region_index=1), other.status))
    assert api("GET", "region/0/state") == (200, "STARTED")
    assert api("GET", "region/0/lastcompletedseqid") == (200, 0)
    assert api("GET", "region/0/trigger") == (200, "periodic")
    assert api("GET", "region/1/trigger") == (200, "operator driven")
    assert api("GET", "region/0/period") == (200, 5.0)
    assert api("GET", "region/1/period") == (200, None)
    assert api("GET", "region/0/draintimeout") == (200, 180.0)
    assert api("GET", "region/0/resettimeout") == (200, 180.0)
    assert api("GET", "region/0/maxconsecutiveresetattempts") == (200, 5)


def test_a_wrong_method_is_405_and_another_path_404() -> None:
    api = ApiHarness(periodic_region())
    assert api("POST", "pe/0")[0] == 405
    assert api("GET", "region/0/drain")[0] == 405
    assert api("DELETE", "region/0/state")[0] == 405
    assert api("GET", "")[0] == 404
    assert api("PUT", "region/0/pe/0/kill", b"")[0] == 404


def test_a_full_queue_is_503() -> None:
    api = ApiHarness(periodic_region(), max_size=1)
    assert api("PUT", "region/0/pe/0/checkpoint", b"1")[0] == 204
    assert api("PUT", "region/0/pe/1/checkpoint", b"1")[0] == 503


def test_store_keeps_one_notification_per_region_until_cleared() -> None:
    api = ApiHarness(periodic_region())
    api.notifications.put(0, (0, 1), DRAIN)
    api.notifications.put(3, (1,), Notification("drained", "seqId=4"))
    api.notifications.put(0, (0, 1), Notification("resumeSubmission", "seqId=2;retId=0;pendCkpt=0"))
    assert api("GET", "pe/1")[1] == {
        "0": {"type": "resumeSubmission", "message": "seqId=2;retId=0;pendCkpt=0"},
        "3": {"type": "drained", "message": "seqId=4"},
    }
    api.notifications.clear(0)
    assert api("GET", "pe/0")[0] == 404
    assert api("GET", "pe/1")[1] == {"3": {"type": "drained", "message": "seqId=4"}}


def test_the_nine_gauges_have_their_names_and_label() -> None:
    driver = RegionDriver(periodic_region(pes=(0,)))
    driver(BecameHealthy(clean=True))
    driver.expire_timer()
    driver(CheckpointDone(0, 1))
    page = OperatorMetrics(lambda: {3: driver.region.status}, lambda: {"events": 7}).render().decode()
    values = {
        "average_drain_time_milliseconds": 1000.0,
        "average_reset_time_milliseconds": 0.0,
        "last_consistent_state_time_milliseconds": float(driver.now),
        "last_reset_time_milliseconds": 0.0,
        "last_completed_drain_seq_id": 1.0,
        "last_completed_reset_seq_id": -1.0,
        "state": 1.0,
        "n_current_reset_attempts": 0.0,
        "last_completed_seq_id": 1.0,
    }
    assert {name for name, _, _ in GAUGES} == set(values)
    lines = [line.rsplit(" ", 1) for line in page.splitlines() if not line.startswith("#")]
    samples = {name: float(value) for name, value in lines}
    for name, value in values.items():
        assert samples[f'{name}{{ConsistentRegion="ConsistentRegion_3"}}'] == value, name
    assert samples["colocation_region_operator_events_total"] == 7
    assert "process_cpu_seconds_total" in samples
