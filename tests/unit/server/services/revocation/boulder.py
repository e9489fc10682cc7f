"""A fake CA with the revocation rules of Boulder."""

from __future__ import annotations

import math

from cryptography import x509

from acme_manager.common.errors import AcmeProblemDocument, IssuanceFailed
from tests.fakes.ca import MemoryCa


def serial_of(pem):
    return f"{x509.load_pem_x509_certificate(pem.encode()).serial_number:x}"


def key_of(pem):
    return x509.load_pem_x509_certificate(pem.encode()).public_key().public_numbers().x


def refusal(code):
    return IssuanceFailed(code, AcmeProblemDocument(f"urn:ietf:params:acme:error:{code}"))


class Boulder(MemoryCa):
    """Follows RevokeCertByKey, RevokeCertByApplicant and the bad-key-revoker."""

    def __init__(self):
        super().__init__()
        self.keys = {}  # by serial
        self.revoked_serials = set()
        self.revoked_with_key = set()  # without a request for that serial
        self.blocked_keys = set()
        self.of_lost_account = set()
        self.accepts_keys = True

    def _sign(self, request):
        chain = super()._sign(request)
        self.keys[serial_of(chain)] = key_of(chain)
        return chain

    def lose_account(self):
        self.of_lost_account = set(self.keys)

    async def revoke_certificate(self, certificate, reason=None, *, private_key="", deadline=math.inf):
        serial = serial_of(certificate)
        was_valid = serial not in self.revoked_serials
        if not private_key and serial in self.of_lost_account:
            raise refusal("unauthorized")
        if private_key and not self.accepts_keys:
            raise refusal("malformed")
        await super().revoke_certificate(certificate, reason, private_key=private_key)
        self.revoked_serials.add(serial)
        if private_key:
            self.blocked_keys.add(self.keys[serial])
            others = {other for other, key in self.keys.items() if key == self.keys[serial]} - self.revoked_serials
            self.revoked_with_key |= others
            self.revoked_serials |= others
        return was_valid
