"""Doctor checks of OpenWhisk's action pods: whether there are any, and whether they request CPU."""

from collections.abc import Iterator
from functools import partial
from typing import Final

from colocation_advisor.doctor.check_result import CheckResult
from colocation_advisor.doctor.usage_checks import Observations
from pipeline.function_names import is_unidentified

_LIMIT_RANGE: Final = """\
apiVersion: v1
kind: LimitRange
metadata: {{name: default-cpu-request, namespace: {namespace}}}
spec:
  limits:
  - {{type: Container, defaultRequest: {{cpu: 100m}}}}
"""
_ADD_REQUEST: Final = (
    "apply this LimitRange. Each new container without a request in that namespace then reserves 100m, so lower the"
    " value if a node could not hold all of its action pods (docs/how-to/openwhisk.md)"
)


def check_action_pods(cluster: str, seen: Observations, *, are_expected: bool) -> Iterator[CheckResult]:
    """Count the action pods, and warn of those that any busy pod with a CPU request would starve."""
    pods = seen.rows("placements", "namespace", "function", "workload", "cpu_request_cores")
    actions = [pod for pod in pods if pod["function"] or is_unidentified(pod["workload"])]
    if not (actions or (pods and are_expected)):
        return
    report = partial(CheckResult, cluster, "kubernetes")
    message = f"{len(actions):,} of {len(pods):,} pods"
    if not actions:
        fix = "no action pod was found; check kubernetes.function_namespaces and kubernetes.function_labels"
        yield report("action pods", "warning", message, fix)
        return
    yield report("action pods", "ok", message)

    namespaces = [pod["namespace"] for pod in actions if not pod["cpu_request_cores"]]
    if not namespaces:
        yield report("CPU requests of actions", "ok", "all action pods have one")
        return
    message = (
        f"{len(namespaces):,} of {len(actions):,} action pods have none, so a busy neighbour, such as the advisor,"
        " can stall them for seconds"
    )
    snippet = "---\n".join(_LIMIT_RANGE.format(namespace=namespace) for namespace in sorted(set(namespaces)))
    yield report("CPU requests of actions", "warning", message, _ADD_REQUEST, snippet)
