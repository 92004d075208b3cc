"""The server processes of the webhook benchmark.

``python -m benchmarks.serving.server`` takes one of:

- ``noop DESCRIPTOR CONFIG``: a worker whose handler only decodes the request and admits the pod.
- ``webhook DESCRIPTOR CONFIG``: a regular worker with the additional routes of `ResponseRecorder`.
- ``serve CONFIG``: all of ``colocate serve``, with such workers.
"""

import json
import socket
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import uvicorn

from benchmarks.serving import cpu_affinity
from jobs.config import Settings, client_factories, load_settings
from jobs.runtime import logs
from jobs.runtime.http_errors import Receive, Scope, Send, raw_response
from jobs.runtime.http_limits import read_body
from jobs.server import main
from jobs.server.webhook import admission_review, response_cache
from jobs.server.webhook.handler import AdmissionHandler
from jobs.server.webhook.response_cache import CachedResponse
from jobs.supervisor import main as supervisor_main
from jobs.supervisor import processes
from pipeline.objects import pod_from_mapping
from rules.recommend import recommend
from rules.request_builder import build_request
from rules.view.memo import Memo
from rules.view.view import View


class NoopHandler:
    """An ASGI application that decodes the same fields as the webhook and admits every pod."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""
        admission = admission_review.decode_review(await read_body(scope, receive)).request
        response_cache.decode_key_fields(admission.object)
        response = admission_review.encode_allowed(admission.uid)
        headers = [(b"content-type", b"application/json"), (b"content-length", b"%d" % len(response))]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": response})


class ResponseRecorder:
    """Records which cache entry served each request, and recomputes patches without any cache.

    Recording starts on request, because it keeps old views alive and would hide the cost of freeing them.
    """

    def __init__(self, worker: main.Worker, settings: Settings) -> None:
        self._policy = client_factories.build_policy(settings, worker.state.cluster)
        self._recording = False
        self._entries: dict[int, CachedResponse] = {}
        self._entry_ids: dict[str, int] = {}
        self._uncached_views: dict[int, View] = {}
        original = CachedResponse.patch_for

        def patch_for(entry: CachedResponse, uid: str, signature: str = "") -> bytes:
            if self._recording:
                self._entries[id(entry)] = entry
                self._entry_ids[uid] = id(entry)
            return original(entry, uid, signature)

        CachedResponse.patch_for = patch_for  # type: ignore[method-assign,assignment]

    def record(self, body: bytes) -> object:
        """Start recording."""
        self._recording = True
        return {}

    def entries(self, body: bytes) -> object:
        """Return the ID of the cache entry that served each posted UID, or None."""
        return [self._entry_ids.get(uid) for uid in json.loads(body)]

    def reference(self, body: bytes) -> object:
        """Return the patch for each posted request, recomputed from the view of its cache entry."""
        return [self._recompute_patch(query["request"], self._entries[query["entry"]]) for query in json.loads(body)]

    def _recompute_patch(self, admission: dict[str, Any], entry: CachedResponse) -> list[Any]:
        view = self._uncached_views.get(id(entry.view))
        if view is None:
            view = self._uncached_views[id(entry.view)] = _without_caches(entry.view)
        pod = admission["object"]
        request = build_request(
            pod,
            pod_from_mapping(pod),
            view,
            namespace=admission["namespace"],
            cluster=view.cluster,
            policy=self._policy,
        )
        return list(recommend(request, view, self._policy, decision=admission["uid"]).patch)


def _without_caches(view: View) -> View:
    """Return a copy of the view with empty memo tables."""
    return replace(
        view,
        nodes=replace(view.nodes, memo=Memo()),
        pairs=replace(view.pairs, memo=Memo()),
        latency=replace(view.latency, memo=Memo()),
        pods=replace(view.pods, running=replace(view.pods.running, memo=Memo())),
        memo=Memo(),
    )


def run_noop(listener: socket.socket, config: Path) -> None:
    """Run a worker with the no-op handler behind the usual middleware."""
    settings = load_settings(config)
    AdmissionHandler.__call__ = NoopHandler.__call__  # type: ignore[method-assign,assignment]
    main.Worker(settings, None, 0).create_server().run(sockets=[listener])


def run_webhook(listener: socket.socket, config: Path, directory: Path | None, slot: int) -> None:
    """Run a worker with the additional routes ``POST /record``, ``/entries`` and ``/reference``."""
    original, settings = main.Worker.create_server, load_settings(config)

    def create_server(worker: main.Worker) -> uvicorn.Server:
        recorder = ResponseRecorder(worker, settings)
        extra = {f"/{name}": getattr(recorder, name) for name in ("record", "entries", "reference")}
        app = worker.app

        async def with_extra_routes(scope: Scope, receive: Receive, send: Send) -> None:
            if (handler := extra.get(scope["path"])) is None:
                await app(scope, receive, send)
                return
            body = json.dumps(handler(await read_body(scope, receive, limit=1 << 30))).encode()
            await raw_response(200, body, {"Content-Type": "application/json"})(scope, receive, send)

        worker.app = with_extra_routes
        return original(worker)

    main.Worker.create_server = create_server  # type: ignore[method-assign,assignment]
    logs.configure()
    main.run(settings, listener, directory, slot)


def run_supervisor(config: Path) -> int:
    """Run ``colocate serve``, but start its workers through this module."""
    original = processes.start_child

    def start_child(module: str, arguments: list[str], *args: Any, **kwargs: Any) -> processes.Process:
        is_worker = module == "jobs.server.main"
        return original("benchmarks.serving.server" if is_worker else module, arguments, *args, **kwargs)

    processes.start_child = start_child  # type: ignore[assignment]
    return supervisor_main.serve(load_settings(config), config, schedule=True)


def run(arguments: list[str]) -> int:
    """Run the server that the command line selects, until it is terminated."""
    kind, *rest = arguments
    if kind == "serve":
        return run_supervisor(Path(rest[0]))
    cpu_affinity.pin_to_server_core()
    if kind == "noop":
        run_noop(socket.socket(fileno=int(rest[0])), Path(rest[1]))
    elif kind == "webhook":
        run_webhook(socket.socket(fileno=int(rest[0])), Path(rest[1]), None, 0)
    else:  # The supervisor started this process with the options of a worker.
        options = dict(zip(arguments[::2], arguments[1::2], strict=True))
        listener = socket.socket(fileno=int(options["--descriptor"]))
        run_webhook(listener, Path(options["--config"]), Path(options["--directory"]), int(options["--slot"]))
    return 0


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))
