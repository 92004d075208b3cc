"""The demo's results match the direct measurements, and its output stays short."""

import io
import re
import socket
from collections.abc import Callable
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml
from scipy import stats

from colocation_advisor.cli import main
from colocation_advisor.demo import first_day, output, replay_environment, run, service_scan
from colocation_advisor.demo import recording as demo_recording
from colocation_advisor.demo.results import (
    DemoResult,
    count_consistent,
    count_detections,
    most_harmless_pair,
    strongest_pair,
)
from colocation_advisor.scanner.result import ScanResult
from jobs import config
from jobs.runtime.json_conversion import to_jsonable
from pipeline.errors import BadInput

pytestmark = pytest.mark.slow

_SWAP = ("shop/thumbnail", "shop/lookup")


def _run(directory: Path, swap: tuple[str, str] | None = None) -> DemoResult:
    recording = demo_recording.load_recording(swap)
    with replay_environment.replay(recording, directory) as settings:
        return run.run_pipeline(recording, config.load_settings(settings))


class DemoRun(NamedTuple):
    output: str
    scans: list[ScanResult]
    result: DemoResult


@pytest.fixture(scope="module")
def demo_run() -> DemoRun:
    """Run ``colocate demo`` once, and keep what it computed."""
    results = []

    def remember(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any) -> Any:
            results.append(function(*args))
            return results[-1]

        return call

    with pytest.MonkeyPatch.context() as patch, redirect_stdout(io.StringIO()) as stdout:
        patch.setenv("COLUMNS", "100")
        patch.setattr(service_scan, "scan_recording", remember(service_scan.scan_recording))
        patch.setattr(run, "run_pipeline", remember(run.run_pipeline))
        assert main(["demo"]) == 0
    result, before, after = results
    return DemoRun(stdout.getvalue(), [before, after], result)


@pytest.fixture(scope="module")
def result(demo_run: DemoRun) -> DemoResult:
    return demo_run.result


@pytest.fixture(scope="module")
def verbose_output(demo_run: DemoRun) -> str:
    """Print the same results with ``--verbose``."""
    scans = iter(demo_run.scans)

    def repeat_pipeline(recording: Any, settings: Any, shift: Any, on_collected: Callable[..., None]) -> DemoResult:
        on_collected(demo_run.result.collection)
        return demo_run.result

    with pytest.MonkeyPatch.context() as patch, redirect_stdout(io.StringIO()) as stdout:
        patch.setenv("COLUMNS", "100")
        patch.setattr(service_scan, "scan_recording", lambda _: next(scans))
        patch.setattr(run, "run_pipeline", repeat_pipeline)
        assert main(["demo", "--verbose"]) == 0
    return stdout.getvalue()


def test_output_has_60_lines_and_begins_with_one_screen_of_the_pipeline(demo_run: DemoRun) -> None:
    text = demo_run.output
    lines = text.splitlines()
    assert len(lines) <= 60
    assert max(map(len, lines)) <= 100
    assert re.findall(r"^(\d+)\. ", text, re.MULTILINE) == list("123456789")
    pipeline = text.partition("\n6. ")[0]
    assert len(pipeline.splitlines()) <= 25
    story = (
        f"{len(demo_run.result.recording.activations):,} runs",
        "neutral: shop/archive",
        "predicted from",
        "Avoid the pods of [^;]*shop/transcode",
        "fwall fits on the cluster edge, with its optional nvidia.com/gpu 1",
        "PE 1: .*with PE 0; apart from PE 2",
        "data-web-0 on ssd-a",
        "processing > draining > processing > unhealthy > resetting > processing",
    )
    assert re.search(".*".join(story), pipeline, re.DOTALL)


def test_output_follows_the_calls_to_the_culprit_and_warns_of_the_release(demo_run: DemoRun) -> None:
    text = " ".join(demo_run.output.split())
    assert re.search("shop/web → shop/api → data/postgres, which reports/export", text)
    assert re.search("Risky: shop/cache .* node-1 .*batch/importer", text)


