"""Read a release: the manifests that are applied together, from files, directories or standard input.

Only workloads and the objects that decide whether their pods can start are kept. Secrets are dropped with the rest.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Final, Literal, NamedTuple

import msgspec

from featurestore.records.risks import Answer
from jobs.disks import inputs
from jobs.disks.inputs import PodInput
from jobs.manifest_fields import FieldPath, describe_unknown_field, find_unknown_fields
from jobs.runtime.manifest_pods import Manifest, is_other_kind
from pipeline.errors import BadInput
from pipeline.file_io import read_stdin, read_text
from pipeline.objects import pod_from_mapping
from pipeline.objects.quantity import parse_amount
from pipeline.objects.yaml_loader import LineFinder, parse_documents
from remedies.model.patches import read_mapping
from rules.framework.advice import Json

_SUFFIXES: Final = (".json", ".yaml", ".yml")
#: Another kind in these API groups is a misspelled workload, which must not pass unchecked.
_WORKLOAD_GROUPS: Final = ("apps", "batch")
_HOOK_ANNOTATIONS: Final = ("helm.sh/hook", "argocd.argoproj.io/hook")
#: An installation does not create an object that has only these hooks.
_UNDEPLOYED_HOOKS: Final = frozenset({"test", "test-success", "test-failure", "Skip"})
#: Widely used custom resources that only configure something. Any other may make pods.
_PODLESS_GROUPS: Final = frozenset(
    {
        "bitnami.com",
        "cert-manager.io",
        "cilium.io",
        "external-secrets.io",
        "networking.istio.io",
        "route.openshift.io",
        "secrets-store.csi.x-k8s.io",
        "security.istio.io",
        "security.openshift.io",
        "traefik.io",
    }
)
_PODLESS_KINDS: Final = frozenset({"AlertmanagerConfig", "PodMonitor", "Probe", "PrometheusRule", "ServiceMonitor"})
#: The kinds without an API group that make no pods. Any other is misspelled, or lacks its ``apiVersion``.
_PODLESS_CORE_KINDS: Final = frozenset(
    {"ConfigMap", "Endpoints", "Event", "Node", "PersistentVolume", "PodTemplate", "Secret", "Service"}
)
#: The kinds in Kubernetes' own API groups that add pods, or change their requests.
_POD_CHANGING_KINDS: Final = frozenset({"Component", "Gateway", "Kustomization", "VerticalPodAutoscaler"})
#: Versions that Kubernetes no longer serves, and that old charts still have.
_REMOVED_VERSIONS: Final = frozenset(
    {
        "apiextensions.k8s.io/v1beta1",
        "autoscaling/v2beta1",
        "autoscaling/v2beta2",
        "extensions/v1beta1",
        "networking.k8s.io/v1beta1",
        "policy/v1beta1",
        "rbac.authorization.k8s.io/v1beta1",
        "scheduling.k8s.io/v1beta1",
    }
)
#: An answer names at most this many unknown fields of an object, and this many unchecked objects.
_MAX_DOUBTS: Final = 5

_Count = Annotated[int, msgspec.Meta(ge=0, lt=2**31)]


class _Quantity:
    """Marks a field that must be a quantity, such as 500m."""


_Amounts = dict[str, _Quantity] | None


class _Schema(msgspec.Struct, rename="camel"):
    """Base of the partial schemas below. Fields that they do not list are not checked."""


class _Scope(_Schema):
    scope_name: str
    operator: Literal["In", "NotIn", "Exists", "DoesNotExist"]
    values: list[str] | None = None


class _ScopeSelector(_Schema):
    match_expressions: list[_Scope] | None = None


class _QuotaSpec(_Schema):
    hard: _Amounts = None
    scopes: list[str] | None = None
    scope_selector: _ScopeSelector | None = None


class _Bounds(_Schema):
    type: str
    min: _Amounts = None
    max: _Amounts = None
    default: _Amounts = None
    default_request: _Amounts = None
    max_limit_request_ratio: _Amounts = None


class _LimitRangeSpec(_Schema):
    limits: list[_Bounds] | None = None


class _Reference(_Schema):
    kind: str
    name: str


class _AutoscalerSpec(_Schema):
    scale_target_ref: _Reference
    min_replicas: _Count | None = None
    max_replicas: _Count | None = None


class _ClaimSpec(_Schema):
    access_modes: list[str] | None = None


class _LabelValues(_Schema):
    key: str
    values: list[str]


class _Topology(_Schema):
    match_label_expressions: list[_LabelValues] | None = None


class _StorageClass(_Schema):
    allowed_topologies: list[_Topology] | None = None


class _PriorityClass(_Schema):
    value: Annotated[int, msgspec.Meta(ge=-(2**31), lt=2**31)]


class _Ordinals(_Schema):
    start: _Count = 0


class _ClaimTemplate(_Schema):
    spec: _ClaimSpec | None = None


class _WorkloadSpec(_Schema):
    ordinals: _Ordinals | None = None
    volume_claim_templates: list[_ClaimTemplate] | None = None


def _with_spec(spec: Any) -> type:
    return msgspec.defstruct("_Object", [("spec", spec)])


#: The kinds that decide whether pods can start, with the fields that are read.
_SCHEMAS: Final = {
    "ResourceQuota": _with_spec(_QuotaSpec),
    "LimitRange": _with_spec(_LimitRangeSpec),
    "HorizontalPodAutoscaler": _with_spec(_AutoscalerSpec),
    "PersistentVolumeClaim": _with_spec(_ClaimSpec),
    "StorageClass": _StorageClass,
    "PriorityClass": _PriorityClass,
    "ServiceAccount": _Schema,
    "Namespace": _Schema,
}


class ReleaseWorkload(NamedTuple):
    """A workload's pod, whether it runs only during the deployment, and sentences on its unknown fields."""

    source: PodInput
    is_hook: bool = False
    doubts: tuple[str, ...] = ()


