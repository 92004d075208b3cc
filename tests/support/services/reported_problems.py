"""Runs a scenario from ``tests/inputs/reported`` against a fake API server and a proxy in front of Prometheus.

A scenario has ``nodes``, ``pods`` and ``steps``, and optionally ``series``, ``window``, ``env``, ``user``,
``kubernetes_fault`` and ``prometheus_fault``. A step either runs a command or replaces some of these keys.
"""

import json
import os
import re
import threading
import time
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple
from urllib.parse import parse_qsl, urlsplit

import requests

from testbed.programs.forked import ForkedCommand


class Replay(NamedTuple):
    exit_codes: list[int]
    stderr: str
    refused_paths: list[str]


def replay_scenario(scenario: dict, directory: Path, prometheus_url: str = "") -> Replay:
    """Run the steps in a directory, which then holds the store."""
    exit_codes = []
    stderr = ""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.scenario = scenario
        server.prometheus_url = prometheus_url
        server.first_refusal = {}
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            for step in scenario["steps"]:
                if "run" not in step:
                    scenario.update(step)
                    continue
                _configure(scenario, directory, f"http://127.0.0.1:{server.server_port}")
                command = ForkedCommand(directory, step["run"].split(), os.environ | scenario.get("env", {}))
                stderr += command.communicate()[1]
                exit_codes.append(command.returncode)
        finally:
            server.shutdown()
    return Replay(exit_codes, stderr, list(server.first_refusal))


def _configure(scenario: dict, directory: Path, url: str) -> None:
    kubeconfig = {
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c", "user": "u"}}],
        "clusters": [{"name": "c", "cluster": {"server": url}}],
        "users": [{"name": "u", "user": scenario.get("user", {"token": "test-token"})}],
    }
    (directory / "kubeconfig").write_text(json.dumps(kubeconfig))
    backfill = scenario.get("window", "1h")
    lines = [
        f'schedule.backfill = "{backfill}"',
        "[[clusters]]",
        'name = "c"',
        'kubernetes.kubeconfig = "kubeconfig"',
    ]
    if "series" in scenario:
        lines.append(f'prometheus.url = "{url}"')
    (directory / "colocate.toml").write_text("\n".join(lines))


def _build_object(name: str, node: str = "") -> dict:
    """Return a running pod if `node` is given, and otherwise a ready node."""
    created = f"{datetime.now(UTC) - timedelta(days=1):%Y-%m-%dT%H:%M:%SZ}"
    metadata = {"name": name, "uid": name, "creationTimestamp": created}
    if node:
        return {
            "metadata": metadata | {"namespace": "openwhisk"},
            "spec": {"nodeName": node, "containers": [{"name": "main", "image": "x"}]},
            "status": {"phase": "Running", "startTime": created},
        }
    amount = {"cpu": "8", "memory": "32Gi", "pods": "110"}
    status = {"capacity": amount, "allocatable": amount, "conditions": [{"type": "Ready", "status": "True"}]}
    return {"metadata": metadata, "spec": {}, "status": status}


class _Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_GET(self):
        url = urlsplit(self.path)
        form = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        if "/query" in url.path or "/label/" in url.path:
            self._answer_as_prometheus(url.path, dict(parse_qsl(f"{url.query}&{form}")))
        else:
            self._answer_as_kubernetes(url.path)

    def do_POST(self):
        self.do_GET()

    def _answer_as_kubernetes(self, path):
        if fault := self.server.scenario.get("kubernetes_fault"):
            since = self.server.first_refusal.setdefault(path, time.monotonic())
            if "for_seconds" not in fault or time.monotonic() < since + fault["for_seconds"]:
                body = {"kind": "Status", "code": fault["status"], "message": fault["message"]}
                self._send(fault["status"], body, **fault.get("headers", {}))
                return
        items = [_build_object(**fields) for fields in self.server.scenario.get(path.rpartition("/")[2], ())]
        self._send(200, {"kind": "List", "metadata": {"resourceVersion": "1"}, "items": items})

    def _answer_as_prometheus(self, path, parameters):
        fault = self.server.scenario.get("prometheus_fault") or {}
        query = parameters.get("query", "")
        if "query" in fault and fault["query"] in query:
            lookback = max(map(int, re.findall(r"\[(\d+)s", query)), default=0)
            length = float(parameters.get("end", 0)) - float(parameters.get("start", 0))
            if length + lookback > fault["longer_than"]:
                self._send(fault["status"], fault["body"])
                return
        response = requests.get(self.server.prometheus_url + path, parameters)
        body = response.json()
        if query and "without_pod" in fault:
            result = body["data"]["result"]
            result[:] = [series for series in result if series["metric"].get("pod") != fault["without_pod"]]
        self._send(response.status_code, body | fault.get("add", {}))

    def _send(self, status, body, **headers):
        content = json.dumps(body).encode()
        self.send_response(status)
        for name, value in {"Content-Type": "application/json", "Content-Length": len(content), **headers}.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(content)
