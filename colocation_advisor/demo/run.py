"""Run the demo: learn from recorded functions, plan the examples, diagnose recorded services, and prove fixes."""

import os
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Final

from msgspec import structs

from colocation_advisor.demo import (
    example_inputs,
    first_day,
    output,
    served_cluster,
    service_scan,
    time_shift,
)
from colocation_advisor.demo.fix_story import BURSTS_NOTE, FixStory, load_fix_story
from colocation_advisor.demo.recording import Recording, load_recording
from colocation_advisor.demo.replay_environment import CLUSTER, check_directory, collection_time, replay
from colocation_advisor.demo.results import DemoResult, compare_pairs, strongest_pair
from colocation_advisor.demo.service_scan import ServiceRecording
from colocation_advisor.report.recommendation import evaluate_manifest
from colocation_advisor.scanner import output_files
from colocation_advisor.scanner.result import ScanResult
from diagnosis.problems import findings_table
from diagnosis.problems.published import read_plan
from featurestore.numeric.parallel_map import create_pool
from featurestore.records.findings import Findings
from featurestore.snapshot import Snapshot
from featurestore.store.engine.database import Store
from featurestore.store.tables import queries
from interference.registry import snapshot_file
from jobs import config
from jobs.config import client_factories
from jobs.history import collect
from jobs.runtime import listen_socket, logs
from jobs.runtime.manifest_pods import Manifest
from jobs.runtime.signals import SHUTDOWN_TIMEOUT_S
from jobs.scheduler import processes
from pipeline.records import Period

_SOURCE_SETTINGS: Final = """\
# The recording ends here. Without this line, the commands read up to the present.
schedule.as_of = {end}
# Let the webhook change pods. By default, it only records its advice.
advice.mode = "prefer"
"""

type _OnCollected = Callable[[list[collect.CollectionResult]], None]


def run_demo(
    *,
    directory: Path | None = None,
    swap: tuple[str, str] | None = None,
    html: Path | None = None,
    verbose: bool = False,
) -> int:
    """Run the demo, print its results and return the exit code.

    Args:
        directory: Directory for the store and the settings, or None for a temporary one.
        swap: Two functions whose names are swapped in the recording, to show that the results come from the data.
        html: File for the report of the scan. Defaults to ``report.html`` in `directory`, or no report.
        verbose: Whether to print details.
    """
    functions = load_recording(swap)
    story = load_fix_story()
    report = html or (directory and directory / "report.html")
    with (
        _work_directory(directory) as home,
        without_setting_variables(),
        replay(functions, home) as path,
        create_pool(1, processes=True) as pool,
    ):
        output_files.check_destinations(report, None)
        slow_service = pool.submit(_ask_in_background)
        settings = config.load_settings(path)
        _forget_earlier_run(settings)
        result = _show_functions(functions, settings, timedelta(0), verbose=verbose)
        output.print_requirements(verbose=verbose)
        before = _scan_before_fixes(story, report)
        output.print_harm(before.findings, verbose=verbose)
        output.print_fixes(story, service_scan.scan_recording(story.after).findings, verbose=verbose)
        output.print_slow_service(slow_service.result(), verbose=verbose)
        output.print_release(service_scan.check_release(story.before, before))
        output.print_next_steps(path if directory is not None else None, report)
    return collect.exit_code(result.collection)


def serve_demo(
    *,
    directory: Path | None = None,
    port: int | None = None,
    swap: tuple[str, str] | None = None,
    html: Path | None = None,
    verbose: bool = False,
) -> int:
    """Like `run_demo`, and run ``colocate serve`` on `port` until the user interrupts it.

    The server starts as soon as the first cluster is stored. It loads the others when their snapshots appear.
    """
    port = _check_port(port)
    url = f"http://127.0.0.1:{port}"
    functions = load_recording(swap)
    story = load_fix_story()
    services = service_scan.load_service_recording()
    report = html or (directory and directory / "report.html")
    admitted: list[object] = []
    with (
        suppress(KeyboardInterrupt),
        _interrupt_on_signals(),
        _work_directory(directory) as home,
        without_setting_variables(),
        ExitStack() as stack,
    ):
        more_settings = stack.enter_context(served_cluster.serve_objects(services, home, port, admitted))
        for cluster, stage in ((served_cluster.BEFORE_FIX, story.before), (served_cluster.AFTER_FIX, story.after)):
            more_settings += stack.enter_context(served_cluster.serve_cluster(cluster, stage.objects, home))
        path = stack.enter_context(replay(functions, home, more_settings=more_settings))
        settings = config.load_settings(path)
        _forget_earlier_run(settings)

        period = Period(story.after.since, story.after.until)
        age = time_shift.keep_within_hour(period, time_shift.measure_age(period.until))
        output_files.check_destinations(report, None)
        before = _scan_before_fixes(story, report)
        _store_stage(served_cluster.BEFORE_FIX, story.before, before, settings, age)
        server = processes.start_child("colocation_advisor.cli", ("--config", str(path), "serve", "--no-schedule"))
        stack.callback(processes.terminate_children, [server], SHUTDOWN_TIMEOUT_S)
        served_cluster.wait_until_ready(url, server)
        if server.returncode is not None:
            return server.returncode
        output.print_loading(url)

        after = service_scan.scan_recording(story.after)
        _store_stage(served_cluster.AFTER_FIX, story.after, after, settings, age)
        _show_functions(functions, settings, _choose_shift(functions), verbose=verbose)
        _store_calls(settings)
        served_cluster.collect_and_learn(services, settings)
        output.print_requirements(snapshot_file.load_snapshot(settings.store.snapshot), verbose=verbose)
        output.print_harm(before.findings, verbose=verbose)
        output.print_fixes(story, after.findings, verbose=verbose)
        output.print_slow_service(_ask_why_slow(), verbose=verbose)
        output.print_release(service_scan.check_release(story.before, before))
        output.print_serving(url, path)
        served_cluster.send_requests(services, url, settings, admitted, server)
        return server.wait()
    return 0


