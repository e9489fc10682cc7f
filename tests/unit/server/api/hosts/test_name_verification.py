"""The server verifies that a name reaches the host that asks, and no other host."""

from __future__ import annotations

import hashlib
import os
import ssl
from contextlib import asynccontextmanager, suppress
from functools import partial
from http import HTTPStatus
from types import SimpleNamespace

import httpx
import pytest
import trio
import trustme
from msgspec.structs import force_setattr, replace

from acme_manager.agent.config.model import CommonSection
from acme_manager.agent.relay.listener import RelayListener
from acme_manager.agent.relay.upstream import RelayResponse
from acme_manager.agent.server.client import ServerClient
from acme_manager.agent.server.connection import ServerConnectionSettings
from acme_manager.agent.setup.challenges.relay_service import RelaySocket, get_relay_folder
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.name_verification import check_https_port, verify_names
from acme_manager.common.errors import IssuerUnavailable
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH
from acme_manager.domain.access.origin import CreatorRole, CredentialOrigin
from acme_manager.domain.access.sync_permission import SyncPermission
from acme_manager.domain.access.team import Team
from acme_manager.domain.access.token import Scope
from acme_manager.domain.hosts.sync import MAX_NAMES_PER_VERIFICATION, NameChallenge
from acme_manager.server.http01.name_challenge import ChallengeAnswer, Responder, probe_name_challenge
from acme_manager.server.services.hosts.access import https_check, name_verifier
from tests.fakes.ca import MemoryCa
from tests.fakes.dns import MemoryLookup
from tests.support.loopback_address import ADDRESS, reserve_address
from tests.unit.server.api.audit.helpers import audited, entries
from tests.unit.server.api.harness import open_api

NAME = "shop.example.com"
PUBLIC = "192.0.2.1"
PERMISSION = SyncPermission(issuer="test", granted_by=CredentialOrigin(role=CreatorRole.ADMINISTRATOR))
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="listens on port 80")


class Host:
    """An enrolled host, which sends its requests to the in-memory API."""

    def __init__(self, api, owner="alice", permission=PERMISSION):
        self.api = api
        self.headers = api.token(Scope.READ, username=owner, machine="agent", sync_permission=permission)
        self.token_id = f"t-{owner}-read"

    async def post(self, path, expect=200, **body):
        response = await self.api.client.post(f"/api/v1/sync/{path}", json=body, headers=self.headers)
        assert response.status_code == expect, await response.get_data()
        return await response.get_json()

    async def verify(self, *names):
        token = (await self.post("challenge"))["token"]
        results = (await self.post("verification", token=token, names=names))["names"]
        return [results[name]["status"] for name in names]

    def list_unverified(self, *names):
        return self.api.services.hosts.name_verifier.list_unverified(self.token_id, names)

    def create_client(self, app=None):
        bearer = self.headers["Authorization"].removeprefix("Bearer ")
        settings = ServerConnectionSettings(urls=("http://server/api/v1",), token=bearer)

        async def send(request):
            response = await self.api.client.post(request.url.path, data=request.content, headers=dict(request.headers))
            return httpx.Response(response.status_code, content=await response.get_data())

        return ServerClient(settings, CommonSection(), httpx.AsyncClient(transport=httpx.MockTransport(app or send)))

    async def check_https(self, root, names, app=None):
        """Return the agent's result for port 443 of each name; None if that is unknown."""

        def send(request, _token):
            return trio.from_thread.run(request, self.create_client(app))

        enroller = SimpleNamespace(places=AgentInstallation(root), send=send)
        results = await trio.to_thread.run_sync(check_https_port, enroller, names)
        return [results[name].is_reachable if name in results else None for name in names]

    async def run_agent(self, root, names):
        """Call the agent's `verify_names` for the installation below `root`."""

        def send(request, _token):
            return trio.from_thread.run(request, self.create_client())

        enroller = SimpleNamespace(places=AgentInstallation(root), send=send)
        results = await trio.to_thread.run_sync(verify_names, enroller, names)
        assert list(results) == list(names)
        return results


def set_probe(api, probe):
    force_setattr(api.services.hosts.name_verifier._deps.context, "probe_name_challenge", probe)


def record_probes(api):
    """Let every probe reach the host, and return the set of probed addresses."""
    addresses = set()

    async def probe(_name, address, _challenge):
        addresses.add(address)
        return ChallengeAnswer(Responder.HOST, "ok")

    set_probe(api, probe)
    return addresses


def enable_relay(root):
    folder = get_relay_folder(AgentInstallation(root))
    folder.mkdir(parents=True)
    (folder / f"{RelaySocket.PUBLIC.value}.enabled").touch()
    return folder


