"""A model that has lost all pairs is saved and reported, but not selected."""

import json

import pytest

from colocation_advisor.cli import main
from featurestore.store.engine.database import Store
from tests.support.functions.history import BEGIN_US


@pytest.mark.extended
def test_model_without_pairs_does_not_replace_one_with_pairs(tmp_path, capsys):
    store, config = Store(tmp_path / "h.duckdb"), tmp_path / "colocate.toml"
    config.write_text(f'[store]\npath = "{store.path}"\n', encoding="utf-8")
    history = tmp_path / "history.csv"
    rows = [
        f"a{n},guest/f{n % 2},{BEGIN_US // 1000 + 300 * n},{BEGIN_US // 1000 + 300 * n + 500 + n % 7},n1"
        for n in range(400)
    ]
    history.write_text("\n".join(["activation_id,function,start,end,node", *rows, ""]), encoding="utf-8")

    def run(*arguments):
        return main(["--config", str(config), *arguments]), capsys.readouterr()

    run("import", "activations", str(history), "--cluster", "c")
    (tmp_path / "profiles.csv").write_text("function,cpu_cores\nguest/f0,0.5\n", encoding="utf-8")
    run("import", "profiles", str(tmp_path / "profiles.csv"), "--cluster", "c")
    assert run("learn")[0] == 0
    before = json.loads(run("interference", "-o", "json")[1].out)
    store.write(lambda con: con.execute("DELETE FROM activations; DELETE FROM slices"))

    code, output = run("learn", "--full", "--cluster", "c")

    assert code == 3, output.err
    assert "no pairs" in output.err
    assert run("learn")[0] == 3
    assert before
    assert json.loads(run("interference", "-o", "json")[1].out) == before
