"""Real web servers send every challenge to the relay, and answer everything that the server doesn't as before."""

from __future__ import annotations

import re

import pytest
import trio

from acme_manager.agent.setup.challenges import apache, route_check, routes
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.sites.records import read_originals, read_site_facts
from acme_manager.agent.setup.sites.restore import plan_site_restoration
from acme_manager.agent.setup.web_servers.detection import get_web_server_name
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH, PROBE_TOKEN
from tests.integration.agent.old_routes import END_OF_FILE, OLD_ROUTES
from tests.integration.agent.routed_host import (
    ALIAS,
    CHALLENGE,
    CONFIGS,
    HAPROXY,
    NGINX,
    OTHER_CHALLENGE,
    PLAIN,
    REWRITING,
    ROUTED,
    STANDALONE,
    UNLISTED,
    Host,
    get,
    write_edits,
)
from tests.integration.agent.web_server import NAME, output_of
from tests.support.self_signed import write_certificate
from tests.unit.agent.setup.recorded_changes import apply_recorded_edits


def add_old_route(kind):
    config = CONFIGS[kind]
    for successor, lines in OLD_ROUTES[kind].items():
        marked = f"# BEGIN acme-manager challenge route\n{lines}# END acme-manager challenge route\n"
        config = config + marked if successor == END_OF_FILE else config.replace(successor, marked + successor, 1)
    return config


async def read_other_responses():
    paths = [OTHER_CHALLENGE, f"{ACME_CHALLENGE_PATH}test", f"{CHALLENGE}/a", f"{CHALLENGE}?a", "/"]
    sites = [("https", NAME), *(("http", name) for name in (ALIAS, *ROUTED))]
    return {(*site, path): await get(*site, path) for site in sites for path in paths}


@pytest.mark.parametrize("kind", CONFIGS)
async def test_route_answers_for_every_name_of_a_site_and_takes_nothing_away(kind, tmp_path, monkeypatch):
    host = Host(kind, tmp_path, monkeypatch)
    async with host.running():
        before = await read_other_responses()
        assert await get("https", NAME, CHALLENGE) != (200, "relayed")
    for name in (NAME, PLAIN, STANDALONE, REWRITING):
        assert before["http", name, OTHER_CHALLENGE] == (200, "other client"), name
    host.change_routes(add=[PLAIN])
    only_plain = host.server.config.read_text()
    change = host.change_routes(add=ROUTED)
    async with host.running():
        assert await trio.to_thread.run_sync(route_check.find_unrouted_names, ROUTED, change) == {}
        assert await read_other_responses() == before
        for name in (NAME, ALIAS, f"{PLAIN}:80", UNLISTED.upper(), STANDALONE):
            assert await get("http", name, CHALLENGE) == (200, "relayed")
        assert await get("https", ALIAS, CHALLENGE) == (200, "relayed")
        assert PROBE_TOKEN in (await get("http", ALIAS, ACME_CHALLENGE_PATH + PROBE_TOKEN))[1]
        for name in {"nginx": [PLAIN, STANDALONE, REWRITING], "apache2": [PLAIN], "haproxy": []}[kind]:
            assert await get("http", name, OTHER_CHALLENGE, max_requests=1) == (200, "other client"), name
        if kind == "haproxy":
            output_of(*host.server.command, "-c", "-dW")  # fails on warnings
    assert not host.change_routes(remove=[NAME], keep=[ALIAS]).edits
    host.change_routes(remove=ROUTED, keep=[PLAIN])
    assert host.server.config.read_text() == only_plain
    host.change_routes(remove=[PLAIN])
    assert host.server.config.read_text() == host.original
    assert not routes.has_route(host.driver)


async def test_site_that_only_redirects_to_a_routed_site_needs_its_own_route(tmp_path, monkeypatch):
    redirect = f"server_name {PLAIN};\n    return 301 https://{NAME}$request_uri;"
    host = Host("nginx", tmp_path, monkeypatch, NGINX.replace(f"server_name {PLAIN};", redirect))
    host.change_routes(add=[NAME])
    change = routes.plan_routes(host.driver, add=[NAME, PLAIN])
    async with host.running():
        assert await get("https", NAME, CHALLENGE) == (200, "relayed")
        assert await trio.to_thread.run_sync(route_check.probe_routes_once, [NAME, PLAIN], change) == {PLAIN}


