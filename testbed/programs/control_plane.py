"""Run a real Kubernetes control plane on loopback ports. It has no kubelets, so it needs neither root nor Docker."""

import base64
import json
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

import httpx

from testbed.programs.certificate_authority import CertificateAuthority
from testbed.programs.cluster import Cluster
from testbed.programs.ports import free_port
from testbed.programs.processes import terminate_process
from testbed.programs.waiting import wait_until

#: The directory of etcd, Kubernetes and Helm, which ``make test-cluster`` installs.
PROGRAMS = Path(sys.prefix) / "kubernetes" / "bin"

_START_TIMEOUT_S = 240
#: The API server would wait a minute for open watches.
_STOP_TIMEOUT_S = 5

#: Logs the completed requests of the service accounts of the installation and of stream jobs.
_AUDIT_POLICY = {
    "apiVersion": "audit.k8s.io/v1",
    "kind": "Policy",
    "omitStages": ["RequestReceived", "ResponseStarted"],
    "rules": [
        {
            "level": "Metadata",
            "userGroups": ["system:serviceaccounts:colocation-system", "system:serviceaccounts:default"],
        },
        {"level": "None"},
    ],
}

#: The addresses of Services, pods and nodes are invented, and could belong to other hosts on the local network.
#: A proxy that does not exist keeps the API server from connecting to them. Webhooks with a URL still work.
_EGRESS_CONFIG = {
    "apiVersion": "apiserver.k8s.io/v1beta1",
    "kind": "EgressSelectorConfiguration",
    "egressSelections": [
        {
            "name": "cluster",
            "connection": {"proxyProtocol": "HTTPConnect", "transport": {"uds": {"udsName": "/no-pod-network"}}},
        }
    ],
}


