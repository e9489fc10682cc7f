"""Keeps the newest CRL of each offline CA over a restore, because only that CA's own tool can recreate a CRL.

The CRLs are part of the built-in CA's record, which goes back in time. So a restore first copies them out as facts.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress

import msgspec
import structlog

from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.domain.certificates.keys import UNREADABLE_X509, encode_public_key_info
from acme_manager.domain.private_ca.builtin import list_ca_certificates, split_ca_bundle
from acme_manager.domain.private_ca.ca_hierarchy import is_crl_signed_by
from acme_manager.domain.private_ca.crl_bundle import CRL_PEM_BLOCK, extract_crls
from acme_manager.domain.relations import HISTORY
from acme_manager.server.services.collections.declaration import Declaration, Retention
from acme_manager.server.services.collections.layouts import Entries, RecordPerKey
from acme_manager.server.services.collections.stored import StoredCollection

_log = structlog.get_logger(__name__)


class OfflineCrl(msgspec.Struct, frozen=True):
    """The CRL of an offline root or policy CA. `issued_at` is in Unix seconds."""

    issued_at: int
    pem: str


def _choose_newest(*crls: OfflineCrl) -> OfflineCrl:
    """Compare the times, because not every CA numbers its CRLs. Within one second, the longer CRL is the newer."""
    return max(crls, key=lambda crl: (crl.issued_at, len(crl.pem), crl.pem))


# By a digest of the CA's name and key.
OFFLINE_CRLS = Declaration[OfflineCrl](
    kind=keys.CA_OFFLINE_CRL,
    title="CRLs of offline roots",
    entry_type=OfflineCrl,
    layout=RecordPerKey(field=None),
    sharing=None,
    retention=Retention("Forever; the newest CRL of each root"),
    references=HISTORY,
    merge=_choose_newest,
)


async def read_imported_crls(storage: Storage, prefix: str) -> Entries:
    """Return the CRLs in the built-in CA's record, as entries of OFFLINE_CRLS."""
    record = (await storage.get(keys.PRIVATE_CA.build_path(prefix))).value or {}
    return {key: OFFLINE_CRLS.encode(key, crl) for key, crl in _index_crls(str(record.get("pem"))).items()}


async def update_restored_crls(storage: Storage, prefix: str, overwritten: Entries) -> None:
    """Give the restored CA its newest known CRLs. Warn unless these are the CRLs that the restore has overwritten."""
    path = keys.PRIVATE_CA.build_path(prefix)
    stored = await storage.get(path)
    record = stored.value or {}
    restored_bundle = str(record.get("pem"))
    bundle = restored_bundle
    current_count = 0
    restored_crls = _index_crls(restored_bundle)
    for key, restored in restored_crls.items():
        kept = await StoredCollection(OFFLINE_CRLS, storage, prefix).read_or_skip(key)
        newest = _choose_newest(restored, kept or restored)
        bundle = bundle.replace(restored.pem, newest.pem)
        if newest == OFFLINE_CRLS.decode(key, overwritten.get(key)):
            current_count += 1
    if bundle != restored_bundle:
        await storage.put(path, {**record, "pem": bundle}, expected=stored.version)
    # The built-in CA publishes only its own CRLs. The signers of the CRLs for an external engine are unknown here.
    published_count = len(restored_crls) if split_ca_bundle(bundle) else len(CRL_PEM_BLOCK.findall(bundle))
    if current_count < published_count:
        _log.warning(
            "the restored CRL of the offline root lacks any later revocations, so services may admit revoked clients. "
            "Once the server runs, import the root's current CRL with 'acme-manager-server storage ca-import FILE'"
        )


def _index_crls(bundle: str) -> dict[str, OfflineCrl]:
    """Return a bundle's CRLs by CA. The signature decides, because easy-rsa gives all CAs the same default name."""
    crls = {}
    with suppress(*UNREADABLE_X509):  # a damaged record must not fail the restore
        for crl in extract_crls(bundle):
            for ca in list_ca_certificates(bundle):
                if is_crl_signed_by(crl.parsed, ca):
                    key = hashlib.sha256(ca.subject.public_bytes() + encode_public_key_info(ca)).hexdigest()
                    crls[key] = OfflineCrl(int(crl.this_update.timestamp()), crl.pem)
    return crls
