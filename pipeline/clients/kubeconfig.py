"""Loading of Kubernetes API credentials from a kubeconfig or the in-cluster service account."""

import json
import os
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import yaml
from kubernetes.client import Configuration
from kubernetes.config import ConfigException, load_incluster_config
from kubernetes.config.dateutil import parse_rfc3339
from kubernetes.config.kube_config import FileOrData, KubeConfigLoader, KubeConfigMerger

from pipeline.errors import BadInput
from pipeline.records import KubeContext

_SERVICE_ACCOUNT_TOKEN = Path("/var/run/secrets/kubernetes.io/serviceaccount/token")
_DEFAULT_PATH = "~/.kube/config"
#: Time limit of a credential plugin that cannot ask the user for input.
PLUGIN_TIMEOUT_S = 30.0
#: The library shares one temporary file per embedded certificate, and hands out its name before it has written it.
_LOADING = threading.RLock()


class _CredentialError(BadInput):
    """The credentials of the kubeconfig's user could not be obtained."""


class _Loader(KubeConfigLoader):
    """A kubeconfig loader that fails if it cannot obtain the user's credentials.

    The official loader logs a failed plugin's output, which may contain a token, and then continues anonymously. It
    also waits forever for a plugin that hangs.
    """

    _user: Any
    _cluster: Any

    def _load_authentication(self) -> None:
        with _LOADING:  # The library also calls this when a token expires.
            super()._load_authentication()  # type: ignore[no-untyped-call]

    def _load_auth_provider_token(self) -> bool:
        if "auth-provider" not in self._user:
            return False
        try:
            loaded = super()._load_auth_provider_token()  # type: ignore[no-untyped-call]
        except Exception:  # the errors of authentication libraries have many types, and may quote a token
            loaded = None
        if not loaded and not any(key in self._user for key in ("token", "tokenFile", "exec")):
            raise _CredentialError("the auth-provider returned no token; log in again, or use a credential plugin")
        return bool(loaded)

    def _load_from_exec_plugin(self) -> bool:
        if "exec" not in self._user:
            return False
        directory = self._get_base_path(self._user.path)  # type: ignore[no-untyped-call]
        plugin = self._user.value["exec"]
        status = _run_plugin(plugin, self._cluster.value, directory)
        if status.get("token"):
            self.token = f"Bearer {status['token']}"
        if status.get("clientCertificateData") and status.get("clientKeyData"):
            self.cert_file, self.key_file = (
                FileOrData(status, None, key, base64_file_content=False).as_file()  # type: ignore[no-untyped-call]
                for key in ("clientCertificateData", "clientKeyData")
            )
        if status.get("expirationTimestamp"):
            self.expiry = parse_rfc3339(status["expirationTimestamp"])  # type: ignore[no-untyped-call]
        return True


def _run_plugin(plugin: dict[str, Any], cluster: dict[str, Any], directory: str) -> dict[str, Any]:
    """Run a client-go credential plugin and return the ``status`` of its ExecCredential.

    As with kubectl, a plugin may prompt a user at a terminal. Otherwise its error output is discarded.
    """
    terminal = all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stdout, sys.stderr))
    interactive = terminal and plugin.get("interactiveMode") != "Never"
    spec: dict[str, Any] = {"interactive": interactive}
    if plugin.get("provideClusterInfo"):
        extensions = {entry["name"]: entry["extension"] for entry in cluster.get("extensions") or ()}
        spec["cluster"] = {**cluster, "config": extensions.get("client.authentication.k8s.io/exec")}
    request = {"apiVersion": plugin["apiVersion"], "kind": "ExecCredential", "spec": spec}
    variables = {entry["name"]: entry["value"] for entry in plugin.get("env") or ()}
    failed = f"the credential plugin {Path(plugin['command']).name} failed"
    advice = "log in again, or run kubectl to see the plugin's message"
    try:
        result = subprocess.run(
            [plugin["command"], *map(str, plugin.get("args") or ())],
            stdin=None if interactive else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=None if interactive else subprocess.DEVNULL,
            cwd=directory or None,
            env={**os.environ, **variables, "KUBERNETES_EXEC_INFO": json.dumps(request)},
            timeout=None if interactive else PLUGIN_TIMEOUT_S,
            check=False,
        )
    except OSError as error:
        raise _CredentialError(f"{failed} to start ({error.strerror}); install it, or correct PATH") from None
    except subprocess.TimeoutExpired:
        raise _CredentialError(f"{failed} to finish within {PLUGIN_TIMEOUT_S:g} s; {advice}") from None
    if result.returncode:
        raise _CredentialError(f"{failed} with exit code {result.returncode}; {advice}")
    try:
        status: dict[str, Any] = json.loads(result.stdout)["status"]
        if status.get("token") or (status["clientCertificateData"] and status["clientKeyData"]):
            return status
    except (ValueError, LookupError, TypeError, AttributeError):
        pass
    raise _CredentialError(f"{failed} to return a token or a client certificate; {advice}")


