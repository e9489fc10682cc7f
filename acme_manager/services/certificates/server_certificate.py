"""A certificate for this server itself: the leader orders it, it is renewed like all others, and every node uses it."""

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
_PAUSES = Pauses(2.0, 300.0, growth=5.0)  # after an order that no CA has refused
_LEFT = 1.0  # seconds: there is no certificate yet, so it is tried as often as `backoff` finds right
_RETRY = 5.0  # seconds after storage did not answer


@attrs.define(kw_only=True, eq=False, repr=False)
class OwnCertificate:
    """One of them. `wanted` is what is requested, which always has a name; None: nothing at the moment.

    It has an issuer only if somebody has chosen that.
    """

    purpose: str  # whose certificate it is, for the log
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
        """Look again now at what is wanted."""
        self._news.ring()
        self._wishes.ring()

    async def follow(self) -> None:
        """Load the certificate whenever it has changed. Never returns."""
        used, told = (
            "",
            Told(
                _log,
                "the server's own TLS certificate could not be loaded; loading will be retried. If this repeats, fix "
                "the cause given in the error field",
            ),
        )
        await self.state.loaded.wait()
        with self.state.certificates.watched_by(lambda key: self._news.ring() if key.startswith(_OWN) else None):
            while True:
                present = self._present()
                if present is None or present.fingerprint == used:
                    await self._news.wait()
                    continue
                try:
                    stored = await self.certificates.get(present.id)
                    await self.use(stored)
                    used = stored.certificate.fingerprint
                    told.over()
                    _log.info(
                        "the server's own TLS certificate was loaded",
                        purpose=self.purpose,
                        serial=stored.certificate.serial,
                        expires=stored.certificate.expires,
                    )
                except (AcmeManagerError, OSError, ValueError) as error:
                    told.say(error, purpose=self.purpose)
                if present.fingerprint != used:  # or storage is behind the nodes
                    await trio.sleep(_RETRY)

    async def order(self) -> None:
        """As the leader, order the certificate if there is none, or another one if it has to be different.

        Never returns: renewals are like all others.
        """
        pauses, failures = iter(_PAUSES), 0
        try:
            while True:
                try:
                    await self._order()
                except AcmeManagerError as error:
                    pause = next(pauses)
                    if isinstance(error, IssuanceFailed) and error.problem:  # CAs count what they have refused
                        failures += 1
                        pause = backoff(failures, _LEFT, error.retry_after, OWNER)
                    self._trouble.say(error, purpose=self.purpose, retry_in=pause)
                else:
                    self._trouble.over()
                    pauses, failures, pause = iter(_PAUSES), 0, _PAUSES.most  # somebody may delete it
                with trio.move_on_after(pause):
                    await self._wishes.wait()
        finally:
            self._trouble.reason = ""  # the next leader finds out for itself

    async def look(self) -> Findings:
        """Return a part of `/ready`, which is there only if the certificate can't be ordered."""
        params = self.wanted()
        if not self._trouble.reason or params is None:
            return {}
        return {f"certificate {params.domain}": self._trouble.reason}

    async def _order(self) -> None:
        params, present = self.wanted(), self._present()
        if params is None:
            return
        params = attrs.evolve(params, issuer=params.issuer or self.settings.issuer_for(present))
        if present is None:
            await self.certificates.request(SERVER, params)
        elif not _fits(present, params):
            kept = {name: getattr(present, name) for name in (*EDITED, "profile", "key_type")}
            await self.certificates.update(SERVER, attrs.evolve(params, **kept))

    def _present(self) -> Certificate | None:
        params = self.wanted()
        return self.state.certificates.get(CertificateId(OWNER, name=params.name).key) if params else None


def _fits(present: Certificate, params: CertificateParams) -> bool:
    """Return whether a certificate is from that CA, and for these names and this key. People may change the rest."""
    names = {parse_identifier(params.domain), *parse_san(params.san)}
    same = not params.csr or (bool(present.csr) and same_key(present.csr, params.csr))
    from_there = params.issuer in {present.issuer, present.next_issuer}  # it may have been moved
    return same and from_there and set(present.identifiers) == names
