"""Fixtures that share one browser and one running demo among the browser tests."""

from collections.abc import Iterator

import httpx
import pytest
from playwright.sync_api import Browser

from tests.support.browser import launch_browser
from tests.support.served_demo import Demo, enrich, send_sample_requests, serve_demo


# Module scope: Playwright keeps an event loop running in this thread, which would break other tests.
@pytest.fixture(scope="module")
def chromium() -> Iterator[Browser]:
    with launch_browser() as instance:
        yield instance


@pytest.fixture(scope="session")
def demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Demo]:
    with serve_demo(tmp_path_factory.mktemp("shown")) as served:
        enrich(served)
        with httpx.Client(base_url=served.url) as client:
            send_sample_requests(client)
        yield served
