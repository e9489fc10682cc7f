"""Has OpenSSL verify a trial certificate of a new intermediate, before the intermediate is stored.

OpenSSL applies rules that `validate_as_client` lacks. For example, easy-rsa binds certificates and CRLs to the serial
number of the root's certificate, so they don't verify against a root that was created again with the same key.
"""

from __future__ import annotations

import ssl
from collections.abc import Sequence
from datetime import datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256

from acme_manager.common.errors import InvalidRequest
from acme_manager.common.net.memory_handshake import perform_in_memory_handshake
from acme_manager.common.net.tls_files import load_certificate_and_key_from_pem
from acme_manager.common.util.files import MemoryFiles
from acme_manager.common.util.pki_files import to_pem
from acme_manager.domain.certificates.client_validation import TrustStore, validate_as_client
from acme_manager.domain.certificates.keys import KeyType, build_x509_name, generate_private_key, key_to_pem
from acme_manager.domain.private_ca.builtin import get_newest_intermediate, get_newest_root, list_ca_certificates
from acme_manager.domain.private_ca.crl_bundle import CRL_PEM_BLOCK

_TRIAL_LIFETIME = timedelta(minutes=1)
_TRIAL_NAME = "ACME Manager trial certificate"  # not a host name, so that name constraints don't apply
_X509_V_FLAG_NO_CHECK_TIME = 0x200000  # the dates are left to offline_root.py


def verify_trial_certificate(bundle: str, now: datetime) -> Sequence[str]:
    """Verify a certificate of the newest intermediate against the newest root and the CRLs, and return warnings.

    Raises InvalidRequest if the certificate works neither for a TLS server nor for a TLS client.
    """
    root = get_newest_root(bundle)
    intermediate, ca_key = get_newest_intermediate(bundle)
    key = generate_private_key(KeyType.EC256)
    expiry = now + _TRIAL_LIFETIME
    trial = x509.CertificateBuilder(
        intermediate.subject, build_x509_name(_TRIAL_NAME), key.public_key(), x509.random_serial_number(), now, expiry
    ).sign(ca_key, SHA256())
    trial_crl = x509.CertificateRevocationListBuilder(intermediate.subject, now, expiry).sign(ca_key, SHA256())
    path = validate_as_client([trial, *list_ca_certificates(bundle)], now, trust=TrustStore([root])).path
    credentials = to_pem(path[:-1]) + key_to_pem(key)
    trust = to_pem([root, trial_crl]) + "".join(CRL_PEM_BLOCK.findall(bundle))

    server_error = _find_handshake_error(credentials, trust, verify_client=False)
    client_error = _find_handshake_error(credentials, trust, verify_client=True)
    root_name = root.subject.rfc4514_string()
    if server_error and client_error:
        raise InvalidRequest(
            f"a trial certificate does not verify against the root '{root_name}' (OpenSSL: {client_error}), so nothing "
            "was imported. Use the root certificate that your clients trust, not a recreated copy: sign the request "
            "and the CRL with that certificate, and put the same certificate in the file"
        )
    return [
        f"a trial {purpose} certificate does not verify against the root '{root_name}' (OpenSSL: {error}): don't "
        f"issue {purpose} certificates with this CA"
        for purpose, error in (("server", server_error), ("client", client_error))
        if error
    ]


def _find_handshake_error(credentials: str, trust: str, *, verify_client: bool) -> str:
    """Return why OpenSSL refuses the credentials (PEM) of a client or a server; empty if OpenSSL accepts them."""
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    verifier = server if verify_client else client
    verifier.verify_mode = ssl.CERT_REQUIRED
    verifier.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN | _X509_V_FLAG_NO_CHECK_TIME
    try:
        with MemoryFiles() as files:  # `cadata` takes no CRLs
            verifier.load_verify_locations(files.create_file(trust.encode()))
        load_certificate_and_key_from_pem(server, credentials)
        load_certificate_and_key_from_pem(client, credentials)
        perform_in_memory_handshake(server, client)
    except ssl.SSLCertVerificationError as error:
        return error.verify_message
    except ssl.SSLError as error:
        return str(error)
    return ""
