"""Tests of parsing csi-baremetal resources, claims and pod volumes."""

import json

import pytest

from pipeline.disk_records import Capacity, CsiNode, DiskPod, Drive, Reservation, Volume, VolumeGroup
from pipeline.errors import BadInput
from pipeline.objects.disks import parse_disk_object
from rules.disks.sizes import EXTENT, usable_size
from tests.support.requirements.disks import claim


def sample(directory, name):
    return parse_disk_object(json.loads((directory / name).read_text()))


def test_parses_group_raw_and_exhausted_capacities(csi_baremetal):
    lvg, raw, used = (sample(csi_baremetal, f"ac_{kind}.json") for kind in ("lvg", "raw", "used_up"))
    assert isinstance(lvg, Capacity)
    assert (lvg.storage_class, lvg.size) == ("HDDLVG", 3990045589504)
    assert (raw.storage_class, raw.size) == ("HDD", 4000787030016)
    assert (used.storage_class, used.size) == ("SSD", 0)


def test_volume_group_size_matches_planner(csi_baremetal):
    """The size of a volume group is the size of its drive minus the LVM metadata."""
    group, drive = sample(csi_baremetal, "lvg.json"), sample(csi_baremetal, "drive.json")
    assert isinstance(group, VolumeGroup) and isinstance(drive, Drive)
    assert usable_size(drive.size, "HDD", shared=True) == group.size == 4000783007744
    volume, left = sample(csi_baremetal, "volume.json"), sample(csi_baremetal, "ac_lvg.json")
    assert isinstance(volume, Volume)
    assert left.size == group.size - volume.size and volume.size % EXTENT == 0
    assert (volume.owners, volume.location) == (("ss-0",), group.name)


@pytest.mark.parametrize("name", ["acr_today.json", "acr_proposed.json"])
def test_parses_current_and_proposed_reservations(csi_baremetal, name):
    record = sample(csi_baremetal, name)
    assert isinstance(record, Reservation)
    assert (record.name, record.namespace, record.status) == ("default-web-0", "default", "RESERVED")
    assert [(item.request.name, item.request.size) for item in record.requests] == [
        ("www-1-web-0", 2**30),
        ("www-2-web-0", 2**30),
    ]
    assert record.requests[0].capacities == ("0d1e2f30-4a5b-4c6d-8e7f-901a2b3c4d52",)


def test_driver_node_id_from_label_annotation_or_csinode():
    key = "nodes.csi-baremetal.dell.com/uuid"
    labelled = parse_disk_object({"kind": "Node", "metadata": {"name": "a", "uid": "u", "labels": {key: "x"}}})
    annotated = parse_disk_object({"kind": "Node", "metadata": {"name": "a", "uid": "u", "annotations": {key: "y"}}})
    drivers = [{"name": "other", "nodeID": "no"}, {"name": "csi-baremetal", "nodeID": "z"}]
    registered = parse_disk_object({"kind": "CSINode", "metadata": {"name": "a"}, "spec": {"drivers": drivers}})
    assert [labelled, annotated, registered] == [CsiNode("a", "x", "u"), CsiNode("a", "y", "u"), CsiNode("a", "z")]


def test_pod_claims_include_ephemeral_volumes():
    template = {"spec": {"storageClassName": "s", "resources": {"requests": {"storage": "1.5Gi"}}}}
    volumes = [
        {"name": "a", "persistentVolumeClaim": {"claimName": "data"}},
        {"name": "b", "emptyDir": {}},
        {"name": "c", "ephemeral": {"volumeClaimTemplate": template}},
    ]
    record = parse_disk_object({"kind": "Pod", "metadata": {"name": "p"}, "spec": {"volumes": volumes}})
    assert isinstance(record, DiskPod)
    assert record.claims == ("data", "p-c")
    assert [(item.name, item.storage_class, item.size) for item in record.templates] == [("p-c", "s", 1610612736)]


def test_unrelated_kind_returns_none():
    assert parse_disk_object({"kind": "ConfigMap", "metadata": {"name": "x"}}) is None


@pytest.mark.parametrize(
    ("document", "message"),
    [
        ([1], "expected a Kubernetes object, got a list"),
        ({"kind": "Drive", "metadata": {}}, "Drive without a name: metadata.name is missing"),
        (
            {"kind": "Drive", "metadata": {"name": "d"}, "spec": {"Size": "big"}},
            "Drive d: Size must be a whole number",
        ),
        ({"kind": "Drive", "metadata": {"name": "d"}, "spec": 5}, "Drive d"),
        ({"kind": "Volume", "metadata": {"name": "v"}, "spec": {"Owners": "me"}}, "Volume v: Owners must be a list"),
        (
            {"kind": "Pod", "metadata": {"name": "p", "annotations": {"a": True}}, "spec": {}},
            "Pod p: annotations: a must be a string; put it in quotes",
        ),
        (
            {
                "kind": "PersistentVolumeClaim",
                "metadata": {"name": "c"},
                "spec": {"resources": {"requests": {"storage": "x"}}},
            },
            "PersistentVolumeClaim c: resources.requests.storage: 'x' is not a quantity",
        ),
    ],
)
def test_error_names_object_and_field(document, message):
    with pytest.raises(BadInput) as raised:
        parse_disk_object(document)
    assert message in str(raised.value)


@pytest.mark.parametrize("annotated", ["hdd", ""])
def test_the_annotation_overrides_a_claims_storage_class(annotated):
    manifest = claim("data", "ssd", 1)
    manifest["metadata"]["annotations"] = {"volume.beta.kubernetes.io/storage-class": annotated}
    assert parse_disk_object(manifest).storage_class == annotated
