"""Tokens and certificates in the cluster: three Secrets, and the CA that the API server trusts at the webhook."""

import base64
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
import structlog

from jobs.certificates.issue import KeyPair
from jobs.certificates.rotate import CertificateSet, rotate_certificates
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import SourceError, TemporaryError

_log = structlog.get_logger(__name__)
_WEBHOOKS_PATH: Final = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations"
_JSON_PATCH: Final = "application/json-patch+json"
_TOKEN_KEYS: Final = ("token", "replica")


@dataclass(frozen=True)
class CertificateConfig:
    """What is kept, and where: *prefix* begins the names of the Secrets, *webhook* "" where nothing is to trust."""

    namespace: str
    hosts: Sequence[str]
    webhook: str = ""
    prefix: str = "colocation-advisor"
    tokens_only: bool = False


class CertificateController:
    """Brings the objects to what they should be; `turn` may be done again at any time, and changes what is due."""

    def __init__(
        self,
        client: KubernetesClient,
        objects: CertificateConfig,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self._client = client
        self._config = objects
        self._now = now
        self._path = f"/api/v1/namespaces/{objects.namespace}/secrets"

    def reconcile(self) -> bool:
        """Make and renew what is due; returns whether all is in place. Raises `SourceError` where a write fails.

        The order is what keeps everybody served: a CA is stored, then trusted, then used.
        """
        self._ensure_tokens()
        if self._config.tokens_only:
            return True
        ca_name, tls_name = f"{self._config.prefix}-ca", f"{self._config.prefix}-tls"
        ca, tls = self._read_secret(ca_name), self._read_secret(tls_name)
        kept = CertificateSet(
            _key_pair_from_data(ca, "tls"),
            _key_pair_from_data(ca, "next"),
            ca.get("former.crt", b""),
            _key_pair_from_data(tls, "tls"),
        )
        after = rotate_certificates(kept, ca_name, self._config.hosts, self._now())
        assert after.ca is not None and after.server is not None
        self._write_secret(
            ca_name,
            ca,
            {
                **_key_pair_to_data("tls", after.ca),
                **_key_pair_to_data("next", after.next),
                "former.crt": after.previous,
            },
        )
        trusted = self._update_ca_bundle(after.trust_bundle)
        # An own CA that others were told of before is in use until the secret below is taken up.
        self._write_secret(tls_name, tls, {**_key_pair_to_data("tls", after.server), "ca.crt": after.trust_bundle})
        return trusted

    def _ensure_tokens(self) -> None:
        name = f"{self._config.prefix}-tokens"
        known = self._read_secret(name)
        made = {key: known.get(key) or secrets.token_hex(32).encode() for key in _TOKEN_KEYS}
        self._write_secret(name, known, {**known, **made})

    def _update_ca_bundle(self, bundle: bytes) -> bool:
        name = self._config.webhook
        if not name:
            return True
        try:
            found = msgspec.json.decode(self._client.get(f"{_WEBHOOKS_PATH}/{name}"))
        except SourceError as error:
            if error.reason != "status_404":
                raise
            _log.warning("the webhook is not there yet", name=name)
            return False
        encoded = base64.b64encode(bundle).decode()
        changes: list[dict[str, Any]] = []
        for number, each in enumerate(found.get("webhooks") or ()):
            if each["clientConfig"].get("caBundle") != encoded:
                at = f"/webhooks/{number}"
                changes.append({"op": "test", "path": f"{at}/name", "value": each["name"]})
                changes.append({"op": "add", "path": f"{at}/clientConfig/caBundle", "value": encoded})
        if changes:
            self._client.send("PATCH", f"{_WEBHOOKS_PATH}/{name}", msgspec.json.encode(changes), _JSON_PATCH)
            _log.info("the API server was told which CA to trust", webhook=name)
        return True

    def _read_secret(self, name: str) -> dict[str, bytes]:
        """Return what a Secret holds, nothing where there is none."""
        try:
            found = msgspec.json.decode(self._client.get(f"{self._path}/{name}"))
        except SourceError as error:
            if error.reason != "status_404":
                raise
            return {}
        version = found["metadata"]["resourceVersion"].encode()
        data = {key: base64.b64decode(value) for key, value in (found.get("data") or {}).items()}
        return {**data, _VERSION_KEY: version}

    def _write_secret(self, name: str, known: Mapping[str, bytes], data: Mapping[str, bytes]) -> None:
        """Create or replace a Secret where it holds anything else; what others changed meanwhile is a conflict."""
        wanted = {key: value for key, value in data.items() if key != _VERSION_KEY and value}
        if wanted == {key: value for key, value in known.items() if key != _VERSION_KEY}:
            return
        meta: dict[str, Any] = {
            "name": name,
            "namespace": self._config.namespace,
            "labels": {"app.kubernetes.io/name": "colocation-advisor"},
        }
        if version := known.get(_VERSION_KEY):
            meta["resourceVersion"] = version.decode()
        body = {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": meta,
            "data": {key: base64.b64encode(value).decode() for key, value in wanted.items()},
        }
        encoded = msgspec.json.encode(body)
        if version:
            self._client.send("PUT", f"{self._path}/{name}", encoded)
        else:
            self._client.send("POST", self._path, encoded)
        _log.info("secret written", name=name, keys=sorted(wanted))


#: Stands for the version of a Secret among its keys, which cannot hold a colon.
_VERSION_KEY: Final = ":version"


def _key_pair_from_data(data: Mapping[str, bytes], name: str) -> KeyPair | None:
    certificate, key = data.get(f"{name}.crt", b""), data.get(f"{name}.key", b"")
    return KeyPair(certificate, key) if certificate and key else None


def _key_pair_to_data(name: str, pair: KeyPair | None) -> dict[str, bytes]:
    return {} if pair is None else {f"{name}.crt": pair.certificate, f"{name}.key": pair.key}


def run_controller(keeper: CertificateController, wait: Callable[[float], bool], every: float) -> None:
    """Take turns until *wait* (seconds) says that it is over: *every* so many seconds, and soon after a failure."""
    pause = 0.0
    while not wait(pause):
        try:
            pause = every if keeper.reconcile() else _RETRY_DELAY_S
        except SourceError as error:
            _log.error("tokens and certificates not kept", error=str(error))
            pause = _RETRY_DELAY_S if isinstance(error, TemporaryError) else min(every, 6 * _RETRY_DELAY_S)


#: After a failure it is tried again so soon, in seconds.
_RETRY_DELAY_S: Final = 10.0
