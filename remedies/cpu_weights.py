"""A model of how CPU requests, which the kernel uses as weights, decide how long a service waits for a CPU.

A pod's weight is spread over the cores on which it runs. On a core that it shares with a busy aggressor, a victim
runs at the speed ``s = its weight / both weights``. A processor-sharing queue with the load ``u`` then takes
``(1 - u) / (s - u)`` times as long as it does alone. Real waits are shorter, because the kernel favours tasks that
have slept. Only ratios of the model's waits are therefore used, to scale a slowdown that was measured.

The model holds only within one QoS class, because the kubelet puts the classes into different cgroups.
"""

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from featurestore.cpu_weights import LOWEST_WEIGHT_CORES
from featurestore.records.findings import NoisyNeighbour, Subject
from remedies.model.pod_cpu import Qos, classify_qos, read_amounts, read_running
from remedies.state import UNCERTAIN_GAIN, PlanState, is_cpu_wait, share_on_node

#: A victim that needs more than its share queues without bound. This bounds its wait instead.
_MIN_SPARE_SPEED: Final = 0.02
#: The model does not explain a slowdown that exceeds its wait by this factor.
_MAX_UNDERESTIMATE: Final = 10


class CpuDemand(NamedTuple):
    """One pod's CPU request and its usage, in cores."""

    request: float
    usage: float


def predict_wait(victim: CpuDemand, aggressor: CpuDemand) -> float:
    """Return the time that the victim waits for a CPU next to the busy aggressor, relative to its latency alone."""
    cores = max(1.0, 2 * victim.usage)  # A service is assumed to spread so that no core is more than half full.
    weight = max(victim.request, LOWEST_WEIGHT_CORES) / cores
    rival = max(aggressor.request, LOWEST_WEIGHT_CORES) / max(1.0, aggressor.usage)
    load = victim.usage / cores
    speed = weight / (weight + rival)
    spare_speed = max(speed - load, _MIN_SPARE_SPEED)
    wait = (1 - load) / spare_speed - 1
    return max(wait, 1e-9)  # Callers divide by it.


class WeightModel(NamedTuple):
    """The model for one finding.

    Attributes:
        victim: The victim's demand while the slowdown was measured.
        aggressor: The aggressor's demand at that time.
        wait_share: The share of the slowdown that is spent waiting.
        doubt: Why the model does not hold, as a clause, or "".
    """

    victim: CpuDemand
    aggressor: CpuDemand
    wait_share: float
    doubt: str

    def predict_relief(self, victim_request: float, aggressor_request: float) -> float:
        """Return the share of the wait that other requests remove. It is negative if they add to it."""
        victim = self.victim._replace(request=victim_request)
        aggressor = self.aggressor._replace(request=aggressor_request)
        before = predict_wait(self.victim, self.aggressor)
        return 1 - predict_wait(victim, aggressor) / before


def build_model(state: PlanState, finding: NoisyNeighbour) -> WeightModel | None:
    """Return the model for a finding, or None if the victim does not wait or the demands are unknown."""
    contention = finding.contention
    pair = (finding.victim, finding.aggressor)
    if contention is None or not is_cpu_wait(finding) or len(state.usage.keys() & pair) < 2:
        return None
    if contention.requests_cores:
        requests = contention.requests_cores
    elif all(map(state.cluster.has_manifest, pair)):
        requests = (state.request_of(finding.victim), state.request_of(finding.aggressor))
    else:
        return None
    victim = CpuDemand(requests[0], state.usage[finding.victim].mean_cores)
    aggressor = CpuDemand(requests[1], state.usage[finding.aggressor].busy_cores)
    classes = {classify_qos(state.next_pod(name)["spec"]) for name in pair}
    if not all(map(state.cluster.has_manifest, pair)):
        doubt = "the QoS classes are unknown"
    elif len(classes) > 1 or Qos.BEST_EFFORT in classes:
        doubt = "CPU weights work differently between QoS classes"
    elif (finding.slowdown or finding.harm.slowdown or 0.0) > _MAX_UNDERESTIMATE * predict_wait(victim, aggressor):
        doubt = f"{finding.victim} already has far more CPU weight per core"
    else:
        doubt = ""
    return WeightModel(victim, aggressor, contention.wait_share, doubt)


