"""CRL entries for serial numbers that the engine has no certificate for.

`revoke` of a PKI engine needs the certificate, either stored or in the request. After a restore, an agent's CRL has
only serial numbers. So the engine signs a small CRL with these numbers, storage keeps it, and each node has the engine
merge it with the engine's own CRL.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime

from acme_manager.domain.private_ca.ca_hierarchy import PrivateCaAuthority, SignedCrl
from acme_manager.errors import IssuanceFailed
from acme_manager.issuance.pki_engine import PkiEngineApi, format_serial_number
from acme_manager.services.private_ca.records import CrlAddition, PrivateCaRecords
from acme_manager.util.concurrency import run_in_thread_if

# By default, OpenBao accepts 1,000 strings in a request. An entry has four.
_ENTRIES_PER_ADDITION = 200
_ADDITIONS_PER_MERGE = 900
LARGE_CRL_BYTES = 64 * 1024  # larger CRLs are parsed in a thread


async def parse_crl(pem: str) -> SignedCrl:
    """Parse a CRL that the engine has returned. Raises IssuanceFailed."""
    try:
        return await run_in_thread_if(len(pem) > LARGE_CRL_BYTES, SignedCrl.parse, pem)
    except ValueError as error:
        raise IssuanceFailed(f"the PKI engine has returned a CRL that can't be read: {error}") from error


async def store_crl_additions(
    engine: PkiEngineApi, records: PrivateCaRecords, authority: PrivateCaAuthority, entries: Mapping[int, datetime]
) -> None:
    """Add serial numbers, with their revocation dates, to the CRL of a CA. Raises IssuanceFailed, Unavailable."""
    assert authority.crl is not None, "only a CA with a CRL gets additions"
    serials = list(entries)
    for start in range(0, len(serials), _ENTRIES_PER_ADDITION):
        revoked = [
            {"serial_number": format_serial_number(serial), "revocation_time": str(int(entries[serial].timestamp()))}
            for serial in serials[start : start + _ENTRIES_PER_ADDITION]
        ]
        # Anybody who could get a host to install this CRL would hide all other revocations, so it expires at once.
        request = {"crl_number": 0, "next_update": "1s", "revoked_certs": revoked}
        pem = (await engine.send_request("POST", f"issuer/{authority.issuer_id}/sign-revocation-list", request))["crl"]
        if start == 0:  # an addition that can't be merged would stop the publication of the CRL
            await merge_crl_additions(engine, authority.issuer_id, authority.crl, [pem])
        expiry = authority.certificate.not_valid_after_utc
        await records.add_crl_addition(CrlAddition(crl_scope=authority.crl_scope, pem=pem, ca_expiry=expiry))


async def merge_crl_additions(
    engine: PkiEngineApi, issuer_id: str, crl: SignedCrl, additions: Sequence[str]
) -> SignedCrl:
    """Return a CRL with the number and lifetime of the engine's CRL, and with the entries of the additions as well.

    The lifetime starts anew, by the engine's clock. With a shorter lifetime, hosts would warn of the expiry later.
    """
    pem = crl.pem
    for start in range(0, len(additions), _ADDITIONS_PER_MERGE):
        request = {
            "crl_number": crl.number,
            "next_update": f"{crl.lifetime.total_seconds():.0f}s",
            "crls": [pem, *additions[start : start + _ADDITIONS_PER_MERGE]],
        }
        pem = (await engine.send_request("POST", f"issuer/{issuer_id}/resign-crls", request))["crl"]
    return await parse_crl(pem)
