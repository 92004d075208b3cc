"""Submitting and cancelling a stream job in a cluster that already has objects with its name."""

from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from jobs.config import Settings
from jobs.scheduler.schedule import plan_jobs
from jobs.streams import lifecycle
from jobs.streams.job_file import parse_definition
from pipeline.errors import BadInput, PermanentError
from pipeline.records import Listing

OPTIONS = lifecycle.Options(datetime(2026, 1, 5, tzinfo=UTC), timedelta(seconds=60), change_nodes=False)
JOB = {
    "job": "ex",
    "namespace": "shop",
    "template": {"spec": {"containers": [{"name": "pe", "image": "x"}]}},
    "pes": [{"id": 0}],
}


class ReadOnlyCluster:
    """Lists fixed objects by resource name, and fails the test on any write that is not a dry run."""

    def __init__(self, **objects):
        self.objects = {"nodes": [{"metadata": {"name": "n", "labels": {"kubernetes.io/hostname": "n"}}}], **objects}

    def list(self, path, **_):
        items = self.objects.get(path.rpartition("/")[2], ())
        return Listing(tuple(msgspec.Raw(msgspec.json.encode(item)) for item in items), "1")

    def get(self, path):
        raise PermanentError("kubernetes", "status_404", path)

    def send(self, method, path, body, *_, **query):
        assert query == {"dryRun": "All"}, f"{method} {path}"
        names = [item["metadata"]["name"] for item in self.objects.get(path.rpartition("/")[2], ())]
        if msgspec.json.decode(body)["metadata"]["name"] in names:
            raise PermanentError("kubernetes", "status_409", "already exists")
        return body


def labelled(name, namespace="shop"):
    labels = {"streams.ibm.com/job": "ex", "streams.ibm.com/pe": name}
    metadata = {"name": name, "namespace": namespace, "labels": labels}
    return {"metadata": metadata, "spec": {"nodeName": "n", "containers": []}}


def conflicts(cluster):
    outcome = lifecycle.submit(cluster, parse_definition(JOB, "job"), OPTIONS, dry_run=True)
    return [conflict.conflict for conflict in outcome.evaluation.conflicts]


def test_a_new_job_does_not_take_over_the_pods_of_another_job_with_its_name():
    assert conflicts(ReadOnlyCluster(pods=[labelled("ex-7")])) == ["name-in-use"]


def test_an_interrupted_cancellation_is_found_by_its_host_pools():
    assert lifecycle.find_namespace(ReadOnlyCluster(hostpools=[labelled("ex-0")]), "ex") == "shop"


def test_cancel_does_not_guess_among_namespaces():
    with pytest.raises(BadInput, match="bank, shop"):
        lifecycle.find_namespace(ReadOnlyCluster(pods=[labelled("ex-0"), labelled("ex-0", "bank")]), "ex")


@pytest.mark.parametrize("namespaces", [[], ["shop"]])
def test_reconcile_is_scheduled_only_if_a_namespace_is_listed(namespaces):
    settings = Settings.model_validate(
        {"clusters": [{"name": "c1", "kubernetes": {}}], "streams": {"namespaces": namespaces}}
    )
    arguments = {job.name: job.arguments for job in plan_jobs(settings, None)}
    assert arguments.get("streams") == (("streams", "reconcile") if namespaces else None)
