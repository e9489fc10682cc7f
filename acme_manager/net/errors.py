"""Why a connection has failed, which Trio and httpx hide behind errors of their own; and web pages in its place."""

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
# What OpenSSL finds wrong with a certificate (X509_STORE_CTX_get_error(3)).
BY_DATE = frozenset({9, 10})  # not yet valid, expired
_OTHER_NAMES = frozenset({62, 64})
BY_SYSTEM = "; add its issuer's certificate to this system's (update-ca-certificates, or update-ca-trust)"


def causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and everything that led to it: the libraries in between pass on neither its text nor its type."""
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__


def reason(error: BaseException) -> str:
    """Return why a connection failed: Trio hides the error of the system or of TLS behind its own."""
    cause = error.__cause__
    while isinstance(cause, BaseExceptionGroup):
        cause = cause.exceptions[0]
    found = cause if isinstance(cause, OSError) else error
    if isinstance(found, ssl.SSLCertVerificationError):
        return f"its TLS certificate is not trusted ({found.verify_message})"
    if isinstance(found, ssl.SSLError):
        if found.reason in _LACKS_CERTIFICATE:
            return NEEDS_CERTIFICATE
        if why := _REFUSED_CERTIFICATE.get(found.reason):
            return f"it refuses the client certificate, which {why}"
        plain = found.reason == "WRONG_VERSION_NUMBER"  # what OpenSSL makes of an answer in HTTP
        return "it does not speak TLS" if plain else f"TLS handshake failed: {found.reason or found}"
    if isinstance(found, OSError) and found.errno and found.errno > 0:
        return os.strerror(found.errno)
    return str(found) or "the connection was closed"


def distrust(error: BaseException) -> ssl.SSLCertVerificationError | None:
    """Return why the other side's certificate is not trusted, if that has led to an error."""
    return next((cause for cause in causes(error) if isinstance(cause, ssl.SSLCertVerificationError)), None)


def remedy_for(untrusted: ssl.SSLCertVerificationError, roots: str, names: str = "") -> str:
    """Return what helps if a certificate is not trusted: `names` if it has others, `roots` if its CA is unknown."""
    if untrusted.verify_code in BY_DATE:
        return "; the certificate must be replaced, unless this host's clock is wrong"
    return names if untrusted.verify_code in _OTHER_NAMES else roots


def reason_by_system(error: OSError) -> str:
    """Return why a connection failed that trusts only this system's roots, and what helps if they lack one."""
    untrusted = distrust(error)
    return reason(error) + (remedy_for(untrusted, BY_SYSTEM) if untrusted else "")


_LONGEST = 80  # characters of a title


def page_in(content_type: str, text: str) -> str:
    """Return what to call a web page, with its title if it has one; empty if the text is something else."""
    if "html" not in content_type:
        return ""
    found = re.search(r"<title[^>]*>([^<]*)<", text, re.IGNORECASE)
    title = " ".join(html.unescape(found[1]).split())[:_LONGEST] if found else ""
    return f"the web page '{title}'" if title else "a web page"
