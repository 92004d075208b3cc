"""Run a real Prometheus or VictoriaMetrics server on a loopback port."""

import shutil
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from testbed.programs import ports
from testbed.programs.processes import terminate_process

PROGRAMS = ("prometheus", "promtool")
MISSING = [program for program in PROGRAMS if shutil.which(program) is None]

#: Skips a test if Prometheus is not installed.
needs_prometheus = pytest.mark.external(*PROGRAMS)


@contextmanager
def start_prometheus(
    history: Path | None = None,
    scrape: Sequence[str] = (),
    *,
    interval: str = "1s",
    flags: Sequence[str] = (),
    config: str = "",
    blocks: Path | None = None,
    query_log: Path | None = None,
) -> Iterator[str]:
    """Run Prometheus for the duration of the context and yield its URL.

    Args:
        history: An OpenMetrics file to load first.
        scrape: URLs to scrape, each as a separate job.
        interval: The scrape interval.
        flags: Further command-line flags.
        config: Further top-level sections of the configuration file.
        blocks: An existing data directory to use.
        query_log: A file to which Prometheus appends each query as JSON.
    """
    with tempfile.TemporaryDirectory(prefix="prometheus-") as name:
        home = Path(name)
        data = blocks or home / "data"
        data.mkdir(exist_ok=True)
        if history is not None:
            # promtool reads the whole file again for each block.
            _run(
                "promtool",
                "tsdb",
                "create-blocks-from",
                "--max-block-duration=1000h",
                "openmetrics",
                str(history),
                str(data),
            )
        (home / "prometheus.yml").write_text(_config(scrape, interval, query_log) + config, encoding="utf-8")
        for attempt in range(3):  # Another process may take the port before Prometheus binds it.
            port = ports.free_port()
            url = f"http://127.0.0.1:{port}"
            log = (home / f"log{attempt}").open("w+b")
            server = subprocess.Popen(
                [
                    "prometheus",
                    f"--config.file={home / 'prometheus.yml'}",
                    f"--storage.tsdb.path={data}",
                    "--storage.tsdb.retention.time=100y",
                    f"--web.listen-address=127.0.0.1:{port}",
                    "--log.level=warn",
                    *flags,
                ],
                stdout=log,
                stderr=log,
            )
            try:
                if _ready(server, url):
                    yield url
                    return
            finally:
                terminate_process(server)
                log.close()
        raise RuntimeError((home / f"log{attempt}").read_text(errors="replace")[-2000:])


@contextmanager
def start_victoria_metrics(data: Path) -> Iterator[str]:
    """Run VictoriaMetrics on a data directory for the duration of the context and yield its URL."""
    url = f"http://127.0.0.1:{ports.free_port()}"
    flags = [f"-httpListenAddr={url[7:]}", f"-storageDataPath={data}", "-retentionPeriod=1200"]
    server = subprocess.Popen(["victoria-metrics", *flags, "-loggerLevel=ERROR", "-search.disableCache"])
    try:
        if not _ready(server, url):
            raise RuntimeError("VictoriaMetrics did not start")
        yield url
    finally:
        terminate_process(server)


def _run(*command: str) -> None:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise RuntimeError(f"{' '.join(command[:4])}: {result.stdout[-500:]}{result.stderr[-1500:]}")


def _config(scrape: Sequence[str], interval: str, query_log: Path | None) -> str:
    lines = ["global:", f"  scrape_interval: {interval}", f"  scrape_timeout: {interval}"]
    lines += [f"  query_log_file: '{query_log}'"] if query_log else []
    lines += ["scrape_configs:"]
    for number, url in enumerate(scrape):
        parts = urlsplit(url)
        lines += [
            f"  - job_name: '{number}{parts.path}'",
            f"    metrics_path: '{parts.path or '/metrics'}'",
            "    static_configs:",
            f"      - targets: ['{parts.netloc}']",
        ]
    if not scrape:
        lines[-1] += " []"
    return "\n".join(lines) + "\n"


def _ready(server: subprocess.Popen[bytes], url: str) -> bool:
    """Wait until the server is ready. Return False if it exits first."""
    for _ in range(600):
        if server.poll() is not None:
            return False
        try:
            with urllib.request.urlopen(f"{url}/-/ready", timeout=1):
                return True
        except urllib.error.URLError, OSError:
            time.sleep(0.05)
    return False
