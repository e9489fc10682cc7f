"""The status of each set of DNS credentials: the latest result and the failed zones, which every node shows."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any, Literal, TypeVar

import msgspec

from acme_manager.common.config.model import DnsCredentials
from acme_manager.common.errors import DnsFailed, Unavailable
from acme_manager.common.ports.clock import Clock
from acme_manager.common.ports.cluster import ClusterPort
from acme_manager.common.storage import keys
from acme_manager.domain.limits.sizes import truncate_text
from acme_manager.domain.relations import HISTORY
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.server.dns.challenge import TxtRecord, is_within_zone
from acme_manager.server.services.collections.batch import write_batch
from acme_manager.server.services.collections.collection import Collection
from acme_manager.server.services.collections.declaration import Declaration, Retention, ShareValues, Writes
from acme_manager.server.services.collections.layouts import GrowingShards
from acme_manager.server.services.collections.registry import CollectionRegistry
from acme_manager.server.services.settings import Settings

_TEST_PREFIX = "dns-test/"
_ORDER_PREFIX = "dns-order/"
_FAILURE_PREFIX = "dns-failure/"
DNS_STATUS_PREFIXES = (_TEST_PREFIX, _ORDER_PREFIX, _FAILURE_PREFIX)
UNKNOWN_ZONE = ""
"""The zone of a name outside the listed zones, as with CNAME delegation. Such a failure counts for all zones."""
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


ResultT = TypeVar("ResultT", bound=DnsCredentialsTest)


def _choose_later_result(stored: ResultT, shared: ResultT) -> ResultT:
    return shared if shared.at > stored.at else stored


DNS_TEST_RESULTS = Declaration[DnsCredentialsTest](
    kind=keys.DNS_TEST_RESULTS,
    title="Test results of DNS credentials",
    entry_type=DnsCredentialsTest,
    layout=GrowingShards(),
    sharing=ShareValues(_TEST_PREFIX),
    retention=Retention("Until the credentials are tested again, changed or deleted"),
    references=HISTORY,
    writes=Writes.PERIODIC,
    merge=_choose_later_result,
)
DNS_ORDER_RESULTS = Declaration[DnsCredentialsTest](
    kind=keys.DNS_ORDER_RESULTS,
    title="Order results of DNS credentials",
    entry_type=DnsCredentialsTest,
    layout=GrowingShards(),
    sharing=ShareValues(_ORDER_PREFIX),
    retention=Retention("Until the credentials are used again, changed or deleted"),
    references=HISTORY,
    writes=Writes.PERIODIC,
    merge=_choose_later_result,
)
DNS_ZONE_FAILURES = Declaration[DnsCredentialsStatus](
    kind=keys.DNS_ZONE_FAILURES,
    title="Failed zones of DNS credentials",
    entry_type=DnsCredentialsStatus,
    layout=GrowingShards(),
    sharing=ShareValues(_FAILURE_PREFIX),
    retention=Retention("Until the credentials work in the zone, or are changed or deleted"),
    references=HISTORY,
    writes=Writes.PERIODIC,
    merge=_choose_later_result,
)


class DnsStatusRecords:
    """The results, which every node reads. Only the leader writes.

    A test removes the result of the last order, so no clock decides which result is newer. Providers grant
    permissions per zone, so a failure that blocks renewals lasts until a success in the same zone.
    """

    def __init__(self, collections: CollectionRegistry, ring: ClusterPort, settings: Settings, clock: Clock) -> None:
        self._ring = ring
        self._settings = settings
        self._clock = clock
        self._tests = collections.open(DNS_TEST_RESULTS)
        self._orders = collections.open(DNS_ORDER_RESULTS)
        self._failures = collections.open(DNS_ZONE_FAILURES)  # by NAME/ZONE

    def get_last_test(self, name: str) -> DnsCredentialsTest | None:
        """Return the last test's result, or None if the credentials have not been tested since they were saved."""
        return self._tests.table.get(name)

    def get_status(self, name: str) -> DnsCredentialsStatus | None:
        """Return a failure that blocks renewals, or else the latest result since the credentials were saved, if any."""
        failures = self.get_failures_by_zone(name).values()
        return max(failures, key=lambda failure: failure.at, default=self._get_latest_result(name))

    def get_failures_by_zone(self, name: str) -> dict[str, DnsCredentialsStatus]:
        """Return the failures of a set of credentials that block renewals."""
        credentials = self._settings.config.dns_credentials.get(name)
        if credentials is None:
            return {}
        recorded = {zone: self._failures.table.get(f"{name}/{zone}") for zone in (UNKNOWN_ZONE, *credentials.zones)}
        latest = self._get_latest_result(name)
        if latest is not None and latest.blocks_renewals:  # earlier releases record only the latest result
            recorded[_find_zone(credentials, latest.domain)] = latest
        return {zone: failure for zone, failure in recorded.items() if failure is not None}

    def find_blocking_failures(self) -> dict[str, dict[str, DnsCredentialsStatus]]:
        """Return the failures that block renewals, by the name of the credentials and then by zone."""
        failures = {name: self.get_failures_by_zone(name) for name in self._settings.config.dns_credentials}
        return {name: by_zone for name, by_zone in failures.items() if by_zone}

    def record_test(self, tested: DnsCredentials, domain: str, error: str) -> None:
        """Publish a test's result, unless the credentials have changed during the test."""
        if not self._is_unchanged(tested):
            return
        result = self._build_result(domain, error, blocks_renewals=bool(error))
        with suppress(Unavailable):  # no longer the leader; the caller still gets the result
            self._update_zone(tested, _to_status(result, "test"))
            _put_result(self._tests, tested.name, result)
        _remove_result(self._orders, tested.name)
        if result.ok:
            _remove_result(self._failures, f"{tested.name}/{UNKNOWN_ZONE}")

    def record_renewal_test(
        self, credentials_at_start: Mapping[str, DnsCredentials], results: Iterable[PreflightResult]
    ) -> None:
        """Publish the rejections in a renewal test. That test writes no record, so its success ends no failure."""
        for result in results:
            credentials = credentials_at_start.get(result.failed_credentials)
            if credentials is None:
                continue
            domains_by_zone = {_find_zone(credentials, domain): domain for domain in result.rejected_domains}
            for domain in domains_by_zone.values():
                self.record_test(credentials, domain, result.detail)

    def record_order(
        self, credentials_at_start: Mapping[str, DnsCredentials], record: TxtRecord, error: DnsFailed | None
    ) -> None:
        """Publish the result of an order's record, unless the credentials have changed during the order."""
        credentials = credentials_at_start.get(record.credentials)
        if credentials is None or not self._is_unchanged(credentials):
            return
        if error is not None and (error.cause == "input" or (error.cause == "zone" and not credentials.zones)):
            return  # the requested name is at fault
        is_rejected = error is not None and error.cause == "credentials"
        status = self.get_status(credentials.name)
        if error is not None and not is_rejected and status is not None and status.blocks_renewals:
            return  # another kind of failure does not show that the credentials work again
        result = self._build_result(record.domain or record.name, str(error or ""), blocks_renewals=is_rejected)
        with suppress(Unavailable):
            self._update_zone(credentials, _to_status(result, "order"))
        previous = self._orders.table.get(credentials.name)
        if (
            previous is None
            or (previous.ok, previous.blocks_renewals) != (result.ok, is_rejected)
            or abs(result.at - previous.at) >= _MIN_REPUBLISH_INTERVAL
        ):
            with suppress(Unavailable):
                _put_result(self._orders, credentials.name, result)

    async def forget(self, name: str, unchanged_zones: Container[str] = ()) -> None:
        """Remove the results of changed or deleted credentials, except for the failures in `unchanged_zones`."""
        with suppress(Unavailable):  # the credentials have changed in any case
            async with write_batch() as batch:
                batch.remove(self._tests, name)
                batch.remove(self._orders, name)
                for key in tuple(self._failures.table.keys()):
                    if key.startswith(f"{name}/") and key.removeprefix(f"{name}/") not in unchanged_zones:
                        batch.remove(self._failures, key)

    def _get_latest_result(self, name: str) -> DnsCredentialsStatus | None:
        order = self._orders.table.get(name)
        result = order or self._tests.table.get(name)
        if result is None:
            return None
        return _to_status(result, "order" if order else "test")

    def _update_zone(self, credentials: DnsCredentials, status: DnsCredentialsStatus) -> None:
        """Record or end the failure of a result's zone. Raises Unavailable."""
        key = f"{credentials.name}/{_find_zone(credentials, status.domain)}"
        if status.ok:
            _remove_result(self._failures, key)
        elif status.blocks_renewals:
            previous = self._failures.table.get(key)
            if previous is None or status.source == "test" or abs(status.at - previous.at) >= _MIN_REPUBLISH_INTERVAL:
                _put_result(self._failures, key, status)

    def _is_unchanged(self, credentials: DnsCredentials) -> bool:
        return self._settings.config.dns_credentials.get(credentials.name) == credentials

    def _build_result(self, domain: str, error: str, *, blocks_renewals: bool) -> DnsCredentialsTest:
        return DnsCredentialsTest(
            ok=not error,
            at=self._clock.now(),
            domain=domain,
            error=truncate_text(error, _MAX_ERROR_CHARACTERS),
            blocks_renewals=blocks_renewals,
        )


def _find_zone(credentials: DnsCredentials, domain: str) -> str:
    return max((zone for zone in credentials.zones if is_within_zone(domain, zone)), key=len, default=UNKNOWN_ZONE)


def _to_status(result: DnsCredentialsTest, source: Literal["test", "order"]) -> DnsCredentialsStatus:
    return DnsCredentialsStatus(**msgspec.structs.asdict(result), source=source)


def _put_result(results: Collection[ResultT], key: str, result: ResultT) -> None:
    results.put(key, result)
    results.request_early_flush()


def _remove_result(results: Collection[Any], key: str) -> None:
    if results.table.get(key) is not None:
        with suppress(Unavailable):
            results.remove(key)
            results.request_early_flush()
