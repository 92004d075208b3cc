"""Run the demo: scan a recording of services, then collect, learn and recommend on a recording of functions."""

import os
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Any

from featurestore.registry import snapshot_file
from jobs import config
from jobs.config import client_factories
from jobs.demo import output, service_scan
from jobs.demo.recording import Recording, load_recording
from jobs.demo.replay_environment import CLUSTER, collection_time, replay
from jobs.demo.results import DemoResult, compare_pairs, strongest_pair
from jobs.history import collect, learn
from jobs.report.recommendation import evaluate_manifest
from jobs.runtime import listen_socket
from jobs.runtime.manifest_pods import Manifest
from jobs.scan import output_files


def run_demo(
    *,
    directory: Path | None = None,
    serve: bool = False,
    port: int | None = None,
    swap: tuple[str, str] | None = None,
    html: Path | None = None,
    verbose: bool = False,
) -> int:
    """Run the demo, print its results and return the exit code.

    Args:
        directory: Directory for the store and the settings, or None for a temporary one.
        serve: Whether to run the server afterwards, until it is interrupted.
        port: Port of the server, or None for the default.
        swap: Two functions whose names are swapped in the recording, to show that the results come from the data.
        html: File for the report of the scan. Defaults to ``report.html`` in `directory`, or no report.
        verbose: Whether to print details.
    """
    recording = load_recording(swap)
    with _work_directory(directory) as home, without_setting_variables(), replay(recording, home, port=port) as path:
        settings = config.load_settings(path)
        if serve:
            listen_socket.bind_socket(settings.serve).close()  # Fail early if the port is in use.
        output.print_next_steps(path if directory is not None else None, verbose=verbose)
        _scan_services(html or (directory and directory / "report.html"), verbose=verbose)
        output.print_introduction(recording)
        result = run_pipeline(recording, settings)
        if verbose:
            output.print_details(result)
        output.print_pairs(result, verbose=verbose)
        output.print_recommendation(result, verbose=verbose)
        if serve:
            return _serve(settings, path)
    return collect.exit_code(result.collection)


def run_pipeline(recording: Recording, settings: config.Settings) -> DemoResult:
    """Collect from the replayed cluster, train a model, and place a new pod of the most affected function."""
    now = collection_time(recording)
    collection = collect.run(settings, now=lambda: now)
    # Training only reads data that was collected before it started.
    learn.run_training(settings, CLUSTER, now=lambda: now + timedelta(seconds=1))
    snapshot = snapshot_file.load_snapshot(settings.store.snapshot)
    policy = client_factories.build_policy(settings, CLUSTER, mode="prefer")
    pairs = compare_pairs(snapshot, CLUSTER, recording.measured)
    strongest = strongest_pair(pairs)
    pod = new_pod(strongest.evidence.victim if strongest is not None else min(recording.manifest["functions"]))
    manifest = Manifest("Pod", pod["metadata"]["name"], "openwhisk", (), pod)
    recommendation = evaluate_manifest(
        manifest, snapshot, policy, cluster=CLUSTER, namespace=None, at=now
    ).to_recommendation()
    return DemoResult(recording, collection, snapshot, policy, pairs, recommendation)


def new_pod(function: str) -> Mapping[str, Any]:
    """Build a pod as OpenWhisk creates it. It has no function labels yet, but its name identifies the function."""
    name = f"wskrecorded-invoker-00-999-{function.replace('/', '-')}"
    resources = {"cpu": "100m", "memory": "256Mi"}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": name,
            "namespace": "openwhisk",
            "labels": {"name": name, "user-action-pod": "true", "invoker": "invoker0", "release": "recorded"},
        },
        "spec": {
            "containers": [
                {"name": "user-action", "image": "recorded/runtime", "resources": {"requests": resources}},
            ]
        },
    }


def _scan_services(html: Path | None, *, verbose: bool) -> None:
    output_files.check_destinations(html, None)
    recording = service_scan.load_service_recording()
    output.print_scan_introduction(recording)
    result = replace(service_scan.scan_recording(recording), source="the demo's recording")
    if html is not None:
        output_files.write_report(result, html)
    output.print_scan(recording, result.findings, html, verbose=verbose)


def _serve(settings: config.Settings, path: Path) -> int:
    from jobs.server.supervisor.main import serve

    port = listen_socket.listen_port(settings.serve)
    address = f"at http://127.0.0.1:{port}/" if port else "on the port shown in the log"
    output.print_line()
    output.print_line(f"The web UI is {address}. The API is under /v1 and the metrics at /metrics.")
    output.print_line(f"Settings: {path}. Press Ctrl-C to stop.")
    return serve(settings, path, schedule=False)


@contextmanager
def _work_directory(directory: Path | None) -> Iterator[Path]:
    if directory is not None:
        directory.mkdir(parents=True, exist_ok=True)
        yield directory
        return
    with tempfile.TemporaryDirectory(prefix="colocate-demo-") as name:
        yield Path(name)


@contextmanager
def without_setting_variables() -> Iterator[None]:
    """Hide ``COLOCATE_*`` variables, which could point the demo at a real store."""
    saved = {name: os.environ.pop(name) for name in list(os.environ) if name.upper().startswith("COLOCATE_")}
    try:
        yield
    finally:
        os.environ.update(saved)
