"""A site of a real nginx or Apache gets the redirect to HTTPS together with TLS, and loses both together."""

from __future__ import annotations

import os
import re
from http import HTTPStatus
from unittest.mock import Mock

import pytest
from cryptography.hazmat.primitives.hashes import SHA256

from acme_manager.agent.host.certificate_chains import read_chain
from acme_manager.agent.server.client import HostEnrollment
from acme_manager.agent.setup.sites import switching
from acme_manager.agent.setup.sync import redirects as sync_redirects
from acme_manager.agent.setup.transaction import comparison
from acme_manager.agent.setup.transaction.interruption import defer_interruption
from acme_manager.agent.setup.web_servers import ipv6_clients, redirect_rules
from acme_manager.agent.setup.web_servers.change import ConfigFileEdit
from acme_manager.domain.certificates.client_validation import TrustStore
from acme_manager.domain.hosts.sync import HttpsResult
from tests.integration.agent.redirecting_host import CONFIGS, NEW, RedirectingHost, get_location, send_request
from tests.integration.agent.routed_host import CHALLENGE, OTHER_CHALLENGE, get, write_edits
from tests.support.loopback_address import ADDRESS
from tests.support.self_signed import write_certificate
from tests.unit.agent.setup.recorded_changes import apply_recorded_edits

WWW = "www.new.example.test"
DEFAULT = "default.example.test"
INCLUDE_LINE = re.compile(r"acme-manager/\S*redirect")
CERTBOT_BLOCKS = """server {
    if ($host = new.example.test) {
        return 301 https://$host$request_uri;
    } # managed by Certbot
    listen ADDRESS:80;
    server_name new.example.test;
    return 404; # managed by Certbot
}
server {
    listen ADDRESS:443 ssl;
    ssl_certificate FOLDER/agent/new.pem;
    ssl_certificate_key FOLDER/agent/new.pem;
"""
REMOTE_IP_LINES = "LoadModule remoteip_module /usr/lib/apache2/modules/mod_remoteip.so\nRemoteIPHeader X-Real-IP"
each_web_server = pytest.mark.parametrize("kind", CONFIGS)


@each_web_server
@pytest.mark.parametrize("is_route_first", [True, False])
async def test_redirect_keeps_the_url_and_spares_challenges_and_proxies(kind, is_route_first, tmp_path, monkeypatch):
    host = RedirectingHost(kind, tmp_path, monkeypatch)
    host.change_routes(add=[NEW] if is_route_first else [])
    change = host.plan(NEW)
    assert change.redirected_names == [NEW]
    host.apply(change)
    assert not host.plan(NEW).edits
    host.change_routes(add=[NEW])
    host.add_name(NEW, WWW)
    async with host.running():
        for path in ("/", "/private", "/a%20b%3Fc%0D%0A%C3%A4?d=e%26f&g=%3F"):
            assert await get_location(NEW, path) == f"https://{NEW}{path}"
        assert await get("http", NEW, "/page") == (200, "content")
        for method, status in {"GET": 301, "HEAD": 301, "POST": 308, "PUT": 308, "VERSION-CONTROL": 308}.items():
            assert await send_request("/a%20b?c=d", method=method) == (status, f"https://{NEW}/a%20b?c=d")
        assert await send_request(f"http://{NEW}/page?a") == (301, f"https://{NEW}/page?a")
        for path in (f"{OTHER_CHALLENGE}/../../../page", f"{OTHER_CHALLENGE}?page=private"):
            assert await send_request(path) == (301, f"https://{NEW}{path}")
        for protocol in ("https", "HTTPS", "https, http", "wss"):
            assert await get_location(NEW, **{"X-Forwarded-Proto": protocol}) == 200
        for protocol in ("http", "ws", "http, https"):
            assert await get_location(NEW, **{"X-Forwarded-Proto": protocol}) == f"https://{NEW}/page"
        assert (await get_location(f"{NEW.upper()}:80")).lower() == f"https://{NEW}/page"
        assert [await get_location(name) for name in (DEFAULT, WWW)] == [200, 200]
        assert await get_location(NEW, CHALLENGE) == 200
        assert await get_location(NEW, f"{OTHER_CHALLENGE}?acme-manager=pass") == 200


