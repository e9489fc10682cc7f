"""Contract tests for the Issuer port: ACME on a real CA, vault-pki on a real engine, and the in-memory CA."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from acme_manager.common.config.model import VAULT_PKI, IssuerConfig
from tests.contracts.conftest import held
from tests.contracts.issuer_contract import *  # noqa: F403 the tests of the contract
from tests.contracts.issuer_contract import CaUnderTest
from tests.fakes.ca import MemoryCa
from tests.integration.issuance.helpers import opened
from tests.integration.issuance.pki_site import create_engine, open_engines
from tests.support.servers.openbao import openbao
from tests.support.servers.pebble import pebble
from tests.unit.server.issuance.harness import MemorySolver


@asynccontextmanager
async def server_with_engine(folder):
    async with openbao(folder) as bao:
        await create_engine(bao)
        yield bao


@pytest.fixture(scope="module")
def pki_server(tmp_path_factory):
    with held(server_with_engine(tmp_path_factory.mktemp("pki"))) as bao:
        yield bao


@pytest.fixture(params=["memory", "acme", VAULT_PKI])
def adapter(request):
    """Return the adapter's name and, for vault-pki, its server. That can't start inside a test's event loop."""
    return request.param, request.getfixturevalue("pki_server") if request.param == VAULT_PKI else None


@pytest.fixture
async def ca(adapter, tmp_path: Path) -> AsyncIterator[CaUnderTest]:
    kind, bao = adapter
    if kind == VAULT_PKI:
        async with open_engines(bao) as make_issuer:
            issuer = make_issuer(IssuerConfig(name="private", type=VAULT_PKI, role="open"))
            yield CaUnderTest(issuer=issuer, solver=MemorySolver(), url_scheme="vault:")
        return
    if kind == "memory":
        yield CaUnderTest(issuer=MemoryCa(), solver=MemorySolver())
        return
    async with (
        pebble(tmp_path, always_valid=True) as server,
        opened(server.directory, tmp_path, ca=server.ca_pem) as acme,
    ):
        yield CaUnderTest(issuer=acme, solver=MemorySolver())
