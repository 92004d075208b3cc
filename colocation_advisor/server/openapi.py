"""Generate the OpenAPI document with Litestar, and add the route options from `jobs.runtime.litestar_setup`."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from http import HTTPStatus
from importlib.metadata import version
from typing import Any

import msgspec
from litestar import Litestar
from litestar.openapi import OpenAPIConfig
from litestar.openapi.spec import Components, Schema, SecurityScheme
from litestar.plugins import OpenAPISchemaPlugin
from litestar.routes import HTTPRoute
from litestar.types import ControllerRouterHandler
from litestar.typing import FieldDefinition

from colocation_advisor.server.auth import is_public
from jobs.runtime.http_errors import PROBLEM_MEDIA_TYPE, ProblemDetails

_Json = dict[str, Any]
#: The schemas whose published name is not that of their class. The first frees its name for the second.
_PUBLISHED_NAMES = {"Reason": "VerdictReason", "RuleReason": "Reason"}


def build_openapi(routes: Sequence[ControllerRouterHandler]) -> _Json:
    """Return the OpenAPI 3.1 document for the routes."""
    schemas = _MsgspecSchemas()
    config = OpenAPIConfig(
        title="Co-location Advisor",
        version=version("colocation-advisor"),
        security=[{"token": []}, {}],
        components=Components(security_schemes={"token": SecurityScheme(type="http", scheme="bearer")}),
    )
    # A separate application, because an OpenAPI configuration adds routes that the server should not have.
    app = Litestar(routes, openapi_config=config, plugins=[schemas], logging_config=None)
    options = {
        handler.operation_id: handler.opt
        for route in app.routes
        if isinstance(route, HTTPRoute)
        for handler in route.route_handlers
    }
    document = app.openapi_schema.to_schema()
    for path, operations in document["paths"].items():
        for operation in operations.values():
            _add_request_body(operation, options[operation["operationId"]], schemas)
            _add_responses(operation, options[operation["operationId"]], schemas)
            # Litestar lists path parameters in random order. Query parameters keep their order and come first.
            operation.get("parameters", []).sort(key=lambda parameter: path.find(f"{{{parameter['name']}}}"))
            if is_public(path) or operation["operationId"] == "sign_out":
                operation["security"] = []
    document["components"]["schemas"] = schemas.components
    return document


def _add_request_body(operation: _Json, options: _Json, schemas: _MsgspecSchemas) -> None:
    if alternatives := [schemas.describe(body_type) for body_type in options.get("body_types", ())]:
        schema = alternatives[0] if len(alternatives) == 1 else {"anyOf": alternatives}
        media_types = ["application/json", *(["application/yaml"] if options.get("accepts_yaml") else [])]
        operation["requestBody"] = {"required": True, "content": {name: {"schema": schema} for name in media_types}}


def _add_responses(operation: _Json, options: _Json, schemas: _MsgspecSchemas) -> None:
    """Document an operation's errors as RFC 9457 JSON bodies, and its CSV response if it has one."""
    status, success = next(iter(operation["responses"].items()))
    success["description"] = HTTPStatus(int(status)).phrase
    if status == "204":
        success.pop("content", None)
    if response_type := options.get("response_type"):
        success["content"] = {"application/json": {"schema": schemas.describe(response_type)}}
    if any(parameter["name"] == "format" for parameter in operation.get("parameters", ())):
        success["content"]["text/csv"] = {"schema": {"type": "string"}}
    content = {PROBLEM_MEDIA_TYPE: {"schema": schemas.describe(ProblemDetails)}}
    problems = options.get("problems", ())
    meanings = problems if isinstance(problems, dict) else {}
    operation["responses"] = {status: success} | {
        str(error): {"description": meanings.get(error, "A problem document"), "content": content}
        for error in (*problems, "default")
    }


@dataclass
class _LiteralSchema(Schema):
    """A schema that is already in JSON form."""

    content: _Json = field(default_factory=dict)

    def to_schema(self) -> _Json:
        return self.content


class _MsgspecSchemas(OpenAPISchemaPlugin):
    """Describes structs with msgspec, because Litestar omits their docstrings and ``forbid_unknown_fields``."""

    def __init__(self) -> None:
        self.components: _Json = {}

    def describe(self, annotation: Any) -> _Json:
        [schema], components = msgspec.json.schema_components(
            [annotation], ref_template="#/components/schemas/{name}"
        )
        for name, published in _PUBLISHED_NAMES.items():
            if name in components:
                components[published] = components.pop(name) | {"title": published}
                components = json.loads(json.dumps(components).replace(f'/{name}"', f'/{published}"'))
        for name, component in components.items():
            if self.components.setdefault(name, component) != component:
                raise ValueError(f"two different API types are named {name}")
        return schema

    def is_plugin_supported_field(self, field_definition: FieldDefinition) -> bool:
        return not field_definition.is_union and field_definition.is_subclass_of(msgspec.Struct)

    def to_openapi_schema(self, field_definition: FieldDefinition, schema_creator: object) -> Schema:
        return _LiteralSchema(content=self.describe(field_definition.annotation))