@each_web_server
async def test_default_site_redirects_only_the_names_that_have_the_certificate(kind, tmp_path, monkeypatch):
    host = RedirectingHost(kind, tmp_path, monkeypatch)
    host.apply(host.plan(DEFAULT))
    host.add_name(DEFAULT, WWW)
    async with host.running():
        assert await get_location(DEFAULT) == f"https://{DEFAULT}/page"
        assert [await get_location(name) for name in (WWW, ADDRESS, f"x{DEFAULT}")] == [200, 200, 200]
        assert await send_request("/page", host="") == (200, "")
    host.apply(host.plan(DEFAULT, WWW, redirects=False))
    async with host.running():
        assert [await get_location(name) for name in (WWW, ADDRESS)] == [f"https://{WWW}/page", 200]
    host.edit("/private", "/secret")
    write_edits(host.plan_undo().edits)
    async with host.running():
        assert [await get_location(name) for name in (DEFAULT, WWW)] == [200, 200]
    assert not INCLUDE_LINE.search(host.server.config.read_text())
    assert not list(tmp_path.glob("acme-manager/*"))


@each_web_server
def test_name_without_the_certificate_is_not_redirected(kind, tmp_path, monkeypatch):
    host = RedirectingHost(kind, tmp_path, monkeypatch)
    host.add_name(NEW, WWW)
    assert [outcome.name for outcome in host.plan(NEW).outcomes if outcome.changes_redirect] == [NEW]


@each_web_server
@pytest.mark.parametrize("later_edit", ["nothing", "site", "redirect"])
def test_undo_removes_the_redirect_also_after_edits(kind, later_edit, tmp_path, monkeypatch):
    host = RedirectingHost(kind, tmp_path, monkeypatch)
    host.apply(host.plan(NEW))
    expected = host.original
    if later_edit == "site":
        host.edit("/private", "/secret")
        expected = expected.replace("/private", "/secret")
    elif later_edit == "redirect":
        file = tmp_path / f"acme-manager/{NEW}/redirect-to-https.conf"
        file.write_text(file.read_text().replace("301", "308"))
    write_edits(host.plan_undo().edits)
    assert host.server.config.read_text() == expected
    assert not list(tmp_path.glob("acme-manager/*"))


@each_web_server
def test_site_gets_no_redirect_unasked_or_if_it_already_has_tls(kind, tmp_path, monkeypatch):
    host = RedirectingHost(kind, tmp_path, monkeypatch)
    host.apply(host.plan(NEW, redirects=False))
    host.file = tmp_path / "agent/other.pem"
    host.apply(host.plan(NEW))
    assert "other.pem" in host.server.config.read_text()
    assert not INCLUDE_LINE.search(host.server.config.read_text())


@pytest.mark.parametrize("later_edit", ["nothing", "other site", "same site"])
async def test_name_that_is_added_to_a_certbot_site_gets_the_redirect(later_edit, tmp_path, monkeypatch):
    host = RedirectingHost("nginx", tmp_path, monkeypatch, "server {\n    listen ADDRESS:80;\n", CERTBOT_BLOCKS)
    assert not host.plan(NEW).edits
    host.add_name(NEW, WWW)
    assert not host.plan(NEW).edits
    assert not host.plan(NEW, WWW, redirects=False).edits
    expected = host.server.config.read_text()
    host.apply(host.plan(NEW, WWW))
    assert not host.plan(NEW, WWW).edits
    async with host.running():
        assert [await get_location(name) for name in (NEW, WWW)] == [f"https://{NEW}/page", f"https://{WWW}/page"]
    if later_edit == "other site":
        host.edit("/private", "/secret")
        expected = expected.replace("/private", "/secret")
    elif later_edit == "same site":
        host.edit("return 404;", "return 410;")
        expected = expected.replace("return 404;", "return 410;")
    write_edits(host.plan_undo().edits)
    assert host.server.config.read_text() == expected


