"""Loading of Kubernetes API credentials from a kubeconfig or the in-cluster service account."""

import os
from pathlib import Path

import yaml
from kubernetes.client import Configuration
from kubernetes.config import ConfigException, load_incluster_config, load_kube_config

from pipeline.errors import BadInput

_SERVICE_ACCOUNT_TOKEN = Path("/var/run/secrets/kubernetes.io/serviceaccount/token")


def load_configuration(kubeconfig: Path | None, context: str | None) -> Configuration:
    """Load the current credentials, running exec plugins and reading token files.

    The first available source is used: `kubeconfig`, the KUBECONFIG variable, the in-cluster configuration, and
    ``~/.kube/config``.

    Raises:
        BadInput: If the configuration cannot be loaded. The message names the file but does not quote it.
    """
    config = Configuration()
    paths = str(kubeconfig) if kubeconfig is not None else os.environ.get("KUBECONFIG", "")
    in_cluster = not paths and "KUBERNETES_SERVICE_HOST" in os.environ and _SERVICE_ACCOUNT_TOKEN.exists()
    origin = "in-cluster configuration" if in_cluster else paths or "~/.kube/config"
    try:
        if in_cluster:
            load_incluster_config(client_configuration=config)  # type: ignore[no-untyped-call]
        elif not any(_expand_user(path).exists() for path in origin.split(os.pathsep) if path):
            hint = "set clusters.kubernetes.kubeconfig or KUBECONFIG"
            raise BadInput(f"{origin}: kubeconfig not found ({hint})")
        else:
            load_kube_config(  # type: ignore[no-untyped-call]
                origin, context=context, client_configuration=config, persist_config=False
            )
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


def _expand_user(name: str) -> Path:
    try:
        return Path(name).expanduser()
    except RuntimeError:  # in a container, the user may have no home directory
        return Path(name)


def _redact(message: str) -> str:
    """Return the first line of an error, unless it could quote the output of a credential plugin."""
    first = message.split("\n")[0]
    return "the credential plugin (exec) failed" if first.startswith("exec:") else first[:200]