def test_the_readme_quotes_the_output(demo_run: DemoRun, verbose_output: str, repository: Path) -> None:
    def list_missing(quote: str, output: str) -> list[str]:
        parts = [" ".join(part.split()) for part in quote.split("...")]
        return [part for part in parts if part not in " ".join(output.split())]

    readme = (repository / "README.md").read_text(encoding="utf-8")
    first, *others = re.findall(r"```text\n(.*?)```", readme, re.DOTALL)
    assert first.splitlines()[0] == demo_run.output.splitlines()[0]
    assert list_missing(first, demo_run.output) == []
    assert list_missing("...".join(others), verbose_output) == []


def test_the_readme_quotes_the_affinity(result: DemoResult, repository: Path) -> None:
    def list_expressions(affinity: Any) -> list[Any]:
        terms = affinity["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
        return [each for term in terms for each in term["podAffinityTerm"]["labelSelector"]["matchExpressions"]]

    [quote] = re.findall(r"```yaml\n(.*?)```", (repository / "README.md").read_text(encoding="utf-8"), re.DOTALL)
    actual = list_expressions(to_jsonable(result.recommendation.affinity))
    assert [each for each in list_expressions(yaml.safe_load(quote)) if each not in actual] == []


def test_output_goes_from_harm_to_a_proven_fix(demo_run: DemoRun, verbose_output: str) -> None:
    text = " ".join(demo_run.output.split())
    assert re.search("CRITICAL .*batch/importer.*Fix: Request memory.*2 solved", text)
    # The recorder measured 8.14 % and -0.67 %.
    assert "0 kills, and a slowdown of +8 % for platform/query and -1 % for platform/web" in text
    assert verbose_output.count("SOLVED") == 2
    assert re.search("Fix: .*2304Mi.*=2304Mi", verbose_output, re.DOTALL)
    for amount in ("3584Mi", "250m"):  # The plan, the applied command and the receipt agree.
        assert re.search(f"Fix: .*{amount}.*={amount}.*Proof: .*{amount}", verbose_output, re.DOTALL)


def test_verbose_output_adds_the_details(verbose_output: str) -> None:
    sections = ("Recorded on", "Collected data", "Function profiles", "4. Place", "podAntiAffinity", "Reasons:")
    positions = [verbose_output.index(section) for section in sections]
    assert positions == sorted(positions)
    drives = re.findall(r"data-web-\d on (ssd-.), logs-web-\d on \1", verbose_output)
    assert drives == ["ssd-a", "ssd-c"]  # ssd-b is too full.


def test_suggested_command_can_be_found_by_the_shell(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    home = tmp_path / "clone"
    (home / ".venv" / "bin").mkdir(parents=True)
    monkeypatch.chdir(home)
    monkeypatch.setattr("sys.executable", str(home / ".venv/bin/python"))
    monkeypatch.setenv("PATH", str(tmp_path))
    assert output.colocate_command() == ".venv/bin/colocate"
    executable = tmp_path / "colocate"
    executable.touch(0o755)
    assert output.colocate_command() == "colocate"


def test_every_source_is_collected(result: DemoResult) -> None:
    assert {item.outcome for item in result.collection} == {"ok"}
    assert sum(item.rows for item in result.collection if item.source == "activations") == len(
        result.recording.activations
    )


def test_strong_pairs_are_found_and_every_activation_has_its_node(result: DemoResult) -> None:
    assert count_detections(result.pairs, 0.05) == (3, 3, 0, 1)
    assert result.snapshot.attribution["functions"]["logged"] == len(result.recording.activations)


def test_harmless_pair_is_not_flagged(result: DemoResult) -> None:
    harmless = most_harmless_pair(result.pairs, 0.05)
    assert harmless is not None
    assert harmless.measured is not None
    assert -0.05 < harmless.measured["low"] < harmless.measured["high"] < 0.05
    assert not harmless.interferes
    assert harmless.evidence.aggressor not in str(result.recommendation.affinity) or harmless.evidence.victim != (
        result.recommendation.function
    )


def test_intervals_have_90_percent_coverage(result: DemoResult) -> None:
    """The number of consistent pairs must reach the 1 % quantile of a binomial with p = 0.9."""
    inside, compared = count_consistent(result.pairs)
    assert compared == len(result.recording.measured)
    assert inside >= stats.binom.ppf(0.01, compared, 0.9)


def test_anti_affinity_names_the_strongest_aggressor(result: DemoResult) -> None:
    strongest = strongest_pair(result.pairs)
    assert strongest is not None
    recommendation = result.recommendation
    assert recommendation.function == strongest.evidence.victim
    terms = recommendation.affinity["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    namespace, action = strongest.evidence.aggressor.split("/")
    matched = [
        {e["key"]: e.get("values") for e in term["podAffinityTerm"]["labelSelector"]["matchExpressions"]}
        for term in terms
    ]
    assert any(
        action in (keys.get("openwhisk/action") or ()) and namespace in (keys.get("openwhisk/namespace") or ())
        for keys in matched
    )
    [sentence] = [
        reason.sentence
        for reason in recommendation.reasons
        if reason.evidence is not None
        and (reason.evidence.victim, reason.evidence.aggressor)
        == (strongest.evidence.victim, strongest.evidence.aggressor)
    ]
    assert strongest.evidence.victim in sentence
    assert strongest.evidence.aggressor in sentence
    assert f"by {100 * strongest.evidence.slowdown:+.0f} %" in sentence
    assert f"interval {100 * strongest.evidence.low:+.0f} % to {100 * strongest.evidence.high:+.0f} %" in sentence
    assert f"{strongest.evidence.effective_overlaps:.0f} runs side by side" in sentence


def test_only_functions_that_compute_have_a_dominant_resource(result: DemoResult) -> None:
    measured = {row["function"]: row for row in result.snapshot["functions"].to_pylist() if not row["node_type"]}
    expected = {
        "shop/transcode": "cpu",
        "shop/reports/aggregate": "cpu",
        "shop/notify": "none",
        "shop/lookup": "none",
    }
    assert {name: measured[name]["dominant"] for name in expected} == expected
    assert {row["disk"] for row in measured.values()} == {""}, "the recording has no disk series"


def test_the_rare_programs_get_the_classes_that_were_measured_afterwards() -> None:
    functions = first_day.predict_rare_functions()
    assert len(functions) == 8
    for profile, caused, suffered in functions:
        assert profile["class_source"] == "predicted"
        assert (profile["interference_class"] in ("sensitive", "both")) == (suffered > 0.05)
        if abs(caused - 0.05) > 0.03:
            assert (profile["interference_class"] in ("noisy", "both")) == (caused > 0.05)
    assert re.fullmatch(r"predicted from [\d.]+ cores? in 1 run", functions[0].profile["class_basis"])


@pytest.mark.extended
def test_results_follow_swapped_names(tmp_path_factory: pytest.TempPathFactory) -> None:
    result = _run(tmp_path_factory.mktemp("original"))
    swapped = _run(tmp_path_factory.mktemp("swapped"), _SWAP)
    other = {_SWAP[0]: _SWAP[1], _SWAP[1]: _SWAP[0]}
    before = {
        (
            other.get(item.evidence.victim, item.evidence.victim),
            other.get(item.evidence.aggressor, item.evidence.aggressor),
        ): item
        for item in result.pairs
    }
    after = {(item.evidence.victim, item.evidence.aggressor): item for item in swapped.pairs}
    assert set(before) == set(after)
    for pair, item in after.items():
        assert item.interferes == before[pair].interferes, pair
        assert item.evidence.effective_overlaps == pytest.approx(before[pair].evidence.effective_overlaps, rel=1e-9)
        if item.interferes:
            assert item.evidence.slowdown == pytest.approx(before[pair].evidence.slowdown, rel=0.02, abs=0.01), pair
    first, second = strongest_pair(result.pairs), strongest_pair(swapped.pairs)
    assert first is not None
    assert second is not None
    assert (second.evidence.victim, second.evidence.aggressor) == (
        other.get(first.evidence.victim, first.evidence.victim),
        other.get(first.evidence.aggressor, first.evidence.aggressor),
    )
    assert second.evidence.victim != first.evidence.victim
    assert swapped.recommendation.function == second.evidence.victim


def test_port_in_use_fails_before_any_output(capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        with pytest.raises(BadInput, match=f"serve.port: 127.0.0.1:{port} is in use by another program"):
            run.serve_demo(port=port)
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize("name", ["colocate.toml", "colocation.duckdb"])
def test_directory_of_a_real_installation_is_left_alone(name: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text("mine")
    with pytest.raises(BadInput, match="not written by the demo"):
        run.run_demo(directory=tmp_path)
    assert [file.read_text() for file in tmp_path.iterdir()] == ["mine"]