def load_configuration(kubeconfig: Path | None, context: str | None) -> Configuration:
    """Load the current credentials, running exec plugins and reading token files.

    The first available source is used: `kubeconfig`, the KUBECONFIG variable, the in-cluster configuration, and
    ``~/.kube/config``.

    Raises:
        BadInput: If the configuration cannot be loaded. The message names the file but does not quote it.
    """
    config = Configuration()
    paths = _find_paths(kubeconfig)
    in_cluster = _is_in_cluster(paths)
    origin = "in-cluster configuration" if in_cluster else paths or _DEFAULT_PATH
    try:
        if in_cluster:
            load_incluster_config(client_configuration=config)  # type: ignore[no-untyped-call]
        elif not any(_expand_user(path).exists() for path in origin.split(os.pathsep) if path):
            hint = "set clusters.kubernetes.kubeconfig or KUBECONFIG"
            raise BadInput(f"{origin}: kubeconfig not found ({hint})")
        else:
            merged = _merge_files(origin)
            loader = _Loader(merged, active_context=context, config_base_path=None)  # type: ignore[no-untyped-call]
            with _LOADING:
                loader.load_and_set(config)  # type: ignore[no-untyped-call]
    except _CredentialError as error:
        raise BadInput(f"{origin}: {error}") from None
    except ConfigException as error:
        raise BadInput(f"{origin}: {_redact(str(error))}") from None
    except (OSError, UnicodeDecodeError) as error:
        raise BadInput(f"{origin}: {getattr(error, 'strerror', None) or 'cannot be read'}") from None
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        raise BadInput(f"{origin}: invalid YAML{f' (line {mark.line + 1})' if mark else ''}") from None
    except (TypeError, KeyError, ValueError, AttributeError):
        # The official loader raises these when the file has an unexpected structure.
        raise BadInput(f"{origin}: not a valid kubeconfig") from None
    return config


def resolve_context(kubeconfig: Path | None, context: str | None) -> KubeContext:
    """Return the context and the files that `load_configuration` has loaded, for a command that runs elsewhere."""
    paths = _find_paths(kubeconfig)
    if _is_in_cluster(paths):
        return KubeContext()
    if context is None:
        merged = _merge_files(paths or _DEFAULT_PATH)
        context = str(merged["current-context"])
    absolute = [str(_expand_user(path).absolute()) for path in paths.split(os.pathsep) if path]
    return KubeContext(context, tuple(absolute))


def list_login_files(kubeconfig: Path | None) -> list[Path]:
    """Return the files from which `load_configuration` takes the cluster and the user. They need not exist."""
    paths = _find_paths(kubeconfig)
    if _is_in_cluster(paths):
        return [_SERVICE_ACCOUNT_TOKEN]
    return [_expand_user(path).absolute() for path in (paths or _DEFAULT_PATH).split(os.pathsep) if path]


def _merge_files(paths: str) -> Any:
    """Take the current context from the first file that has one, like kubectl. The official merger takes the last."""
    merger = KubeConfigMerger(paths)  # type: ignore[no-untyped-call]
    merged: Any = merger.config
    for config in merger.config_files.values():
        if current := config.get("current-context"):
            merged.value["current-context"] = current
            break
    return merged


def _find_paths(kubeconfig: Path | None) -> str:
    if kubeconfig is None:
        return os.environ.get("KUBECONFIG", "")
    return str(kubeconfig)


def read_own_namespace() -> str:
    """Return the namespace of the pod in which this process runs, or "" outside a cluster."""
    try:
        return _SERVICE_ACCOUNT_TOKEN.with_name("namespace").read_text().strip()
    except OSError:
        return ""


def _is_in_cluster(paths: str) -> bool:
    return not paths and "KUBERNETES_SERVICE_HOST" in os.environ and _SERVICE_ACCOUNT_TOKEN.exists()


def _expand_user(name: str) -> Path:
    try:
        return Path(name).expanduser()
    except RuntimeError:  # in a container, the user may have no home directory
        return Path(name)


def _redact(message: str) -> str:
    """Return the start of a loader's error. The rest may quote a whole kubeconfig entry with its credentials."""
    return message.split("\n")[0].partition("{")[0].rstrip("/")[:200]
