"""An order that another process has placed resumes from any step, at a real Pebble."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from acme_manager.common.errors import IssuanceFailed
from acme_manager.common.ports.issuance import IssuanceStep, OrderRequest, PlacedOrder
from acme_manager.domain.certificates.keys import leaf_matches_csr_key
from acme_manager.server.issuance.issuer import AcmeIssuer
from tests.fakes.order import obtain
from tests.integration.issuance.helpers import DnsSolver, Record, issue, make_request, opened
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.servers.challtestsrv import challtestsrv
from tests.support.servers.pebble import pebble


async def _die_at(step: IssuanceStep, issuer: AcmeIssuer, request: OrderRequest, solver: DnsSolver) -> PlacedOrder:
    """Begin an issuance, and be cancelled at a step."""
    record = Record()
    with trio.CancelScope() as scope:

        def on_step(reached: IssuanceStep) -> None:
            if reached is step:
                scope.cancel()

        await obtain(issuer, request, solver, placed=record.on_placed, step=on_step)
    return record.placed[-1]


@pytest.mark.parametrize("step", [IssuanceStep.PRESENTED, IssuanceStep.VALIDATED, IssuanceStep.FINALIZED])
async def test_order_resumes_after_its_process_died(tmp_path: Path, step: IssuanceStep) -> None:
    request = make_request("a.example.org", "b.example.org")
    async with challtestsrv(tmp_path) as challenge_server, pebble(tmp_path, dns=challenge_server.dns) as ca:
        async with opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer:
            left = await _die_at(step, issuer, request, DnsSolver(challenge_server))
        for trace in left.traces:  # as if the cleanup had not run
            await challenge_server.set_txt(trace["host"], trace["value"])
        record = Record()
        async with opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer:
            issued = await issue(issuer, request, DnsSolver(challenge_server), record=record, resume=left)
        for trace in left.traces:
            assert await challenge_server.txt(trace["host"]) == set()
    assert {order.url for order in record.placed} == {left.url}
    assert leaf_matches_csr_key(issued.chain, request.csr)


async def test_a_finished_order_gives_its_certificate_again(tmp_path: Path) -> None:
    request, record, again = make_request("a.example.org"), Record(), Record()
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        first = await issue(issuer, request, DnsSolver(challenge_server), record=record)
        second = await issue(issuer, request, DnsSolver(challenge_server), record=again, resume=record.placed[-1])
    assert first == second
    assert again.placed[-1].url == record.placed[-1].url


async def test_a_finished_order_for_another_key_is_replaced(tmp_path: Path) -> None:
    record, again = Record(), Record()
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns) as ca,
        opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer,
    ):
        await issue(issuer, make_request("a.example.org"), DnsSolver(challenge_server), record=record)
        request = make_request("a.example.org")
        issued = await issue(issuer, request, DnsSolver(challenge_server), record=again, resume=record.placed[-1])
    assert leaf_matches_csr_key(issued.chain, request.csr)
    assert again.placed[-1].url != record.placed[-1].url


@pytest.mark.parametrize("reason", ["forgotten", "never was", "failed", "other names"])
async def test_unusable_order_is_cleaned_up_and_replaced(tmp_path: Path, reason: str) -> None:
    request, record = make_request("a.example.org"), Record()
    async with challtestsrv(tmp_path) as challenge_server, pebble(tmp_path, dns=challenge_server.dns) as ca:
        async with opened(ca.directory, tmp_path, ca=ca.ca_pem) as issuer:
            placed_for = make_request("b.example.org") if reason == "other names" else request
            left = await _die_at(
                IssuanceStep.PRESENTED, issuer, placed_for, DnsSolver(challenge_server, lying=reason == "failed")
            )
            if reason == "failed":
                await _fail(issuer, request, DnsSolver(challenge_server, lying=True), left)
            if reason == "forgotten":
                await ca.reset()
            if reason == "never was":
                left = PlacedOrder(left.url + "0", left.traces)
            for trace in left.traces:
                await challenge_server.set_txt(trace["host"], trace["value"])
            await issue(issuer, request, DnsSolver(challenge_server), record=record, resume=left)
        for trace in left.traces:
            assert await challenge_server.txt(trace["host"]) == set()
            assert trace in record.placed[0].traces or reason in {"never was", "other names"}
    assert record.placed[-1].url != left.url


async def _fail(issuer: AcmeIssuer, request: OrderRequest, solver: DnsSolver, left: PlacedOrder) -> None:
    with trio.fail_after(WAIT_TIMEOUT_SECONDS), pytest.raises(IssuanceFailed, match="Correct value not found"):
        await obtain(issuer, request, solver, placed=Record().on_placed, step=Record().on_step, resume=left)


async def test_an_order_of_another_account_is_replaced_by_one_of_ours(tmp_path: Path) -> None:
    """After an account is deactivated, its order can't resume, but the request can be ordered again."""
    request, record = make_request("a.example.org"), Record()
    async with challtestsrv(tmp_path) as challenge_server, pebble(tmp_path, dns=challenge_server.dns) as ca:
        for node in ("one", "two"):
            (tmp_path / node).mkdir()
        async with opened(ca.directory, tmp_path / "one", ca=ca.ca_pem) as issuer:
            left = await _die_at(IssuanceStep.PRESENTED, issuer, request, DnsSolver(challenge_server))
        for trace in left.traces:
            await challenge_server.set_txt(trace["host"], trace["value"])
        async with opened(ca.directory, tmp_path / "two", ca=ca.ca_pem) as issuer:
            issued = await issue(issuer, request, DnsSolver(challenge_server), record=record, resume=left)
        for trace in left.traces:
            assert await challenge_server.txt(trace["host"]) == set()
    assert left.url not in {order.url for order in record.placed}
    assert leaf_matches_csr_key(issued.chain, request.csr)
