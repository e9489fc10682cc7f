"""A change to a real nginx either loses nothing for clients, or is rolled back."""

from __future__ import annotations

import signal
import socket
from unittest.mock import AsyncMock

import pytest
import trio
import trustme
from cryptography import x509
from msgspec.structs import replace

from acme_manager.agent.setup.transaction import addresses, comparison
from acme_manager.agent.setup.transaction.apply import ChangeRolledBack, WebServerTransaction
from acme_manager.agent.setup.transaction.interruption import defer_interruption
from acme_manager.agent.setup.web_servers import change, nginx
from acme_manager.agent.setup.web_servers.key_types import SiteCertificate
from acme_manager.agent.setup.web_servers.readings import ConfigReadings
from acme_manager.agent.setup.web_servers.routing import NameOutcome
from acme_manager.common.errors import Conflict
from acme_manager.domain.certificates.client_validation import TrustStore
from tests.integration.agent.web_server import NAME, WebServer
from tests.support.program import Program
from tests.support.self_signed import write_certificate

CLIENT_CERTIFICATES = "ssl_verify_client optional_no_ca;"
RSA_CIPHERS = "ssl_ciphers ECDHE-RSA-AES128-GCM-SHA256;"


class Host:
    """An nginx with one site. A reload is a restart, so that no old worker answers."""

    def __init__(self, folder, monkeypatch):
        self.server = WebServer("nginx", folder, monkeypatch)
        self.program = None
        self.signals = []
        self.trust = TrustStore(())
        self.old = write_certificate(folder / "old.pem", "RSA", [NAME])
        self.new = write_certificate(folder / "agent/new.pem", "ECDSA", [NAME])
        monkeypatch.setattr(change.WebServerDriver, "test_and_reload", lambda *_: self.reload())
        monkeypatch.setattr(comparison, "RETRY_DELAYS_SECONDS", [0])
        monkeypatch.setattr(comparison, "_POLL_INTERVAL_SECONDS", 0)

    def start(self, lines, listen="ssl"):
        self.server.configure(self.server.folder / "old.pem")
        text = self.server.config.read_text().replace(" ssl;", f" {listen}; ssl_protocols TLSv1.2 TLSv1.3; {lines}")
        self.server.config.write_text(text)
        self.reload()
        return text

    def reload(self):
        async def listens():
            await (await trio.open_tcp_stream("127.0.0.1", self.server.port)).aclose()

        if self.program:
            self.program.kill()
        self.program = Program(argv=self.server.command, folder=self.server.folder)
        self.program.start()
        trio.run(self.program.ready, listens)
        for number in self.signals:
            signal.raise_signal(number)

    def install(self, old_lines="", new_lines=""):
        """Install the certificate, with an editor that also replaces some lines."""
        new = self.server.describe(self.server.folder / "agent/new.pem", "ECDSA")
        plan = nginx.WEB_SERVER.plan_change(new)
        edits = [replace(edit, after=edit.after.replace(old_lines, new_lines)) for edit in plan.edits]
        with defer_interruption() as interruption:
            return WebServerTransaction(
                server=nginx.WEB_SERVER,
                change=replace(plan, edits=edits),
                trust=self.trust,
                interruption=interruption,
                new_files=[new.file],
            ).run()


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = Host(tmp_path, monkeypatch)
    yield host
    host.program.kill()


