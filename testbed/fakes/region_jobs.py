"""Create a stream job with regions, PEs and pods in a real or fake cluster, and record its status writes."""

import contextlib
import json
import socket
import time
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any

from jobs.streams import lifecycle
from jobs.streams.job_file import parse_definition, read_job_file
from jobs.streams.regions import kubernetes_resources
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import SourceError
from testbed.fakes.kube_api import KubeApi
from testbed.programs import ports

JSON, MERGE = "application/json", "application/merge-patch+json"
API_VERSION = "streams.ibm.com/v1"
#: Address template of simulated PEs.
ADDRESS = "127.0.{high}.{low}"


def wait_for(condition: Callable[[], bool], seconds: float = 20.0, what: str = "it", every: float = 0.01) -> None:
    """Wait until `condition` holds; fails when it does not in time."""
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, f"{what} did not happen in time"
        time.sleep(every)


def free_udp_port() -> int:
    return ports.free_port(socket.SOCK_DGRAM)


def free_ports() -> tuple[int, int]:
    """Return two adjacent free ports for an operator."""
    first = ports.free_port(neighbours=2)
    return first, first + 1


class JobFixture:
    """A stream job in a namespace. `regions` are the entries of its job file."""

    def __init__(
        self,
        client: KubernetesClient,
        name: str,
        regions: list[dict[str, Any]],
        directory: Path,
        namespace: str = "default",
    ) -> None:
        self.client, self.name, self.namespace = client, name, namespace
        self.regions = regions
        self.pes = sorted({pe for region in regions for pe in region["pesInRegion"]})
        document = {"job": name, "namespace": namespace, "consistentRegions": regions}
        self.file = directory / f"{name}.json"
        self.file.write_text(json.dumps(document))
        self.launches = dict.fromkeys(self.pes, 1)

    def apply(self) -> None:
        """Submit the job file."""
        options = lifecycle.Options(datetime.now(UTC), timedelta(seconds=60), change_nodes=False)
        outcome = lifecycle.submit(self.client, parse_definition(read_job_file(self.file), "job"), options)
        assert not outcome.evaluation.conflicts

    def send(
        self, method: str, path: str, body: Mapping[str, Any] | None = None, kind: str = "application/json"
    ) -> Any:
        encoded = None if body is None else json.dumps(body).encode()
        return json.loads(self.client.send(method, path, encoded, kind))

    def element_path(self, pe: int) -> str:
        return f"{api_paths.PES.path(self.namespace)}/{self.name}-{pe}"

    def pod_path(self, pe: int) -> str:
        return f"{api_paths.PODS.path(self.namespace)}/{self.name}-{pe}-{self.launches[pe]}"

    def run_pes(self) -> None:
        """Create all processing elements with running pods, connected."""
        for pe in self.pes:
            spec = {
                "jobName": self.name,
                "peId": pe,
                "consistentRegionIndices": [r["regionIndex"] for r in self.regions if pe in r["pesInRegion"]],
                "launchCount": 1,
            }
            labels = {kubernetes_resources.JOB_LABEL: self.name, kubernetes_resources.REGION_LABEL: "true"}
            body = {
                "apiVersion": API_VERSION,
                "kind": "ProcessingElement",
                "metadata": {"name": f"{self.name}-{pe}", "labels": labels},
                "spec": spec,
            }
            self.send("POST", api_paths.PES.path(self.namespace), body)
            self.run_pod(pe)
            self.connect(pe, "Full")

    def run_pod(self, pe: int, phase: str = "Running") -> None:
        """Create the pod of a PE's current launch and report it as running."""
        owner = self.send("GET", self.element_path(pe))
        labels = {
            "app": "streams",
            "svc": "pe",
            kubernetes_resources.JOB_LABEL: self.name,
            kubernetes_resources.REGION_LABEL: "true",
            kubernetes_resources.PE_LABEL: f"{self.name}-{pe}",
            kubernetes_resources.LAUNCH_COUNT_LABEL: str(self.launches[pe]),
        }
        reference = {
            "apiVersion": API_VERSION,
            "kind": "ProcessingElement",
            "name": owner["metadata"]["name"],
            "uid": owner["metadata"]["uid"],
        }
        body = {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {
                "name": f"{self.name}-{pe}-{self.launches[pe]}",
                "labels": labels,
                "ownerReferences": [reference],
            },
            "spec": {"containers": [{"name": "pe", "image": "pe"}], "nodeName": "nowhere"},
        }
        self.send("POST", api_paths.PODS.path(self.namespace), body)
        self.phase(pe, phase)

    def phase(self, pe: int, phase: str) -> None:
        self.send("PATCH", f"{self.pod_path(pe)}/status", {"status": {"phase": phase}}, MERGE)

    def connect(self, pe: int, connectivity: str) -> None:
        self.send("PATCH", f"{self.element_path(pe)}/status", {"status": {"connectivity": connectivity}}, MERGE)

    def relaunch(self, pe: int) -> None:
        """Delete a PE's pod, increment its launch count, and create a pending replacement."""
        with contextlib.suppress(SourceError):
            self.client.send("DELETE", self.pod_path(pe), json.dumps({"gracePeriodSeconds": 0}).encode())
        self.launches[pe] += 1
        self.send("PATCH", self.element_path(pe), {"spec": {"launchCount": self.launches[pe]}}, MERGE)
        self.run_pod(pe, "Pending")

    def resource(self, region: int = 0) -> dict[str, Any]:
        """One region's resource."""
        result: dict[str, Any] = self.send(
            "GET",
            f"{api_paths.REGIONS.path(self.namespace)}/{kubernetes_resources.region_name(self.name, region)}",
        )
        return result

    def status(self, region: int = 0) -> dict[str, Any]:
        status: dict[str, Any] = self.resource(region).get("status") or {}
        return status

    def has_started(self) -> bool:
        """Whether an operator has noted in its resource that it runs."""
        path = f"{api_paths.REGION_OPERATORS.path(self.namespace)}/{kubernetes_resources.operator_name(self.name)}"
        return (self.send("GET", path).get("status") or {}).get("hasStarted") is True

    def wait(self, region: int = 0, seconds: float = 20.0, **wanted: object) -> dict[str, Any]:
        """Wait until the status of a region has the `wanted` values."""
        last: dict[str, Any] = {}

        def matches() -> bool:
            nonlocal last
            last = self.status(region)
            return all(last.get(key) == value for key, value in wanted.items())

        try:
            wait_for(matches, seconds)
        except AssertionError:
            raise AssertionError(f"region {region} is not {wanted} but {last}") from None
        return last


