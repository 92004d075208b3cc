"""The workloads, nodes, requests and limits of the pods in Prometheus."""

import ipaddress
import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import cached_property
from typing import Final, Literal

import numpy as np
import numpy.typing as npt

from pipeline.collectors.node_usage import strip_port
from pipeline.collectors.windows.counters import Floats, Grid, WindowReader, to_datetime
from pipeline.collectors.windows.provenance import ORIGIN_LABELS, ScrapeTargets
from pipeline.collectors.windows.survey import (
    CONTAINERS,
    IDENTITY_LABELS,
    NAMESPACE_LABELS,
    NETWORK,
    OWNER_RULE,
    POD_LABELS,
    WHOLE_POD,
    QueryOptions,
    Survey,
    skip_if_refused,
)
from pipeline.collectors.workloads import ClusterObjects, CurrentPod, PodName
from pipeline.function_names import FunctionIndex, guess_function, name_unidentified
from pipeline.monitoring.promql import build_selector, join_labels, join_matchers, match_any
from pipeline.node_timeline import ExitReport
from pipeline.objects.pod_resources import IndirectResources
from pipeline.objects.workloads import (
    KINDS,
    Workload,
    guess_workload,
    identify_workload,
    is_batch,
    is_valid_name,
    map_guesses_to_owners,
    map_owners_to_templates,
)
from pipeline.records import Labels, NodeAddress, NodeFacts, PodAddress, PodResources, Series
from pipeline.source_interfaces import MetricsSource
from pipeline.workload_names import WorkloadName

#: Labels that identify a process that reports through OpenTelemetry. Prometheus adds the prefix ``exported_`` when it
#: scrapes a collector without ``honor_labels``.
PROCESS_LABELS: Final = ("job", "instance", "exported_job", "exported_instance")

#: A pod that sees one of these interfaces is on the host network.
_HOST_INTERFACES: Final = "(cni|cbr|docker)[0-9]+|(veth|cali|cilium_|lxc|flannel|azv|gke|kube-).*|eni[0-9a-f]+"

#: The kubelet treats a Burstable pod without a CPU request like one that requests this many cores.
_SMALLEST_REQUEST: Final = 0.001

#: The lifetimes of the pods' addresses are read in at most this many steps, of at least a minute.
_ADDRESS_STEPS: Final = 300

#: Limits the length of a query that lists pods by name.
_PODS_PER_QUERY: Final = 30

#: Kinds by the ``workload_type`` of the recording rule.
_KINDS: Final = {
    kind.lower(): kind for kind in ("Deployment", "StatefulSet", "DaemonSet", "ReplicaSet", "Job", "CronJob")
} | {"barepod": "", "staticpod": "Node"}
#: Azure's managed Prometheus can return the value of a label in lower case.
_OWNER_KINDS: Final = KINDS | {"node": "Node"}

#: The metadata of a short-lived pod may be scraped this many seconds before or after its usage.
MARGIN_S: Final = 300

REQUESTS: Final = "kube_pod_container_resource_requests"
LIMITS: Final = "kube_pod_container_resource_limits"
#: The same settings of init containers. A native sidecar is an init container that keeps running.
_INIT_SETTINGS: Final = {
    REQUESTS: "kube_pod_init_container_resource_requests",
    LIMITS: "kube_pod_init_container_resource_limits",
}
#: The labels that identify a container and the source of its series.
CONTAINER_LABELS: Final = join_labels((*IDENTITY_LABELS, *ORIGIN_LABELS, "container", "exported_container"))

#: A request or limit of each pod's containers in each window, shape (n_windows,). It is NaN while another pod of
#: that name had none.
ContainerSettings = dict[PodName, dict[str, Floats]]


@dataclass(frozen=True, slots=True)
class KnownCluster:
    """Information about a cluster from sources other than Prometheus.

    Attributes:
        objects: The current pods and owners from the Kubernetes API.
        pod_workloads: Workload names of pods that were seen earlier.
        functions: OpenWhisk functions, whose pods are recognised by name.
        node_addresses: The nodes that had each address, and when.
        nodes: What the Kubernetes API said about each node.
        exits: The exits that it showed earlier.
        resources: The requests and limits that it showed earlier for the pods of each name, the oldest first.
        guesses_functions: Whether the name of an action pod may stand for a function that is not known. A scan needs
            that, because it reads no activations.
    """

    objects: ClusterObjects = field(default_factory=ClusterObjects)
    pod_workloads: Mapping[PodName, str] = field(default_factory=dict)
    functions: FunctionIndex = field(default_factory=FunctionIndex)
    node_addresses: Mapping[str, Sequence[NodeAddress]] = field(default_factory=dict)
    nodes: Mapping[str, NodeFacts] = field(default_factory=dict)
    exits: Mapping[PodName, set[ExitReport]] = field(default_factory=dict)
    resources: Mapping[PodName, Sequence[PodResources]] = field(default_factory=dict)
    guesses_functions: bool = False


