"""Migrated sites need no file in certbot's folder, and an undo still restores the sites."""

from __future__ import annotations

import shutil

import pytest

from acme_manager.agent.cli.service_flags import ServiceRemoveFlags
from acme_manager.agent.cli.service_remove import remove_service
from acme_manager.agent.setup.challenges.model import ROUTE_FILE_NAME
from acme_manager.agent.setup.sites import switching, tls_options
from acme_manager.agent.setup.web_servers import nginx
from acme_manager.agent.web_config.files import ConfigFiles
from tests.unit.agent.certbot_files import write
from tests.unit.agent.cli.migrating_host import MigratingHost

pytestmark = pytest.mark.exhaustive

OPTION_FILES = {"options-ssl-nginx.conf": "ssl_protocols TLSv1.3;\n", "ssl-dhparams.pem": "parameters\n"}


@pytest.fixture
def host(tmp_path, monkeypatch, capsys):
    """A host with two sites as certbot's nginx plugin writes them."""
    host = MigratingHost(tmp_path / "root", monkeypatch, capsys)
    home = host.root / "etc/letsencrypt"
    write(home, OPTION_FILES)
    for name in ("a.test", "b.test"):
        host.add_site(name, file=host.add_lineage(name))
    lines = (
        f"  include {home}/options-ssl-nginx.conf; # managed by Certbot\n"
        f"  ssl_dhparam {home}/ssl-dhparams.pem; # managed by Certbot\n"
    )
    host.sites.write_text(host.sites.read_text().replace("}\n", f"{lines}}}\n"))
    return host


def read_copies(host):
    files = host.root.glob("etc/nginx/acme-manager/*")
    return {file.name: file.read_text() for file in files if file.name != ROUTE_FILE_NAME}


def test_migrated_sites_load_without_the_folder_of_certbot(host):
    assert host.migrate() == 0, host.output
    assert read_copies(host) == OPTION_FILES
    assert "letsencrypt" not in host.sites.read_text()
    shutil.rmtree(host.root / "etc/letsencrypt")
    assert len(nginx.read_editable_sites(ConfigFiles())) == 2


def test_removal_keeps_the_copies_for_the_other_site_and_an_undo_restores_both_sites(host):
    original = host.sites.read_text()
    assert host.migrate() == 0, host.output
    assert remove_service(host.places, "le/a.test", ServiceRemoveFlags(yes=True)) == 0
    assert read_copies(host) == OPTION_FILES
    assert host.sites.read_text().count("nginx/acme-manager/") == len(OPTION_FILES)
    assert host.setup("--undo", "--all", "--yes") == 0, host.output
    assert host.sites.read_text() == original


def test_rollback_removes_the_new_copies(host):
    files = host.read_files()
    host.rejected_text = "nginx/acme-manager/"
    assert host.migrate() != 0
    assert host.sites.read_text() == files[host.sites]
    assert read_copies(host) == {}


def test_sites_that_were_migrated_without_copies_are_switched_later_and_stay_undoable(host, monkeypatch):
    original = host.sites.read_text()
    monkeypatch.setattr(switching, "add_option_copies", lambda _server, change, *_: change)
    monkeypatch.setattr(tls_options, "detect_web_servers", lambda: {"nginx": nginx.WEB_SERVER})
    assert host.migrate() == 0, host.output
    files = host.read_files()
    for flags, exit_code in (("--dry-run",), 0), ((), 1), (("--yes", "--undo"), 2):
        assert host.setup("--copy-tls-options", *flags) == exit_code, host.output
        assert host.read_files() == files
    host.events.clear()
    for _ in range(2):
        assert host.setup("--copy-tls-options", "--yes") == 0, host.output
        assert host.events == ["reload", "agent"]
    assert read_copies(host) == OPTION_FILES
    assert "letsencrypt" not in host.sites.read_text()
    assert host.setup("--undo", "--yes") == 0, host.output
    assert host.sites.read_text() == original


def test_undo_after_the_purge_of_certbot_says_how_to_continue(host):
    assert host.migrate() == 0, host.output
    shutil.rmtree(host.root / "etc/letsencrypt")
    files = host.read_files()
    assert (host.setup("--undo", "--all", "--yes"), host.read_files()) == (1, files)
    assert "nginx could not load its restored configuration" in host.output
    assert "options-ssl-nginx.conf can't be read" in host.output
    assert "install certbot again" in host.output
