"""A zone that stored DNS credentials change, and that a name server shows."""

from __future__ import annotations

import attrs
import trio

from acme_manager.common.config.stored_dns_credentials import DnsCredentialsParams
from acme_manager.server.dns.challenge import TxtQueryResult
from acme_manager.server.dns.propagation import DnsPropagationChecker
from acme_manager.server.dns.registry import DnsProviderRegistry
from acme_manager.server.dns.sources.builtin import BuiltInProviderSource
from tests.fakes.zones import ServedLookup
from tests.unit.server.dns.fakes import MemoryProvider
from tests.unit.server.services.harness import Harness, certificate_params

PARAMS = certificate_params(san="www.example.com", dns_challenge="zone")


@attrs.define
class Zone(MemoryProvider):
    ignores_removals: bool = False
    is_reachable: bool = True

    async def put_txt(self, name: str, value: str) -> None:
        self.records.add((name, value))  # also if the call is cancelled or fails
        await super().put_txt(name, value)

    async def remove_txt(self, name: str, value: str) -> None:
        if not self.ignores_removals:
            await super().remove_txt(name, value)

    async def query(self, name, _server, values, *, recurse) -> TxtQueryResult:
        await trio.sleep(self.delay)
        if not self.is_reachable:
            await trio.sleep_forever()
        return TxtQueryResult(all((name, value) in self.records for value in values), "responds")

    async def connect(self, harness: Harness) -> None:
        def create_provider(_name, environ, _lookup):
            return self if environ["RFC2136_TSIG_KEY"] == "key" else MemoryProvider()

        solvers = harness.base.solvers
        solvers._registry = DnsProviderRegistry([BuiltInProviderSource({"rfc2136": create_provider})])
        solvers.lookup = ServedLookup({"example.com": ""})
        solvers.propagation = DnsPropagationChecker(solvers.lookup)
        solvers.propagation.query_txt_values = self.query
        harness.base.issuers._dns_solver = solvers.create_solver
        await save_credentials(harness, "key")


async def save_credentials(harness: Harness, key: str) -> None:
    fields = {"RFC2136_NAMESERVER": "127.0.0.1:1", "RFC2136_TSIG_KEY": key, "RFC2136_TSIG_SECRET": "abcd"}
    await harness.services.issuer_settings.actions.save_dns_credentials(
        "zone", DnsCredentialsParams(provider="rfc2136", zones=("example.com",), fields=fields)
    )