@pytest.mark.parametrize(
    ("kind", "old", "new", "reason"),
    [
        ("nginx", "access_log off;", "set_real_ip_from 192.0.2.0/24;", "behind a proxy"),
        ("nginx", "ADDRESS:80", "ADDRESS:80 proxy_protocol", "behind a proxy"),
        ("nginx", "ADDRESS:80", "127.0.0.1:80", "behind a proxy"),
        ("nginx", "auth_basic private;", "return 301 http://$host/;", "its own redirect"),
        ("nginx", "name new.example.test", "name new.example.test ~^(a+)[.]test$", "regular expression"),
        ("apache2", "ServerName a", f"ServerName a\n{REMOTE_IP_LINES}", "behind a proxy"),
        ("apache2", "AuthName private", "Redirect https://new.example.test/login", "its own redirect"),
        ("apache2", "LoadModule rewrite", "# LoadModule rewrite", "has not loaded the modules rewrite"),
    ],
)
def test_site_where_a_redirect_is_unsafe_gets_tls_and_a_warning(kind, old, new, reason, tmp_path, monkeypatch):
    host = RedirectingHost(kind, tmp_path, monkeypatch, old, new)
    monkeypatch.setattr("acme_manager.agent.setup.web_servers.apache.find_executable", lambda _name: None)
    host.server.config.write_text(host.original.replace("RewriteRule", "# RewriteRule"))  # needs its module
    change = host.plan(NEW)
    (warning,) = change.warnings
    assert f"no redirect to HTTPS is added for {NEW}" in warning
    assert reason in warning
    assert host.file in change.served_files
    assert not INCLUDE_LINE.search(change.edits[0].after)


@pytest.mark.parametrize(("kind", "page"), [("nginx", "index.html"), ("nginx", "other"), ("apache2", "other")])
async def test_comparison_accepts_the_redirect_and_its_undo(kind, page, tmp_path, monkeypatch):
    """Without an index, the start page has an error status, which the redirect hides."""
    (tmp_path / page).touch()
    monkeypatch.setattr(comparison, "RETRY_DELAYS_SECONDS", [0])
    host = RedirectingHost(kind, tmp_path, monkeypatch)

    async def compare(change, apply, new_files):
        with defer_interruption() as interruption:
            sites = comparison.SiteComparison(change.outcomes, (), TrustStore(()), interruption, new_files=new_files)
            async with host.running():
                await get_location(NEW)
                await sites.record_baseline()
            apply(change)
            async with host.running():
                await get_location(NEW)
                result = await sites.compare()
        assert (result.losses, result.differences) == ([], [])

    await compare(host.plan(NEW), host.apply, [host.file])
    await compare(host.plan_undo(), lambda change: write_edits(change.edits), [])


@pytest.mark.parametrize(("is_staging", "note"), [(False, "will be redirected to HTTPS"), (True, "of a staging CA")])
def test_switch_announces_the_redirect_and_omits_it_for_a_staging_ca(is_staging, note, tmp_path, monkeypatch):
    host = RedirectingHost("nginx", tmp_path, monkeypatch)
    monkeypatch.setattr(switching, "SYSTEMD_RUNTIME_DIR", tmp_path / "missing")
    monkeypatch.setattr(switching, "require_main_file_in_use", lambda _server: None)
    monkeypatch.setattr(switching, "require_ports_available", lambda *_: None)
    enrollment = HostEnrollment("alice", [NEW], {"issuer": "test", "domain": NEW}, "", staging=is_staging)
    entry = Mock(identity=f"test/{NEW}", files=(), hook="", list_displaced_files=lambda *_: ())
    options = switching.SwitchOptions(redirects_to_https=True)
    switch = switching.plan_site_switch(host.driver, enrollment, entry, host.places, options, ())
    assert note in "".join(switch.notes)
    assert bool(INCLUDE_LINE.search(switch.change.edits[0].after)) is not is_staging


@each_web_server
def test_site_gets_one_line_with_its_own_indentation_and_line_ends(kind, tmp_path, monkeypatch):
    host = RedirectingHost(kind, tmp_path, monkeypatch)
    host.server.config.write_bytes(host.original.replace("    ", "  ").replace("\n", "\r\n").encode())
    without_redirect = host.plan(NEW, redirects=False).edits[0].after.splitlines()
    text = host.plan(NEW).edits[0].after
    (line,) = (line for line in text.splitlines() if line not in without_redirect)
    assert re.fullmatch(rf"  (include |IncludeOptional \S+/)acme-manager/{NEW}/redirect-to-https\*\.conf;?", line)
    assert text.count("\n") == text.count("\r\n")
    assert kind != "nginx" or f":80;\r\n  listen {ADDRESS}:443 ssl;\r\n  ssl_certificate " in text
    assert set(re.findall(r"^([ \t]*)(?:ssl_|SSL|Server[NA]\w+ new)", text, re.MULTILINE)) == {"  "}


