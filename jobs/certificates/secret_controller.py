"""Maintain the Secrets for tokens, CA and server certificate, and the webhook's CA bundle and secret path."""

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
from pipeline.clients import api_paths
from pipeline.clients.kubernetes import KubernetesClient
from pipeline.errors import SourceError, TemporaryError

_log = structlog.get_logger(__name__)
_JSON_PATCH: Final = "application/json-patch+json"
_TOKEN_KEYS: Final = ("admission", "replica", "traces")


@dataclass(frozen=True)
class CertificateConfig:
    """Objects that the certificate controller maintains.

    Attributes:
        namespace: Namespace of the Secrets.
        hosts: Host names of the server certificate.
        webhook: Name of the MutatingWebhookConfiguration, or "" if there is none.
        prefix: Prefix of the Secret names.
        tokens_only: Maintain only the tokens and the secret path, because certificates come from elsewhere.
    """

    namespace: str
    hosts: Sequence[str]
    webhook: str = ""
    prefix: str = "colocation-advisor"
    tokens_only: bool = False


class CertificateController:
    """Creates missing tokens and certificates, and rotates certificates before they expire."""

    def __init__(
        self,
        client: KubernetesClient,
        config: CertificateConfig,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self._client = client
        self._config = config
        self._now = now

    def reconcile(self) -> bool:
        """Create or renew whatever is due. Idempotent.

        A new CA is stored first, then trusted, and only then used, so that requests never fail.

        Returns:
            False if the webhook configuration does not exist yet, else True.

        Raises:
            SourceError: If a request to the API server fails.
        """
        admission_token = self._ensure_tokens()["admission"].decode().strip()
        if self._config.tokens_only:
            return self._update_webhook(b"", admission_token)
        ca_name = f"{self._config.prefix}-ca"
        tls_name = f"{self._config.prefix}-tls"
        ca = self._read_secret(ca_name)
        tls = self._read_secret(tls_name)
        current = CertificateSet(
            _key_pair_from_data(ca, "tls"),
            _key_pair_from_data(ca, "next"),
            ca.get("former.crt", b""),
            _key_pair_from_data(tls, "tls"),
        )
        rotated = rotate_certificates(current, ca_name, self._config.hosts, self._now())
        assert rotated.ca is not None and rotated.server is not None
        self._write_secret(
            ca_name,
            ca,
            {
                **_key_pair_to_data("tls", rotated.ca),
                **_key_pair_to_data("next", rotated.next),
                "former.crt": rotated.previous,
            },
        )
        trusted = self._update_webhook(rotated.trust_bundle, admission_token)
        # Workers keep their previous certificate until they reload this Secret.
        self._write_secret(
            tls_name, tls, {**_key_pair_to_data("tls", rotated.server), "ca.crt": rotated.trust_bundle}
        )
        return trusted

    def _ensure_tokens(self) -> dict[str, bytes]:
        name = f"{self._config.prefix}-tokens"
        existing = self._read_secret(name)
        tokens = {key: existing.get(key) or secrets.token_hex(32).encode() for key in _TOKEN_KEYS}
        self._write_secret(name, existing, {**existing, **tokens})
        return tokens

    def _update_webhook(self, bundle: bytes, admission_token: str) -> bool:
        name = self._config.webhook
        if not name:
            return True
        try:
            configuration = msgspec.json.decode(self._client.get(api_paths.WEBHOOKS.path(None, name)))
        except SourceError as error:
            if error.reason != "status_404":
                raise
            _log.warning("webhook configuration does not exist yet", name=name)
            return False
        encoded = base64.b64encode(bundle).decode()
        path = f"/mutate/{admission_token}"
        changes: list[dict[str, Any]] = []
        for number, webhook in enumerate(configuration.get("webhooks") or ()):
            pointer = f"/webhooks/{number}"
            target = webhook["clientConfig"]
            outdated = {"caBundle": encoded} if bundle and target.get("caBundle") != encoded else {}
            if "service" in target and target["service"].get("path") != path:
                outdated["service/path"] = path
            for field, value in outdated.items():
                changes.append({"op": "test", "path": f"{pointer}/name", "value": webhook["name"]})
                changes.append({"op": "add", "path": f"{pointer}/clientConfig/{field}", "value": value})
        if changes:
            self._client.send("PATCH", api_paths.WEBHOOKS.path(None, name), msgspec.json.encode(changes), _JSON_PATCH)
            _log.info("updated the webhook's CA bundle and path", webhook=name)
        return True

    def _read_secret(self, name: str) -> dict[str, bytes]:
        """Return a Secret's data and resource version, or an empty dictionary if it is missing."""
        try:
            secret = msgspec.json.decode(self._client.get(api_paths.SECRETS.path(self._config.namespace, name)))
        except SourceError as error:
            if error.reason != "status_404":
                raise
            return {}
        version = secret["metadata"]["resourceVersion"].encode()
        data = {key: base64.b64decode(value) for key, value in (secret.get("data") or {}).items()}
        return {**data, _VERSION_KEY: version}

    def _write_secret(self, name: str, existing: Mapping[str, bytes], data: Mapping[str, bytes]) -> None:
        """Create or update a Secret if its data differs. Concurrent changes cause a conflict."""
        wanted = {key: value for key, value in data.items() if key != _VERSION_KEY and value}
        if wanted == {key: value for key, value in existing.items() if key != _VERSION_KEY}:
            return
        meta: dict[str, Any] = {
            "name": name,
            "namespace": self._config.namespace,
            "labels": {"app.kubernetes.io/name": "colocation-advisor"},
        }
        if version := existing.get(_VERSION_KEY):
            meta["resourceVersion"] = version.decode()
        body = {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": meta,
            "data": {key: base64.b64encode(value).decode() for key, value in wanted.items()},
        }
        encoded = msgspec.json.encode(body)
        if version:
            self._client.send("PUT", api_paths.SECRETS.path(self._config.namespace, name), encoded)
        else:
            self._client.send("POST", api_paths.SECRETS.path(self._config.namespace), encoded)
        _log.info("secret written", name=name, keys=sorted(wanted))


#: Pseudo-key for a Secret's resource version. Real keys cannot contain a colon.
_VERSION_KEY: Final = ":version"


def _key_pair_from_data(data: Mapping[str, bytes], name: str) -> KeyPair | None:
    certificate = data.get(f"{name}.crt", b"")
    key = data.get(f"{name}.key", b"")
    return KeyPair(certificate, key) if certificate and key else None


def _key_pair_to_data(name: str, pair: KeyPair | None) -> dict[str, bytes]:
    return {} if pair is None else {f"{name}.crt": pair.certificate, f"{name}.key": pair.key}


def run_controller(controller: CertificateController, wait: Callable[[float], bool], interval: float) -> None:
    """Reconcile every `interval` seconds, and sooner after a failure.

    `wait` sleeps for the given seconds, and returns True if the loop should stop.
    """
    pause = 0.0
    while not wait(pause):
        try:
            pause = interval if controller.reconcile() else _RETRY_DELAY_S
        except SourceError as error:
            _log.error("failed to update tokens and certificates", error=str(error))
            pause = _RETRY_DELAY_S if isinstance(error, TemporaryError) else min(interval, 6 * _RETRY_DELAY_S)


_RETRY_DELAY_S: Final = 10.0