def pod_from_labels(labels: Labels) -> PodName | None:
    """Return the pod of an application's series, or None if it has no pod label. The namespace may be empty."""
    for pod_label, namespace_label in zip(POD_LABELS, NAMESPACE_LABELS, strict=True):
        if name := labels.get(pod_label):
            return next(filter(None, map(labels.get, (namespace_label, *NAMESPACE_LABELS))), ""), name
    return None


def pod_from_cluster_labels(labels: Labels) -> PodName | None:
    """Like `pod_from_labels`, for a series of the kubelet or kube-state-metrics.

    These write the label ``pod`` themselves. A ``k8s_pod_name`` next to it names the exporter or a collector.
    """
    if name := labels.get("exported_pod"):
        return _find_cluster_namespace(labels), name
    if name := labels.get("pod"):
        return labels.get("namespace", ""), name
    return pod_from_labels(labels)


def _find_cluster_namespace(labels: Labels) -> str:
    return next(filter(None, map(labels.get, ("exported_namespace", "namespace", *NAMESPACE_LABELS))), "")


def container_from_labels(labels: Labels) -> str:
    """Return the name of the container that a series describes, or ""."""
    return labels.get("exported_container") or labels.get("container", "")


class PodHistory:
    """Facts about the pods of one period, from kube-state-metrics and other metadata series.

    Attributes:
        host_network: Pods whose network series show the traffic of the whole node.
        guessed: Pods whose workload had to be guessed from their name.
        workloads: The workloads that `find_workload` has returned, by name, except functions.
        pod_label: The label in which kube-state-metrics names a pod.
        targets: Decides which series are believed.
        notes: Limitations, in sentences.

    Raises:
        SourceError: If a query fails.
    """

    def __init__(
        self, source: MetricsSource, grid: Grid, survey: Survey, options: QueryOptions, known: KnownCluster
    ) -> None:
        self._source = source
        self._grid = grid
        self._survey = survey
        self._options = options
        self._known = known
        self._span_s = grid.end - grid.start + 2 * MARGIN_S
        self.targets = ScrapeTargets(
            source, options.match, grid.end + MARGIN_S, self._span_s, options.monitoring_namespaces
        )
        self.notes: set[str] = set()
        self.guessed: set[PodName] = set()
        self.workloads: dict[str, Workload] = {}
        self._nodes = defaultdict[PodName, set[str]](set)
        self._uids = defaultdict[PodName, set[str]](set)
        infos = list(self._list_pods("kube_pod_info", ("node", "exported_node", "host_network", "uid")))
        # Next to ``exported_node``, ``node`` is the node of kube-state-metrics, also for a pod that is still pending.
        self._node_label = "exported_node" if any("exported_node" in labels for _, labels in infos) else "node"
        self.pod_label = "exported_pod" if any("exported_pod" in labels for _, labels in infos) else "pod"
        for pod, labels in infos:
            if is_valid_name(node := labels.get(self._node_label, "")):
                self._nodes[pod].add(node)
                if "uid" in labels:
                    self._uids[pod].add(labels["uid"])
        self.host_network = self._find_host_network(infos)
        self._moves: dict[PodName, dict[str, npt.NDArray[np.bool_]]] | None = None
        self._settings: dict[tuple[str, str], ContainerSettings] = {}
        self._owned = self._read_owners()
        self._by_name = {
            (workload.namespace, workload.name): workload
            for workload in sorted({*self._owned.values(), *known.objects.selectors})
        }
        self._namespaces = {key[0] for key in (*self._nodes, *known.objects.pods, *known.objects.selectors)}
        self._processes = defaultdict[tuple[str, ...], set[PodName]](set)
        self._process_namespaces = defaultdict[tuple[str, ...], set[str]](set)
        for dotted, _ in self.read_last_values(("target_info",), None):
            labels = {label.replace(".", "_"): value for label, value in dotted.items()}
            if "k8s_pod_name" in labels and (process := pod_from_labels(labels)):
                self._processes[self._identify_process(labels)].add(process)
            if namespace := labels.get("k8s_namespace_name"):
                self._process_namespaces[self._identify_process(labels)].add(namespace)

    def find_workload(self, pod: PodName) -> str:
        """Return the name of a pod's function or workload."""
        namespace, name = pod
        current = self._known.objects.pods.get(pod)
        stored = self._known.pod_workloads.get(pod)
        workload = current.workload if current else self._owned.get(pod)
        if workload is None or workload.kind == "Pod":  # the pods of functions have no owner
            function = (current.function if current else None) or self._known.functions.identify(namespace, name, {})
            if function and self._may_claim(namespace, function):
                return function
            guess = workload or guess_workload(namespace, name, self._by_name)
            if stored and stored != guess.key and self._may_claim(namespace, stored):
                return stored
            if guess.kind != "Deployment" and self._known.functions.is_action_pod(namespace, name):
                return self._guess_function(pod) or name_unidentified(namespace)
            if workload is None and guess not in self._known.objects.selectors:
                self.guessed.add(pod)
            workload = guess
        # A run that is gone has no labels, but the known runs that are named like it have.
        is_gone = current is None and workload not in self._known.objects.selectors
        if is_gone and (owner := self._owners_of_guesses.get(workload.key)):
            return owner
        if is_gone and stored and stored != workload.key and is_batch(stored) and self._may_claim(namespace, stored):
            return stored  # This name was recorded while the run still had its labels.
        self.workloads[workload.key] = workload
        return workload.key

    def _guess_function(self, pod: PodName) -> str | None:
        """Prefer the exact name from the labels of another pod, because a pod's name loses case and punctuation."""
        if not self._known.guesses_functions:
            return None
        index, namespaces = self._labelled_functions
        namespace, name = pod
        function = index.function_for_pod(name) if index.candidates(name) else guess_function(name, namespaces)
        return function if function and self._may_claim(namespace, function) else None

    @cached_property
    def _labelled_functions(self) -> tuple[FunctionIndex, set[str]]:
        """The functions of the current pods, and their OpenWhisk namespaces."""
        functions = {pod.function for pod in self._known.objects.pods.values() if pod.function}
        return FunctionIndex(sorted(functions)), {WorkloadName.parse(name).namespace for name in functions}

    @cached_property
    def _owners_of_guesses(self) -> dict[str, str]:
        owned = self._owned | {name: pod.workload for name, pod in self._known.objects.pods.items()}
        by_name = map_guesses_to_owners(
            {**self._known.pod_workloads, **{pod: each.key for pod, each in owned.items()}}
        )
        # kube-state-metrics gives a run's owner, but not the labels that name its runner or template.
        labelled = {**self._known.pod_workloads}
        labelled |= {name: pod.workload.key for name, pod in self._known.objects.pods.items()}
        return by_name | map_owners_to_templates(self._owned, labelled)

    def _may_claim(self, namespace: str, name: str) -> bool:
        """Return False if a pod's labels have invented a function that looks like another namespace's workload."""
        claimed = WorkloadName.parse(name).namespace
        return claimed == namespace or claimed not in self._namespaces or name in self._known.functions

    def find_node(self, pod: PodName, at: float = math.inf) -> str:
        """Return the only node on which a pod is known to have run, or an empty string.

        A pod of the API that was created after the Unix time `at` only has the same name, and is ignored.
        """
        nodes = self._nodes.get(pod, set())
        if nodes:
            return next(iter(nodes)) if len(nodes) == 1 else ""
        current = self._known.objects.pods.get(pod)
        return current.node if current and current.created.timestamp() <= at else ""

    def list_nodes(self) -> set[str]:
        """Return the nodes on which kube-state-metrics reports a pod."""
        return set[str]().union(*self._nodes.values())

    def find_node_by_address(self, pod: PodName, address: str, at: datetime) -> str:
        """Return the node of a pod that a kubelet's address reported at some time, or "" if that is not recorded.

        An address passes to a new node when a node is replaced.
        """
        if len(nodes := self._nodes.get(pod, set())) == 1:
            return next(iter(nodes))
        holders = [
            entry
            for entry in self._known.node_addresses.get(strip_port(address), ())
            if (entry.since or at) <= at <= (entry.until or at)
        ]
        # An end is only an upper bound, so the latest holder takes precedence.
        return max(holders, key=lambda entry: entry.since.timestamp() if entry.since else 0.0).node if holders else ""

    def name_nodes(
        self, hosts: Iterable[tuple[PodName, str, float]], labelled: Mapping[PodName, str]
    ) -> dict[str, str]:
        """Map the address of each kubelet to the node on which most of its pods ran.

        Args:
            hosts: Each pod with an address that reported it, and a Unix time at which it did.
            labelled: The nodes of the pods for which another scrape has a node label.

        Returns:
            The name for each address. It is empty if the address serves several nodes, as a proxy does.
        """
        pods = defaultdict[str, set[PodName]](set)
        votes = defaultdict[str, dict[PodName, str]](dict)
        for pod, address, at in sorted(hosts):
            pods[address].add(pod)
            if node := labelled.get(pod) or self.find_node(pod, at):
                votes[address][pod] = node
        ports = defaultdict[str, list[set[PodName]]](list)
        for address, reported in pods.items():
            ports[strip_port(address)].append(reported)
        names = {}
        for address, reported in pods.items():
            recorded = {self.find_node(pod) for pod in reported if self._nodes.get(pod)} - {""}
            if len(recorded) > 1:
                names[address] = ""
            elif votes[address]:
                [(names[address], _)] = Counter(votes[address].values()).most_common(1)
            else:  # Two ports of one host are different nodes if they report different pods.
                host = strip_port(address)
                names[address] = address if any(map(reported.isdisjoint, ports[host])) else host
        return names

    def read_moves(self, pod: PodName) -> dict[str, npt.NDArray[np.bool_]]:
        """Return the windows that a pod spent on each node, shape (n_windows,), if it ran on more than one."""
        if len(self._nodes.get(pod, ())) < 2:
            return {}
        if self._moves is None:
            self._moves = self._follow_label(self._node_label, self._nodes)
        return self._moves.get(pod, {})

    def find_reporting_pod(
        self, labels: Labels, running: Mapping[str, Sequence[str]], *, relayed: bool
    ) -> PodName | None:
        """Return the pod that a latency series describes, or None if it is unknown.

        Args:
            labels: The labels of the series. OpenTelemetry may name the pod only in ``target_info``, or in the ID of
                the service instance.
            running: The namespaces in which a pod of each name ran.
            relayed: Whether the label ``pod`` is known to name a collector, not the pod that served the requests.
        """
        pod = pod_from_labels(labels)
        if "k8s_pod_name" not in labels:
            if pods := self._processes.get(self._identify_process(labels)):
                # If several pods share the series, the label ``pod`` names only the collector that relays it.
                if len(pods) == 1:
                    [pod] = pods
                elif pod not in pods:
                    pod = None
            elif pod is None or pod[1] == labels.get("pod"):
                pod = self._pod_from_instance(labels, running) or (None if relayed else pod)
        if pod is not None and not pod[0]:
            return self._find_by_name(pod[1], labels, running.get(pod[1], ())) or pod
        return pod

    def _pod_from_instance(self, labels: Labels, running: Mapping[str, Sequence[str]]) -> PodName | None:
        """Read OpenTelemetry's ``service.instance.id``, which is often ``pod`` or ``namespace.pod.container``."""
        if "exported_instance" not in labels and self.targets.is_scraped(labels):
            return None  # The label is the target's address.
        instance = labels.get("exported_instance") or labels.get("instance", "")
        namespace, _, rest = instance.partition(".")
        name = rest.rpartition(".")[0]
        if namespace in running.get(name, ()) and (pod := self._find_by_name(name, labels, [namespace])):
            return pod
        return self._find_by_name(instance, labels, running.get(instance, ()))

    def _find_by_name(self, name: str, labels: Labels, running_in: Sequence[str]) -> PodName | None:
        """Return the only pod with a name. Any tenant can use that name, so a stated namespace must agree."""
        candidates = set(running_in)
        if tenants := self.targets.find_tenants(labels):  # A foreign match would confirm a guessed name.
            candidates &= tenants
        job = labels.get("exported_job") or labels.get("job", "")
        stated = {labels[label] for label in NAMESPACE_LABELS if label in labels and label not in ORIGIN_LABELS}
        of_target = {labels[label] for label in NAMESPACE_LABELS if label in labels} - self.targets.trusted
        of_process = self._process_namespaces.get(self._identify_process(labels))
        # OpenTelemetry's ``service.namespace`` need not be one of Kubernetes.
        of_service = {job.rpartition("/")[0]} & (self._namespaces | candidates)
        if namespaces := stated or of_process or of_target or of_service:
            candidates &= namespaces
        return (candidates.pop(), name) if len(candidates) == 1 else None

    def find_pods_by_address(
        self, labels: Labels, running: Collection[PodName], grid: Grid
    ) -> dict[PodName, npt.NDArray[np.bool_]]:
        """Return the `running` pods behind a series that names none, and the windows in which each had its address.

        A namespace that the series or its target states must be the pod's.
        """
        address = strip_port(labels.get("instance", ""))
        is_relayed = "exported_job" in labels or "exported_instance" in labels
        if is_relayed or self._identify_process(labels) in self._processes or pod_from_labels(labels):
            return {}
        if not _is_ip_address(address):
            return {}
        starts = np.arange(grid.start, grid.end, grid.seconds)
        ends = starts + grid.seconds
        holders = sorted((entry, pod) for pod, entry in self._address_holders[address].items() if pod in running)
        owner = np.full(len(grid), -1)
        for index, (entry, _) in enumerate(holders):
            owner[ends > entry.since] = -1  # The previous holder has ended by then, whatever its source says.
            owner[(starts >= entry.since) & (ends <= entry.until)] = index
        stated = {labels[label] for label in NAMESPACE_LABELS if label in labels} | self.targets.find_tenants(labels)
        return {pod: owner == index for index, (_, pod) in enumerate(holders) if stated <= {pod[0]}}

    @cached_property
    def _address_holders(self) -> defaultdict[str, dict[PodName, PodAddress]]:
        """The pods that had each address. The API's times are exact, but only kube-state-metrics has deleted pods."""
        holders = defaultdict[str, dict[PodName, PodAddress]](dict)
        for series in self._query_addresses():
            pod = pod_from_cluster_labels(series.labels)
            if pod and pod not in self.host_network and self.targets.is_monitoring(series.labels, pod[0]):
                entry = PodAddress(series.times[0], series.times[-1], series.labels.get("pod_ip", ""))
                other = holders[entry.address].get(pod, entry)  # from a second exporter
                since = min(entry.since, other.since)
                holders[entry.address][pod] = PodAddress(since, max(entry.until, other.until), entry.address)
        for pod, current in self._known.objects.pods.items():
            for entry in current.addresses:
                holders[entry.address][pod] = entry
        return holders

    def _query_addresses(self) -> list[Series]:
        if "kube_pod_info" not in self._survey.series:
            return []
        step_s = max(self._span_s // _ADDRESS_STEPS, 60)
        selector = build_selector("kube_pod_info", self._options.match, self._survey.without_impostors, 'pod_ip!=""')
        promql = f"max by ({join_labels((*IDENTITY_LABELS, *ORIGIN_LABELS, 'pod_ip'))}) ({selector})"
        since = to_datetime(self._grid.start - step_s)
        until = to_datetime(self._grid.end + step_s)
        result: list[Series] = []
        with skip_if_refused("kube_pod_info over time", self.notes, too_large=True):
            result += self._source(promql, since, until, timedelta(seconds=step_s))
        return result

    def find_cpu_settings(self, pod: PodName) -> tuple[Floats, Floats]:
        """Return a pod's CPU request and limit in each window, or NaN. It has no limit if one container has none."""
        request, limit = self._read_cpu_settings(pod)
        if np.isnan(request).all():
            return self.find_in_api(pod, "cpu_request"), self.find_in_api(pod, "cpu_limit")
        return request, np.fmin(limit, self._find_indirect_resources(pod).cpu_limit or math.nan)

    def find_in_api(
        self, pod: PodName, setting: Literal["cpu_request", "cpu_limit", "memory_request", "memory_limit"]
    ) -> Floats:
        """Return a setting in each window according to the API, or NaN. It says nothing about an earlier namesake."""
        records = list(self._known.resources.get(pod, ()))
        if current := self._known.objects.pods.get(pod):
            records = [record for record in records if record.since < current.resources.since]
            records.append(current.resources)
        ends = np.arange(self._grid.start, self._grid.end, self._grid.seconds) + self._grid.seconds
        values = np.full(len(self._grid), np.nan)
        for record in records:
            values[ends > record.since] = getattr(record, setting)
        return values

    def _read_cpu_settings(self, pod: PodName) -> tuple[Floats, Floats]:
        if requests := self.read_settings(REQUESTS, 'resource="cpu"'):
            limits = self.read_settings(LIMITS, 'resource="cpu"').get(pod, {})
            # kube-state-metrics has no series for a container without a request.
            request, limit = self._add_containers(
                requests.get(pod, {}), limits, 0.0 if pod in self._nodes else math.nan
            )
            indirect = self._find_indirect_resources(pod)
            sidecars = self.sidecars.get(pod, set()) & requests.get(pod, {}).keys()
            counted = np.nansum([requests[pod][name] for name in sidecars], axis=0)
            request = np.maximum(request + np.maximum(indirect.added - counted, 0.0), indirect.minimum)
            if not request.all():
                request = np.maximum(request, _SMALLEST_REQUEST * self._only_looks_best_effort(pod))
            return request, limit
        shares, quotas, periods = (
            self.read_settings(f"container_spec_cpu_{name}", CONTAINERS).get(pod, {})
            for name in ("shares", "quota", "period")
        )
        cores = {name: _convert_shares(values) for name, values in shares.items()}
        limits = {name: quota / periods.get(name, 100_000) for name, quota in quotas.items()}
        request, limit = self._add_containers(cores, limits, math.nan)
        # cAdvisor overstates the weights that a recent runc gives to containers, but not the kubelet's for pods.
        if pod in self._pod_shares:
            request = np.minimum(request, _convert_shares(self._pod_shares[pod][""]))
        return request, limit

    def _only_looks_best_effort(self, pod: PodName) -> npt.NDArray[np.bool_]:
        """Flag the windows in which a pod without a CPU request is Burstable, but shows no memory request either."""

        def has(metric: str, resource: str) -> npt.NDArray[np.bool_]:
            containers = self.read_settings(metric, f'resource="{resource}"').get(pod, {})
            return np.asarray(np.isfinite(list(containers.values())).any(axis=0))

        is_burstable = has(LIMITS, "cpu") | has(LIMITS, "memory") | self._find_indirect_resources(pod).has_resources
        return is_burstable & ~has(REQUESTS, "memory")

    def _find_indirect_resources(self, pod: PodName) -> IndirectResources:
        """A deleted pod gets that of its successors, or else every rollout would look like a new request."""
        if current := self._known.objects.pods.get(pod):
            return current.indirect_resources
        return self._indirect_resources.get(self._owned.get(pod), IndirectResources())

    @cached_property
    def _indirect_resources(self) -> dict[Workload | None, IndirectResources]:
        """The largest of each workload, so that a further pod cannot hide the weight of the others."""

        def rank(pod: CurrentPod) -> tuple[float, bool, float]:
            request = pod.indirect_resources
            return max(request.added, request.minimum), request.has_resources, request.memory_request

        ascending = sorted(self._known.objects.pods.values(), key=rank)
        return {pod.workload: pod.indirect_resources for pod in ascending}

    @cached_property
    def _pod_shares(self) -> ContainerSettings:
        """The CPU shares of whole pods, if the nodes have cgroup v2."""
        pods = self.read_settings("container_spec_cpu_shares", CONTAINERS).values()
        if pods and all(_is_from_weight(shares[-1]) for containers in pods for shares in containers.values()):
            return self.read_settings("container_spec_cpu_shares", f'{WHOLE_POD},exported_container=""')
        return {}

    def find_memory_settings(self, pod: PodName) -> tuple[Floats, Floats]:
        """Like `find_cpu_settings`, in bytes instead of cores."""
        memory = self.read_settings(REQUESTS, 'resource="memory"')
        cpu = self.read_settings(REQUESTS, 'resource="cpu"')
        # kube-state-metrics may have been installed after the pod had ended.
        is_listed = pod in self._nodes if self._nodes else bool(memory or cpu)
        if pod in memory or pod in cpu or (is_listed and REQUESTS in self._survey.series):
            limits = self.read_settings(LIMITS, 'resource="memory"').get(pod, {})
            without_request = {container: 0 * cores for container, cores in cpu.get(pod, {}).items()}
            request, limit = self._add_containers(without_request | memory.get(pod, {}), limits, 0.0)
            indirect = self._find_indirect_resources(pod)
            return np.maximum(request, indirect.memory_request), np.fmin(limit, indirect.memory_limit or math.nan)
        return self.find_in_api(pod, "memory_request"), self.find_in_api(pod, "memory_limit")

    def list_exit_reports(self, pod: PodName) -> set[ExitReport]:
        """Return the exits of a pod that the Kubernetes API shows or showed."""
        current = self._known.objects.pods.get(pod)
        return {*self._known.exits.get(pod, ()), *(current.exits if current else ())}

    def _add_containers(
        self, requests: Mapping[str, Floats], limits: Mapping[str, Floats], no_request: float
    ) -> tuple[Floats, Floats]:
        request = np.nansum(list(requests.values()), axis=0) if requests else self._repeat(no_request)
        if not limits:
            return request, self._repeat(math.nan)
        limit = np.nansum(list(limits.values()), axis=0)
        is_limited = limit > 0
        for container, values in requests.items():
            is_limited &= np.isnan(values) | np.isfinite(limits.get(container, math.nan))
        return request, np.where(is_limited, limit, math.nan)

    def _repeat(self, value: float) -> Floats:
        return np.broadcast_to(value, len(self._grid))

    def read_settings(self, metric: str, matchers: str) -> ContainerSettings:
        """Return a request or limit of the containers that have one, including the native sidecars."""
        if (metric, matchers) not in self._settings:
            settings = self._query_settings(metric, matchers)
            if metric in _INIT_SETTINGS and self.sidecars:
                for pod, containers in self._query_settings(_INIT_SETTINGS[metric], matchers).items():
                    for name in sorted(containers.keys() & self.sidecars.get(pod, ())):
                        settings.setdefault(pod, {})[name] = containers[name]
            self._settings[metric, matchers] = settings
        return self._settings[metric, matchers]

    @cached_property
    def sidecars(self) -> dict[PodName, set[str]]:
        """The names of each pod's native sidecars."""
        sidecars = defaultdict[PodName, set[str]](set)
        by = ("container", "exported_container")
        for labels, _ in self._query_cluster("kube_pod_init_container_info", by, 'restart_policy="Always"'):
            if pod := pod_from_cluster_labels(labels):
                sidecars[pod].add(container_from_labels(labels))
        return dict(sidecars)

    def _query_settings(self, metric: str, matchers: str) -> ContainerSettings:
        """Only the settings that changed are read over time."""
        settings: ContainerSettings = {}
        changed = set[str]()
        uids = defaultdict[tuple[PodName, str], set[str]](set)
        for labels, value in self._query_cluster(metric, ("container", "exported_container", "uid"), matchers):
            if (pod := pod_from_cluster_labels(labels)) and value > 0:
                container = container_from_labels(labels)
                if metric.startswith("kube_") and "uid" in labels and pod in self._uids:
                    if labels["uid"] not in self._uids[pod]:  # This pod of that name was never scheduled.
                        continue
                    uids[pod, container].add(labels["uid"])
                values = settings.setdefault(pod, {}).setdefault(container, self._repeat(value))
                if values[0] != value:  # The exporter was replaced too.
                    changed.add(pod[1])
        if settings:
            with skip_if_refused(f"{metric} over time", self.notes):
                for (pod, container), values in self._read_changes(metric, matchers, changed).items():
                    if container in settings.get(pod, {}):
                        settings[pod][container] = _fill_setting(values)
                self._restrict_to_lifetimes(settings, uids)
        return settings

    def _restrict_to_lifetimes(
        self, settings: ContainerSettings, uids: Mapping[tuple[PodName, str], set[str]]
    ) -> None:
        """Remove a setting from the windows in which its pod's name belonged to a pod without it."""
        reused = {pod: self._uids[pod] for (pod, _), with_setting in uids.items() if with_setting != self._uids[pod]}
        for pod, lifetimes in self._follow_label("uid", reused).items():
            numbers = {uid: number for number, uid in enumerate(lifetimes)}
            current = np.full(len(self._grid), np.nan)
            for uid, windows in lifetimes.items():
                current[windows] = numbers[uid]
            current = _fill_setting(current)
            for container, values in settings[pod].items():
                with_setting = [numbers[uid] for uid in uids.get((pod, container), numbers) if uid in numbers]
                settings[pod][container] = np.where(np.isin(current, with_setting), values, np.nan)

    def _read_changes(self, metric: str, matchers: str, changed: set[str]) -> dict[tuple[PodName, str], Floats]:
        """Read a setting at the end of each window, for the pods in `changed` and those whose series vary."""
        matchers = join_matchers(self._options.match, matchers, self._survey.without_impostors)
        samples = f"{build_selector(metric, matchers)}[{self._span_s}s]"
        highest, lowest = (f"{name} by ({CONTAINER_LABELS}) ({name}_over_time({samples}))" for name in ("max", "min"))
        varying = self._source.instant(f"{highest} > {lowest}", to_datetime(self._grid.end + MARGIN_S))
        names = sorted(changed | {pod[1] for series in varying if (pod := pod_from_cluster_labels(series.labels))})
        label = self.pod_label if metric.startswith("kube_") else "pod"
        reader = WindowReader(self._source, self._grid, self._survey.interval_s)
        changes: dict[tuple[PodName, str], Floats] = {}
        for start in range(0, len(names), _PODS_PER_QUERY):
            selector = build_selector(metric, matchers, match_any(label, names[start : start + _PODS_PER_QUERY]))
            for key, values in reader.read_expression(f"max by ({CONTAINER_LABELS}) ({selector} > 0)", "").items():
                labels = dict(key)
                pod = pod_from_cluster_labels(labels)
                if pod and self.targets.is_monitoring(labels, pod[0]) and np.isfinite(values).any():
                    container = (pod, container_from_labels(labels))
                    changes[container] = np.fmax(changes.get(container, values), values)
        return changes

    def read_nodes(self, hosts: Mapping[str, str]) -> dict[str, NodeFacts]:
        """Return the facts about each node from the API, or else from its series. See `name_node` for `hosts`."""
        nodes = dict(self._known.nodes)
        types = {facts.instance_type: facts.node_type for facts in nodes.values() if facts.instance_type}
        instance_type = "label_node_kubernetes_io_instance_type"
        zone = "label_topology_kubernetes_io_zone"
        by = ("exported_node", *self._options.node_labels)
        for labels, _ in self._query_cluster("kube_node_labels", (*by, instance_type, zone)):
            name = labels.get(instance_type, "")
            nodes.setdefault(
                self.name_node(labels, hosts), NodeFacts(types.get(name, name), name, labels.get(zone, ""))
            )
        for metric, matchers in (("kube_node_status_capacity", 'resource="cpu"'), ("machine_cpu_cores", "")):
            for labels, cores in self._query_cluster(metric, by, matchers):
                facts = nodes.get(node := self.name_node(labels, hosts), NodeFacts())
                nodes[node] = facts._replace(cpu_cores=cores) if math.isnan(facts.cpu_cores) and cores > 0 else facts
        return nodes

    def name_node(self, labels: Labels, hosts: Mapping[str, str]) -> str:
        """Return the node that a series describes, or "". `hosts` maps names and addresses to node names."""
        names = (strip_port(labels.get(label, "")) for label in ("exported_node", *self._options.node_labels))
        return next((hosts.get(name, "") for name in names if name), "")

    def _follow_label(
        self, label: str, values: Mapping[PodName, set[str]]
    ) -> dict[PodName, dict[str, npt.NDArray[np.bool_]]]:
        """For the pods with several values of a label, flag which one was reported last before each window's end."""
        grid = self._grid
        names = sorted({name for (_, name), of_pod in values.items() if len(of_pod) > 1})
        matchers = join_matchers(self._options.match, self._survey.without_impostors)
        first = grid.start + grid.seconds
        step = timedelta(seconds=grid.seconds)
        reported = defaultdict[PodName, dict[str, Floats]](dict)
        for start in range(0, len(names), _PODS_PER_QUERY):
            chunk = names[start : start + _PODS_PER_QUERY]
            selectors = (
                build_selector("kube_pod_info", matchers, match_any(pod_label, chunk))
                for pod_label in ("pod", "exported_pod")
            )
            times = " or ".join(f"timestamp({selector})" for selector in selectors)
            promql = f"max by ({join_labels((*IDENTITY_LABELS, *ORIGIN_LABELS, label))}) ({times})"
            for series in self._source(promql, to_datetime(first), to_datetime(grid.end), step):
                pod = pod_from_cluster_labels(series.labels)
                value = series.labels.get(label, "")
                if pod and value in values.get(pod, ()) and self.targets.is_monitoring(series.labels, pod[0]):
                    latest = reported[pod].setdefault(value, np.zeros(len(grid)))
                    index = np.rint((series.times - first) / grid.seconds).astype(np.intp).clip(0, len(grid) - 1)
                    latest[index] = np.fmax(latest[index], series.values)
        windows = {}
        for pod, by_value in reported.items():
            newest = np.max(list(by_value.values()), axis=0)
            windows[pod] = {value: (latest == newest) & (latest > 0) for value, latest in by_value.items()}
        return windows

    def _read_owners(self) -> dict[PodName, Workload]:
        if "kube_pod_owner" not in self._survey.series:
            recorded = {}
            for pod, labels in self._list_pods(OWNER_RULE, ("workload", "workload_type")):
                kind = labels.get("workload_type", "")
                if is_valid_name(labels.get("workload", "")):  # older rules write <none> for a bare ReplicaSet
                    recorded[pod] = identify_workload(*pod, {}, _KINDS.get(kind, kind), labels["workload"])
            return recorded
        by = ("owner_kind", "owner_name")
        controller = 'owner_is_controller!="false"'
        owners = dict(self._known.objects.owners)
        for metric, kind, label in (
            ("kube_replicaset_owner", "ReplicaSet", "replicaset"),
            ("kube_job_owner", "Job", "job_name"),
        ):
            for labels, _ in self._query_cluster(metric, (label, *by), controller):
                namespace = _find_cluster_namespace(labels)
                owner = Workload(namespace, *_owner(labels))
                owners[Workload(namespace, kind, labels.get(label, ""))] = owner if owner.kind else None
        return {
            pod: identify_workload(*pod, {}, *_owner(labels), owners)
            for pod, labels in self._list_pods("kube_pod_owner", by, controller)
        }

    def _list_pods(self, metric: str, by: Sequence[str], matchers: str = "") -> Iterator[tuple[PodName, Labels]]:
        for labels, _ in self._query_cluster(metric, by, matchers):
            if (pod := pod_from_cluster_labels(labels)) and all(map(is_valid_name, pod)):
                yield pod, labels

    def _find_host_network(self, infos: Sequence[tuple[PodName, Labels]]) -> set[PodName]:
        """Guess from the interfaces only if a pod's spec is unknown, because a tenant may be able to name them."""
        specs = [(name, pod.host_network) for name, pod in self._known.objects.pods.items()]
        specs += [(pod, labels["host_network"] == "true") for pod, labels in infos if "host_network" in labels]
        guessed = {pod for pod, _ in self._list_pods(NETWORK[0], (), f'interface=~"{_HOST_INTERFACES}"')}
        guessed -= {pod for pod, _ in specs}
        return guessed | {pod for pod, is_on_host in specs if is_on_host}

    def _identify_process(self, labels: Labels) -> tuple[str, ...]:
        """Include the tenant, because another tenant's pod may have had the same address."""
        return *(labels.get(name, "") for name in PROCESS_LABELS), *sorted(self.targets.find_tenants(labels))

    def _query_cluster(self, metric: str, by: Sequence[str], matchers: str = "") -> list[tuple[Labels, float]]:
        """Query a metric of cAdvisor or kube-state-metrics, without the series that tenants expose under its name."""
        matchers = join_matchers(matchers, self._survey.without_impostors)
        return [
            (labels, value)
            for labels, value in self.read_last_values((metric,), (*IDENTITY_LABELS, *by), matchers)
            if self.targets.is_monitoring(labels, _find_cluster_namespace(labels))
        ]

    def read_last_values(
        self, metrics: Sequence[str], by: Sequence[str] | None, matchers: str = ""
    ) -> list[tuple[Labels, float]]:
        """Return the labels `by`, or all labels, and the last value of each series of the metrics."""
        result: list[Series] = []
        for metric in metrics:
            if metric not in self._survey.series:
                continue
            promql = f"last_over_time({build_selector(metric, self._options.match, matchers)}[{self._span_s}s])"
            if by is not None:
                promql = f"max by ({join_labels((*by, *ORIGIN_LABELS))}) ({promql})"
            with skip_if_refused(metric, self.notes):
                result += self._source.instant(promql, to_datetime(self._grid.end + MARGIN_S))
        return [(series.labels, float(series.values[-1])) for series in result if np.isfinite(series.values[-1])]


def _owner(labels: Labels) -> tuple[str, str]:
    """Return the owner's kind and name. Older versions of kube-state-metrics write ``<none>`` for no owner."""
    kind = labels.get("owner_kind", "")
    kind = _OWNER_KINDS.get(kind, kind)
    name = labels.get("owner_name", "")
    return (kind, name) if is_valid_name(kind.lower()) and is_valid_name(name) else ("", "")


def _is_ip_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def _fill_setting(values: Floats) -> Floats:
    """Give each window without a value the last one before it, or else the first."""
    is_known = np.isfinite(values)
    latest = np.cumsum(is_known) - 1
    return np.asarray(values[is_known][latest.clip(min=0)])


def _convert_shares(shares: Floats) -> Floats:
    """Return the CPU request in cores. A container without one has 2 shares."""
    return np.where(shares <= 2, 0.0, np.ceil(shares / 1.024 - 1e-9) / 1000)


def _is_from_weight(shares: float) -> bool:
    """Return whether cAdvisor can have computed these CPU shares from a weight of cgroup v2."""
    step = 262_142 / 9_999
    return (2 - shares) % step < 1