@each_web_server
async def test_default_site_with_many_names_redirects_each_name(kind, tmp_path, monkeypatch):
    host = RedirectingHost(kind, tmp_path, monkeypatch, "http {", "http { server_names_hash_bucket_size 512;")
    names = [f"customer-{number}.{'a' * 50}.example.test" for number in range(150)]
    host.add_name(DEFAULT, " ".join(names))
    host.apply(host.plan(DEFAULT, *names))
    async with host.running():
        for name in (DEFAULT, *names[::10], names[-1]):
            assert await get_location(name) == f"https://{name}/page"
        assert await get_location(ADDRESS) == 200


@pytest.mark.parametrize("name", [NEW, DEFAULT])
async def test_alias_keeps_its_name_with_canonical_names(name, tmp_path, monkeypatch):
    host = RedirectingHost("apache2", tmp_path, monkeypatch, "ServerName a\n", "ServerName a\nUseCanonicalName On\n")
    host.add_name(name, f"{WWW} other.example.test" if name == DEFAULT else WWW)
    host.apply(host.plan(name, WWW))
    async with host.running():
        assert await get_location(WWW) == f"https://{WWW}/page"
        assert await get_location("other.example.test") == 200


def test_site_with_its_own_rewrite_to_https_does_not_give_its_certificate_to_a_welcome_page(tmp_path, monkeypatch):
    welcome_site = """<VirtualHost ADDRESS:443>
    DocumentRoot FOLDER/welcome
    SSLEngine on
    SSLCertificateFile FOLDER/placeholder.pem
</VirtualHost>
"""
    write_certificate(tmp_path / "placeholder.pem", "ECDSA", ["placeholder"])
    host = RedirectingHost("apache2", tmp_path, monkeypatch, "Listen ADDRESS:443", f"{welcome_site}Listen ADDRESS:443")
    rule = "RewriteRule ^ https://%{SERVER_NAME}%{REQUEST_URI} [END,R=permanent]"
    host.edit("RewriteRule ^ /disabled [R]", rule)
    [edit] = host.plan(NEW).edits
    assert ("placeholder.pem" in edit.after, edit.after.count(":443>"), edit.after.count(rule)) == (True, 2, 1)
    host.edit(rule, "")
    assert host.file in host.plan(NEW).served_files


BACK_TO_HTTP = "RewriteEngine on\nRewriteCond %{HTTPS} on\nRewriteRule ^ http://%{HTTP_HOST}%{REQUEST_URI} [R=301]\n"
OVERRIDES = "<Directory />\nAllowOverride All\n</Directory>"


@pytest.mark.parametrize(
    ("kind", "line", "file", "rule", "may_loop"),
    [
        ("nginx", "location /a { include one; }", "two", "if ($https) { return 301 http://$host$uri; }", True),
        ("nginx", "location /a { include one; }", "two", "return 301 http://elsewhere.example.test;", False),
        ("apache2", OVERRIDES, "www/old/deep/.htaccess", BACK_TO_HTTP, True),
        ("apache2", OVERRIDES, ".htaccess", f"<IfModule a>\nRedirect /a http://{NEW}/b\n</IfModule>", True),
        ("apache2", f"{OVERRIDES}\nAlias /a FOLDER/other", "other/.htaccess", BACK_TO_HTTP, True),
        ("apache2", f"{OVERRIDES}\nAccessFileName .rules", "www/.rules", BACK_TO_HTTP, True),
        ("apache2", OVERRIDES, "www/.htaccess", BACK_TO_HTTP.replace("http://", "https://"), False),
        ("apache2", OVERRIDES, "www/.htaccess", "RewriteRule ^ http://%{HTTP_HOST}:3000/ [L,P]", False),
        ("apache2", OVERRIDES, "www/.htaccess", "</Unbalanced>", False),
        ("apache2", OVERRIDES, "other/.htaccess", BACK_TO_HTTP, False),
        ("apache2", OVERRIDES.replace("All\n", "None\n"), "www/.htaccess", BACK_TO_HTTP, False),
    ],
)
def test_site_whose_other_files_lead_back_to_http_gets_no_redirect(
    kind, line, file, rule, may_loop, tmp_path, monkeypatch
):
    anchor = "location /private" if kind == "nginx" else "RewriteRule ^ /disabled"
    root = "" if kind == "nginx" else "DocumentRoot FOLDER/www\n"
    host = RedirectingHost(kind, tmp_path, monkeypatch, anchor, f"{root}{line}\n{anchor}")
    (tmp_path / "one").write_text("location /a/b { include two; }")
    (tmp_path / "www/old/deep").mkdir(parents=True)
    (tmp_path / "www/cycle").symlink_to(tmp_path / "www")
    os.mkfifo(tmp_path / "www/old/.htaccess")
    (tmp_path / "other").mkdir()
    (tmp_path / file).write_text(rule)
    change = host.plan(NEW)
    assert host.file in change.served_files
    assert bool(INCLUDE_LINE.search(change.edits[0].after)) is not may_loop
    assert (f"a rule in {tmp_path / file} redirects to HTTP," in "".join(change.warnings)) is may_loop


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        pytest.param("<IfModule a>\n" * 1200 + "</IfModule>\n" * 1200, "nests more than 100 sections", id="depth"),
        pytest.param(f"#{'x' * 800_000}\n", "files exceed 2 MiB", id="size"),
    ],
)
def test_site_whose_access_files_exceed_a_limit_gets_https_without_a_redirect(text, reason, tmp_path, monkeypatch):
    anchor = "RewriteRule ^ /disabled"
    host = RedirectingHost("apache2", tmp_path, monkeypatch, anchor, f"DocumentRoot FOLDER/www\n{OVERRIDES}\n{anchor}")
    for folder in ("a", "b", "c"):
        (tmp_path / "www" / folder).mkdir(parents=True)
        (tmp_path / "www" / folder / ".htaccess").write_text(text)
    change = host.plan(NEW)
    assert host.file in change.served_files
    assert not INCLUDE_LINE.search(change.edits[0].after)
    assert reason in "".join(change.warnings)


