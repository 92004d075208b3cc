"""The servers that the webhook benchmark drives, each a process of its own.

``python -m benchmarks.serving.server noop|webhook DESCRIPTOR CONFIG``: the serving process as the product runs it, or
one with a handler that decodes what the webhook decodes and admits. ``serve CONFIG``: all of ``colocate serve``, its
serving processes with `Compared`. ``load CONFIG ROUNDS``: takes up the snapshot and prints seconds and bytes.
"""

import json
import socket
import sys
import time
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import uvicorn

from benchmarks.serving import cpu_affinity
from featurestore.registry import snapshot_file
from jobs.config import Settings, load_settings, wiring
from jobs.runtime import logs
from jobs.runtime.http_limits import read_body
from jobs.runtime.problems import Receive, Scope, Send, raw_response
from jobs.server import main
from jobs.server.webhook import cache, review
from jobs.server.webhook.cache import CachedResponse
from jobs.server.webhook.handler import AdmissionHandler
from jobs.supervisor import main as supervisor_main
from jobs.supervisor import processes
from pipeline.objects import pod_from_mapping
from rules.recommend import recommend
from rules.request_builder import build_request
from rules.view.memo import Memo
from rules.view.view import View, build_view, index_snapshot


class Noop:
    """Decodes of a review what the webhook decodes, and admits; an ASGI application as the webhook is one."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one request."""
        admission = review.decode_review(await read_body(scope, receive)).request
        cache.decode_key_fields(admission.object)
        answer = review.encode_allowed(admission.uid)
        headers = [(b"content-type", b"application/json"), (b"content-length", b"%d" % len(answer))]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": answer})


class Compared:
    """Notes what each answer was prepared as, and works the same out again without any cache.

    It notes nothing until it is told to: what it keeps alive would otherwise be freed while pods wait.
    """

    def __init__(self, serving: main.Worker, settings: Settings) -> None:
        self._policy = wiring.build_policy(settings, serving.state.cluster)
        self._keeping = False
        self._number: dict[str, int] = {}
        self._numbers: dict[int, int] = {}
        self._prepared: list[CachedResponse] = []
        self._blank: dict[int, View] = {}
        real = CachedResponse.patch_for

        def patch_for(prepared: CachedResponse, uid: str) -> bytes:
            if self._keeping:
                number = self._numbers.get(id(prepared))
                if number is None:
                    number = self._numbers[id(prepared)] = len(self._prepared)
                    self._prepared.append(prepared)
                self._number[uid] = number
            return real(prepared, uid)

        CachedResponse.patch_for = patch_for  # type: ignore[method-assign,assignment]

    def keep(self, body: bytes) -> object:
        """Note each answer from now on where the body is ``true``, none where it is ``false``; forget the former."""
        self._keeping = json.loads(body)
        self._number, self._numbers, self._prepared, self._blank = {}, {}, [], {}
        return {}

    def groups(self, body: bytes) -> object:
        """Answer for each of the posted uids which prepared answer it got, by a number, null for none."""
        return [self._number.get(uid) for uid in json.loads(body)]

    def reference(self, body: bytes) -> object:
        """Answer the patch of each posted review, worked out anew from the view of the numbered prepared answer."""
        posted = json.loads(body)
        return [self._reference(each["request"], self._prepared[each["group"]]) for each in posted]

    def _reference(self, asked: dict[str, Any], prepared: CachedResponse) -> list[Any]:
        view = self._blank.get(id(prepared.view))
        if view is None:
            view = self._blank[id(prepared.view)] = _without_memory(prepared.view)
        pod = asked["object"]
        asking = build_request(
            pod, pod_from_mapping(pod), view, namespace=asked["namespace"], cluster=view.cluster, policy=self._policy
        )
        return list(recommend(asking, view, self._policy, decision=asked["uid"]).patch)


