"""The stored copies with which certificates can be revoked after their versions are gone."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

import attrs
import msgspec

from acme_manager.common.ports.storage import Storage
from acme_manager.common.storage import keys
from acme_manager.domain.certificates.certificate import (
    CertificateId,
    StoredCertificate,
    stored_certificate_from_json,
    stored_certificate_to_json,
)
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from acme_manager.domain.relations import NotIndexed
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.server.services.certificate_store.versions import (
    CertificateVersion,
    LoadedVersion,
    with_certificate_details,
)
from acme_manager.server.services.collections.declaration import Codec, Declaration, Retention
from acme_manager.server.services.collections.layouts import RecordPerKey
from acme_manager.server.services.collections.stored import StoredCollection
from acme_manager.server.services.revocation.requests import RevocationRequest


@attrs.frozen(kw_only=True)
class RevocationCopy:
    """A version of a certificate, and the record of its revocation.

    `error` says why the version is not revoked, and is empty if nobody has asked for that. A copy from before format 38
    has no `request`.
    """

    stored: StoredCertificate
    version: int
    created: datetime
    reason: RevocationReason | None = None
    error: str = ""
    request: RevocationRequest | None = None
    is_refused: bool = False

    def to_version(self, now: datetime) -> LoadedVersion:
        """Return the copy as a destroyed version of its certificate."""
        version = CertificateVersion(version=self.version, created=self.created, deleted=False, destroyed=True)
        info = msgspec.structs.replace(with_certificate_details(version, self.stored, now), unrevoked=self.error)
        return LoadedVersion(info=info, stored=self.stored)


def _decode(_key: str, encoded: bytes) -> RevocationCopy:
    value = msgspec.json.decode(encoded, type=dict[str, Any])
    stored = stored_certificate_from_json(value)
    parse_leaf_certificate(stored.cert)  # a copy without a readable certificate is damaged
    return RevocationCopy(
        stored=stored,
        version=int(value["unrevoked_version"]),
        created=datetime.fromisoformat(value["unrevoked_created"]),
        reason=msgspec.convert(value.get("unrevoked_reason"), RevocationReason | None),
        error=str(value.get("unrevoked_error") or ""),
        request=msgspec.convert(value.get("unrevoked_request"), RevocationRequest | None),
        is_refused=bool(value.get("unrevoked_refused")),
    )


def _encode(copy: RevocationCopy) -> bytes:
    details: dict[str, object] = {
        "unrevoked_version": copy.version,
        "unrevoked_created": copy.created.isoformat(),
        "unrevoked_reason": copy.reason,
        "unrevoked_error": copy.error,
    }
    if copy.request is not None:
        details |= {"unrevoked_request": copy.request, "unrevoked_refused": copy.is_refused}
    return msgspec.json.encode(stored_certificate_to_json(copy.stored) | details)


REVOCATION_COPIES = Declaration[RevocationCopy](
    kind=keys.UNREVOKED,
    title="Copies of unrevoked certificates",
    entry_type=Codec(_decode, _encode),
    layout=RecordPerKey(field=None),
    sharing=None,
    retention=Retention("Until the certificate is revoked or expires"),
    references=NotIndexed("The records need their issuer for a revocation, but are only in storage"),
    has_secrets=True,
)


async def read_expiries_from_copies(storage: Storage, prefix: str, id: CertificateId) -> Mapping[int, datetime]:
    """Return when the versions of a certificate that have a copy expire, by version number.

    Raises StorageUnavailable, StorageDenied, InvalidRequest, and ValueError for a damaged copy.
    """
    contents = await StoredCollection(REVOCATION_COPIES, storage, prefix).read_all(keys.UNREVOKED.build_key(id))
    if contents.unreadable_paths:
        raise ValueError(f"the copy '{min(contents.unreadable_paths)}' is damaged")
    return {
        copy.version: parse_leaf_certificate(copy.stored.cert).not_after
        for key, copy in contents.entries.items()
        if key.rpartition("/")[0] == id.key
    }
