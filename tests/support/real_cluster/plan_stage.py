"""Runs a `Scenario` on a real API server, scheduler and controller manager, and follows a plan as a user would.

Helm, kubectl and Kustomize are real. Argo CD and Flux are a forced server-side apply. The kubelets, the injector, the
vertical autoscaler, and the controllers of CronJobs and Rollouts are stand-ins.
"""

import base64
import json
import os
import re
import subprocess
import time
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import jsonpatch
import yaml

from featurestore.records.actions import Change
from testbed.fakes.http_server import ReceivedRequest, Reply, serve_http
from testbed.programs.certificate import make_certificate
from testbed.programs.cluster import MERGE, NODES, Cluster
from testbed.programs.waiting import wait_until
from tests.support.real_cluster.plan_scenarios import (
    CLAIM,
    CONTEXT,
    HOSTNAME,
    POOL,
    PRIORITIES,
    RELEASE,
    ZONE,
    App,
    Json,
    Scenario,
    admit,
    build_child,
    build_manifests,
    build_node,
    find,
    pods_of,
    template_of,
)

_NAMESPACES = ("shop", "batch", "tools", "kube-system")
_QUOTAS = "/api/v1/namespaces/shop/resourcequotas"
#: Longer than the scheduler's longest backoff.
_STALL_S = 12
_RUNNING = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}


def _path(manifest: Json) -> str:
    root = "/api" if manifest["apiVersion"] == "v1" else "/apis"
    metadata = manifest["metadata"]
    plural = manifest["kind"].lower() + "s"
    return f"{root}/{manifest['apiVersion']}/namespaces/{metadata['namespace']}/{plural}/{metadata['name']}"


