"""What the agent reports about the ACME client that a migration has left on the host."""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from acme_manager.agent.host import service_config
from acme_manager.agent.host.listeners import LocalServiceId, TcpListener
from acme_manager.agent.verification import old_clients, services, verifier
from acme_manager.agent.verification.attribution import add_advice_facts
from acme_manager.agent.verification.observations import ServedCertificateObservation
from acme_manager.agent.verification.sites import SiteMatch
from acme_manager.common.tls_probe import sampling
from acme_manager.common.tls_probe.leaf import LeafCertificate
from acme_manager.domain.hosts.sites import SYNC_COMMAND
from tests.unit.agent.harness import Host, host
from tests.unit.domain.discovery.samples import make_certificate, pem

__all__ = ["host"]

NAME = "www.example.com"
WWW = {"domain": NAME, "issuer": "ca"}
OLD = make_certificate(NAME, NAME, "dropped.example.com", by="E7", serial=0x4D)
LIVE = f"etc/letsencrypt/live/{NAME}/fullchain.pem"
RENEWAL = f"etc/letsencrypt/renewal/{NAME}.conf"


@pytest.fixture
def write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, host: Host):
    """Give the host a certbot that renews, and return a function that writes further files."""
    root = tmp_path / "root"
    monkeypatch.setattr(service_config, "_CONFIG_ROOT", root / "etc")
    monkeypatch.setattr(old_clients, "_ROOT", root)
    monkeypatch.setattr(services, "find_tcp_listeners", list)

    def write(path: str, text: str = "") -> Path:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text.replace("ROOT/", f"{root}/"))
        return root / path

    write(LIVE, pem(OLD))
    write(RENEWAL, f"fullchain = ROOT/{LIVE}\n[renewalparams]\n")
    host.configure(WWW)
    return write


async def report(host: Host) -> tuple[list[str], list[dict]]:
    """Return the names of the discovered files, and the old certificates in the host's report."""
    await host.run()
    files = [found["file"].partition("/root/etc/")[2] for found in host.server.discovery_report["found"]]
    return files, host.server.reports[-1]["certificates"][0].get("old_clients", [])


async def test_replaced_certificate_is_discovered_only_while_a_service_names_its_file(host, write) -> None:
    renewed = [{"client": "certbot", "serial": "4d", "renews": True}]
    write("etc/letsencrypt/renewal-hooks/deploy/log", f"openssl x509 -in ROOT/{LIVE}")
    assert await report(host) == ([], renewed)
    write("etc/app.conf", f"certificate ROOT/{LIVE}")
    assert await report(host) == ([LIVE.removeprefix("etc/")], renewed)


async def test_certificate_without_a_replacement_is_still_discovered(host, write) -> None:
    write(LIVE, pem(make_certificate("printer.example.com", "printer.example.com")))
    assert await report(host) == ([LIVE.removeprefix("etc/")], [])


async def test_nothing_is_reported_without_discovery(host, write) -> None:
    host.configure(WWW, discover=False)
    await host.run()
    assert "old_clients" not in host.server.reports[-1]["certificates"][0]


async def test_stopped_clients_are_told_from_clients_that_renew(host, write) -> None:
    write(RENEWAL, f"fullchain = ROOT/{LIVE}\n[renewalparams]\nautorenew = False\n")
    write(f"home/web/.acme.sh/{NAME}_ecc/fullchain.cer", pem(OLD))
    settings = write(f"home/web/.acme.sh/{NAME}_ecc/{NAME}.conf")
    write(f"etc/lego/certificates/{NAME}.json")
    write(f"etc/lego/certificates/{NAME}.crt", pem(OLD))
    files, reported = await report(host)
    assert files == []
    assert {old["client"]: old.get("renews") for old in reported} == {"acme.sh": True, "certbot": None, "lego": None}
    settings.rename(f"{settings}.removed")
    _, reported = await report(host)
    assert not any(old.get("renews") for old in reported)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("days_newer", "code"), [(-1, "outdated"), (1, "wrong_certificate")])
async def test_site_that_returns_to_the_old_files_gets_the_fix(host, write, monkeypatch, days_newer, code) -> None:
    await host.run()
    ours = LeafCertificate.from_pem_chain(host.text(f"ca/{NAME}.crt") + host.text(f"ca/{NAME}.ca.crt"))
    fingerprint = LeafCertificate.from_certificate(OLD).fingerprint
    served = replace(
        ours, fingerprint=fingerprint, serial="4d", not_before=ours.not_before + timedelta(days=days_newer)
    )
    listener = TcpListener(LocalServiceId(), "nginx", "127.0.0.1", 443, frozenset())

    async def handshake(*_) -> LeafCertificate:
        return served

    def locate_sites(*_) -> services.HostSites:
        return services.HostSites({listener: services.PortSites(has_tls=True, names={NAME})})

    async def find_fault() -> str:
        await host.run()
        (fault,) = host.server.reports[-1]["certificates"][0]["served"]["faults"]
        assert (fault["code"], fault["has_fix"]) == (code, True)
        return fault["message"]

    monkeypatch.setattr(services, "locate_sites", locate_sites)
    monkeypatch.setattr(sampling, "fetch_served_certificate", handshake)
    monkeypatch.setattr(verifier, "RELOAD_WAIT_SECONDS", 0)
    write("etc/nginx/nginx.conf", f"ssl_certificate ROOT/{LIVE};")
    message = await find_fault()
    assert f"use the files in {host.certificates} instead of /" in message
    assert "Nothing renews" not in message
    served = replace(served, names=type(served.names)([NAME, "shop.example.com"]))  # as after `certbot --expand`
    assert "add shop.example.com to the certificate, unless no longer needed" in await find_fault()
    write(RENEWAL, "[renewalparams]\nautorenew = False\n")
    host.configure({"install": f"ca/{NAME}"})
    message = await find_fault()
    assert "Nothing renews that certificate, because certbot's renewal is stopped" in message
    assert f"run `{SYNC_COMMAND}` on this host" in message


@pytest.mark.parametrize("site_match", SiteMatch)
def test_sync_names_a_site_with_an_unknown_file_unless_the_site_is_for_other_names(site_match) -> None:
    observation = ServedCertificateObservation(
        identity=f"ca/{NAME}",
        listener=TcpListener(LocalServiceId(session=1), "apache2", "0.0.0.0", 8448, frozenset()),
        name=NAME,
        leaf=Mock(),
        status=Mock(),
        verdict=Mock(),
        site_match=site_match,
        other_file=LIVE,
    )
    (advised,) = add_advice_facts([Mock()], [observation], [])
    assert advised.sync_command == ("" if site_match is SiteMatch.OTHER_SITE else f"{SYNC_COMMAND} {NAME}")
