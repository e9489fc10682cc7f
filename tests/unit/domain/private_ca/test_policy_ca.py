"""The built-in CA below a policy CA, and the messages for files that can't be imported."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest
from cryptography import x509

from acme_manager.common.errors import InvalidRequest
from acme_manager.domain.certificates.keys import read_private_key
from acme_manager.domain.private_ca.builtin import (
    import_signed_intermediate,
    prepare_intermediate_csr,
    select_signing_intermediate,
)
from tests.fakes.hierarchy import make_ca, to_pem

NOW = datetime(2026, 6, 1, tzinfo=UTC)
PENDING, _ = prepare_intermediate_csr("")
ROOT = make_ca("Root")
POLICY = make_ca("Policy", ROOT)
ISSUING = make_ca("Issuing", POLICY, key=read_private_key(PENDING))
CRLS = ROOT.sign_crl() + POLICY.sign_crl()


def join(*cas):
    return to_pem(*(ca.certificate for ca in cas))


def test_each_defect_of_a_file_has_its_own_message():
    cross_signed = make_ca("Issuing", ROOT, key=ISSUING.key)
    short_root = make_ca("Root", key=ROOT.key, extensions=[x509.BasicConstraints(ca=True, path_length=1)])
    complete = join(ROOT, POLICY, ISSUING)
    for message, signed in {
        "no certificate for the key": join(ROOT, POLICY) + CRLS,
        "lacks the CA certificate 'CN=Policy'": join(ROOT, ISSUING) + CRLS,
        "lacks the CA certificate 'CN=Root'": join(POLICY, ISSUING) + CRLS,
        "lacks the CRL of 'CN=Policy'": complete + ROOT.sign_crl(),
        "signed by 'CN=Policy' and 'CN=Root'": complete + join(cross_signed) + CRLS,
        "has pathlen:1, but the chain needs pathlen:2": join(short_root, POLICY, ISSUING) + CRLS,
        "'CN=Policy' is revoked": complete + CRLS + ROOT.sign_crl(POLICY.certificate.serial_number),
    }.items():
        with pytest.raises(InvalidRequest, match=message):
            import_signed_intermediate(PENDING, signed)
    with pytest.raises(InvalidRequest, match="no request is waiting"):
        import_signed_intermediate("", complete + CRLS)


def test_successor_signs_at_once_if_the_intermediate_is_revoked_or_its_root_is_retired():
    bundle, _ = prepare_intermediate_csr(import_signed_intermediate(PENDING, join(ISSUING, ROOT, POLICY) + CRLS))
    new_root = make_ca("New root")
    key = read_private_key(bundle.rpartition("END CERTIFICATE-----")[2])
    successor = make_ca("Successor", new_root, key=key, start=NOW)
    bundle = import_signed_intermediate(bundle, join(successor, new_root) + new_root.sign_crl())

    assert join(ISSUING) in select_signing_intermediate(bundle, NOW)
    assert join(successor) in select_signing_intermediate(bundle, NOW, [ROOT.certificate])
    revoked = import_signed_intermediate(bundle, POLICY.sign_crl(ISSUING.certificate.serial_number))
    assert join(successor) in select_signing_intermediate(revoked, NOW)
