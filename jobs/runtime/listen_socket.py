"""Validate the server's listen settings and open its socket."""

import errno
import ipaddress
import socket
from typing import Final

from jobs.config import ServeSettings
from pipeline.errors import BadInput

_TLS_PORT = 8443
_PLAIN_PORT = 8080
_BACKLOG: Final = 2048


def check_listen_settings(settings: ServeSettings) -> None:
    """Reject settings that conflict or that would expose the server without authentication.

    Raises:
        BadInput: With the name of the offending setting.
    """
    if (settings.tls_cert is None) != (settings.tls_key is None):
        raise BadInput("serve.tls_cert, serve.tls_key: set both or neither")
    if settings.client_ca is not None and settings.tls_cert is None:
        raise BadInput("serve.client_ca: requires serve.tls_cert and serve.tls_key")
    if settings.token is not None and settings.token_file is not None:
        raise BadInput("serve.token, serve.token_file: set only one of them")
    if settings.host is not None and not requires_authentication(settings) and not _is_loopback(settings.host):
        raise BadInput(
            f"serve.host: {settings.host} is reachable from other hosts and no authentication is configured; "
            "set serve.token_file, serve.kubernetes_auth or serve.client_ca, or listen on 127.0.0.1"
        )


def requires_authentication(settings: ServeSettings) -> bool:
    """Return whether clients must present a token or a certificate."""
    credentials = (settings.token, settings.token_file, settings.client_ca)
    return settings.kubernetes_auth or any(value is not None for value in credentials)


def listen_port(settings: ServeSettings) -> int:
    """Return the configured port, or the default port for TLS or plain HTTP."""
    if settings.port is not None:
        return settings.port
    return _PLAIN_PORT if settings.tls_cert is None else _TLS_PORT


def bind_socket(settings: ServeSettings) -> socket.socket:
    """Open the listening socket that the supervisor passes to the worker.

    Connections wait in its backlog while the worker restarts.

    Raises:
        BadInput: If the settings are invalid or the address is not available.
    """
    check_listen_settings(settings)
    return _bind(settings, listen_port(settings), "serve.port")


def bind_traces_socket(settings: ServeSettings) -> socket.socket:
    """Open the socket for OTLP/HTTP, on the same address as `bind_socket`. Raises `BadInput`."""
    return _bind(settings, settings.traces_port, "serve.traces_port")


def _bind(settings: ServeSettings, port: int, setting: str) -> socket.socket:
    host = settings.host or ("" if requires_authentication(settings) else "127.0.0.1")
    try:
        return open_socket(host, port)
    except OSError as error:
        address = f"{host or '*'}:{port}"
        if error.errno == errno.EADDRINUSE:
            raise BadInput(f"{setting}: {address} is in use by another program; set another port") from None
        raise BadInput(f"serve.host, {setting}: cannot listen on {address}: {error.strerror or error}") from None


def open_socket(host: str, port: int) -> socket.socket:
    """Open a listening TCP socket. An empty host means all IPv4 and IPv6 interfaces."""
    if not host and socket.has_dualstack_ipv6():
        return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True, backlog=_BACKLOG)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return socket.create_server((host, port), family=family, backlog=_BACKLOG)


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
