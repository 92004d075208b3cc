"""Tests that all YAML loaders parse scalars as Kubernetes does and reject hostile input."""

from pathlib import Path
from typing import Any

import pytest

from jobs.hpa import input_files
from jobs.runtime import litestar_setup
from pipeline.errors import BadInput
from pipeline.objects import yaml_loader

#: Every entry point for YAML.
READERS = {
    "file": lambda source: yaml_loader.parse_documents(Path("f"), source)[0],
    "body": lambda source: litestar_setup.parse_object(source.encode()),
    "resource": lambda source: next(yaml_loader.parse_flattened_yaml(source, "f")),
}


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize(
    ("literal", "expected"),
    [
        ("1:30:00", "1:30:00"), ("-190:20:30", "-190:20:30"), ("1:2.5", "1:2.5"),
        ("1:" * 300 + "1.5", "1:" * 300 + "1.5"),
        ("12", 12), ("-3", -3), ("+1_000", 1000), ("0x1F", 31), ("0b101", 5), ("0o17", 15), ("017", 15), ("0", 0),
        ("1.5", 1.5), (".5", 0.5), ("-1.", -1.0), ("1.0e+3", 1000.0), ("-.inf", float("-inf")), ("1e3", 1000.0),
        ("1.5e3", 1500.0), ("-2E-1", -0.2), ("1_0.2_5", 10.25), ("08", 8.0), ("1e999", "1e999"),
        ("1e", "1e"), (".e3", ".e3"),
        ("1.2.3", "1.2.3"), ("1-2", "1-2"), ("+", "+"), (".", "."), ("1Gi", "1Gi"), ("500m", "500m"),
    ],
)  # fmt: skip
def test_parses_numbers_like_kubernetes(reader: str, literal: str, expected: Any) -> None:
    assert READERS[reader](f"a: {literal}") == {"a": expected}


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize(
    "value",
    ["!!int ''", "!!int 1:2", "!!int x", "!!float '1:1.5'", "!!float ''", "!!bool x", "!!timestamp x", "!!binary é"],
)
def test_rejects_value_that_contradicts_its_tag(reader: str, value: str) -> None:
    with pytest.raises(BadInput, match=r"^[^\n]+$"):
        READERS[reader](f"b: 1\na: {value}")


@pytest.mark.parametrize("value", ["!!int ''", "!!bool x", "!!float x", "!!timestamp x"])
def test_invalid_tag_error_names_manifest(tmp_path: Path, value: str) -> None:
    (tmp_path / "m.yaml").write_text(f"a: {value}")
    with pytest.raises(BadInput, match=rf"^{tmp_path}/m.yaml[^\n]*: not YAML or JSON: [^\n]+$"):
        input_files.read_manifests(tmp_path / "m.yaml")


@pytest.mark.parametrize("reader", ["file", "body"])
def test_limits_tag_directives(reader: str) -> None:
    few, many = ("".join(f"%TAG !e{n}! tag:x,{n}:\n" for n in range(count)) + "---\na: 1" for count in (100, 101))
    assert READERS[reader](few) == {"a": 1}
    with pytest.raises(BadInput, match=r"more than 100 %TAG directives$"):
        READERS[reader](many)


@pytest.mark.slow
def test_rejects_deep_nesting() -> None:
    with pytest.raises(BadInput, match=r"^f: [^\n]+$"):
        next(yaml_loader.parse_flattened_yaml("a: " + "[" * 5000, "f"))


def test_repairs_indentation_across_blank_lines() -> None:
    assert yaml_loader.repair_indentation("- name: x\n\n\n      kind: y") == "-     name: x\n\n\n      kind: y"