@pytest.mark.parametrize(
    ("kind", "new_lines"),
    [
        ("nginx", r" *(rewrite \^/\.acme|proxy_intercept_errors|recursive_error_pages|error_page).*\n"),
        ("apache2", r" *RewriteCond %\{DOCUMENT_ROOT.*\n| && ! -f '.*'"),
    ],
    ids=["nginx", "apache2"],
)
async def test_route_file_of_an_earlier_release_works_and_is_replaced_or_removed(
    kind, new_lines, tmp_path, monkeypatch
):
    host = Host(kind, tmp_path, monkeypatch)
    route_file = host.change_routes(add=[PLAIN]).edits[0]
    earlier_text, count = re.subn(new_lines, "", route_file.after)
    assert count
    route_file.path.write_text(earlier_text)
    async with host.running():
        assert await get("http", PLAIN, CHALLENGE) == (200, "relayed")
        assert await get("http", PLAIN, OTHER_CHALLENGE) == (200, "other client")
    assert [edit.after for edit in routes.plan_routes(host.driver, add=[PLAIN]).edits] == [route_file.after]
    host.change_routes(remove=[PLAIN])
    assert (host.server.config.read_text(), route_file.path.exists()) == (host.original, False)


@pytest.mark.parametrize("kind", CONFIGS)
async def test_route_of_an_earlier_release_works_until_the_next_change_replaces_it(kind, tmp_path, monkeypatch):
    host = Host(kind, tmp_path, monkeypatch)
    expected = routes.plan_routes(host.driver, add=[NAME, PLAIN]).edits
    host.write_config(add_old_route(kind))
    assert routes.has_route(host.driver)
    async with host.running():
        assert await get("http", PLAIN, CHALLENGE) == (200, "relayed")
        assert (await get("http", PLAIN, OTHER_CHALLENGE))[0] == 404
    host.change_routes(add=[NAME])
    assert [edit.path.read_text() for edit in expected] == [edit.after for edit in expected]


@pytest.mark.parametrize("kind", ["nginx", "apache2"])
async def test_template_can_have_the_line_without_the_file_and_beside_an_old_route(kind, tmp_path, monkeypatch):
    host = Host(kind, tmp_path, monkeypatch)
    line = routes.format_manual_route(host.driver, [PLAIN]).splitlines()[1]
    template = host.write_config("# Ansible managed\n" + add_old_route(kind).replace("# BEGIN", f"{line}\n# BEGIN"))
    async with host.running():
        assert await get("http", PLAIN, CHALLENGE) == (200, "relayed")
    host.change_routes(add=[PLAIN])
    async with host.running():
        assert await get("http", PLAIN, CHALLENGE) == (200, "relayed")
    host.change_routes(remove=[PLAIN])
    assert host.server.config.read_text() == template
    assert not routes.has_route(host.driver)


@pytest.mark.parametrize("server_url", ["", "https://127.0.0.1:402"])
@pytest.mark.parametrize("settings", ["", "RewriteEngine off\nRewriteRule ^ /disabled [R]\nOptions None"])
async def test_apache_route_leaves_disabled_rewrite_rules_disabled(settings, server_url, tmp_path, monkeypatch):
    directory = "<Directory FOLDER>\nAllowOverride All\nOptions FollowSymLinks\n</Directory>"
    site = f"{settings}\nDocumentRoot FOLDER\n{directory}"
    template = CONFIGS["apache2"].replace("DocumentRoot FOLDER", f"LINES\n{site}")
    host = Host("apache2", tmp_path, monkeypatch, template.replace("LINES", ""))
    (tmp_path / ".htaccess").write_text("#RewriteEngine On\nRewriteRule ^ http://maintenance.example.test/ [R,L]\n")
    (tmp_path / "page").write_text("page")
    if server_url:
        text = routes.format_manual_route(host.driver, [PLAIN], server_url)
        host.write_config(template.replace("LINES", "\n".join(text.splitlines()[1:-1])))
    else:
        host.change_routes(add=[PLAIN])
    async with host.running():
        assert await get("http", PLAIN, "/page") == (200, "page")
        assert await get("http", PLAIN, CHALLENGE) == (200, "relayed")
        if not server_url:
            assert await get("http", PLAIN, OTHER_CHALLENGE) == (200, "other client")


