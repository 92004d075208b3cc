"""Import of OTLP spans against DuckDB reading the same fields, a collection that finds nothing new, and receiving."""

import json
import random
import resource
import subprocess
import sys
import tempfile
import time
from datetime import UTC, datetime
from pathlib import Path

from benchmarks.processes import peak_memory_mib, run_in_subprocess
from benchmarks.reporting import Figure
from benchmarks.serving.trace_flood import measure_flood
from featurestore.store.engine.database import staging_connection
from jobs.config import Settings
from jobs.history.importing import import_files

SPANS = 1_000_000
FILES = 1_000
_MAX_RATIO = 1.6
_MAX_MIB = 600
_MAX_IDLE_RATIO = 2
_TRACES_PER_REQUEST = 200
#: Each span of a trace: its service, its kind and the position of its parent. Half of them are runs.
_TRACE = ((0, 2, None), (0, 3, 0), (1, 2, 1), (1, 1, 2))

_ATTRIBUTES = "STRUCT(key VARCHAR, value STRUCT(stringValue VARCHAR, intValue BIGINT, boolValue BOOLEAN))[]"
_SPAN = (
    "traceId VARCHAR, spanId VARCHAR, parentSpanId VARCHAR, traceState VARCHAR, flags INTEGER, name VARCHAR,"
    f" kind INTEGER, startTimeUnixNano BIGINT, endTimeUnixNano BIGINT, attributes {_ATTRIBUTES},"
    " status STRUCT(code INTEGER)"
)
_BASELINE_QUERY = f"""
CREATE OR REPLACE TEMP TABLE requests AS FROM read_json(?, format = 'newline_delimited', columns = {{resourceSpans:
    'STRUCT(resource STRUCT(attributes {_ATTRIBUTES}), scopeSpans STRUCT(spans STRUCT({_SPAN})[])[])[]'}})
"""


def run(scale: float = 1.0) -> list[Figure]:
    """Import and send ``1,000,000 * scale`` spans. Collect from ``1,000 * scale`` files and ten times as many."""
    n_requests = max(1, round(SPANS * scale / len(_TRACE) / _TRACES_PER_REQUEST))
    n_files = max(1, round(FILES * scale))
    rng = random.Random(1)
    with tempfile.TemporaryDirectory(prefix="traces-") as name:
        directory = Path(name)
        file = directory / "traces.json"
        with file.open("w", encoding="utf-8") as stream:
            stream.writelines(_build_request(number, _TRACES_PER_REQUEST, rng) for number in range(n_requests))
        note = f"{n_requests * _TRACES_PER_REQUEST * len(_TRACE):,} spans, {file.stat().st_size >> 20} MiB"
        seconds, memory = run_in_subprocess(_measure_import, file, 2 * n_requests * _TRACES_PER_REQUEST)
        baseline_s = run_in_subprocess(_measure_baseline, file)
        few_s, many_s = (_measure_idle_collection(directory / str(n), n, rng) for n in (n_files, 10 * n_files))
        requests = [_build_request(number, _TRACES_PER_REQUEST, rng) for number in range(20)]
        flood = measure_flood(directory, requests, _TRACES_PER_REQUEST * len(_TRACE), n_requests)
    ratio = seconds / baseline_s
    return [
        Figure(
            "CPU time of an import",
            *(seconds, "s", baseline_s, ratio),
            goal=f"ratio <= {_MAX_RATIO}",
            met=ratio <= _MAX_RATIO,
            note=f"{note}; baseline: DuckDB's read_json",
        ),
        Figure("peak memory", memory, "MiB", goal=f"<= {_MAX_MIB}", met=memory <= _MAX_MIB),
        Figure(
            "CPU time of `colocate collect` without new spans",
            *(many_s, "s", few_s, many_s / few_s),
            goal=f"ratio <= {_MAX_IDLE_RATIO}",
            met=many_s / few_s <= _MAX_IDLE_RATIO,
            note=f"{10 * n_files:,} files; baseline: {n_files:,}",
        ),
        *flood,
    ]


def _encode(values: dict[str, str]) -> str:
    return json.dumps([{"key": key, "value": {"stringValue": value}} for key, value in values.items()])


_SPAN_ATTRIBUTES = _encode(
    {"http.request.method": "GET", "http.route": "/items/{id}", "url.path": "/items/NUMBER", "url.scheme": "http"}
    | {"server.address": "shop.example", "user_agent.original": "curl/8.5", "http.response.status_code": "200"}
)


def _build_request(number: int, n_traces: int, rng: random.Random) -> str:
    """Return a line with the traces of one second, which pass through two of 40 services."""
    spans: list[list[str]] = [[], []]
    for _ in range(n_traces):
        trace = rng.randbytes(16).hex()
        ids = [rng.randbytes(8).hex() for _ in _TRACE]
        start = (1_767_600_000 + number) * 10**9 + rng.randrange(10**9)
        attributes = _SPAN_ATTRIBUTES.replace("NUMBER", str(rng.randrange(10**6)))
        for depth, (service, kind, parent) in enumerate(_TRACE):
            spans[service].append(
                f'{{"traceId":"{trace}","spanId":"{ids[depth]}",'
                f'"parentSpanId":"{"" if parent is None else ids[parent]}",'
                f'"name":"GET /items/{{id}}","kind":{kind},"startTimeUnixNano":"{start + depth * 10**6}",'
                f'"endTimeUnixNano":"{start + (50 - depth) * 10**6}","attributes":{attributes},"status":{{}}}}'
            )
    resources = []
    for service, own in zip(rng.sample(range(40), 2), spans, strict=True):
        names = {"service.name": f"s{service}", "k8s.namespace.name": "shop", "k8s.node.name": f"n{service % 5}"}
        origin = _encode(names | {"k8s.pod.name": f"s{service}-6d5f8c7b9d-x2k4p"})
        resources.append(f'{{"resource":{{"attributes":{origin}}},"scopeSpans":[{{"spans":[{",".join(own)}]}}]}}')
    return f'{{"resourceSpans":[{",".join(resources)}]}}\n'.replace('": ', '":').replace(", ", ",")


def _measure_import(file: Path, n_runs: int) -> tuple[float, float]:
    settings = Settings.model_validate({"store": {"path": file.with_name("history.duckdb")}})
    started = time.process_time()
    result = import_files(settings, "activations", [file], cluster="bench", now=lambda: datetime.now(UTC))
    if result.rows != n_runs:
        raise AssertionError(f"imported {result.rows} runs, expected {n_runs}")
    return time.process_time() - started, peak_memory_mib()


def _measure_baseline(file: Path) -> float:
    with staging_connection(file.with_name("spill")) as con:
        con.execute("SET memory_limit = '4GB'")  # It would otherwise pay for writing to the disk.
        started = time.process_time()
        con.execute(_BASELINE_QUERY, [str(file)])
        return time.process_time() - started


def _measure_idle_collection(directory: Path, n_files: int, rng: random.Random) -> float:
    """Return the CPU time of the second collection, including the start of the process."""
    (directory / "traces").mkdir(parents=True)
    for number in range(n_files):
        (directory / f"traces/{number}.json").write_text(_build_request(number, 1, rng), encoding="utf-8")
    settings = '[[clusters]]\nname = "bench"\ntraces.directory = "traces"\n'
    (directory / "colocate.toml").write_text(settings, encoding="utf-8")
    totals = []
    for _ in range(2):
        subprocess.check_output([sys.executable, "-m", "colocation_advisor.cli", "collect"], cwd=directory)
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        totals.append(usage.ru_utime + usage.ru_stime)
    return totals[1] - totals[0]
