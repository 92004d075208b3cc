"""Follow docs/tutorials/own-model.md as written."""

import csv
import re
import shlex
from pathlib import Path

import pytest

from colocation_advisor import FeatureStore
from colocation_advisor.cli.main import main
from tests.support.documented_commands import ROOT

pytestmark = pytest.mark.slow


@pytest.mark.extended
def test_each_step_prints_what_the_tutorial_shows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MPLBACKEND", "agg")
    text = (ROOT / "docs/tutorials/own-model.md").read_text()
    session: dict[str, object] = {}
    for language, code, expected in re.findall(
        r"```(sh|python)\n(.*?)```\n(?:\n```text\n(.*?)```)?", text, re.DOTALL
    ):
        commands = map(shlex.split, code.splitlines()) if language == "sh" else [["python", code]]
        for program, *arguments in commands:
            if program == "python":
                exec(arguments[-1], session)
            else:
                assert main(arguments) == 0, arguments
        output = " ".join(capsys.readouterr().out.split())
        for part in expected.split("..."):
            assert " ".join(part.split()) in output

    assert (tmp_path / "confusion.png").stat().st_size
    store = FeatureStore()
    sources = store.read("profiles")["class_source"].value_counts()
    assert sources["measured"] == 30
    assert sources["imported"] == len((tmp_path / "classes.csv").read_text().splitlines()) - 1
    scores = store.read("classifier_scores").set_index("interference_class")
    assert scores.filter(like="predicted_").sum(axis=1).to_dict() == {
        "both": 0,
        "neutral": 10,
        "noisy": 10,
        "sensitive": 10,
    }
    assert scores["baseline_precision"].max() == pytest.approx(1 / 3)
    history = store.read("profile_history").query("workload == 'generated/encoder-20'")
    assert list(history["class_source"] == "imported") == [False, True]

    pod = (tmp_path / "pod.yaml").read_text()
    (tmp_path / "known.yaml").write_text(re.sub(r"(openwhisk/action: )[\w-]+", r"\1api-00", pod))

    def read_scores(manifest: str) -> dict[str, float]:
        capsys.readouterr()
        assert main(["recommend", "-f", manifest, "-o", "csv"]) == 0
        return {row["node"]: float(row["score"]) for row in csv.DictReader(capsys.readouterr().out.splitlines())}

    with_class = {manifest: read_scores(manifest)["node-1"] for manifest in ("pod.yaml", "known.yaml")}
    (tmp_path / "more.csv").write_text("function,interference_class\ngenerated/encoder-20,unknown\ntypo,noisy\n")
    assert main(["import", "profiles", "more.csv", "--cluster", "generated"]) == 0
    assert main(["learn"]) == 0
    assert "such as typo" in " ".join("".join(capsys.readouterr()).split())
    profiles = store.read("profiles").set_index("workload")
    assert profiles.loc["generated/encoder-20", "class_source"] != "imported"
    assert "typo" not in profiles.index
    for manifest, score in with_class.items():
        assert read_scores(manifest)["node-1"] > score + 0.1, "the imported class had lowered the score"
