"""Explains connection failures, whose causes Trio and httpx hide, and recognizes unexpected HTML responses."""

from __future__ import annotations

import html
import os
import re
import ssl
from collections.abc import Iterator

NEEDS_CERTIFICATE = "it requires a client certificate from a CA that it accepts"
_LACKS_CERTIFICATE = frozenset({"TLSV13_ALERT_CERTIFICATE_REQUIRED", "TLSV1_ALERT_UNKNOWN_CA"})
_REFUSED_CERTIFICATE = {
    "SSLV3_ALERT_CERTIFICATE_EXPIRED": "has expired",
    "SSLV3_ALERT_CERTIFICATE_REVOKED": "was revoked",
    "SSLV3_ALERT_UNSUPPORTED_CERTIFICATE": "is not for clients (clientAuth)",
}
# OpenSSL's certificate verification codes (X509_STORE_CTX_get_error(3)).
BY_DATE = frozenset({9, 10})  # not yet valid, expired
_OTHER_NAMES = frozenset({62, 64})
BY_SYSTEM = "; add its issuer's certificate to this system's (update-ca-certificates, or update-ca-trust)"


def causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and its chain of causes. Libraries that wrap an error keep neither its text nor its type."""
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def reason(error: BaseException) -> str:
    """Return why a connection failed, from the system or TLS error that Trio wraps in its own error."""
    cause = error.__cause__
    while isinstance(cause, BaseExceptionGroup):
        cause = cause.exceptions[0]
    root_error = cause if isinstance(cause, OSError) else error
    if isinstance(root_error, ssl.SSLCertVerificationError):
        return f"its TLS certificate is not trusted ({root_error.verify_message})"
    if isinstance(root_error, ssl.SSLError):
        if root_error.reason in _LACKS_CERTIFICATE:
            return NEEDS_CERTIFICATE
        rejection = _REFUSED_CERTIFICATE.get(root_error.reason)
        if rejection:
            return f"it refuses the client certificate, which {rejection}"
        is_plaintext = root_error.reason == "WRONG_VERSION_NUMBER"  # OpenSSL's error for a plain HTTP response
        return "it does not speak TLS" if is_plaintext else f"TLS handshake failed: {root_error.reason or root_error}"
    if isinstance(root_error, OSError) and root_error.errno and root_error.errno > 0:
        return os.strerror(root_error.errno)
    return str(root_error) or "the connection was closed"


def distrust(error: BaseException) -> ssl.SSLCertVerificationError | None:
    """Return the failed verification of the peer's certificate among an error's causes, or None."""
    return next((cause for cause in causes(error) if isinstance(cause, ssl.SSLCertVerificationError)), None)


def remedy_for(untrusted: ssl.SSLCertVerificationError, roots: str, names: str = "") -> str:
    """Return the advice that fits the reason why a certificate is not trusted."""
    if untrusted.verify_code in BY_DATE:
        return "; the certificate must be replaced, unless this host's clock is wrong"
    return names if untrusted.verify_code in _OTHER_NAMES else roots


def reason_by_system(error: OSError) -> str:
    """Return why a connection that trusts only the system's roots failed, with advice if a certificate is untrusted."""
    verification_error = distrust(error)
    return reason(error) + (remedy_for(verification_error, BY_SYSTEM) if verification_error else "")


_LONGEST = 80


def page_in(content_type: str, text: str) -> str:
    """Return a description of an HTML response for messages, with its title if it has one. Empty for other content."""
    if "html" not in content_type:
        return ""
    title_match = re.search(r"<title[^>]*>([^<]*)<", text, re.IGNORECASE)
    title = " ".join(html.unescape(title_match[1]).split())[:_LONGEST] if title_match else ""
    return f"the web page '{title}'" if title else "a web page"
