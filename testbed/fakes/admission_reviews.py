"""The requests that an API server sends to a webhook."""

import json
from collections.abc import Mapping
from typing import Any


def review(pod: Mapping[str, Any] | None = None, **changes: Any) -> dict[str, Any]:
    """Return an AdmissionReview for the creation of a pod."""
    pod_object = pod or {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "labels": {}}, "spec": {}}
    request = {
        "uid": "u-1",
        "kind": {"group": "", "version": "v1", "kind": "Pod"},
        "resource": {"group": "", "version": "v1", "resource": "pods"},
        "operation": "CREATE",
        "namespace": "team",
        "name": "p",
        "object": pod_object,
        "dryRun": False,
        **changes,
    }
    return {"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "request": request}


def encode_json(document: Mapping[str, Any]) -> bytes:
    return json.dumps(document).encode()
