"""Disk tests on a real cluster: the driver's CRDs, a scheduler with an extender, and a fake provisioner."""

import threading
import time
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

import yaml

from testbed.programs.cluster import MERGE, Cluster
from testbed.programs.control_plane import ControlPlane
from testbed.programs.waiting import wait_until
from tests.support.requirements.disks import API, GIB, Object

GROUP = "/apis/csi-baremetal.dell.com/v1"
CLAIMS = "/api/v1/namespaces/default/persistentvolumeclaims"
VOLUMES = "/api/v1/persistentvolumes"
CRDS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
RULES = Path(__file__).resolve().parents[3] / "deploy" / "disks" / "reservation-rules.yaml"
JSON_PATCH = "application/json-patch+json"
SELECTED = "volume.kubernetes.io/selected-node"
PLURALS = {
    "AvailableCapacity": "availablecapacities",
    "AvailableCapacityReservation": "availablecapacityreservations",
    "Drive": "drives",
    "Volume": "volumes",
    "LogicalVolumeGroup": "logicalvolumegroups",
}
RESERVATIONS = f"{GROUP}/{PLURALS['AvailableCapacityReservation']}"
CAPACITIES = f"{GROUP}/{PLURALS['AvailableCapacity']}"

#: Schema of a reservation without affinity rules. The API server prunes all other fields.
_TEXTS = {"type": "array", "items": {"type": "string"}}
_CAPACITY = {"Name": "string", "StorageClass": "string", "Size": "integer", "StorageGroup": "string"}
_RESERVATION = {
    "type": "object",
    "properties": {
        "Namespace": {"type": "string"},
        "Status": {"type": "string"},
        "NodeRequests": {"type": "object", "properties": {"Requested": _TEXTS, "Reserved": _TEXTS}},
        "ReservationRequests": {
            "type": "array",
            "items": {
                "type": "object",
                "properties": {
                    "CapacityRequest": {
                        "type": "object",
                        "properties": {name: {"type": kind} for name, kind in _CAPACITY.items()},
                    },
                    "Reservations": _TEXTS,
                },
            },
        },
    },
}


def install_crds(cluster: Cluster) -> None:
    """Create the driver's CRDs and wait until they are served. They are not cleaned up.

    Only reservations have a strict schema.
    """
    for kind, plural in PLURALS.items():
        anything: Object = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        if kind == "AvailableCapacityReservation":
            anything = _RESERVATION
        version = {
            "name": "v1",
            "served": True,
            "storage": True,
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": anything}}},
        }
        body = {
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": f"{plural}.csi-baremetal.dell.com"},
            "spec": {
                "group": "csi-baremetal.dell.com",
                "names": {"kind": kind, "plural": plural, "singular": kind.lower()},
                "scope": "Namespaced" if kind == "Volume" else "Cluster",
                "versions": [version],
            },
        }
        status, response = cluster.call("POST", CRDS, body)
        assert status == 201 or response["reason"] == "AlreadyExists", (status, response)
    for plural in PLURALS.values():
        wait_until(lambda plural=plural: cluster.call("GET", f"{GROUP}/{plural}")[0] == 200)


def enable_affinity_rules(cluster: Cluster) -> None:
    """Patch the reservation CRD as an administrator would, and wait until the new schema applies."""
    name = "availablecapacityreservations.csi-baremetal.dell.com"
    status, response = cluster.call("PATCH", f"{CRDS}/{name}", yaml.safe_load(RULES.read_text()), JSON_PATCH)
    assert status == 200, (status, response)
    rules = {"AffinityRequests": [{"AffinityRequest": [{"Type": "POD_BOUND_REQUIRED"}]}]}
    probe = {
        "apiVersion": API,
        "kind": "AvailableCapacityReservation",
        "metadata": {"name": f"{cluster.prefix}-probe"},
        "spec": {"Status": "PROBE", "AffinityRules": rules},
    }

    def rules_survive() -> bool:
        created = cluster.call("POST", RESERVATIONS, probe)[1]
        cluster.call("DELETE", f"{RESERVATIONS}/{cluster.prefix}-probe")
        return created.get("spec", {}).get("AffinityRules") == rules

    wait_until(rules_survive, 60)


