"""Taints that dedicate a drive to one application.

An automatic taint such as `app=nginx:default` is not a valid label value. Its text is stored in an annotation, and a
label with the same key holds a hash of it for use in selectors. Manually set taints are plain labels.
"""

import hashlib
from typing import Final

from pipeline.disk_records import Capacity, DiskPod
from pipeline.errors import BadInput
from rules.disks.annotations import PodLabel

TAINT: Final = "affinity.csi-baremetal.dell.com/taint"
#: The driver sets this on an unhealthy drive. It cannot be tolerated.
NO_SCHEDULE: Final = "drive.csi-baremetal.dell.com/taint"

#: Labels that identify a pod's application, in order of precedence.
_APP_LABELS: Final = ("app", "app.kubernetes.io/name")


def encode_taint(text: str) -> str:
    """Return the label value for an automatic taint: `t-` and 40 hex digits of its SHA-256."""
    return "t-" + hashlib.sha256(text.encode()).hexdigest()[:40]


def taint_of(capacity: Capacity) -> str:
    """Return a capacity's taint, or "" if it has none. The annotation takes precedence over the label."""
    return capacity.annotations.get(TAINT) or capacity.labels.get(TAINT, "")


def is_suspended(capacity: Capacity) -> bool:
    """Return whether the csi-baremetal driver has marked a drive NoSchedule, so that it takes no new volumes."""
    return capacity.labels.get(NO_SCHEDULE) == "NoSchedule"


def app_taint(pod: DiskPod) -> str | None:
    """Return the taint that dedicates a drive to the pod's application, or None if no label identifies it."""
    for key in _APP_LABELS:
        if pod.labels.get(key):
            return f"{key}={pod.labels[key]}:{pod.namespace}"
    return None


def require_app_taint(pod: DiskPod) -> str:
    """Return `app_taint(pod)`, raising `BadInput` if no label identifies the application."""
    text = app_taint(pod)
    if text is None:
        raise BadInput(
            f"pod {pod.namespace}/{pod.name}: a dedicated disk needs one of the labels {', '.join(_APP_LABELS)}"
        )
    return text


def is_foreign(taint: str, pod: DiskPod) -> bool:
    """Return whether a taint names an application of another namespace, which the pod can never tolerate."""
    _, colon, namespace = taint.rpartition(":")
    return bool(colon) and namespace != pod.namespace


def matches_pod(taint: str, pod: DiskPod) -> bool:
    """Return whether a pod belongs to the application that a taint names, regardless of its annotations."""
    if taint.startswith("t-"):
        text = app_taint(pod)
        return text is not None and taint == encode_taint(text)
    label, colon, namespace = taint.rpartition(":")
    key, equals, value = label.partition("=")
    return bool(colon and equals) and PodLabel(key, value, namespace).matches(pod.labels, pod.namespace)
