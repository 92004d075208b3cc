"""Serve the recording from fake servers, and write a settings file that points to them."""

import json
import threading
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from colocation_advisor.demo import fake_openwhisk, fake_servers
from colocation_advisor.demo.fake_servers import serve_json
from colocation_advisor.demo.recording import Recording
from colocation_advisor.scanner.checksum_comments import add_checksum, is_edited
from pipeline.errors import BadInput
from pipeline.file_io import read_text

#: The name of the cluster that ran the recorded functions.
CLUSTER = "functions"

_WRITTEN_NAMES = ("colocate.toml", "colocation.duckdb", "colocation.snapshot", "kubeconfig.json", "first-day")
_TITLE = "# Written by the demo. A real cluster is configured in the same way.\n"
_SETTINGS = """\
advice.stale_after = "36500d"
# The recording is short.
schedule.backfill = "{hours}h"
schedule.step = "1m"
{more_settings}
[store]
path = {path}
# The recording is old, so disable retention.
retention = "36500d"

[[clusters]]
name = "{cluster}"

[clusters.kubernetes]
kubeconfig = {kubeconfig}

[clusters.prometheus]
url = "{prometheus}"

[clusters.openwhisk]
url = "{openwhisk}"
"""

_NAMESPACE = """
[[clusters.openwhisk.namespaces]]
name = "{name}"
key = "{key}"
"""


def collection_time(recording: Recording) -> datetime:
    """Return the simulated time of the collection, just after the recording ends."""
    return recording.end + timedelta(seconds=5)


def check_directory(directory: Path, more_names: Sequence[str]) -> None:
    """Raise `BadInput` if the demo would replace a file in a directory that it has not written."""
    settings = directory / "colocate.toml"
    text = read_text(settings) if settings.is_file() else ""
    if is_edited(text):
        raise BadInput(f"--directory: {settings} has been edited; choose another directory")
    is_reused = text.startswith(_TITLE)
    for path in (directory / name for name in (*_WRITTEN_NAMES, *more_names)):
        if path.is_symlink() or (path.exists() and not is_reused):
            raise BadInput(f"--directory: {path} was not written by the demo; choose another directory")


@contextmanager
def replay(
    recording: Recording,
    directory: Path,
    *,
    prometheus: str | None = None,
    more_settings: str = "",
    regions: Sequence[Any] = (),
) -> Iterator[Path]:
    """Run the fake servers on loopback for the duration of the context.

    Args:
        recording: The data to serve.
        directory: Directory for the settings, the kubeconfig and the store.
        prometheus: URL of a Prometheus server to use instead of the recorded responses.
        more_settings: TOML for the beginning of the settings file.
        regions: ConsistentRegions that the Kubernetes API lists.

    Yields:
        The path of the settings file.
    """
    keys = {name: f"{name}:recorded" for name in recording.namespaces}
    closing = threading.Event()
    with ExitStack() as servers:
        servers.callback(closing.set)
        cluster = servers.enter_context(serve_json(fake_servers.kubernetes_handler(recording, closing, regions)))
        if prometheus is None:
            prometheus = servers.enter_context(
                serve_json(fake_servers.prometheus_handler(recording.prometheus_responses))
            )
        activations = fake_openwhisk.ActivationsApi(recording.activations, keys)
        platform = servers.enter_context(fake_servers.serve_with_login(activations.respond))
        kubeconfig = fake_servers.write_kubeconfig(directory, cluster)
        settings = directory / "colocate.toml"
        text = _SETTINGS.format(
            path=_toml_string(directory / "colocation.duckdb"),
            hours=_window_hours(recording),
            more_settings=more_settings,
            cluster=CLUSTER,
            kubeconfig=_toml_string(kubeconfig),
            prometheus=prometheus,
            openwhisk=platform,
        )
        if recording.invoker_log:
            text += 'invoker_namespace = "openwhisk"\n'
        text += "".join(_NAMESPACE.format(name=name, key=key) for name, key in keys.items())
        settings.write_text(add_checksum(_TITLE, text), encoding="utf-8")
        yield settings


def _window_hours(recording: Recording) -> int:
    return 1 + -(-(recording.end - recording.start) // timedelta(hours=1))


def _toml_string(path: Path) -> str:
    """Quote a path for TOML, which accepts JSON's escape sequences."""
    return json.dumps(str(path.resolve()))
