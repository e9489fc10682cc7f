"""The changes that `storage` commands make to private CAs. Commands run outside the cluster, without a leader."""

from __future__ import annotations

from collections.abc import Sequence, Set
from contextlib import suppress
from datetime import datetime
from functools import partial
from secrets import token_hex

import msgspec
from cryptography import x509

from acme_manager.common.errors import InvalidRequest, StaleVersion
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage.keys import parse_certificate_path
from acme_manager.common.util.concurrency import map_concurrently
from acme_manager.domain.certificates.certificate import stored_certificate_from_json
from acme_manager.domain.certificates.client_validation import is_issued_by
from acme_manager.domain.certificates.keys import UNREADABLE_X509
from acme_manager.domain.private_ca.builtin import (
    get_newest_root,
    import_signed_intermediate,
    list_ca_certificates,
    prepare_intermediate_csr,
)
from acme_manager.domain.private_ca.offline_root import (
    check_dropped_revocations,
    require_known_crl_signers,
    require_storable_size,
    validate_offline_root_import,
)
from acme_manager.server.services.collections.offline import OfflineCollection
from acme_manager.server.services.features.private_ca.declarations import (
    BUILTIN_CA,
    CHANGE_TOKEN,
    EXPIRED_SERIALS,
    ChangeToken,
    ExpiredSerials,
    PemRecord,
)
from acme_manager.server.services.features.private_ca.records import replace_bundle
from acme_manager.server.services.features.private_ca.trial_certificate import verify_trial_certificate


class RootRotation(msgspec.Struct, frozen=True, kw_only=True):
    """A change of the built-in CA's root, and the managed certificates that the CA has issued so far."""

    current_root: x509.Certificate
    new_root: x509.Certificate
    certificate_ids: Sequence[str]


async def create_intermediate_csr(storage: Storage, prefix: str) -> str:
    """Generate a key for a new intermediate, and return its CSR (PEM), to be signed by an offline root."""
    records = OfflineCollection(BUILTIN_CA, storage, prefix)
    stored_bundle = await _read_bundle(records)
    bundle, request = prepare_intermediate_csr(stored_bundle)
    require_storable_size(bundle)
    await records.edit("", partial(replace_bundle, stored_bundle, bundle))
    return request


async def import_from_offline_root(
    storage: Storage,
    prefix: str,
    signed: str,
    now: datetime,
    *,
    engine_cas: Sequence[x509.Certificate] = (),
    confirmed_serials: Set[int] = frozenset(),
    dry_run: bool = False,
) -> Sequence[str]:
    """Store an intermediate or a CRL from an offline CA (PEM), and return warnings. Raises InvalidRequest, Conflict.

    `engine_cas` are the CAs in the PKI engines of an external Vault, whose CRLs are stored here too.
    `confirmed_serials` are the revocations that the administrator allows a new CRL to drop.
    """
    records = OfflineCollection(BUILTIN_CA, storage, prefix)
    stored_bundle = await _read_bundle(records)
    warnings = validate_offline_root_import(stored_bundle, signed, now)
    bundle = import_signed_intermediate(stored_bundle, signed)
    known_cas = [*list_ca_certificates(bundle), *engine_cas]
    require_known_crl_signers(signed, known_cas)
    require_storable_size(bundle)
    dropped_serials = check_dropped_revocations(stored_bundle, bundle, known_cas, confirmed_serials, now)
    if list_ca_certificates(bundle) != list_ca_certificates(stored_bundle):
        warnings = [*warnings, *verify_trial_certificate(bundle, now)]
    if not dry_run:
        if dropped_serials:  # first: agents ask for these numbers as soon as they get the new CRL
            expired = ExpiredSerials(serials=" ".join(f"{serial:x}" for serial in dropped_serials), noticed_at=now)
            await OfflineCollection(EXPIRED_SERIALS, storage, prefix).edit(token_hex(8), lambda _: expired)
        await records.edit("", partial(replace_bundle, stored_bundle, bundle))
        await announce_offline_change(storage, prefix)
    return warnings


async def preview_root_rotation(storage: Storage, prefix: str, signed: str) -> RootRotation | None:
    """Return the rotation that an import of `signed` would start.

    Returns None if the CA has no root yet, if the root stays, or if the file is unusable, which the import reports.
    """
    stored_bundle = await _read_bundle(OfflineCollection(BUILTIN_CA, storage, prefix))
    cas = list_ca_certificates(stored_bundle)
    if not cas:
        return None
    current_root = get_newest_root(stored_bundle)
    try:
        new_root = get_newest_root(import_signed_intermediate(stored_bundle, signed))
    except InvalidRequest:
        return None
    if new_root == current_root:
        return None
    certificate_ids = await _list_certificates_issued_by(cas, storage, prefix)
    return RootRotation(current_root=current_root, new_root=new_root, certificate_ids=certificate_ids)


async def _list_certificates_issued_by(cas: Sequence[x509.Certificate], storage: Storage, prefix: str) -> list[str]:
    """Return the sorted IDs of the stored certificates that one of these CAs has signed."""

    async def read_id_if_issued(path: str) -> str | None:
        certificate_id = parse_certificate_path(prefix, path)
        if certificate_id is None:
            return None
        record = (await storage.get(path)).value
        try:
            leaf = x509.load_pem_x509_certificate(stored_certificate_from_json(record or {}).cert.encode())
        except UNREADABLE_X509:  # deleted, or not issued yet
            return None
        return certificate_id.key if any(is_issued_by(leaf, ca) for ca in cas) else None

    return sorted(filter(None, await map_concurrently(read_id_if_issued, await storage.list(prefix))))


async def announce_offline_change(storage: Storage, prefix: str) -> None:
    """Make every node read the roots and CRLs again before it serves them."""
    with suppress(StaleVersion):  # the leader has just written a new token, which has the same effect
        await OfflineCollection(CHANGE_TOKEN, storage, prefix).edit("", lambda _: ChangeToken(token_hex(8)))


async def _read_bundle(records: OfflineCollection[PemRecord]) -> str:
    record = await records.read("")
    return record.pem if record else ""
