"""When the result of a scan is used again, and when it is not. The history is half an hour in a real Prometheus."""

import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from colocation_advisor.scanner import kept_scan
from colocation_advisor.scanner.analysis import run_scan
from colocation_advisor.scanner.options import ScanSettings
from colocation_advisor.scanner.question import answer_from_kept_scan
from colocation_advisor.scanner.release_cluster import read_recent_scan
from pipeline.errors import BadInput
from testbed.programs.prometheus import needs_prometheus, start_prometheus
from tests.support.services.service_metrics import END, START, write_history

pytestmark = [pytest.mark.slow, needs_prometheus]

MINUTE = timedelta(minutes=1)


@pytest.fixture(scope="module")
def scanned(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ScanSettings]:
    home = tmp_path_factory.mktemp("kept")
    write_history(home / "history.txt")
    with start_prometheus(home / "history.txt") as url, pytest.MonkeyPatch.context() as patch:
        patch.setenv("KUBECONFIG", str(home / "kubeconfig"))
        options = ScanSettings(url, days=1, until=END, cache_directory=home / "cache")
        run_scan(options)
        yield options


@pytest.fixture
def options(scanned: ScanSettings, tmp_path: Path) -> ScanSettings:
    """The options of a scan that has run, with a copy of its cache."""
    assert scanned.cache_directory
    shutil.copytree(scanned.cache_directory, tmp_path / "cache")
    return replace(scanned, cache_directory=tmp_path / "cache")


def build_question(options: ScanSettings, **changes: Any) -> ScanSettings:
    return replace(options, **{"workload": "shop/web", "since": END - 10 * MINUTE, "until": END, **changes})


def is_answered(options: ScanSettings, **changes: Any) -> bool:
    return answer_from_kept_scan(build_question(options, **changes)) is not None


def test_a_question_reads_only_a_range_inside_the_period(options: ScanSettings) -> None:
    result = answer_from_kept_scan(build_question(options))
    assert result is not None
    assert result.findings.workload == "shop/deployment/web"
    assert set(result.windows["workload"].to_pylist()) == {"shop/deployment/web"}
    assert not is_answered(options, until=END + MINUTE)
    assert not is_answered(options, until=None, since=None)
    assert not is_answered(options, since=START - 60 * MINUTE)
    with pytest.raises(BadInput, match="did you mean shop/web"):
        is_answered(options, workload="shop/wep")


@pytest.mark.extended
def test_a_scan_that_left_out_older_data_is_not_used(options: ScanSettings, tmp_path: Path) -> None:
    short = replace(options, since=END - 12 * MINUTE, cache_directory=tmp_path / "short")
    run_scan(short)
    assert not is_answered(short)
    assert read_recent_scan(replace(short, since=None, until=None), END, pytest.fail) is None


@pytest.mark.extended
def test_a_question_keeps_its_result_and_leaves_that_of_the_scan(options: ScanSettings) -> None:
    question = build_question(options, since=START + 5 * MINUTE, until=START + 20 * MINUTE)
    run_scan(question)
    assert is_answered(options)
    assert len(list(Path(options.cache_directory or "").glob("*/*.record"))) == 2


@pytest.mark.extended
def test_a_scan_replaces_the_result(options: ScanSettings) -> None:
    run_scan(replace(options, until=END - 5 * MINUTE))
    assert not is_answered(options)
    assert is_answered(options, until=END - 5 * MINUTE)


@pytest.mark.extended
def test_a_scan_of_one_namespace_is_not_kept(options: ScanSettings) -> None:
    run_scan(replace(options, namespaces=("batch",)))
    assert not is_answered(options)


@pytest.mark.parametrize(
    "changes",
    [
        {"url": "http://other.invalid"},
        {"context": "other"},
        {"match": 'cluster=""'},
        {"tenant": "other"},
        {"username": "other"},
        {"latency_metrics": ("mail_send_milliseconds",)},
        {"monitoring_namespaces": ("shop",)},
        {"baseline": Path("before.json")},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_a_scan_with_other_settings_is_not_used(options: ScanSettings, changes: dict[str, Any]) -> None:
    assert not is_answered(options, **changes)


def test_a_scan_with_another_login_is_not_used(
    options: ScanSettings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = tmp_path / "token"
    kubeconfig = tmp_path / "kubeconfig"
    monkeypatch.setenv("KUBECONFIG", str(kubeconfig))
    options = replace(options, token_file=token)
    token.write_text("first")
    run_scan(options)
    assert is_answered(options)
    token.write_text("second")
    assert not is_answered(options)
    token.write_text("first")
    kubeconfig.write_text("current-context: other")
    assert not is_answered(options)


def test_a_scan_by_other_code_is_not_used(options: ScanSettings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kept_scan, "digest_packages", lambda: "new code")
    assert not is_answered(options)


@pytest.mark.parametrize("pattern", ["*.record", "result.snapshot", "history.duckdb"])
@pytest.mark.parametrize("damage", ["deleted", "truncated", "overwritten"])
def test_a_damaged_scan_is_not_used(options: ScanSettings, tmp_path: Path, pattern: str, damage: str) -> None:
    [path] = (tmp_path / "cache").glob(f"*/{pattern}")
    content = path.read_bytes()
    path.unlink()
    if damage == "truncated":
        path.write_bytes(content[: len(content) // 10])
    elif damage == "overwritten":
        path.write_bytes(content.replace(b"e", b"f"))
    assert not is_answered(options)


@pytest.mark.extended
def test_concurrent_scans_and_questions_get_their_own_results(options: ScanSettings) -> None:
    question = build_question(options, until=END - 5 * MINUTE)
    alone = answer_from_kept_scan(question)
    assert alone is not None
    assert alone.findings.breakdown is not None
    with ThreadPoolExecutor(4) as pool:
        scans = [pool.submit(run_scan, replace(options, until=until)) for until in (END, END - 5 * MINUTE)]
        answers = [pool.submit(answer_from_kept_scan, question) for _ in range(2)]
    assert [scan.result().findings.until for scan in scans] == [END, END - 5 * MINUTE]
    last = answer_from_kept_scan(question)
    assert last is not None
    for answer in filter(None, [last, *(each.result() for each in answers)]):
        assert answer.findings.breakdown is not None
        # The two scans have other data after the range, from which each has its own usual latency.
        for name in ("since", "until", "mean_latency_s", "main_cause"):
            assert getattr(answer.findings.breakdown, name) == getattr(alone.findings.breakdown, name)


def test_a_release_is_checked_against_a_scan_of_the_last_hour(options: ScanSettings) -> None:
    options = replace(options, until=None)
    notes: list[str] = []
    result = read_recent_scan(options, END + 59 * MINUTE, notes.append)
    assert result is not None
    assert (result.findings.until, len(notes)) == (END, 1)
    assert "shop/deployment/web" in result.windows["workload"].to_pylist()
    assert read_recent_scan(options, END + 60 * MINUTE, pytest.fail) is None
