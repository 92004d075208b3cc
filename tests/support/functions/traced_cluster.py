"""Run commands against the store of one cluster, ``c``, whose functions are traced."""

import io
import json
from contextlib import chdir, redirect_stderr, redirect_stdout
from pathlib import Path

from colocation_advisor.cli.main import main
from featurestore.store.engine.database import Store
from tests.support.functions.traces import write_runs


class TracedCluster:
    def __init__(self, home: Path, *, is_complete: bool = True) -> None:
        self.home = home
        self.store = Store(home / "history.duckdb")
        settings = '[store]\npath = "history.duckdb"\n[advice]\nmode = "prefer"\nacross_namespaces = ["*"]\n'
        settings += '[[clusters]]\nname = "c"\ntraces.complete = true\n' * is_complete
        (home / "colocate.toml").write_text(settings)

    def run(self, *arguments: str, with_warnings: bool = True) -> str:
        """Return the output of a command that must succeed, on one line."""
        output, warnings = io.StringIO(), io.StringIO()
        with chdir(self.home), redirect_stdout(output), redirect_stderr(warnings):
            code = main(list(arguments))
        assert code == 0, output.getvalue() + warnings.getvalue()
        return " ".join((output.getvalue() + warnings.getvalue() * with_warnings).split())

    def read_json(self, *arguments: str):
        return json.loads(self.run(*arguments, "-o", "json", with_warnings=False))

    def query(self, sql: str) -> list[tuple]:
        return sorted(tuple(row.values()) for row in self.read_json("sql", sql))

    def read_findings(self):
        return self.read_json("findings")

    def import_text(self, kind: str, text: str) -> None:
        (self.home / "input").write_text(text)
        self.run("import", kind, "input", "--cluster", "c")

    def import_runs(self, *arguments, **options) -> None:
        """Import the result of `write_runs`."""
        self.run(
            "import", "activations", str(write_runs(self.home / "traces", *arguments, **options)), "--cluster", "c"
        )
