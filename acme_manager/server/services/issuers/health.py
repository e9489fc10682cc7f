"""The status of each issuer. The package node_checks runs the checks and shares the results."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from functools import partial
from typing import Any

import msgspec
from msgspec.structs import replace
from prometheus_client import CollectorRegistry, Gauge

from acme_manager.common.errors import AcmeDirectoryUnavailable, AcmeManagerError, PrivateCaFault
from acme_manager.common.ports.clock import Clock
from acme_manager.common.util.concurrency import WakeupEvent
from acme_manager.domain.alerts.explanation import ISSUER_ALERT_CAUSES
from acme_manager.domain.orders.causes import PRIVATE_CA, classify_issuance_error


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
    default_profile_error: str = ""  # why the issuer's default profile can't be used, and what to do
    order_failed_at: datetime | None = None  # since when orders fail because of the CA, although its check passes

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
        elif self.default_profile_error:
            yield self.default_profile_error


def _runbook_key_for_error(error: AcmeManagerError | None) -> str:
    """Return the key of the runbook entry for the error of a health check."""
    if isinstance(error, PrivateCaFault):
        return PRIVATE_CA
    if error is not None and classify_issuance_error(error).name == "account":
        return "issuer account"
    return "ca_unavailable"


class IssuerHealthRegistry:
    """The status of each configured issuer that has been checked.

    The leader places all orders, so its results are the status on every node. A node's own results are for its metrics
    and `/ready`, and apply while the node has no result from a leader.
    """

    def __init__(self, clock: Clock, registry: CollectorRegistry) -> None:
        self._clock = clock
        self._results: dict[str, IssuerHealth] = {}
        self.get_leader_results: Callable[[], Mapping[str, IssuerHealth]] = dict
        self.on_own_result_changed: Callable[[], None] = lambda: None
        self._requested_checks = set[str]()
        self._check_requested = WakeupEvent()
        gauge = partial(Gauge, registry=registry)
        help_text = "1 while the issuer's CA is unavailable, or this server's account at the CA can't be used"
        self._error_gauge = gauge("acme_manager_issuer_config_error", help_text, ["issuer"])
        help_text = "Certificates with a profile that the CA no longer offers, so that they can't be renewed"
        self._withdrawn_gauge = gauge("acme_manager_issuer_withdrawn_profile_certificates", help_text, ["issuer"])

    def get(self, issuer: str) -> IssuerHealth | None:
        """Return an issuer's health; None if it has not been checked yet."""
        return self.get_leader_results().get(issuer) or self._results.get(issuer)

    def all(self) -> Mapping[str, IssuerHealth]:
        """Return the health of all checked issuers, by name."""
        return dict(sorted({**self._results, **self.get_leader_results()}.items()))

    def own_results(self) -> Mapping[str, IssuerHealth]:
        """Return the results of this node's checks, by name."""
        return dict(sorted(self._results.items()))

    def request_check(self, issuer: str) -> None:
        """Have an issuer checked now, because other evidence contradicts this node's result."""
        self._requested_checks.add(issuer)
        self._check_requested.notify()

    async def wait_for_requested_checks(self) -> set[str]:
        """Wait until checks are requested, and return the names of the issuers."""
        await self._check_requested.wait()
        requested = self._requested_checks
        self._requested_checks = set()
        return requested

    def record_order(self, issuer: str, error: AcmeManagerError | None) -> None:
        """Record the outcome of an order. Errors that are not the CA's fault are ignored.

        A single order doesn't show that a CA is down, and its error can name an owner's domains. So a check decides.
        """
        health = self._results.get(issuer)
        if health is None:
            return
        if error is None:
            self.clear_order_failure(issuer)
            if not health.ok:
                self.request_check(issuer)
        elif health.ok and classify_issuance_error(error).name in ISSUER_ALERT_CAUSES:
            self.put(issuer, replace(health, order_failed_at=health.order_failed_at or self._clock.now()))
            self.request_check(issuer)

    def clear_order_failure(self, issuer: str) -> None:
        """Forget that an order has failed, because a later order or test is newer evidence."""
        health = self._results.get(issuer)
        if health is not None and health.order_failed_at is not None:
            self.put(issuer, replace(health, order_failed_at=None))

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
            order_failed_at=previous.order_failed_at if previous and ok else None,
            **extra_fields,
        )
        self.put(issuer, health)
        return health

    def put(self, issuer: str, health: IssuerHealth) -> None:
        """Replace an issuer's health, and update its metrics."""
        self._results[issuer] = health
        self._error_gauge.labels(issuer).set(0 if health.ok else 1)
        self._withdrawn_gauge.labels(issuer).set(sum(health.withdrawn.values()))
        self.on_own_result_changed()

    def forget(self, issuer: str) -> None:
        """Forget an issuer that is no longer configured, or whose configuration has changed."""
        if self._results.pop(issuer, None) is not None:
            self._error_gauge.remove(issuer)
            self._withdrawn_gauge.remove(issuer)
            self.on_own_result_changed()
