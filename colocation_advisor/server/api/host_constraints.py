"""Routes that store and delete the host constraints that the webhook adds to pods."""

from typing import Any

import msgspec
from litestar import Response, Router, delete, post
from litestar.exceptions import NotFoundException
from litestar.params import FromPath, RawBody

from jobs.runtime.http_errors import PROBLEM_MEDIA_TYPE, Problem
from jobs.runtime.litestar_setup import as_problem, parse_object
from jobs.runtime.request_counters import OnFeatureRejection
from jobs.streams.hosts.job_service import HostConstraints, HostConstraintsRequest, HostJobs
from pipeline.errors import SourceError, TemporaryError
from rules.hosts.model import Conflict


class _ConflictProblem(Problem, frozen=True):
    refused: tuple[Conflict, ...] = ()


def create_router(host_jobs: HostJobs, on_rejection: OnFeatureRejection) -> Router:
    """Create the ``/v1/host-constraints`` routes. `on_rejection` counts each kind of conflict once per request."""

    @post(
        "/",
        operation_id="host_constraints",
        summary="Store a job's host constraints for the webhook, and get its plan or all of its conflicts",
        status_code=200,
        body_types=(HostConstraintsRequest, dict[str, Any]),
        problems=(422,),
        sync_to_thread=True,
    )
    def submit_job(body: RawBody) -> Response[HostConstraints]:
        result = host_jobs.submit(parse_object(body))
        if isinstance(result, HostConstraints):
            return Response(result)
        for kind in sorted({conflict.conflict for conflict in result.conflicts}):
            on_rejection("hosts", kind)
        return _conflict_response(result.conflicts)

    @delete(
        "/{job:str}",
        operation_id="host_release",
        summary="Delete a job's stored host constraints",
        problems=(404,),
        sync_to_thread=True,
    )
    def release_job(job: FromPath[str]) -> None:
        if not host_jobs.delete(job):
            raise NotFoundException(f"job {job} not found")

    return Router(
        "/v1/host-constraints",
        route_handlers=[submit_job, release_job],
        exception_handlers={TemporaryError: as_problem(503), SourceError: as_problem(502)},
    )


def _conflict_response(conflicts: tuple[Conflict, ...]) -> Response[Any]:
    document = _ConflictProblem("Unprocessable Content", 422, "the job cannot be placed", refused=conflicts)
    return Response(msgspec.json.encode(document), status_code=422, media_type=PROBLEM_MEDIA_TYPE)
