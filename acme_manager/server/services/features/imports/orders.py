"""Orders for the issuer `imported`, in which a person takes the CSR to the CA and returns with the certificate.

Such an order can take weeks, so its only state is the pending CSR. To an agent of any release, the order looks like an
order at a slow CA: the agent keeps its key, repeats the request, and fetches the certificate once it exists.
"""

from __future__ import annotations

import attrs
from msgspec.structs import replace

from acme_manager.common.errors import Conflict, InvalidRequest, OrderInProgress
from acme_manager.common.ports.issuance import IssuedChain, PlacedOrder
from acme_manager.domain.certificates.certificate import (
    IMPORTED_ISSUER,
    REQUEST_FIELDS,
    Certificate,
    StoredCertificate,
)
from acme_manager.domain.certificates.chain import PemBundle
from acme_manager.domain.certificates.custody import Renewer
from acme_manager.domain.certificates.keys import csr_to_pem, csrs_have_same_key, extract_leaf_public_key, parse_csr
from acme_manager.domain.request_bodies import RevocationReason
from acme_manager.domain.times import to_unix_milliseconds
from acme_manager.server.issuance.manual import MANUAL_ORDER_MESSAGE, MANUAL_REVOCATION_MESSAGE
from acme_manager.server.services.certificate_store.pending_csrs import PendingCsr, PendingCsrStore
from acme_manager.server.services.certificate_store.store import CertificateStore
from acme_manager.server.services.orders import changes
from acme_manager.server.services.orders.new_version import build_stored_certificate
from acme_manager.server.services.orders.records import OrderRecord
from acme_manager.server.services.runtime.dependencies import NodeDeps
from acme_manager.server.services.runtime.jobs import CertificateJobSpec
from acme_manager.server.services.state.directives import list_open_directive_ids

_RETRY_AFTER_SECONDS = 3600.0


class CsrStillPending(OrderInProgress):
    """A request has repeated the pending CSR, as an agent does at each run, and has changed nothing."""


class ManualOrders:
    """Starts and completes the orders of imported certificates. Its async methods are called inside jobs."""

    def __init__(self, deps: NodeDeps, store: CertificateStore, csrs: PendingCsrStore) -> None:
        self._deps = deps
        self._store = store
        self._csrs = csrs

    def check_available(self) -> None:
        """Raise Conflict if this cluster can't hold imported certificates."""
        if not self._deps.issuers.is_manual(IMPORTED_ISSUER):
            raise Conflict(
                f"certificates can't be imported, because config.yml has an issuer named '{IMPORTED_ISSUER}': ask an "
                "administrator to move its certificates to an issuer with another name, and to remove that issuer"
            )

    def build_work(
        self, requested: Certificate, revoke: RevocationReason | None
    ) -> CertificateJobSpec[StoredCertificate]:
        """Return the work for a validated request or update. Raises Conflict, InvalidRequest."""
        self.check_available()
        if revoke is not None and requested.is_key_on_server:  # agents with `revoke_on_update` get their order
            raise InvalidRequest(MANUAL_REVOCATION_MESSAGE, "revoke")
        return CertificateJobSpec(
            id=requested.id,
            signature=changes.normalize_for_comparison(requested),
            run=lambda _: self._apply_request(requested),
            quick=True,
            quiet=True,
        )

    async def _apply_request(self, requested: Certificate) -> StoredCertificate:
        """Store settings that need no new certificate. Otherwise store the caller's CSR, and raise OrderInProgress."""
        async with self._deps.jobs.record_locks.hold(requested.key):
            current, version = await self._store.read_version(requested.id)
            if current is not None and _is_fulfilled_by(requested, current.certificate):
                chain = PemBundle.from_stored_certificate(current).fullchain
                updated = self.build_edited_version(requested, chain, current, version)
                return await self._store.write(updated, expected=version)
        if requested.is_key_on_server:
            raise InvalidRequest(MANUAL_ORDER_MESSAGE, "issuer")
        is_new = await self._store_host_csr(requested, current)
        error_class = OrderInProgress if is_new else CsrStillPending
        raise error_class(
            f"the CSR is waiting for a person: get the CSR with 'acme-manager certificate csr {requested.key}' or in "
            "the web UI, send the CSR to the CA, and import the certificate that the CA returns",
            _RETRY_AFTER_SECONDS,
        )

    async def _store_host_csr(self, requested: Certificate, current: StoredCertificate | None) -> bool:
        """Store a caller's CSR. Return False if the same request is already pending. Raises Conflict."""
        pending = await self._csrs.get(requested.id)
        csr = parse_csr(requested.csr)
        if pending is not None:
            if changes.normalize_for_comparison(pending.certificate) == changes.normalize_for_comparison(requested):
                return False
            if has_unique_key(pending, current) and (pending.private_key or pending.public_key != csr.public_key_info):
                raise build_other_key_conflict(pending)
        now = to_unix_milliseconds(self._deps.clock.now())
        await self._csrs.put(PendingCsr(certificate=requested, csr=csr_to_pem(csr.der), created_at=now))
        return True

    def build_new_version(
        self, requested: Certificate, chain: str, private_key: str, version: int
    ) -> StoredCertificate:
        """Return the record for a chain that a person has imported.

        The certificate counts as issued now, because deployment deadlines and agents go by that time.
        """
        record = OrderRecord(
            certificate=replace(requested, imported=True),
            csr=b"",
            private_key=private_key,
            expected=version,
            directive_ids=list_open_directive_ids(self._deps.state.directives),
            order=PlacedOrder(""),
        )
        return build_stored_certificate(self._deps, record, IssuedChain(chain, ""), self._deps.clock.now())

    def build_edited_version(
        self, requested: Certificate, chain: str, current: StoredCertificate, version: int
    ) -> StoredCertificate:
        """Return the current certificate with other settings or CA certificates, which does not count as a renewal."""
        edited = replace(current.certificate, **{name: getattr(requested, name) for name in REQUEST_FIELDS})
        stored = self.build_new_version(edited, chain, current.private_key, version)
        return attrs.evolve(stored, certificate=replace(stored.certificate, issued_at=current.certificate.issued_at))


def has_unique_key(pending: PendingCsr, current: StoredCertificate | None) -> bool:
    """Return True if a certificate for a pending CSR could no longer be imported after the CSR's replacement."""
    return current is None or pending.public_key != extract_leaf_public_key(current.cert)


def build_other_key_conflict(pending: PendingCsr) -> Conflict:
    """Return the error for a request that would replace the key of a pending CSR."""
    key = pending.certificate.key
    return Conflict(
        f"{key} has a pending CSR for another key, which a CA may already have received. Import the certificate for "
        f"that CSR, or cancel the CSR in the web UI or with 'acme-manager certificate cancel-csr {key}'"
    )


def _is_fulfilled_by(requested: Certificate, current: Certificate) -> bool:
    """Return True if the current certificate is imported, and has the requested names and key."""
    if current.renewer is not Renewer.PERSON or set(requested.identifiers) != set(current.identifiers):
        return False
    if requested.csr and current.csr:
        return csrs_have_same_key(requested.csr, current.csr)
    return {"csr", "key_type"}.isdisjoint(changes.fields_requiring_reissue(current, requested))
