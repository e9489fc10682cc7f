"""The real certbot renews at Pebble with the renewal file that an undo has edited. The agent's server is a fake."""

from __future__ import annotations

from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from cryptography import x509

from acme_manager.agent.setup.facts import HostFacts
from tests.browser.server_thread import server_thread
from tests.integration.agent.certbot_host import NAME, certbot, run_certbot
from tests.support.program import LOOPBACK, free_port
from tests.support.servers.bind import bind
from tests.support.servers.pebble import pebble
from tests.unit.agent.cli.syncing_host import SyncingHost

ZONE = "example.test"
REMOVED_NAME = f"old.{ZONE}"
MAX_RENEWALS = 5  # Pebble reuses one authorization in 100, whatever its settings are


class CertbotHost(SyncingHost):
    """Migrates a certificate that certbot has already obtained."""

    def add_lineage(self, *names: str) -> Path:
        return self.root / f"etc/letsencrypt/live/{names[0]}/fullchain.pem"


def migrate_remove_name_and_undo(root, monkeypatch, capsys) -> None:
    host = CertbotHost(root, monkeypatch, capsys, NAME, REMOVED_NAME)
    assert host.setup("--stop-old-client", "--yes") == 0, host.output
    host.sites.write_text(host.sites.read_text().replace(f"{NAME} {REMOVED_NAME};", f"{NAME};"))
    monkeypatch.setattr(HostFacts, "valid_names", {NAME})
    assert host.setup("--undo", "--all", "--yes") == 0, host.output


def read_names(config: Path) -> set[str]:
    leaf = x509.load_pem_x509_certificate((config / "live" / NAME / "cert.pem").read_bytes())
    return set(
        leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value.get_values_for_type(x509.DNSName)
    )


@asynccontextmanager
async def open_ca(folder: Path, http_port: int):
    records = {ZONE: [f"www A {LOOPBACK}", f"old A {LOOPBACK}"]}
    async with (
        bind(folder, {ZONE: "zonesub ANY"}, records=records) as dns,
        pebble(folder, dns=dns.at, http_port=http_port, chain_length=1) as ca,
    ):
        yield dns, ca


def test_certbot_renews_without_a_removed_name_after_an_undo(tmp_path, monkeypatch, capsys):
    root = tmp_path / "root"
    config = root / "etc/letsencrypt"
    port = free_port()
    with server_thread(partial(open_ca, tmp_path, port)) as servers:  # the agent's commands need the main thread
        dns, ca = servers.value
        options = ["--standalone", f"--http-01-port={port}", f"--domains={NAME},{REMOVED_NAME}"]
        servers.call(partial(certbot, tmp_path, ca, *options, config=config))
        assert read_names(config) == {NAME, REMOVED_NAME}
        servers.call(dns.remove, ZONE, REMOVED_NAME, "A")
        migrate_remove_name_and_undo(root, monkeypatch, capsys)

        for _ in range(MAX_RENEWALS):
            servers.call(run_certbot, tmp_path, ca, config, "renew", "--force-renewal", "--no-random-sleep-on-renew")
            if REMOVED_NAME not in read_names(config):
                break
        assert read_names(config) == {NAME}
