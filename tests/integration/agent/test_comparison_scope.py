"""On a real nginx or Apache with many sites, a transaction leaves out only the sites that its reload can't affect."""

from __future__ import annotations

import os
import time

import pytest
import trio
from msgspec.structs import replace

from acme_manager.agent.setup.transaction import comparison
from acme_manager.agent.setup.transaction.apply import ChangeRolledBack, WebServerTransaction
from acme_manager.agent.setup.transaction.interruption import defer_interruption
from acme_manager.agent.setup.transaction.scope import SAMPLED_NAMES_PER_ADDRESS, select_outcomes_to_compare
from acme_manager.agent.setup.web_servers import change
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.agent.setup.web_servers.routing import UNKNOWN_NAME
from acme_manager.domain.certificates.client_validation import TrustStore
from tests.integration.agent.web_server import NAME, WebServer
from tests.support.program import Program
from tests.support.self_signed import write_certificate

OTHER_NAMES = [f"other{number:02}.example.test" for number in range(SAMPLED_NAMES_PER_ADDRESS + 3)]
UNSAMPLED_NAME = OTHER_NAMES[-1]
NEIGHBOR_NAME = "workshop.example.test"  # has its site in the file of NAME
ALL_NAMES = {UNKNOWN_NAME, NAME, NEIGHBOR_NAME, *OTHER_NAMES}


class Host:
    """An nginx with a file for each site, and with a file that all sites include. A reload is a restart."""

    kind = "nginx"

    def __init__(self, folder, monkeypatch):
        self.server = WebServer(self.kind, folder, monkeypatch)
        self.driver = self.server.module.WEB_SERVER
        self.program = None
        self.sites = folder / "sites"
        self.shared_file = folder / "shared.conf"
        self.old_file = folder / "old.pem"
        write_certificate(self.old_file, "ECDSA", [NAME, NEIGHBOR_NAME, *OTHER_NAMES])
        write_certificate(folder / "agent/new.pem", "ECDSA", [NAME])
        self.new = self.server.describe(folder / "agent/new.pem", "ECDSA")
        self.sites.mkdir()
        self.shared_file.write_text("server_tokens on;\n")
        for name in OTHER_NAMES:
            (self.sites / name).write_text(self._format_site(name))
        (self.sites / NAME).write_text(self._format_site(NAME) + self._format_site(NEIGHBOR_NAME))
        self.server.configure_sites([])
        self.server.config.write_text(self._include_sites(self.server.config.read_text()))
        monkeypatch.setattr(change.WebServerDriver, "test_and_reload", lambda *_: self.reload())
        monkeypatch.setattr(comparison, "RETRY_DELAYS_SECONDS", [0])
        monkeypatch.setattr(comparison, "RELOAD_TIMEOUT_SECONDS", 1)

    def _include_sites(self, text):
        return text.replace("http {", "http {\ninclude sites/*;")

    def _format_site(self, name):
        return (
            f"server {{\nlisten {self.server.address} ssl;\nserver_name {name};\ninclude shared.conf;\n"
            f"ssl_certificate {self.old_file};\nssl_certificate_key {self.old_file};\nreturn 200;\n}}\n"
        )

    def reload(self):
        async def listens():
            await (await trio.open_tcp_stream("127.0.0.1", self.server.port)).aclose()
            if not pid_file.exists():  # both programs write the file some time after they have opened their ports
                raise ConnectionRefusedError

        pid_file = self.server.folder / "pid"
        if self.program:
            self.program.kill()
        pid_file.unlink(missing_ok=True)
        time.sleep(0.05)  # the kernel rounds a process's start time down
        self.program = Program(argv=self.server.command, folder=self.server.folder)
        self.program.start()
        trio.run(self.program.ready, listens)

    def list_compared_names(self, *further_edits):
        plan = self.driver.plan_change(self.new)
        plan = replace(plan, edits=[*plan.edits, *further_edits])
        return {outcome.name for outcome in select_outcomes_to_compare(self.driver, plan, [self.new.file])}

    def install(self, old_lines="", new_lines=""):
        """Install the certificate, with an editor that also replaces some lines."""
        plan = self.driver.plan_change(self.new)
        edits = [replace(edit, after=edit.after.replace(old_lines, new_lines)) for edit in plan.edits]
        with defer_interruption() as interruption:
            return WebServerTransaction(
                server=self.driver,
                change=replace(plan, edits=edits),
                trust=TrustStore(()),
                interruption=interruption,
                new_files=[self.new.file],
                compares_all_sites=False,
            ).run()


