"""Run the planners on the hand-written inputs in ``examples``, which the top-level ``examples`` folder repeats."""

from collections.abc import Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

from featurestore.snapshot import Snapshot
from jobs.disks import inputs as disk_inputs
from jobs.hpa import input_files
from jobs.streams.hosts.evaluation import SEARCH_TIME_LIMIT, JobEvaluation, evaluate_job
from jobs.streams.hosts.inputs import read_cluster_state
from jobs.streams.job_file import JobDefinition, parse_definition, read_job_file
from jobs.streams.regions.kubernetes_resources import region_name
from rules.disks.replicas import ReplicaPlan, plan_replicas
from rules.hpa.cluster_placement import PlacementResult, place_applications
from rules.hpa.fleet_capacity import fleet_from_records, fleet_from_snapshot
from rules.regions import events
from rules.regions.model import RegionSpec, create_region
from rules.regions.resource_serialization import API_VERSION, REGION_KIND, to_wire_format
from rules.regions.state_machine import step

DIRECTORY: Final = Path(__file__).parent / "examples"
INTENTS: Final = DIRECTORY / "hardware-intents" / "intents.yaml"
STREAM_JOB: Final = DIRECTORY / "host-constraints" / "job.yaml"
STREAM_NODES: Final = DIRECTORY / "host-constraints" / "nodes.yaml"
STATEFUL_SET: Final = DIRECTORY / "disks" / "web.yaml"
DISK_STATE: Final = DIRECTORY / "disks" / "state"
#: The files that the tutorial's commands read.
TUTORIAL_FILES: Final = (
    DIRECTORY / "affinity" / "pod.yaml",
    DIRECTORY / "webhook" / "review.json",
    DIRECTORY / "hardware-intents" / "manifests.yaml",
    INTENTS,
    STREAM_JOB,
)

#: The time between two replies of the scripted PEs.
_REPLY_MS: Final = 400


class RegionStep(NamedTuple):
    """An event of a consistent region, and what its state machine made of it."""

    event: events.Event
    outcome: events.TransitionResult


def place_intents(served: Snapshot | None = None) -> PlacementResult:
    """Rank the `served` clusters, as the web UI does, or else two example clusters, for the hardware intents."""
    clusters = {name: input_files.read_nodes(INTENTS.with_name(f"{name}.yaml")) for name in ("edge", "hub")}
    intents = input_files.read_intents([INTENTS]).intents
    fleet = fleet_from_snapshot(served, []) if served else fleet_from_records(clusters)
    return place_applications(intents, fleet)


def read_stream_job(file: Path = STREAM_JOB) -> JobDefinition:
    """Read a stream job with its consistent regions."""
    return parse_definition(read_job_file(file), str(file))


def place_stream_job() -> JobEvaluation:
    """Translate the example job's host constraints for the example nodes."""
    return evaluate_job(read_stream_job().job, read_cluster_state(STREAM_NODES), SEARCH_TIME_LIMIT)


def plan_disks() -> list[ReplicaPlan]:
    """Choose drives for each replica of the example StatefulSet."""
    [workload] = disk_inputs.read_pods(STATEFUL_SET, all_replicas=True)
    objects = [*workload.extra_objects, *disk_inputs.read_state_directory(DISK_STATE)]
    return plan_replicas([workload.pod, *workload.later_replicas], disk_inputs.inventory_from_objects(objects))


def run_region(spec: RegionSpec, start: datetime) -> Iterator[RegionStep]:
    """Take a periodic region through a checkpoint, the failure of a PE, and the reset to that checkpoint."""
    outcome = events.TransitionResult(create_region(spec))
    now_ms = round(1000 * start.timestamp())

    def apply(event: events.Event, delay_ms: int = _REPLY_MS) -> RegionStep:
        nonlocal outcome, now_ms
        now_ms += delay_ms
        outcome = step(outcome.region, event, now_ms)
        return RegionStep(event, outcome)

    yield apply(events.BecameHealthy(clean=True))
    assert outcome.timer is not None
    yield apply(events.timeout_event(outcome.timer), round(1000 * outcome.timer.seconds))
    checkpoint = outcome.region.status.current_seq_id
    for pe in spec.pes_in_region:
        yield apply(events.CheckpointDone(pe, checkpoint))
    yield apply(events.BecameUnhealthy())
    yield apply(events.BecameHealthy(clean=False))
    for pe in spec.pes_in_region:
        yield apply(events.ResetDone(pe, checkpoint, attempt=0))


def build_region_resource(start: datetime) -> Mapping[str, Any]:
    """Return the example job's ConsistentRegion as its operator would have written it after `run_region`."""
    definition = read_stream_job()
    *_, last = run_region(definition.regions[0], start)
    region = last.outcome.region
    return {
        "apiVersion": API_VERSION,
        "kind": REGION_KIND,
        "metadata": {
            "name": region_name(definition.job.name, 0),
            "namespace": definition.job.namespace,
            "resourceVersion": "1",
        },
        "spec": to_wire_format(region.spec),
        "status": to_wire_format(region.status),
    }
