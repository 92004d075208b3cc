"""Tests of the messages that explain which pods a trial can enrol."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from colocation_advisor.cli.main import main
from colocation_advisor.doctor.storage import check_files
from featurestore.records.trials import Trial
from interference.registry import snapshot_file
from jobs.config import Settings
from jobs.trial.eligibility import check_eligibility
from testbed.fakes.snapshots import snapshot
from tests.support.services.sample_snapshot import AGGRESSOR, VICTIM, make_sample_snapshot, placement_row

SEARCH, ENCODER = "shop/deployment/search", "batch/deployment/encoder"


@pytest.fixture(autouse=True)
def _empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def publish(*, age_h: int = 0, selectors: tuple[str, ...] = (SEARCH, ENCODER), **changes: Any) -> None:
    """Publish a model in which the encoder slows the search service from another namespace."""
    pair = {"cluster": "c1", "victim": SEARCH, "aggressor": ENCODER, "node_type": "", "status": "observed"}
    pair |= {"slowdown": 0.6, "probability": 0.99, "signal": "latency", **changes}
    selector = json.dumps({"matchLabels": {"app": "x"}})
    rows = {
        "pairs": [pair],
        "selectors": [{"cluster": "c1", "workload": name, "selector": selector} for name in selectors],
    }
    snapshot_file.write_snapshot(
        snapshot(datetime.now(UTC) - timedelta(hours=age_h), rows), Settings().store.snapshot
    )


def check(namespace: str, across: tuple[str, ...] = (), **advice: Any) -> tuple[tuple[str, ...], str]:
    now = datetime.now(UTC)
    settings = Settings.model_validate({"advice": {"across_namespaces": across, "mode": "prefer", **advice}})
    result = check_eligibility(settings, Trial(id="t", cluster="c1", namespace=namespace, started=now), now)
    return result.workloads, "\n".join(result.problems)


@pytest.mark.parametrize(
    ("namespace", "across", "workloads", "advice"),
    [
        ("shop", (), (), "add shop to the setting advice.across_namespaces"),
        ("shop", ("batch",), (), "add shop to"),
        ("shop", ("shop",), (SEARCH,), ""),
        ("", (), (), "add batch, shop to"),
        ("", ("shop", "batch"), (ENCODER, SEARCH), ""),
        ("shpo", ("shop",), (), "has victims: shop"),
        ("batch", ("batch",), (ENCODER,), "has victims: shop"),
    ],
)
def test_scope(namespace: str, across: tuple[str, ...], workloads: tuple[str, ...], advice: str) -> None:
    publish()
    eligible, problems = check(namespace, across)
    assert eligible == workloads
    assert advice in problems if advice else not problems


@pytest.mark.parametrize(
    ("changes", "advice"),
    [
        ({"probability": 0.8}, "colocate interference"),
        ({"slowdown": 0.01}, "colocate interference"),
        ({"status": "related"}, "colocate interference"),
        ({"age_h": 2}, "advice.stale_after"),
        ({"selectors": (SEARCH,)}, f"no term avoids {ENCODER}"),
    ],
)
def test_unusable_model(changes: dict[str, Any], advice: str) -> None:
    publish(**changes)
    eligible, problems = check("shop", ("shop",))
    assert not eligible and advice in problems


def test_no_term_avoids_a_service_that_gets_no_advice() -> None:
    publish()
    eligible, problems = check("shop", ("shop",), mode="observe")
    assert not eligible and "set the mode of batch to prefer" in problems
    assert check("shop", ("shop",), mode="observe", namespaces={"batch": "prefer"}) == ((SEARCH,), "")


def test_a_term_avoids_batch_work_in_any_mode() -> None:
    report = "batch/cronjob/report"
    publish(selectors=(SEARCH, report), aggressor=report)
    assert check("shop", ("shop",), mode="observe") == ((SEARCH,), "")


def test_a_service_with_known_usage_takes_part_without_a_pair() -> None:
    windows = {SEARCH: 3, "shop/deployment/new": 1, "shop/daemonset/agent": 288, ENCODER: 288}
    usage = [{"cluster": "c1", "workload": name, "windows": count} for name, count in windows.items()]
    snapshot_file.write_snapshot(snapshot(datetime.now(UTC), {"workload_cpu": usage}), Settings().store.snapshot)
    assert check("shop") == ((SEARCH,), "")
    assert not check("shop", scheduler_packs=True)[0]


def test_functions_belong_to_the_namespace_of_their_pods() -> None:
    pods = [placement_row("a", "n1", VICTIM), placement_row("b", "n1", AGGRESSOR)]
    snapshot_file.write_snapshot(make_sample_snapshot(placements=pods), Settings().store.snapshot)
    assert check("default") == ((AGGRESSOR, VICTIM), "")
    eligible, problems = check("guest")
    assert not eligible and "has victims: default" in problems


@pytest.mark.slow
def test_start_and_status_say_what_to_do(capsys: pytest.CaptureFixture[str]) -> None:
    Path("colocate.toml").write_text("[[clusters]]\nname = 'c1'\n")
    assert main(["trial", "start", "--namespace", "shop"]) == 0
    assert "colocate learn" in capsys.readouterr().err
    publish()
    assert main(["trial", "status"]) == 0
    assert "advice.across_namespaces" in capsys.readouterr().out
    [finding] = (finding for finding in check_files(Settings(), datetime.now(UTC)) if finding.source == "trial")
    assert "advice.across_namespaces" in finding.fix
    advice = "across_namespaces = ['shop']\nnamespaces = {batch = 'prefer'}"
    Path("colocate.toml").write_text(f"[[clusters]]\nname = 'c1'\n[advice]\n{advice}\n")
    assert main(["trial", "status"]) == 0
    assert SEARCH in capsys.readouterr().out
