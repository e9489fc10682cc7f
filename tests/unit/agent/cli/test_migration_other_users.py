"""What a migration does about the users of the old files that are not sites."""

from __future__ import annotations

import pytest

from acme_manager.agent.setup.inventory import references
from acme_manager.agent.setup.inventory.host import take_inventory
from acme_manager.agent.setup.inventory.model import FileUser
from tests.support.tls import authority
from tests.unit.agent.certbot_files import write
from tests.unit.agent.cli.migrating_host import MigratingHost

pytestmark = pytest.mark.exhaustive


@pytest.fixture
def host(tmp_path, monkeypatch, capsys):
    return MigratingHost(tmp_path / "root", monkeypatch, capsys)


def test_other_lines_of_nginx_are_switched_or_named_and_the_undo_restores_them(host):
    file = host.add_lineage("a.test")
    chain = file.with_name("chain.pem")
    authority().cert_pem.write_to_path(chain)
    host.add_site("a.test", file=file)
    stapling = f"ssl_trusted_certificate {chain};"
    host.sites.write_text(host.sites.read_text().replace("}", f"  {stapling}\n}}"))
    main_file = host.sites.with_name("nginx.conf")
    http = f"http {{ {stapling} include {host.sites}; }}\n"
    main_file.write_text(f"{http}stream {{ server {{ ssl_certificate {file}; }} }}\n")
    sites = host.sites.read_text()
    assert host.migrate() == 0, host.output
    assert "letsencrypt" not in host.sites.read_text()
    advice = f"{main_file}:2: replace {file} with {host.places.get_certificate_dir()}/le/a.test.fullchain.pem"
    assert advice in host.output
    assert advice in host.server.details["a.test"]

    main_file.write_text(http)
    assert host.migrate() == 0, host.output
    assert (advice in host.output, f"{main_file}:1: replace {chain}" in host.output) == (False, True)
    assert not take_inventory(host.places).candidates, "the chain alone is no use of the certificate"
    assert host.setup("--undo", "--yes") == 0, host.output
    assert host.sites.read_text() == sites


@pytest.mark.parametrize("unit_file", ["app.service", "app@.service", "app.service.d/override.conf"])
def test_unit_file_and_its_process_get_one_folder_and_one_step(host, monkeypatch, unit_file):
    file = host.add_lineage("a.test")
    write(host.root, {f"etc/systemd/system/{unit_file}": f"ExecStart=/usr/bin/app --cert {file}\n"})
    process = FileUser(service="app", location="arguments or variables", target="files")
    monkeypatch.setattr(references, "_search_processes", lambda *_: [references.parse_settings(process, str(file))])
    assert host.migrate() == 3, host.output
    (entry,) = host.places.load_config(pull_only=True).certificates
    assert [str(export.folder) for export in entry.exports] == [f"{host.root}/etc/ssl/acme-manager/app"]
    assert host.output.count("Point ") == 1
    assert f"{unit_file}) to fullchain.pem" in host.output
