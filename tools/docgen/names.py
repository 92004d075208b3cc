"""List the names that users' programs rely on, and find those that disappeared without an upgrade step.

Names are grouped by their owner, such as ``options of scan`` or ``fields of finding``. `RECORD` holds the names as of
the last ``make docs``, which adds the new ones and drops only those that have a step.
"""

import inspect
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, get_args

import typer
import yaml

import colocation_advisor
from colocation_advisor.cli.help_examples import walk_commands
from colocation_advisor.cli.help_layout import describe_parameter
from colocation_advisor.cli.main import create_app
from colocation_advisor.server.ui.routes import PAGES
from featurestore.records.findings import Finding
from featurestore.store.engine.database import Store
from jobs.history.sql_access import open_query
from pipeline import schemas
from tools.docgen import commands, http_api, metrics, settings

ROOT = Path(__file__).resolve().parents[2]
RECORD = Path(__file__).with_name("documented_names.txt")
STEPS_HEADING = "### Upgrade steps"

#: The names of each group.
Names = Mapping[str, set[str]]
_Groups = Iterator[tuple[str, Iterable[str]]]

#: Helm values that hold Kubernetes' own fields, which are not ours to keep.
_KUBERNETES_VALUES = ("resources", "podSecurityContext", "securityContext", "affinity", "annotations", "labels")


def list_names() -> Names:
    """Return the names that the code offers now."""
    names = defaultdict[str, set[str]](set)
    for source in (_list_commands, _list_routes, _list_metrics, _list_configuration, _list_tables, _list_python):
        for group, members in source():
            names[group].update(members)
    return {group: members for group, members in names.items() if members}


def read_record() -> Names:
    """Return the recorded names."""
    lines = (line.split("\t") for line in RECORD.read_text(encoding="utf-8").splitlines())
    return {group: set(members) for group, *members in lines}


def find_unannounced(recorded: Names, current: Names, changelog: str) -> Names:
    """Return the recorded names that are gone, and that no upgrade step of the changelog mentions.

    A step is a list item under `STEPS_HEADING` or its subheadings. It must have the name in backticks, and the owner
    in any letter case. If the owner is gone too, it is enough to name the owner.
    """
    sections = re.findall(rf"^{STEPS_HEADING}\n(.*?)(?=^#{{1,3}} |\Z)", changelog, re.MULTILINE | re.DOTALL)
    steps = [step for section in sections for step in re.split(r"^(?:- |#.*)", section, flags=re.MULTILINE)[1:]]
    remaining_owners = {group.partition(" of ")[2] for group in current}
    unannounced = {}
    for group, members in recorded.items():
        owner = group.partition(" of ")[2]
        about_owner = [step for step in steps if re.search(rf"(?i)(?<!\w){re.escape(owner)}(?!\w)", step)]
        if owner and about_owner and owner not in remaining_owners:
            continue
        gone = members - current.get(group, set())
        if lost := {name for name in gone if not any(f"`{name}`" in step for step in about_owner)}:
            unannounced[group] = lost
    return unannounced