class ApacheHost(Host):
    """An Apache with a file for each site."""

    kind = "apache2"

    def _include_sites(self, text):
        return f"{text}Include {self.sites}/*\n"

    def _format_site(self, name):
        return (
            f"<VirtualHost {self.server.address}>\nServerName {name}\nSSLEngine on\n"
            f"SSLCertificateFile {self.old_file}\n</VirtualHost>\n"
        )


@pytest.fixture
def apache_host(tmp_path, monkeypatch):
    host = ApacheHost(tmp_path, monkeypatch)
    host.reload()
    yield host
    host.program.kill()


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = Host(tmp_path, monkeypatch)
    host.reload()
    yield host
    host.program.kill()


def test_edited_file_and_a_sample_of_the_other_sites_are_compared(host):
    assert host.list_compared_names() == {UNKNOWN_NAME, NAME, NEIGHBOR_NAME, *OTHER_NAMES[:SAMPLED_NAMES_PER_ADDRESS]}
    assert [outcome.name for outcome in host.install().confirmed] == [NAME]


@pytest.mark.parametrize("has_edited_site", [False, True])
def test_names_without_a_site_are_sampled_only_at_an_address_without_an_edited_site(host, has_edited_site):
    plan = host.driver.plan_change(host.new)
    address = ("::", 80)
    further = [
        replace(outcome, address=address, after=outcome.before, has_own_site=has_edited_site and outcome.name == NAME)
        for outcome in plan.outcomes
    ]
    plan = replace(plan, outcomes=[*plan.outcomes, *further])
    selected = select_outcomes_to_compare(host.driver, plan, [host.new.file])
    names = {outcome.name for outcome in selected if outcome.address == address}
    assert names == (ALL_NAMES if has_edited_site else host.list_compared_names())


def test_site_that_already_names_the_new_file_is_verified_outside_the_sample(host):
    host.install()
    assert [outcome.name for outcome in host.install().confirmed] == [NAME]


@pytest.mark.parametrize(("line", "compares_all"), [("server_tokens off;\n", True), ("# a comment\n", False)])
def test_new_directive_in_a_shared_file_has_all_sites_compared(host, line, compares_all):
    text = host.shared_file.read_text()
    edit = ConfigFileEdit(path=host.shared_file, before=text, after=text + line)
    assert (host.list_compared_names(edit) == ALL_NAMES) is compares_all


def test_change_of_the_default_site_has_all_sites_compared(host):
    (host.sites / NAME).rename(host.sites / "default")
    host.reload()
    assert host.list_compared_names() == ALL_NAMES


def test_certificate_that_was_not_loaded_yet_has_all_sites_compared(host):
    write_certificate(host.old_file, "ECDSA", [NAME, NEIGHBOR_NAME, *OTHER_NAMES])
    assert host.list_compared_names() == ALL_NAMES


def test_removed_site_that_still_answers_has_all_sites_compared(host):
    (host.sites / OTHER_NAMES[1]).unlink()
    assert host.list_compared_names() == ALL_NAMES


def test_loss_from_an_edit_that_was_not_loaded_yet_is_noticed(host):
    site = host.sites / UNSAMPLED_NAME
    site.write_text(site.read_text().replace("return 200", "return 403"))
    with pytest.raises(ChangeRolledBack, match=f"(?s){UNSAMPLED_NAME}.*status 403.*earlier changes"):
        host.install()


def test_sample_shows_a_loss_for_the_whole_address(host):
    with pytest.raises(ChangeRolledBack, match=OTHER_NAMES[0]):
        host.install(" ssl;", " ssl proxy_protocol;")


def test_apache_gets_a_sample_unless_an_edit_may_be_unloaded_or_an_edited_site_has_a_pattern(apache_host):
    host = apache_host
    assert host.list_compared_names() == {UNKNOWN_NAME, NAME, NEIGHBOR_NAME, *OTHER_NAMES[:SAMPLED_NAMES_PER_ADDRESS]}
    os.utime(host.server.folder / "pid", (0, 0))  # as if only the workers were newer than the files
    assert host.list_compared_names() == ALL_NAMES
    site = host.sites / NAME
    site.write_text(site.read_text().replace(NEIGHBOR_NAME, f"{NEIGHBOR_NAME}\nServerAlias *.workshop.test"))
    host.reload()
    assert host.list_compared_names() > ALL_NAMES