MARKED_REDIRECT = """    # BEGIN acme-manager redirect to HTTPS
    # Only for: default.example.test
    set $acme_manager_request "$server_port $http_x_forwarded_proto $host$request_uri";
    if ($acme_manager_request ~ "^80 (http)? (default[.]example[.]test)/(?![.]well-known/acme-challenge/)") {
        return 301 https://$host$request_uri;
    }
    # END acme-manager redirect to HTTPS
"""


@pytest.mark.parametrize("is_edited", [False, True])
async def test_marked_redirect_of_an_earlier_release_is_extended_and_undone(is_edited, tmp_path, monkeypatch):
    host = RedirectingHost(
        "nginx", tmp_path, monkeypatch, "{ listen ADDRESS:80; server_name", "{\nlisten ADDRESS:80; server_name"
    )
    (edit,) = host.plan(DEFAULT, redirects=False).edits
    anchor = f"listen {ADDRESS}:80; server_name {DEFAULT}"
    assert anchor in edit.after
    after = edit.after.replace(anchor, MARKED_REDIRECT + anchor)
    apply_recorded_edits(
        host.places, "nginx", [ConfigFileEdit(path=edit.path, before=edit.before, after=after)], [str(host.file)]
    )
    assert not host.plan(DEFAULT).edits
    host.add_name(DEFAULT, WWW)
    host.apply(host.plan(DEFAULT, WWW))
    async with host.running():
        assert [await get_location(name) for name in (DEFAULT, WWW)] == [
            f"https://{DEFAULT}/page",
            f"https://{WWW}/page",
        ]
    if is_edited:
        host.edit("/private", "/secret")
    write_edits(host.plan_undo().edits)
    expected = host.original.replace(DEFAULT, f"{DEFAULT} {WWW}")
    assert host.server.config.read_text().replace("/secret", "/private") == expected


@pytest.mark.parametrize("is_default", [False, True])
@pytest.mark.parametrize("is_edited", [False, True])
async def test_marked_redirect_for_any_name_is_narrowed_and_undone(is_default, is_edited, tmp_path, monkeypatch):
    monkeypatch.setattr(comparison, "RETRY_DELAYS_SECONDS", [0])
    host = RedirectingHost("nginx", tmp_path, monkeypatch)
    (edit,) = host.plan(NEW, redirects=False).edits
    marked = MARKED_REDIRECT.replace(f"    # Only for: {DEFAULT}\n", "").replace("(default[.]example[.]test)", "[^/]+")
    after = edit.after.replace("server {\n", f"server {{\n{marked}")
    apply_recorded_edits(
        host.places, "nginx", [ConfigFileEdit(path=edit.path, before=edit.before, after=after)], [str(host.file)]
    )
    step = host.plan_later_step()
    assert (step.updated_names, step.narrowed_sites) == ([NEW], [])
    assert "BEGIN" not in step.change.edits[0].after
    old, new = (f"listen {ADDRESS}:80; server_name {DEFAULT}", f"listen {ADDRESS}:81; server_name {DEFAULT}")
    if not is_default:
        old, new = (f"server_name {NEW}", f"server_name {NEW} {WWW}")
    host.edit(old, new)
    step = host.plan_later_step()
    assert step.narrowed_sites == [NEW]
    with defer_interruption() as interruption:
        sites = comparison.SiteComparison(step.change.outcomes, (), TrustStore(()), interruption, new_files=[])
        async with host.running():
            assert await get_location(WWW) == f"https://{WWW}/page"
            await sites.record_baseline()
        host.apply(step.change)
        async with host.running():
            assert [await get_location(name) for name in (NEW, WWW)] == [f"https://{NEW}/page", 200]
            assert (await sites.compare()).losses == []
    assert not host.plan_later_step().subjects
    if is_edited:
        host.edit("/private", "/secret")
    write_edits(host.plan_undo().edits)
    assert host.server.config.read_text().replace("/secret", "/private") == host.original.replace(old, new)


