"""A name that only a site's block for port 80 has: from the comparison of real files to their edits and the undo."""

from __future__ import annotations

from pathlib import Path

import pytest

from acme_manager.agent.setup.sync.model import SyncOptions
from acme_manager.agent.setup.sync.tasks import describe_unchanged_sites
from acme_manager.agent.setup.web_servers import apache, nginx
from acme_manager.agent.setup.web_servers.key_types import NewCertificate
from acme_manager.agent.site_changes.model import (
    SiteComparison,
    SiteHistory,
)
from tests.unit.agent.setup.compared_host import KINDS, NAME, ROOT, Host
from tests.unit.agent.site_changes.summary import summarize_changes

pytestmark = pytest.mark.exhaustive

ALIAS = "shop.test"
BOTH = f"{NAME} {ALIAS}"


@pytest.fixture
def host(kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    return Host(kind, tmp_path, monkeypatch)


def list_reported_names(comparison: SiteComparison, *, keeps_site_files: bool = False) -> list[str]:
    notices = describe_unchanged_sites(comparison, SyncOptions(keeps_site_files=keeps_site_files))
    return [name for notice in notices if "block for port 80" in notice.message for name in notice.subjects]


CERTBOT_RULES = ["RewriteCond %{SERVER_NAME} =a.test", "RewriteRule ^ https://%{SERVER_NAME}%{REQUEST_URI} [END]"]
SAME_SITES = {  # the lines of the block for port 80, and those of the TLS block
    "nginx folder": ("nginx", ["root /a/;"], ["root /a;", "index a.php;"]),
    "nginx backend": ("nginx", ["location / { proxy_pass http://app; }"], ["location / { proxy_pass http://app; }"]),
    "nginx redirect": ("nginx", ["root /acme;", "location / { return 301 https://$host$request_uri; }"], ["root /a;"]),
    "Apache folder": ("apache", ["DocumentRoot /a"], ["DocumentRoot /a"]),
    "Apache application": ("apache", ["WSGIScriptAlias / /a.py", "ErrorLog a"], ["WSGIScriptAlias / /a.py"]),
    "Apache redirect": ("apache", ["Redirect / https://a.test/"], ["DocumentRoot /a"]),
    "Apache rewrite": (
        "apache",
        ["RewriteCond %{HTTPS} off", "RewriteRule ^ https://%{HTTP_HOST}"],
        ["DocumentRoot /a"],
    ),
    "Apache after certbot": ("apache", ["DocumentRoot /a", *CERTBOT_RULES], ["DocumentRoot /a"]),
}


@pytest.mark.parametrize(("kind", "plain_lines", "tls_lines"), SAME_SITES.values(), ids=SAME_SITES)
def test_tls_block_gets_the_name_and_nothing_else(host: Host, plain_lines: list[str], tls_lines: list[str]) -> None:
    expected = host.write(host.plain(BOTH, *plain_lines), host.tls(BOTH, *tls_lines))
    host.write(host.plain(BOTH, *plain_lines), host.tls(NAME, *tls_lines))
    comparison = host.compare()
    assert summarize_changes(comparison) == [f"A +{ALIAS}"]
    assert not list_reported_names(comparison)
    assert list_reported_names(comparison, keeps_site_files=True) == [ALIAS]
    assert not host.sync([NAME, ALIAS]).left_out
    assert host.file.read_text() == expected
    assert not host.compare().changes


OTHER_SITES = {
    "nginx folder": ("nginx", ["root /b;"], ["root /a;"]),
    "nginx page": ("nginx", ["return 200 closed;"], ["return 200 open;"]),
    "nginx redirect elsewhere": ("nginx", ["return 301 https://b.test;"], ["root /a;"]),
    "nginx port 80": ("nginx", ["root /a;"], ["root /a;", "listen [::]:80;"]),
    "nginx expression": ("nginx", ["root /a;"], ["root /a;", "server_name ~^(?<user>.+)[.]a[.]test$;"]),
    "excluded": ("nginx", ["root /a;"], ["root /a;", "# acme-manager: ignore"]),
    "Apache folder": ("apache", ["DocumentRoot /b"], ["DocumentRoot /a"]),
    "Apache application": ("apache", ["WSGIScriptAlias / /b.py"], ["WSGIScriptAlias / /a.py"]),
    "Apache after certbot": ("apache", ["DocumentRoot /b", *CERTBOT_RULES], ["DocumentRoot /a"]),
}


@pytest.mark.parametrize(("kind", "plain_lines", "tls_lines"), OTHER_SITES.values(), ids=OTHER_SITES)
def test_doubtful_tls_block_stays(host: Host, plain_lines: list[str], tls_lines: list[str]) -> None:
    text = host.write(host.plain(BOTH, *plain_lines), host.tls(NAME, *tls_lines))
    host.sync([NAME, ALIAS])
    assert host.file.read_text() == text


@KINDS
def test_name_is_reported_if_its_tls_block_is_not_certain(host: Host, kind: str) -> None:
    root = ROOT[kind]
    host.write(host.plain(f"{BOTH} b.test", root), host.tls(NAME, root), host.tls("b.test", root))
    assert not any(site.tls_aliases for site in host.compare().sites), "two TLS blocks"
    host.write(host.plain(BOTH, root), host.tls(NAME, root, port=8443))
    assert list_reported_names(host.compare()) == [ALIAS], "an internal port"
    host.write(host.plain(BOTH, root), host.tls(NAME, root), header="# Do not edit\n")
    assert list_reported_names(host.compare()) == [ALIAS], "a generated file"
    host.write(host.plain(BOTH, root), host.tls(NAME, root))
    assert list_reported_names(host.compare(is_fixed=True)) == [ALIAS], "a certificate that can't get the name"
    host.write(host.tls("other.example shop.*", certificate="other"), host.plain(BOTH, root), host.tls(NAME, root))
    assert list_reported_names(host.compare()) == [ALIAS], "another site's pattern"


@pytest.mark.parametrize("kind", ["nginx"])
def test_default_site_gets_an_added_name_but_stays_if_the_name_works(host: Host) -> None:
    host.file.write_text(host.tls(NAME, "root /a;") + host.plain(BOTH, "root /a;"))
    comparison = host.compare()
    assert [alias.name for alias in comparison.sites[0].tls_aliases] == [ALIAS]
    assert not list_reported_names(comparison, keeps_site_files=True)
    host.names = [NAME, ALIAS]
    assert not host.compare().changes


@pytest.mark.parametrize("kind", ["nginx"])
def test_name_does_not_stay_at_another_site_that_shares_the_certificate(host: Host) -> None:
    host.file.write_text(host.tls("b.test", "root /b;") + host.tls(NAME, "root /a;") + host.plain(BOTH, "root /a;"))
    host.names = [NAME, "b.test", ALIAS]
    assert summarize_changes(host.compare()) == [f"A ={ALIAS}"]


@pytest.mark.parametrize("kind", ["nginx"])
def test_shared_redirect_does_not_give_a_removed_site_to_its_neighbor(host: Host) -> None:
    host.write(host.plain(BOTH, "return 301 https://$host$request_uri;"), host.tls(NAME, "root /a;"))
    host.names = [NAME, ALIAS]
    comparison = host.compare(SiteHistory(site_names={"A": frozenset(host.names)}))
    assert not comparison.changes
    assert list_reported_names(comparison) == [ALIAS]


@KINDS
def test_name_waits_for_its_certificate_and_is_completed_later(host: Host, kind: str) -> None:
    host.write(host.plain(BOTH, ROOT[kind]), host.tls(NAME, ROOT[kind]))
    assert not host.sync([NAME]).edits
    assert not host.sync([NAME, ALIAS], skipped_names=[ALIAS]).edits
    assert summarize_changes(host.compare()) == [f"A ={ALIAS}"]
    change = host.sync([NAME, ALIAS])
    assert [outcome.name for outcome in change.outcomes if outcome.gains_site] == [ALIAS]
    assert not host.compare().changes


@KINDS
def test_block_that_cannot_get_the_certificate_gets_no_name(host: Host, kind: str) -> None:
    text = host.write(host.plain(BOTH, ROOT[kind]), host.tls(NAME, ROOT[kind]))
    aliases = host.compare().sites[-1].tls_aliases
    new = NewCertificate(names=[ALIAS], paths=["/new.pem", "/new.key"], tls_aliases=aliases)
    change = (nginx if kind == "nginx" else apache).WEB_SERVER.plan_change(new)
    assert (list(change.left_out), change.edits, host.file.read_text()) == ([ALIAS], [], text)


@pytest.mark.parametrize("kind", ["nginx"])
def test_name_follows_the_names_of_an_included_file(host: Host) -> None:
    snippet = host.file.with_name("names.conf")
    snippet.write_text(f"server_name {NAME};\n")
    tls = host.tls(NAME, "root /a;").replace(f"server_name {NAME};", f"include {snippet};")
    host.write(host.plain(BOTH, "root /a;"), tls)
    host.sync([NAME, ALIAS])
    assert host.file.read_text().endswith(f".key;\n    server_name {ALIAS};\n}}\n")
    assert snippet.read_text() == f"server_name {NAME};\n"


@pytest.mark.parametrize("kind", ["apache"])
@pytest.mark.parametrize("later_edit", ["", "# later\n"])
def test_name_gets_the_redirect_and_its_undo_keeps_the_redirect_of_the_other_names(host: Host, later_edit: str) -> None:
    host.write(host.plain(NAME, "DocumentRoot /a"))
    assert host.sync([NAME]).redirected_names == [NAME]
    host.file.write_text(host.file.read_text().replace(f"Name {NAME}\n", f"Name {NAME}\nServerAlias {ALIAS}\n", 1))
    before = host.read_all()
    change = host.sync([NAME, ALIAS])
    assert change.redirected_names == [ALIAS]
    host.file.write_text(host.file.read_text() + later_edit)
    assert host.undo(change) == {**before, host.file: before[host.file] + later_edit}


@KINDS
def test_name_that_is_removed_only_on_port_80_keeps_its_certificate(host: Host, kind: str) -> None:
    host.write(host.plain(NAME, ROOT[kind]), host.tls(BOTH, ROOT[kind]))
    host.names = [NAME, ALIAS]
    assert not host.compare(SiteHistory(site_names={"A": frozenset(host.names)})).changes
