"""Fixtures that share one browser and one running demo among the browser tests."""

from collections.abc import Iterator

import httpx
import pytest
from playwright.sync_api import Browser

from tests.support.browser import launch_browser
from tests.support.served_demo import DEMO_TIMEOUT_S, Demo, serve_demo
from tests.support.waiting import wait_until


# Module scope: Playwright keeps an event loop running in this thread, which would break other tests.
@pytest.fixture(scope="module")
def chromium() -> Iterator[Browser]:
    with launch_browser() as instance:
        yield instance


# Module scope: the demo keeps working in the background, which would slow down all later tests.
@pytest.fixture(scope="module")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Demo]:
    with serve_demo(tmp_path_factory.mktemp("shown")) as served:
        wait_until(lambda: httpx.get(f"{served.url}/v1/decisions").json()["total"] > 10, DEMO_TIMEOUT_S)
        yield served
