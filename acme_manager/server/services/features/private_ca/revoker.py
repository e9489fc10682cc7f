"""Revocation in a PKI engine. A revocation is complete only when the published CRL lists the certificate."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta

import attrs
import trio
from cryptography import x509

from acme_manager.common.errors import AccountRefused, IssuanceFailed, RevocationFailed
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.coalesced_call import CoalescedCall
from acme_manager.common.util.concurrency import map_concurrently, temporarily_append
from acme_manager.domain.private_ca.ca_hierarchy import PrivateCaAuthority, certificate_to_pem
from acme_manager.server.issuance.pki_engine import PkiEngineApi
from acme_manager.server.services.features.private_ca.additions import store_crl_additions
from acme_manager.server.services.features.private_ca.publication import (
    CaPublicationReader,
    PublishedCaState,
    read_engine_certificate,
)
from acme_manager.server.services.features.private_ca.records import MAX_CONCURRENCY, PrivateCaRecords

# The engine holds these requests while it builds a CRL. They must not take all four connections to storage.
_MAX_OPEN_REVOKE_REQUESTS = 2
_EXPIRY_MARGIN = timedelta(minutes=1)  # the engine does not revoke a certificate that is about to expire by its clock


@attrs.define(eq=False)
class _RevokeRequest:
    """A certificate that waits for the next rebuild of the CRL, with the engine's response."""

    certificate: x509.Certificate
    sent: bool = False
    was_valid: bool = False
    expired: bool = False  # by the engine's clock
    error: IssuanceFailed | None = None


class PrivateCaRevoker:
    """Revokes certificates of one engine. Its methods raise RevocationFailed, IssuanceFailed and Unavailable.

    Concurrent revocations share one rebuild of the CRL, which takes seconds if the CRL is long.
    """

    def __init__(
        self,
        *,
        path: str,
        engine: PkiEngineApi,
        records: PrivateCaRecords,
        publication: CaPublicationReader,
        clock: Clock,
    ) -> None:
        self._path = path
        self._engine = engine
        self._records = records
        self._publication = publication
        self._clock = clock
        self._waiting: list[_RevokeRequest] = []
        self._sending = trio.Semaphore(_MAX_OPEN_REVOKE_REQUESTS)
        self._publish = CoalescedCall(self._revoke_waiting_and_publish)

    async def revoke(self, certificate: x509.Certificate) -> bool:
        """Revoke a certificate, and return whether it was valid until then."""
        if certificate.not_valid_after_utc <= self._clock.certainly_passed_time():
            return False
        request = _RevokeRequest(certificate)
        requested_at = self._clock.now()
        if (await self._publication.read()).lists_certificate(certificate):
            await self._records.announce_change()  # an earlier attempt may have ended before it told the other nodes
        else:
            with temporarily_append(request, self._waiting):
                published = await self._publish()
            if request.error:
                raise RevocationFailed(f"certificate {certificate.serial_number:x} was not revoked: {request.error}")
            if request.expired and certificate.not_valid_after_utc <= self._clock.now() + _EXPIRY_MARGIN:
                return False
            if not published.lists_certificate(certificate):
                raise self._build_not_in_crl_error(request, published)
        await self.store_copy(certificate, requested_at.timestamp())
        return request.was_valid

    async def store_copy(self, certificate: x509.Certificate, revoked_at: float) -> None:
        """Keep a revoked certificate for restores, with the time (Unix seconds)."""
        await self._records.add_revoked(certificate, int(revoked_at))

    async def revoke_batch(self, certificates: Sequence[x509.Certificate]) -> PublishedCaState:
        """Revoke many certificates with one rebuild, and return the published CRLs. The engine may refuse some."""
        await map_concurrently(
            self._send_revoke_request,
            [_RevokeRequest(certificate) for certificate in certificates],
            max_concurrency=MAX_CONCURRENCY,
        )
        return await self.rebuild_and_publish()

    async def revoke_serials(self, authority: PrivateCaAuthority, entries: Mapping[int, datetime]) -> None:
        """Add serial numbers that the engine has no certificates for to the CRL of a CA."""
        try:
            await store_crl_additions(self._engine, self._records, authority, entries)
        except AccountRefused as error:
            paths = f'"{self._path}/issuer/+/sign-revocation-list" and "{self._path}/issuer/+/resign-crls"'
            raise RevocationFailed(
                f"the PKI engine '{self._path}' has no certificate with the serial number {next(iter(entries)):x}, "
                f"and the server may not add serial numbers to the CRL. Allow 'update' on {paths} in the policy of "
                "the server's AppRole, or revoke the certificate by its PEM"
            ) from error
        except IssuanceFailed as error:
            raise RevocationFailed(
                f"the serial numbers can't be added to the CRL of {authority.name}: {error}. "
                "Fix the cause, then revoke them again"
            ) from error
        published = await self.rebuild_and_publish()
        listed = [ca.crl.serials for ca in published.authorities if ca.crl and ca.crl_scope == authority.crl_scope]
        if not listed or not entries.keys() <= listed[0]:
            raise RevocationFailed(
                f"the serial numbers that you revoked are not in the CRL of {authority.name} yet: repeat the revocation"
            )

    async def rebuild_and_publish(self) -> PublishedCaState:
        """Have the engine rebuild its CRLs, make all nodes serve them, and return them."""
        try:
            await self._publication.rebuild_crls()
        except IssuanceFailed as error:
            raise RevocationFailed(f"the PKI engine '{self._path}' can't build its CRL: {error}") from error
        await self._records.announce_change()
        return await self._publication.read()

    async def _revoke_waiting_and_publish(self) -> PublishedCaState:
        requests = list(self._waiting)
        await map_concurrently(
            self._send_revoke_request,
            [request for request in requests if not request.sent],
            max_concurrency=MAX_CONCURRENCY,
        )
        if all(request.error or request.expired for request in requests):
            return await self._publication.read()
        return await self.rebuild_and_publish()

    async def _send_revoke_request(self, request: _RevokeRequest) -> None:
        stored = await read_engine_certificate(self._engine, request.certificate.serial_number)
        if stored is None or not stored.revoked_at:
            try:  # by PEM, which also works for a role with `no_store`, and in a new engine after a restore
                async with self._sending:
                    response = await self._engine.send_request(
                        "POST", "revoke", {"certificate": certificate_to_pem(request.certificate)}
                    )
            except IssuanceFailed as error:
                request.error = error
            else:
                request.was_valid = bool(response.get("revocation_time"))
                request.expired = not request.was_valid
        request.sent = True

    def _build_not_in_crl_error(self, request: _RevokeRequest, published: PublishedCaState) -> RevocationFailed:
        issuer = published.issuer_of(request.certificate)
        if request.expired:
            reason = (
                "the PKI engine treats the certificate as expired. Correct the clock of the storage server, and try "
                "again"
            )
        elif issuer is not None and issuer.crl is None:
            reason = (
                f"the PKI engine can't sign a CRL for {issuer.name}. Check that the engine has that CA's key, and "
                "that the CA certificate has keyUsage cRLSign"
            )
        else:
            reason = (
                f"the PKI engine has not rebuilt the CRL. Allow 'read' on \"{self._path}/crl/rotate\" in the policy of "
                f"the server's AppRole, check that {self._path}/config/crl has disable=false, and try again"
            )
        return RevocationFailed(
            f"the revocation is incomplete: certificate {request.certificate.serial_number:x} is not in the CRL, "
            f"so clients still accept it. Cause: {reason}"
        )
