"""Slow and throttling CAs, such as ZeroSSL: a real Pebble behind a proxy that rejects requests or changes responses."""

from __future__ import annotations

import json
from pathlib import Path

import attrs
import pytest
import trio

from acme_manager.common.errors import IssuerUnavailable
from acme_manager.domain.certificates.keys import leaf_matches_csr_key
from tests.integration.issuance.helpers import DnsSolver, Record, issue, make_request, opened
from tests.support.faults import Forward, Reply, fault_proxy
from tests.support.servers.challtestsrv import challtestsrv
from tests.support.servers.pebble import pebble


@attrs.define
class RateLimitFault:
    """Allows seven requests per second. Also rejects the eighth request, so that a slow machine sees a rejection."""

    request_count: int = 0
    taken: list[float] = attrs.field(factory=list)
    refused: int = 0

    async def apply(self, forward: Forward) -> Reply:
        self.request_count += 1
        self.taken = [at for at in self.taken if at > trio.current_time() - 1]
        if len(self.taken) == 7 or self.request_count == 8:
            self.refused += 1
            return Reply(status=429)
        self.taken.append(trio.current_time())
        return await forward()


class StillProcessingFault:
    """Shows orders that have a certificate as if the CA was still working on it."""

    async def apply(self, forward: Forward) -> Reply:
        reply = await forward()
        order = json.loads(reply.body)
        if order.pop("certificate", None):
            order["status"] = "processing"
        return attrs.evolve(reply, body=json.dumps(order).encode())


async def test_throttling_ca_gets_one_order_for_many_names(tmp_path: Path) -> None:
    request = make_request(*(f"{name}.example.org" for name in "abcde"))  # cert-manager issue 5867
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        fault_proxy(ca.directory.removesuffix("/dir")) as proxy,
        opened(f"{proxy.url}/dir", tmp_path, ca=ca.ca_pem, overall_request_limit=0) as issuer,
    ):
        gate = RateLimitFault()
        proxy.plan(gate, times=10**6)
        record = Record()
        issued = await issue(issuer, request, DnsSolver(challenge_server), record=record)
    assert leaf_matches_csr_key(issued.chain, request.csr)
    assert gate.refused
    assert len({order.url for order in record.placed}) == proxy.count("POST /order-plz") == 1


async def test_an_order_that_takes_longer_than_its_callers_wait_is_not_placed_again(tmp_path: Path) -> None:
    request, record = make_request("www.example.org"), Record()  # acme.sh issue 4018
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        fault_proxy(ca.directory.removesuffix("/dir")) as proxy,
        opened(f"{proxy.url}/dir", tmp_path, ca=ca.ca_pem, certificate_timeout=2) as issuer,
    ):
        proxy.plan(StillProcessingFault(), on="POST /(my-order|finalize-order)/", times=10**6)
        with pytest.raises(IssuerUnavailable, match="still processing"):
            await issue(issuer, request, DnsSolver(challenge_server), record=record)
        proxy.heal()
        issued = await issue(issuer, request, DnsSolver(challenge_server), resume=record.placed[-1])
        assert (proxy.count("POST /order-plz"), proxy.count("POST /finalize-order/")) == (1, 1)
    assert leaf_matches_csr_key(issued.chain, request.csr)
