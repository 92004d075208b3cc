"""The product names its modules only in ways that work in the wheel, where they are below ``colocation_advisor``."""

import ast
import re
import tomllib
from collections.abc import Iterator

import pytest

from pipeline.package_names import PACKAGES, ROOT_PACKAGE
from testbed.locations import REPOSITORY

NESTED = [package for package in PACKAGES if package != ROOT_PACKAGE]
MODULES = {
    ".".join(path.relative_to(REPOSITORY).with_suffix("").parts).removesuffix(".__init__")
    for package in NESTED
    for path in (REPOSITORY / package).rglob("*.py")
}
#: These take a module's name, so even a word such as "rules" is one there.
IMPORTERS = {"import_module", "__import__", "find_spec", "files", "get_data", "run_module", "start_child"}
#: All values of this table go through `qualify_module`.
QUALIFIED_TABLE = "_MODULE_BY_NAME"


def find_breaking_names(node: ast.AST) -> Iterator[str]:
    """Yield the names of modules below a node of the syntax tree that the wheel's build does not rewrite."""
    match node:
        case ast.Expr(ast.Constant()) | ast.Call(ast.Name("qualify_module")):  # A docstring, or the remedy.
            return
        case ast.Assign([ast.Name(name)]) if name == QUALIFIED_TABLE:
            return
        case ast.Import(aliases):
            yield from (alias.name for alias in aliases if alias.name.partition(".")[0] in NESTED)
        case ast.Call(ast.Name(name) | ast.Attribute(attr=name), [ast.Constant(text), *_]) if name in IMPORTERS:
            if text in NESTED:
                yield text
        case ast.JoinedStr([ast.Constant(text), *_]) if text.endswith(".") and text[:-1] in NESTED:
            yield text
        case ast.Constant(str(text)):
            names = re.findall(r"(?<![\w./])\w+\.\w+", text)
            yield from (name for name in names if name in MODULES)
    for child in ast.iter_child_nodes(node):
        yield from find_breaking_names(child)


@pytest.mark.parametrize(
    ("code", "breaks"),
    [
        ("import jobs.config", True),
        ("run(['python', '-m', 'jobs.scheduler.launcher'])", True),
        ("run('from pipeline.errors import BadInput')", True),
        ("app = 'rules.recommend:recommend'", True),
        ("resources.files('featurestore')", True),
        ("import_module(f'rules.plugins.{name}')", True),
        ("import_module(f'rules.{name}')", True),
        ("import_module(qualify_module('rules.recommend'))", False),
        ("from jobs.config import Settings", False),
        ("Resource('batch/v1', 'jobs')", False),
        ("Path('rules.yaml')", False),
    ],
)
def test_check_knows_what_breaks(code: str, breaks: bool) -> None:
    assert any(find_breaking_names(ast.parse(code))) == breaks


@pytest.mark.parametrize("package", PACKAGES)
def test_no_module_name_would_break(package: str) -> None:
    names = {
        (str(path.relative_to(REPOSITORY)), name)
        for path in (REPOSITORY / package).rglob("*.py")
        for name in find_breaking_names(ast.parse(path.read_bytes()))
    }
    assert not names, "use `from ... import`, or pass the string through qualify_module"


def test_build_has_every_package() -> None:
    targets = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]
    assert targets["wheel"]["hooks"]["custom"]["nested-packages"] == NESTED
    assert set(PACKAGES) <= set(targets["sdist"]["only-include"])
