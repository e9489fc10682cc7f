"""The server's own TLS certificate: ordered by the leader, renewed like any other, and loaded by every node."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

import attrs
import structlog
import trio

from acme_manager.domain.causes import backoff
from acme_manager.domain.certificate import (
    EDITED,
    OWNER,
    Certificate,
    CertificateId,
    CertificateParams,
    StoredCertificate,
)
from acme_manager.domain.keys import same_key
from acme_manager.domain.names import parse_identifier, parse_san
from acme_manager.errors import AcmeManagerError, IssuanceFailed
from acme_manager.observability.deduplication import Told
from acme_manager.services.certificates.actions import SERVER, Certificates
from acme_manager.services.runtime.readiness import Findings
from acme_manager.services.settings import Settings
from acme_manager.services.state.state import State
from acme_manager.util.backoff import Pauses
from acme_manager.util.concurrency import Bell

_log = structlog.get_logger(__name__)

_OWN = f"{OWNER}/"
_PAUSES = Pauses(2.0, 300.0, growth=5.0)  # after a failure other than a rejection by the CA
_LEFT = 1.0  # there is no certificate yet, so retry as often as `backoff` allows
_RETRY = 5.0  # after a storage failure


@attrs.define(kw_only=True, eq=False, repr=False)
class OwnCertificate:
    """Orders and loads a TLS certificate that the server itself uses.

    `desired_params` returns the request, or None if no certificate is needed now. The request always has a name, and
    has an issuer only if one was chosen explicitly.
    """

    purpose: str  # what the certificate is used for, for the log
    state: State
    settings: Settings
    certificates: Certificates
    wanted: Callable[[], CertificateParams | None]
    use: Callable[[StoredCertificate], Awaitable[None]]
    _news: Bell = attrs.field(factory=Bell, init=False)
    _wishes: Bell = attrs.field(factory=Bell, init=False)
    _trouble: Told = attrs.field(
        factory=lambda: Told(
            _log,
            "the server's own TLS certificate could not be ordered; the order will be retried. If this repeats, fix "
            "the cause given in the error field",
            logging.ERROR,
        ),
        init=False,
    )

    def wants_changed(self) -> None:
        """Wake the load and order loops, so that they read `desired_params` again."""
        self._news.ring()
        self._wishes.ring()

    async def follow(self) -> None:
        """Load the certificate whenever it has changed. Never returns."""
        loaded_fingerprint = ""
        load_error_log = Told(
            _log,
            "the server's own TLS certificate could not be loaded; loading will be retried. If this repeats, fix "
            "the cause given in the error field",
        )
        await self.state.loaded.wait()
        with self.state.certificates.watched_by(lambda key: self._news.ring() if key.startswith(_OWN) else None):
            while True:
                current = self._present()
                if current is None or current.fingerprint == loaded_fingerprint:
                    await self._news.wait()
                    continue
                try:
                    stored = await self.certificates.get(current.id)
                    await self.use(stored)
                    loaded_fingerprint = stored.certificate.fingerprint
                    load_error_log.over()
                    _log.info(
                        "the server's own TLS certificate was loaded",
                        purpose=self.purpose,
                        serial=stored.certificate.serial,
                        expires=stored.certificate.expires,
                    )
                except (AcmeManagerError, OSError, ValueError) as error:
                    load_error_log.say(error, purpose=self.purpose)
                if current.fingerprint != loaded_fingerprint:  # or storage is behind the nodes
                    await trio.sleep(_RETRY)

    async def order(self) -> None:
        """As the leader, order the certificate if it is missing, or reissue it if the request has changed.

        Never returns. Regular renewals are left to the renewal scheduler.
        """
        delays = iter(_PAUSES)
        failures = 0
        try:
            while True:
                try:
                    await self._order()
                except AcmeManagerError as error:
                    delay = next(delays)
                    if isinstance(error, IssuanceFailed) and error.problem:  # CAs rate-limit failed orders
                        failures += 1
                        delay = backoff(failures, _LEFT, error.retry_after, OWNER)
                    self._trouble.say(error, purpose=self.purpose, retry_in=delay)
                else:
                    self._trouble.over()
                    # keep checking: a user may delete the certificate
                    delays = iter(_PAUSES)
                    failures = 0
                    delay = _PAUSES.most
                with trio.move_on_after(delay):
                    await self._wishes.wait()
        finally:
            self._trouble.reason = ""  # the next leader detects the error itself

    async def look(self) -> Findings:
        """Return a finding for `/ready` if the certificate can't be ordered, otherwise nothing."""
        params = self.wanted()
        if not self._trouble.reason or params is None:
            return {}
        return {f"certificate {params.domain}": self._trouble.reason}

    async def _order(self) -> None:
        params = self.wanted()
        current = self._present()
        if params is None:
            return
        params = attrs.evolve(params, issuer=params.issuer or self.settings.issuer_for(current))
        if current is None:
            await self.certificates.request(SERVER, params)
        elif not _fits(current, params):
            preserved_fields = {name: getattr(current, name) for name in (*EDITED, "profile", "key_type")}
            await self.certificates.update(SERVER, attrs.evolve(params, **preserved_fields))

    def _present(self) -> Certificate | None:
        params = self.wanted()
        return self.state.certificates.get(CertificateId(OWNER, name=params.name).key) if params else None


def _fits(present: Certificate, params: CertificateParams) -> bool:
    """Return True if a certificate has the requested issuer, names and key. Users may change its other fields."""
    names = {parse_identifier(params.domain), *parse_san(params.san)}
    has_same_key = not params.csr or (bool(present.csr) and same_key(present.csr, params.csr))
    has_same_issuer = params.issuer in {present.issuer, present.next_issuer}  # it may be moving to another issuer
    return has_same_key and has_same_issuer and set(present.identifiers) == names
