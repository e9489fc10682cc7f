"""The independent client: OpenSSL connects to a name, and verifies the certificate. Uses no code of the product."""

from __future__ import annotations

import re
from datetime import datetime

import attrs
from cryptography import x509

from tests.integration.machines import Machine
from tests.support.program import WAIT_TIMEOUT_SECONDS

ROOT_FILE = "/srv/root.crt"


@attrs.frozen
class Visit:
    """The result of a handshake. Without a certificate, `expires_at` is None."""

    error: str
    expires_at: datetime | None = None
    certificate_names: frozenset[str] = attrs.field(default=frozenset(), eq=False)


def visit(machine: Machine, domain: str, address: str = "") -> Visit:
    """Connect to a name from a machine. `address` replaces the name's address in DNS."""
    target = f"-connect {address or domain}:443 -servername {domain}"
    options = f"{target} -verify_hostname {domain} -CAfile {ROOT_FILE} -no-CApath -no-CAstore"
    output = machine.run(f"timeout {WAIT_TIMEOUT_SECONDS} openssl s_client {options} || true")
    if "Connection refused" in output:
        return Visit("connection refused")
    result = re.search(r"^Verification(?:: OK| error: (.+))", output, re.MULTILINE)
    assert result, output
    certificate = x509.load_pem_x509_certificate(output.encode())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return Visit(result[1] or "", certificate.not_valid_after_utc, frozenset(names.get_values_for_type(x509.DNSName)))
