"""An in-memory DnsLookup whose records are in a dict."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import dns.rdata
import trio
from dns.rdataclass import IN
from dns.rdatatype import RdataType
from dns.rdatatype import to_text as type_text
from prometheus_client import CollectorRegistry

from acme_manager.common.config.model import DnsConfig
from acme_manager.common.errors import DnsFailed
from acme_manager.server.dns.challenge import list_name_and_parent_domains
from acme_manager.server.dns.lookup import DnsLookup, PrimaryCnameQuery, ResolvedRecords
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.query import DnsServer
from acme_manager.server.dns.registry import DnsProviderRegistry
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.dns.sources.builtin import BuiltInProviderSource, ProviderFactory


class MemoryLookup(DnsLookup):
    """Resolves names from `records`, which has the form {"name TYPE": values}.

    Lookups fail for names in `failing`, hang for names in `silent`, and fail DNSSEC validation for names in `bogus`.
    """

    def __init__(self, records: Mapping[str, Sequence[str]], zones: Sequence[str] = ()) -> None:
        super().__init__(DnsConfig())
        self.records_of = dict(records)
        self.zones = zones
        self.failing: set[str] = set()
        self.silent: set[str] = set()
        self.bogus: set[str] = set()
        self.asked: list[str] = []

    async def fetch_records(self, name: str, record_type: RdataType) -> ResolvedRecords:
        target = await self.follow(name)
        self.asked.append(f"{target} {type_text(record_type)}")
        texts = self.records_of.get(f"{target} {type_text(record_type)}", ())
        return ResolvedRecords(target, tuple(dns.rdata.from_text(IN, record_type, text) for text in texts))

    async def fetch_records_from_resolvers(self, name: str, record_type: RdataType) -> tuple[dns.rdata.Rdata, ...]:
        return (await self.fetch_records(name, record_type)).data

    async def find_txt_record_targets(
        self, name: str, query_primary: PrimaryCnameQuery | None = None
    ) -> tuple[str, ...]:
        return (await self.follow(name),)

    async def follow(self, name: str) -> str:
        await trio.lowlevel.checkpoint()
        if name in self.silent:
            await trio.sleep_forever()
        if name in self.failing:
            raise DnsFailed(f"{name} can't be looked up")
        alias = self.records_of.get(f"{name} CNAME")
        return await self.follow(alias[0]) if alias else name

    async def check_dnssec_signatures(self, name: str) -> None:
        await trio.lowlevel.checkpoint()
        if name in self.bogus:
            raise DnsFailed("the resolver rejects the DNSSEC signatures", cause="dnssec")

    async def find_authoritative_servers(self, name: str) -> tuple[DnsServer, ...]:
        """Return no servers: the real method would query this machine's resolvers."""
        await trio.lowlevel.checkpoint()
        return ()

    async def find_zone(self, name: str) -> str:
        await trio.lowlevel.checkpoint()
        return next((zone for zone in list_name_and_parent_domains(name) if zone in self.zones), "")


def memory_dns(lookup: DnsLookup, factories: Mapping[str, ProviderFactory] | None = None) -> DnsSolverFactory:
    solvers = DnsSolverFactory(
        DnsConfig(), {}, DnsMetrics(CollectorRegistry()), DnsProviderRegistry([BuiltInProviderSource(factories or {})])
    )
    solvers.lookup = lookup
    return solvers
