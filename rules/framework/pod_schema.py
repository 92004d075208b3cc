"""Checks the types of the pod fields that the rules read or patch."""

from collections.abc import Mapping
from typing import Any

import msgspec

from pipeline.errors import BadInput


class _Schema(msgspec.Struct, rename="camel", gc=False):
    """Base of the partial schemas below. Fields that they do not list are not checked."""


class _Requirement(_Schema):
    key: str
    operator: str
    values: list[str] | None = None


class _NodeTerm(_Schema):
    match_expressions: list[_Requirement] | None = None
    match_fields: list[_Requirement] | None = None


class _NodeRequired(_Schema):
    node_selector_terms: list[_NodeTerm | None] | None = None


class _NodePreference(_Schema):
    weight: int
    preference: _NodeTerm


class _NodeAffinity(_Schema):
    required_during_scheduling_ignored_during_execution: _NodeRequired | None = None
    preferred_during_scheduling_ignored_during_execution: list[_NodePreference] | None = None


class _PodTerm(_Schema):
    topology_key: str | None = None
    match_label_keys: list[str] | None = None


class _PodPreference(_Schema):
    pod_affinity_term: _PodTerm | None = None


class _PodAffinity(_Schema):
    required_during_scheduling_ignored_during_execution: list[dict[str, Any]] | None = None
    preferred_during_scheduling_ignored_during_execution: list[_PodPreference] | None = None


class _Affinity(_Schema):
    node_affinity: _NodeAffinity | None = None
    pod_affinity: _PodAffinity | None = None
    pod_anti_affinity: _PodAffinity | None = None


class _Toleration(_Schema):
    key: str | None = None
    operator: str | None = None
    value: str | None = None
    effect: str | None = None


class _Container(_Schema):
    ports: list[dict[str, Any]] | None = None


class _Spec(_Schema):
    containers: list[_Container] | None = None
    init_containers: list[_Container] | None = None
    volumes: list[dict[str, Any]] | None = None
    affinity: _Affinity | None = None
    node_selector: dict[str, str] | None = None
    node_name: str | None = None
    tolerations: list[_Toleration] | None = None


class _Metadata(_Schema):
    name: str | None = None
    labels: dict[str, str] | None = None
    annotations: dict[str, str] | None = None


class _Pod(_Schema):
    metadata: _Metadata | None = None
    spec: _Spec | None = None


def validate_pod_schema(pod: Mapping[str, Any], name: str) -> None:
    """Raise `BadInput`, naming the pod and the field, if a field has the wrong type."""
    try:
        msgspec.convert(pod, _Pod)
    except msgspec.ValidationError as error:
        raise BadInput(f"pod {name}: {str(error).replace('`$.', '`')}") from None