class UncheckedObject(msgspec.Struct, frozen=True):
    """An object that may make or restrict pods, and is not understood. The `reason` names its file and line."""

    kind: str
    namespace: str
    name: str
    reason: str
    answer: str = Answer.UNKNOWN.value


@dataclass(frozen=True)
class ReleaseInput:
    """The content of a release, in the order of the input.

    Attributes:
        workloads: The workloads, without test hooks.
        objects: The other objects that decide whether pods can start. Each has a name and a namespace.
        unchecked: The other objects that may change the answer, and are not understood.
    """

    workloads: list[ReleaseWorkload] = field(default_factory=list)
    objects: list[Json] = field(default_factory=list)
    unchecked: list[UncheckedObject] = field(default_factory=list)

    def list_doubts(self, workload: ReleaseWorkload) -> tuple[str, ...]:
        """Return what keeps a workload from a yes. The pods of an unchecked object could take its place."""
        return (*workload.doubts, *(each.reason for each in self.unchecked[:_MAX_DOUBTS]))


class _Entry(NamedTuple):
    """An object, with the position of its document in the file and its path in that document."""

    file: Path
    manifest: Mapping[str, Any]
    path: FieldPath


def read_release(paths: Sequence[Path], namespace: str | None = None) -> ReleaseInput:
    """Read files, the JSON and YAML files below directories, and standard input for ``-``.

    Raises:
        BadInput: If a path holds no object, or for the reasons of `parse_release`.
    """
    if sum(str(path) == "-" for path in paths) > 1:
        raise BadInput("--file: standard input can be read only once")
    texts: dict[Path, str] = {}
    return parse_release([entry for path in paths for entry in _read_documents(path, texts)], namespace, texts)


