"""The results of the latest health check of each issuer. health/issuers.py runs the checks."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import datetime
from functools import partial
from typing import Any

import msgspec
from prometheus_client import CollectorRegistry, Gauge

from acme_manager.domain.orders.causes import PRIVATE_CA, classify_issuance_error
from acme_manager.errors import AcmeDirectoryUnavailable, AcmeManagerError, PrivateCaFault
from acme_manager.ports.clock import Clock


class IssuerHealth(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the last check of one CA. Times are in UTC."""

    error: str = ""  # the problem, as a sentence; empty if the CA is healthy
    cause: str = "ca_unavailable"  # the key of the runbook entry for the error
    directory: bool  # whether the CA's directory could be read
    since: datetime  # when it became healthy or unavailable
    checked_at: datetime
    last_success: datetime | None  # None: never since this process started, or the issuer's configuration changed
    withdrawn: Mapping[str, int] = {}
    """Profiles that the CA no longer offers, with the number of certificates that have them."""
    from_before: int = 0  # number of certificates from the CA that the issuer used before
    new_ca_since: datetime | None = None  # when the issuer began to use the current CA
    own_end: datetime | None = None  # expiry of the CA's own certificate, once that is near or limits new certificates
    chain_defect: str = ""  # why clients reject the certificates that a private CA signs

    @property
    def ok(self) -> bool:
        """Whether the CA answers and our account there is valid."""
        return not self.error

    @property
    def warning(self) -> str:
        """The problems expected at the next renewals although the CA is healthy; empty if none is known."""
        return "; ".join(self._iter_warnings())

    @property
    def warning_key(self) -> str:
        """The key of the runbook entry for the warning."""
        if self.chain_defect:
            return "CA chain"
        return "profile" if self.own_end is None else "CA expiry"

    def _iter_warnings(self) -> Iterator[str]:
        if self.chain_defect:
            yield self.chain_defect
        if self.own_end is not None:
            yield (
                f"the CA's own certificate expires on {self.own_end:%-d %b %Y}, and no certificate that it issues is "
                "valid beyond that date: renew the CA certificate"
            )
        if self.withdrawn:
            names = ", ".join(f"'{name}'" for name in sorted(self.withdrawn))
            count = sum(self.withdrawn.values())
            subject = "1 certificate can't be" if count == 1 else f"{count} certificates can't be"
            yield f"the CA no longer offers the profile {names}: {subject} renewed until you choose another profile"


def _runbook_key_for_error(error: AcmeManagerError | None) -> str:
    """Return the key of the runbook entry for the error of a health check."""
    if isinstance(error, PrivateCaFault):
        return PRIVATE_CA
    if error is not None and classify_issuance_error(error).name == "account":
        return "issuer account"
    return "ca_unavailable"


class IssuerHealthRegistry:
    """The latest health check result of each configured issuer that has been checked."""

    def __init__(self, clock: Clock, registry: CollectorRegistry) -> None:
        self._clock = clock
        self._results: dict[str, IssuerHealth] = {}
        gauge = partial(Gauge, registry=registry)
        help_text = "1 while the issuer's CA is unavailable, or this server's account at the CA can't be used"
        self._error_gauge = gauge("acme_manager_issuer_config_error", help_text, ["issuer"])
        help_text = "Certificates with a profile that the CA no longer offers, so that they can't be renewed"
        self._withdrawn_gauge = gauge("acme_manager_issuer_withdrawn_profile_certificates", help_text, ["issuer"])

    def get(self, issuer: str) -> IssuerHealth | None:
        """Return an issuer's health; None if it has not been checked yet."""
        return self._results.get(issuer)

    def all(self) -> Mapping[str, IssuerHealth]:
        """Return the health of all checked issuers, by name."""
        return dict(sorted(self._results.items()))

    def record_check(self, issuer: str, error: AcmeManagerError | None, **extra_fields: Any) -> IssuerHealth:
        """Record the result of a health check: its error, or None.

        `extra_fields` are fields of IssuerHealth with warnings that apply although the CA is healthy.
        """
        now = self._clock.now()
        previous = self._results.get(issuer)
        ok = error is None
        previous_success = previous.last_success if previous else None
        health = IssuerHealth(
            error="" if error is None else str(error),
            cause=_runbook_key_for_error(error),
            directory=not isinstance(error, AcmeDirectoryUnavailable),
            since=previous.since if previous and previous.ok is ok else now,
            checked_at=now,
            last_success=now if ok else previous_success,
            **extra_fields,
        )
        self.put(issuer, health)
        return health

    def put(self, issuer: str, health: IssuerHealth) -> None:
        """Replace an issuer's health, and update its metrics."""
        self._results[issuer] = health
        self._error_gauge.labels(issuer).set(0 if health.ok else 1)
        self._withdrawn_gauge.labels(issuer).set(sum(health.withdrawn.values()))

    def forget(self, issuer: str) -> None:
        """Forget an issuer that is no longer configured, or whose configuration has changed."""
        if self._results.pop(issuer, None) is not None:
            self._error_gauge.remove(issuer)
            self._withdrawn_gauge.remove(issuer)
