"""The results of the latest health check of each issuer. health/issuers.py runs the checks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import datetime
from functools import partial
from typing import Any

import msgspec
from prometheus_client import CollectorRegistry, Gauge

from acme_manager.domain.causes import PRIVATE_CA, classify
from acme_manager.errors import AcmeManagerError, DirectoryUnavailable, PrivateCaFault
from acme_manager.ports.clock import Clock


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
            names = ", ".join(f"'{name}'" for name in sorted(self.withdrawn))
            number = sum(self.withdrawn.values())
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
        gauge = partial(Gauge, registry=registry)
        told = "1 while the issuer's CA is unavailable, or this server's account at the CA can't be used"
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
        at = self._clock.now()
        before = self._findings.get(issuer)
        ok = error is None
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
