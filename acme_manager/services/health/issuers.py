"""The issuer health checker: is each CA available, and is our account there valid?

It also warns of what the CA is going to refuse: a profile that it has withdrawn is noticed long before the renewals.
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from datetime import datetime
from typing import Any

import structlog
import trio
from msgspec.structs import replace

from acme_manager.domain.keys import cut_short
from acme_manager.domain.times import from_milliseconds, milliseconds
from acme_manager.errors import AcmeManagerError, DirectoryUnavailable, StorageUnavailable
from acme_manager.ports.issuance import Issuer
from acme_manager.services.certificate_store.store import CertificateStore
from acme_manager.services.issuers.health import IssuerFindings
from acme_manager.services.issuers.issuers import Issuers
from acme_manager.util.concurrency import Bell, ending_after

_log = structlog.get_logger(__name__)

_PATIENCE = 60.0  # seconds for one CA


class IssuerHealth:
    """The checks of all CAs, on every node. An unavailable CA delays neither the other checks nor any other work."""

    def __init__(self, issuers: Issuers, findings: IssuerFindings, store: CertificateStore, changed: Bell) -> None:
        self._issuers, self._findings, self._store, self._state = issuers, findings, store, store.state
        self._changed, self.asking = changed, False  # what rings for another check; whether one is under way
        self.unfinished = False  # whether a check needed our account there, and storage was unavailable
        self._counted = store.state.certificates.changes  # when they were last counted

    async def check_all(self) -> None:
        """Check all CAs in parallel, until one has changed: the next run is not to wait for those that are away."""
        self.unfinished, self.asking = False, True
        try:
            with trio.CancelScope() as self._changed.interrupts:
                async with trio.open_nursery() as nursery:
                    for name in self._issuers.names():
                        nursery.start_soon(self._check, name, self._issuers.get(name))
        finally:
            self.asking = False

    async def recount(self) -> None:
        """Count the certificates again that findings warn of, if any has changed. That asks no CA."""
        changed, self._counted = self._state.certificates.changes != self._counted, self._state.certificates.changes
        for name, before in self._findings.all().items() if changed else ():
            if not (before.withdrawn or before.from_before or before.own_end):
                continue
            used, from_before, own_end = await self._look_through(name, before.new_ca_since)
            withdrawn = {profile: used[profile] for profile in before.withdrawn if used[profile]}
            now = replace(before, withdrawn=withdrawn, from_before=from_before, own_end=own_end)
            if self._findings.get(name) is before:  # else it was checked meanwhile
                self._findings.put(name, now)

    async def _check(self, name: str, issuer: Issuer) -> None:
        error: AcmeManagerError | None = None
        needs = dict[str, Any]()
        try:
            with ending_after(
                _PATIENCE,
                DirectoryUnavailable(
                    f"the CA did not respond within {_PATIENCE:g} s: check that this server can reach the CA"
                ),
            ) as scope:
                await issuer.check(scope.deadline)
                facts = await issuer.facts(scope.deadline)
                since = from_milliseconds(facts.new_ca_since) if facts.new_ca_since else None
                used, from_before, own_end = await self._look_through(name, since)
                # A CA that lists no profiles at all may accept them nevertheless.
                withdrawn = {one: used[one] for one in used if facts.profiles and one not in facts.profiles}
                needs = {"from_before": from_before, "new_ca_since": since, "own_end": own_end, "withdrawn": withdrawn}
        except StorageUnavailable:
            self.unfinished = True  # which says nothing about the CA
            return
        except AcmeManagerError as found:
            error = found
        if self._issuers.has(name, issuer):  # else it was replaced meanwhile: the result is not about its successor
            before = self._findings.get(name)
            known, warned = (before.error, before.warning) if before else ("", "")
            now = self._findings.note(name, error, **needs)
            if now.error not in {"", known}:
                _log.warning(
                    "issuer unavailable: its certificates can't be issued or renewed. Fix the cause shown in the "
                    "error field; the Issuers page shows the issuer's status",
                    issuer=name,
                    error=now.error,
                    told=now.cause,
                )
            if known and now.ok:
                _log.info("issuer healthy again", issuer=name)
            if now.warning not in {"", warned}:
                _log.warning(
                    "renewals with this issuer will fail; fix the cause given in 'reason'",
                    issuer=name,
                    reason=now.warning,
                    told=now.warning_key,
                )

    async def _look_through(self, name: str, since: datetime | None) -> tuple[Counter[str], int, datetime | None]:
        """Look through an issuer's certificates; `since` is when it began to use this CA, if there was another before.

        Return the profiles that they have, with their numbers; how many are from the CA before; and when the CA's own
        certificate expires, if that has cut the newest certificate from it short.
        """
        profiles, from_before, newest = Counter[str](), 0, None
        began = 0 if since is None else milliseconds(since)
        async for one in self._state.certificates.each():
            if one.issuer == one.next_issuer == name and one.profile:
                profiles[one.profile] += 1
            if one.actual_issuer == name:
                from_before += one.issued_at < began
                if newest is None or one.issued_at > newest.issued_at:
                    newest = one
        if newest is not None and newest.issued_at >= began:
            with suppress(AcmeManagerError, ValueError):
                stored = await self._store.read(newest.id)
                return profiles, from_before, cut_short(stored.cert + stored.ca_issuer)
        return profiles, from_before, None
