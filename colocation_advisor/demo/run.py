"""Run the demo: follow recorded harm to its fix, learn from recorded functions, and plan the example inputs."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

from msgspec import structs

from colocation_advisor.demo import output, served_cluster, service_scan, time_shift
from colocation_advisor.demo.fix_story import BURSTS_NOTE, FixStory, load_fix_story
from colocation_advisor.demo.recording import OWN_BUILD_NOTE, Recording, load_recording
from colocation_advisor.demo.replay_environment import CLUSTER, check_directory, collection_time, replay
from colocation_advisor.demo.results import DemoResult, compare_pairs, strongest_pair
from colocation_advisor.demo.service_scan import ServiceRecording
from colocation_advisor.report.recommendation import evaluate_manifest
from colocation_advisor.scanner import output_files
from colocation_advisor.scanner.analysis import ScanResult
from featurestore.findings.published import read_plan
from featurestore.records.findings import Findings
from featurestore.registry import findings_table, snapshot_file
from featurestore.snapshot import Snapshot
from featurestore.store import queries
from featurestore.store.database import Store
from jobs import config
from jobs.config import client_factories
from jobs.history import collect
from jobs.runtime import listen_socket
from jobs.runtime.manifest_pods import Manifest
from pipeline.records import Period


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
    functions = load_recording(swap)
    story = load_fix_story()
    services = service_scan.load_service_recording()
    stages = {served_cluster.BEFORE_FIX: story.before, served_cluster.AFTER_FIX: story.after}
    with _work_directory(directory) as home, without_setting_variables(), ExitStack() as servers:
        more_settings = ""
        admitted: list[object] = []
        shift = timedelta(0)
        if serve:
            more_settings = servers.enter_context(
                served_cluster.serve_objects(services, home, _check_port(port), admitted)
            )
            for cluster, stage in stages.items():
                more_settings += servers.enter_context(served_cluster.serve_cluster(cluster, stage.objects, home))
            shift = time_shift.measure_age(collection_time(functions))
        path = servers.enter_context(replay(functions, home, more_settings=more_settings))
        settings = config.load_settings(path)
        _forget_earlier_run(settings)
        scans = _tell_fix_story(story, html or (directory and directory / "report.html"), verbose=verbose)
        output.print_introduction(functions)
        result = run_pipeline(functions, settings, shift)
        if verbose:
            output.print_details(result)
        output.print_pairs(result, verbose=verbose)
        output.print_profiles(result)
        output.print_recommendation(result, verbose=verbose)
        if serve:
            _add_note(settings, CLUSTER, OWN_BUILD_NOTE)
            period = Period(story.after.since, story.after.until)
            age = time_shift.keep_within_hour(period, time_shift.measure_age(period.until))
            for (cluster, stage), scan in zip(stages.items(), scans, strict=True):
                served_cluster.store_recording(cluster, stage, scan, settings, age)
                _add_note(
                    settings, cluster, f"before-fix and after-fix are two scans of one recording. {BURSTS_NOTE}"
                )
            served_cluster.collect_and_learn(services, settings)
            output.print_examples(snapshot_file.load_snapshot(settings.store.snapshot))
            return _serve(services, settings, path, admitted)
        output.print_examples()
        output.print_next_steps(path if directory is not None else None)
    return collect.exit_code(result.collection)


def run_pipeline(recording: Recording, settings: config.Settings, shift: timedelta = timedelta(0)) -> DemoResult:
    """Collect from the replayed cluster, train a model, and place a new pod of the most affected function.

    The collected history is moved by `shift` before the training.
    """
    collection, snapshot = collect_and_learn(recording, settings, shift)
    now = collection_time(recording) + shift
    policy = client_factories.build_policy(settings, CLUSTER, mode="prefer")
    pairs = compare_pairs(snapshot, CLUSTER, recording.measured)
    strongest = strongest_pair(pairs)
    pod = recording.new_pods[strongest.evidence.victim if strongest is not None else min(recording.new_pods)]
    manifest = Manifest("Pod", pod["metadata"]["name"], "openwhisk", (), pod)
    recommendation = evaluate_manifest(
        manifest, snapshot, policy, cluster=CLUSTER, namespace=None, at=now
    ).to_recommendation()
    return DemoResult(recording, collection, snapshot, policy, pairs, recommendation)


def collect_and_learn(
    recording: Recording, settings: config.Settings, shift: timedelta = timedelta(0)
) -> tuple[list[collect.CollectionResult], Snapshot]:
    """Collect from the replayed cluster, move its history by `shift`, and train a model."""
    from jobs.history import learn  # It loads Numba and scikit-learn, for which the scan should not wait.

    collection = collect.run(settings, now=lambda: collection_time(recording), clusters=[CLUSTER])
    if shift:
        Store(settings.store.path).write(lambda con: time_shift.shift_history(con, CLUSTER, shift))
    # Training only reads data that was collected before it started.
    learn.run_training(settings, CLUSTER, now=lambda: collection_time(recording) + shift + timedelta(seconds=1))
    return collection, snapshot_file.load_snapshot(settings.store.snapshot)


def _check_port(port: int | None) -> int:
    """Return the port to serve on. Raise `BadInput` before any work is done if it is in use."""
    with listen_socket.bind_socket(config.ServeSettings.model_validate({"port": port})) as sock:
        return int(sock.getsockname()[1])


def _forget_earlier_run(settings: config.Settings) -> None:
    """Delete the demo's clusters from a directory that is used again, because their times may have been moved."""
    if not settings.store.path.exists():
        return
    with Store(settings.store.path).session() as session:
        for cluster in (CLUSTER, served_cluster.CLUSTER, served_cluster.BEFORE_FIX, served_cluster.AFTER_FIX):
            queries.purge_cluster(session, cluster)


def _tell_fix_story(story: FixStory, html: Path | None, *, verbose: bool) -> tuple[ScanResult, ScanResult]:
    output_files.check_destinations(html, None)
    before = service_scan.scan_recording(story.before)
    output.print_harm(before.findings, verbose=verbose)
    if html is not None:
        findings = structs.replace(before.findings, notes=[BURSTS_NOTE, *before.findings.notes])
        output_files.write_report(
            replace(before, findings=findings, source="The demo's recording, before the fixes"), html
        )
    after = service_scan.scan_recording(story.after)
    output.print_fixes(story, after.findings, html)
    return before, after


def _add_note(settings: config.Settings, cluster: str, note: str) -> None:
    findings = read_plan(snapshot_file.load_snapshot(settings.store.snapshot), cluster) or Findings()
    findings = structs.replace(findings, notes=[note, *findings.notes])
    Store(settings.store.path).write(lambda con: findings_table.replace_findings(con, cluster, findings))


def _serve(services: ServiceRecording, settings: config.Settings, path: Path, admitted: list[object]) -> int:
    from colocation_advisor.server.supervisor import serve

    url = f"http://127.0.0.1:{settings.serve.port}"
    output.print_serving(url, path)
    with served_cluster.send_requests(services, url, settings, admitted):
        return serve(settings, path, schedule=False)


@contextmanager
def _work_directory(directory: Path | None) -> Iterator[Path]:
    if directory is not None:
        check_directory(directory)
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
