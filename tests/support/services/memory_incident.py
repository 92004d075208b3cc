"""Explain a real OOM kill.

``memory_incident.json`` holds five minutes of one node of Kubernetes 1.34 with 2,400 MiB for its pods, as
`pipeline.collectors.incidents` read them from Prometheus. The kernel's log confirms that it killed Redis
(``shop/sessions``) at the limit for all pods, after the recorder had let ``data/importer`` allocate memory.
"""

import json
from datetime import datetime
from pathlib import Path

import numpy as np

from diagnosis.incidents.procedure import find_incidents
from featurestore.records.incidents import Incident
from pipeline.monitoring.counted_resources import CONNTRACK
from pipeline.node_timeline import NodeSeries, NodeTimeline, PodExit, PodSeries, ReportedStatus, TimelinePod


def explain_recorded_kill(until: datetime | None = None) -> Incident:
    """Find the incident in the measurements, which are first moved so that they end at `until`."""
    data = json.loads((Path(__file__).parents[2] / "inputs/memory_incident.json").read_bytes())
    start = until.timestamp() - data["n_steps"] * data["step_s"] if until else data["start"]
    pods = [
        TimelinePod(name, workload, float(cpu), float(memory), float(limit))
        for name, workload, cpu, memory, limit in data["pods"]
    ]
    keys = {"SOCKETS": CONNTRACK.of_pods, **PodSeries.__members__}
    pod_series = {keys[name]: np.array(values, float) for name, values in data["pod_series"].items()}
    node_series = {NodeSeries[name]: np.array(values, float) for name, values in data["node_series"].items()}
    exits = [
        PodExit(pod, start + offset_s, ReportedStatus[status], code, float(limit))
        for pod, offset_s, status, code, limit in data["exits"]
    ]
    timeline = NodeTimeline(
        data["node"], start, data["step_s"], data["n_steps"], pods, pod_series, node_series, exits
    )
    [incident] = find_incidents(timeline)
    return incident
