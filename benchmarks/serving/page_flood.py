"""Whether pods are advised in time, and another user's page loads, while 40 clients of one team load 30-day pages.

The server and its data are those of the benchmark ``web_ui``. The clients never pause, and ignore ``Retry-After``.
"""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus

import httpx

from benchmarks.reporting import Figure
from benchmarks.serving import scenario
from benchmarks.serving.client import Workload
from benchmarks.serving.web_ui import serve_month

_CLIENTS = 40
_PODS = 100
_POD_INTERVAL_S = 0.5
_WEBHOOK_TIMEOUT_S = 2
_BROWSER_TIMEOUT_S = 30
_PAGES = ("overview", "workloads", f"workload?name={scenario.function_name(0)}")


def run(scale: float = 1.0) -> list[Figure]:
    """Create pods at a steady rate during the flood."""
    workloads = max(20, int(1000 * scale))
    pods = max(5, int(_PODS * scale))
    reviews = Workload(scenario.review_templates(range(pods), 2), 2)
    stop = threading.Event()
    latencies = []
    missed = 0
    with serve_month(workloads) as server, ThreadPoolExecutor(_CLIENTS + 1) as pool:
        flood = [pool.submit(_reload, server.port, "team00", _PAGES[n % len(_PAGES)], stop) for n in range(_CLIENTS)]
        other_user = pool.submit(_reload, server.port, "team01", "overview", stop)
        try:
            for pod in range(pods):
                time.sleep(_POD_INTERVAL_S)
                unpatched = server.unpatched
                latencies += server.send_reviews(reviews, [pod])
                missed += latencies[-1] > _WEBHOOK_TIMEOUT_S or server.unpatched > unpatched
        finally:
            stop.set()
    statuses = [response.status_code for client in flood for response in client.result()]
    pages = other_user.result()
    failed = sum(not page.is_success for page in pages)
    slowest_s = max(page.elapsed.total_seconds() for page in pages)
    return [
        Figure("pods not advised in time", missed, "pods", goal="0", met=not missed, note=f"of {pods}"),
        Figure("slowest webhook request", 1000 * max(latencies), "ms"),
        Figure("failed pages of another user", failed, "", goal="0", met=not failed, note=f"of {len(pages)}"),
        Figure(
            "slowest page of another user",
            slowest_s,
            "s",
            goal=f"<= {_BROWSER_TIMEOUT_S} s",
            met=slowest_s <= _BROWSER_TIMEOUT_S,
        ),
        Figure("pages served to the flood", statuses.count(HTTPStatus.OK), "", note=f"of {len(statuses):,}"),
        Figure("pages refused with 429", statuses.count(HTTPStatus.TOO_MANY_REQUESTS), ""),
    ]


def _reload(port: int, team: str, page: str, stop: threading.Event) -> list[httpx.Response]:
    url = httpx.URL(f"http://127.0.0.1:{port}/v1/pages/{page}").copy_merge_params({"namespace": team, "since": "30d"})
    with httpx.Client(headers={"Authorization": f"Bearer {team}"}, timeout=600) as client:
        responses = [client.get(url)]
        while not stop.is_set():
            responses.append(client.get(url))
    return responses
