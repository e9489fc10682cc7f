"""The HTTPS block of an Apache site follows the site's edits. tests/integration/agent has a real Apache's answers."""

from __future__ import annotations

import stat
from unittest.mock import Mock

import pytest

from acme_manager.agent.setup.desired.site_undo import SiteUndo
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.sync import copies
from acme_manager.agent.setup.sync.model import SyncOptions
from acme_manager.agent.setup.web_servers import apache
from tests.integration.agent.routed_host import write_edits
from tests.unit.agent.setup.apache_host import ApacheHost, plain_site
from tests.unit.agent.setup.recorded_changes import apply_recorded_edits

ROOT = "DocumentRoot /srv/old"
PASSWORD_SECTION = "<Location />\nRequire valid-user\n</Location>"
DENIAL = "<Location /admin>\nRequire all denied\n</Location>"
HSTS = "Header set Strict-Transport-Security max-age=1"
SAME_FILE = "wiki"  # sorts after the file of the default site
OWN_FILE = "blog"
each_placement = pytest.mark.parametrize("site", [SAME_FILE, OWN_FILE])


class CopyHost(ApacheHost):
    def add_site(self, site, *lines):
        self.write(**{site: plain_site(f"{site}.test", *lines)})
        return self.install(f"{site}.test")

    def edit_source(self, site, old, new):
        assert old in self.read()[site].partition(":443>")[0]
        self.write(**{site: self.read()[site].replace(old, new, 1)})

    def edit_copy(self, site, old, new):
        file = self._get_copy_file(site)
        before, found, after = self.read()[file].rpartition(old)
        assert found
        self.write(**{file: before + new + after})

    def read_copy(self, site):
        return self.read().get(self._get_copy_file(site), "").partition(":443>")[2]

    def follow(self):
        """Update the copies, and return the messages about the others."""
        plan = copies._plan_copies(())
        write_edits(plan.build_change().edits)
        assert not copies._plan_copies(()).updates
        return [notice.message for notice in plan.notices]

    def _get_copy_file(self, site):
        return site if site == SAME_FILE else f"ssl_then_{site}.test"


@pytest.fixture
def host(tmp_path, monkeypatch):
    host = CopyHost(tmp_path, monkeypatch)
    lines = "\n".join(host.tls_lines("placeholder"))
    host.write(ssl=f"Listen 443 https\n<VirtualHost _default_:443>\n{lines}\n</VirtualHost>\n")
    monkeypatch.setattr(apache, "list_modules_to_enable", lambda _names: [])
    monkeypatch.setattr(apache.WebServerDriver, "is_running", True)
    return host


@each_placement
def test_copy_gets_the_edits_of_its_source_and_keeps_its_own(host, site):
    host.add_site(site, ROOT)
    host.edit_copy(site, ROOT, f"{ROOT}\n{HSTS}")
    assert not copies._plan_copies(()).updates
    host.edit_source(site, ROOT, f"DocumentRoot /srv/new\n{DENIAL}")
    assert host.follow() == []
    assert host.read_copy(site).endswith(
        f"DocumentRoot /srv/new\n{DENIAL}\n{HSTS}\n</VirtualHost>\n" + "</IfFile>\n" * (site == OWN_FILE)
    )
    assert ROOT not in host.read_copy(site)


def test_edit_in_both_blocks_is_not_repeated(host):
    host.add_site(SAME_FILE, ROOT)
    host.write(wiki=host.read()["wiki"].replace(ROOT, f"DocumentRoot /srv/new\n{DENIAL}"))
    assert (host.follow(), host.read_copy(SAME_FILE).count(DENIAL)) == ([], 1)
    host.edit_source(SAME_FILE, DENIAL, "")
    assert (host.follow(), host.read_copy(SAME_FILE).count(DENIAL)) == ([], 0)


