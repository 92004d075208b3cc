"""The controls of the baseline and restricted Pod Security Standards, and the advisor's own."""

import pytest

from jobs.streams.pod_security import restrict_pod
from pipeline.errors import BadInput


def pod(container=None, **spec):
    return {"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", **(container or {})}], **spec}}


@pytest.mark.parametrize(
    ("template", "field"),
    [
        (pod(hostPID=True), "hostPID"),
        (pod(volumes=[{"name": "v", "hostPath": {"path": "/"}}]), "hostPath"),
        (pod(serviceAccountName="admin"), "serviceAccountName"),
        (pod(serviceAccount="admin"), "serviceAccount"),
        (pod(priorityClassName="system-node-critical"), "priorityClassName"),
        (pod(securityContext={"runAsUser": 0}), "runAsUser"),
        (pod(securityContext={"sysctls": [{"name": "kernel.msgmax", "value": "1"}]}), "sysctls"),
        (pod(initContainers=[{"securityContext": {"privileged": True}}]), "privileged"),
        (pod({"securityContext": {"runAsNonRoot": False}}), "runAsNonRoot"),
        (pod({"securityContext": {"capabilities": {"add": ["SYS_ADMIN"]}}}), "capabilities"),
        (pod({"securityContext": {"seccompProfile": {"type": "Unconfined"}}}), "seccompProfile"),
        (pod({"ports": [{"containerPort": 80, "hostPort": 80}]}), "hostPort"),
        (pod({"lifecycle": {"postStart": {"httpGet": {"host": "169.254.169.254"}}}}), "httpGet.host"),
        (pod(volumes=["x"]), "not a valid pod"),
    ],
)
def test_a_privilege_is_rejected(template, field):
    with pytest.raises(BadInput, match=field):
        restrict_pod(template)


def test_unprivileged_settings_are_kept_and_no_token_is_mounted():
    spec = restrict_pod(pod(securityContext={"runAsUser": 1000}))["spec"]
    assert (spec["securityContext"]["runAsUser"], spec["automountServiceAccountToken"]) == (1000, False)
