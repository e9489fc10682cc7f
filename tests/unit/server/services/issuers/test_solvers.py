"""Challenge solvers: record ownership, input validation and error messages of the HTTP stores."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from acme_manager.common.config.http_stores import HttpStoreConfig, MemcachedConfig, S3Config, WebrootConfig
from acme_manager.common.config.model import CommonConfig
from acme_manager.common.errors import ChallengeFailed, ChallengeNotFound, InvalidRequest
from acme_manager.common.ports.challenges import Challenge, ChallengeRecord
from acme_manager.common.ports.issuance import IssuerMetadata
from acme_manager.domain.certificates.names import parse_identifier
from acme_manager.domain.request_bodies import PreflightResult
from acme_manager.server.http01.external_store import Http01StoreSolver
from acme_manager.server.http01.s3 import apply_s3_defaults, build_challenge_object_url
from acme_manager.server.services.issuers.issuers import IssuerRegistry
from acme_manager.server.services.issuers.solvers import (
    BuiltinHttpSolver,
    DnsChallengeMethods,
    TlsAlpnSolver,
    build_store_solver,
)
from tests.fakes.ca import MemoryCa
from tests.fakes.dns import MemoryLookup, memory_dns
from tests.fakes.single_node import SingleNode
from tests.integration.issuance.helpers import SystemClock
from tests.unit.server.dns.fakes import MemoryProvider
from tests.unit.server.services.harness import (
    ALICE,
    FixedClock,
    certificate_params,
    open_harness,
    preflight,
    settings_with,
)

KEYS = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY": "the-secret"}


def solver(name: str, config: HttpStoreConfig, environ: Mapping[str, str] = KEYS) -> Http01StoreSolver:
    return build_store_solver(name, config, environ, SystemClock())


def challenge(token: str = "token") -> Challenge:
    return Challenge(parse_identifier("www.example.com"), "http-01", token, f"{token}.thumbprint")


@asynccontextmanager
async def server(answer: bytes) -> AsyncIterator[tuple[int, list[bytes]]]:
    """Run a server with a fixed response. Yields its port and the received requests."""
    sent: list[bytes] = []

    async def talk(stream: trio.SocketStream) -> None:
        sent.append(bytes(await stream.receive_some(65536)))
        await stream.send_all(answer)

    async with trio.open_nursery() as nursery:
        listeners: list[trio.SocketListener] = await nursery.start(partial(trio.serve_tcp, talk, 0, host="127.0.0.1"))
        yield listeners[0].socket.getsockname()[1], sent
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("token", ["../../etc/passwd", "a/b", ".hidden", "", "a b", "a\r\nflush_all", "x" * 201])
async def test_invalid_token_is_refused_before_anything_is_written(tmp_path: Path, token: str) -> None:
    store = solver("webroot", WebrootConfig(roots=(tmp_path,)))
    with pytest.raises(ChallengeFailed, match="token"):
        await store.plan_records([challenge(token)])
    (trace,) = await store.plan_records([challenge()])
    with pytest.raises(ChallengeFailed, match="token"):
        await store.remove_records([{**trace, "token": token}])
    assert not (tmp_path / ".well-known").exists()


async def test_response_is_removed_from_its_original_store_after_reconfiguration(tmp_path: Path) -> None:
    before = solver("webroot", WebrootConfig(roots=(tmp_path / "old",)))
    file = tmp_path / "old/.well-known/acme-challenge/token"
    file.parent.mkdir(parents=True)
    file.write_text("left behind")
    traces = await before.plan_records([challenge()])
    await solver("memcached", MemcachedConfig(servers=(("127.0.0.1", 1),))).remove_records(traces)
    assert not file.exists()


@pytest.mark.parametrize(
    "trace",
    [
        {"type": "dns-01", "provider": "rfc2136", "name": "x", "value": "y"},
        {"token": "token", "answer": "kvring's"},
        {"type": "http-01", "store": "ftp", "token": "token"},
        {"type": "http-01", "store": "webroot", "token": "token", "roots": "relative"},
        {"type": "http-01", "store": "s3", "token": "token"},
        {"type": "http-01", "store": "memcached", "token": "token", "servers": ""},
    ],
)
async def test_foreign_records_are_refused_and_own_records_are_removed(tmp_path: Path, trace: ChallengeRecord) -> None:
    store = solver("webroot", WebrootConfig(roots=(tmp_path,)))
    async with store.present(own := await store.plan_records([challenge()])):
        with pytest.raises(ChallengeFailed, match="can't clean up"):
            await store.remove_records([trace, *own])
        assert not (tmp_path / ".well-known/acme-challenge/token").exists()


async def test_at_least_one_memcached_server_must_be_reachable() -> None:
    async with server(b"STORED\r\n") as (good, sent), server(b"SERVER_ERROR out of memory\r\n") as (bad, _):
        both = solver("memcached", MemcachedConfig(servers=(("127.0.0.1", bad), ("127.0.0.1", good))))
        async with both.present(await both.plan_records([challenge()])):
            expected = b"set /.well-known/acme-challenge/token 0 86400 16\r\ntoken.thumbprint\r\n"
            assert sent == [expected]
        none = solver("memcached", MemcachedConfig(servers=(("127.0.0.1", bad), ("127.0.0.1", 1))))
        with pytest.raises(
            ChallengeFailed, match=r"SERVER_ERROR out of memory; memcached server 127\.0\.0\.1:1: the connection failed"
        ):
            async with none.present(await none.plan_records([challenge()])):
                pytest.fail("it began")


@pytest.mark.parametrize(("answer", "message"), [(b"", "closed"), (b"x" * 5000, "x"), (b"ERROR\r\n", "ERROR")])
async def test_non_memcached_server_is_reported(answer: bytes, message: str) -> None:
    async with server(answer) as (port, _):
        store = solver("memcached", MemcachedConfig(servers=(("127.0.0.1", port),)))
        with pytest.raises(ChallengeFailed, match=rf"memcached server 127\.0\.0\.1:{port}: .*{message}"):
            await store.remove_records(await store.plan_records([challenge()]))


async def test_s3_error_is_reported_without_the_secret(tmp_path: Path) -> None:
    body = b"<Error><Code>AccessDenied</Code><Message>No.</Message><StringToSign>x</StringToSign></Error>"
    async with server(b"HTTP/1.1 403 Forbidden\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)) as (port, sent):
        store = solver("s3", S3Config(bucket="answers", endpoint=f"http://127.0.0.1:{port}", acl="public-read"))
        with pytest.raises(ChallengeFailed) as caught:
            async with store.present(await store.plan_records([challenge()])):
                pytest.fail("it began")
    assert "PUT failed with status 403 AccessDenied: No. (check the S3 endpoint" in str(caught.value)
    assert sent[0].startswith(b"PUT /answers/.well-known/acme-challenge/token HTTP/1.1\r\n")
    assert b"x-amz-acl: public-read" in sent[0]
    assert b"the-secret" not in b"".join(sent)
    assert "the-secret" not in f"{await store.plan_records([challenge()])}{caught.value}"


async def test_credentials_come_from_files_too_and_their_absence_is_named(tmp_path: Path) -> None:
    (tmp_path / "secret").write_text("from a file\n")
    files = {
        "AWS_ACCESS_KEY_ID": "id",
        "AWS_SECRET_ACCESS_KEY_FILE": str(tmp_path / "secret"),
        "AWS_SESSION_TOKEN": "wrapped by\n base64",
    }
    invalid_environ = {"AWS_ACCESS_KEY_ID": "id", "AWS_SECRET_ACCESS_KEY_FILE": str(tmp_path / "gone")}
    async with server(b"HTTP/1.1 204 No Content\r\n\r\n") as (port, sent):
        config = S3Config(bucket="answers", endpoint=f"http://127.0.0.1:{port}")
        store = solver("s3", config, files)
        await store.remove_records(await store.plan_records([challenge()]))
        assert b"Credential=id/" in sent[0]
        assert b"x-amz-security-token: wrappedbybase64\r\n" in sent[0]
        for environ, message in (
            (invalid_environ, "AWS_SECRET_ACCESS_KEY_FILE can't be read"),
            ({}, "set AWS_ACCESS_KEY_ID"),
            (
                {**files, "AWS_SESSION_TOKEN": "\u201ctoken\u201d"},
                "^AWS_SESSION_TOKEN contains characters that are not allowed in an HTTP header; correct its value$",
            ),
        ):
            store = solver("s3", config, environ)
            with pytest.raises(ChallengeFailed, match=message):
                await store.remove_records(await store.plan_records([challenge()]))


@pytest.mark.parametrize(
    ("config", "environ", "url"),
    [
        (S3Config(bucket="b-b"), {}, "https://b-b.s3.us-east-1.amazonaws.com/.well-known/acme-challenge/t"),
        (
            S3Config(bucket="b-b"),
            {"AWS_REGION": "eu-west-1"},
            "https://b-b.s3.eu-west-1.amazonaws.com/.well-known/acme-challenge/t",
        ),
        (
            S3Config(bucket="b.b", region="x-1", path_style=True, prefix="a/ü"),
            {"AWS_REGION": "y"},
            "https://s3.x-1.amazonaws.com/b.b/a/%C3%BC/.well-known/acme-challenge/t",
        ),
        (
            S3Config(bucket="bbb", endpoint="https://s3.test:9000"),
            {},
            "https://s3.test:9000/bbb/.well-known/acme-challenge/t",
        ),
        (
            S3Config(bucket="bbb", endpoint="https://s3.test:9000", path_style=False),
            {},
            "https://bbb.s3.test:9000/.well-known/acme-challenge/t",
        ),
    ],
)
def test_s3_object_urls_are_built_correctly(config: S3Config, environ: dict[str, str], url: str) -> None:
    assert "".join(build_challenge_object_url(apply_s3_defaults(config, environ), "t")) == url


def trace(name: str, answer: str) -> ChallengeRecord:
    return {"type": "tls-alpn-01", "name": name, "answer": answer}


async def test_orders_for_one_name_take_turns_and_none_waits_for_ever(autojump_clock: trio.testing.MockClock) -> None:
    tls, seen = TlsAlpnSolver(shared := SingleNode(), lambda: True), []

    async def order(name: str, *names: str) -> None:
        async with tls.present([trace(domain, name) for domain in names]):
            await trio.sleep(1)
            seen.append(
                {value.decode() for _, value in shared.items("tls-alpn/")} >= {f"{domain} {name}" for domain in names}
            )

    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(order, "first", "a.test", "b.test")
            nursery.start_soon(order, "second", "b.test", "a.test")
            nursery.start_soon(order, "third", "b.test", "c.test")
            nursery.start_soon(order, "fourth", "d.test")
    assert seen == [True] * 4
    assert list(shared.items("")) == []
    assert not tls._name_locks._locks  # nothing grows with the names that were ever proved


async def test_response_replaced_by_another_order_is_not_removed() -> None:
    tls = TlsAlpnSolver(shared := SingleNode(), lambda: True)
    async with tls.present([trace("a.test", "new")]):
        await tls.remove_records([trace("a.test", "old")])
        assert [value for _, value in shared.items("")] == [b"a.test new"]


@pytest.mark.parametrize(
    "others", [[{"token": "t", "answer": "a"}], [{"type": "http-01", "store": "s3", "token": "t"}]]
)
async def test_record_of_another_challenge_type_is_reported(others: Sequence[ChallengeRecord]) -> None:
    tls = TlsAlpnSolver(shared := SingleNode(), lambda: True)
    async with tls.present([trace("a.test", "a")]):
        with pytest.raises(ChallengeFailed, match="with another method"):
            await tls.remove_records([*others, trace("a.test", "a")])
        assert list(shared.items("")) == []


async def test_follower_waits_for_a_replicating_response(autojump_clock: trio.testing.MockClock) -> None:
    shared = SingleNode()
    leader, follower = TlsAlpnSolver(shared, lambda: True), TlsAlpnSolver(shared, lambda: False)
    responses: list[bytes] = []

    async def ask() -> None:
        responses.append(await follower.get_validation_certificate("A.test"))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask)
        await trio.sleep(1)
        async with leader.present([trace("a.test", "a.thumbprint")]):
            await trio.testing.wait_all_tasks_blocked()
    assert responses[0].count(b"BEGIN") == 2
    with pytest.raises(ChallengeNotFound):
        await leader.get_validation_certificate("a.test")


TRACE = {"token": "tok", "answer": "tok.thumb"}


async def test_lookup_waits_for_a_pending_response(autojump_clock: trio.testing.MockClock) -> None:
    shared = SingleNode()
    leader, follower = BuiltinHttpSolver(shared, lambda: True), BuiltinHttpSolver(shared, lambda: False)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(expect, follower, "tok.thumb"))
        await trio.sleep(1)
        async with leader.present([{"token": "tok2", "answer": "another"}]):
            await trio.sleep(0.5)
            async with leader.present([TRACE]):
                await trio.testing.wait_all_tasks_blocked()


async def test_lookup_of_an_unknown_response_times_out_quickly(autojump_clock: trio.testing.MockClock) -> None:
    began = trio.current_time()
    with pytest.raises(ChallengeNotFound):
        await BuiltinHttpSolver(SingleNode(), lambda: False).get_key_authorization("tok")
    assert trio.current_time() - began == pytest.approx(2)


async def test_leader_rejects_an_unknown_token_immediately(autojump_clock: trio.testing.MockClock) -> None:
    began = trio.current_time()
    with pytest.raises(ChallengeNotFound):
        await BuiltinHttpSolver(SingleNode(), lambda: True).get_key_authorization("tok")
    assert trio.current_time() == began


async def test_flood_of_unknown_tokens_is_rejected_without_waiting(autojump_clock: trio.testing.MockClock) -> None:
    follower = BuiltinHttpSolver(SingleNode(), lambda: False)

    async def ask() -> None:
        with pytest.raises(ChallengeNotFound):
            await follower.get_key_authorization("tok")

    async with trio.open_nursery() as nursery:
        for _ in range(64):
            nursery.start_soon(ask)
        await trio.testing.wait_all_tasks_blocked()
        began = trio.current_time()
        await ask()
        assert trio.current_time() == began


async def expect(challenges: BuiltinHttpSolver, answer: str) -> None:
    assert await challenges.get_key_authorization("tok") == answer


ACCOUNT = "https://example.com/acme/acct/ExampleAccount"
RECORDS = {"_validation-persist.example.com TXT": [f'"ca.test; accounturi={ACCOUNT}"']}


def methods(*, experimental: bool) -> DnsChallengeMethods:
    dns = memory_dns(MemoryLookup(RECORDS), {"plain": lambda _name, _environ, _lookup: MemoryProvider()})
    return DnsChallengeMethods(dns, settings_with(CommonConfig(experimental=experimental)), FixedClock())


@pytest.mark.parametrize("name", ["dns-persist-01", "dns-account-01/plain"])
def test_experimental_challenge_must_be_enabled(name: str) -> None:
    with pytest.raises(InvalidRequest, match=r"experiment.*common\.experimental"):
        methods(experimental=False).create_solver(name, "alice")
    assert methods(experimental=True).create_solver(name, "alice").type == name.partition("/")[0]


def test_dns_01_and_unknown_providers_are_unaffected() -> None:
    assert methods(experimental=False).create_solver("plain", "alice").type == "dns-01"
    for name in ("none", "dns-account-01/none", "dns-account-01"):
        with pytest.raises(InvalidRequest, match=name.rpartition("/")[2]):
            methods(experimental=True).create_solver(name, "alice")


@asynccontextmanager
async def run_preflight(**changes: Any) -> AsyncIterator[list[PreflightResult]]:
    ca, ways = MemoryCa(), methods(experimental=True)
    ca.said = IssuerMetadata(caa_identities=("ca.test",), account=ACCOUNT)
    async with open_harness(ca=ca) as harness:
        of_harness = harness.base.issuers
        issuers = IssuerRegistry(
            of_harness._issuers, http_solver=of_harness._http_solver, dns_solver=ways.create_solver
        )
        yield await preflight(harness, ways.dns, issuers=issuers).check_request(ALICE, certificate_params(**changes))


async def test_preflight_shows_the_record_to_create() -> None:
    names = {"domain": "example.com", "san": "*.example.com,www.example.com"}
    async with run_preflight(**names, dns_challenge="dns-persist-01") as results:
        assert [
            (result.ok, result.detail, result.remedy) for result in results if result.check == "dns-persist-01"
        ] == [
            (True, "example.com: a TXT record authorizes the issuer's ACME account", ""),
            (
                False,
                "*.example.com: no TXT record authorizes the issuer's ACME account",
                "create this DNS record: _validation-persist.example.com. IN TXT "
                f'"ca.test; accounturi={ACCOUNT}; policy=wildcard"',
            ),
            (
                False,
                "www.example.com: no TXT record authorizes the issuer's ACME account",
                f'create this DNS record: _validation-persist.www.example.com. IN TXT "ca.test; accounturi={ACCOUNT}"',
            ),
        ]
        (challenge,) = [result for result in results if result.check == "challenge"]
        assert (challenge.ok, challenge.detail) == (True, "dns-persist-01 with 'dns-persist-01'")


async def test_preflight_follows_the_account_specific_name() -> None:
    async with run_preflight(domain="example.com", dns_challenge="dns-account-01/plain") as results:
        (challenge,) = [result for result in results if result.check == "challenge"]
        assert (challenge.ok, challenge.detail) == (True, "dns-account-01 with 'plain'")
        assert [result for result in results if result.check == "dns-01"]