@asynccontextmanager
async def open_network(api, tmp_path):
    """Run two hosts' relays with one responder, and a site that echoes the token. Yield the three addresses."""
    network, _, number = ADDRESS.rpartition(".")
    addresses = [f"{network}.{int(number) ^ bits}" for bits in (0, 128, 129)]

    async def ask_responder(token):
        response = await api.client.get(ACME_CHALLENGE_PATH + token)
        return RelayResponse(HTTPStatus(response.status_code), await response.get_data())

    async def echo(stream):
        token = (await stream.receive_some()).split()[1].rpartition(b"/")[2]
        await stream.send_all(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(token), token))

    set_probe(api, probe_name_challenge)
    async with reserve_address(), trio.open_nursery() as nursery:
        for address, host in zip(addresses, "ab", strict=False):
            relay = RelayListener(ask_responder, enable_relay(tmp_path / host))
            nursery.start_soon(relay.serve_until_idle, await trio.open_tcp_listeners(80, host=address))
        await nursery.start(partial(trio.serve_tcp, echo, 80, host=addresses[2]))
        yield addresses
        nursery.cancel_scope.cancel()


@pytest.mark.exhaustive
@needs_root
async def test_host_verifies_only_the_names_that_reach_its_own_relay(tmp_path):
    lookup = MemoryLookup({})
    async with open_api(lookup=lookup) as api, open_network(api, tmp_path) as (first, second, echo):
        addresses = {"a.test": [first], "b.test": [second], "both.test": [first, second], "echo.test": [echo]}
        lookup.records_of = {f"{name} A": values for name, values in addresses.items()}
        names = [*addresses, "gone.test"]
        host_a, host_b = Host(api), Host(api, "bob")

        results = await host_b.run_agent(tmp_path / "b", names)
        assert [results[name].status for name in names] == [
            "elsewhere",
            "reaches_host",
            "shared",
            "elsewhere",
            "missing",
        ]
        results = await host_a.run_agent(tmp_path / "a", names)
        assert [results[name].status for name in names] == [
            "reaches_host",
            "elsewhere",
            "shared",
            "elsewhere",
            "missing",
        ]
        assert "acme-manager-host" not in results["echo.test"].detail
        assert host_a.list_unverified(*names) == names[1:]
        assert host_b.list_unverified("B.test", "a.test") == ["a.test"]
        assert not list(tmp_path.rglob("acme-manager-host-*"))


@pytest.mark.exhaustive
@needs_root
@pytest.mark.parametrize(
    ("port_443", "is_reachable"), [("tls", True), ("closed", False), ("silent", False), ("plain", False)]
)
async def test_port_443_is_checked_only_where_the_host_has_answered(tmp_path, monkeypatch, port_443, is_reachable):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    trustme.CA().issue_cert("other.test").configure_cert(context)
    connected_addresses = []

    async def answer(stream):
        connected_addresses.append(stream.socket.getsockname()[0])
        if port_443 == "tls":
            with suppress(trio.BrokenResourceError):
                await trio.SSLStream(stream, context, server_side=True).do_handshake()
        elif port_443 == "silent":
            await trio.sleep_forever()

    if port_443 == "silent":
        monkeypatch.setattr(https_check, "_TIMEOUT_SECONDS", 0.5)
    lookup = MemoryLookup({})
    async with (
        open_api(lookup=lookup) as api,
        open_network(api, tmp_path) as (own, other, _),
        trio.open_nursery() as nursery,
    ):
        for address in [other] if port_443 == "closed" else [own, other]:
            await nursery.start(partial(trio.serve_tcp, answer, 443, host=address))
        addresses = {"a.test": [own], "both.test": [own, other], "b.test": [other], "gone.test": []}
        lookup.records_of = {f"{name} A": values for name, values in addresses.items()}
        names = list(addresses)
        await Host(api).run_agent(tmp_path / "a", names)
        assert await Host(api, "bob", permission=None).check_https(tmp_path / "a", names) == [None] * 4
        assert not connected_addresses
        assert await Host(api).check_https(tmp_path / "a", names) == [is_reachable, is_reachable, None, None]
        assert connected_addresses == {"closed": [], "tls": [own, own]}.get(port_443, [own])
        nursery.cancel_scope.cancel()


