"""Request bodies of the hardware intent API, used for decoding and for the OpenAPI document.

Each field has one canonical spelling here. `rules.hpa.validation` maps the accepted aliases to it.
"""

from typing import Annotated, Any, Final

import msgspec
from msgspec import Meta, Struct

NAME_PATTERN: Final = "^[A-Za-z0-9]([-A-Za-z0-9_.]*[A-Za-z0-9])?$"
MAX_REPLICAS: Final = 2**31 - 1

Name = Annotated[str, Meta(extra_json_schema={"pattern": NAME_PATTERN, "maxLength": 128})]
_UserData = Annotated[str, Meta(extra_json_schema={"maxLength": 512})]
Quantity = Annotated[int | float | str, Meta(extra_json_schema={"examples": [4, 0.5, "500m", "2Gi"]})]


class Metadata(Struct, omit_defaults=True, forbid_unknown_fields=True, rename="camel"):
    """Name, description and user data of an object in the hardware intent API."""

    name: Name
    description: Annotated[str, Meta(extra_json_schema={"maxLength": 1024})] | None = None
    user_data1: _UserData | None = None
    user_data2: _UserData | None = None


class Parent(Struct, omit_defaults=True):
    """Request body of a project, application or cluster. Only the name is used; the spec is stored unchanged."""

    metadata: Metadata
    spec: dict[str, Any] | None = None


class CompositeAppSpec(Struct):
    """Spec of a composite application. The version is part of its URL path."""

    version: Annotated[Name, Meta(description="alias: version")] = msgspec.field(name="compositeAppVersion")


class CompositeApp(Struct):
    """Request body of a composite application: a versioned set of applications that are deployed together."""

    metadata: Metadata
    spec: CompositeAppSpec


class Placement(Struct, omit_defaults=True, forbid_unknown_fields=True, rename="camel"):
    """Target clusters: any one of `anyOf`, or all of `allOf`."""

    any_of: list[str] | None = None
    all_of: list[str] | None = None


class GroupSpec(Struct, omit_defaults=True):
    """The target clusters of a set of applications (deployment intent group). The default is any one cluster."""

    placement: Placement | None = None


class Group(Struct, omit_defaults=True):
    """Request body of a deployment intent group, which holds hardware intents and names their target clusters.

    Unknown fields of its spec are stored unchanged.
    """

    metadata: Metadata
    spec: GroupSpec | None = None


class IntentSpec(Struct, forbid_unknown_fields=True, rename="camel"):
    """The application that an intent applies to. `app` and `app-name` are aliases of `appName`."""

    app_name: Name


class Intent(Struct, forbid_unknown_fields=True):
    """The hardware requirements of one application; the parent of its resource consumers."""

    metadata: Metadata
    spec: IntentSpec


class Object(Struct, omit_defaults=True, forbid_unknown_fields=True):
    """A Kubernetes object that creates pods, and optionally one of its containers."""

    name: str
    kind: str | None = None
    api_version: str | None = msgspec.field(name="apiVersion", default=None)
    container: Annotated[str, Meta(description="aliases: container, containerName")] | None = msgspec.field(
        name="container-name", default=None
    )
    namespace: Annotated[str, Meta(description="default: default")] | None = None
    replicas: Annotated[int, Meta(extra_json_schema={"minimum": 1, "maximum": MAX_REPLICAS})] | None = None


class ConsumerSpec(Struct, forbid_unknown_fields=True):
    """Names the Kubernetes object or container that needs hardware, under `consumer` or directly in the spec."""

    consumer: Object


class Consumer(Struct, forbid_unknown_fields=True):
    """A container or object that needs resources; the parent of its resource requirements."""

    metadata: Metadata
    spec: ConsumerSpec


class RequirementSpec(Struct, omit_defaults=True, forbid_unknown_fields=True):
    """An allocatable resource (`requests`, `limits`, `units`) or a node label (`value`).

    The resource's fields may also be nested under `resource`. For a label, `key` is an alias of `name`.
    """

    allocatable: bool
    name: str
    mandatory: bool | None = None
    weight: Annotated[int, Meta(extra_json_schema={"minimum": 1, "maximum": 10})] | None = None
    requests: Quantity | None = None
    limits: Quantity | None = None
    units: Annotated[str, Meta(examples=["MB", "Mi"])] | None = None
    value: str | None = None


class Requirement(Struct, forbid_unknown_fields=True):
    """Request body of a mandatory or optional hardware requirement of a Kubernetes object or container."""

    metadata: Metadata
    spec: RequirementSpec