def _read_documents(path: Path, texts: dict[Path, str]) -> list[tuple[Path, Any]]:
    """Return each document with its file, and add the files' contents to `texts`."""
    is_stdin = str(path) == "-"
    if is_stdin or not path.is_dir():
        name = Path("standard input") if is_stdin else path
        texts[name] = read_stdin() if is_stdin else read_text(path)
        documents = parse_documents(name, texts[name], lenient=True)
        if not documents:
            raise BadInput(f"{name}: empty; check that the command that wrote it succeeded")
        return [(name, document) for document in documents]
    entries = []
    for file in sorted(path.rglob("*")):
        is_hidden = any(part.startswith(".") for part in file.relative_to(path).parts)
        if file.suffix in _SUFFIXES and not is_hidden and not file.is_dir():
            texts[file] = read_text(file)
            entries += [(file, document) for document in parse_documents(file, texts[file], lenient=True)]
    if not entries:
        raise BadInput(f"{path}: contains no object in a {', '.join(_SUFFIXES)} file")
    return entries


def parse_release(
    documents: Iterable[tuple[Path, Any]], namespace: str | None = None, texts: Mapping[Path, str] | None = None
) -> ReleaseInput:
    """Sort decoded documents, each with its file. A `namespace` overrides those in the documents.

    The `texts` of the files give the line of what is not understood.

    Raises:
        BadInput: If an object is invalid, or a workload occurs twice.
    """
    entries = [entry for entry in _list_entries(documents) if _is_deployed(entry.manifest)]
    finders = {file: LineFinder(text) for file, text in (texts or {}).items()}
    companions = [
        companion for file, each, _ in entries for companion in inputs.list_companions(file, [each], namespace)
    ]
    release = ReleaseInput()
    files: dict[tuple[object, ...], Path] = {}
    for entry in entries:
        file, manifest, _ = entry
        metadata = read_mapping(manifest, "metadata")
        name = str(metadata.get("name") or "")
        own_namespace = namespace or str(metadata.get("namespace") or "default")
        kind = str(manifest.get("kind") or "Pod")
        if not is_other_kind(manifest):
            hooks = _list_hooks(manifest)
            # A chart may run a Job of the same name before and after an upgrade.
            key = (kind, own_namespace, name, hooks)
            if name and key in files:
                places = f"twice in {file}" if files[key] == file else f"in both {files[key]} and {file}"
                raise BadInput(f"{kind} {own_namespace}/{name} is {places}; remove one of them")
            files[key] = file
            with _naming_the_line(entry, finders if len(entries) > 1 else {}):
                _validate(file, manifest, _with_spec(_WorkloadSpec) if "spec" in manifest else dict)
                sources = list(inputs.parse_pods(file, manifest, companions, namespace))
                for source in sources:
                    _require_containers(file, source.manifest)
                    pod_from_mapping(source.manifest.pod)
            for source in sources:
                release.workloads.append(ReleaseWorkload(source, bool(hooks), _describe_fields(entry, finders)))
        elif _read_group(manifest) in _WORKLOAD_GROUPS and kind != "ControllerRevision":
            raise BadInput(f"{file}: {name}: {manifest['apiVersion']} has no kind {kind}; check its spelling")
        elif str(manifest.get("apiVersion")) in _REMOVED_VERSIONS:
            reason = _describe(entry, ("apiVersion",), "Kubernetes no longer serves its apiVersion", finders)
            release.unchecked.append(UncheckedObject(kind, own_namespace, name, reason))
        elif kind in _SCHEMAS and not _is_custom(manifest):
            completed = {**manifest, "spec": manifest.get("spec") or {}}
            with _naming_the_line(entry, finders if len(entries) > 1 else {}):
                _validate(file, completed, _SCHEMAS[kind])
            release.objects.append(completed | {"metadata": metadata | {"name": name, "namespace": own_namespace}})
            if doubts := _describe_fields(entry, finders):
                release.unchecked.append(UncheckedObject(kind, own_namespace, name, " ".join(doubts)))
        elif problem := _find_unchecked_effect(manifest):
            reason = _describe(entry, ("kind",), problem, finders)
            release.unchecked.append(UncheckedObject(kind, own_namespace, name, reason))
    return release


