"""Shared fixtures, the markers that imply others, and the report of CPU time."""

import contextlib
import functools
import gc
import inspect
import os
import shutil
import uuid
from collections import Counter
from collections.abc import Generator, Iterator
from itertools import chain
from pathlib import Path

import kubernetes_validate.utils
import pytest
import typer.main
from httpx._config import DEFAULT_TIMEOUT_CONFIG
from httpx._transports import default as httpx_transports
from hypothesis import settings

from featurestore.store.engine import migrations
from pipeline import retry
from testbed.locations import REPOSITORY, SHARED

# Deadlines would fail on a busy machine. CI always tries the same examples.
settings.register_profile("steady", deadline=None, derandomize="CI" in os.environ)
settings.load_profile("steady")


#: Tests with one of these markers or fixtures, or in one of these directories, get the marker ``external``.
_EXTERNAL_MARKERS = {"cluster", "prometheus", "spark", "wheel"}
_EXTERNAL_FIXTURES = {"external_inputs"}
_EXTERNAL_DIRECTORIES = [REPOSITORY / "tests" / name for name in ("browser", "cluster", "e2e", "spark")]
#: Number of test files whose CPU time is reported.
_REPORTED_FILES = 10


class _CpuTimer:
    """Measures the CPU time of this process and of the child processes that it has waited for."""

    def __init__(self) -> None:
        self._previous_s = 0.0

    def lap(self) -> float:
        """Return the seconds since the previous call."""
        times = os.times()
        total_s = times.user + times.system + times.children_user + times.children_system
        lap_s = total_s - self._previous_s
        self._previous_s = total_s
        return lap_s


_cpu_timer = _CpuTimer()


def pytest_configure() -> None:
    # The tests load thousands of modules, whose objects each full garbage collection would visit again.
    gc.set_threshold(50_000, 20, 20)


def pytest_collection_finish() -> None:
    gc.freeze()
    _cpu_timer.lap()  # The first test is not charged with the collection.


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="fail tests that would be skipped")


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        _mark_external(item)
        _mark_extended(item)


def _mark_external(item: pytest.Item) -> None:
    """Mark a test that needs a program or an external input, and skip it if its program is missing."""
    if (
        _EXTERNAL_MARKERS.intersection(marker.name for marker in item.iter_markers())
        or _EXTERNAL_FIXTURES.intersection(getattr(item, "fixturenames", ()))
        or any(item.path.is_relative_to(directory) for directory in _EXTERNAL_DIRECTORIES)
    ):
        item.add_marker(pytest.mark.external)
    programs = [program for marker in item.iter_markers("external") for program in marker.args]
    if missing := [program for program in programs if shutil.which(program) is None]:
        item.add_marker(pytest.mark.skip(reason=f"not installed: {', '.join(missing)}"))


def _mark_extended(item: pytest.Item) -> None:
    """Mark all but the first case of a test with ``extended_cases``. An extended test is also slow."""
    if item.get_closest_marker("extended_cases") and any(item.callspec.indices.values()):
        item.add_marker(pytest.mark.extended)
    if item.get_closest_marker("extended"):
        item.add_marker(pytest.mark.slow)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the CPU time to a report. With ``--no-skips``, report a skipped test as a failure."""
    report = yield
    report.cpu_s = _cpu_timer.lap()
    if report.skipped and item.config.getoption("--no-skips") and isinstance(report.longrepr, tuple):
        report.outcome = "failed"
        report.longrepr = f"--no-skips: {report.longrepr[2]}"
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """List the test files that took the most CPU time."""
    seconds_by_file: Counter[str] = Counter()
    for report in chain.from_iterable(terminalreporter.stats.values()):
        if hasattr(report, "cpu_s"):
            seconds_by_file[report.fspath] += report.cpu_s
    if len(seconds_by_file) > 1:
        terminalreporter.section(f"CPU time of the tests: {seconds_by_file.total():.0f} s")
        for file, seconds in seconds_by_file.most_common(_REPORTED_FILES):
            terminalreporter.line(f"{seconds:6.1f} s  {file}")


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
        pytest.skip("needs files that are not in the repository; see tests/inputs/EXTERNAL.md")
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
def _fail_on_bugs_in_the_plan() -> Iterator[None]:
    """The product only logs them, so that the rest of the plan is still made."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("remedies.model.errors.report_bug", lambda error: pytest.fail(repr(error)))
        yield


@pytest.fixture(scope="session", autouse=True)
def _retry_quickly() -> Iterator[None]:
    """Shorten the backoff between the attempts of a failed request."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(retry, "INITIAL_BACKOFF_S", 0.002)
        yield


@pytest.fixture(scope="session", autouse=True)
def _wait_for_slow_responses() -> Iterator[None]:
    """Raise the default of httpx, because a test's server can take more than five seconds on a busy machine."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DEFAULT_TIMEOUT_CONFIG, "read", 60.0)
        yield


@pytest.fixture(scope="session", autouse=True)
def _share_setup_of_libraries() -> Iterator[None]:
    """Parse the system's certificates, the commands' signatures and the schemas of Kubernetes only once."""
    with pytest.MonkeyPatch.context() as patch:
        for module, name in (
            (httpx_transports, "create_ssl_context"),
            (typer.main, "get_params_from_function"),
            (kubernetes_validate.utils, "schema_contents"),
        ):
            patch.setattr(module, name, functools.cache(getattr(module, name)))
        yield


@pytest.fixture
def real_store_creation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Create new stores by running the migrations, instead of copying the template."""
    monkeypatch.setattr(migrations, "create_store", inspect.unwrap(migrations.create_store))
