"""A record determines who renews the certificate, who holds its key, and which actions apply."""

import pytest

from acme_manager.domain.certificates.certificate import certificate_from_json
from acme_manager.domain.certificates.custody import CertificateAction, KeyHolder, Renewer

ALL_ACTIONS = set(CertificateAction.__members__)


@pytest.mark.parametrize(
    ("record", "renewer", "key_holder", "refused"),
    [
        ({"csr": ""}, Renewer.SERVER, KeyHolder.SERVER, {"AUTOMATE"}),
        ({"csr": "Y3Ny"}, Renewer.SERVER, KeyHolder.HOST, {"AUTOMATE", "RENAME", "SHARE", "DECLARE"}),
        ({"key_token": "1", "csr": "Y3Ny"}, Renewer.SERVER, KeyHolder.AGENT, {"AUTOMATE", "IMPORT", "SHARE"}),
        ({"key_token": "1"}, Renewer.SERVER, KeyHolder.AGENT, {"AUTOMATE", "IMPORT", "SHARE"}),  # a request has no CSR
        ({"imported": True}, Renewer.PERSON, KeyHolder.SERVER, {"RENEW", "PAUSE", "MOVE", "DECLARE"}),
        (
            {"imported": True, "csr": "Y3Ny"},
            Renewer.PERSON,
            KeyHolder.HOST,
            {"RENEW", "PAUSE", "MOVE", "RENAME", "SHARE", "DECLARE"},
        ),
        ({"acme_account": "1", "csr": "Y3Ny"}, Renewer.CLIENT, KeyHolder.CLIENT, ALL_ACTIONS),
        ({"acme_account": "1"}, Renewer.CLIENT, KeyHolder.CLIENT, ALL_ACTIONS),  # an earlier version has no CSR
    ],
)
def test_record_determines_the_permitted_actions(record, renewer, key_holder, refused):
    certificate = certificate_from_json(record)
    assert (certificate.renewer, certificate.key_holder) == (renewer, key_holder)
    assert {action.name for action in CertificateAction if not certificate.permits(action)} == refused
