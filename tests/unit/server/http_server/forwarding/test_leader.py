"""Tests how a node authenticates the leader, and what `/ready` reports when that fails."""

from __future__ import annotations

from pathlib import Path

import attrs
import pytest
from quart import Response

from acme_manager.common.config.model import Flags
from acme_manager.server.http_server.forwarding.forward import open_leader_forwarder
from acme_manager.server.http_server.tls import contexts as api_tls
from acme_manager.server.http_server.tls.contexts import ServerTlsManager
from tests.fakes.single_node import SingleNode
from tests.support.tls import self_signed, server_files
from tests.unit.server.api.socket_server import Follower, Recorder, serving
from tests.unit.server.http_server.forwarding.helpers import FollowerWithLeaderCertificate, check_forwarding, eventually


@pytest.fixture
def flags(tmp_path: Path) -> Flags:
    """Return the flags for a self-signed certificate without an address."""
    certificate, key = self_signed(tmp_path)
    return Flags(tls_cert_file=str(certificate), tls_key_file=str(key))


@pytest.fixture(autouse=True)
def short_check_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api_tls, "_POLL_INTERVAL_SECONDS", 0.02)


@pytest.mark.parametrize("client_ca", [False, True])
async def test_leader_is_authenticated_by_published_certificate(flags: Flags, *, client_ca: bool) -> None:
    flags = attrs.evolve(flags, tls_client_ca_file=flags.tls_cert_file if client_ca else "")
    tls, recorder = ServerTlsManager(flags), Recorder()
    async with serving(recorder.app, tls=tls) as leader:
        assert await check_forwarding(FollowerWithLeaderCertificate(leader.url, tls.certificate), tls) is None
        requests = [(scope["method"], scope["path"]) for scope in recorder.scopes]
        assert requests == [("GET", "/health")]


async def test_shared_certificate_is_fallback_for_leader_authentication(flags: Flags) -> None:
    async with serving(Recorder().app, tls=ServerTlsManager(flags)) as leader:
        assert await check_forwarding(FollowerWithLeaderCertificate(leader.url), ServerTlsManager(flags)) is None


@pytest.mark.exhaustive
async def test_untrusted_leader_error_says_what_to_change(flags: Flags, tmp_path: Path) -> None:
    leader_tls = ServerTlsManager(flags)
    self_signed(tmp_path)
    async with serving(Recorder().app, tls=leader_tls) as leader:
        error = await check_forwarding(FollowerWithLeaderCertificate(leader.url), ServerTlsManager(flags))
    assert error is not None
    assert f"the leader 'node-b' at {leader.url} can't be reached: certificate verify failed: self-signed" in error
    assert "common.ring_keys does not list `plaintext`" in error


@pytest.mark.exhaustive
@pytest.mark.parametrize("trusted", [True, False])
async def test_unpublished_certificate_requires_trusted_ca(flags: Flags, tmp_path: Path, trusted: bool) -> None:
    """For example, the certificate of a proxy in front of the leader."""
    files = server_files(tmp_path)
    leader_tls = ServerTlsManager(Flags(tls_cert_file=str(files.chain), tls_key_file=str(files.key)))
    own = ServerTlsManager(attrs.evolve(flags, tls_client_ca_file=str(files.ca) if trusted else flags.tls_cert_file))
    own_server = ServerTlsManager(flags)
    async with serving(Recorder().app, tls=leader_tls) as proxy:
        cluster = FollowerWithLeaderCertificate(proxy.url, own.certificate)
        async with open_leader_forwarder(cluster, own) as api:
            for _ in range(2):
                error = (await api.check_leader_reachable())["forwarding"]
                assert error is None if trusted else error and "certificate verify failed" in error
            async with serving(Recorder().app, tls=own_server) as itself:  # the proxy has gone
                cluster.url = itself.url
                assert [(await api.check_leader_reachable())["forwarding"] is None for _ in range(2)][-1]


async def test_expired_certificate_still_authenticates_leader(tmp_path: Path) -> None:
    """Otherwise nodes could not renew the certificate through the cluster."""
    certificate, key = self_signed(tmp_path, expired=True)
    tls = ServerTlsManager(Flags(tls_cert_file=str(certificate), tls_key_file=str(key)))
    async with serving(Recorder().app, tls=tls) as leader:
        assert await check_forwarding(FollowerWithLeaderCertificate(leader.url, tls.certificate), tls) is None


@pytest.mark.exhaustive
async def test_renewed_certificate_is_published_once_served(flags: Flags, tmp_path: Path) -> None:
    tls, cluster = ServerTlsManager(flags), SingleNode("node-b")
    async with open_leader_forwarder(cluster, tls), serving(Recorder().app, tls=tls) as leader:
        await eventually(lambda: cluster.get("member/node-b/tls") == tls.certificate)
        first = tls.certificate
        self_signed(tmp_path)
        await eventually(lambda: cluster.get("member/node-b/tls") not in {None, first})
        published = cluster.get("member/node-b/tls")
        assert (
            await check_forwarding(FollowerWithLeaderCertificate(leader.url, published), ServerTlsManager(flags))
            is None
        )
        assert "verify failed" in (
            await check_forwarding(FollowerWithLeaderCertificate(leader.url, first), ServerTlsManager(flags)) or ""
        )


async def test_rejected_client_certificate_is_reported(flags: Flags, tmp_path: Path) -> None:
    files = server_files(tmp_path)
    tls = ServerTlsManager(attrs.evolve(flags, tls_client_ca_file=str(files.ca)))
    async with serving(Recorder().app, tls=tls) as leader:
        error = await check_forwarding(FollowerWithLeaderCertificate(leader.url, tls.certificate), tls)
    assert error is not None
    assert "does not accept this node's TLS certificate as a client certificate (self-signed certificate)" in error


async def test_leader_check_requires_healthy_leader() -> None:
    async def fail() -> Response:
        return Response(b"", 502)

    tls = ServerTlsManager(Flags())
    async with serving(Recorder(fail).app) as leader:
        assert "returned status 502" in (await check_forwarding(Follower(leader.url), tls) or "")
    assert "can't be reached" in (await check_forwarding(Follower(leader.url), tls) or "")


async def test_leader_check_is_skipped_without_leader() -> None:
    cluster = Follower()
    async with open_leader_forwarder(cluster, ServerTlsManager(Flags())) as api:
        assert await api.check_leader_reachable() == {}
        cluster.leading = True
        assert await api.check_leader_reachable() == {"forwarding": None}
