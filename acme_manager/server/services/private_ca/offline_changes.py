"""The changes that `storage` commands make to private CAs. Commands run outside the cluster, without a leader."""

from __future__ import annotations

from collections.abc import Sequence, Set
from contextlib import suppress
from datetime import datetime
from functools import partial
from secrets import token_hex

from acme_manager.common.errors import Conflict, StaleVersion
from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage.keys import IDENTITY
from acme_manager.domain.cluster import formats
from acme_manager.domain.private_ca.builtin import (
    has_policy_ca,
    import_signed_intermediate,
    prepare_intermediate_csr,
)
from acme_manager.domain.private_ca.offline_root import check_dropped_revocations, validate_offline_root_import
from acme_manager.server.ring.storage_guard.identity import identity_from_json
from acme_manager.server.services.collections.offline import OfflineCollection
from acme_manager.server.services.private_ca.declarations import (
    BUILTIN_CA,
    CHANGE_TOKEN,
    EXPIRED_SERIALS,
    ChangeToken,
    ExpiredSerials,
    PemRecord,
)
from acme_manager.server.services.private_ca.records import replace_bundle


async def create_intermediate_csr(storage: Storage, prefix: str) -> str:
    """Generate a key for a new intermediate, and return its CSR (PEM), to be signed by an offline root."""
    records = OfflineCollection(BUILTIN_CA, storage, prefix)
    stored_bundle = await _read_bundle(records)
    bundle, request = prepare_intermediate_csr(stored_bundle)
    await records.edit("", partial(replace_bundle, stored_bundle, bundle))
    return request


async def import_from_offline_root(
    storage: Storage,
    prefix: str,
    signed: str,
    now: datetime,
    *,
    confirmed_serials: Set[int] = frozenset(),
    dry_run: bool = False,
) -> Sequence[str]:
    """Store an intermediate or a CRL from an offline CA (PEM), and return warnings. Raises InvalidRequest, Conflict.

    `confirmed_serials` are the revocations that the administrator allows a new CRL to drop.
    """
    records = OfflineCollection(BUILTIN_CA, storage, prefix)
    stored_bundle = await _read_bundle(records)
    warnings = validate_offline_root_import(stored_bundle, signed, now)
    bundle = import_signed_intermediate(stored_bundle, signed)
    dropped_serials = check_dropped_revocations(stored_bundle, bundle, confirmed_serials, now)
    if has_policy_ca(bundle):
        identity = (await storage.get(IDENTITY.build_path(prefix))).value
        if identity is not None and identity_from_json(identity).format < formats.POLICY_CAS:
            raise Conflict(
                "an intermediate below a policy CA needs this release on all nodes: upgrade all nodes, then import "
                "the file again"
            )
    if not dry_run:
        if dropped_serials:  # first: agents ask for these numbers as soon as they get the new CRL
            expired = ExpiredSerials(serials=" ".join(f"{serial:x}" for serial in dropped_serials), noticed_at=now)
            await OfflineCollection(EXPIRED_SERIALS, storage, prefix).edit(token_hex(8), lambda _: expired)
        await records.edit("", partial(replace_bundle, stored_bundle, bundle))
        await announce_offline_change(storage, prefix)
    return warnings


async def announce_offline_change(storage: Storage, prefix: str) -> None:
    """Make every node read the roots and CRLs again before it serves them."""
    with suppress(StaleVersion):  # the leader has just written a new token, which has the same effect
        await OfflineCollection(CHANGE_TOKEN, storage, prefix).edit("", lambda _: ChangeToken(token_hex(8)))


async def _read_bundle(records: OfflineCollection[PemRecord]) -> str:
    record = await records.read("")
    return record.pem if record else ""
