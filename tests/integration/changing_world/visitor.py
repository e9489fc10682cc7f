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


def visit(machine: Machine, domain: str) -> Visit:
    options = f"-connect {domain}:443 -verify_hostname {domain} -CAfile {ROOT_FILE} -no-CApath -no-CAstore"
    output = machine.run(f"timeout {WAIT_TIMEOUT_SECONDS} openssl s_client {options} || true")
    if "Connection refused" in output:
        return Visit("connection refused")
    result = re.search(r"^Verification(?:: OK| error: (.+))", output, re.MULTILINE)
    assert result, output
    return Visit(result[1] or "", x509.load_pem_x509_certificate(output.encode()).not_valid_after_utc)
