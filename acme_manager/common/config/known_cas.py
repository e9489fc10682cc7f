"""The public ACME CAs that `init`, the web UI and the command-line client offer by name."""

from __future__ import annotations

from collections.abc import Mapping
from urllib.parse import urlsplit

import msgspec


class KnownCa(msgspec.Struct, frozen=True):
    """A public ACME CA. With `requires_eab`, an issuer needs the `kid` and `hmac` from the CA's portal."""

    name: str
    title: str
    ca_dir_url: str
    requires_eab: bool = False


KNOWN_CAS: Mapping[str, KnownCa] = {
    ca.name: ca
    for ca in (
        KnownCa("letsencrypt", "Let's Encrypt", "https://acme-v02.api.letsencrypt.org/directory"),
        KnownCa(
            "letsencrypt-staging", "Let's Encrypt (staging)", "https://acme-staging-v02.api.letsencrypt.org/directory"
        ),
        KnownCa("zerossl", "ZeroSSL", "https://acme.zerossl.com/v2/DV90", requires_eab=True),
        KnownCa("google", "Google Trust Services", "https://dv.acme-v02.api.pki.goog/directory", requires_eab=True),
        KnownCa("sslcom", "SSL.com", "https://acme.ssl.com/sslcom-dv-ecc", requires_eab=True),
        KnownCa("actalis", "Actalis", "https://acme-api.actalis.com/acme/directory", requires_eab=True),
    )
}
STAGING_ACME_HOSTS = frozenset({"acme-staging-v02.api.letsencrypt.org", "dv.acme-v02.test-api.pki.goog"})
KNOWN_ACME_HOSTS = STAGING_ACME_HOSTS | {urlsplit(ca.ca_dir_url).netloc for ca in KNOWN_CAS.values()}
"""The hosts that identify a CA, whatever the path of the URL is."""


def extract_acme_host(url: str) -> str:
    """Return the host and port in a URL of an ACME server; empty for an invalid URL. The rest may contain secrets."""
    try:
        return urlsplit(url).netloc.rpartition("@")[2].lower().removesuffix(":443")
    except ValueError:
        return ""
