"""Stores the CSRs that wait for a person to return with the CA's certificate."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import attrs
import msgspec

from acme_manager.domain.certificates.certificate import (
    Certificate,
    CertificateId,
    certificate_from_json,
    certificate_to_json,
)
from acme_manager.domain.certificates.keys import extract_csr_public_key
from acme_manager.domain.limits.sizes import MAX_PENDING_CSRS_PER_OWNER
from acme_manager.errors import Conflict
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.storage import keys


@attrs.frozen(kw_only=True)
class PendingCsr:
    """A CSR in PEM, and the settings of its certificate. `private_key` is empty if a host has generated the key."""

    certificate: Certificate
    csr: str = attrs.field(repr=False)
    private_key: str = attrs.field(default="", repr=False)
    created_at: int  # Unix milliseconds

    @property
    def public_key(self) -> bytes:
        """The SubjectPublicKeyInfo in DER."""
        return extract_csr_public_key(self.csr.encode())


class PendingCsrStore:
    """At most one CSR for each certificate, written in that certificate's job. Methods raise the errors of storage.

    A CSR never expires, because a certificate that was bought for the CSR is worthless without the key.
    """

    def __init__(self, deps: NodeDeps) -> None:
        self._deps = deps
        self._records = deps.make_record_store(keys.PENDING_CSR, _decode, _encode)

    async def get(self, id: CertificateId) -> tuple[PendingCsr | None, int]:
        """Return a certificate's pending CSR, if there is one, and the version of its record."""
        return await self._records.get(id)

    async def list_of_owner(self, owner: str | None) -> Sequence[PendingCsr]:
        """Return the pending CSRs of an owner, or (None) of all owners."""
        folder = () if owner is None else (owner,)
        return list((await self._records.read_all(*folder)).values())

    async def put(self, pending: PendingCsr, *, expected: int) -> None:
        """Store a CSR over the `expected` version. Raises Conflict if its owner has too many CSRs."""
        owner = pending.certificate.owner
        folder = keys.PENDING_CSR.build_path(self._deps.certificate_prefix, owner)
        if not expected and len(await self._deps.storage.list(folder)) >= MAX_PENDING_CSRS_PER_OWNER:
            raise Conflict(
                f"'{owner}' has reached the limit of {MAX_PENDING_CSRS_PER_OWNER} pending CSRs: import their "
                "certificates, or cancel unused CSRs with 'acme-manager certificate cancel-csr'"
            )
        await self._deps.ring.confirm_leadership()
        await self._records.put(pending, pending.certificate.id, expected=expected)

    async def delete(self, id: CertificateId) -> None:
        """Destroy a CSR and its private key."""
        await self._deps.ring.confirm_leadership()
        await self._records.delete_record(id)

    async def delete_host_csr(self, id: CertificateId) -> None:
        """Outside a job, delete a CSR whose key is on a host. A CSR with a server-generated key stays."""
        async with self._deps.jobs.record_locks.hold(id.key):
            pending, _ = await self.get(id)
            if pending is not None and not pending.private_key:
                await self.delete(id)


class _StoredCsr(msgspec.Struct, frozen=True, kw_only=True):
    request: dict[str, Any]
    csr_pem: str
    private_key: str
    created_at: int


def _encode(pending: PendingCsr) -> Mapping[str, Any]:
    stored = _StoredCsr(
        request=certificate_to_json(pending.certificate),
        csr_pem=pending.csr,
        private_key=pending.private_key,
        created_at=pending.created_at,
    )
    return msgspec.structs.asdict(stored)


def _decode(record: Mapping[str, Any]) -> PendingCsr:
    stored = msgspec.convert(record, _StoredCsr)
    return PendingCsr(
        certificate=certificate_from_json(stored.request),
        csr=stored.csr_pem,
        private_key=stored.private_key,
        created_at=stored.created_at,
    )
