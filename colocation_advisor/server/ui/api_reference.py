"""Render the OpenAPI document as a page."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any, Final
from xml.etree.ElementTree import Element

from colocation_advisor.report.render.html import build_table
from colocation_advisor.report.render.markup import element

_Json = Mapping[str, Any]

#: The heading of the routes under each prefix. The first match wins.
_GROUPS: Final = {
    "/v1/pages": "Web UI, monitoring and replicas",
    "/v1/replication": "Web UI, monitoring and replicas",
    "/v1/trials": "Trials",
    "/v1/": "Findings, profiles and placement",
    "/v2/": "Hardware intents",
    "/mutate": "Called by Kubernetes",
    "/extender": "Called by Kubernetes",
    "/": "Web UI, monitoring and replicas",
}


def render_reference(document: _Json) -> Iterator[Element]:
    """List the routes with their parameters, bodies and responses, and then the schemas to which they link."""
    yield element("h1", "", "API reference")
    yield element(
        "p",
        "quiet",
        "Send your token as Authorization: Bearer TOKEN. GET /openapi.json returns this document.",
    )
    groups = defaultdict[str, list[Element]](list)
    for path, operations in document["paths"].items():
        title = next(title for prefix, title in _GROUPS.items() if path.startswith(prefix))
        groups[title] += [_render_operation(method, path, operation) for method, operation in operations.items()]
    groups["Schemas"] = [_render_schema(*entry) for entry in sorted(document["components"]["schemas"].items())]
    for title, entries in groups.items():
        yield element("section", "panel reference", element("h2", "", title), *entries)


def _render_operation(method: str, path: str, operation: _Json) -> Element:
    route = f"{method.upper()} {path}"
    rows = [
        _describe_field(
            f"{parameter['in']}: {parameter['name']}", parameter["schema"], parameter.get("description", "")
        )
        for parameter in operation.get("parameters", ())
    ]
    messages = {"body": operation["requestBody"]} if "requestBody" in operation else {}
    messages |= {f"response: {status}": response for status, response in operation["responses"].items()}
    for name, message in messages.items():
        for media_type, media in message.get("content", {"no content": {}}).items():
            rows.append(_describe_field(name, media.get("schema", {"type": "-"}), media_type))
    summary = element("summary", "", element("code", "", route), " ", element("span", "quiet", operation["summary"]))
    return element("details", "", summary, build_table(route, ("Part", "Type", "Description"), rows))


def _render_schema(name: str, schema: _Json) -> Element:
    description = element("pre", "")
    description.text = schema.get("description", "")
    entry = element("details", "", element("summary", "", element("code", "", name)), description, id=name)
    if "properties" not in schema:
        entry.append(element("p", "", *_describe_type(schema)))
        return entry
    required = schema.get("required", ())
    rows = [
        _describe_field(field, definition, "yes" if field in required else "")
        for field, definition in schema["properties"].items()
    ]
    entry.append(build_table(name, ("Field", "Type", "Required"), rows))
    return entry


def _describe_field(name: str, schema: _Json, remark: str) -> list[Element | str]:
    return [name, element("span", "", *_describe_type(schema)), remark]


def _describe_type(schema: _Json) -> Iterator[Element | str]:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        yield element("a", "", name, href=f"#{name}")
    elif alternatives := schema.get("anyOf") or schema.get("oneOf"):
        for position, alternative in enumerate(alternatives):
            yield " or " if position else ""
            yield from _describe_type(alternative)
    elif "enum" in schema:
        yield " | ".join(map(str, schema["enum"]))
    elif schema.get("items"):
        yield "list of "
        yield from _describe_type(schema["items"])
    elif isinstance(schema.get("additionalProperties"), dict):
        yield "map of "
        yield from _describe_type(schema["additionalProperties"])
    else:
        yield str(schema.get("format") or schema.get("type", "any"))
