"""Record the responses of a real Prometheus server that holds the recording's history.

The collectors send their queries through a proxy that stores each response.
``colocation_advisor/demo/recording/README.md`` explains how to start the server.
"""

import argparse
import sys
import tempfile
import urllib.error
import urllib.request
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import urlencode

from colocation_advisor.demo import recording as demo_recording
from colocation_advisor.demo import replay_environment
from colocation_advisor.demo.fake_servers import CLOCK_QUERY, parse_range_query, serve_json
from colocation_advisor.doctor.check_runner import run_checks
from jobs import config
from jobs.history import collect
from pipeline.errors import ColocationError
from tools.recorder import assemble


def record_responses(recording: demo_recording.Recording, prometheus: str) -> dict[demo_recording.RangeQuery, str]:
    """Run the doctor and collect usage as the tutorial does, and return the response to each query."""
    responses: dict[demo_recording.RangeQuery, str] = {}

    def forward(path: str, parameters: Mapping[str, str]) -> tuple[int, bytes]:
        request = f"{prometheus}{path}?{urlencode(parameters)}"
        try:
            with urllib.request.urlopen(request, timeout=60) as response:
                body: bytes = response.read()
        except urllib.error.HTTPError as error:
            return error.code, error.read()
        if parameters.get("query") != CLOCK_QUERY:
            responses[parse_range_query(parameters)] = body.decode()
        return 200, body

    with (
        tempfile.TemporaryDirectory() as directory,
        serve_json(forward) as proxy,
        replay_environment.replay(recording, Path(directory), prometheus=proxy) as settings,
    ):
        now = replay_environment.collection_time(recording)
        list(run_checks(config.load_settings(settings), now))
        outcomes = [*collect.run(config.load_settings(settings), now=lambda: now)]
        # A second collection starts near the end of the first, so it asks for other raw samples.
        outcomes += collect.run(config.load_settings(settings), now=lambda: now, only=("windows",))
    for outcome in outcomes:
        if outcome.outcome != "ok":
            raise ColocationError(f"{outcome.source}/{outcome.scope}: {outcome.message}")
    return responses


def write_responses(path: Path, responses: Mapping[demo_recording.RangeQuery, str]) -> None:
    """Write the responses to a file, sorted by query."""
    names = ("query", "start", "end", "step")
    assemble.write_json(
        path, [{**dict(zip(names, key, strict=True)), "body": responses[key]} for key in sorted(responses)]
    )


def main(arguments: list[str] | None = None) -> int:
    """Record the responses and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m tools.recorder.prometheus_responses", description=__doc__)
    parser.add_argument("--recording", type=Path, default=demo_recording.DIRECTORY, help="directory of the recording")
    parser.add_argument("--prometheus", required=True, help="URL of a Prometheus that holds the recording's history")
    options = parser.parse_args(arguments)
    path = options.recording / demo_recording.RESPONSES_FILE
    try:
        responses = record_responses(
            demo_recording.load_recording(directory=options.recording, with_responses=False), options.prometheus
        )
    except ColocationError as error:
        sys.stderr.write(f"{error}\n")
        return 2
    write_responses(path, responses)
    sys.stdout.write(f"{path}: {len(responses)} responses\n")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
