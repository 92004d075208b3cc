"""Find the nodes that can attach the network disks of a StatefulSet's pods."""

import numpy as np

from featurestore.array_types import Mask
from pipeline.objects.cluster_state import ScheduledPod
from remedies.model.cluster import Cluster
from remedies.model.patches import read_mapping
from rules.affinity.node_selector_matching import term_mask


def find_attachable_nodes(cluster: Cluster, pod: ScheduledPod) -> Mask | None:
    """Return the nodes that can attach all of a pod's claims, or None unless each is a CSI disk of a whole zone."""
    nodes = cluster.view.nodes
    is_attachable = np.ones(len(nodes), bool)
    for volume in pod.manifest["spec"].get("volumes") or ():
        if claim := read_mapping(volume, "persistentVolumeClaim").get("claimName"):
            disk = cluster.state.volumes.get((pod.record.namespace, claim), {})
            terms = read_mapping(disk, "nodeAffinity", "required").get("nodeSelectorTerms") or ()
            keys = [expression["key"] for term in terms for expression in term.get("matchExpressions") or ()]
            is_zonal = bool(keys) and all(key.endswith(("/zone", "/region")) for key in keys)
            if "csi" not in disk or not is_zonal:
                return None
            is_attachable &= np.any([term_mask(nodes, term) for term in terms], axis=0)
    return is_attachable
