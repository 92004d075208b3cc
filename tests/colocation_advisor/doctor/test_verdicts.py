"""The doctor's verdict names the reason why something cannot be learned."""

from pathlib import Path

import pytest

from colocation_advisor.doctor.check_result import CheckResult, Verdict
from colocation_advisor.doctor.learnability import give_verdicts
from jobs.config import Settings


@pytest.mark.parametrize(
    ("check", "result", "cause"),
    [("reach", "failed", "could not be read"), ("namespace shop", "warning", "lists no activations")],
)
def test_unreachable_openwhisk_differs_from_an_empty_one(
    tmp_path: Path, check: str, result: Verdict, cause: str
) -> None:
    openwhisk = {"url": "https://openwhisk.example", "namespaces": [{"name": "shop", "key": "a:b"}]}
    settings = Settings.model_validate(
        {"store": {"path": tmp_path / "store.duckdb"}, "clusters": [{"name": "east", "openwhisk": openwhisk}]}
    )
    [verdict] = give_verdicts(settings, [CheckResult("east", "openwhisk", check, result, "")])
    assert f"OpenWhisk {cause}" in verdict.said