def update_record() -> None:
    """Record the current names, and keep those that still lack their upgrade step."""
    current = list_names()
    lost = find_unannounced(read_record(), current, (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"))
    lines = (
        "\t".join([group, *sorted(current.get(group, set()) | lost.get(group, set()))]) + "\n"
        for group in sorted({*current, *lost})
    )
    RECORD.write_text("".join(lines), encoding="utf-8")


def _list_commands() -> _Groups:
    root = typer.main.get_command(create_app())
    for name, command in [("colocate", root), *walk_commands(root)]:
        yield "commands", [name]
        for parameter in command.params:
            if described := describe_parameter(parameter, typer.Context(command)):
                syntax = described[0]
                yield f"options of {name}", re.findall(r"(?<!\S)--?\w[\w-]*", syntax)
                if "|" in syntax:
                    yield f"{parameter.opts[0]} values of {name}", syntax.split()[-1].split("|")
    for name, outputs in commands.OUTPUT_FIELDS.items():
        for option, fields in outputs.items():
            if not isinstance(fields, str):
                yield f"{option} output of {name}".lstrip(), fields


def _list_routes() -> _Groups:
    document = http_api.read_openapi()
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            yield f"methods of {path}", [method.upper()]
            parameters = operation.get("parameters", ())
            yield f"parameters of {path}", (item["name"] for item in parameters if item["in"] == "query")
            if body := operation.get("requestBody"):
                forms = http_api.name_type(body["content"]["application/json"]["schema"]).replace("`", "")
                yield f"{method.upper()} bodies of {path}", forms.replace("an object", "object").split(" or ")
    of_every_finding = set.intersection(*(set(cause.__struct_fields__) for cause in get_args(Finding)))
    for name, schema in document["components"]["schemas"].items():
        fields = set(schema.get("properties", ()))
        if fields >= of_every_finding:  # Each cause has its own schema.
            yield "fields of finding", of_every_finding
            fields -= of_every_finding
        yield f"fields of {name}", fields
        yield f"values of {name}", _list_enum(schema)
        for field, definition in schema.get("properties", {}).items():
            yield f"{field} values of {name}", _list_enum(definition)
    yield "pages", (f"/ui/{page}" for page in PAGES)


def _list_enum(schema: Mapping[str, Any]) -> Iterator[str]:
    for alternative in (schema, *schema.get("oneOf", ()), *schema.get("anyOf", ())):
        yield from (str(value) for value in alternative.get("enum", ()) if value)


def _list_metrics() -> _Groups:
    for family in (*metrics.families(), *metrics.operator_families()):
        yield f"series of {metrics.name(family)}", [family.type, *getattr(family, "_labelnames", ())]


def _list_configuration() -> _Groups:
    yield "settings", (name for name, _, _ in settings.rows())
    values = yaml.safe_load((ROOT / "deploy/chart/values.yaml").read_text(encoding="utf-8"))
    yield "Helm values", _list_keys(values)


def _list_keys(values: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    for key, value in values.items():
        yield prefix + key
        if isinstance(value, dict) and key not in _KUBERNETES_VALUES:
            yield from _list_keys(value, f"{prefix}{key}.")


def _list_tables() -> _Groups:
    with TemporaryDirectory() as directory:
        store = Store(Path(directory, "store.duckdb"))
        store.read(lambda _: None)  # This creates the file.
        with open_query(store, "SELECT table_name, column_name FROM information_schema.columns") as (_, columns):
            assert columns is not None
            for view, column in columns.fetchall():
                yield f"view columns of {view}", [column]
    for kind in ("windows", "activations", "profiles"):
        yield f"file columns of {kind}", getattr(schemas, kind.upper()).names


def _list_python() -> _Groups:
    exported = {name: getattr(colocation_advisor, name) for name in colocation_advisor.__all__}
    yield "Python names", exported
    for name, value in exported.items():
        members = dict(_list_members(value))
        yield f"attributes of {name}", members
        for label, function in {name: value, **members}.items():
            if inspect.isfunction(function):
                owner = name if label in (name, "__init__") else f"{name}.{label}"
                yield f"arguments of {owner}", inspect.signature(function).parameters.keys() - {"self", "cls"}


def _list_members(value: object) -> Iterator[tuple[str, object]]:
    """Yield the public functions of a module, or the attributes that a class does not inherit from a library."""
    if inspect.ismodule(value):
        for name, function in inspect.getmembers(value, inspect.isfunction):
            if function.__module__ == value.__name__ and not name.startswith("_"):
                yield name, function
    for base in reversed(getattr(value, "__mro__", ())):
        if (ROOT / base.__module__.partition(".")[0]).is_dir():
            for name, member in {**inspect.get_annotations(base), **vars(base)}.items():
                if not name.startswith("_") or (name == "__init__" and base is value):
                    yield name, member
