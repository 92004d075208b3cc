"""The browser that the tests of a module share."""

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser

from tests.support.pages.browser import launch_browser


# Module scope: Playwright keeps an event loop running in this thread, which would break other tests.
@pytest.fixture(scope="module")
def chromium() -> Iterator[Browser]:
    with launch_browser() as instance:
        yield instance