@each_web_server
async def test_redirect_follows_the_names_of_the_certificate(kind, tmp_path, monkeypatch):
    host = RedirectingHost(kind, tmp_path, monkeypatch)
    host.apply(host.plan(NEW))
    host.add_name(NEW, WWW)
    assert not host.plan_later_step(OPEN).subjects
    for names, target in (([NEW, WWW], f"https://{WWW}/page"), ([NEW], 200)):
        write_certificate(host.file, "ECDSA", names)
        host.apply(host.plan_later_step(OPEN).change)
        assert not host.plan_later_step(OPEN).subjects
        async with host.running():
            assert [await get_location(name) for name in (NEW, WWW)] == [f"https://{NEW}/page", target]


@each_web_server
def test_undo_of_an_added_name_keeps_the_redirect_after_an_update_of_its_rules(kind, tmp_path, monkeypatch):
    host = RedirectingHost(kind, tmp_path, monkeypatch)
    file = tmp_path / f"acme-manager/{NEW}/redirect-to-https.conf"
    with monkeypatch.context() as release:
        release.setattr(redirect_rules, "_STATUS_BY_METHOD_PATTERN", {"[^ ]+": HTTPStatus.MOVED_PERMANENTLY})
        host.apply(host.plan(NEW))
        host.add_name(NEW, WWW)
        expected = [host.server.config.read_text(), file.read_text()]
        host.apply(host.plan(NEW, WWW))
    assert not host.plan_later_step(site_names=[DEFAULT]).subjects
    step = host.plan_later_step(redirects_to_https=False)
    assert (step.updated_names, [edit.path for edit in step.change.edits]) == ([NEW, WWW], [file])
    write_edits(step.change.edits)
    assert not host.plan_later_step().subjects
    write_edits(host.plan_undo(count=1).edits)
    assert [host.server.config.read_text(), file.read_text()] == expected


@each_web_server
async def test_site_that_becomes_the_default_redirects_no_other_name(kind, tmp_path, monkeypatch):
    host = RedirectingHost(kind, tmp_path, monkeypatch)
    host.apply(host.plan(NEW))
    host.server.config.write_text(re.sub(rf":80(\W+\w+ {DEFAULT})", r":81\1", host.server.config.read_text()))
    async with host.running():
        assert [await get_location(name) for name in (NEW, DEFAULT, ADDRESS)] == [f"https://{NEW}/page", 200, 200]


@pytest.mark.parametrize("keeps_line", [True, False])
async def test_copy_of_a_site_gets_a_file_with_only_its_own_names(keeps_line, tmp_path, monkeypatch):
    host = RedirectingHost("nginx", tmp_path, monkeypatch)
    host.apply(host.plan(NEW))
    (block,) = re.findall(r"server \{\n.*?\n\}\n", host.server.config.read_text(), re.DOTALL)
    copy = block.replace(f"name {NEW}", f"name {WWW}") if keeps_line else block.replace(NEW, WWW)
    host.edit(block, block + copy)
    host.file = tmp_path / "agent/copy.pem"
    host.apply(host.plan(WWW))
    for name in (NEW, WWW):
        text = (tmp_path / f"acme-manager/{name}/redirect-to-https.conf").read_text()
        assert re.findall("Only for: (.*)", text) == [name]
    async with host.running():
        assert [await get_location(name) for name in (NEW, WWW)] == [f"https://{NEW}/page", f"https://{WWW}/page"]