def _without_memory(view: View) -> View:
    """Return *view* with nothing worked out from it yet."""
    return replace(
        view,
        nodes=replace(view.nodes, memo=Memo()),
        pairs=replace(view.pairs, memo=Memo()),
        latency=replace(view.latency, memo=Memo()),
        pods=replace(view.pods, running=replace(view.pods.running, memo=Memo())),
        memo=Memo(),
    )


def noop(listening: socket.socket, config: Path) -> None:
    """Serve the handler that does nothing, on the same server behind the same layers."""
    settings = load_settings(config)
    AdmissionHandler.__call__ = Noop.__call__  # type: ignore[method-assign,assignment]
    main.Worker(settings, None, 0).create_server().run(sockets=[listening])


def webhook(listening: socket.socket, config: Path, directory: Path | None, slot: int) -> None:
    """Serve the real process; ``POST /keep``, ``/groups`` and ``/reference`` are those of `Compared`."""
    real, settings = main.Worker.create_server, load_settings(config)

    def server(serving: main.Worker) -> uvicorn.Server:
        compared = Compared(serving, settings)
        extra = {f"/{name}": getattr(compared, name) for name in ("keep", "groups", "reference")}
        app = serving.app

        async def with_extra_routes(scope: Scope, receive: Receive, send: Send) -> None:
            if (handler := extra.get(scope["path"])) is None:
                await app(scope, receive, send)
                return
            body = json.dumps(handler(await read_body(scope, receive, limit=1 << 30))).encode()
            await raw_response(200, body, {"Content-Type": "application/json"})(scope, receive, send)

        serving.app = with_extra_routes
        return real(serving)

    main.Worker.create_server = server  # type: ignore[method-assign,assignment]
    logs.configure()
    main.run(settings, listening, directory, slot)


def serve(config: Path) -> int:
    """Be ``colocate serve`` but for what its serving processes run, and where."""
    started = processes.start_child

    def start(module: str, arguments: list[str], *given: Any, **named: Any) -> processes.Process:
        serves = module == "jobs.server.main"
        return started("benchmarks.serving.server" if serves else module, arguments, *given, **named)

    processes.start_child = start  # type: ignore[assignment]
    cpu_affinity.elsewhere()
    return supervisor_main.serve(load_settings(config), config, schedule=True)


def taken_up(config: Path, rounds: int) -> dict[str, list[float]]:
    """Take the snapshot up as a serving process does; returns the seconds of each of so many *rounds*, and the bytes
    that memory had grown by at the peak of the first.
    """
    settings = load_settings(config)
    cluster, before = settings.serve.cluster or "", _memory("VmRSS")
    seconds, grown = [], 0
    for _ in range(rounds):
        began = time.perf_counter()
        snapshot = snapshot_file.load_snapshot(settings.store.snapshot)
        view = build_view(index_snapshot(snapshot, cluster), datetime.now(UTC))
        seconds.append(time.perf_counter() - began)
        grown = grown or _memory("VmHWM") - before
        assert len(view.nodes)
        del snapshot, view
    return {"seconds": seconds, "bytes": [grown]}


def _memory(name: str) -> int:
    for line in Path("/proc/self/status").read_text().splitlines():
        if line.startswith(f"{name}:"):
            return int(line.split()[1]) * 1024
    return 0


def run(arguments: list[str]) -> int:
    """Serve until told to end."""
    kind, *rest = arguments
    if kind == "serve":
        return serve(Path(rest[0]))
    if kind == "load":
        sys.stdout.buffer.write(msgspec.json.encode(taken_up(Path(rest[0]), int(rest[1]))))
        return 0
    cpu_affinity.serving()
    if kind in ("noop", "webhook"):
        listening, config = socket.socket(fileno=int(rest[0])), Path(rest[1])
        noop(listening, config) if kind == "noop" else webhook(listening, config, None, 0)
        return 0
    named = dict(zip(arguments[::2], arguments[1::2], strict=True))  # as the supervisor starts it
    listening = socket.socket(fileno=int(named["--descriptor"]))
    webhook(listening, Path(named["--config"]), Path(named["--directory"]), int(named["--slot"]))
    return 0


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))