@contextmanager
def _naming_the_line(entry: _Entry, finders: Mapping[Path, LineFinder]) -> Iterator[None]:
    """Add the file and the first line of an object to an error, if the file's text is known."""
    try:
        yield
    except BadInput as error:
        line = finders[entry.file].find(entry.path) if entry.file in finders else None
        if line is None:
            raise
        raise BadInput(
            f"{entry.file}: the object at line {line}: {str(error).removeprefix(f'{entry.file}: ')}"
        ) from None


def _list_entries(documents: Iterable[tuple[Path, Any]]) -> Iterator[_Entry]:
    counts = Counter[Path]()
    for file, document in documents:
        objects = list(inputs.iter_objects(file, [document]))
        for position, manifest in enumerate(objects):
            path = () if manifest is document else ("items", position)
            yield _Entry(file, manifest, (counts[file], *path))
        counts[file] += 1


def _find_unchecked_effect(manifest: Mapping[str, Any]) -> str:
    """Return a clause on how an object that is not a workload may change the answer, or ""."""
    kind = manifest["kind"]
    group = _read_group(manifest)
    if kind in _PODLESS_KINDS or group in _PODLESS_GROUPS:
        return ""
    if _is_custom(manifest):
        return "an operator may make pods from this custom resource"
    if kind in _POD_CHANGING_KINDS:
        return "it may add pods or change them"
    if not group and kind not in _PODLESS_CORE_KINDS:
        return "the kind is unknown; check its spelling and its apiVersion"
    return ""


def _describe_fields(entry: _Entry, finders: Mapping[Path, LineFinder]) -> tuple[str, ...]:
    paths = find_unknown_fields(entry.manifest)[:_MAX_DOUBTS]
    return tuple(_describe(entry, path, describe_unknown_field(path), finders) for path in paths)


def _describe(entry: _Entry, path: FieldPath, problem: str, finders: Mapping[Path, LineFinder]) -> str:
    line = finders[entry.file].find((*entry.path, *path)) if entry.file in finders else None
    place = f"{entry.file}, line {line}" if line else entry.file
    subject = f"{entry.manifest.get('kind') or 'Pod'} {read_mapping(entry.manifest, 'metadata').get('name') or ''}"
    return f"{subject.strip()} ({place}) could not be checked: {problem}."


def _require_containers(file: Path, manifest: Manifest) -> None:
    """A pod without containers requests nothing, so it would fit anywhere. The API server rejects it."""
    if not manifest.pod["spec"].get("containers"):
        field_path = ".".join((*manifest.path, "spec", "containers"))
        raise BadInput(
            f"{file}: {manifest.kind} {manifest.name}: {field_path} is missing or empty; check its spelling"
        )


def _list_hooks(manifest: Mapping[str, Any]) -> frozenset[str]:
    annotations = read_mapping(manifest, "metadata", "annotations")
    values = [str(annotations[key]) for key in _HOOK_ANNOTATIONS if annotations.get(key)]
    return frozenset(hook.strip() for value in values for hook in value.split(","))


def _is_deployed(manifest: Mapping[str, Any]) -> bool:
    hooks = _list_hooks(manifest)
    return not hooks or not hooks <= _UNDEPLOYED_HOOKS


def _read_group(manifest: Mapping[str, Any]) -> str:
    return str(manifest.get("apiVersion")).rpartition("/")[0]


def _is_custom(manifest: Mapping[str, Any]) -> bool:
    group = _read_group(manifest)
    return "." in group and not group.endswith(".k8s.io")


def _validate(file: Path, manifest: Mapping[str, Any], schema: type) -> None:
    def check_quantity(_: type, value: object) -> _Quantity:
        try:
            parse_amount("value", value)
        except BadInput:
            raise ValueError("Expected a quantity such as 500m, 2 or 1.5Gi") from None
        return _Quantity()

    try:
        msgspec.convert(manifest, schema, dec_hook=check_quantity)
    except msgspec.ValidationError as error:
        subject = f"{manifest.get('kind')} {read_mapping(manifest, 'metadata').get('name')}"
        raise BadInput(f"{file}: {subject}: {str(error).replace('`$.', '`')}") from None
