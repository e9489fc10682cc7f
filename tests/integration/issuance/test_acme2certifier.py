"""Renewal information and external account binding at a CA that has both.

Pebble, as Debian has it, has no RFC 9773; this one doesn't read `replaces`, and revokes for accounts only.
"""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Any

from acme_manager.domain.certificates.keys import (
    compute_ari_certificate_id,
    leaf_matches_csr_key,
    parse_leaf_certificate,
)
from acme_manager.server.issuance.documents import MIN_ARI_POLL_SECONDS
from tests.fakes.storage import MemoryStorage
from tests.integration.issuance.helpers import DnsSolver, SystemClock, issue, make_foreign_leaf, make_request, opened
from tests.support.servers.acme2certifier import acme2certifier
from tests.support.servers.challtestsrv import challtestsrv

EAB_KEY = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ12W"
BINDING: dict[str, Any] = {"eab": True, "kid": "kid-1", "hmac": EAB_KEY}


async def test_eab_account_is_shared_by_nodes_and_fetches_renewal_info(tmp_path: Path) -> None:
    storage = MemoryStorage(SystemClock())
    async with (
        challtestsrv(tmp_path) as challenge_server,
        acme2certifier(tmp_path, dns=challenge_server.dns, eab={"kid-1": EAB_KEY}, profiles=["short"], days=30) as ca,
    ):
        async with opened(ca.directory, None, storage=storage, **BINDING) as issuer:
            issued = await issue(issuer, make_request("a.example.test"), DnsSolver(challenge_server))
            facts = await issuer.fetch_metadata()
            assert (facts.renewal_info, set(facts.profiles)) == (True, {"short"})
            info = await issuer.fetch_renewal_info(compute_ari_certificate_id(issued.chain))
            assert info is not None
            leaf = parse_leaf_certificate(issued.chain)
            assert leaf.not_before < info.start < info.end <= leaf.not_after
            assert info.start - leaf.not_before > (leaf.not_after - leaf.not_before) / 2
            assert info.ask_again == MIN_ARI_POLL_SECONDS  # the CA suggests 5 s, which is below the minimum
            assert await issuer.fetch_renewal_info(compute_ari_certificate_id(make_foreign_leaf())) is None
        async with opened(ca.directory, None, storage=storage) as other:  # found, not bound once more
            assert (await other.fetch_metadata()).account == facts.account
            request = make_request("a.example.test", replaces=issued.chain)
            assert leaf_matches_csr_key((await issue(other, request, DnsSolver(challenge_server))).chain, request.csr)
            await other.revoke_certificate(issued.chain, 1)


async def test_urgent_replacement_window_starts_immediately(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        acme2certifier(tmp_path, dns=challenge_server.dns, renew_now=True) as ca,
    ):
        async with opened(ca.directory, None) as issuer:
            issued = await issue(issuer, make_request("a.example.test"), DnsSolver(challenge_server))
            info = await issuer.fetch_renewal_info(compute_ari_certificate_id(issued.chain))
        assert info is not None
        assert info.start < SystemClock().now() + timedelta(seconds=1)
        assert info.start < info.end