class Stage:
    """One scenario at a time.

    Attributes:
        kubeconfig: A file in which the cluster is `CONTEXT`, and the current context leads nowhere.
        sources: The manifests that the managers apply.
        fewest_ready: By workload, the fewest ready pods that were seen since the scenario was set up.
    """

    def __init__(self, cluster: Cluster, programs: Path, directory: Path) -> None:
        self._cluster = cluster
        self._directory = directory
        self._environment = {"PATH": f"{programs}{os.pathsep}{os.defpath}", "HOME": str(directory)}
        self._scenario = Scenario()
        self._children: dict[App, Json] = {}
        self.sources: list[Json] = []
        self.fewest_ready: dict[App, int] = {}
        config = yaml.safe_load(cluster.kubeconfig.read_text())
        config["contexts"][0]["name"] = CONTEXT
        config["contexts"].append({"name": config["current-context"], "context": {"cluster": "other"}})
        config["clusters"].append({"name": "other", "cluster": {"server": "https://127.0.0.1:1"}})
        self.kubeconfig = directory / "my clusters"
        self.kubeconfig.write_text(json.dumps(config))

    @contextmanager
    def install(self) -> Iterator[Stage]:
        """Create what all scenarios share, and serve the admission webhook."""
        for name in _NAMESPACES[:-1]:
            self._call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        priority = {"metadata": {"name": "expendable"}, "value": PRIORITIES["expendable"]}
        self._call("POST", "/apis/scheduling.k8s.io/v1/priorityclasses", priority)
        self._define("autoscaling.k8s.io", "v1", "VerticalPodAutoscaler")
        self._define("argoproj.io", "v1alpha1", "Rollout")
        certificate = make_certificate(self._directory)
        with serve_http(self._review, certificate) as url:
            webhook = {
                "name": "admit.example.com",
                "clientConfig": {"url": url, "caBundle": base64.b64encode(certificate[0].read_bytes()).decode()},
                "rules": [
                    {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}
                ],
                "admissionReviewVersions": ["v1"],
                "sideEffects": "None",
            }
            path = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations"
            self._call("POST", path, {"metadata": {"name": "admit"}, "webhooks": [webhook]})
            yield self

    def set_up(self, scenario: Scenario) -> None:
        """Replace the last scenario. Its pods start on the nodes that it names."""
        self._clear()
        self._scenario = scenario
        for app in scenario.apps:
            if app.claim:
                self._create_volumes(app)
            manifests = build_manifests(app)[::-1]
            if app.manager:
                self.sources += manifests
            else:
                for manifest in manifests:
                    self._create(manifest)
        self.sync()
        self._replace_children()
        wait_until(lambda: len(self._list_pods()) == sum(len(app.nodes) for app in scenario.apps))
        pods = self._list_pods()
        for app in scenario.apps:
            for pod, node in zip(pods_of(pods, app), app.nodes, strict=True):
                binding = {"metadata": {"name": pod["metadata"]["name"]}, "target": {"name": f"n{node}"}}
                self._call("POST", f"{_path(pod)}/binding", binding)
        for number in range(scenario.nodes):
            self._call("POST", NODES, build_node(scenario, number))
        self.settle()
        self.fewest_ready.clear()

    def read(self) -> list[Json]:
        """Return the pods and the current version of the scenario's manifests."""
        manifests = [manifest for app in self._scenario.apps for manifest in build_manifests(app)]
        return self._list_pods() + [self._call("GET", _path(manifest)) for manifest in manifests]

    def list_cordoned(self) -> list[Json]:
        return self._call("GET", f"{NODES}?fieldSelector=spec.unschedulable=true")["items"]

    def run(self, command: str) -> str:
        """Run a command in a shell, and return its output."""
        result = subprocess.run(
            command, shell=True, env=self._environment, cwd=self._directory, capture_output=True, timeout=60
        )
        assert result.returncode == 0, f"{command}: {result.stderr.decode()}"
        return result.stdout.decode()

    def follow(self, change: Change) -> None:
        """Run the command, add the nodes, or put the patch into the manifests."""
        if change.command:
            self.run(change.command)
        elif change.target == "nodes":
            self.add_nodes(change.summary)
        elif change.patch and change.manager:
            self.sources = self._kustomize(self.sources, change)
            self.sync()
        elif change.patch:
            [patched] = self._kustomize([self._call("GET", _path(change.patch))], change)
            operation = {"op": "replace", "path": "/spec", "value": patched["spec"]}
            self._call("PATCH", _path(patched), [operation], "application/json-patch+json")

    def sync(self) -> None:
        """Let the manager apply its manifests."""
        if any(app.manager == "helm" for app in self._scenario.apps):
            chart = self._directory / "chart"
            (chart / "templates").mkdir(parents=True, exist_ok=True)
            (chart / "Chart.yaml").write_text("{apiVersion: v2, name: shop, version: 1.0.0}")
            (chart / "templates" / "all.yaml").write_text(yaml.safe_dump_all(self.sources))
            self.run(f"helm --kubeconfig '{self._cluster.kubeconfig}' upgrade --install {RELEASE} ./chart")
            return
        for manifest in self.sources:
            path = f"{_path(manifest)}?fieldManager=gitops&force=true"
            self._call("PATCH", path, manifest, "application/apply-patch+yaml")

    def restart(self, app: App) -> None:
        """Roll out a new version of a Deployment, and wait for it."""
        path = _path(build_manifests(app)[0])
        version = self._call("GET", path)["metadata"]["resourceVersion"]
        self._call(
            "PATCH", path, {"spec": {"template": {"metadata": {"annotations": {"restartedAt": version}}}}}, MERGE
        )
        self.settle()

    def patch_template(self, app: App, template: Json) -> None:
        patch = {"spec": {"template": template}}
        self._call("PATCH", _path(build_manifests(app)[0]), patch, "application/strategic-merge-patch+json")

    def finishes_rollouts(self) -> bool:
        """Like `settle`, but return False once the pods no longer change."""
        versions = None
        changed_at = time.monotonic()
        while not self._start_pods():
            latest = {(pod["metadata"]["uid"], pod["status"]["phase"]) for pod in self._list_pods()}
            if latest != versions:
                versions = latest
                changed_at = time.monotonic()
            elif time.monotonic() - changed_at > _STALL_S:
                return False
            time.sleep(0.15)
        return True

    def settle(self) -> None:
        """Start pods until every rollout is complete. Fails if a pod stays Pending."""
        self._replace_children()
        wait_until(self._start_pods)

    def _start_pods(self) -> bool:
        pods = self._list_pods()
        pending = [pod for pod in pods if pod["status"]["phase"] == "Pending"]
        is_complete = not pending
        for app in self._scenario.apps:
            ready = len(pods_of(pods, app)) - len(pods_of(pending, app))
            self.fewest_ready[app] = min(self.fewest_ready.get(app, ready), ready)
            is_complete = is_complete and ready == len(app.nodes) and self._is_current(app)
        for pod in pending:
            if "nodeName" in pod["spec"]:
                self._cluster.call("PATCH", f"{_path(pod)}/status", {"status": _RUNNING}, MERGE)
        return is_complete

    def _is_current(self, app: App) -> bool:
        if app in self._children:
            return True
        controller = self._call("GET", _path(build_manifests(app)[0]))
        status = controller["status"]
        counts = {status.get(key) for key in ("replicas", "updatedReplicas", "readyReplicas")}
        return status.get("observedGeneration") == controller["metadata"]["generation"] and counts == {len(app.nodes)}

    def _replace_children(self) -> None:
        """Give each CronJob and Rollout the pods of its current template."""
        for app in self._scenario.apps:
            if app.kind not in ("CronJob", "Rollout"):
                continue
            controller = self._call("GET", _path(build_manifests(app)[0]))
            child = build_child(controller, str(zlib.crc32(json.dumps(template_of(controller)).encode())))
            if child != self._children.get(app):
                self._delete_pods(app)
                self._create(child)
                self._children[app] = child

    def _delete_pods(self, app: App) -> None:
        def are_gone() -> bool:
            for root, plural in (("apis/apps", "replicasets"), ("apis/batch", "jobs"), ("api", "pods")):
                path = f"/{root}/v1/namespaces/{app.namespace}/{plural}"
                self._call("DELETE", f"{path}?propagationPolicy=Background")
            return not self._call("GET", path)["items"]

        wait_until(are_gone)

    def add_quota(self, spec: Json) -> None:
        """Give the victim's namespace a quota until the next scenario."""
        self._call("POST", _QUOTAS, {"metadata": {"name": "quota"}, "spec": spec})
        wait_until(lambda: "used" in self._call("GET", f"{_QUOTAS}/quota")["status"])

    def has_exceeded_quota(self) -> bool:
        """Return whether the quota has rejected a pod of a present ReplicaSet, which then backs off."""
        owners = {item["metadata"]["uid"] for item in self._call("GET", "/apis/apps/v1/replicasets")["items"]}
        events = self._call("GET", "/api/v1/events?fieldSelector=reason%3DFailedCreate")["items"]
        return any(
            event["involvedObject"]["uid"] in owners and "exceeded quota" in event["message"] for event in events
        )

    def _create_volumes(self, app: App) -> None:
        """Bind zonal disks for a StatefulSet, and otherwise a local one."""
        for ordinal, node in enumerate(app.nodes):
            name = f"{app.claim}-{app.name}-{ordinal}"
            metadata = {"namespace": app.namespace, "name": name}
            key = ZONE if app.kind == "StatefulSet" else HOSTNAME
            value = build_node(self._scenario, node)["metadata"]["labels"][key]
            term = {"matchExpressions": [{"key": key, "operator": "In", "values": [value]}]}
            spec = {
                "accessModes": CLAIM["accessModes"],
                "capacity": {"storage": "1Gi"},
                "csi": {"driver": "disk.example.com", "volumeHandle": name},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}},
                "claimRef": metadata,
            }
            self._call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": name}, "spec": spec})
            claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": CLAIM}
            self._create(claim)
            wait_until(lambda claim=claim: self._call("GET", _path(claim))["status"]["phase"] == "Bound")

    def _clear(self) -> None:
        self._call("DELETE", _QUOTAS)
        for app in self._scenario.apps:
            for manifest in build_manifests(app):
                self._cluster.call("DELETE", _path(manifest))
        for app in self._scenario.apps:
            self._delete_pods(app)
        self._call("DELETE", NODES)
        self._call("DELETE", "/api/v1/namespaces/default/secrets")  # Helm's releases
        self._children.clear()
        self.sources = []

    def add_nodes(self, instruction: str) -> None:
        """Add a pool with only the labels and zones that the instruction names."""
        match = re.search(r"add (\d+) nodes? like n(\d+).* taint (\S+)=(\S+):(\w+)", instruction)
        count, example, key, value, effect = match.groups()
        labels = dict(re.findall(r"(\S+)=([\w.-]+)(?=[ ,;]|$)", instruction))
        zones = [zone for nodes, zone in re.findall(r"(\d+) in (z\d)", instruction) for _ in range(int(nodes))]
        for number in range(int(count)):
            node = build_node(self._scenario, int(example))
            if self._scenario.zones:
                labels[ZONE] = zones[number] if zones else node["metadata"]["labels"][ZONE]
            name = f"{value}-{number}"
            node["metadata"] = {"name": name, "labels": labels | {HOSTNAME: name, POOL: "new"}}
            node["spec"]["taints"] = [{"key": key, "value": value, "effect": effect}]
            self._call("POST", NODES, node)

    def _kustomize(self, manifests: Sequence[Json], change: Change) -> list[Json]:
        kustomization = {"resources": ["all.yaml"], "patches": [{"patch": yaml.safe_dump(change.patch)}]}
        (self._directory / "all.yaml").write_text(yaml.safe_dump_all(manifests))
        (self._directory / "kustomization.yaml").write_text(json.dumps(kustomization))
        return list(yaml.safe_load_all(self.run("kubectl kustomize .")))

    def _review(self, received: ReceivedRequest) -> Reply:
        review = json.loads(received.body)
        request = review.pop("request")
        pod = request["object"]
        [app] = [app for app in self._scenario.apps if pods_of([pod], app)]
        vpa = find(build_manifests(app), "VerticalPodAutoscaler", app.name)
        admitted = admit(app, pod, vpa and self._call("GET", _path(vpa)))
        patch = base64.b64encode(jsonpatch.make_patch(pod, admitted).to_string().encode()).decode()
        review["response"] = {"uid": request["uid"], "allowed": True, "patchType": "JSONPatch", "patch": patch}
        return Reply(json.dumps(review), headers={"Content-Type": "application/json"})

    def _define(self, group: str, version: str, kind: str) -> None:
        plural = f"{kind.lower()}s"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        versions = [{"name": version, "served": True, "storage": True, "schema": schema}]
        definition = {
            "metadata": {"name": f"{plural}.{group}", "annotations": {"api-approved.kubernetes.io": "unapproved"}},
            "spec": {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}},
        }
        definition["spec"]["versions"] = versions
        self._call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        wait_until(lambda: self._cluster.call("GET", f"/apis/{group}/{version}/{plural}")[0] == 200)

    def _list_pods(self) -> list[Json]:
        return [{"apiVersion": "v1", "kind": "Pod", **pod} for pod in self._call("GET", "/api/v1/pods")["items"]]

    def _create(self, manifest: Json) -> None:
        self._call("POST", _path(manifest).rpartition("/")[0], manifest)

    def _call(self, method: str, path: str, body: object = None, kind: str = "application/json") -> Json:
        status, response = self._cluster.call(method, path, body, kind)
        assert status < 300, response
        return response
