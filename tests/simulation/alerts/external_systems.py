"""The systems around an installation, in which faults are injected: CAs, DNS, storage, the clock and receivers."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import datetime, timedelta
from email.utils import format_datetime
from unittest import mock

import attrs
import httpx
import trio

from acme_manager.common.errors import DnsFailed
from acme_manager.domain.notifications.messages import Notification
from acme_manager.server.dns.challenge import TxtQueryResult
from acme_manager.server.dns.propagation import PropagationTiming
from acme_manager.server.dns.sources.builtin import BuiltInProviderSource
from tests.fakes.ca import MemoryCa
from tests.fakes.zones import ServedLookup
from tests.simulation.full_stack.cluster import Cluster, get_virtual_date
from tests.simulation.full_stack.network import Exchange

DNS_ZONES = ("example.com", "example.org")


class Ca(MemoryCa):
    """A CA whose steps fail with the errors that `failures` creates."""

    def __init__(self) -> None:
        super().__init__(self._run_step)
        self.now = get_virtual_date
        self.failures: dict[str, Callable[[], Exception]] = {}

    async def _run_step(self, step: str) -> None:
        await trio.sleep(0.05)
        if step in self.failures:
            raise self.failures[step]()


@attrs.define
class NameServer:
    """The name server of `DNS_ZONES`."""

    secret: str = "b2xk"
    zones: tuple[str, ...] = DNS_ZONES
    accepts_updates: bool = True
    stale_zones: tuple[str, ...] = ()  # their secondary servers get no updates
    records: set[tuple[str, str]] = attrs.field(factory=set)

    async def query(self, name, _server, values, *, recurse) -> TxtQueryResult:
        await trio.lowlevel.checkpoint()
        is_written = all((name, value) in self.records for value in values)
        is_visible = is_written and not name.rstrip(".").endswith(self.stale_zones)
        return TxtQueryResult(is_visible, "has the record" if is_visible else "has no such record")


@attrs.frozen
class _DnsProvider:
    server: NameServer
    secret: str
    timing = PropagationTiming(timeout=2.0, interval=1.0)

    async def put_txt(self, name: str, value: str) -> None:
        await self._authorize_update(name)
        self.server.records.add((name, value))

    async def remove_txt(self, name: str, value: str) -> None:
        await self._authorize_update(name)
        self.server.records.discard((name, value))

    async def _authorize_update(self, name: str) -> None:
        await trio.sleep(0.05)
        if not self.server.accepts_updates:
            raise DnsFailed("the name server does not respond", cause="unavailable")
        if self.secret != self.server.secret:
            raise DnsFailed(f"the name server rejects the TSIG key for {name}", cause="credentials")
        if not name.rstrip(".").endswith(self.server.zones):
            raise DnsFailed(f"the name server is not authoritative for {name}", cause="zone")


class Outside:
    """Everything that the nodes depend on. `inboxes` has the delivered notifications of each receiver."""

    def __init__(self, cluster: Cluster) -> None:
        self.cas = defaultdict[str, Ca](Ca)
        self.name_server = NameServer()
        self.resolver = ServedLookup(dict.fromkeys((*DNS_ZONES, "example.net", "example.edu"), ""))
        self.storage_error: tuple[int, str] | None = None
        self.clock_error = timedelta()
        self.inboxes = defaultdict[str, list[Notification]](list)
        self._vault = cluster.vault
        self._serve_healthy_storage = cluster.vault.handle

    @contextmanager
    def connect(self) -> Iterator[None]:
        """Connect the nodes that start in the block to these systems."""
        source = BuiltInProviderSource({"rfc2136": self._create_dns_provider})
        replacements = {
            "acme_manager.server.app.create_provider_sources": lambda *_: [source],
            "acme_manager.server.app.open_acme_issuer": lambda config, *_: nullcontext(self.cas[config.name]),
            "acme_manager.server.dns.propagation.DnsPropagationChecker.query_txt_values": self.name_server.query,
            "acme_manager.server.dns.solver_factory.DnsLookup": lambda _config: self.resolver,
            "acme_manager.server.services.monitoring.notifications.notifier.send_webhook": self._receive_notification,
            "acme_manager.common.util.clock.SystemClock.now": self._read_clock,
        }
        with ExitStack() as stack:
            for target, replacement in replacements.items():
                stack.enter_context(mock.patch(target, replacement))
            stack.enter_context(mock.patch.object(self._vault, "handle", self._serve_storage))
            yield

    def _create_dns_provider(self, _name, environ, _lookup) -> _DnsProvider:
        return _DnsProvider(self.name_server, environ["RFC2136_TSIG_SECRET"])

    def _read_clock(self) -> datetime:
        return get_virtual_date() + self.clock_error

    async def _receive_notification(self, url: str, _secret: str, notification: Notification, *_: object) -> None:
        await trio.lowlevel.checkpoint()
        self.inboxes[url.rpartition("/")[2]].append(notification)

    async def _serve_storage(self, exchange: Exchange) -> None:
        if self.storage_error is None:
            await self._serve_healthy_storage(exchange)
        else:
            status, message = self.storage_error
            exchange.response = httpx.Response(status, json={"errors": [message]})
        exchange.response.headers["Date"] = format_datetime(get_virtual_date(), usegmt=True)