@pytest.mark.parametrize("remedy", [("/srv/other", "/srv/new"), ("# acme-manager: copy of", "#")])
def test_different_edits_of_one_directive_need_a_person(host, remedy):
    host.add_site(SAME_FILE, ROOT)
    host.edit_copy(SAME_FILE, "/srv/old", "/srv/other")
    host.edit_source(SAME_FILE, "/srv/old", "/srv/new")
    before = host.read()
    [message] = host.follow()
    assert "wiki.conf:6 that can't follow the block for port 80, because `DocumentRoot` has changed" in message
    assert host.read() == before
    host.edit_copy(SAME_FILE, *remedy)
    assert host.follow() == []


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "remaining",
    [
        "",
        "Redirect / https://wiki.test/",
        f"{ROOT}\nRedirect / https://wiki.test/",
        f"{ROOT}\nRewriteCond %{{HTTPS}} off\nRewriteRule ^ https://%{{HTTP_HOST}}%{{REQUEST_URI}}",
    ],
)
def test_copy_keeps_its_pages_and_password_when_the_source_is_reduced_to_a_redirect(host, remaining):
    host.add_site(SAME_FILE, f"{ROOT}\n{PASSWORD_SECTION}")
    host.edit_source(SAME_FILE, f"{ROOT}\n{PASSWORD_SECTION}", remaining)
    is_ambiguous = ROOT in remaining
    assert ["`Location` is gone" in message for message in host.follow()] == [True] * is_ambiguous
    copy = host.read_copy(SAME_FILE)
    assert (ROOT in copy, PASSWORD_SECTION in copy, "Redirect /" in copy) == (True, True, False)
    host.edit_copy(SAME_FILE, PASSWORD_SECTION, "")
    assert host.follow() == []


def test_copy_follows_a_move_to_another_domain(host):
    host.add_site(SAME_FILE, ROOT)
    host.edit_source(SAME_FILE, ROOT, "Redirect / https://other.test/")
    host.follow()
    assert host.read_copy(SAME_FILE).endswith(".key\n    Redirect / https://other.test/\n</VirtualHost>\n")


def test_deleted_source_takes_only_an_unedited_file_of_the_agent_with_it(host):
    default_site = "<VirtualHost *:80>\nDocumentRoot /srv/default\n</VirtualHost>\n"
    for site in ("alpha", OWN_FILE, SAME_FILE):
        host.add_site(site, ROOT)
        host.edit_source(site, plain_site(f"{site}.test", ROOT), default_site)
    host.edit_copy("alpha", ROOT, f"{ROOT}\n{HSTS}")
    assert ["Delete the HTTPS block too" in message for message in host.follow()] == [True, True]
    assert [ROOT in host.read_copy(site) for site in ("alpha", OWN_FILE, SAME_FILE)] == [True, False, True]


def test_copy_follows_a_rename(host):
    host.add_site(SAME_FILE, ROOT)
    host.edit_source(SAME_FILE, "ServerName wiki.test", "ServerName docs.test\nServerAlias www.docs.test")
    assert copies.CopyStep(None, SyncOptions(site_names=["docs.test"])).planned_result.names
    assert host.follow() == []
    assert "    ServerName docs.test\n    ServerAlias www.docs.test\n" in host.read_copy(SAME_FILE)
    assert "ServerName wiki.test" not in host.read()["wiki"]


def test_redirect_identifies_a_renamed_source_with_further_edits(host):
    host.write(wiki=plain_site("wiki.test", ROOT))
    write_edits(host.plan("wiki.test", redirects=True).edits)
    host.edit_source(SAME_FILE, "ServerName wiki.test", "ServerName docs.test")
    host.edit_source(SAME_FILE, ROOT, DENIAL)
    assert host.follow() == []
    copy = host.read_copy(SAME_FILE)
    assert ("ServerName docs.test" in copy, DENIAL in copy, ROOT in copy) == (True, True, False)


def test_copy_in_a_copied_file_follows_the_block_in_that_file(host):
    host.add_site(SAME_FILE, ROOT)
    original = host.read()["wiki"]
    host.write(zoo=original.replace("ServerName wiki.test", "ServerName zoo.test", 1).replace(ROOT, DENIAL, 1))
    assert host.follow() == []
    copy = host.read()["zoo"].partition(":443>")[2]
    assert ("ServerName zoo.test" in copy, DENIAL in copy, ROOT in copy) == (True, True, False)
    assert host.read()["wiki"] == original


def test_copy_without_its_source_is_not_renamed_after_another_site(host):
    host.add_site(SAME_FILE, ROOT)
    host.edit_source(SAME_FILE, plain_site("wiki.test", ROOT), plain_site("other.test", "DocumentRoot /srv/other"))
    assert ["Delete the HTTPS block too" in message for message in host.follow()] == [True]
    assert "ServerName wiki.test" in host.read_copy(SAME_FILE)


