"""A third CA: the one in Caddy, for an address of this machine."""

from __future__ import annotations

import math
import os
from datetime import timedelta
from pathlib import Path

import pytest

from acme_manager.common.errors import IssuanceFailed
from acme_manager.domain.certificates.keys import parse_leaf_certificate
from tests.integration.issuance.helpers import HttpSolver, issue, make_foreign_leaf, make_request, opened
from tests.support.servers.caddy import caddy
from tests.support.servers.challtestsrv import challtestsrv

ADDRESS = "127.0.80.1"


@pytest.mark.skipif(os.geteuid() != 0, reason="its CA connects to port 80")
async def test_an_address_is_issued_for_renewed_and_revoked(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path, http01=(ADDRESS, 80)) as challenge_server,
        caddy(tmp_path) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        await issuer.check_account()
        issued = [await issue(issuer, make_request(ADDRESS), HttpSolver(challenge_server)) for _ in range(2)]
        await issuer.revoke_certificate(issued[0].chain)
        with pytest.raises(IssuanceFailed, match="revoke: "):
            await issuer.revoke_certificate(make_foreign_leaf())
        with pytest.raises(IssuanceFailed, match="request no lifetime"):
            await issue(issuer, make_request(ADDRESS, days=4000), HttpSolver(challenge_server))
    leaf = parse_leaf_certificate(issued[1].chain)
    assert [str(name) for name in leaf.names] == [ADDRESS]
    assert leaf.not_after - leaf.not_before < timedelta(days=1)


async def test_lost_account_is_registered_again_by_next_order_or_check(tmp_path: Path) -> None:
    async with caddy(tmp_path) as ca, opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer:
        await issuer.check_account()
        for checked in (False, True):
            await ca.forget_accounts()
            if checked:
                await issuer.check_account()
            assert (await issuer.place_order(make_request("www.example.org"), math.inf)).authorizations
