"""Sample issuers and DNS credentials, and requests that check that no response reveals their secret."""

from __future__ import annotations

import json

from acme_manager.common.errors import DnsFailed
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.propagation import DnsPropagationChecker
from tests.unit.server.api.harness import ADMIN
from tests.unit.server.dns.fakes import MemoryProvider
from tests.unit.server.dns.samples import OFFLINE

SECRET = "aGlkZGVuLXNlY3JldA00"
WRONG_SECRET = SECRET.swapcase()
CA = {"ca_dir_url": "https://stored.test/dir"}
FIELDS = {"RFC2136_NAMESERVER": "127.0.0.1:1", "RFC2136_TSIG_KEY": "key"}
DNS = {"provider": "rfc2136", "zones": ["example.com"], "fields": FIELDS | {"RFC2136_TSIG_SECRET": SECRET}}


def use_memory_dns(deps):
    """Give a node with a `MemoryLookup` the real selection of DNS credentials, whose providers write to memory."""
    deps.solvers.lookup.get_query_settings = DnsLookup(OFFLINE).get_query_settings

    class SolversWithMemoryProvider(type(deps.solvers)):
        async def create_provider_for_binding(self, binding):
            await super().create_provider_for_binding(binding)
            if self._credentials[binding.credentials].env["RFC2136_TSIG_SECRET"] == WRONG_SECRET:
                raise DnsFailed("the secret is wrong", cause="credentials")
            return MemoryProvider()

    deps.solvers.__class__ = SolversWithMemoryProvider
    deps.solvers.propagation = DnsPropagationChecker(DnsLookup(OFFLINE))
    deps.issuers._dns_solver = deps.solvers.create_solver


async def send(api, request, status, body=None):
    method, path = request.split()
    response = await api.client.open(f"/api/v1{path}", method=method, headers=ADMIN, json=body)
    text = await response.get_data(as_text=True)
    assert response.status_code == status, (body, text)
    assert SECRET not in text
    return json.loads(text or "null") if status < 400 else text