def test_copy_of_a_site_without_a_name_follows_that_site(host):
    (host.sites / "ssl.conf").unlink()
    host.write(wiki=f"<VirtualHost *:80>\n{ROOT}\n</VirtualHost>\n")
    host.install("wiki.test")
    host.edit_source(SAME_FILE, ROOT, "DocumentRoot /srv/new")
    assert (host.follow(), "/srv/new" in host.read_copy(SAME_FILE)) == ([], True)


def test_variable_that_another_site_defines_again_is_not_copied(host):
    host.add_site(OWN_FILE, ROOT)
    host.write(blog="Define dir /srv/blog\n" + host.read()["blog"].replace("/srv/old", "${dir}"))
    host.write(shop="Define dir /srv/shop\n")
    [message] = host.follow()
    assert ("the variable dir may have another value" in message, ROOT in host.read_copy(OWN_FILE)) == (True, True)


def test_excluded_site_other_names_and_files_only_stay_as_they_are(host):
    host.add_site(OWN_FILE, ROOT)
    host.edit_source(OWN_FILE, ROOT, "DocumentRoot /srv/new")
    assert copies.CopyStep(None, SyncOptions()).planned_result.names == ["blog.test"]
    for options in (SyncOptions(keeps_site_files=True), SyncOptions(site_names=["wiki.test"])):
        assert not copies.CopyStep(None, options).planned_result.names
    host.edit_source(OWN_FILE, "DocumentRoot", "# acme-manager: ignore\nDocumentRoot")
    assert not copies.CopyStep(None, SyncOptions()).planned_result.names


def test_copy_that_apache_rejects_does_not_hold_back_the_others(host, monkeypatch):
    def apply(_step, plan):
        if "blog.test" in plan.names:
            return "rejected"
        write_edits(plan.build_change().edits)
        return ""

    for site in (OWN_FILE, SAME_FILE):
        host.add_site(site, ROOT)
        host.edit_source(site, ROOT, f"{ROOT}\n{DENIAL}")
    monkeypatch.setattr(copies.CopyStep, "_apply", apply)
    result = copies.CopyStep(None, SyncOptions()).run()
    assert (result.names, [notice.subjects for notice in result.notices]) == (["wiki.test"], [["blog.test"]])
    assert DENIAL in host.read_copy(SAME_FILE)


@each_placement
def test_undo_deletes_a_copy_that_has_followed(host, site):
    saved = host.add_site(site, ROOT)
    host.edit_source(site, ROOT, DENIAL)
    host.follow()
    host.undo(saved)
    assert {name: text for name, text in host.read().items() if name != "ssl"} == {
        site: plain_site(f"{site}.test", DENIAL)
    }


@pytest.mark.parametrize(("second_file", "reverted"), [("blog", {"a.test", "b.test"}), ("docs", {"a.test"})])
def test_undo_of_one_site_takes_only_the_copies_of_its_own_file(host, second_file, reverted):
    host.write(blog=plain_site("a.test", ROOT))
    host.write(**{second_file: host.read().get(second_file, "") + plain_site("b.test", ROOT)})
    places = AgentInstallation(host.folder)
    files = [str(host.folder / "agent" / f"a.test.{suffix}") for suffix in ("pem", "key")]
    apply_recorded_edits(places, "apache", host.plan("a.test", "b.test", redirects=True).edits, files)
    undo = SiteUndo(Mock(changes=Journal(places).list_changes()), "a.test", [Mock(names=["a.test"], identity="")])
    copy_files = [file for record in undo._restored for file in record.metadata.edited if "_then_" in file]
    assert undo.names == {file.partition("_then_")[2].removesuffix(".conf") for file in copy_files} == reverted


def test_copy_of_a_private_file_is_private(host):
    host.write(blog=plain_site("blog.test", "SetEnv PASSWORD secret"))
    (host.sites / "blog.conf").chmod(0o640)
    write_edits(host.plan("blog.test").edits)
    assert stat.S_IMODE((host.sites / "ssl_then_blog.test.conf").stat().st_mode) == 0o600
