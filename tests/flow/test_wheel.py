"""Test the wheel in a new environment, in a project with its own ``jobs``, ``pipeline`` and ``rules``."""

import re
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from colocation_advisor import FunctionInterferenceModel, InterferenceClassifier, NoisyNeighbourModel
from pipeline.package_names import PACKAGES
from testbed.fakes.fake_cluster import fake_cluster
from testbed.programs import ports
from testbed.programs.processes import terminating
from testbed.programs.prometheus import needs_prometheus
from testbed.programs.renderers import find_program
from testbed.programs.waiting import wait_until
from tests.flow import test_examples as examples
from tests.flow import test_pipeline_tutorial as pipeline_tutorial
from tests.flow.test_serve_and_collect import metric, up
from tests.support.wheels import (
    LAYOUTS,
    OWN_PACKAGES,
    activate,
    build_wheel,
    install_wheel,
    link_distributions,
    run,
    write_project,
)

pytestmark = [pytest.mark.wheel, pytest.mark.slow]

#: The tutorials take minutes. The imports and the server's child processes are tested in every layout.
in_one_layout = pytest.mark.parametrize("project", list(LAYOUTS)[:1], indirect=True, scope="module")


@pytest.fixture(scope="module")
def wheel(repository: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(repository, tmp_path_factory.mktemp("wheel"))


@pytest.fixture(scope="module")
def installed(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The scripts directory of an activated environment with the wheel."""
    scripts = install_wheel(wheel, tmp_path_factory.mktemp("environment"))
    with pytest.MonkeyPatch.context() as patch:
        activate(scripts, patch)
        patch.setenv("COLUMNS", "200")
        yield scripts


@pytest.fixture(scope="module", params=LAYOUTS)
def project(
    request: pytest.FixtureRequest, installed: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Path]:
    """A user's project, which comes first in the import path of every child process."""
    directory = write_project(tmp_path_factory.mktemp("project"), request.param)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(directory))
        yield directory


def list_files(wheel: Path) -> dict[str, int]:
    """Return the checksum of each file that the wheel installs, by name."""
    with zipfile.ZipFile(wheel) as archive:
        return {file.filename: file.CRC for file in archive.infolist() if ".dist-info/" not in file.filename}


def test_wheel_has_one_top_level_name_with_all_packages_and_their_data(wheel: Path, repository: Path) -> None:
    names = set(list_files(wheel))
    assert {name.split("/")[0] for name in names} == {"colocation_advisor"}
    assert not any("__pycache__" in name for name in names)
    sources = {
        f"colocation_advisor/{path.relative_to(repository).as_posix().removeprefix('colocation_advisor/')}"
        for package in PACKAGES
        for path in (repository / package).rglob("*")
        if path.suffix in (".py", ".sql", ".gz", ".html", ".css", ".typed")
    }
    assert sources <= names


@pytest.mark.extended
def test_source_distribution_gives_the_same_wheel(wheel: Path, repository: Path, tmp_path: Path) -> None:
    run(sys.executable, "-m", "build", "--sdist", "--outdir", tmp_path, repository, cwd=tmp_path)
    [archive] = tmp_path.glob("*.tar.gz")
    assert list_files(build_wheel(archive, tmp_path)) == list_files(wheel)


@pytest.mark.extended
@pytest.mark.external("git")
def test_git_url_gives_the_same_wheel(wheel: Path, repository: Path, tmp_path: Path) -> None:
    git = ("git", "--git-dir", tmp_path / "clone.git", "-c", "user.name=test", "-c", "user.email=test@example.org")
    run(*git, "init", "--bare", cwd=tmp_path)
    run(*git, "--work-tree", repository, "add", "--", ".", ":!tests", cwd=repository)
    run(*git, "--work-tree", repository, "commit", "--message", "Test", cwd=repository)
    assert list_files(build_wheel(f"git+{(tmp_path / 'clone.git').as_uri()}", tmp_path)) == list_files(wheel)


@pytest.mark.extended
def test_every_module_is_imported_next_to_the_users_own(project: Path) -> None:
    script = f"""if True:
        import importlib, pkgutil, colocation_advisor
        for module in pkgutil.walk_packages(colocation_advisor.__path__, "colocation_advisor."):
            if not module.name.endswith("__main__"):
                importlib.import_module(module.name)
        from colocation_advisor import *
        print(*(importlib.import_module(name + ".etl").OWNER for name in {OWN_PACKAGES}))
    """
    assert run("python", "-c", script, cwd=project) == "user user user\n"


@pytest.fixture(scope="module")
def demo(project: Path) -> Path:
    """The store that the demo leaves."""
    assert "shop/transcode" in run("colocate", "demo", "--directory", "demo", cwd=project)
    return project / "demo"


@pytest.mark.extended
@in_one_layout
def test_first_tutorial(demo: Path, repository: Path, tmp_path: Path) -> None:
    shutil.copytree(demo, tmp_path / "demo")
    first, *commands = examples.list_offline_commands(repository / "docs/tutorial.md")
    assert first == f"{examples.DEMO} demo"
    assert "shop/thumbnail" in run("sh", "-ec", "\n".join(commands), cwd=tmp_path)


@pytest.mark.extended
@needs_prometheus
@in_one_layout
def test_pipeline_tutorial(project: Path, installed: Path, tmp_path: Path, monkeypatch, capfd) -> None:
    monkeypatch.setattr(sys, "executable", str(installed / "python"))
    monkeypatch.setattr(pipeline_tutorial, "main", lambda arguments: subprocess.call(["colocate", *arguments]))
    pipeline_tutorial.test_each_step_prints_what_the_tutorial_shows(tmp_path, monkeypatch, capfd)


@pytest.mark.extended
@in_one_layout
def test_tutorial_on_your_own_model(project: Path, installed: Path, repository: Path, tmp_path: Path) -> None:
    link_distributions(installed, "matplotlib", with_itself=True)
    text = (repository / "docs/tutorials/own-model.md").read_text()
    script = ["import subprocess, matplotlib", "matplotlib.use('agg')"]
    for language, code in re.findall(r"```(sh|python)\n(.*?)```", text, re.DOTALL):
        script.append(code if language == "python" else f"subprocess.run(['sh', '-ec', {code!r}], check=True)")
    output = " ".join(run("python", "-u", "-c", "\n".join(script), cwd=tmp_path).split())
    for expected in re.findall(r"```text\n(.*?)```", text, re.DOTALL):
        for part in expected.split("..."):
            assert " ".join(part.split()) in output


@pytest.mark.extended
@pytest.mark.parametrize("name", examples.EXPECTED)
@in_one_layout
def test_example(name: str, demo: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    examples.copy_examples(tmp_path, demo)
    examples.test_example_shows_its_result_and_leaves_nothing_behind(name, tmp_path, monkeypatch)


@pytest.mark.extended
def test_server_runs_its_scheduled_jobs(project: Path, tmp_path: Path) -> None:
    port = ports.free_port()

    def has_succeeded(task: str) -> bool:
        assert server.poll() is None
        return up(port) and bool(metric(port, "colocation_job_runs_total", task=task, outcome="ok"))

    with (
        fake_cluster(tmp_path, records=300, extra=f"[serve]\nport = {port}\n"),
        terminating(server := subprocess.Popen(["colocate", "serve"], cwd=tmp_path)),
    ):
        wait_until(lambda: all(map(has_succeeded, ("nodes", "usage", "activations", "learn"))), 300)
        assert httpx.get(f"http://127.0.0.1:{port}/", trust_env=False).is_success
    script = "import colocation_advisor as c; print(len(c.FeatureStore().read('activation_features')))"
    assert run("python", "-c", script, cwd=tmp_path) == "300\n"


#: Prints the classes of the estimators in a pickle, and checks that they still give their stored results.
CHECK_PICKLE = """if True:
    import pickle, sys, numpy
    for model, rows, expected in pickle.load(open(sys.argv[1], "rb")):
        predict = getattr(model, "predict_proba", model.predict)
        numpy.testing.assert_allclose(predict(rows), expected)
        print(type(model[-1] if hasattr(model, "steps") else model))
"""


@pytest.mark.extended
@pytest.mark.parametrize("name", ["estimators.pickle", "estimators.joblib"])
def test_converted_pickles_give_their_results_in_the_wheel_and_the_checkout(
    name: str, installed: Path, repository: Path, own_inputs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTHONPATH", raising=False)  # The project's packages would hide the checkout's.
    old = own_inputs / "pickles_8c8bcb6c" / name
    expected = [InterferenceClassifier, InterferenceClassifier, NoisyNeighbourModel, FunctionInterferenceModel]
    pythons = (installed / "python", sys.executable)
    for number, (writer, reader) in enumerate((pythons, pythons[::-1])):
        run(writer, repository / "tools/convert_pickle.py", old, f"{number}.pickle", cwd=tmp_path)
        classes = run(reader, "-c", CHECK_PICKLE, f"{number}.pickle", cwd=tmp_path).splitlines()
        assert classes == [f"<class 'colocation_advisor.{model.__name__}'>" for model in expected]


def test_invalid_setting_prints_one_line(installed: Path, tmp_path: Path) -> None:
    (tmp_path / "colocate.toml").write_text('[store]\npaht = "x"\n')
    result = subprocess.run([installed / "colocate", "nodes"], cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 2
    assert result.stderr.count("\n") == 1
    assert "colocate.toml" in result.stderr
    assert "store.paht" in result.stderr


def read_files(directory: Path) -> dict[Path, bytes]:
    return {path.relative_to(directory): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def test_exported_setup_equals_its_sources_and_renders(installed: Path, repository: Path, tmp_path: Path) -> None:
    run(installed / "colocate", "export", "setup", "new/setup", cwd=tmp_path)
    setup = tmp_path / "new/setup"
    assert read_files(setup / "chart") == read_files(repository / "deploy/chart")
    assert read_files(setup / "grafana") == read_files(repository / "dashboards/grafana")
    assert (setup / "prometheus/rules.yaml").read_text() == (
        repository / "dashboards/prometheus/rules.yaml"
    ).read_text()
    run(installed / "colocate", "export", "setup", setup, cwd=tmp_path, code=2)
    manifests = run(
        find_program("helm"), "template", "x", "chart", "--include-crds", "--kube-version=1.33", cwd=setup
    )
    assert "kind: CustomResourceDefinition" in manifests
    assert "kind: StatefulSet" in manifests


@pytest.mark.extended
def test_examples_of_the_python_api_run(installed: Path, tmp_path: Path) -> None:
    script = """if True:
        import doctest, colocation_advisor as api
        runner = doctest.DocTestRunner()
        classes = ("NoisyNeighbourModel", "FunctionInterferenceModel", "InterferenceClassifier", "FeatureStore")
        for name in ("scan", "analyze", "recommend", *classes):
            example = doctest.DocTestParser().get_doctest(getattr(api, name).__doc__, {}, name, None, None)
            assert runner.run(example).attempted
        raise SystemExit(runner.failures)
    """
    run(installed / "python", "-c", script, cwd=tmp_path)