@pytest.mark.parametrize(
    ("settings", "other_status"),
    [
        ("Alias /.well-known/ FOLDER/.well-known/", 200),
        ("AliasMatch ^/.well-known/acme-challenge/(.*) FOLDER/.well-known/acme-challenge/$1", 200),
        ("Alias /.well-known/ FOLDER/.well-known/\nRewriteEngine off\nRewriteRule ^ /disabled [R]", 200),
        ("Alias /.well-known/ FOLDER/.well-known/\n<Location />\nRequire all denied\n</Location>", 403),
        ("AliasMatch ^/ FOLDER/page", None),
        ("RewriteEngine on\nRewriteRule ^ FOLDER/page [L]", None),
    ],
    ids=["alias", "pattern", "disabled rules", "denied", "fallback page", "front controller"],
)
async def test_apache_serves_a_token_behind_an_alias_without_a_redirect(settings, other_status, tmp_path, monkeypatch):
    config = CONFIGS["apache2"].replace("DocumentRoot FOLDER", f"ErrorLog FOLDER/site.log\n{settings}")
    host = Host("apache2", tmp_path, monkeypatch, config)
    (tmp_path / "page").write_text("page")
    host.change_routes(add=[PLAIN])
    async with host.running():
        assert await get("http", PLAIN, CHALLENGE, max_requests=1) == (200, "relayed")
        assert ":error]" not in (tmp_path / "site.log").read_text()
        if other_status:
            status, body = await get("http", PLAIN, OTHER_CHALLENGE, max_requests=1)
            assert (status, body == "other client") == (other_status, other_status == 200)


@pytest.mark.parametrize("missing_module", ["rewrite", "proxy_http"])
def test_enabling_mod_rewrite_is_announced(missing_module, tmp_path, monkeypatch):
    host = Host("apache2", tmp_path, monkeypatch)
    monkeypatch.setattr(host.server.module, "list_modules_to_enable", lambda _names: [missing_module])
    warnings = routes.plan_routes(host.driver, add=[PLAIN]).warnings
    assert any("<IfModule mod_rewrite.c>" in warning for warning in warnings) == (missing_module == "rewrite")


async def test_apache_without_virtual_hosts_gets_the_route(tmp_path, monkeypatch):
    host = Host("apache2", tmp_path, monkeypatch, CONFIGS["apache2"].partition("<VirtualHost")[0])
    host.change_routes(add=[NAME])
    async with host.running():
        assert await get("http", NAME, CHALLENGE) == (200, "relayed")
    host.change_routes(remove=[NAME])
    assert host.server.config.read_text() == host.original


@pytest.mark.parametrize("is_route_first", [True, False])
@pytest.mark.parametrize("name", [NAME, PLAIN])
@pytest.mark.parametrize("kind", CONFIGS)
async def test_route_survives_a_setup_and_its_undo(kind, name, is_route_first, tmp_path, monkeypatch):
    host = Host(kind, tmp_path, monkeypatch)
    only_route = routes.plan_routes(host.driver, add=ROUTED).edits[-1]
    file = tmp_path / "agent/new.pem"
    names = [NAME, ALIAS] if name == NAME else [name]
    write_certificate(file, "ECDSA", names)
    web_server = get_web_server_name(host.driver)
    places = AgentInstallation(tmp_path)
    host.change_routes(add=[name, ALIAS] if is_route_first else [])
    edits = host.driver.plan_change(host.server.describe(file, "ECDSA", names)).edits
    assert edits
    apply_recorded_edits(places, web_server, edits, [str(file)])
    if is_route_first:
        async with host.running():
            assert await get("https", name, CHALLENGE) == (200, "relayed")
    host.change_routes(add=ROUTED)
    commands = [read_originals(record) for record in Journal(places).list_changes() if record.metadata.web_server]
    text = host.server.config.read_text()
    for later_edit in ("", "# edited\n"):
        host.server.config.write_text(later_edit + text)
        edits = plan_site_restoration(read_site_facts(web_server, commands, ()), commands).edits
        write_edits(routes.restore_routes(host.driver, edits))
        assert host.server.config.read_text() == later_edit + only_route.after


