"""Test ``colocate simulate`` on a real store with a hand-made history."""

import csv
import io
import json
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from jobs.cli.main import main
from jobs.config.settings import load_settings
from jobs.simulation.policy_registry import POLICIES
from jobs.simulation.run import run_simulation

BEGIN = datetime(2026, 1, 5, tzinfo=UTC)


def activations() -> str:
    """Return an hour of CSV. Each minute, a takes 2 s with b (10 s) and 1 s alone on n0, and c runs on n1."""
    out = io.StringIO()
    writer = csv.writer(out)
    writer.writerow(("activation_id", "function", "start", "end", "node", "node_type"))
    begin = int(BEGIN.timestamp() * 1000)
    runs = (("b", 5, 10, "n0"), ("a", 7, 2, "n0"), ("a", 20, 1, "n0"), ("c", 30, 1, "n1"))
    for minute in range(60):
        for number, (name, at, seconds, node) in enumerate(runs):
            start = begin + (minute * 60 + at) * 1000
            writer.writerow((f"{minute}-{number}", f"guest/{name}", start, start + seconds * 1000, node, "t"))
    return out.getvalue()


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    home = tmp_path_factory.mktemp("simulate")
    (home / "colocate.toml").write_text(f"[store]\npath = '{home / 'db'}'\nspool = '{home / 'spool'}'\n")
    (home / "runs.csv").write_text(activations())
    (home / "truth.csv").write_text("victim,aggressor,slowdown\nguest/a,guest/b,1.0\nguest/b,guest/a,\n")
    command = ["import", "activations", str(home / "runs.csv"), "--cluster", "hand"]
    assert main(["--config", str(home / "colocate.toml"), *command]) == 0
    return home


def simulate(home: Path, *arguments: str) -> int:
    return main(["--config", str(home / "colocate.toml"), "simulate", "--seeds", "2", *arguments])


def test_runs_without_options(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert simulate(home) == 0
    output = capsys.readouterr().out
    assert "as-happened" in output and "advised" in output
    assert "within noise" in output and "colocate trial" in output


def test_outcomes_with_true_slowdowns(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    policies = ("as-happened", "least-loaded", "predecessor", "advised", "oracle")
    options = [argument for name in policies for argument in ("--policy", name)]
    assert simulate(home, *options, "--truth", str(home / "truth.csv"), "-o", "json") == 0
    result = json.loads(capsys.readouterr().out)
    by_policy = {outcome["policy"]: outcome for outcome in result["outcomes"]}
    assert list(by_policy) == list(policies)
    # As recorded, one of four activations takes twice as long, so the mean is 5 / 4. When separated, it is 1.
    assert by_policy["as-happened"]["mean"] == pytest.approx(1.25, abs=1e-6)
    assert by_policy["as-happened"]["slowed"] == pytest.approx(0.25)
    for name in ("predecessor", "oracle"):
        assert by_policy[name]["mean"] == pytest.approx(1.0, abs=1e-6)
        assert by_policy[name]["pending"] == 0
    assert {(outcome["pods"], outcome["unserved"]) for outcome in by_policy.values()} == {(3, 0)}
    assert {outcome["runs"] for outcome in by_policy.values()} == {by_policy["oracle"]["runs"]}
    differences = {(row["policy"], row["statistic"]): row for row in result["comparisons"]}
    assert differences["as-happened", "mean"]["difference"] == pytest.approx(-0.25, abs=1e-6)
    assert differences["as-happened", "mean"]["verdict"] == "faster"
    assert differences["predecessor", "p95"]["verdict"] == "within_noise"
    half = (BEGIN + timedelta(minutes=30)).replace(tzinfo=UTC)
    assert abs(datetime.fromisoformat(result["split"]) - half) < timedelta(minutes=1)


def test_window_ends_after_the_last_activation(home: Path) -> None:
    """The command runs three days later. The last activation starts 30 seconds before the end of the hour."""
    result = run_simulation(
        load_settings(home / "colocate.toml"), "hand", now=BEGIN + timedelta(days=3), policies=("as-happened",)
    )
    assert result.until == BEGIN + timedelta(minutes=59, seconds=31)
    assert abs(result.split - (BEGIN + timedelta(minutes=29, seconds=48))) < timedelta(seconds=1)


def test_csv_output_with_an_explicit_window(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    window = ("--since", "2026-01-05T00:00:00Z", "--split", "2026-01-05T00:40:00Z", "--until", "2026-01-05T00:50:00Z")
    truth = ("--truth", str(home / "truth.csv"))
    assert simulate(home, "--policy", "as-happened", *window, *truth, "-o", "csv") == 0
    [row] = csv.DictReader(io.StringIO(capsys.readouterr().out))
    assert (row["policy"], row["runs"], row["cluster"]) == ("as-happened", "40", "hand")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--seeds", "0"), "--seeds"),
        (("--policy", "best"), "--policy: unknown policy 'best'; choose from as-happened, least-loaded"),
        (("--policy", "informed"), "--policy: 'informed' needs the true slowdowns (--truth FILE)"),
        (("--policy", "oracle"), "--policy: 'oracle' needs the true slowdowns (--truth FILE)"),
        (("--since", "yesterday"), "--since: 'yesterday' is not an RFC 3339 time"),
        (("--since", "0001-01-01T00:00:00+01:00"), "--since: '0001-01-01T00:00:00+01:00' is not an RFC 3339 time"),
        (
            ("--since", "2026-01-01T00:00"),
            "--since: '2026-01-01T00:00' is not an RFC 3339 time with a time zone, such as",
        ),
        (("--since", "2026-01-07"), "--since: 2026-01-07 00:00 UTC is not before the end of the window"),
        (("--split", "2026-01-04"), "--split: 2026-01-04 00:00 UTC is outside the simulated period"),
        (
            ("--until", "2026-01-05T00:00:00"),
            "--until: '2026-01-05T00:00:00' is not an RFC 3339 time with a time zone",
        ),
        (("--split", "2027-01-01T00:00:00Z"), "--split: 2027-01-01 00:00 UTC is outside the simulated period"),
        (("--cluster", "other"), "--cluster: no cluster 'other'; choose one of hand"),
        (("--truth", "runs.csv"), "missing column victim"),
        (("--truth", "strange.csv"), "none of its pairs with a slowdown ran"),
        (("--since", "2026-01-07T00:00:00Z"), "is not before the end of the window"),
    ],
)
def test_bad_input_is_one_line(
    home: Path, capsys: pytest.CaptureFixture[str], arguments: tuple[str, str], message: str
) -> None:
    (home / "strange.csv").write_text("victim,aggressor,slowdown\nx/y,x/z,0.5\n")
    option, value = arguments
    argument = str(home / value) if option == "--truth" else value
    assert simulate(home, option, argument) == 2
    error = capsys.readouterr().err
    assert message in error
    assert error.count("\n") == 1


def test_missing_store_is_an_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "colocate.toml").write_text(f"[store]\npath = '{tmp_path / 'db'}'\n")
    assert simulate(tmp_path) == 2
    assert "no such file" in capsys.readouterr().err


def test_every_policy_is_documented() -> None:
    text = (Path(__file__).parents[3] / "docs/how-to/simulate.md").read_text()
    assert [name for name in POLICIES if f"\n| `{name}` |" not in text] == []
