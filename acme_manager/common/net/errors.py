"""Explains connection failures, whose causes Trio and httpx hide, and recognizes unexpected HTML responses."""

from __future__ import annotations

import html
import os
import re
import socket
import ssl
from collections.abc import Iterator

CLIENT_CERTIFICATE_REQUIRED_MESSAGE = "it requires a client certificate from a CA that it accepts"
_CERTIFICATE_REQUIRED_ALERTS = frozenset({"TLSV13_ALERT_CERTIFICATE_REQUIRED", "TLSV1_ALERT_UNKNOWN_CA"})
_CERTIFICATE_REJECTED_ALERTS = {
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "has expired",
    "SSLV3_ALERT_CERTIFICATE_REVOKED": "was revoked",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": "is not for clients (clientAuth)",
}
# OpenSSL's certificate verification codes (X509_STORE_CTX_get_error(3)).
VALIDITY_PERIOD_VERIFY_CODES = frozenset({9, 10})  # not yet valid, expired
_NAME_MISMATCH_VERIFY_CODES = frozenset({62, 64})
SYSTEM_TRUST_ADVICE = "; add its issuer's certificate to this system's (update-ca-certificates, or update-ca-trust)"


def iter_error_chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and its chain of causes. Libraries that wrap an error keep neither its text nor its type."""
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def describe_connection_error(error: BaseException) -> str:
    """Return why a connection failed, from the system or TLS error that Trio wraps in its own error."""
    cause = error.__cause__
    while isinstance(cause, BaseExceptionGroup):
        cause = cause.exceptions[0]
    root_error = cause if isinstance(cause, OSError) else error
    if isinstance(root_error, ssl.SSLCertVerificationError):
        return f"its TLS certificate is not trusted ({root_error.verify_message})"
    if isinstance(root_error, ssl.SSLError):
        if root_error.reason in _CERTIFICATE_REQUIRED_ALERTS:
            return CLIENT_CERTIFICATE_REQUIRED_MESSAGE
        rejection = _CERTIFICATE_REJECTED_ALERTS.get(root_error.reason)
        if rejection:
            return f"it refuses the client certificate, which {rejection}"
        is_plaintext = root_error.reason == "WRONG_VERSION_NUMBER"  # OpenSSL's error for a plain HTTP response
        return "it does not speak TLS" if is_plaintext else f"TLS handshake failed: {root_error.reason or root_error}"
    if isinstance(root_error, OSError) and root_error.errno and root_error.errno > 0:
        return os.strerror(root_error.errno)
    return str(root_error) or "the connection was closed"


def find_certificate_verification_error(error: BaseException) -> ssl.SSLCertVerificationError | None:
    """Return the failed verification of the peer's certificate among an error's causes, or None."""
    return next((cause for cause in iter_error_chain(error) if isinstance(cause, ssl.SSLCertVerificationError)), None)


def choose_untrusted_certificate_advice(
    error: ssl.SSLCertVerificationError, unknown_ca_advice: str, name_mismatch_advice: str = ""
) -> str:
    """Return the advice that fits the reason why a certificate is not trusted."""
    if error.verify_code in VALIDITY_PERIOD_VERIFY_CODES:
        return "; the certificate must be replaced, unless this host's clock is wrong"
    return name_mismatch_advice if error.verify_code in _NAME_MISMATCH_VERIFY_CODES else unknown_ca_advice


def describe_error_with_system_trust_advice(error: OSError) -> str:
    """Return why a connection that trusts only the system's roots failed, with advice if a certificate is untrusted."""
    verification_error = find_certificate_verification_error(error)
    return describe_connection_error(error) + (
        choose_untrusted_certificate_advice(verification_error, SYSTEM_TRUST_ADVICE) if verification_error else ""
    )


_MAX_TITLE_CHARS = 80


def describe_html_page(content_type: str, body: str) -> str:
    """Return a description of an HTML response for messages, with its title if it has one. Empty for other content."""
    if "html" not in content_type:
        return ""
    title_match = re.search(r"<title[^>]*>([^<]*)<", body, re.IGNORECASE)
    title = " ".join(html.unescape(title_match[1]).split())[:_MAX_TITLE_CHARS] if title_match else ""
    return f"the web page '{title}'" if title else "a web page"


def is_missing_dns_record(error: BaseException) -> bool:
    """Return True if DNS has answered that a name has no address, and False for any other failure of a lookup."""
    return isinstance(error, socket.gaierror) and error.errno in {socket.EAI_NONAME, socket.EAI_NODATA}
