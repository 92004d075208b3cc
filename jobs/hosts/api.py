"""Stream jobs in the service: submitted and released over HTTP, and what their pods get when they are created.

What is posted about stream jobs, and what is answered.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from types import MappingProxyType
from typing import Any, Protocol

import msgspec
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import Response

from featurestore.snapshot import Snapshot
from featurestore.store.control import ControlStore
from jobs.config import HostsSettings
from jobs.hosts import apply, inputs, store
from jobs.hosts.apply import Change, Transaction
from jobs.hosts.inputs import ClusterState
from jobs.hosts.reconcile import release_job
from jobs.hosts.submit import JobEvaluation, evaluate_job
from jobs.metrics.counters import OnRefusal
from jobs.runtime import http_limits
from jobs.runtime.periodic import FileSignature, file_signature
from jobs.runtime.problems import PROBLEM_MEDIA_TYPE, Problem, problem_response
from jobs.server.api import recommendations
from jobs.server.api.recommendations import Handler
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import BadInput, SourceError, TemporaryError
from rules.hosts import parse
from rules.hosts.model import Conflict, Job
from rules.hosts.pod_rules import HostRules, StreamJobRules
from rules.view.view import View


class HostConstraintsRequest(msgspec.Struct, frozen=True, rename="camel", forbid_unknown_fields=True):
    """A job's document, with the *nodes* to place it on (default: the cluster's); *dry_run* stores nothing."""

    job: dict[str, Any]
    nodes: Any = None
    dry_run: bool = False


class HostConstraints(msgspec.Struct, frozen=True, rename="camel"):
    """The pods of a job and what its pools ask of nodes; *nodes_changed* of these were changed, *stored* it was."""

    pods: list[Any]
    nodes: list[Any]
    stored: bool
    nodes_changed: int


class ReleasedJob(msgspec.Struct, frozen=True):
    """What is to be taken off *nodes*; *changed* says whether it was."""

    nodes: list[Any]
    changed: bool


class _Refusal(Problem, frozen=True):
    refused: tuple[Conflict, ...] = ()


class _BuildView(Protocol):
    def __call__(self, snapshot: Snapshot, cluster: str, at: datetime, /) -> View: ...


class HostJobs:
    """The submitted jobs of *cluster*; *client* connects to it, and raises `BadInput` where there is no way to."""

    def __init__(
        self,
        store: ControlStore,
        cluster: str,
        settings: HostsSettings,
        client: Callable[[], KubernetesClient],
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self.rules: HostRules = MappingProxyType({})
        self.changes = 0
        self._store = store
        self._cluster = cluster
        self._settings = settings
        self._client = client
        self._now = now
        self._signature: FileSignature = ()

    def refresh(self) -> None:
        """Read the stored jobs again if the store changed; other processes write there too."""
        path = self._store.path
        seen = file_signature([path, path.with_name(f"{path.name}-wal")])
        if seen == self._signature:
            return
        found = store.load_host_rules(self._store, self._cluster)
        self._signature = seen
        if found != self.rules:
            self.rules = MappingProxyType(found)
            self.changes += 1

    def wrap_view_builder(self, prepare: _BuildView, served: Callable[[Snapshot], str]) -> _BuildView:
        """Return *prepare* with what pods of the jobs get in each view of the cluster that is *served*.

        Where the settings name no cluster the jobs are kept under another name than that of imported history.
        """

        def with_jobs(snapshot: Snapshot, cluster: str, at: datetime, /) -> View:
            view = prepare(snapshot, cluster, at)
            return view.with_input(StreamJobRules(self.rules)) if self.rules and cluster == served(snapshot) else view

        return with_jobs

    def submit(self, given: dict[str, Any]) -> HostConstraints | JobEvaluation:
        """Answer a posted job, and store it; returns the `Answer` where it is refused."""
        request = _parse_request(given)
        job = parse.parse_job(request.job, "body")
        before = store.find_job(self._store, self._cluster, job)
        client = None if request.nodes is not None else self._client()
        seen = _parse_nodes(request.nodes) if client is None else inputs.fetch_cluster_state(client)
        found = evaluate_job(job, seen, self._settings.deadline, None if before is None else before.pools)
        if found.plan is None:
            return found
        changed = 0
        if not request.dry_run:
            changed = self._apply_and_store(client, job, request.job, found, seen)
            self.refresh()
        shown = found.document
        return HostConstraints(shown["pods"], shown["nodes"], not request.dry_run, changed)

    def _apply_and_store(
        self, client: KubernetesClient | None, job: Job, document: object, found: JobEvaluation, seen: ClusterState
    ) -> int:
        assert found.plan is not None
        plan, changes, actions = found.plan, list[Change](), found.pending_actions(seen)
        if client is not None and self._settings.change_nodes:
            changes = [*apply.node_changes(client, actions, seen), *(apply.host_pool_changes(client, plan) or ())]
        ledger = Transaction()
        ledger.apply(changes)
        try:
            store.save_job(self._store, self._cluster, plan, document, self._now())
        except BaseException:
            ledger.roll_back()
            raise
        return len(actions) if changes else 0

    def release(self, job: str) -> ReleasedJob | None:
        """Forget *job* and give back its nodes, where the service may change them; None where nothing is known."""
        may = self._settings.change_nodes
        if not may and store.get_job(self._store, self._cluster, job) is None:
            return None
        if may:
            done = release_job(self._client(), self._store, self._cluster, job)
            known, actions = done.was_stored, done.actions
        else:
            known, actions = store.delete_job(self._store, self._cluster, job), ()
        self.refresh()
        return ReleasedJob([each.json for each in actions], may) if known or actions else None


def _parse_request(given: dict[str, Any]) -> HostConstraintsRequest:
    """Read a body: a job's document as it is, or in ``job`` beside other things."""
    if not isinstance(given.get("job"), dict):
        return HostConstraintsRequest(given)
    try:
        return msgspec.convert(given, HostConstraintsRequest)
    except msgspec.ValidationError as error:
        raise BadInput(f"body: {str(error).replace('`$.', '`')}") from None