@pytest.mark.exhaustive
@needs_root
async def test_server_returns_the_certificate_that_each_name_gets_on_port_443():
    ca = trustme.CA()
    leaves = {name: ca.issue_cert(name) for name in ("a.test", "b.test")}

    def select_certificate(connection, name, _context):
        selected = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        leaves[name].configure_cert(selected)
        connection.context = selected

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.sni_callback = select_certificate

    async def answer(stream):
        with suppress(trio.BrokenResourceError):
            await trio.SSLStream(stream, context, server_side=True).do_handshake()

    check = https_check.HttpsCheck()
    async with trio.open_nursery() as nursery:
        await nursery.start(partial(trio.serve_tcp, answer, 443, host=ADDRESS))
        for name, leaf in leaves.items():
            der = ssl.PEM_cert_to_DER_cert(leaf.cert_chain_pems[0].bytes().decode())
            assert (await check.check_name(name, [ADDRESS])).fingerprints == (hashlib.sha256(der).hexdigest(),)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("status", [200, 403])
async def test_port_443_is_unknown_if_the_server_does_not_check_it(tmp_path, status):
    def answer_without_check(_request):
        return httpx.Response(status, json={"names": {NAME: {"status": "reaches_host", "detail": ""}}})

    async with open_api() as api:
        assert await Host(api).check_https(tmp_path, [NAME], answer_without_check) == [None]