def scheduler(control_plane: ControlPlane, name: str, url: str, *, ignorable: bool) -> AbstractContextManager[None]:
    """Run a second scheduler that calls the extender at the given URL for every pod."""
    extender = {
        "urlPrefix": url,
        "filterVerb": "filter",
        "prioritizeVerb": "prioritize",
        "weight": 5,
        "nodeCacheCapable": True,
        "ignorable": ignorable,
        "httpTimeout": "5s",
    }
    return control_plane.run_scheduler(name, extenders=[extender], podInitialBackoffSeconds=1, podMaxBackoffSeconds=1)


class Provisioner:
    """Imitates the driver: creates and binds a volume for each scheduled claim, then deletes its reservation.

    Nothing is provisioned while `paused` is true.
    """

    def __init__(self, cluster: Cluster, drive_by_node: dict[str, str]) -> None:
        self.paused = False
        self._cluster = cluster
        self._drive_by_node = drive_by_node
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Provisioner:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join(10)

    def _run(self) -> None:
        while not self._stop.is_set():
            status, response = self._cluster.call("GET", CLAIMS)
            for claim in response["items"] if status == 200 else ():
                node = (claim["metadata"].get("annotations") or {}).get(SELECTED)
                if node and not self.paused and not claim["spec"].get("volumeName"):
                    self._bind(claim, node)
            time.sleep(0.1)

    def _bind(self, claim: dict[str, Any], node: str) -> None:
        meta = claim["metadata"]
        name = f"pvc-{meta['uid']}"
        size = claim["spec"]["resources"]["requests"]["storage"]
        affinity = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}
        self._cluster.create(
            VOLUMES,
            {
                "apiVersion": "v1",
                "kind": "PersistentVolume",
                "metadata": {"name": name, "annotations": {"pv.kubernetes.io/bound-by-controller": "yes"}},
                "spec": {
                    "capacity": {"storage": size},
                    "accessModes": ["ReadWriteOnce"],
                    "storageClassName": claim["spec"]["storageClassName"],
                    "claimRef": {"kind": "PersistentVolumeClaim", "namespace": "default", "name": meta["name"],
                                 "uid": meta["uid"]},
                    "csi": {"driver": "csi-baremetal", "volumeHandle": name},
                    "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [affinity]}]}},
                },
            },
        )  # fmt: skip
        self._cluster.call("PATCH", f"{VOLUMES}/{name}/status", {"status": {"phase": "Bound"}}, MERGE)
        drive = self._drive_by_node.get(node, f"d-{node}")
        volume = {
            "apiVersion": API,
            "kind": "Volume",
            "metadata": {"name": name, "namespace": "default"},
            "spec": {"Id": name, "Location": drive, "LocationType": "DRIVE", "NodeId": node, "Size": 4 * GIB},
        }
        self._cluster.create(f"{GROUP}/namespaces/default/volumes", volume)
        annotations = {"pv.kubernetes.io/bind-completed": "yes", "pv.kubernetes.io/bound-by-controller": "yes"}
        change = {"metadata": {"annotations": annotations}, "spec": {"volumeName": name}}
        self._cluster.call("PATCH", f"{CLAIMS}/{meta['name']}", change, MERGE)
        bound = {"status": {"phase": "Bound", "capacity": {"storage": size}, "accessModes": ["ReadWriteOnce"]}}
        self._cluster.call("PATCH", f"{CLAIMS}/{meta['name']}/status", bound, MERGE)
        for reservation in self._cluster.call("GET", RESERVATIONS)[1].get("items", ()):
            claim_names = [r["CapacityRequest"]["Name"] for r in reservation["spec"].get("ReservationRequests", ())]
            if meta["name"] in claim_names:
                self._cluster.call("DELETE", f"{RESERVATIONS}/{reservation['metadata']['name']}")


def renamed(manifest: Object, name: str) -> Object:
    """Return a copy of an object with another name."""
    return {**manifest, "metadata": {**manifest["metadata"], "name": name}}
