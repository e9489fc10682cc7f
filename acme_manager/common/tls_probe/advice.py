"""Names the setting that would fix a failed handshake."""

from __future__ import annotations

from acme_manager.common.tls_probe.handshake import is_ip_address
from acme_manager.common.tls_probe.starttls import (
    PlainTextAnswer,
    ProbeInconclusive,
    ProbeTimedOut,
    TlsHandshakeRefused,
    TlsUnavailable,
)
from acme_manager.common.tls_probe.target import IMPLICIT_TLS_PORTS, STARTTLS_PROTOCOL_BY_PORT, ProbeTarget

_HTTPS_PORTS = frozenset({443, 8443})
_ANY_PROTOCOL = "PROTOCOL"

ProbeError = TlsUnavailable | ProbeInconclusive


def describe_endpoint_failure(target: ProbeTarget, name: str, error: ProbeError) -> str:
    """Describe a failed probe of a monitored endpoint, in terms that fit both the web UI and the CLI."""
    protocol = _suggest_protocol(target, error)
    if protocol == _ANY_PROTOCOL:
        return f"{error}. If the service uses STARTTLS, select its protocol (--starttls). Otherwise, check the port"
    if protocol != target.protocol:
        if protocol:
            return f"{error}. Port {target.port} usually needs STARTTLS: select {protocol} (--starttls {protocol})"
        return f"{error}. Port {target.port} usually needs direct TLS: turn STARTTLS off (omit --starttls)"
    if isinstance(error, TlsHandshakeRefused):
        cause = "may require a server name (SNI)" if is_ip_address(name) else "may not know this server name (SNI)"
        return (
            f"{error}. The service {cause}: remove the endpoint, and add it with the site's name (--server-name). "
            "If the service has only 3DES or RC4 ciphers, enable AES"
        )
    if isinstance(error, ProbeTimedOut) and target.protocol and target.port not in STARTTLS_PROTOCOL_BY_PORT:
        return f"{error}. If the service uses direct TLS, turn STARTTLS off (omit --starttls)"
    return str(error)


def describe_check_failure(target: ProbeTarget, error: ProbeError) -> str:
    """Describe a failed probe of an address in the agent's setting `check`."""
    protocol = _suggest_protocol(target, error)
    if protocol == target.protocol:
        is_refused_by_server = isinstance(error, TlsHandshakeRefused) and not target.application_protocol
        if is_refused_by_server and is_ip_address(target.host):  # such as a proxy that routes only known names
            return f"{error}. If clients can connect, write the name and port that clients use in 'check'"
        return str(error)
    corrected = ProbeTarget(host=target.host, port=target.port, protocol=protocol)
    mode = "STARTTLS" if protocol else "direct TLS"
    return f"{error}. If the service uses {mode}, write {corrected} in 'check'"


def _suggest_protocol(target: ProbeTarget, error: ProbeError) -> str:
    """Return the STARTTLS protocol that the target probably needs: empty for direct TLS, or _ANY_PROTOCOL."""
    if isinstance(error.__cause__, OSError):  # no connection was established
        return target.protocol
    if target.port in STARTTLS_PROTOCOL_BY_PORT:
        return STARTTLS_PROTOCOL_BY_PORT[target.port]
    if isinstance(error, PlainTextAnswer):
        return target.protocol or _ANY_PROTOCOL
    if target.port in IMPLICIT_TLS_PORTS | _HTTPS_PORTS:
        return ""
    return target.protocol