@pytest.mark.parametrize(
    ("before", "after", "loss"),
    [
        (RSA_CIPHERS, RSA_CIPHERS, "TLS 1.2 clients can no longer connect.*may require an RSA certificate"),
        (CLIENT_CERTIFICATES, "", "no longer requests a client certificate"),
        ("return 200;", "return 403;", "status 403 instead of status 200"),
        ("return 200;", "return 444;", "no HTTP response instead of status 200"),
        ("return 200;", "return 301 https://$http_host/;", "redirects in a loop"),
        (
            "return 200;",
            "return 302 https://login.test/?secret;",
            r"302 to https://login.test/\? instead of status 200",
        ),
        ("return 301 https://a.test/;", "return 301 https:///;", "301 to https:/// instead of"),
    ],
)
def test_loss_is_rolled_back(host, before, after, loss):
    text = host.start(before)
    with pytest.raises(ChangeRolledBack, match=f"(?s){loss}.*answer as before"):
        host.install(before, after)
    assert (host.server.config.read_text(), host.server.fetch_certificate(NAME)) == (text, host.old)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_signal_is_rolled_back_even_if_it_is_repeated(host, number):
    text = host.start("")
    host.signals = [number]
    handler = signal.signal(number, signal.default_int_handler)  # a test run in the background ignores some signals
    try:
        with pytest.raises(ChangeRolledBack, match=f"(?s){number.name}.*answer as before"):
            host.install()
    finally:
        signal.signal(number, handler)
    assert (host.server.config.read_text(), host.server.fetch_certificate(NAME)) == (text, host.old)


@pytest.mark.parametrize(
    ("lines", "listen"),
    [("return 502;", "ssl"), ("return 301 https://$http_host/;", "ssl"), (CLIENT_CERTIFICATES, "ssl proxy_protocol")],
)
def test_site_that_was_broken_or_restricted_blocks_nothing(host, lines, listen):
    host.start(lines, listen)
    result = host.install()
    assert NAME in {outcome.name for outcome in result.confirmed}
    assert (result.differences, result.not_compared) == ([], [])


def test_lost_second_key_type_is_rolled_back(host, monkeypatch):
    monkeypatch.setattr(comparison.SiteComparison, "_wait_for_reload", AsyncMock())
    ecdsa = host.server.folder / "ecdsa.pem"
    write_certificate(ecdsa, "ECDSA", [NAME])
    host.start(f"ssl_certificate {ecdsa}; ssl_certificate_key {ecdsa};")
    with pytest.raises(ChangeRolledBack, match=r"(?s)support only RSA can no longer connect.*answer as before"):
        host.install("/old.pem", "/agent/new.pem")


def test_second_key_type_that_the_plan_did_not_predict_is_reported(host, monkeypatch):
    monkeypatch.setattr(comparison.SiteComparison, "_wait_for_reload", AsyncMock())
    old = host.server.folder / "old.pem"
    host.start("return 200;")
    result = host.install("return 200;", f"return 200; ssl_certificate {old}; ssl_certificate_key {old};")
    assert [text for text in result.differences if NAME in text and "another certificate than planned" in text]


def test_staging_certificate_is_refused_before_any_client_gets_it(host):
    production = trustme.CA()
    for root, file in ((production, "old.pem"), (trustme.CA(), "agent/new.pem")):
        root.create_child_ca().issue_cert(NAME).private_key_and_cert_chain_pem.write_to_path(host.server.folder / file)
    host.trust = TrustStore([x509.load_pem_x509_certificate(production.cert_pem.bytes())])
    text = host.start("")
    program = host.program
    with pytest.raises(Conflict, match="loses its trusted certificate"):
        host.install()
    assert (host.server.config.read_text(), host.program) == (text, program)


def test_other_difference_is_reported(host):
    host.start("return 200;")
    (difference,) = host.install("return 200;", "return 204;").differences
    assert difference.endswith("status 204 instead of status 200")


def test_redirect_with_a_random_part_is_no_loss(host):
    host.start("return 302 https://login.test/$request_id;")
    assert NAME in {outcome.name for outcome in host.install().confirmed}


def test_port_that_the_web_server_has_for_another_purpose_gets_no_site(monkeypatch, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as stream_server:
        address = stream_server.getsockname()
        monkeypatch.setattr(addresses, "list_listening_addresses", lambda _: [address])
        outcome = NameOutcome(name=NAME, address=address, before=(), after=(SiteCertificate(path=tmp_path),))
        addresses.require_ports_available(nginx.WEB_SERVER, [outcome], ConfigReadings())
        with pytest.raises(change.WebServerRefused, match="could not start"):
            addresses.require_ports_available(
                nginx.WEB_SERVER, [replace(outcome, is_new_address=True)], ConfigReadings()
            )
