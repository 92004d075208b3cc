"""Routes that store, read and delete the host constraints that the webhook adds to pods."""

from collections.abc import Mapping
from typing import Any

import msgspec
from litestar import Response, Router, delete, get, post
from litestar.exceptions import NotFoundException
from litestar.params import FromPath, RawBody

from colocation_advisor.report.host_rules import describe_pod_rules
from jobs.runtime.http_errors import PROBLEM_MEDIA_TYPE, ProblemDetails
from jobs.runtime.litestar_setup import as_problem, parse_object
from jobs.runtime.request_counters import OnFeatureRejection
from jobs.streams.hosts.job_service import HostConstraints, HostConstraintsRequest, HostJobs
from pipeline.errors import SourceError, TemporaryError
from rules.affinity.merge import collect_additions, merge_into_pod
from rules.hosts.model import Conflict
from rules.hosts.pod_rules import PodRules
from rules.view.policy_settings import Policy


class _ConflictProblem(ProblemDetails, frozen=True):
    refused: tuple[Conflict, ...] = ()


class PeConstraints(msgspec.Struct, frozen=True):
    """What the webhook adds to the pod of one processing element: in words, and as the fields of a Pod."""

    pe: str
    summary: str
    pod: dict[str, Any]


class JobConstraints(msgspec.Struct, frozen=True):
    """The stored host constraints of one stream job."""

    job: str
    namespace: str
    pes: list[PeConstraints]


def create_router(host_jobs: HostJobs, on_rejection: OnFeatureRejection, policy: Policy) -> Router:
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
        result = host_jobs.submit(parse_object(body), policy)
        if isinstance(result, HostConstraints):
            return Response(result)
        for kind in sorted({conflict.conflict for conflict in result.conflicts}):
            on_rejection("hosts", kind)
        return _conflict_response(result.conflicts)

    @get("/", operation_id="host_list", summary="List the stored host constraints of all jobs", sync_to_thread=True)
    def list_jobs() -> list[JobConstraints]:
        host_jobs.refresh()
        jobs = host_jobs.rules
        return [_describe_job(*key, jobs[key]) for key in sorted(jobs)]

    @get(
        "/{job:str}",
        operation_id="host_get",
        summary="Get a job's stored host constraints",
        problems=(404,),
        sync_to_thread=True,
    )
    def get_job(job: FromPath[str]) -> JobConstraints:
        host_jobs.refresh()
        for (namespace, name), rules in host_jobs.rules.items():
            if name == job:
                return _describe_job(namespace, name, rules)
        raise NotFoundException(f"job {job} not found")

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
        route_handlers=[submit_job, list_jobs, get_job, release_job],
        exception_handlers={TemporaryError: as_problem(503), SourceError: as_problem(502)},
    )


def _describe_job(namespace: str, job: str, rules: Mapping[str, PodRules]) -> JobConstraints:
    pes = []
    for pe, pod_rules in rules.items():
        pod = merge_into_pod({}, collect_additions(pod_rules.additions(), {}), prefix=None)
        pes.append(PeConstraints(pe, describe_pod_rules(pe, rules), pod))
    return JobConstraints(job, namespace, pes)


def _conflict_response(conflicts: tuple[Conflict, ...]) -> Response[Any]:
    document = _ConflictProblem("Unprocessable Content", 422, "the job cannot be placed", refused=conflicts)
    return Response(msgspec.json.encode(document), status_code=422, media_type=PROBLEM_MEDIA_TYPE)
