"""Compare the pod template of a manifest with the one that runs, to which the API server has added defaults.

A default that is missing here counts as a change. The advisor then checks a rollout that will not happen.
"""

from collections.abc import Mapping
from typing import Any, Final

from pipeline.objects.quantity import parse_quantity
from remedies.model.patches import apply_patch, read_mapping
from remedies.outlook.admission import read_account
from rules.framework.advice import Json

#: By the name of a field, the value that means the same as leaving the field out, in Kubernetes 1.34.
_DEFAULTS: Final[Mapping[str, object]] = {
    # The pod.
    "dnsPolicy": "ClusterFirst",
    "schedulerName": "default-scheduler",
    "terminationGracePeriodSeconds": 30,
    "hostIPC": False,
    "hostNetwork": False,
    "hostPID": False,
    # A container, its ports and its variables.
    "terminationMessagePath": "/dev/termination-log",
    "terminationMessagePolicy": "File",
    "stdin": False,
    "stdinOnce": False,
    "tty": False,
    "protocol": "TCP",
    "hostPort": 0,
    "apiVersion": "v1",
    "divisor": 0,
    # A probe.
    "initialDelaySeconds": 0,
    "timeoutSeconds": 1,
    "periodSeconds": 10,
    "successThreshold": 1,
    "failureThreshold": 3,
    "path": "/",
    "scheme": "HTTP",
    # A volume.
    "defaultMode": 0o644,
    "expirationSeconds": 3600,
    "readOnly": False,
    "volumeMode": "Filesystem",
}
_EMPTY_VALUES: Final[tuple[object, ...]] = (None, "", [], {})
#: The fields that hold a quantity, or a mapping of quantities.
_QUANTITY_FIELDS: Final = frozenset({"requests", "limits", "sizeLimit", "divisor"})
#: ``kubectl rollout restart`` sets this annotation, and applying a manifest keeps it.
_RESTARTED_AT: Final = "kubectl.kubernetes.io/restartedAt"


def is_same_template(declared: Json, running: Json) -> bool:
    """Return whether applying the `declared` template would keep the pods. An added or a removed field would not."""
    if _RESTARTED_AT not in read_mapping(declared, "metadata", "annotations"):
        running = apply_patch(running, {"metadata": {"annotations": {_RESTARTED_AT: None}}})
    return bool(_normalise_template(declared) == _normalise_template(running))


def _normalise_template(template: Json) -> Any:
    spec = read_mapping(template, "spec")
    spec["serviceAccountName"] = read_account(spec)
    spec.pop("serviceAccount", None)
    spec.setdefault("restartPolicy", "Always")  # In an init container, this value is no default.
    return _normalise(template | {"spec": spec})


def _normalise(value: Any, is_quantity: bool = False) -> Any:
    """Drop the empty fields and those with their default, and replace each quantity with its value."""
    if isinstance(value, list):
        return [_normalise(item) for item in value]
    if not isinstance(value, Mapping):
        quantity = parse_quantity(str(value)) if is_quantity else None
        return value if quantity is None else quantity.value
    fields = {}
    for name, raw_field in value.items():
        field = _normalise(raw_field, is_quantity or name in _QUANTITY_FIELDS)
        default = _find_pull_policy(str(value.get("image"))) if name == "imagePullPolicy" else _DEFAULTS.get(name)
        if field not in (default, *_EMPTY_VALUES):
            fields[name] = field
    return fields


def _find_pull_policy(image: str) -> str:
    """Return the default ``imagePullPolicy``. An image with neither a tag nor a digest has the tag ``latest``."""
    name, _, digest = image.partition("@")
    tag = name.rpartition("/")[2].partition(":")[2]
    is_latest = tag == "latest" or not (tag or digest)
    return "Always" if is_latest else "IfNotPresent"
