"""The status of each set of DNS credentials: the result of the latest test or order, which every node shows."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Literal

import msgspec

from acme_manager.config.model import DnsCredentials
from acme_manager.dns.challenge import TxtRecord
from acme_manager.domain.cluster import formats
from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.errors import DnsFailed, Unavailable
from acme_manager.ports.clock import Clock
from acme_manager.ports.cluster import ClusterPort
from acme_manager.services.settings import Settings
from acme_manager.services.state.tables import SharedMapRecords

DNS_TEST_PREFIX = "dns-test/"
DNS_ORDER_PREFIX = "dns-order/"
_MAX_ERROR_CHARACTERS = 500
_MIN_REPUBLISH_INTERVAL = timedelta(minutes=1)  # for orders with the same outcome, since every write reaches all nodes


class DnsCredentialsTest(msgspec.Struct, frozen=True, kw_only=True):
    """The result of writing a TXT record for `domain`.

    `blocks_renewals` is true after a failed test, or if the provider has rejected the credentials in an order.
    """

    ok: bool
    at: datetime
    domain: str
    error: str
    blocks_renewals: bool = False


class DnsCredentialsStatus(DnsCredentialsTest, frozen=True, kw_only=True):
    """The result of the latest test or order that wrote a TXT record for `domain`."""

    source: Literal["test", "order"]


class DnsStatusRecords:
    """The results in the shared map. Only the leader writes.

    A test removes the result of the last order, so no clock decides which result is newer.
    """

    def __init__(self, ring: ClusterPort, settings: Settings, clock: Clock) -> None:
        self._ring = ring
        self._settings = settings
        self._clock = clock
        self._tests = SharedMapRecords(ring, DNS_TEST_PREFIX, DnsCredentialsTest)
        self._orders = SharedMapRecords(ring, DNS_ORDER_PREFIX, DnsCredentialsTest)

    def get_last_test(self, name: str) -> DnsCredentialsTest | None:
        """Return the last test's result, or None if the credentials have not been tested since they were saved."""
        return self._tests.get(name)

    def get_status(self, name: str) -> DnsCredentialsStatus | None:
        """Return the latest result, or None if the credentials have not been used since they were saved."""
        order = self._orders.get(name)
        result = order or self._tests.get(name)
        if result is None:
            return None
        return DnsCredentialsStatus(**msgspec.structs.asdict(result), source="order" if order else "test")

    def find_blocking_failures(self) -> dict[str, DnsCredentialsStatus]:
        """Return the status of each set of credentials whose latest result blocks renewals, by name."""
        statuses = {name: self.get_status(name) for name in self._settings.config.dns_credentials}
        return {name: status for name, status in statuses.items() if status is not None and status.blocks_renewals}

    def record_test(self, tested: DnsCredentials, domain: str, error: str) -> None:
        """Publish a test's result, unless the credentials have changed during the test."""
        if self._can_publish(tested, formats.STORED_ISSUERS):
            with suppress(Unavailable):  # no longer the leader; the caller still gets the result
                self._tests.put(tested.name, self._build_result(domain, error, blocks_renewals=bool(error)))
            _remove_result(self._orders, tested.name)

    def record_order(
        self, credentials_at_start: Mapping[str, DnsCredentials], record: TxtRecord, error: DnsFailed | None
    ) -> None:
        """Publish the result of an order's record, unless the credentials have changed during the order."""
        credentials = credentials_at_start.get(record.credentials)
        if credentials is None or not self._can_publish(credentials, formats.SHARED_STATUS):
            return
        if error is not None and (error.cause == "input" or (error.cause == "zone" and not credentials.zones)):
            return  # the requested name is at fault
        is_rejected = error is not None and error.cause == "credentials"
        status = self.get_status(credentials.name)
        if error is not None and not is_rejected and status is not None and status.blocks_renewals:
            return  # another kind of failure does not show that the credentials work again
        result = self._build_result(record.domain or record.name, str(error or ""), blocks_renewals=is_rejected)
        previous = self._orders.get(credentials.name)
        if (
            previous is None
            or (previous.ok, previous.blocks_renewals) != (result.ok, is_rejected)
            or abs(result.at - previous.at) >= _MIN_REPUBLISH_INTERVAL
        ):
            with suppress(Unavailable):
                self._orders.put(credentials.name, result)

    def forget(self, name: str) -> None:
        """Remove the results of changed or deleted credentials."""
        _remove_result(self._tests, name)
        _remove_result(self._orders, name)

    def _can_publish(self, credentials: DnsCredentials, required_format: int) -> bool:
        is_current = self._settings.config.dns_credentials.get(credentials.name) == credentials
        return is_current and self._ring.get_data_format() >= required_format

    def _build_result(self, domain: str, error: str, *, blocks_renewals: bool) -> DnsCredentialsTest:
        return DnsCredentialsTest(
            ok=not error,
            at=self._clock.now(),
            domain=domain,
            error=truncate_text(error, _MAX_ERROR_CHARACTERS),
            blocks_renewals=blocks_renewals,
        )


def drop_successful_results(entries: Mapping[str, str]) -> dict[str, str]:
    """Return persisted entries without the results of credentials that worked. A restored secret may be outdated."""
    remaining = dict(entries)
    names = {key.partition("/")[2] for key in entries if key.startswith((DNS_TEST_PREFIX, DNS_ORDER_PREFIX))}
    for name in names:
        latest = entries.get(DNS_ORDER_PREFIX + name) or entries.get(DNS_TEST_PREFIX + name, "")
        with suppress(msgspec.DecodeError):  # an unreadable result must not stop a restore
            if msgspec.json.decode(latest, type=DnsCredentialsTest).ok:
                remaining.pop(DNS_ORDER_PREFIX + name, None)
                remaining.pop(DNS_TEST_PREFIX + name, None)
    return remaining


def _remove_result(results: SharedMapRecords[DnsCredentialsTest], name: str) -> None:
    if results.get(name) is not None:
        with suppress(Unavailable):
            results.remove(name)
