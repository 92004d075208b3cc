"""Extract pods from manifest files: Pod objects, and the pod templates of workloads."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pipeline.errors import BadInput
from pipeline.importers.json_yaml_reader import read_documents
from pipeline.records import POD_TEMPLATE_PATHS

#: The API group and kind of custom resources that have a pod template at ``spec.template``.
_CUSTOM_WORKLOADS = (("serving.knative.dev", "Service"), ("argoproj.io", "Rollout"))


@dataclass(frozen=True, slots=True)
class Manifest:
    """A pod from a manifest.

    `path` is the key path of its template in the document, and is empty for a Pod. `target` holds the fields that
    identify the document in a patch: its API version, kind, name and, if it has one, namespace. `owner_spec` is the
    workload's ``spec``, which is empty for a Pod.
    """

    kind: str
    name: str
    namespace: str
    path: tuple[str, ...]
    pod: Mapping[str, Any]
    target: Mapping[str, Any] = field(default_factory=dict)
    owner_spec: Mapping[str, Any] = field(default_factory=dict)


def find_template_path(document: Mapping[str, Any]) -> tuple[str, ...] | None:
    """Return the key path of a workload's pod template, or None if the object is not a workload."""
    group = str(document.get("apiVersion")).partition("/")[0]
    kind = str(document.get("kind"))
    return ("spec", "template") if (group, kind) in _CUSTOM_WORKLOADS else POD_TEMPLATE_PATHS.get(kind)


def read_manifests(file: Path, text: str | None = None) -> Iterator[Manifest]:
    """Yield every pod in a file, including those in lists, workloads and AdmissionReviews.

    A pod template inherits the workload's name and namespace and gets an owner reference to the workload, so that the
    rules treat it like the pods that will be created from it. If `text` is set, it is parsed instead, and `file` is
    only used in error messages.

    Raises:
        BadInput: If a document is invalid or contains no pod.
    """
    for document in read_documents(file, text):
        yield from _extract_pods(file, document)


def is_other_kind(document: Mapping[str, Any]) -> bool:
    """Return whether an object has a kind that holds no pod, such as a Service or a ConfigMap.

    This includes custom resources that share the name of a built-in workload but have no pod template, such as
    Volcano's Job.
    """
    kind = document.get("kind")
    if not isinstance(kind, str) or kind in ("Pod", "AdmissionReview"):
        return False
    spec = document.get("spec")
    is_custom = "." in str(document.get("apiVersion")).partition("/")[0]
    has_template = isinstance(spec, Mapping) and ("template" in spec or "jobTemplate" in spec)
    return not find_template_path(document) or (is_custom and not has_template)


def describe_kinds(documents: Iterable[Mapping[str, Any]]) -> str:
    """List the kinds of some objects with their counts, such as ``ConfigMap (2), Service``."""
    counts = Counter(str(document.get("kind"))[:60] for document in documents)
    return ", ".join(f"{kind} ({count})" if count > 1 else kind for kind, count in sorted(counts.items()))


def _extract_pods(file: Path, document: object) -> Iterator[Manifest]:
    if not isinstance(document, Mapping):
        raise BadInput(f"{file}: expected a Kubernetes object, got a {type(document).__name__}")
    kind = document.get("kind")
    if isinstance(document.get("items"), list) and (kind is None or str(kind).endswith("List")):
        for item in document["items"]:
            yield from _extract_pods(file, item)
        return
    spec = document.get("spec")
    request = document.get("request")
    if kind is None and isinstance(spec, Mapping) and isinstance(spec.get("containers"), list):
        kind = "Pod"  # The API server omits the kind of list items.
    if kind == "AdmissionReview" and isinstance(request, Mapping):
        yield from _extract_pods(file, request.get("object"))
    elif kind == "Pod":
        yield _build_manifest(file, document, "Pod", (), document)
    elif path := find_template_path(document):
        template: object = document
        for step in path:
            template = template.get(step) if isinstance(template, Mapping) else None
        if not isinstance(template, Mapping):
            raise BadInput(f"{file}: {kind} has no {'.'.join(path)}")
        yield _build_manifest(file, document, str(kind), path, template)
    else:
        description = "no kind" if kind is None else f"kind {str(kind)[:60]!r}"
        raise BadInput(f"{file}: {description}: neither a Pod nor a workload with a pod template")


def _build_manifest(
    file: Path, document: Mapping[str, Any], kind: str, path: tuple[str, ...], pod: Mapping[str, Any]
) -> Manifest:
    outer = document.get("metadata") or {}
    inner = pod.get("metadata") or {}
    for where, metadata in (("metadata", outer), ("template.metadata", inner)):
        if not isinstance(metadata, Mapping):
            raise BadInput(f"{file}: {where}: not a mapping")
    if not isinstance(pod.get("spec"), Mapping):
        raise BadInput(f"{file}: {kind}: {'.'.join((*path, 'spec'))}: missing or not a mapping")
    name = str(inner.get("name") or outer.get("name") or outer.get("generateName") or "")
    namespace = str(inner.get("namespace") or outer.get("namespace") or "default")
    object_name = str(outer.get("name") or name)
    metadata = {**inner, "name": name, "namespace": namespace}
    if path and not inner.get("ownerReferences"):
        owner = {
            "apiVersion": document.get("apiVersion", "v1"),
            "kind": kind,
            "name": object_name,
            "controller": True,
            "uid": "",
        }
        metadata["ownerReferences"] = [owner]
    identity = {"name": object_name} | ({"namespace": outer["namespace"]} if outer.get("namespace") else {})
    target = {"apiVersion": document.get("apiVersion", "v1"), "kind": kind, "metadata": identity}
    owner_spec = document["spec"] if path[:1] == ("spec",) else {}
    return Manifest(kind, name, namespace, path, {**pod, "metadata": metadata}, target, owner_spec)
