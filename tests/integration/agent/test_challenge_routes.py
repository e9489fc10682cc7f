"""Real web servers send every challenge to the relay, and answer everything that the server doesn't as before."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress
from http import HTTPStatus

import httpx
import pytest
import trio

from acme_manager.agent.relay.listener import RelayListener
from acme_manager.agent.relay.upstream import RelayResponse
from acme_manager.agent.setup.challenges import apache, route_check, routes
from acme_manager.agent.setup.challenges.model import RELAY_ADDRESS
from acme_manager.agent.setup.installation.agent_files import AgentInstallation
from acme_manager.agent.setup.journal.store import Journal
from acme_manager.agent.setup.sites.records import read_originals, read_site_facts
from acme_manager.agent.setup.sites.restore import plan_site_restoration
from acme_manager.agent.setup.web_servers.detection import get_web_server_name
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.common.errors import ChallengeNotFound
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH, PROBE_TOKEN
from tests.integration.agent.old_routes import OLD_ROUTES
from tests.integration.agent.web_server import NAME, WebServer, output_of
from tests.support.loopback_address import ADDRESS, reserve_address
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.self_signed import write_certificate
from tests.unit.agent.setup.recorded_changes import apply_recorded_edits

ALIAS = "alias.example.test"  # shares the sites of NAME
STANDALONE = "standalone.example.test"  # has a site that passes challenges to a client's own listener
REWRITING = "rewriting.example.test"  # the same, with a rewrite rule
PLAIN = "plain.example.test"  # has a site on port 80, with a webroot
UNLISTED = "mail.example.test"  # has only the default site
ROUTED = [NAME, PLAIN, UNLISTED, STANDALONE, REWRITING]
TOKEN = "t" * 43
CHALLENGE = ACME_CHALLENGE_PATH + TOKEN
OTHER_CHALLENGE = ACME_CHALLENGE_PATH + "w" * 43
NGINX = r"""user root;
pid FOLDER/pid;
events {}
http {
access_log off;
client_body_temp_path FOLDER/client_body;
proxy_temp_path FOLDER/proxy;
fastcgi_temp_path FOLDER/fastcgi;
uwsgi_temp_path FOLDER/uwsgi;
scgi_temp_path FOLDER/scgi;
server { listen 127.0.0.1:PORT; }
proxy_intercept_errors on;
server { listen ADDRESS:80 default_server; server_name _; location / { return 403; } }
server {
    if ($host = shop.example.test) {
        return 301 https://$host$request_uri;
    } # managed by Certbot
    listen ADDRESS:80;
    server_name shop.example.test alias.example.test;
    return 404; # managed by Certbot
}
server { # the shop
    listen ADDRESS:443 ssl;
    server_name shop.example.test alias.example.test;
    ssl_certificate FOLDER/old.pem;
    ssl_certificate_key FOLDER/old.pem;
    auth_basic shop;
    auth_basic_user_file /dev/null;
    error_page 404 /missing;
    location ~ /\. { deny all; }
    location ^~ /.well-known/acme-challenge/ { auth_basic off; root FOLDER; }
}
server {
    listen ADDRESS:80;
    server_name plain.example.test;
    root FOLDER;
}
server {
    listen ADDRESS:80;
    server_name standalone.example.test;
    location / { proxy_pass http://ADDRESS:8888; }
}
server {
    listen ADDRESS:80;
    server_name rewriting.example.test;
    rewrite ^ /x$uri;
    location /x/ { proxy_pass http://ADDRESS:8888/; }
}
}
"""
APACHE = r"""ServerName a
PidFile FOLDER/pid
ErrorLog /dev/stderr
Listen 127.0.0.1:PORT
Listen ADDRESS:80
Listen ADDRESS:443
<VirtualHost ADDRESS:80>
    ServerName localhost
    Redirect / https://localhost/
</VirtualHost>
<VirtualHost ADDRESS:80>
    ServerName shop.example.test
    ServerAlias alias.example.test
    RewriteEngine on
    RewriteCond %{SERVER_NAME} =shop.example.test
    RewriteRule ^ https://%{SERVER_NAME}%{REQUEST_URI} [END,NE,R=permanent]
    ProxyPass / http://127.0.0.1:1/
</VirtualHost>
<VirtualHost ADDRESS:443>
    ServerName shop.example.test
    ServerAlias alias.example.test
    SSLEngine on
    SSLCertificateFile FOLDER/old.pem
    ProxyErrorOverride on
    Alias /.well-known/ FOLDER/.well-known/
    <Location />
        AuthType Basic
        AuthName shop
        Require valid-user
    </Location>
    <LocationMatch "/\.">
        Require all denied
    </LocationMatch>
    <LocationMatch "/w+$">
        Require all granted
    </LocationMatch>
</VirtualHost>
<VirtualHost ADDRESS:80>
    ServerName plain.example.test
    DocumentRoot FOLDER
</VirtualHost>
<VirtualHost ADDRESS:80>
    ServerName standalone.example.test
    ProxyPass /.well-known/acme-challenge/ http://ADDRESS:8888/.well-known/acme-challenge/
</VirtualHost>
<VirtualHost ADDRESS:80>
    ServerName rewriting.example.test
    RewriteEngine on
    RewriteRule ^/\.well-known/.* http://ADDRESS:8888$0 [P]
</VirtualHost>
"""
APACHE_MODULES = "".join(
    f"LoadModule {name}_module /usr/lib/apache2/modules/mod_{name}.so\n"
    for name in "mpm_prefork authz_core authz_user authn_core auth_basic alias ssl rewrite proxy proxy_http".split()  # noqa: SIM905
)
HAPROXY = """defaults
    mode http
    timeout client 30s
    timeout server 30s
    timeout connect 30s
    default-server send-proxy
frontend plain
    bind ADDRESS:80,127.0.0.1:PORT
    tcp-request connection accept
.if defined(UNSET)
    http-request deny
.endif
    http-request redirect scheme https if { hdr(host) plain.example.test }
    redirect scheme https if { hdr(host) shop.example.test }
    use_backend certbot if { path_beg /.well-known/acme-challenge/ }
backend certbot
    server client ADDRESS:8888 no-send-proxy
listen secure
    bind ADDRESS:443 ssl crt FOLDER/old.pem
    http-request deny if { path_end tt }
    http-request auth unless { path_end ww }
    default_backend certbot
"""
CONFIGS = {
    "nginx": NGINX,
    "apache2": APACHE_MODULES + APACHE,
    "haproxy": HAPROXY,
}


def add_old_route(kind):
    config = CONFIGS[kind]
    for successor, lines in OLD_ROUTES[kind].items():
        marked = f"# BEGIN acme-manager challenge route\n{lines}# END acme-manager challenge route\n"
        config = config.replace(successor, marked + successor, 1)
    return config


class Host:
    """A web server on ports 80 and 443."""

    def __init__(self, kind, folder, monkeypatch, config=""):
        self.server = WebServer(kind, folder, monkeypatch)
        self.driver = self.server.module.WEB_SERVER
        self.folder = folder
        self.original = self.write_config(config or CONFIGS[kind])
        write_certificate(folder / "old.pem", "ECDSA", [NAME, ALIAS])
        (folder / ACME_CHALLENGE_PATH[1:]).mkdir(parents=True)
        (folder / OTHER_CHALLENGE[1:]).write_text("other client")
        monkeypatch.setattr(routes, "require_main_file_in_use", lambda _: None)  # other tests run web servers too
        monkeypatch.setattr(apache, "_ROUTE_FOLDER", folder / "acme-manager")
        monkeypatch.setattr(apache, "ROUTE_LINES", [f"IncludeOptional {folder}/acme-manager/challenge-route*.conf"])

    def write_config(self, template):
        for placeholder, value in {"ADDRESS": ADDRESS, "PORT": self.server.port, "FOLDER": self.folder}.items():
            template = template.replace(placeholder, str(value))
        self.server.config.write_text(template)
        return template

    def change_routes(self, **arguments):
        change = routes.plan_routes(self.driver, **arguments)
        assert not change.left_out
        write_edits(change.edits)
        assert not routes.plan_routes(self.driver, **arguments).edits, "a second run changes nothing"
        return change

    @asynccontextmanager
    async def running(self):
        async def fetch(token):
            if token == TOKEN:
                return RelayResponse(HTTPStatus.OK, b"relayed")
            return RelayResponse(HTTPStatus.NOT_FOUND, str(ChallengeNotFound(token)).encode())

        async def answer_as_certbot(stream):
            """Compare the whole request target, as certbot's listener does."""
            with suppress(trio.BrokenResourceError):
                is_known = f" {OTHER_CHALLENGE} ".encode() in await stream.receive_some()
                await stream.send_all(
                    b"HTTP/1.0 200 OK\r\n\r\nother client" if is_known else b"HTTP/1.0 404 No\r\n\r\n"
                )

        if reason := why_no_hosts():  # the ports need root
            pytest.skip(reason)
        async with reserve_address(), self.server.running(), trio.open_nursery() as nursery:
            host, port = RELAY_ADDRESS
            nursery.start_soon(RelayListener(fetch).serve_until_idle, await trio.open_tcp_listeners(port, host=host))
            certbot_listeners = await trio.open_tcp_listeners(8888, host=ADDRESS)
            await nursery.start(trio.serve_listeners, answer_as_certbot, certbot_listeners)
            yield
            nursery.cancel_scope.cancel()


def write_edits(edits):
    for edit in edits:
        edit.path.parent.mkdir(exist_ok=True)
        edit.path.write_text(edit.after)
        if not edit.after:
            edit.path.unlink()


async def get(scheme, host, path):
    """Return the status and the body, after following redirects within the site as a CA does."""
    url = httpx.URL(f"{scheme}://{host}{path}")
    transport = httpx.AsyncHTTPTransport(verify=False, retries=5)  # a web server opens its ports one by one
    async with httpx.AsyncClient(transport=transport, trust_env=False, timeout=WAIT_TIMEOUT_SECONDS) as client:
        for _ in range(5):
            options = {"headers": {"Host": host}, "extensions": {"sni_hostname": url.host}}
            response = await client.get(url.copy_with(host=ADDRESS), **options)
            target = url.join(response.headers.get("Location", ""))
            if not response.is_redirect:
                return response.status_code, response.text
            if target.host != url.host:
                return response.status_code, f"{target.host}{target.path}"
            url = target
    pytest.fail(f"{url} is redirected too often")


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
        if kind == "haproxy":
            output_of(*host.server.command, "-c", "-dW")  # fails on warnings
    assert not host.change_routes(remove=[NAME], keep=[ALIAS]).edits
    host.change_routes(remove=ROUTED, keep=[PLAIN])
    assert host.server.config.read_text() == only_plain
    host.change_routes(remove=[PLAIN])
    assert host.server.config.read_text() == host.original
    assert not routes.has_route(host.driver)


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