def serve_sources(directory: Path, swap: tuple[str, str] | None = None) -> int:
    """Replay the recording of functions until the user interrupts it, for a ``colocate collect`` of their own.

    The directory gets the settings that point to the fake servers, the example inputs, and a recording of rare
    functions.
    """
    recording = load_recording(swap)
    more_settings = _SOURCE_SETTINGS.format(end=collection_time(recording).isoformat())
    region = example_inputs.build_region_resource(recording.end - timedelta(minutes=1))
    with (
        suppress(KeyboardInterrupt),
        _interrupt_on_signals(),
        _work_directory(directory) as home,
        without_setting_variables(),
        replay(recording, home, more_settings=more_settings, regions=[region]) as path,
    ):
        _forget_earlier_run(config.load_settings(path))
        for file in example_inputs.TUTORIAL_FILES:
            if not (home / file.name).exists():  # The user may have edited it.
                shutil.copyfile(file, home / file.name)
        shutil.copytree(first_day.DIRECTORY, home / "first-day", copy_function=shutil.copyfile, dirs_exist_ok=True)
        output.print_sources(path)
        while True:
            time.sleep(3600)  # On Windows, Ctrl-C interrupts a sleep, but not the wait for an event.
    return 0


@contextmanager
def _interrupt_on_signals() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, so that the demo stops its server and deletes its files."""
    numbers = [number for number in signal.Signals if number.name in ("SIGINT", "SIGTERM", "SIGHUP")]
    handlers = [signal.signal(number, signal.default_int_handler) for number in numbers]
    try:
        yield
    finally:
        for number, handler in zip(numbers, handlers, strict=True):
            signal.signal(number, handler)


def run_pipeline(
    recording: Recording,
    settings: config.Settings,
    shift: timedelta = timedelta(0),
    on_collected: _OnCollected | None = None,
) -> DemoResult:
    """Collect from the replayed cluster, train a model, and place a new pod of the most affected function.

    The collected history is reported to `on_collected`, and moved by `shift` before the training.
    """
    collection, snapshot = collect_and_learn(recording, settings, shift, on_collected)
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
    recording: Recording,
    settings: config.Settings,
    shift: timedelta = timedelta(0),
    on_collected: _OnCollected | None = None,
) -> tuple[list[collect.CollectionResult], Snapshot]:
    """Collect from the replayed cluster, move its history by `shift`, and train a model."""
    from jobs.history import learn  # With --serve, the first page should not wait for this slow import.

    collection = collect.run(settings, now=lambda: collection_time(recording), clusters=[CLUSTER])
    if on_collected is not None:
        on_collected(collection)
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
        for cluster in (CLUSTER, *served_cluster.CLUSTERS):
            queries.purge_cluster(session, cluster)
    settings.store.snapshot.unlink(missing_ok=True)


def _scan_before_fixes(story: FixStory, html: Path | None) -> ScanResult:
    before = service_scan.scan_recording(story.before)
    if html is not None:
        labelled = replace(before, source="The demo's recording, before the fixes")
        output_files.write_html(labelled.to_html(), html)
    return before


def _ask_in_background() -> Findings:
    logs.configure(logs.LEVELS["warning"])
    return _ask_why_slow()


def _ask_why_slow() -> Findings:
    return service_scan.scan_recording(service_scan.load_call_recording()).findings


def _choose_shift(recording: Recording) -> timedelta:
    """Return the shift that moves the functions close to the present, and keeps the figures of the tutorials."""
    period = Period(recording.start, collection_time(recording))
    return time_shift.keep_within_hour(period, time_shift.measure_age(period.until))


def _show_functions(
    recording: Recording, settings: config.Settings, shift: timedelta, *, verbose: bool
) -> DemoResult:
    output.print_introduction()
    result = run_pipeline(recording, settings, shift, partial(output.print_collection, recording, verbose=verbose))
    output.print_pairs(result, verbose=verbose)
    output.print_classes(result, first_day.predict_rare_functions(), verbose=verbose)
    output.print_recommendation(result, verbose=verbose)
    return result


def _store_stage(
    cluster: str, stage: ServiceRecording, scan: ScanResult, settings: config.Settings, age: timedelta
) -> None:
    served_cluster.store_recording(cluster, stage, scan, settings, age)
    _add_note(settings, cluster, f"before-fix and after-fix are two scans of one recording. {BURSTS_NOTE}")


def _store_calls(settings: config.Settings) -> None:
    recording = service_scan.widen_to_cluster(service_scan.load_call_recording())
    scan = service_scan.scan_recording(recording)
    period = Period(scan.findings.since or recording.since, recording.until)
    age = time_shift.keep_within_hour(period, time_shift.measure_age(period.until))
    served_cluster.store_recording(served_cluster.CALLS, recording, scan, settings, age)


def _add_note(settings: config.Settings, cluster: str, note: str) -> None:
    findings = read_plan(snapshot_file.load_snapshot(settings.store.snapshot), cluster) or Findings()
    findings = structs.replace(findings, notes=[note, *findings.notes])
    Store(settings.store.path).write(lambda con: findings_table.replace_findings(con, cluster, findings))


@contextmanager
def _work_directory(directory: Path | None) -> Iterator[Path]:
    if directory is not None:
        check_directory(directory, [f"{cluster}/kubeconfig.json" for cluster in served_cluster.CLUSTERS])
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