class StatusRecorder:
    """Records every status written for a job's regions, and can kill the operator during a write."""

    def __init__(self, api: KubeApi, job: JobFixture) -> None:
        prefix = f"{api_paths.REGIONS.path(job.namespace)}/{job.name}-cr"
        self.statuses: dict[int, list[dict[str, Any]]] = {entry["regionIndex"]: [] for entry in job.regions}
        self.killed = False
        self._kill: Callable[[], None] | None = None
        self._after = 0
        write = api.write

        def recording_write(method: str, path: str, body: dict[str, Any]) -> tuple[int, dict[str, Any]]:
            response = write(method, path, body)
            if path.startswith(prefix) and path.endswith("/status") and response[0] == 200:
                index = int(path.removeprefix(prefix).split("/")[0])
                self.statuses[index].append(json.loads(json.dumps(response[1]["status"])))
                self._after -= 1
                if self._kill is not None and self._after < 0:
                    kill, self._kill = self._kill, None
                    kill()
                    self.killed = True
            return response

        api.write = recording_write  # type: ignore[method-assign]

    def kill_during_write(self, after: int, kill: Callable[[], None]) -> None:
        """Call `kill` after `after` more writes, once the next write is applied but not yet answered."""
        self.killed, self._after, self._kill = False, after, kill

    def violations(self, checkpoints: Mapping[int, list[set[int]]]) -> list[str]:
        """Return invariant violations, such as reused IDs or checkpoints that a PE never took."""
        result = []
        for index, statuses in self.statuses.items():
            drained = [
                entry["currentSeqID"]
                for before, entry in pairwise(statuses)
                if entry["state"] == "DRAINING" and before["state"] != "DRAINING"
            ]
            completed = [entry["lastCompletedSeqID"] for entry in statuses]
            if drained != sorted(set(drained)):
                result.append(f"region {index}: drained {drained}")
            if completed != sorted(completed):
                result.append(f"region {index}: completed {completed}")
            untaken = [
                last for last in set(completed) - {0} if not all(last in taken for taken in checkpoints[index])
            ]
            result += [f"region {index}: {last} was completed without a checkpoint" for last in untaken]
            resets = [
                entry
                for before, entry in pairwise(statuses)
                if (before["state"], entry["state"]) == ("RESETTING", "PROCESSING")
            ]
            if any(entry["lastCompletedReset"] != entry["lastCompletedSeqID"] for entry in resets):
                result.append(f"region {index}: reset to another checkpoint than the last completed one")
            if any(entry["lastCompletedSeqID"] >= entry["currentSeqID"] for entry in statuses):
                result.append(f"region {index}: completed what was not begun")
        return result
