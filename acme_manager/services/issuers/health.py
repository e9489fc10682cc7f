"""The issuer health checker: is each CA available, and is our account there valid?

It also warns of what the CA is going to refuse: a profile that it has withdrawn is noticed long before the renewals.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any

import msgspec
import structlog
import trio
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, Gauge

from acme_manager.domain.causes import PRIVATE_CA, classify
from acme_manager.domain.keys import cut_short
from acme_manager.domain.times import from_milliseconds, milliseconds
from acme_manager.errors import AcmeManagerError, DirectoryUnavailable, PrivateCaFault, StorageUnavailable
from acme_manager.ports.clock import Clock
from acme_manager.ports.issuance import Issuer
from acme_manager.services.certificates.store import CertificateStore
from acme_manager.services.issuers.issuers import Issuers
from acme_manager.util.concurrency import Bell, ending_after


class IssuerFinding(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the last check of one CA. Times are in UTC."""

    error: str = ""  # what is wrong, in a sentence; empty if nothing is
    cause: str = "ca_unavailable"  # the row of the runbook that fits the error
    directory: bool  # whether the CA's directory could be read
    since: datetime  # when it became healthy or unavailable
    checked_at: datetime
    last_success: datetime | None  # None: never since this process started, or the issuer's configuration changed
    withdrawn: Mapping[str, int] = {}
    """Profiles that the CA no longer offers, with the number of certificates that have them."""
    from_before: int = 0  # certificates from the CA that the issuer used before
    new_ca_since: datetime | None = None  # when it began to use this one
    own_end: datetime | None = None  # when the CA's own certificate expires, if nothing lasts longer any more

    @property
    def ok(self) -> bool:
        """Whether the CA answers and our account there is valid."""
        return not self.error

    @property
    def warning(self) -> str:
        """What will go wrong with the next renewals, although the CA is healthy; empty if nothing is known to."""
        return "; ".join(self._warnings())

    @property
    def warning_key(self) -> str:
        """The key of the runbook entry for the warning."""
        return "profile" if self.own_end is None else "CA expiry"

    def _warnings(self) -> Iterator[str]:
        if self.own_end is not None:
            yield (
                f"the CA's own certificate expires on {self.own_end:%-d %b %Y}, and no certificate that it issues is "
                "valid beyond that date: renew the CA certificate"
            )
        if self.withdrawn:
            names, number = ", ".join(f"'{name}'" for name in sorted(self.withdrawn)), sum(self.withdrawn.values())
            whose = "1 certificate can't be" if number == 1 else f"{number} certificates can't be"
            yield f"the CA no longer offers the profile {names}: {whose} renewed until you choose another profile"


def _runbook_key(error: AcmeManagerError | None) -> str:
    """Return the key of the runbook entry for the error of a health check."""
    if isinstance(error, PrivateCaFault):
        return PRIVATE_CA
    if error is not None and classify(error).name == "account":
        return "issuer account"
    return "ca_unavailable"


class IssuerFindings:
    """One finding per configured issuer that has been checked."""

    def __init__(self, clock: Clock, registry: CollectorRegistry) -> None:
        self._clock = clock
        self._findings: dict[str, IssuerFinding] = {}
        gauge, told = (
            partial(Gauge, registry=registry),
            "1 while the issuer's CA is unavailable, or this server's account at the CA can't be used",
        )
        self._gauge = gauge("acme_manager_issuer_config_error", told, ["issuer"])
        told = "Certificates with a profile that the CA no longer offers, so that they can't be renewed"
        self._withdrawn = gauge("acme_manager_issuer_withdrawn_profile_certificates", told, ["issuer"])

    def get(self, issuer: str) -> IssuerFinding | None:
        """Return an issuer's finding; None if it has not been checked yet."""
        return self._findings.get(issuer)

    def all(self) -> Mapping[str, IssuerFinding]:
        """Return all findings, by issuer name."""
        return dict(sorted(self._findings.items()))

    def note(self, issuer: str, error: AcmeManagerError | None, **needs: Any) -> IssuerFinding:
        """Record the result of a check: the error, or None, and what certificates need although the CA is healthy.

        `needs` are fields of IssuerFinding.
        """
        at, before, ok = self._clock.now(), self._findings.get(issuer), error is None
        finding = IssuerFinding(
            error="" if error is None else str(error),
            cause=_runbook_key(error),
            directory=not isinstance(error, DirectoryUnavailable),
            since=before.since if before and before.ok is ok else at,
            checked_at=at,
            last_success=at if ok else before.last_success if before else None,
            **needs,
        )
        self.put(issuer, finding)
        return finding

    def put(self, issuer: str, finding: IssuerFinding) -> None:
        """Replace a finding."""
        self._findings[issuer] = finding
        self._gauge.labels(issuer).set(0 if finding.ok else 1)
        self._withdrawn.labels(issuer).set(sum(finding.withdrawn.values()))

    def forget(self, issuer: str) -> None:
        """Forget an issuer that is no longer configured, or whose configuration has changed."""
        if self._findings.pop(issuer, None) is not None:
            self._gauge.remove(issuer)
            self._withdrawn.remove(issuer)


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
