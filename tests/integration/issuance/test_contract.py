"""Runs the issuer contract and its failure cases against every ACME CA. The cases of one CA share its server."""

from __future__ import annotations

import os
from pathlib import Path

import attrs
import pytest
import trio

from tests.contracts import acme_failure_contract, issuer_contract
from tests.contracts.issuer_contract import CaUnderTest
from tests.integration.issuance.helpers import DnsSolver, HttpSolver, opened
from tests.integration.site import case
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.servers.acme2certifier import acme2certifier
from tests.support.servers.caddy import caddy
from tests.support.servers.challtestsrv import challtestsrv
from tests.support.servers.openbao import openbao
from tests.support.servers.pebble import pebble

CASES = [
    function
    for module in (issuer_contract, acme_failure_contract)
    for name, function in vars(module).items()
    if name.startswith("test_")
]
CADDY_SITE_ADDRESS = "127.0.80.9"


@pytest.fixture(autouse=True)
def short_validation_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the retries of failed validations, which take minutes. A slow validation is still waited for."""
    monkeypatch.setattr("acme_manager.server.services.orders.driver._CHALLENGE_RECHECK_SECONDS", 0.3)
    for name in ("_DNS_RETRY_DELAYS_SECONDS", "_HTTP_RETRY_DELAYS_SECONDS", "_CA_RETRY_POLL_DELAYS_SECONDS"):
        monkeypatch.setattr(f"acme_manager.server.issuance.steps.{name}", (0.05, 0.05))


async def run_cases(ca: CaUnderTest, address: str = "") -> None:
    """Run each case with its own names, because CAs reuse validations, or else with one IP address."""
    for number, run_case in enumerate(CASES):
        names = (address,) if address else (f"a{number}.example.test", f"b{number}.example.test")
        with case(run_case.__name__), trio.fail_after(2 * WAIT_TIMEOUT_SECONDS):
            await run_case(attrs.evolve(ca, names=names))


async def test_pebble(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        pebble(tmp_path, dns=challenge_server.dns, http_port=challenge_server.http_port) as server,
        opened(server.directory, None, ca=server.ca_pem) as issuer,
    ):
        await run_cases(CaUnderTest(issuer=issuer, solver=DnsSolver(challenge_server)))


@pytest.mark.skipif(os.geteuid() != 0, reason="the CA connects to port 80")
async def test_caddy(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path, http01=(CADDY_SITE_ADDRESS, 80)) as challenge_server,
        caddy(tmp_path) as server,
        opened(server.directory, None, ca=server.ca_pem) as issuer,
    ):
        await run_cases(CaUnderTest(issuer=issuer, solver=HttpSolver(challenge_server)), CADDY_SITE_ADDRESS)


async def test_acme2certifier(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        acme2certifier(tmp_path, dns=challenge_server.dns) as server,
        opened(server.directory, None) as issuer,
    ):
        await run_cases(
            CaUnderTest(
                issuer=issuer,
                solver=DnsSolver(challenge_server),
                revokes_with_certificate_key=False,
                explains_failed_validations=False,
            )
        )


@pytest.mark.vault
async def test_openbao_or_vault(tmp_path: Path) -> None:
    async with (
        challtestsrv(tmp_path) as challenge_server,
        openbao(tmp_path, pki_acme=True, dns_resolver=challenge_server.dns) as server,
        opened(server.directory, None) as issuer,
    ):
        await run_cases(CaUnderTest(issuer=issuer, solver=DnsSolver(challenge_server)))
