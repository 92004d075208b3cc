"""Shared fixtures, and the split between the fast and the slow test suite."""

import contextlib
import functools
import gc
import inspect
import os
import shutil
import uuid
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
import typer.main
from httpx._transports import default as httpx_transports
from hypothesis import settings

from featurestore.store import migrations
from pipeline import retry
from tests.support.locations import REPOSITORY, SHARED

# Deadlines would fail on a busy machine. CI always tries the same examples.
settings.register_profile("steady", deadline=None, derandomize="CI" in os.environ)
settings.load_profile("steady")


#: Tests with one of these markers or fixtures, or in one of these directories, need more than Python and make.
_SLOW_MARKERS = {"cluster", "prometheus", "spark", "wheel"}
_SLOW_FIXTURES = {"external_inputs"}
_SLOW_DIRECTORIES = [REPOSITORY / "tests" / name for name in ("browser", "cluster", "e2e", "spark")]


def pytest_configure() -> None:
    # The tests load thousands of modules, whose objects each full garbage collection would visit again.
    gc.set_threshold(50_000, 20, 20)


def pytest_collection_finish() -> None:
    gc.freeze()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="fail tests that would be skipped")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark every test that needs an external program or input as slow."""
    for item in items:
        if (
            _SLOW_MARKERS.intersection(marker.name for marker in item.iter_markers())
            or _SLOW_FIXTURES.intersection(getattr(item, "fixturenames", ()))
            or any(item.path.is_relative_to(directory) for directory in _SLOW_DIRECTORIES)
        ):
            item.add_marker(pytest.mark.slow)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """With ``--no-skips``, report a skipped test as a failure."""
    report = yield
    if report.skipped and item.config.getoption("--no-skips") and isinstance(report.longrepr, tuple):
        report.outcome = "failed"
        report.longrepr = f"--no-skips: {report.longrepr[2]}"
    return report


@pytest.fixture(scope="session")
def repository() -> Path:
    """The root of the checkout."""
    return REPOSITORY


@pytest.fixture(scope="session")
def own_inputs() -> Path:
    """The directory of the test inputs that were written for this project."""
    return REPOSITORY / "tests" / "inputs"


@pytest.fixture(scope="session")
def external_inputs() -> Path:
    """The directory of other projects' files, which are not part of the repository."""
    if not SHARED.is_dir():
        pytest.skip(f"no external test inputs at {SHARED}; set COLOCATION_SHARED")
    return SHARED


@pytest.fixture(scope="session")
def real(external_inputs: Path) -> Path:
    """The directory of objects and metrics from real clusters."""
    return external_inputs / "data" / "real"


@pytest.fixture(scope="session")
def csi_baremetal(own_inputs: Path) -> Path:
    """The directory of sample objects of the csi-baremetal storage driver."""
    return own_inputs / "csi-baremetal"


@pytest.fixture(scope="session", autouse=True)
def _copy_new_stores(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Create new stores by copying a template, which is much faster than running the migrations each time."""
    template = tmp_path_factory.mktemp("store") / "new.duckdb"
    create_store = migrations.create_store

    @functools.wraps(create_store)
    def copy_template(path: Path) -> None:
        if not template.exists():
            create_store(template)
        if path.parent.is_dir() and os.access(path.parent, os.W_OK) and not path.exists():
            shutil.copyfile(template, temporary := path.with_name(f".{path.name}.{uuid.uuid4()}"))
            with contextlib.suppress(FileExistsError):
                os.link(temporary, path)
            temporary.unlink()
        else:
            create_store(path)

    migrations.create_store = copy_template
    yield
    migrations.create_store = create_store


@pytest.fixture(scope="session", autouse=True)
def _retry_quickly() -> Iterator[None]:
    """Shorten the backoff between the attempts of a failed request."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(retry, "INITIAL_BACKOFF_S", 0.002)
        yield


@pytest.fixture(scope="session", autouse=True)
def _share_setup_of_libraries() -> Iterator[None]:
    """Parse the system's certificates and the commands' signatures once, not for each client and each command."""
    with pytest.MonkeyPatch.context() as patch:
        for module, name in ((httpx_transports, "create_ssl_context"), (typer.main, "get_params_from_function")):
            patch.setattr(module, name, functools.cache(getattr(module, name)))
        yield


@pytest.fixture
def real_store_creation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Create new stores by running the migrations, instead of copying the template."""
    monkeypatch.setattr(migrations, "create_store", inspect.unwrap(migrations.create_store))