@pytest.mark.parametrize(
    ("kind", "old", "new", "reason"),
    [
        ("nginx", "user root;", "# Ansible managed", "another program generates"),
        ("nginx", ":80", ":81", "no site listens on port 80"),
        ("nginx", "# the shop", "# BEGIN acme-manager challenge route", "lacks its BEGIN or END"),
        ("nginx", "alias.example.test;", "~^(.+)[.]shop$; set $customer $1;", "numbered captures"),
        ("apache2", "LoadModule mpm", "# Ansible managed\nLoadModule mpm", "another program generates"),
        ("haproxy", "defaults\n", "# Ansible managed\ndefaults\n", "another program generates"),
        ("haproxy", "mode http", "mode tcp", "no frontend with `mode http`"),
    ],
)
def test_site_that_cannot_be_edited_is_left_out(kind, old, new, reason, tmp_path, monkeypatch):
    host = Host(kind, tmp_path, monkeypatch, CONFIGS[kind].replace(old, new))
    change = routes.plan_routes(host.driver, add=[NAME])
    assert host.server.config not in [edit.path for edit in change.edits]
    assert reason in change.left_out[NAME]
    assert (NAME in change.needs_manual_route) == (reason == "another program generates")


async def test_apache_with_global_rewrite_rules_works_with_the_manual_line(tmp_path, monkeypatch):
    rules = "RewriteEngine on\nRewriteRule ^ https://other.example.test/ [R]\n"
    main_server = CONFIGS["apache2"].partition("<VirtualHost")[0]
    host = Host("apache2", tmp_path, monkeypatch, main_server + rules)
    change = routes.plan_routes(host.driver, add=[NAME])
    assert NAME in change.needs_manual_route
    write_edits(change.edits)
    host.write_config(f"{main_server}{apache.ROUTE_LINES[0]}\n{rules}")
    async with host.running():
        assert await get("http", NAME, CHALLENGE) == (200, "relayed")


def test_new_route_never_drops_an_existing_route(tmp_path, monkeypatch):
    config = add_old_route("nginx").replace("name plain.example.test;", f"name {PLAIN} ~^(.+)[.]shop$; set $shop $1;")
    host = Host("nginx", tmp_path, monkeypatch, config)
    change = routes.plan_routes(host.driver, add=[NAME])
    assert not change.edits
    assert f"{PLAIN} would lose its challenge route" in change.left_out[NAME]


def test_route_does_not_make_a_rejecting_default_site_a_catch_all(tmp_path, monkeypatch):
    host = Host("nginx", tmp_path, monkeypatch)
    host.change_routes(add=[UNLISTED])
    sites = host.server.module.read_editable_sites(ConfigFiles())
    assert [site.is_catch_all for site in sites if site.default_addresses] == [False]


@pytest.mark.parametrize("server_url", ["", "https://127.0.0.1:402"])
@pytest.mark.parametrize(
    ("kind", "template"),
    [
        ("nginx", NGINX.replace("    if ($host", "LINES\n    if ($host")),
        ("apache2", CONFIGS["apache2"].replace("    RewriteEngine", "LINES\n    RewriteEngine", 1)),
        ("haproxy", HAPROXY.partition(".if")[0] + "LINES\n"),
        ("caddy", "{\nadmin off\ndefault_bind ADDRESS\n}\nLINES\nhttp://:PORT {\nbind 127.0.0.1\n}\n"),
    ],
    ids=[*CONFIGS, "caddy"],
)
async def test_printed_lines_work(kind, template, server_url, tmp_path, monkeypatch):
    host = Host(kind, tmp_path, monkeypatch, template.replace("LINES", ""))
    write_edits(edit for edit in routes.plan_routes(host.driver, add=[NAME]).edits if edit.path != host.server.config)
    text = routes.format_manual_route(host.driver, [NAME, PLAIN], server_url)
    host.write_config(template.replace("LINES", "\n".join(text.splitlines()[1:-1])))
    async with host.running():
        assert await get("http", NAME, CHALLENGE) == (200, "relayed")
