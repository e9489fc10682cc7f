"""Contract tests for every adapter of the ChallengeSolver port."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

import attrs
import pytest
import trio
from cryptography.x509 import ObjectIdentifier, load_pem_x509_certificate
from prometheus_client import CollectorRegistry

from acme_manager.common.config.http_stores import HttpStoreConfig, MemcachedConfig, S3Config, WebrootConfig
from acme_manager.common.errors import ChallengeNotFound
from acme_manager.common.ports.challenges import Challenge, ChallengeSolver
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.server.dns.metrics import DnsMetrics
from acme_manager.server.dns.solver_factory import DnsSolverFactory
from acme_manager.server.services.issuers.solvers import BuiltinHttpSolver, TlsAlpnSolver, build_store_solver
from tests.fakes.single_node import SingleNode
from tests.integration.dns.servers import config, environ
from tests.integration.issuance.helpers import SystemClock
from tests.support.servers.bind import bind
from tests.support.servers.memcached import memcached
from tests.support.servers.s3 import BUCKET, S3Server

pytestmark = pytest.mark.exhaustive

Getter = Callable[[str], Awaitable[str | None]]


@attrs.frozen
class SolverHarness:
    """A solver, and a function that checks whether a CA could see a challenge response."""

    solver: ChallengeSolver
    visible: Callable[[Challenge], Awaitable[bool]]

    def challenge(self, host: str, secret: str) -> Challenge:
        return Challenge(parse_identifier(f"{host}.example.test"), self.solver.type, f"{host}-{secret}", secret)


@asynccontextmanager
async def kvring(_folder: Path) -> AsyncIterator[SolverHarness]:
    http = BuiltinHttpSolver(SingleNode(), lambda: True)

    async def served(challenge: Challenge) -> bool:
        try:
            return await http.get_key_authorization(challenge.token) == challenge.key_authorization
        except ChallengeNotFound:
            return False

    yield SolverHarness(http, served)


@asynccontextmanager
async def tls_alpn(_folder: Path) -> AsyncIterator[SolverHarness]:
    tls = TlsAlpnSolver(SingleNode(), lambda: True)

    async def is_served(challenge: Challenge) -> bool:
        try:
            certificate = load_pem_x509_certificate(await tls.get_validation_certificate(challenge.identifier.value))
        except ChallengeNotFound:
            return False
        proof = certificate.extensions.get_extension_for_oid(ObjectIdentifier("1.3.6.1.5.5.7.1.31"))
        digest = hashlib.sha256(challenge.key_authorization.encode()).digest()
        return proof.critical and proof.value.public_bytes().endswith(digest)

    yield SolverHarness(tls, is_served)


def stored(name: str, config: HttpStoreConfig, environ: Mapping[str, str], get: Getter) -> SolverHarness:
    async def visible(challenge: Challenge) -> bool:
        return await get(f".well-known/acme-challenge/{challenge.token}") == challenge.key_authorization

    return SolverHarness(build_store_solver(name, config, environ, SystemClock()), visible)


@asynccontextmanager
async def webroot(folder: Path) -> AsyncIterator[SolverHarness]:
    roots = (folder / "one", folder / "two")
    for root in roots:
        root.mkdir()

    async def read(path: str) -> str | None:
        contents = {(root / path).read_text() if (root / path).exists() else None for root in roots}
        assert len(contents) == 1
        return contents.pop()

    yield stored("webroot", WebrootConfig(roots=roots), {}, read)
    assert [file for root in roots for file in root.rglob("*") if file.is_file()] == []


@asynccontextmanager
async def in_memcached(folder: Path) -> AsyncIterator[SolverHarness]:
    async with memcached(folder) as server:
        yield stored("memcached", MemcachedConfig(servers=(server.server,)), {}, lambda path: server.get(f"/{path}"))


@asynccontextmanager
async def in_s3(server: S3Server) -> AsyncIterator[SolverHarness]:
    config = S3Config(bucket=BUCKET, endpoint=server.url, prefix="a site/www")
    yield stored("s3", config, server.environ, lambda path: server.get(f"a%20site/www/{path}"))


@asynccontextmanager
async def dns01(folder: Path) -> AsyncIterator[SolverHarness]:
    async with bind(folder, {"example.test": "zonesub TXT"}) as dns:

        async def written(challenge: Challenge) -> bool:
            digest = hashlib.sha256(challenge.key_authorization.encode()).digest()
            value = base64.urlsafe_b64encode(digest).decode().rstrip("=")
            return value in await dns.txt(f"_acme-challenge.{challenge.identifier.value}")

        yield SolverHarness(
            DnsSolverFactory(config(dns), environ(dns), DnsMetrics(CollectorRegistry())).create_solver("rfc2136"),
            written,
        )


@pytest.fixture(params=[kvring, tls_alpn, webroot, in_memcached, in_s3, dns01], ids=lambda make: make.__name__)
def opened(request: pytest.FixtureRequest, tmp_path: Path) -> AbstractAsyncContextManager[SolverHarness]:
    stage: AbstractAsyncContextManager[SolverHarness] = request.param(
        request.getfixturevalue("s3_server") if request.param is in_s3 else tmp_path
    )
    return stage


@pytest.fixture
async def stage(opened: AbstractAsyncContextManager[SolverHarness]) -> AsyncIterator[SolverHarness]:
    async with opened as harness:
        yield harness


async def test_challenges_are_visible_only_inside_the_present_block(stage: SolverHarness) -> None:
    challenges = [stage.challenge("a", "one"), stage.challenge("b", "two")]
    records = await stage.solver.plan_records(challenges)
    assert [await stage.visible(challenge) for challenge in challenges] == [False, False]
    async with stage.solver.present(records):
        assert [await stage.visible(challenge) for challenge in challenges] == [True, True]
    assert [await stage.visible(challenge) for challenge in challenges] == [False, False]


@pytest.mark.parametrize("how", ["error", "cancelled"])
async def test_challenge_is_removed_after_error_or_cancellation(stage: SolverHarness, how: str) -> None:
    challenge = stage.challenge("a", "one")
    records = await stage.solver.plan_records([challenge])

    async def use() -> None:
        async with stage.solver.present(records):
            if how == "error":
                raise LookupError
            scope.cancel()
            await trio.sleep_forever()

    with trio.CancelScope() as scope:
        if how == "error":
            with pytest.raises(LookupError):
                await use()
        else:
            await use()
    assert not await stage.visible(challenge)


async def test_two_challenges_for_one_name_coexist(stage: SolverHarness) -> None:
    if stage.solver.type == "tls-alpn-01":
        pytest.skip("this solver handles one order at a time, which test_solvers.py covers")
    first = stage.challenge("a", "one")
    second = stage.challenge("a", "two")
    async with stage.solver.present(await stage.solver.plan_records([first])):
        async with stage.solver.present(await stage.solver.plan_records([second])):
            assert await stage.visible(first)
            assert await stage.visible(second)
        assert await stage.visible(first)


async def test_stored_records_suffice_for_idempotent_cleanup(stage: SolverHarness) -> None:
    challenge = stage.challenge("a", "one")
    records = [dict(record) for record in await stage.solver.plan_records([challenge])]
    assert all(isinstance(text, str) for record in records for text in [*record, *record.values()])
    async with stage.solver.present(records):
        pass
    await stage.solver.remove_records(records)
    await stage.solver.remove_records(records)
    assert not await stage.visible(challenge)
