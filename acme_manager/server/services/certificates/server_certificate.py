"""The server's own TLS certificate: ordered by the leader, renewed like any other, and loaded by every node."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

import attrs
import structlog
import trio

from acme_manager.common.config.model import AUTO
from acme_manager.common.errors import AcmeManagerError, InvalidRequest, IssuanceFailed
from acme_manager.common.observability.deduplication import DeduplicatingErrorLogger
from acme_manager.common.util.backoff import Backoff
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.domain.certificates.certificate import (
    METADATA_ONLY_FIELDS,
    SERVER_OWNER,
    Certificate,
    CertificateId,
    CertificateParams,
    StoredCertificate,
)
from acme_manager.domain.certificates.keys import csrs_have_same_key
from acme_manager.domain.certificates.names import parse_identifier, parse_san
from acme_manager.domain.orders.causes import compute_renewal_retry_delay
from acme_manager.server.services.certificates.actions import CertificateService
from acme_manager.server.services.certificates.new_certificates import SERVER_CALLER
from acme_manager.server.services.issuers.issuers import NO_ISSUER_MESSAGE
from acme_manager.server.services.preflight.check import PreflightChecker
from acme_manager.server.services.runtime.readiness import HealthResults
from acme_manager.server.services.settings import Settings
from acme_manager.server.services.state.state import ClusterState

_log = structlog.get_logger(__name__)

_SERVER_KEY_PREFIX = f"{SERVER_OWNER}/"
_ORDER_BACKOFF = Backoff(2.0, 300.0, growth_factor=5.0)  # after a failure other than a rejection by the CA
_ASSUMED_VALIDITY_SECONDS = 1.0  # there is no certificate yet, so retry as often as `backoff` allows
_FIRST_ISSUER_TIMEOUT_SECONDS = 5.0  # a new server stores the issuers from `init` right after its election
_LOAD_RETRY_SECONDS = 5.0  # after a storage failure


@attrs.define(kw_only=True, eq=False, repr=False)
class ManagedServerCertificate:
    """Orders and loads a TLS certificate that the server itself uses.

    `desired_params` returns the request, or None if no certificate is needed now. The request always has a name, and
    has an issuer only if one was chosen explicitly.
    """

    purpose: str  # what the certificate is used for, for the log
    state: ClusterState
    settings: Settings
    certificates: CertificateService
    preflight: PreflightChecker
    desired_params: Callable[[], CertificateParams | None]
    install: Callable[[StoredCertificate], Awaitable[None]]
    _load_wakeup: WakeupEvent = attrs.field(factory=WakeupEvent, init=False)
    _order_wakeup: WakeupEvent = attrs.field(factory=WakeupEvent, init=False)
    _order_error_log: DeduplicatingErrorLogger = attrs.field(
        factory=lambda: DeduplicatingErrorLogger(
            _log,
            "the server's own TLS certificate could not be ordered; the order will be retried. If this repeats, fix "
            "the cause given in the error field",
            logging.ERROR,
        ),
        init=False,
    )

    def notify_params_changed(self) -> None:
        """Wake the load and order loops, so that they read `desired_params` again."""
        self._load_wakeup.notify()
        self._order_wakeup.notify()

    async def run_load_loop(self) -> None:
        """Load the certificate whenever it has changed. Never returns."""
        loaded_fingerprint = ""
        load_error_log = DeduplicatingErrorLogger(
            _log,
            "the server's own TLS certificate could not be loaded; loading will be retried. If this repeats, fix "
            "the cause given in the error field",
        )
        await self.state.loaded.wait()
        with self.state.certificates.watch_changes(
            lambda key: self._load_wakeup.notify() if key.startswith(_SERVER_KEY_PREFIX) else None
        ):
            while True:
                current = self._get_current_certificate()
                if current is None or current.fingerprint == loaded_fingerprint:
                    await self._load_wakeup.wait()
                    continue
                try:
                    stored = await self.certificates.get(current.id)
                    await self.install(stored)
                    loaded_fingerprint = stored.certificate.fingerprint
                    load_error_log.log_recovery()
                    _log.info(
                        "the server's own TLS certificate was loaded",
                        purpose=self.purpose,
                        serial=stored.certificate.serial,
                        expires=stored.certificate.expires,
                    )
                except (AcmeManagerError, OSError, ValueError) as error:
                    load_error_log.log_failure(error, purpose=self.purpose)
                if current.fingerprint != loaded_fingerprint:  # or storage is behind the nodes
                    await trio.sleep(_LOAD_RETRY_SECONDS)

    async def run_order_loop(self) -> None:
        """As the leader, order the certificate if it is missing, or reissue it if the request has changed.

        Never returns. Regular renewals are left to the renewal scheduler.
        """
        with trio.move_on_after(_FIRST_ISSUER_TIMEOUT_SECONDS):
            while not self.settings.issuers:
                await self._order_wakeup.wait()
        delays = iter(_ORDER_BACKOFF)
        failures = 0
        try:
            while True:
                try:
                    await self._order_if_needed()
                except AcmeManagerError as error:
                    delay = next(delays)
                    if isinstance(error, IssuanceFailed) and error.problem:  # CAs rate-limit failed orders
                        failures += 1
                        delay = compute_renewal_retry_delay(
                            failures, _ASSUMED_VALIDITY_SECONDS, error.retry_after, SERVER_OWNER
                        )
                    self._order_error_log.log_failure(error, purpose=self.purpose, retry_in=delay)
                else:
                    self._order_error_log.log_recovery()
                    # keep checking: a user may delete the certificate
                    delays = iter(_ORDER_BACKOFF)
                    failures = 0
                    delay = _ORDER_BACKOFF.max_delay
                with trio.move_on_after(delay):
                    await self._order_wakeup.wait()
        finally:
            self._order_error_log.reason = ""  # the next leader detects the error itself

    async def check_readiness(self) -> HealthResults:
        """Return a finding for `/ready` if the certificate can't be ordered, otherwise nothing."""
        params = self.desired_params()
        if not self._order_error_log.reason or params is None:
            return {}
        return {f"certificate {params.domain}": self._order_error_log.reason}

    async def _order_if_needed(self) -> None:
        params = self.desired_params()
        current = self._get_current_certificate()
        if params is None:
            return
        params = attrs.evolve(params, issuer=params.issuer or self.settings.default_issuer_for(current))
        if not params.issuer:
            raise InvalidRequest(NO_ISSUER_MESSAGE, "issuer")
        if current is not None and _matches_request(current, params):
            return
        if await self.preflight.prefers_dns_challenge(SERVER_CALLER, params):
            params = attrs.evolve(params, dns_challenge=AUTO)
        if current is None:
            await self.certificates.request(SERVER_CALLER, params)
        else:
            preserved_fields = {name: getattr(current, name) for name in (*METADATA_ONLY_FIELDS, "profile", "key_type")}
            # An endpoint for the server's former address must not keep the configured address without a certificate.
            await self.certificates.update(SERVER_CALLER, attrs.evolve(params, **preserved_fields), allow_in_use=True)

    def _get_current_certificate(self) -> Certificate | None:
        params = self.desired_params()
        return self.state.certificates.get(CertificateId(SERVER_OWNER, name=params.name).key) if params else None


def _matches_request(certificate: Certificate, params: CertificateParams) -> bool:
    """Return True if a certificate has the requested issuer, names and key. Users may change its other fields."""
    names = {parse_identifier(params.domain), *parse_san(params.san)}
    has_same_key = not params.csr or (bool(certificate.csr) and csrs_have_same_key(certificate.csr, params.csr))
    # The certificate may be moving to another issuer.
    has_same_issuer = params.issuer in {
        certificate.issuer,
        certificate.next_issuer,
    }
    return has_same_key and has_same_issuer and set(certificate.identifiers) == names
