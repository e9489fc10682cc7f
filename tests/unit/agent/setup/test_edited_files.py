"""A rollback leaves what a person has done to a site's file, and the files of the agent that such a file names."""

from __future__ import annotations

import shutil

import pytest

from acme_manager.agent.setup.transaction.edited_files import EditedFiles
from acme_manager.agent.setup.transaction.interruption import Interruption
from acme_manager.agent.setup.web_servers import nginx
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.common.errors import Conflict
from tests.unit.agent.setup.nginx_site import use_nginx_site


class Change:
    """Two sites, each of which gets a line that includes a new file."""

    def __init__(self, folder, monkeypatch):
        self.sites = folder / "sites"
        self.sites.mkdir()
        use_nginx_site(monkeypatch, folder / "all-sites")
        (folder / "all-sites").write_text(f"include {self.sites}/*;")
        self.shop = self.sites / "shop"
        self.blog = self.sites / "blog"
        self.options = {site: folder / f"agent/{site.name}.conf" for site in (self.shop, self.blog)}
        self.originals = {site: f"server {{\n  server_name {site.name};\n}}\n" for site in self.options}
        edits = []
        for site, text in self.originals.items():
            site.write_text(text)
            edited = text.replace("}", f"  include {self.options[site]};\n}}")
            edits.append(ConfigFileEdit(path=site, before=text, after=edited))
            edits.append(ConfigFileEdit(path=self.options[site], before="", after="ssl_protocols TLSv1.3;\n"))
        self.interruption = Interruption()
        planned_paths = [folder / "nginx.conf", folder / "all-sites", *(edit.path for edit in edits)]
        self.files = EditedFiles(nginx.WEB_SERVER, edits, planned_paths, self.interruption)

    def read_sites(self):
        return {site: site.read_text() for site in self.sites.iterdir()}


@pytest.fixture(name="change")
def fixture_change(tmp_path, monkeypatch):
    return Change(tmp_path, monkeypatch)


def add_rule(site):
    site.write_text(site.read_text().replace("}", "  deny all;\n}"))


def add_syntax_error(site):
    site.write_text(f"{site.read_text()}server {{")


@pytest.mark.parametrize(
    ("action", "keeps_options"),
    [
        pytest.param(add_rule, True, id="edit"),
        pytest.param(add_syntax_error, True, id="syntax error"),
        pytest.param(lambda site: site.rename(site.with_name("store")), True, id="rename"),
        pytest.param(lambda site: site.write_text("server {}\n"), False, id="overwrite"),
        pytest.param(lambda site: site.unlink(), False, id="delete"),
    ],
)
def test_rollback_restores_only_the_unchanged_site(change, action, keeps_options):
    change.files.write()
    action(change.shop)
    expected = change.read_sites() | {change.blog: change.originals[change.blog]}
    assert change.files.restore() == ([change.shop], [])
    assert change.read_sites() == expected
    assert change.options[change.shop].exists() == keeps_options
    assert change.interruption.has_edit


def test_rollback_keeps_the_file_that_a_copy_of_a_site_names(change):
    change.files.write()
    shutil.copy(change.shop, change.sites / "store")
    assert change.files.restore() == ([], [])
    assert [site for site, options in change.options.items() if options.exists()] == [change.shop]


def test_file_that_changes_between_two_writes_is_neither_written_nor_restored(change):
    change.files.require_unchanged()
    add_rule(change.blog)
    expected = change.read_sites()
    with pytest.raises(Conflict, match="blog has changed since the plan was made"):
        change.files.write()
    change.files.restore()
    assert change.read_sites() == expected
    assert not any(options.exists() for options in change.options.values())
    assert change.interruption.has_edit