OPEN = HttpsResult(is_reachable=True)
CLOSED = HttpsResult(is_reachable=False, detail="port 443 does not answer")


@each_web_server
@pytest.mark.parametrize("name", [NEW, DEFAULT])
async def test_redirect_waits_until_the_server_has_reached_port_443(kind, name, tmp_path, monkeypatch):
    host = RedirectingHost(kind, tmp_path, monkeypatch)
    change = host.plan(name, https=CLOSED)
    assert not change.warnings
    host.apply(change)
    assert not host.plan(name).edits
    async with host.running():
        assert await get_location(name) == 200
    for https, reason in ((CLOSED, CLOSED.detail), (None, "could not check that port again")):
        step = host.plan_later_step(https)
        assert not step.change.edits
        assert [(notice.subjects, reason in notice.message) for notice in step.notices] == [([name], True)]
    for options in ({"redirects_to_https": False}, {"keeps_site_files": True}, {"site_names": [WWW]}):
        assert not host.plan_later_step(OPEN, **options).change.edits
    step = host.plan_later_step(OPEN)
    assert [edit.path.parent.name for edit in step.change.edits] == [name]
    host.apply(step.change)
    assert host.plan_later_step(OPEN) == sync_redirects.RedirectStep(notices=[])
    async with host.running():
        assert [await get_location(other) for other in (name, ADDRESS)] == [f"https://{name}/page", 200]
    write_edits(host.plan_undo().edits)
    assert host.server.config.read_text() == host.original
    assert not list(tmp_path.glob("acme-manager/*"))


@each_web_server
def test_redirect_needs_a_certificate_of_this_host_on_port_443(kind, tmp_path, monkeypatch):
    host = RedirectingHost(kind, tmp_path, monkeypatch)
    proxy = HttpsResult(is_reachable=True, fingerprints=("0" * 64,))
    change = host.plan(NEW, https=proxy)
    assert not change.redirected_names
    host.apply(change)
    own = HttpsResult(is_reachable=True, fingerprints=(read_chain(host.file)[0].fingerprint(SHA256()).hex(),))
    both = HttpsResult(is_reachable=True, fingerprints=(*own.fingerprints, *proxy.fingerprints))
    for https in (proxy, both):
        step = host.plan_later_step(https)
        assert not step.change.edits
        assert ["a proxy answers on port 443" in notice.message for notice in step.notices] == [True]
    assert not host.plan_later_step(None).change.edits
    assert host.plan_later_step(own).names == [NEW]

    host.file = host.file.with_name("second.pem")  # the first site answers on port 443 until the second has TLS
    assert not host.plan(DEFAULT, https=proxy).redirected_names
    assert host.plan(DEFAULT, https=own).redirected_names == [DEFAULT]


@each_web_server
async def test_loop_ends_the_redirect_of_its_name_until_a_person_asks_again(kind, tmp_path, monkeypatch):
    host = RedirectingHost(kind, tmp_path, monkeypatch)
    host.add_name(NEW, WWW)
    host.apply(host.plan(NEW, WWW))
    assert not host.plan_later_step(OPEN, looping=[DEFAULT]).change.edits
    step = host.plan_later_step(OPEN, looping=[WWW], held_names={NEW, WWW}, is_automatic=True)
    assert (step.looping_names, len(step.change.edits)) == ([WWW], 1)
    host.apply(step.change)
    async with host.running():
        assert [await get_location(name) for name in (NEW, WWW)] == [f"https://{NEW}/page", 200]
    assert not host.plan(NEW, WWW).edits
    step = host.plan_later_step(OPEN)
    assert not step.change.edits
    assert [f"sync {WWW}`" in notice.message for notice in step.notices] == [True]
    step = host.plan_later_step(OPEN, site_names=[WWW])
    assert step.names == [WWW]
    host.apply(step.change)
    assert host.plan_later_step(OPEN) == sync_redirects.RedirectStep(notices=[])


@each_web_server
def test_deleted_line_ends_the_wait_for_a_redirect(kind, tmp_path, monkeypatch):
    host = RedirectingHost(kind, tmp_path, monkeypatch)
    host.apply(host.plan(NEW, https=CLOSED))
    (notice,) = host.plan_later_step(CLOSED).notices
    host.edit(re.findall("delete the line `(.*)`", notice.message)[0], "")
    assert host.plan_later_step(OPEN) == sync_redirects.RedirectStep(notices=[])


