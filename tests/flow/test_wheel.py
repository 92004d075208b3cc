"""Test the built wheel in a new virtual environment outside the checkout."""

import json
import os
import shutil
import subprocess
import sys
import venv
import zipfile
from importlib import metadata
from importlib.metadata import Distribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from pipeline.version import PACKAGES
from tests.support.fake_cluster import fake_cluster
from tests.support.renderers import find_program

pytestmark = pytest.mark.wheel


def run(*command: str | Path, cwd: Path, code: int = 0) -> str:
    """Run a command without this environment's variables, and return its output."""
    prefixes = ("PYTHON", "VIRTUAL_ENV", "COLOCATE")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(prefixes)}
    result = subprocess.run([str(part) for part in command], cwd=cwd, env=environment, capture_output=True, text=True)
    assert result.returncode == code, f"{command}: {result.returncode}\n{result.stdout}\n{result.stderr}"
    return result.stdout


@pytest.fixture(scope="module")
def wheel(repository: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("wheel")
    run(sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", out, repository, cwd=out)
    [built] = out.glob("*.whl")
    return built


def collect_dependencies(distribution: str, dependencies: dict[str, Distribution]) -> None:
    """Add a distribution's transitive dependencies, without extras, to `dependencies`."""
    for line in metadata.distribution(distribution).requires or ():
        requirement = Requirement(line)
        name = canonicalize_name(requirement.name)
        if name not in dependencies and (requirement.marker is None or requirement.marker.evaluate({"extra": ""})):
            dependencies[name] = metadata.distribution(name)
            assert requirement.specifier.contains(dependencies[name].version, prereleases=True), line
            collect_dependencies(name, dependencies)


@pytest.fixture(scope="module")
def installed(repository: Path, wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Install the wheel in a new environment and return its scripts directory.

    Only the declared dependencies are linked from the current environment, so an undeclared one is missing and
    nothing is downloaded.
    """
    home = tmp_path_factory.mktemp("fresh")
    venv.create(home / "env", with_pip=True)
    scripts = home / "env" / "bin"
    [packages] = (home / "env" / "lib").glob("*/site-packages")
    dependencies: dict[str, Distribution] = {}
    collect_dependencies("colocation-advisor", dependencies)
    for distribution in dependencies.values():
        for file in distribution.files or ():
            top = file.parts[0]
            if top != ".." and not (packages / top).exists():
                (packages / top).symlink_to(distribution.locate_file(top))
    run(scripts / "python", "-m", "pip", "install", "--quiet", "--no-deps", "--no-index", wheel, cwd=home)
    run(scripts / "python", "-m", "pip", "check", cwd=home)
    copy_jit_cache(repository, packages)
    return scripts


def copy_jit_cache(checkout: Path, packages: Path) -> None:
    """Copy Numba's cache for unchanged source files, which it identifies by size and modification time."""
    for index in checkout.glob("[fi]*/**/__pycache__/*.nbi"):
        source = index.parent.with_name(f"{index.name.partition('.')[0]}.py")
        installed_source = packages / source.relative_to(checkout)
        if installed_source.exists() and installed_source.read_bytes() == source.read_bytes():
            os.utime(installed_source, ns=(source.stat().st_atime_ns, source.stat().st_mtime_ns))
            cache = packages / index.parent.relative_to(checkout)
            cache.mkdir(exist_ok=True)
            for file in index.parent.glob(f"{index.stem}*.nb?"):
                shutil.copy2(file, cache)


def test_wheel_contains_only_the_packages_and_their_data(wheel: Path) -> None:
    names = zipfile.ZipFile(wheel).namelist()
    assert {name.split("/")[0] for name in names if ".dist-info/" not in name} == set(PACKAGES)
    assert any(name.startswith("featurestore/schema/") and name.endswith(".sql") for name in names)
    assert any(name.startswith("colocation_advisor/demo/recording/") for name in names)
    assert {"colocation_advisor/server/ui/static/index.html", "colocation_advisor/server/ui/static/page.css"} <= set(
        names
    )


def test_no_other_distribution_ships_our_packages(installed: Path, tmp_path: Path) -> None:
    program = (
        "import importlib.metadata as m, json;"
        f"d = m.packages_distributions(); print(json.dumps({{p: sorted(set(d[p])) for p in {PACKAGES!r}}}))"
    )
    assert json.loads(run(installed / "python", "-c", program, cwd=tmp_path)) == {
        package: ["colocation-advisor"] for package in PACKAGES
    }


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


@pytest.mark.slow
def test_collects_learns_and_reads_features(installed: Path, tmp_path: Path) -> None:
    with fake_cluster(tmp_path, records=300):
        run(installed / "colocate", "collect", cwd=tmp_path)
    run(installed / "colocate", "learn", cwd=tmp_path)
    script = "import colocation_advisor as c; print(len(c.FeatureStore().read('activation_features')))"
    assert run(installed / "python", "-c", script, cwd=tmp_path) == "300\n"


@pytest.mark.slow
def test_examples_of_the_python_api_run(installed: Path, wheel: Path, tmp_path: Path) -> None:
    script = """if True:
        import doctest, colocation_advisor as api
        runner = doctest.DocTestRunner()
        classes = ("NoisyNeighbourModel", "FunctionInterferenceModel", "FeatureStore")
        for name in ("scan", "analyze", "recommend", *classes):
            example = doctest.DocTestParser().get_doctest(getattr(api, name).__doc__, {}, name, None, None)
            assert runner.run(example).attempted
        raise SystemExit(runner.failures)
    """
    run(installed / "python", "-c", script, cwd=tmp_path)
    assert "colocation_advisor/py.typed" in zipfile.ZipFile(wheel).namelist()
