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
        ("2026-01-05", "2026-01-05"), ("=", "="), ("1e", "1e"), (".e3", ".e3"),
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


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize("start", ["a: ", '{"a": '], ids=["YAML", "JSON"])
def test_limits_nesting(reader: str, start: str) -> None:
    def nest(levels: int) -> str:
        return start + "[" * (levels - 1) + "]" * (levels - 1) + "}" * start.count("{")

    assert list(READERS[reader](nest(100))) == ["a"]
    for levels in (101, 200_000):
        with pytest.raises(BadInput, match=r"nested more than 100 levels deep$|maximum nesting depth$"):
            READERS[reader](nest(levels))


@pytest.mark.parametrize("reader", READERS)
def test_letter_case_of_built_in_kinds_does_not_matter(reader: str) -> None:
    document = READERS[reader]("kind: list\nitems: [{kind: CRONJOB}, {kind: JOB, apiVersion: example.com/v1}]")
    assert [each["kind"] for each in (document, *document["items"])] == ["List", "CronJob", "JOB"]


@pytest.mark.parametrize("reader", READERS)
def test_expands_anchors_and_merge_keys(reader: str) -> None:
    document = READERS[reader]("a: &small {cpu: 1, memory: 2}\nb: *small\nc: {<<: *small, cpu: 3}")
    assert (document["b"], document["c"]) == ({"cpu": 1, "memory": 2}, {"cpu": 3, "memory": 2})


@pytest.mark.parametrize("reader", [*READERS, "manifest"])
@pytest.mark.parametrize(
    ("first", "template", "lines", "problem"),
    [
        ("[1]", "[" + "*,  " * 10 + "]", 7, "more than 1,000,000 values"),
        ("{x: 1}", "{<<: [" + "*, " * 10 + "]}", 7, "more than 1,000,000 values"),
        ("x" * 200_000, "[" + "*, " * 10 + "]", 4, "more than 1,000,000 values"),
        ("[1]", "[*]", 101, "more than 100 levels"),
    ],
    ids=["lists", "merge keys", "long string", "depth"],
)
def test_limits_aliases(tmp_path: Path, reader: str, first: str, template: str, lines: int, problem: str) -> None:
    text = f"a0: &a0 {first}\n"
    text += "".join(f"a{n}: &a{n} {template.replace('*', f'*a{n - 1}')}\n" for n in range(1, lines))
    (tmp_path / "m.yaml").write_text(text)
    with pytest.raises(BadInput, match=rf", line \d+: .*{problem}"):
        READERS.get(reader, lambda _: input_files.read_manifests(tmp_path / "m.yaml"))(text)