IPV4_TLS_SITE = """server {
    listen ADDRESS:443 ssl;
    server_name shop.example.test alias.example.test;
    ssl_certificate FOLDER/old.pem;
    ssl_certificate_key FOLDER/old.pem;
}
server {
    listen [::]:80;
"""


@pytest.mark.parametrize("has_ipv6_clients", [False, True])
def test_site_gets_port_443_for_ipv6_or_else_its_redirect_waits(has_ipv6_clients, tmp_path, monkeypatch):
    host = RedirectingHost("nginx", tmp_path, monkeypatch, "server {\n", IPV4_TLS_SITE)
    monkeypatch.setattr(ipv6_clients, "_may_have_ipv6_address", lambda name: has_ipv6_clients and "alias" in name)
    change = host.plan(NEW)
    assert ("listen [::]:443 ssl;" in change.edits[0].after) is not has_ipv6_clients
    assert any(outcome.changes_redirect for outcome in change.outcomes) is not has_ipv6_clients
    host.apply(change)
    if has_ipv6_clients:
        (notice,) = host.plan_later_step(OPEN).notices
        assert "has no HTTPS at [::]:443" in notice.message
        host.edit(f"listen {ADDRESS}:443 ssl;", f"listen {ADDRESS}:443 ssl; listen [::]:443 ssl;")
        assert host.plan_later_step(None).names == [NEW]


@pytest.mark.parametrize("listen", ["0.0.0.0:443", "443"])
async def test_comparison_follows_a_new_redirect_over_ipv6(listen, tmp_path, monkeypatch):
    """The plan has not noticed that port 443 is closed for IPv6."""
    host = RedirectingHost("apache2", tmp_path, monkeypatch, "Listen ADDRESS:443", "Listen 443")
    monkeypatch.setattr(comparison, "RETRY_DELAYS_SECONDS", [0])
    host.edit(f"Listen {ADDRESS}:80", "Listen 80")
    host.edit(f"{ADDRESS}:80", "*:80")
    change = host.plan(NEW)
    with defer_interruption() as interruption:
        sites = comparison.SiteComparison(change.outcomes, (), TrustStore(()), interruption, new_files=[host.file])
        async with host.running():
            await get_location(NEW)
            await sites.record_baseline()
        host.apply(change)
        host.edit("Listen 443", f"Listen {listen}")
        async with host.running():
            await get_location(NEW)
            losses = (await sites.compare()).losses
    expected = f"{NEW} on port 80: visitors who connect to ::1 would be redirected to HTTPS, where they can't connect"
    assert [loss.partition(" (")[0] for loss in losses] == ([] if listen == "443" else [expected])


async def test_name_that_is_added_to_one_certbot_block_after_the_other_gets_a_hint_and_the_redirect(
    tmp_path, monkeypatch
):
    host = RedirectingHost("nginx", tmp_path, monkeypatch, "server {\n    listen ADDRESS:80;\n", CERTBOT_BLOCKS)
    host.edit(f"{NEW};\n    root", f"{NEW} {WWW};\n    root")
    assert not host.plan(NEW, WWW).edits
    (notice,) = host.plan_later_step().notices
    assert (notice.subjects, "Add the name to the HTTP block" in notice.message) == ([WWW], True)
    host.edit(f"{NEW};\n    return 404", f"{NEW} {WWW};\n    return 404")
    expected = host.server.config.read_text()
    host.apply(host.plan_later_step().change)
    assert host.plan_later_step() == sync_redirects.RedirectStep(notices=[])
    async with host.running():
        assert await get_location(WWW) == f"https://{WWW}/page"
    write_edits(host.plan_undo().edits)
    assert host.server.config.read_text() == expected


def test_redirect_waits_while_apache_opens_port_443_only_for_ipv4(tmp_path, monkeypatch):
    host = RedirectingHost("apache2", tmp_path, monkeypatch, "Listen ADDRESS:443", "Listen 0.0.0.0:443")
    host.edit(f"Listen {ADDRESS}:80", "Listen 80")
    host.edit(f"{ADDRESS}:80", "*:80")
    host.apply(host.plan(NEW))
    (notice,) = host.plan_later_step(OPEN).notices
    assert "does not listen on [::]:443" in notice.message
    host.edit("Listen 0.0.0.0:443", "Listen 0.0.0.0:443\nListen [::]:443")
    assert host.plan_later_step(OPEN).names == [NEW]