@needs_root
@pytest.mark.exhaustive
@pytest.mark.parametrize("name_count", [50, pytest.param(200, marks=pytest.mark.long)])
async def test_host_with_200_names_can_verify_a_dozen_times_in_a_row(name_count, tmp_path, monkeypatch):
    """The token's rate limit is scaled down with the number of names."""
    monkeypatch.setattr(name_verifier, "NAME_BURST_PER_TOKEN", name_verifier.NAME_BURST_PER_TOKEN * name_count // 200)
    # This test runs with a low priority, so a busy machine can hold it back for longer than the usual timeouts.
    monkeypatch.setattr(name_verifier, "_TIMEOUT_SECONDS", 600)
    monkeypatch.setattr("acme_manager.server.http01.ca_request._TIMEOUT_SECONDS", 600)
    monkeypatch.setattr("acme_manager.server.http01.ca_request._CONNECT_TIMEOUT_SECONDS", 600)
    names = [f"site{number}.test" for number in range(name_count)]
    lookup = MemoryLookup({f"{name} A": [ADDRESS] for name in names})
    async with open_api(lookup=lookup) as api, open_network(api, tmp_path):
        host = Host(api)
        for _ in range(12):
            results = await host.run_agent(tmp_path / "a", names)
            assert {result.status for result in results.values()} == {"reaches_host"}


async def test_agent_sends_batches_and_asks_for_no_probe_without_its_relay(tmp_path):
    names = [f"site{number}.test" for number in range(MAX_NAMES_PER_VERIFICATION + 1)]
    async with open_api(lookup=MemoryLookup({"site0.test A": [PUBLIC]})) as api:
        probed = record_probes(api)
        host = Host(api)
        await host.post("verification", 400, names=names)
        results = await host.run_agent(tmp_path, names)
        assert (results[names[0]].status, results[names[-1]].status, probed) == ("not_checked", "missing", set())


async def test_agent_replaces_a_challenge_that_the_server_has_lost(tmp_path, monkeypatch):
    async with open_api(lookup=MemoryLookup({f"{NAME} A": [PUBLIC]})) as api:
        verifier = api.services.hosts.name_verifier

        def create_lost_challenge(_token):
            monkeypatch.undo()
            return NameChallenge(token="acme-manager-host-lost", value="a")

        monkeypatch.setattr(verifier, "create_challenge", create_lost_challenge)
        enable_relay(tmp_path)
        assert (await Host(api).run_agent(tmp_path, [NAME]))[NAME].status == "reaches_host"


async def test_challenge_works_once_for_its_own_token_and_expires(mock_clock):
    async with open_api(lookup=MemoryLookup({f"{NAME} A": [PUBLIC]})) as api:
        host = Host(api)
        first, second = [(await host.post("challenge"))["token"] for _ in range(2)]
        await Host(api, "bob").post("verification", 409, token=first, names=[NAME])
        await host.post("verification", token=first, names=[NAME])
        await host.post("verification", 409, token=first, names=[NAME])
        mock_clock.jump(name_verifier.CHALLENGE_LIFETIME_SECONDS)
        await host.post("verification", 409, token=second, names=[NAME])
        assert host.list_unverified(NAME) == []
        mock_clock.jump(name_verifier.VERIFICATION_LIFETIME_SECONDS)
        assert host.list_unverified(NAME) == [NAME]


async def test_contrary_result_ends_a_verification_and_nothing_is_audited():
    lookup = MemoryLookup({f"{NAME} A": [PUBLIC]})
    async with open_api(lookup=lookup) as api, audited(api):
        old_host, new_host = Host(api), Host(api, "bob")
        await old_host.verify(NAME)
        await old_host.post("verification", names=[NAME])
        assert old_host.list_unverified(NAME) == []
        await new_host.verify(NAME)
        assert (old_host.list_unverified(NAME), new_host.list_unverified(NAME)) == ([NAME], [])
        lookup.records_of.clear()
        await new_host.verify(NAME)
        assert new_host.list_unverified(NAME) == [NAME]
        assert not await entries(api)


async def test_check_of_presence_repeats_only_foreign_answers_and_allows_no_order():
    names = [NAME, "balanced.example.com"]
    probed_names = []

    async def probe(name, _address, _challenge):
        is_foreign = name != NAME and name not in probed_names
        probed_names.append(name)
        return ChallengeAnswer(Responder.OTHER if is_foreign else Responder.HOST, "ok")

    async with open_api(lookup=MemoryLookup({f"{name} A": [PUBLIC] for name in names})) as api:
        set_probe(api, probe)
        host = Host(api)
        token = (await host.post("challenge"))["token"]
        results = (await host.post("verification", token=token, names=names, only_presence=True))["names"]
        assert [results[name]["status"] for name in names] == ["reaches_host", "shared"]
        assert (probed_names.count(NAME), host.list_unverified(*names)) == (1, names)


async def test_server_probes_only_allowed_names_for_a_host_with_the_permission():
    lookup = MemoryLookup({f"{NAME} A": [PUBLIC], "other.test A": ["192.0.2.2"]})
    lookup.failing.add("broken.example.com")
    async with open_api(lookup=lookup) as api:
        await api.services.access.teams.save_team("alice", Team(names=("*.example.com",)))
        probed = record_probes(api)
        names = (NAME, "other.test", "*.example.com", "not a name", "broken.example.com")
        assert await Host(api).verify(*names) == ["reaches_host", "not_allowed", *["not_checked"] * 2, "unreachable"]
        assert await Host(api, "bob", None).verify(NAME, "gone.test") == ["not_checked", "missing"]
        assert probed == {PUBLIC}


async def test_only_public_addresses_count_for_a_public_ca():
    records = {"mixed.test A": ["10.0.0.1", PUBLIC], "inner.test A": ["10.0.0.1"], "inner.test AAAA": ["::ffff:a00:1"]}
    ca = MemoryCa()
    async with open_api(lookup=MemoryLookup(records), ca=ca) as api:
        host = Host(api)
        assert await host.verify("inner.test") == ["reaches_host"]
        probed = record_probes(api)
        ca.said = replace(ca.said, caa_identities=("ca.test",))
        assert await host.verify("mixed.test", "inner.test") == ["reaches_host", "missing"]

        async def fail(_deadline):
            raise IssuerUnavailable("down", 5)

        ca.fetch_metadata = fail
        assert await host.verify("inner.test") == ["unreachable"]
        assert (probed, host.list_unverified("inner.test")) == ({PUBLIC}, ["inner.test"])


async def test_failed_lookup_is_unknown_and_has_its_reason():
    lookup = MemoryLookup({})
    lookup.failing.add(NAME)
    async with open_api(lookup=lookup) as api:
        result = (await Host(api).post("verification", names=[NAME]))["names"][NAME]
        assert result["status"] == "unreachable"
        assert result["detail"] == f"the server's DNS lookup has failed: {NAME} can't be looked up"
        assert await Host(api, "bob", None).verify(NAME) == ["not_checked"]


async def test_oversized_name_is_refused_and_not_repeated():
    async with open_api() as api:
        problem = await Host(api).post("verification", 400, names=[NAME, "a" * 254])
        assert "at most 253 characters" in problem["detail"]
        assert "a" * 40 not in str(problem)  # longer than the random request ID


async def test_silent_name_holds_back_no_other_name(autojump_clock):
    lookup = MemoryLookup({f"{NAME} A": [PUBLIC]})
    lookup.silent.add("slow.test")
    async with open_api(lookup=lookup) as api:
        assert await Host(api).verify("slow.test", NAME) == ["unreachable", "reaches_host"]


async def test_rate_is_limited_for_each_token_and_for_the_server(mock_clock, monkeypatch):
    monkeypatch.setattr(name_verifier, "NAME_BURST_PER_TOKEN", 3)
    monkeypatch.setattr(name_verifier, "_NAME_BURST_PER_SERVER", 5)
    names = ["a.test", "b.test"]
    async with open_api(lookup=MemoryLookup({})) as api:
        host = Host(api, permission=None)
        await host.post("verification", names=names)
        await host.post("verification", 429, names=names)
        await Host(api, "bob").post("verification", names=names)
        await Host(api, "carol").post("verification", 429, names=names)
        mock_clock.jump(1)
        await host.post("verification", names=names)
