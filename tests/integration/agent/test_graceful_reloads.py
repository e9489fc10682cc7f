"""A transaction judges the new workers, although a reload may return early, or succeed without any effect."""

from __future__ import annotations

import os
import signal
import threading
import time

import pytest
import trio

from acme_manager.agent.setup.transaction import apply, comparison
from acme_manager.agent.setup.transaction.apply import ChangeRolledBack, WebServerTransaction
from acme_manager.agent.setup.transaction.interruption import defer_interruption
from acme_manager.agent.setup.web_servers import change
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit, WebServerConfigChange, WebServerDriver
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.common.tls_probe.target import ProbeTarget
from acme_manager.common.tls_probe.visits import visit_tls_site
from acme_manager.domain.certificates.client_validation import TrustStore
from tests.integration.agent.web_server import NAME, WebServer
from tests.support.program import Program
from tests.support.self_signed import write_certificate

TEST_AND_RELOAD = WebServerDriver.test_and_reload
RELOAD_DELAY_SECONDS = 1.0
RELOAD_SIGNALS = {"nginx": signal.SIGHUP, "apache2": signal.SIGUSR1, "haproxy": signal.SIGUSR2}
APACHE_SETTINGS = "LoadModule alias_module /usr/lib/apache2/modules/mod_alias.so\nUser #65534\nGroup #65534\n"


class Host:
    """A web server with a main process and workers, whose one site answers with status 204."""

    def __init__(self, kind, folder, monkeypatch):
        self.server = WebServer(kind, folder, monkeypatch)
        self.driver = self.server.module.WEB_SERVER
        self.reloads = []
        write_certificate(folder / "site.pem", "ECDSA", [NAME])
        self.server.configure(folder / "site.pem")
        text = self.server.config.read_text()
        command = self.server.command
        if kind == "nginx":
            text = text.replace(" ssl;", " ssl; return 204;")
            command = (*command[:-1], "daemon off;")
        elif kind == "apache2":
            text = APACHE_SETTINGS + text.replace("SSLEngine on", "SSLEngine on\nRedirect 204 /")
            command = (*command[:-1], "-DFOREGROUND")
        else:
            text += "  http-request return status 204\n"
            command = (*command, "-W", "-db")
        self.server.config.write_text(text)
        time.sleep(0.05)  # the kernel rounds a process's start time down
        self.program = Program(argv=command, folder=folder)
        monkeypatch.setattr(WebServerDriver, "test_and_reload", lambda *_: self._reload_later())
        monkeypatch.setattr(comparison, "RETRY_DELAYS_SECONDS", [0])

    def _reload_later(self):
        self.reloads.append(
            threading.Timer(RELOAD_DELAY_SECONDS, self.program.send, [RELOAD_SIGNALS[self.server.kind]])
        )
        self.reloads[-1].start()

    async def fetch_status(self):
        status = (await visit_tls_site(ProbeTarget(host="127.0.0.1", port=self.server.port), NAME, ())).status
        if not status:
            raise ConnectionError("the site does not answer")
        return status

    def format_config(self, status):
        return self.server.config.read_text().replace(" 204", f" {status}")

    def change_config(self, text):
        """Make a change that replaces no certificate, as a challenge route does."""
        edits = [ConfigFileEdit(path=self.server.config, before=self.server.config.read_text(), after=text)]
        outcomes = self.driver.predict_outcomes(edits, NewCertificate(names=[NAME], paths=[os.devnull]))
        with defer_interruption() as interruption:
            return WebServerTransaction(
                server=self.driver,
                change=WebServerConfigChange(edits=edits, outcomes=outcomes),
                trust=TrustStore(()),
                interruption=interruption,
                loads_earlier_edits=True,
            ).run()


@pytest.fixture(params=RELOAD_SIGNALS)
def host(request, tmp_path, monkeypatch):
    host = Host(request.param, tmp_path, monkeypatch)
    host.program.start()
    trio.run(host.program.ready, host.fetch_status)
    yield host
    for timer in host.reloads:
        timer.join()
    host.program.kill()


def test_loss_is_rolled_back_although_no_certificate_changes(host):
    with pytest.raises(ChangeRolledBack, match=r"(?s)status 403 instead of status 204.*answer as before"):
        host.change_config(host.format_config(403))
    assert trio.run(host.fetch_status) == 204


def test_edit_that_the_user_has_not_loaded_is_no_loss_of_the_change(host):
    host.server.config.write_text(host.format_config(403))
    result = host.change_config(host.server.config.read_text() + "# a route\n")
    assert (result.losses, result.differences, result.not_compared) == ([], [], [])
    assert trio.run(host.fetch_status) == 403


def test_loaded_configuration_needs_one_reload(host):
    host.change_config(host.server.config.read_text() + "# a route\n")
    assert len(host.reloads) == 1


def test_web_server_outside_its_unit_is_reloaded_without_systemd(host, tmp_path, monkeypatch):
    commands = []
    monkeypatch.setattr(WebServerDriver, "test_and_reload", TEST_AND_RELOAD)
    monkeypatch.setattr(change, "SYSTEMD_RUNTIME_DIR", tmp_path)
    monkeypatch.setattr(change, "run_host_command", lambda command: commands.append(command) or "")
    with pytest.raises(ChangeRolledBack, match=r"(?s)status 403 instead of status 204.*answer as before"):
        host.change_config(host.format_config(403))
    assert commands == [host.driver.build_test_command()] * 2


@pytest.mark.parametrize("host", ["nginx"], indirect=True)
def test_rejected_reload_is_rolled_back_with_the_logged_error(host, monkeypatch):
    monkeypatch.setattr(WebServerDriver, "test_and_reload", lambda *_: host.program.send(signal.SIGHUP))
    monkeypatch.setattr(apply, "RELOAD_TIMEOUT_SECONDS", 2)
    before = host.server.config.read_text()
    with pytest.raises(ChangeRolledBack, match=r'rejected the reload: open\(\) "/missing/a.log" failed \(2: No such'):
        host.change_config(before.replace("access_log off", "access_log /missing/a.log"))
    assert host.server.config.read_text() == before
