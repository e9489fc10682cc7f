"""Real web servers send the challenges of routed names to the relay, and answer everything else as before."""

from __future__ import annotations

from contextlib import asynccontextmanager
from http import HTTPStatus

import httpx
import pytest
import trio

from acme_manager.agent.relay.listener import RelayListener
from acme_manager.agent.relay.upstream import RelayResponse
from acme_manager.agent.setup.agent_files import (
    HostSetupMetadata,
    compute_web_server_undo_edits,
    list_undoable_setups,
    record_changes_for_undo,
)
from acme_manager.agent.setup.challenges import route_check, routes
from acme_manager.agent.setup.challenges.model import RELAY_ADDRESS
from acme_manager.agent.web_config.files import ConfigFiles
from acme_manager.common.errors import ChallengeNotFound
from acme_manager.common.net.http01 import ACME_CHALLENGE_PATH
from tests.integration.agent.web_server import NAME, WebServer, output_of
from tests.support.loopback_address import ADDRESS, reserve_address
from tests.support.namespace_hosts import why_no_hosts
from tests.support.program import WAIT_TIMEOUT_SECONDS
from tests.support.self_signed import write_certificate

STAYING = "staying.example.test"  # shares the sites of NAME
PLAIN = "plain.example.test"  # has a site on port 80, with a webroot
UNLISTED = "mail.example.test"  # has only the default site
ROUTED = [NAME, PLAIN, UNLISTED]
TOKEN = "t" * 43
CHALLENGE = ACME_CHALLENGE_PATH + TOKEN
WEBROOT_CHALLENGE = ACME_CHALLENGE_PATH + "w" * 43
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
    server_name shop.example.test staying.example.test;
    return 404; # managed by Certbot
}
server { # the shop
    listen ADDRESS:443 ssl;
    server_name shop.example.test staying.example.test;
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
    ServerAlias staying.example.test
    RewriteEngine on
    RewriteCond %{SERVER_NAME} =shop.example.test
    RewriteRule ^ https://%{SERVER_NAME}%{REQUEST_URI} [END,NE,R=permanent]
    ProxyPass / http://127.0.0.1:1/
</VirtualHost>
<VirtualHost ADDRESS:443>
    ServerName shop.example.test
    ServerAlias staying.example.test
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
</VirtualHost>
<VirtualHost ADDRESS:80>
    ServerName plain.example.test
    DocumentRoot FOLDER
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
    http-request return status 200 content-type text/plain string standalone
listen secure
    bind ADDRESS:443 ssl crt FOLDER/old.pem
    http-request deny if { path_beg /. }
    http-request auth
"""
CONFIGS = {
    "nginx": NGINX,
    "apache2": APACHE_MODULES + APACHE,
    "haproxy": HAPROXY,
}


class Host:
    """A web server on ports 80 and 443."""

    def __init__(self, kind, folder, monkeypatch, config=""):
        self.server = WebServer(kind, folder, monkeypatch)
        self.driver = self.server.module.WEB_SERVER
        self.original = config or CONFIGS[kind]
        for placeholder, value in {"ADDRESS": ADDRESS, "PORT": self.server.port, "FOLDER": folder}.items():
            self.original = self.original.replace(placeholder, str(value))
        self.server.config.write_text(self.original)
        write_certificate(folder / "old.pem", "ECDSA", [NAME, STAYING])
        (folder / ACME_CHALLENGE_PATH[1:]).mkdir(parents=True)
        (folder / WEBROOT_CHALLENGE[1:]).write_text("webroot")
        monkeypatch.setattr(routes, "require_main_file_in_use", lambda _: None)  # other tests run web servers too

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

        if reason := why_no_hosts():  # the ports need root
            pytest.skip(reason)
        async with reserve_address(), self.server.running(), trio.open_nursery() as nursery:
            host, port = RELAY_ADDRESS
            nursery.start_soon(RelayListener(fetch).serve_until_idle, await trio.open_tcp_listeners(port, host=host))
            yield
            nursery.cancel_scope.cancel()


def write_edits(edits):
    for edit in edits:
        edit.path.write_text(edit.after)


async def get(scheme, host, path):
    transport = httpx.AsyncHTTPTransport(verify=False, retries=5)  # a web server opens its ports one by one
    async with httpx.AsyncClient(transport=transport, trust_env=False, timeout=WAIT_TIMEOUT_SECONDS) as client:
        sni = {"sni_hostname": host.partition(":")[0]}
        response = await client.get(f"{scheme}://{ADDRESS}{path}", headers={"Host": host}, extensions=sni)
    return response.status_code, response.text


async def read_unrouted_responses():
    requests = [(STAYING, CHALLENGE), (STAYING, WEBROOT_CHALLENGE), (NAME, "/"), (NAME, f"{CHALLENGE}/a")]
    return [await get(scheme, *request) for scheme in ("http", "https") for request in requests]


@pytest.mark.parametrize("kind", CONFIGS)
async def test_route_takes_only_the_challenges_of_its_names(kind, tmp_path, monkeypatch):
    host = Host(kind, tmp_path, monkeypatch)
    async with host.running():
        before = await read_unrouted_responses()
        assert await get("https", NAME, CHALLENGE) != (200, "relayed")
        webroot_response = await get("http", PLAIN, WEBROOT_CHALLENGE)
    host.change_routes(add=[PLAIN], webroots=[(PLAIN, tmp_path)])
    change = host.change_routes(add=ROUTED)
    assert routes.list_routed_names(host.driver) == set(ROUTED)
    async with host.running():
        assert await trio.to_thread.run_sync(route_check.find_unrouted_names, ROUTED, change) == {}
        assert await read_unrouted_responses() == before
        for scheme, name in [("https", NAME), ("http", f"{PLAIN}:80"), ("http", UNLISTED.upper())]:
            assert await get(scheme, name, CHALLENGE) == (200, "relayed")
        if kind == "haproxy":
            assert "can no longer validate" in change.warnings[0]
            output_of(*host.server.command, "-c", "-dW")  # fails on warnings
        else:
            assert await get("http", NAME, CHALLENGE) == (200, "relayed")
            assert await get("http", PLAIN, WEBROOT_CHALLENGE) == webroot_response
        monkeypatch.setattr(route_check, "RELOAD_TIMEOUT_SECONDS", 0.3)
        assert list(await trio.to_thread.run_sync(route_check.find_unrouted_names, [STAYING], change)) == [STAYING]
    host.change_routes(remove=[PLAIN])
    assert routes.list_routed_names(host.driver) == {NAME, UNLISTED}
    host.change_routes(remove=ROUTED)
    assert host.server.config.read_text() == host.original


async def test_apache_without_virtual_hosts_gets_the_route(tmp_path, monkeypatch):
    host = Host("apache2", tmp_path, monkeypatch, CONFIGS["apache2"].partition("<VirtualHost")[0])
    host.change_routes(add=[NAME])
    async with host.running():
        assert await get("http", NAME, CHALLENGE) == (200, "relayed")


@pytest.mark.parametrize("is_route_first", [True, False])
@pytest.mark.parametrize("name", [NAME, PLAIN])
@pytest.mark.parametrize("kind", CONFIGS)
async def test_route_survives_a_setup_and_its_undo(kind, name, is_route_first, tmp_path, monkeypatch):
    host = Host(kind, tmp_path, monkeypatch)
    (only_route,) = routes.plan_routes(host.driver, add=ROUTED).edits
    file = tmp_path / "agent/new.pem"
    names = [NAME, STAYING] if name == NAME else [name]
    write_certificate(file, "ECDSA", names)
    metadata = HostSetupMetadata(
        name=name, web_server=kind, own=[], edited=[str(host.server.config)], uses=[str(file)], was_enabled=False
    )
    host.change_routes(add=[name, STAYING] if is_route_first else [])
    with record_changes_for_undo(tmp_path / "undo", metadata):
        assert host.server.apply(host.server.describe(file, "ECDSA", names)).edits
    if is_route_first:
        async with host.running():
            assert await get("https", name, CHALLENGE) == (200, "relayed")
    host.change_routes(add=ROUTED, remove=[STAYING])
    edits = compute_web_server_undo_edits(list_undoable_setups(tmp_path / "undo"))
    write_edits(routes.restore_routes(host.driver, edits))
    assert host.server.config.read_text() == only_route.after


@pytest.mark.parametrize(
    ("kind", "old", "new", "reason"),
    [
        ("nginx", "user root;", "# Ansible managed", "another program generates"),
        ("nginx", ":80", ":81", "no site listens on port 80"),
        ("nginx", "# the shop", "# BEGIN acme-manager challenge route", "lacks its BEGIN or END"),
        ("apache2", "RewriteEngine on", "RewriteEngine off", "no `RewriteEngine on` of its own"),
        ("haproxy", "mode http", "mode tcp", "no frontend with `mode http`"),
    ],
)
def test_site_that_cannot_be_edited_is_left_out(kind, old, new, reason, tmp_path, monkeypatch):
    host = Host(kind, tmp_path, monkeypatch, CONFIGS[kind].replace(old, new))
    change = routes.plan_routes(host.driver, add=[NAME])
    assert not change.edits
    assert reason in change.left_out[NAME]


def test_new_route_never_drops_an_existing_route(tmp_path, monkeypatch):
    host = Host("apache2", tmp_path, monkeypatch)
    host.change_routes(add=[PLAIN])
    config = host.server.config
    config.write_text(config.read_text().replace("DocumentRoot", "RewriteRule ^/a /b\nDocumentRoot"))
    change = routes.plan_routes(host.driver, add=[NAME])
    assert not change.edits
    assert f"{PLAIN} would lose its challenge route" in change.left_out[NAME]


def test_route_does_not_make_a_rejecting_default_site_a_catch_all(tmp_path, monkeypatch):
    host = Host("nginx", tmp_path, monkeypatch)
    host.change_routes(add=[UNLISTED])
    sites = host.server.module.read_editable_sites(ConfigFiles())
    assert [site.is_catch_all for site in sites if site.default_addresses] == [False]


def test_special_characters_never_reach_the_configuration(tmp_path, monkeypatch):
    names = ["*.example.test", "a;b", NAME]
    driver = Host("nginx", tmp_path, monkeypatch).driver
    change = routes.plan_routes(driver, add=names, webroots=[(NAME, tmp_path / "a;b")])
    assert (change.edits, list(change.left_out)) == ([], names)


@pytest.mark.parametrize(
    ("kind", "template"),
    [
        ("nginx", NGINX.replace("    if ($host", "LINES\n    if ($host")),
        ("apache2", CONFIGS["apache2"].replace("    RewriteEngine", "LINES\n    RewriteEngine")),
        ("haproxy", HAPROXY.partition(".if")[0] + "LINES\n"),
        ("caddy", "{\nadmin off\ndefault_bind ADDRESS\n}\nLINES\nhttp://:PORT {\nbind 127.0.0.1\n}\n"),
    ],
    ids=[*CONFIGS, "caddy"],
)
async def test_printed_lines_work(kind, template, tmp_path, monkeypatch):
    host = Host(kind, tmp_path, monkeypatch, template)
    text = routes.format_manual_route(host.driver, [NAME, PLAIN])
    assert text == routes.format_manual_route(host.driver, [NAME, PLAIN], "https://127.0.0.1:402")
    host.server.config.write_text(host.original.replace("LINES", "\n".join(text.splitlines()[1:-1])))
    async with host.running():
        assert await get("http", NAME, CHALLENGE) == (200, "relayed")
