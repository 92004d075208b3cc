"""Render the manifests as a Helm chart, with template expressions for values and optional components."""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import yaml

from deploy import networking
from deploy.components import BASE, OPTIONAL, SETTINGS
from deploy.installation import Installation, Manifest

_HERE: Final = Path(__file__).parent
_MARK: Final = re.compile(r"'?@@(.*?)@@'?")
#: Custom resource definitions. Helm installs them once and never upgrades or deletes them.
_CRDS: Final = {"workflows": "workflows/crd.yaml", "hosts": "hosts/crd.yaml", "regions": "regions/crds.yaml"}


def _helm_value(expression: str) -> str:
    """Return a placeholder that `dump` replaces with the unquoted template expression."""
    return f"@@{{{{ {expression} }}}}@@"


INSTALL: Final = Installation(
    namespace="{{ .Release.Namespace }}",
    image=_helm_value(".Values.image | toJson"),
    settings=_helm_value(".Values.settings | toJson"),
    storage=_helm_value(".Values.storage | toJson"),
    replicas=_helm_value(".Values.replicas"),
)

_VALUES: Final = f"""\
# There is no published image; see deploy/README.md for how to build one.
image: colocation-advisor:0.1.0

# Number of webhook replicas.
replicas: 2

# Size of the history volume.
storage: 20Gi

# Source of certificates: own (built in), certManager, or none (you create the Secret colocation-advisor-tls).
certificates: own

# Require webhook clients to present a certificate from the CA in the ConfigMap colocation-advisor-client-ca.
clientCertificates: false

# Scheduler of collection and training: builtIn (the writer) or cron (CronJobs on the writer's node).
schedule: builtIn

networkPolicies: true
serviceMonitor: false

# Each feature adds the permissions that it needs.
features:
  disks: false
  diskReservations: false
  hosts: false
  regions: false
  regionOperators: false

# colocate.toml
settings: |
{"".join(f"  {line}" if line.strip() else line for line in SETTINGS.splitlines(keepends=True))}"""


def _needs() -> dict[str, str]:
    """Map each feature's Helm value to the value of the feature that it depends on."""

    def value(name: str) -> str:
        return OPTIONAL[name].chart.rpartition(".")[2]

    return {value(name): value(component.needs) for name, component in OPTIONAL.items() if component.needs}


def _schema() -> dict[str, Any]:
    """Build the JSON schema with which Helm validates the values."""
    flag, text = {"type": "boolean"}, {"type": "string", "minLength": 1}
    features = {
        "type": "object",
        "additionalProperties": False,
        "properties": dict.fromkeys(yaml.safe_load(_VALUES)["features"], flag),
        "allOf": [
            {
                "if": {"properties": {feature: {"const": True}}, "required": [feature]},
                "then": {"properties": {needed: {"const": True}}},
            }
            for feature, needed in _needs().items()
        ],
    }
    properties = {
        "global": {"type": "object"},
        "image": text,
        "replicas": {"type": "integer", "minimum": 1},
        "storage": {"type": "string", "pattern": "^[0-9]+([.][0-9]+)?([EPTGMk]|[EPTGMK]i)?$"},
        "certificates": {"enum": ["own", "certManager", "none"]},
        "clientCertificates": flag,
        "schedule": {"enum": ["builtIn", "cron"]},
        "networkPolicies": flag,
        "serviceMonitor": flag,
        "features": features,
        "settings": text,
    }
    header = {"$schema": "http://json-schema.org/draft-07/schema#", "type": "object"}
    return {**header, "additionalProperties": False, "properties": properties}


_NOTES: Final = """\
Co-location Advisor is installed. In the default mode, observe, it records decisions and changes no pods.

Check the installation with:

  kubectl -n {{ .Release.Namespace }} exec sts/colocation-advisor -- \\
    colocate --config /etc/colocate/settings/colocate.toml doctor

To exclude a namespace from the webhook, give it the label colocation.internal/ignore.
"""


def dump(documents: Sequence[Any]) -> str:
    """Serialise manifests as a Helm template."""
    text = yaml.safe_dump_all(documents, sort_keys=False, width=10_000, default_flow_style=False)
    return _MARK.sub(r"\1", text)


def documents() -> dict[str, str]:
    """Render the chart's files, keyed by their path below ``deploy``."""
    header = {
        "apiVersion": "v2",
        "name": "colocation-advisor",
        "description": "Learns which functions slow each other down and recommends where new pods should run.",
        "type": "application",
        "version": "0.1.0",
        "appVersion": "0.1.0",
        "kubeVersion": ">=1.21.0-0",
    }
    files = {
        "chart/Chart.yaml": yaml.safe_dump(header, sort_keys=False, width=118),
        "chart/values.yaml": _VALUES,
        "chart/values.schema.json": json.dumps(_schema(), indent=2) + "\n",
        "chart/templates/NOTES.txt": _NOTES,
        "chart/templates/webhook.yaml": _webhook(),
    }
    for name, build in BASE.items():
        files[f"chart/templates/{name}.yaml"] = dump(build(INSTALL))
    for name, component in OPTIONAL.items():
        files[f"chart/templates/{name}.yaml"] = _when(component.chart, dump(component.build(INSTALL)))
    for name, path in _CRDS.items():
        files[f"chart/crds/{name}.yaml"] = (_HERE / path).read_text(encoding="utf-8")
    return files


def _when(condition: str, text: str, otherwise: str = "") -> str:
    other = f"{{{{- else }}}}\n{otherwise}" if otherwise else ""
    return f"{{{{- if {condition} }}}}\n{text}{other}{{{{- end }}}}\n"


def _webhook() -> str:
    injected: Manifest = networking.webhook(INSTALL, **{networking.INJECT: networking.ca_injection_source(INSTALL)})
    return _when(OPTIONAL["cert-manager"].chart, dump([injected]), dump([networking.webhook(INSTALL)]))
