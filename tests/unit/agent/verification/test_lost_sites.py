"""A verified site that loses its TLS settings is a failure, and a deleted site is not. Each run is a new agent."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import attrs
import pytest

from acme_manager.agent.files.layout import EVIDENCE_FILE_PREFIX, get_certificate_paths
from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.setup.apply.agent_files import forget_released_sites
from acme_manager.agent.verification import evidence_store, services, verifier, web_servers
from acme_manager.agent.web_config.apache import read_apache_sites
from acme_manager.agent.web_config.nginx import read_nginx_sites
from acme_manager.common.tls_probe import sampling
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from tests.unit.agent.harness import Host, host
from tests.unit.domain.discovery.samples import make_certificate

pytestmark = pytest.mark.exhaustive

__all__ = ["host"]

NAME = "www.example.com"
LOST = f"no longer serves HTTPS for {NAME}"
OTHER_LEAF = LeafCertificate.from_certificate(make_certificate("blog", "blog"))


@attrs.define
class WebHost:
    """A host with a web server whose configuration is real, and whose ports are simulated."""

    host: Host
    file: Path
    program: str = "nginx"
    proxy: str = ""  # another program on port 443
    served: LeafCertificate | None = None  # None: port 443 is closed

    def list_listeners(self) -> list[TcpListener]:
        programs = {80: self.program, 443: self.proxy or self.program} if self.served else {80: self.program}
        return [
            TcpListener(LocalServiceId(session=1), program, "127.0.0.1", port, frozenset(), None)
            for port, program in programs.items()
        ]

    async def handshake(self, *_) -> LeafCertificate | None:
        return self.served

    def write_sites(self, *, tls: list[str], plain: list[str]) -> None:
        if self.program == "nginx":
            sites = [f"server {{ listen 127.0.0.1:443 ssl; server_name {name}; }}" for name in tls]
            sites += [f"server {{ listen 80; server_name {name}; }}" for name in plain]
            self.file.write_text(f"http {{ {' '.join(sites)} }}")
        else:
            sites = [f"<VirtualHost 127.0.0.1:443>\nServerName {name}\nSSLEngine on\n</VirtualHost>" for name in tls]
            sites += [f"<VirtualHost *:80>\nServerName {name}\n</VirtualHost>" for name in plain]
            self.file.write_text("\n".join(sites))

    async def deploy(self, site_name: str = NAME, domain: str = NAME) -> None:
        self.host.configure({"name": "web", "domain": domain, "issuer": "ca"})
        self.write_sites(tls=[site_name], plain=[site_name])
        await self.host.run()
        files = sorted(self.file.parent.rglob("web*.crt"), key=lambda file: len(file.name))
        self.served = LeafCertificate.from_pem_chain(files[0].read_text() + files[-1].read_text())
        assert await self.verify() == "deployed"

    async def verify(self, days_later: int = 0) -> str:
        self.host.clock.at += timedelta(days=days_later)
        await self.host.run()
        [reported] = self.host.server.reports[-1]["certificates"]
        if "served" not in reported:
            return reported.get("unseen", "not seen")
        return "deployed" if reported["served"].get("ok") else reported["served"]["why"]


@pytest.fixture
def web(host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> WebHost:
    web = WebHost(host, tmp_path / "sites.conf")
    readers = {
        "nginx": lambda files, _: read_nginx_sites(files, web.file),
        "apache2": lambda files, _: read_apache_sites(files, web.file, server_root=tmp_path),
    }
    monkeypatch.setattr(web_servers, "_READER_BY_PROGRAM", readers)
    monkeypatch.setattr(web_servers, "find_main_process", lambda _: (tmp_path, 0))
    monkeypatch.setattr(services, "find_tcp_listeners", web.list_listeners)
    monkeypatch.setattr(sampling, "fetch_served_certificate", web.handshake)
    monkeypatch.setattr(verifier, "RELOAD_WAIT_SECONDS", 0)
    return web


@pytest.mark.parametrize(
    ("program", "domain", "other_sites"),
    [
        ("nginx", NAME, []),
        ("apache2", "*.example.com", ["blog"]),
        pytest.param("nginx", NAME, ["blog"], marks=pytest.mark.long),
        pytest.param("apache2", "*.example.com", [], marks=pytest.mark.long),
    ],
)
async def test_overwritten_site_fails_from_the_reload_until_the_repair(web, program, domain, other_sites) -> None:
    web.program = program
    await web.deploy(domain=domain)
    web.write_sites(tls=other_sites, plain=[NAME])
    assert await web.verify() == "deployed"
    web.served = OTHER_LEAF if other_sites else None
    for days_later in (0, 31):
        message = await web.verify(days_later)
        assert f"{LOST}, because the site in {web.file}" in message
        assert f"run `{SYNC_COMMAND}` on this host" in message
        assert f"start {program}" not in message
    await web.deploy(domain=domain)


@pytest.mark.parametrize(
    ("other_sites", "was_lost"),
    [
        ([], True),
        (["blog"], False),
        pytest.param([], False, marks=pytest.mark.long),
        pytest.param(["blog"], True, marks=pytest.mark.long),
    ],
)
async def test_deleted_site_is_no_failure(web: WebHost, other_sites: list[str], was_lost: bool) -> None:
    await web.deploy()
    web.served = OTHER_LEAF if other_sites else None
    if was_lost:
        web.write_sites(tls=other_sites, plain=[NAME])
        assert LOST in await web.verify()
    web.write_sites(tls=other_sites, plain=["_", "*.example.com"])
    assert [await web.verify(), await web.verify(days_later=1)] == ["not seen", "not seen"]


async def test_overwritten_default_site_fails_until_the_evidence_is_deleted(web: WebHost) -> None:
    await web.deploy(site_name="_")
    web.write_sites(tls=[], plain=["_"])
    web.served = None
    assert LOST in await web.verify()
    assert LOST in await web.verify(days_later=1)
    next(web.file.parent.rglob(f"{EVIDENCE_FILE_PREFIX}*")).unlink()
    assert await web.verify() == "not seen"


async def test_site_that_an_undo_has_reverted_is_not_lost(web: WebHost) -> None:
    await web.deploy()
    web.write_sites(tls=[], plain=[NAME])
    web.served = None
    assert LOST in await web.verify()
    config = web.host.runner().load_config().config
    edit = SimpleNamespace(
        before=f"ssl_certificate {get_certificate_paths(config.common, 'web').certificate};", after=""
    )
    forget_released_sites(config, [edit])
    assert await web.verify() == "not seen"


async def test_site_behind_a_new_proxy_is_not_lost(web: WebHost) -> None:
    await web.deploy()
    web.write_sites(tls=[], plain=[NAME])
    web.proxy = "caddy"
    assert await web.verify() == "deployed"


async def test_second_nginx_does_not_hide_a_stopped_nginx(web: WebHost) -> None:
    await web.deploy()
    web.file = web.file.with_name("backend.conf")
    web.write_sites(tls=[], plain=[NAME])
    web.served = None
    await web.verify()
    assert "start nginx" in await web.verify(days_later=1)


@pytest.mark.parametrize(
    ("machine_ids", "is_rename"),
    [(["a", "a"], True), (["", "a", "a"], True), (["a.1", "a.2"], False), (["", ""], False)],
    ids=["rename", "rename after an upgrade", "shared folder", "no identifier"],
)
async def test_evidence_passes_to_a_new_name_only_on_the_same_machine(web, monkeypatch, machine_ids, is_rename) -> None:
    for machine_id in machine_ids[:-1]:
        monkeypatch.setattr(evidence_store, "read_machine_id", lambda machine_id=machine_id: machine_id)
        await web.deploy()
    monkeypatch.setattr(evidence_store, "read_machine_id", lambda: machine_ids[-1])
    web.write_sites(tls=["blog"], plain=[NAME])
    web.served = OTHER_LEAF
    for host_name in ("renamed", "renamed-again"):
        monkeypatch.setattr("socket.gethostname", lambda host_name=host_name: host_name)
        assert (LOST in await web.verify()) == is_rename
    await web.deploy()
