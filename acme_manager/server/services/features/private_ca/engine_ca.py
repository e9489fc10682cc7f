"""The private CA in one PKI engine. All issuers that use the engine share it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress

import trio
from cryptography import x509

from acme_manager.common.errors import (
    AcmeManagerError,
    Conflict,
    IssuanceFailed,
    NotLeader,
    RevocationFailed,
    Unavailable,
)
from acme_manager.common.portable.existing_root import OFFLINE_REVOCATION_ADVICE
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.issuance import TrustBundle
from acme_manager.domain.certificates.client_validation import UNKNOWN_ROOTS, TrustStore, validate_as_client
from acme_manager.domain.times import format_utc_time
from acme_manager.server.issuance.pki_engine import PkiEngineApi, SigningCaStatus
from acme_manager.server.services.features.private_ca.publication import CaPublicationReader, PublishedCaState
from acme_manager.server.services.features.private_ca.records import PrivateCaRecords
from acme_manager.server.services.features.private_ca.recovery import (
    BeforeRevoking,
    BeforeRevokingAgain,
    RestoredRevocations,
    RevocationRecovery,
)
from acme_manager.server.services.features.private_ca.revoker import PrivateCaRevoker
from acme_manager.server.services.features.private_ca.signing_ca import evaluate_signing_ca, validate_successors

_ALERT_AT_LIFETIME_FRACTION_LEFT = 0.4  # a CRL should have been rebuilt before one half
_TRUST_STORE_TIMEOUT_SECONDS = 20.0
_LOST_ALERT_SECONDS = 3600.0  # agents send their CRL again at each run


class EnginePrivateCa:
    """Revokes, publishes and recovers for one engine. `built_in`: the server itself sets the engine up."""

    def __init__(
        self,
        path: str,
        engine: PkiEngineApi,
        records: PrivateCaRecords,
        clock: Clock,
        *,
        built_in: bool,
    ) -> None:
        self.path = path
        self.engine = engine
        self.records = records
        self.built_in = built_in
        self._clock = clock
        self._publication = CaPublicationReader(engine, records, clock, built_in=built_in)
        self.revoker = PrivateCaRevoker(
            path=path,
            engine=engine,
            records=records,
            publication=self._publication,
            clock=clock,
        )
        self.recovery = RevocationRecovery(
            engine=engine, records=records, publication=self._publication, revoker=self.revoker, clock=clock
        )
        self._reconcile_error = ""
        self._restore_error = ""
        self._restore_error_until = 0.0

    async def read_published(self) -> PublishedCaState:
        """Return the roots and the complete CRLs. Raises Unavailable and IssuanceFailed."""
        return await self.recovery.read_complete_publication()

    async def fetch_trust_bundle(self) -> TrustBundle:
        """Return the roots and the complete CRLs in PEM. Raises Unavailable and IssuanceFailed."""
        return (await self.read_published()).trust

    async def read_trust_store(self, chain: Sequence[x509.Certificate]) -> TrustStore:
        """Return the roots and revocations against which to validate the chain of a signing CA.

        Every order calls this, so the engine is asked only if the last known state rejects the chain. If that fails,
        the roots count as unknown: a CRL that can't be built must not stop renewals.
        """
        known = self._publication.last_read
        if known and not validate_as_client(chain, self._clock.now(), trust=known.trust_store).defects:
            return known.trust_store
        with suppress(AcmeManagerError), trio.move_on_after(_TRUST_STORE_TIMEOUT_SECONDS):
            return (await self._publication.read()).trust_store
        return UNKNOWN_ROOTS

    async def check_signing_ca(self, chain: Sequence[x509.Certificate]) -> SigningCaStatus:
        """Validate the chain that the engine sends with new certificates."""
        now = self._clock.now()
        verdict = validate_as_client(chain, now, trust=await self.read_trust_store(chain))
        published = self.last_published
        successors = validate_successors(chain[0], published, now) if self.built_in and published else ()
        return evaluate_signing_ca(verdict, successors, self.path, now)

    @property
    def last_published(self) -> PublishedCaState | None:
        """The state that this node has last read, whose CRLs may be incomplete."""
        return self._publication.last_read

    async def revoke_certificate(self, certificate: x509.Certificate) -> bool:
        """Revoke a certificate, and return whether it was valid until then. Raises Unavailable and IssuanceFailed."""
        published = await self.read_published()  # while no CRL is published, no revocation can be complete
        signer = published.issuer_of(certificate)
        if signer and signer.crl is None and signer.certificate in published.offline_revocations:
            has_expired = certificate.not_valid_after_utc <= self._clock.certainly_passed_time()
            if has_expired or certificate.serial_number in published.offline_revocations[signer.certificate]:
                return False
            # The engine would list the serial number in the intermediate's CRL, where no client looks for it.
            raise RevocationFailed(
                f"certificate {certificate.serial_number:x} was not revoked, because its issuer is {signer.name}. "
                f"{OFFLINE_REVOCATION_ADVICE}"
            )
        return await self.revoker.revoke(certificate)

    async def restore_from(self, crl: str, before_revoking: BeforeRevoking) -> RestoredRevocations:
        """Call `RevocationRecovery.restore_from_crl`, and raise an alert if revocations stay lost."""
        try:
            result = await self.recovery.restore_from_crl(crl, before_revoking)
        except (IssuanceFailed, Conflict) as error:
            self._restore_error = (
                "an earlier CRL lists revocations that were lost in a storage restore, and they can't be recovered: "
                f"{error}"
            )
            self._restore_error_until = trio.current_time() + _LOST_ALERT_SECONDS
            raise
        if result.restored:
            self._restore_error = ""
        return result

    async def restore_from_memory(self, before_revoking: BeforeRevoking) -> None:
        """After a rollback, restore the revocations in the CRLs that this node has served. Raises Unavailable."""
        fuller_crls = self._publication.fuller_crls
        for crl in tuple(fuller_crls):
            with suppress(IssuanceFailed, Conflict):  # raises an alert, and the next call tries again
                await self.restore_from(crl, before_revoking)
                if crl in fuller_crls:
                    fuller_crls.remove(crl)

    async def reconcile(self, before_revoking: BeforeRevokingAgain | None = None) -> Mapping[str, int]:
        """Call `RevocationRecovery.reconcile`, and raise an alert if the engine refuses. Raises Unavailable."""
        if not await self._publication.is_set_up():  # the health check of the issuer reports that
            return {}
        try:
            figures = await self.recovery.reconcile(before_revoking)
        except IssuanceFailed as error:
            self._reconcile_error = str(error)
            return {}
        self._reconcile_error = ""
        return figures

    async def check_crl_health(self) -> str | None:
        """Return why a CRL can't be built or is incomplete, or None. A rebuild that has failed is tried again."""
        published = None
        with suppress(IssuanceFailed, Unavailable):  # recorded below, or reported by storage and the issuer
            if self._publication.rebuild_error:
                with suppress(NotLeader):  # a follower can't announce the new CRL, but caches expire within a minute
                    await self.revoker.rebuild_and_publish()
                self._publication.invalidate()
            published = await self._publication.read()
        build_error = self._publication.rebuild_error or self._publication.merge_error
        if build_error:
            return f"the CRL can't be built, so hosts get no new revocations: {build_error}"
        if self._reconcile_error:
            return f"some revoked certificates are missing from the CRL: {self._reconcile_error}"
        if self._restore_error and trio.current_time() < self._restore_error_until:
            return self._restore_error
        return self._describe_overdue_crl(published) if published else None

    def _describe_overdue_crl(self, published: PublishedCaState) -> str | None:
        now = self._clock.now()
        for ca in published.authorities:
            if ca.crl and ca.crl.remaining_lifetime_share(now) < _ALERT_AT_LIFETIME_FRACTION_LEFT:
                return (
                    f"the engine has not rebuilt the CRL of {ca.name}, which expires on "
                    f"{format_utc_time(ca.crl.next_update)}. Allow 'read' on \"{self.path}/crl/rotate\" in the "
                    "policy of the server's AppRole, and check the clocks"
                )
        return None