def predict_shares(
    before: PlanState, after: PlanState, findings: Iterable[NoisyNeighbour]
) -> tuple[dict[Subject, float], str]:
    """Return the share of each slowdown that the requests in `after` remove, and why any is a guess, or ""."""
    shares = {}
    doubt = ""
    for finding in findings:
        model = build_model(before, finding)
        if model is None:
            continue
        relief = model.predict_relief(after.request_of(finding.victim), after.request_of(finding.aggressor))
        shares[finding.subject] = min(model.wait_share * relief, share_on_node([finding])[finding.subject])
        if model.doubt:
            shares[finding.subject] *= UNCERTAIN_GAIN
            doubt = doubt or model.doubt
    return shares, doubt


def with_true_requests(state: PlanState, finding: NoisyNeighbour) -> NoisyNeighbour:
    """Apply `recover_requests` to the contention of a finding."""
    contention = finding.contention
    if contention is None or contention.requests_cores is None:
        return finding
    victim, aggressor = recover_requests(state, (finding.victim, finding.aggressor), contention.requests_cores)
    contention = replace(contention, requests_cores=(victim, aggressor))
    return replace(finding, contention=contention)


def recover_requests(state: PlanState, pair: Sequence[str], reported: Sequence[float]) -> list[float]:
    """Return the true earlier requests. If cAdvisor misread one, it misread those that have changed too."""
    current = list(map(state.request_of, pair))
    misread = map(_misread_weight, current)
    is_misread = any(old and _is_close(old, new) for old, new in zip(reported, misread, strict=True))
    requests = []
    for workload, cores in zip(pair, reported, strict=True):
        if _is_current_request(state, workload, cores, is_misread):
            cores = state.request_of(workload)
        elif is_misread:
            millicores = bisect_left(range(256_000), cores, key=lambda each: _misread_weight(each / 1000))
            cores = millicores / 1000
        requests.append(cores)
    return requests


def _is_close(first: float, second: float) -> bool:
    return math.isclose(first, second, rel_tol=0.005, abs_tol=0.001)


def _is_current_request(state: PlanState, workload: str, reported: float, is_misread: bool) -> bool:
    """Return whether the `reported` request of a pod is its current one, or a known distortion of that.

    kube-state-metrics omits init containers, native sidecars and pod-level resources. cAdvisor misreads weights.
    """
    spec = state.next_pod(workload)["spec"]
    without_sidecars = sum(read_amounts(container).request for container in spec["containers"])
    running = [cpu.request for cpu in read_running(spec).values()]
    distortions = [without_sidecars, sum(running), sum(map(_misread_weight, running))]
    if not is_misread:
        distortions += [_round_to_weight(sum(running)), sum(map(_round_to_weight, running))]
    return any(_is_close(reported, distorted) for distorted in distortions)


def _round_to_weight(request: float) -> float:
    """Convert a request to a weight with the kubelet's linear formula and back, which loses up to 26m."""
    steps = (int(1024 * request) - 2) * 9_999 // 262_142
    if steps <= 0:
        return 0.0
    return (2 + steps * 262_142 // 9_999) / 1024


def _misread_weight(request: float) -> float:
    """Convert a request to a weight with runc's quadratic formula, and back with cAdvisor's linear one."""
    shares = int(1024 * min(request, 256))
    if shares <= 2:
        return 0.0
    log_shares = math.log2(shares)
    exponent = log_shares * (log_shares + 125) / 612 - 7 / 34
    weight: int = math.ceil(10**exponent)
    misread_shares = 2 + (weight - 1) * 262_142 // 9_999
    return misread_shares / 1024
