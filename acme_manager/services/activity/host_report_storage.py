"""Saves the hosts' last reports to storage, and loads them at the start of a leader's term."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import AsyncExitStack, suppress

import attrs
import structlog
import trio
from msgspec.structs import replace

from acme_manager.domain.hosts.host_report import AgentHostReport, InstalledCertificate
from acme_manager.errors import InvalidRequest, RecordTooLarge, StorageDenied
from acme_manager.services.activity.host_report_record import (
    REPORT_PREFIX,
    HostReport,
    decode_host_report,
    encode_host_report,
)
from acme_manager.services.activity.host_reports import HostReportRegistry
from acme_manager.services.runtime.dependencies import NodeDeps
from acme_manager.storage import keys
from acme_manager.storage.records import RecordStore
from acme_manager.util.coalesced_call import CoalescedCall
from acme_manager.util.concurrency import CooperativeIterator, map_concurrently

_log = structlog.get_logger(__name__)

_MAX_CONCURRENT_WRITES = 8
_STORAGE_REFRESH_INTERVAL_MS = 86400 * 1000


@attrs.define(eq=False, kw_only=True)
class HostReportPersister:
    """Stores the hosts' last reports, so that they survive a restart of all nodes. Runs on the leader.

    Lock-outs, deletions and key renewals depend on which tokens and certificates a host uses. A report that changes
    these, or begins or ends a failed verification, is stored before it is acknowledged. Other changes are stored by
    `sync_to_storage`. If nothing else has changed, the time of the last report is written once a day.
    """

    deps: NodeDeps
    reports: HostReportRegistry
    on_host_removed: Callable[[str, str], None]  # receives the owner and the host name
    _stored: dict[str, HostReport] = attrs.field(factory=dict, init=False)  # by key in the map
    _loaded_term: int | None = attrs.field(default=None, init=False)  # in which `_stored` was read
    _keys_with_new_usage: set[str] = attrs.field(factory=set, init=False)  # of reports that are not stored yet
    _lock: trio.Lock = attrs.field(factory=trio.Lock, init=False)
    _store_new_usage: CoalescedCall[None] = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._store_new_usage = CoalescedCall(self._store_reports_with_new_usage)

    @property
    def _records(self) -> RecordStore[str]:
        return self.deps.make_record_store(
            keys.HOST, lambda record: str(record.get("last")), lambda last: {"last": last}
        )

    async def accept_report(
        self,
        owner: str,
        report: AgentHostReport,
        *,
        can_see: Callable[[InstalledCertificate], bool] | None = None,
        sender: str = "",
    ) -> None:
        """Call `HostReportRegistry.accept_report`, and store the report if the host's tokens or certificates differ.

        Raises InvalidRequest, StorageUnavailable, NotLeader, NoQuorum.
        """
        with suppress(StorageDenied):  # the periodic run raises an alert, and reports still work in memory
            await self.load_reports()  # first, because the report is merged with the host's previous report
        key = f"{owner}/{report.host}"
        previous = self.reports.all_reports().get(key)
        self.reports.accept_report(owner, report, can_see=can_see, sender=sender)
        current = self.reports.all_reports().get(key)
        if current is not previous and _collect_usage(current) != _collect_usage(previous):
            self._keys_with_new_usage.add(key)
        if key in self._keys_with_new_usage:
            with suppress(StorageDenied):
                await self._store_new_usage()

    async def load_reports(self) -> None:
        """Read the stored reports, once in each term. Raises the errors of `sync_to_storage`."""
        if self._loaded_term != self.deps.ring.leader_term():
            async with self._lock:
                await self._load_once_per_term()

    async def reload_after_rollback(self) -> None:
        """Read the reports again if storage went back in time: a removed host is back with its tokens."""
        if await self.deps.ring.storage.is_rolled_back():
            self._loaded_term = None
            with suppress(StorageDenied):  # the periodic run raises an alert
                await self.load_reports()

    async def sync_to_storage(self) -> dict[str, int]:
        """Store changed reports and delete removed ones.

        Raises StorageUnavailable, StorageDenied, NotLeader, NoQuorum.
        """
        async with self._lock:
            await self._load_once_per_term()
            hosts = tuple(self.reports.all_reports().values())
            changed = list[HostReport]()
            async for host in CooperativeIterator(hosts):
                stored = self._stored.get(host.key)
                if _needs_storing(host, stored):
                    changed.append(host)
                elif stored is not None and stored.report is not host.report:
                    self._stored[host.key] = replace(host, at=stored.at)  # so that the next comparison is quick
            current = self.reports.all_reports()
            removed = [host for key, host in self._stored.items() if key not in current]
            await map_concurrently(self._store_report, changed, max_concurrency=_MAX_CONCURRENT_WRITES)
            await map_concurrently(self._delete_stored_report, removed, max_concurrency=_MAX_CONCURRENT_WRITES)
        return {"hosts": len(hosts), "changed": len(changed) + len(removed)}

    async def remove_hosts(self, hosts: Collection[HostReport]) -> None:
        """Remove hosts until they report again. Raises the errors of `sync_to_storage`."""
        async with self._lock:
            await map_concurrently(self._remove_host, hosts, max_concurrency=_MAX_CONCURRENT_WRITES)

    async def _remove_host(self, host: HostReport) -> None:
        """Remove a host. The access change log tells a new leader about the removal if its gossip is lost."""
        async with AsyncExitStack() as stack:
            with suppress(InvalidRequest):  # a host with such a name is not in storage
                path = self._build_path(host.key)
                await stack.enter_async_context(self.deps.access_changes.record_change(REPORT_PREFIX + host.key, path))
            await self._delete_stored_report(host)
            self.reports.remove_host(host.key)
        self.on_host_removed(host.owner, host.report.host)

    async def repeat_logged_removal(self, key: str) -> None:
        """As a new leader, remove a host whose removal was logged, unless the host has reported again."""
        if not (await self.deps.storage.get(self._build_path(key))).value:
            self.reports.remove_host(key)

    def _build_path(self, key: str) -> str:
        owner, _, host = key.partition("/")
        return keys.HOST.build_path(self.deps.certificate_prefix, owner, host)

    async def _store_reports_with_new_usage(self) -> None:
        async with self._lock:
            hosts = list(filter(None, map(self.reports.all_reports().get, self._keys_with_new_usage)))
            await map_concurrently(self._store_report, hosts, max_concurrency=_MAX_CONCURRENT_WRITES)

    async def _load_once_per_term(self) -> None:
        term = self.deps.ring.leader_term()
        if self._loaded_term != term:  # other leaders may have changed storage
            self._stored = await self._load_and_publish_stored_reports()
            self._loaded_term = term

    async def _load_and_publish_stored_reports(self) -> dict[str, HostReport]:
        """Read all reports, and share those that this node has not received."""
        reports = dict[str, HostReport]()
        async for path, encoded in CooperativeIterator((await self._records.read_all()).items()):
            try:
                host = decode_host_report(
                    path.removeprefix(f"{keys.HOST.build_path(self.deps.certificate_prefix)}/"), encoded
                )
                reports[host.key] = host
            except ValueError as error:
                _log.warning(
                    "ignoring a stored host report that can't be decoded; the agent's next report replaces it. No "
                    "action is needed",
                    key=path,
                    error=str(error),
                )
        async for key, host in CooperativeIterator(reports.items()):
            shared = self.reports.all_reports().get(key)
            if shared is None or shared.at < host.at:
                self.reports.publish_report(host)
        return reports

    async def _store_report(self, host: HostReport) -> None:
        try:
            await self._records.put(encode_host_report(host).decode(), host.owner, host.report.host)
        except (InvalidRequest, RecordTooLarge) as error:
            _log.warning(
                "host report can't be saved to storage, so it is kept in memory only. Fix the cause shown in the "
                "error field",
                owner=host.owner,
                host=host.report.host,
                error=str(error),
            )
        self._stored[host.key] = host
        if _collect_usage(self.reports.all_reports().get(host.key, host)) == _collect_usage(host):
            self._keys_with_new_usage.discard(host.key)

    async def _delete_stored_report(self, host: HostReport) -> None:
        with suppress(InvalidRequest):  # such a host is not in storage
            await self._records.delete_record(host.owner, host.report.host)
        self._stored.pop(host.key, None)
        self._keys_with_new_usage.discard(host.key)


def _collect_usage(host: HostReport | None) -> tuple[tuple[str, ...], dict[str, tuple[bool, bool]]] | None:
    """Return the IDs of a host's tokens, and for each certificate whether its key is kept and its probe has failed."""
    if host is None:
        return None
    usage = {}
    for installed in host.report.certificates:
        has_failed = installed.served is not None and not installed.served.ok
        usage[installed.build_certificate_key(host.owner)] = installed.keep_key, has_failed
    return host.senders, usage


def _needs_storing(host: HostReport, stored: HostReport | None) -> bool:
    if stored is None or abs(host.at - stored.at) >= _STORAGE_REFRESH_INTERVAL_MS or host.senders != stored.senders:
        return True
    if (host.keeps_stream, host.disconnected_at) != (stored.keeps_stream, stored.disconnected_at):
        return True
    return host.report is not stored.report and host.report.comparison_key != stored.report.comparison_key