class ControlPlane:
    """The files and components of one cluster. Use `start_control_plane` to create it.

    Attributes:
        kubeconfig: The administrator's kubeconfig, which the components use too.
        audit: The audit log.
        etcd_url: The URL of etcd.
    """

    def __init__(self, home: Path) -> None:
        self._home = home
        self.audit = home / "audit.log"
        etcd_port = free_port(neighbours=3)
        self._peer_port = etcd_port + 1
        self._api_port = etcd_port + 2
        self.etcd_url = f"http://127.0.0.1:{etcd_port}"
        self._api_url = f"https://127.0.0.1:{self._api_port}"
        self._authority = CertificateAuthority(home)
        self.kubeconfig = self._write_kubeconfig()

    @contextmanager
    def run_etcd(self) -> Iterator[None]:
        """Run etcd. Its data is large, so it is not kept with the logs."""
        with tempfile.TemporaryDirectory(dir=self._home) as data:
            flags = [
                f"--data-dir={data}",
                f"--listen-client-urls={self.etcd_url}",
                f"--advertise-client-urls={self.etcd_url}",
                f"--listen-peer-urls=http://127.0.0.1:{self._peer_port}",
            ]
            with self._run("etcd", flags, lambda: _is_healthy(f"{self.etcd_url}/health")):
                yield

    def run_api_server(self, disabled_admission_plugin: str) -> AbstractContextManager[None]:
        """Run the API server with RBAC and an audit log."""
        certificate, key = self._authority.issue("kube-apiserver")
        token_certificate, token_key = self._authority.issue("service-accounts")
        audit_policy = self._write("audit-policy.json", _AUDIT_POLICY)
        egress_config = self._write("egress.json", _EGRESS_CONFIG)
        flags = [
            f"--etcd-servers={self.etcd_url}",
            f"--secure-port={self._api_port}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",  # A loopback address is not a valid endpoint.
            "--service-cluster-ip-range=10.96.0.0/16",
            f"--egress-selector-config-file={egress_config}",
            f"--tls-cert-file={certificate}",
            f"--tls-private-key-file={key}",
            f"--client-ca-file={self._authority.certificate}",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={token_certificate}",
            f"--service-account-signing-key-file={token_key}",
            f"--disable-admission-plugins={disabled_admission_plugin}",
            f"--audit-policy-file={audit_policy}",
            f"--audit-log-path={self.audit}",
        ]
        return self._run("kube-apiserver", flags, lambda: _is_healthy(f"{self._api_url}/readyz"))

    def run_scheduler(self, name: str = "default-scheduler", **settings: object) -> AbstractContextManager[None]:
        """Run a scheduler. `settings` are further fields of its KubeSchedulerConfiguration."""
        config = {
            "apiVersion": "kubescheduler.config.k8s.io/v1",
            "kind": "KubeSchedulerConfiguration",
            "clientConnection": {"kubeconfig": str(self.kubeconfig), "qps": 1000, "burst": 2000},
            "leaderElection": {"leaderElect": False},
            "profiles": [{"schedulerName": name}],
            **settings,
        }
        config_file = self._write(f"{name}.json", config)
        port = free_port()
        flags = [f"--config={config_file}", "--bind-address=127.0.0.1", f"--secure-port={port}"]
        return self._run("kube-scheduler", flags, lambda: _is_healthy(f"https://127.0.0.1:{port}/readyz"))

    def run_controllers(self) -> AbstractContextManager[None]:
        """Run the controller manager, without the controllers that would act on their own as time passes."""
        controllers = [
            "*",
            "-cronjob-controller",
            "-node-lifecycle-controller",  # The nodes send no heartbeats.
            "-pod-garbage-collector-controller",  # Tests bind pods before their nodes exist.
        ]
        flags = [
            f"--kubeconfig={self.kubeconfig}",
            f"--controllers={','.join(controllers)}",
            "--secure-port=0",
            "--leader-elect=false",
            "--kube-api-qps=200",
            "--kube-api-burst=400",
            "--horizontal-pod-autoscaler-sync-period=1s",
            "--pvclaimbinder-sync-period=1s",
            f"--flex-volume-plugin-dir={self._home / 'volume-plugins'}",  # The default is in /usr.
        ]
        cluster = Cluster(self.kubeconfig, "")

        def has_default_account() -> bool:
            status, _ = cluster.call("GET", "/api/v1/namespaces/default/serviceaccounts/default")
            return status == 200

        return self._run("kube-controller-manager", flags, has_default_account)

    @contextmanager
    def _run(self, program: str, flags: Sequence[str], is_ready: Callable[[], bool]) -> Iterator[None]:
        log = self._home / f"{program}.log"
        with log.open("ab") as output:
            # The empty environment hides the user's proxies and ETCD_* settings. The new session keeps Ctrl-C
            # from stopping the program before the tests have cleaned up.
            process = subprocess.Popen(
                [PROGRAMS / program, *flags], stdout=output, stderr=output, env={}, start_new_session=True
            )

        def has_started() -> bool:
            assert process.poll() is None, "it exited"
            return is_ready()

        try:
            try:
                wait_until(has_started, _START_TIMEOUT_S)
            except AssertionError as error:
                ending = log.read_text(errors="replace")[-2000:]
                raise AssertionError(f"{program} did not start: {error}. {log} ends with:\n{ending}") from None
            yield
        finally:
            terminate_process(process, _STOP_TIMEOUT_S)

    def _write_kubeconfig(self) -> Path:
        certificate, key = self._authority.issue("admin", organization="system:masters")
        cluster = {"server": self._api_url, "certificate-authority-data": _encode(self._authority.certificate)}
        user = {"client-certificate-data": _encode(certificate), "client-key-data": _encode(key)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "local", "cluster": cluster}],
            "users": [{"name": "admin", "user": user}],
            "contexts": [{"name": "local", "context": {"cluster": "local", "user": "admin"}}],
            "current-context": "local",
        }
        return self._write("kubeconfig", config)

    def _write(self, name: str, document: object) -> Path:
        path = self._home / name
        path.touch(mode=0o600)
        path.write_text(json.dumps(document))
        return path


@contextmanager
def start_control_plane(home: Path, *, controllers: bool = False) -> Iterator[ControlPlane]:
    """Run etcd, an API server and a scheduler for the duration of the context.

    Args:
        home: An empty directory for the keys and logs.
        controllers: Also run the controller manager, so that Deployments create pods. New nodes then get no
            not-ready taint. Without it, pods need no service account, because nothing would create one.
    """
    control_plane = ControlPlane(home)
    disabled_plugin = "TaintNodesByCondition" if controllers else "ServiceAccount"
    with ExitStack() as stack:
        stack.enter_context(control_plane.run_etcd())
        stack.enter_context(control_plane.run_api_server(disabled_plugin))
        stack.enter_context(control_plane.run_scheduler())
        if controllers:
            stack.enter_context(control_plane.run_controllers())
        yield control_plane


def _is_healthy(url: str) -> bool:
    try:
        # The scheduler signs its own certificate.
        return httpx.get(url, verify=False, trust_env=False, timeout=10).is_success
    except httpx.TransportError:
        return False


def _encode(path: Path) -> str:
    return base64.b64encode(path.read_bytes()).decode()