def _parse_nodes(nodes: object) -> ClusterState:
    return inputs.parse_cluster_state(inputs.iter_objects([nodes]), "body: nodes")


def handlers(known: HostJobs, turned_down: OnRefusal) -> dict[str, Handler]:
    """Return the handlers of the operations on stream jobs by name; *turned_down* is told of conflicts by kind."""

    def submitted(given: bytes) -> Response:
        found = known.submit(recommendations.parse_object(given))
        if isinstance(found, JobEvaluation):
            for kind in sorted({each.conflict for each in found.conflicts}):
                turned_down("hosts", kind)
        return _submitted(found)

    async def submit(request: Request) -> Response:
        try:
            given = await http_limits.read_body(request.scope, request.receive)
        except http_limits.BodyTooLarge as error:
            return problem_response(413, str(error))
        return await run_in_threadpool(_answered, lambda: submitted(given))

    async def release(request: Request) -> Response:
        job = request.path_params["job"]

        def work() -> Response:
            found = known.release(job)
            return problem_response(404, f"job {job}: nothing is known of it") if found is None else _json(found)

        return await run_in_threadpool(_answered, work)

    return {"host_constraints": submit, "host_release": release}


def _submitted(found: HostConstraints | JobEvaluation) -> Response:
    if isinstance(found, HostConstraints):
        return _json(found)
    refusal = _Refusal("Unprocessable Content", 422, "the job cannot be placed", refused=found.conflicts)
    return Response(msgspec.json.encode(refusal), 422, media_type=PROBLEM_MEDIA_TYPE)


def _answered(work: Callable[[], Response]) -> Response:
    try:
        return work()
    except TemporaryError as error:
        return problem_response(503, str(error))
    except SourceError as error:
        return problem_response(502, str(error))


def _json(found: object) -> Response:
    return Response(msgspec.json.encode(found), media_type="application/json")
