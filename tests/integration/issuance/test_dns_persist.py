"""dns-persist-01 at acme2certifier: a persistent record authorizes orders, and the server writes no records."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.common.config.model import DnsConfig
from acme_manager.common.errors import DnsFailed
from acme_manager.domain.certificates.keys import leaf_matches_csr_key
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.dns.lookup import DnsLookup
from acme_manager.server.dns.persist import DnsPersistGrant, DnsPersistSolver, get_persist_record_name
from tests.integration.issuance.helpers import SystemClock, issue, make_request, opened
from tests.support.servers.acme2certifier import acme2certifier
from tests.support.servers.challtestsrv import challtestsrv


async def test_persistent_record_authorizes_name_and_wildcard(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        acme2certifier(tmp_path, dns=challenge_server.dns, caa_identity="ca.test", persist=True) as ca,
    ):
        lookup = DnsLookup(DnsConfig(resolvers=(challenge_server.dns,), ask_authoritative=False))
        solver = DnsPersistSolver(lambda: lookup, SystemClock())
        async with opened(ca.directory, None) as issuer:
            name, plain, wide = parse_identifier("a.example.test"), ["a.example.test"], ["*.a.example.test"]
            with pytest.raises(
                DnsFailed, match=r'create: _validation-persist\.a\.example\.test\. IN TXT "ca\.test; acc'
            ):
                await issue(issuer, make_request(*plain), solver)
            account = (await issuer.fetch_metadata()).account
            await challenge_server.set_txt(
                get_persist_record_name(name), DnsPersistGrant(issuers=("ca.test",), account=account).format_txt_value()
            )
            request = make_request(*plain)
            assert leaf_matches_csr_key((await issue(issuer, request, solver)).chain, request.csr)
            with pytest.raises(DnsFailed, match="policy=wildcard"):
                await issue(issuer, make_request(*wide), solver)
            await challenge_server.set_txt(
                get_persist_record_name(name),
                DnsPersistGrant(issuers=("ca.test",), account=account, wildcard=True).format_txt_value(),
            )
            request = make_request(*wide)
            assert leaf_matches_csr_key((await issue(issuer, request, solver)).chain, request.csr)
