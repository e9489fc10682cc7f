"""CRL entries for serial numbers that the engine has no certificate for.

`revoke` of a PKI engine needs the certificate, either stored or in the request. After a restore, an agent's CRL has
only serial numbers. So the engine signs a small CRL with these numbers, storage keeps it, and each node has the engine
merge it with the engine's own CRL.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime

import trio
from cryptography import x509

from acme_manager.common.errors import IssuanceFailed, PkiRequestTooLarge
from acme_manager.common.util.concurrency import run_in_thread_if
from acme_manager.domain.private_ca.ca_hierarchy import PrivateCaAuthority, SignedCrl
from acme_manager.server.issuance.pki_engine import PkiEngineApi, format_serial_number
from acme_manager.server.services.features.private_ca.declarations import CrlAddition
from acme_manager.server.services.features.private_ca.records import PrivateCaRecords

# By default, OpenBao accepts 1,000 strings in a request. An entry has four.
_ENTRIES_PER_ADDITION = 200
_ADDITIONS_PER_MERGE = 900
# By default, Vault accepts strings of 1 MiB, which is a CRL with 19,000 entries, and lists of 10,000 elements.
_ENTRIES_PER_PART = 5000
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
    items = list(entries.items())
    for start in range(0, len(items), _ENTRIES_PER_ADDITION):
        pem = await _sign_partial_crl(engine, authority.issuer_id, items[start : start + _ENTRIES_PER_ADDITION])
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

    async def merge(crls: Sequence[str]) -> str:
        request = {"crl_number": crl.number, "next_update": f"{crl.lifetime.total_seconds():.0f}s", "crls": crls}
        return str((await engine.send_request("POST", f"issuer/{issuer_id}/resign-crls", request))["crl"])

    pem = crl.pem
    for start in range(0, len(additions), _ADDITIONS_PER_MERGE):
        batch = additions[start : start + _ADDITIONS_PER_MERGE]
        try:
            pem = await merge([pem, *batch])
        except PkiRequestTooLarge as error:
            try:
                parts = await _split_crl(engine, issuer_id, pem)
            except PkiRequestTooLarge:
                raise error from None  # the first error names the limit that the CRL itself exceeds
            pem = await merge([*parts, *batch])
    return await parse_crl(pem)


async def _split_crl(engine: PkiEngineApi, issuer_id: str, pem: str) -> list[str]:
    """Return small CRLs that together have the entries of a CRL. The engine merges only CRLs that it has signed."""
    entries = await trio.to_thread.run_sync(_read_entries, pem)
    return [
        await _sign_partial_crl(engine, issuer_id, entries[start : start + _ENTRIES_PER_PART])
        for start in range(0, len(entries), _ENTRIES_PER_PART)
    ]


def _read_entries(pem: str) -> list[tuple[int, datetime]]:
    return [(entry.serial_number, entry.revocation_date_utc) for entry in x509.load_pem_x509_crl(pem.encode())]


async def _sign_partial_crl(engine: PkiEngineApi, issuer_id: str, entries: Sequence[tuple[int, datetime]]) -> str:
    """Return a CRL (PEM) with only these serial numbers and revocation dates."""
    revoked = [
        {"serial_number": format_serial_number(serial), "revocation_time": str(int(revoked_at.timestamp()))}
        for serial, revoked_at in entries
    ]
    # Anybody who could get a host to install this CRL would hide all other revocations, so it expires at once.
    request = {"crl_number": 0, "next_update": "1s", "revoked_certs": revoked}
    return str((await engine.send_request("POST", f"issuer/{issuer_id}/sign-revocation-list", request))["crl"])
